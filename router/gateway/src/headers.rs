//! Names of the headers that select engines or explain a choice.

/// Gateway API Inference Extension: the chosen engine, as `ip:port`. Also the key of that address
/// in the dynamic metadata that the picker sends to the gateway.
pub(crate) const DESTINATION: &str = "x-gateway-destination-endpoint";
/// vLLM: the data-parallel rank.
pub(crate) const RANK: &str = "x-data-parallel-rank";
/// llm-d: the prefill engine, for the sidecar of the decode engine.
pub(crate) const LLMD_PREFILL: &str = "x-prefiller-host-port";
/// llm-d: the engine to pull KV blocks from. Read by the sidecar.
pub(crate) const LLMD_SOURCE: &str = kvindex_engines::SIDECAR_SOURCE_HEADER;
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
    const LLMD: [&str; 3] = [
        "x-prefiller-url",
        "x-encoder-hosts-ports",
        "x-data-parallel-host-port",
    ];
    [DESTINATION, RANK, LLMD_PREFILL, LLMD_SOURCE, SGLANG_PEER].contains(&name)
        || LLMD.contains(&name)
        || name.starts_with("x-override-")
            && (name.contains("-bootstrap-") || name.ends_with("-dp-rank"))
        || name.starts_with("x-openfuyao-") && name.ends_with("-pod-address-port")
}
