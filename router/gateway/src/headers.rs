//! Names of the headers that select engines or explain a choice.

/// Gateway API Inference Extension: the chosen engine, as `ip:port`. Also the key of that address
/// in the dynamic metadata that the picker sends to the gateway.
pub(crate) const DESTINATION: &str = "x-gateway-destination-endpoint";
/// vLLM: the data-parallel rank.
pub(crate) const RANK: &str = "x-data-parallel-rank";
/// llm-d: the prefill engine, for the sidecar of the decode engine. The first spelling is that of
/// llm-d 1.0, and earlier sidecars read only the second.
pub(crate) const LLMD_PREFILL: [&str; 2] = ["x-llm-d-prefiller-host-port", "x-prefiller-host-port"];
/// llm-d 1.1: the peer tier of the prefill engine, from which the decode engine reads the prompt.
pub(crate) const LLMD_PREFILL_PEER: &str = "x-llm-d-kv-cache-prefill-p2p-host-port";
/// llm-d 1.1: the value of [`RANK`] for the sidecar's call to the prefill engine.
pub(crate) const LLMD_PREFILL_RANK: &str = "x-llm-d-prefiller-data-parallel-rank";
/// SGLang: the engine's peer for a transfer.
const SGLANG_PEER: &str = "x-sgl-supernode-peer";
/// InferNex: the prefill engine and the decode engine. Read by InferNex's proxy.
pub(crate) const PREFILL: &str = "x-openfuyao-prefill-pod-address-port";
pub(crate) const DECODE: &str = "x-openfuyao-decode-pod-address-port";

/// Header names with their values.
pub(crate) type HeaderList = Vec<(&'static str, String)>;

/// Returns true for headers with which a client could choose an engine, or a host that an engine
/// connects to.
pub(crate) fn is_reserved(name: &str) -> bool {
    [DESTINATION, RANK, SGLANG_PEER].contains(&name)
        || is_reserved_by_llm_d(name)
        || name.starts_with("x-override-")
            && (name.contains("-bootstrap-") || name.ends_with("-dp-rank"))
        || name.starts_with("x-openfuyao-") && name.ends_with("-pod-address-port")
}

/// Returns true for llm-d's headers that name a host or a rank. Its other headers, such as
/// `x-llm-d-inference-objective`, pass.
fn is_reserved_by_llm_d(name: &str) -> bool {
    const WITHOUT_PREFIX: [&str; 5] = [
        "x-prefiller-host-port",
        "x-prefiller-url",
        "x-encoder-hosts-ports",
        "x-kv-cache-source-host-port",
        "x-data-parallel-host-port",
    ];
    // Match by the ending, because llm-d adds such headers from release to release.
    const ENDINGS: [&str; 3] = ["-host-port", "-hosts-ports", "-data-parallel-rank"];
    WITHOUT_PREFIX.contains(&name)
        || name.starts_with("x-llm-d-") && ENDINGS.iter().any(|ending| name.ends_with(ending))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The names are those of llm-d-router 1.1.0, `pkg/common/routing/common.go`.
    #[test]
    fn headers_of_llm_d_are_reserved_if_they_name_a_host() {
        for name in [
            "x-llm-d-prefiller-host-port",
            "x-llm-d-encoder-hosts-ports",
            "x-llm-d-kv-cache-source-host-port",
            "x-llm-d-kv-cache-source-p2p-host-port",
            "x-llm-d-kv-cache-prefill-p2p-host-port",
            "x-llm-d-prefiller-data-parallel-rank",
            "x-llm-d-pin-host-port",
            "x-prefiller-host-port",
            "x-encoder-hosts-ports",
            "x-kv-cache-source-host-port",
            "x-data-parallel-host-port",
        ] {
            assert!(is_reserved(name), "{name}");
        }
        assert!(!is_reserved("x-llm-d-inference-objective"));
        assert!(!is_reserved("x-llm-d-inference-fairness-id"));
    }
}
