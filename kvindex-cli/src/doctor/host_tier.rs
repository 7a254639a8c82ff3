//! Gives the flag for the host tier (a KV cache in CPU memory) that a node advises against
//! evictions.
//!
//! The flag has no peer tier, because that opens a port without authentication, and only callers of
//! `Schedule` gain from it.

use kvindex_client::v1;
use kvindex_server::advised_host_tier_bytes;

/// Returns the flag for the host tier whose size `remedy` states. Returns `None` if it states none,
/// or if no vLLM engine of the model lacks a host tier.
pub(super) fn advice(remedy: &str, hits: &v1::ModelHits, workers: &[v1::Worker]) -> Option<String> {
    let bytes = advised_host_tier_bytes(remedy)?;
    let lacks_host_tier = |worker: &v1::Worker| {
        let is_of_model = worker.tenant == hits.tenant && worker.model == hits.model;
        let tokens = worker
            .transfer
            .as_ref()
            .map_or(0, |transfer| transfer.host_tier_tokens);
        is_of_model && worker.engine() == v1::EngineKind::Vllm && tokens == 0
    };
    if !workers.iter().any(lacks_host_tier) {
        return None;
    }
    let config = format!(
        r#"{{"kv_connector": "OffloadingConnector", "kv_role": "kv_both", "kv_connector_extra_config": {{"cpu_bytes_to_use": {bytes}, "self_describing_kv_events": true}}}}"#
    );
    Some(format!(
        "this flag gives vLLM a host tier of that size:\n  --kv-transfer-config '{config}'"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    const REMEDY: &str = "That is 5 GB at 128 KiB a token.";

    fn worker(engine: v1::EngineKind, host_tier_tokens: u64) -> v1::Worker {
        v1::Worker {
            engine: engine.into(),
            transfer: Some(v1::WorkerTransfer {
                host_tier_tokens,
                ..v1::WorkerTransfer::default()
            }),
            ..v1::Worker::default()
        }
    }

    #[test]
    fn flag_has_the_advised_size_and_no_peer_tier() {
        let workers = [worker(v1::EngineKind::Vllm, 0)];
        let text = advice(REMEDY, &v1::ModelHits::default(), &workers).unwrap();
        let config: Value = serde_json::from_str(text.split('\'').nth(1).unwrap()).unwrap();
        let expected = json!({
            "kv_connector": "OffloadingConnector", "kv_role": "kv_both",
            "kv_connector_extra_config": {"cpu_bytes_to_use": 5_000_000_000_u64, "self_describing_kv_events": true},
        });
        assert_eq!(config, expected);
    }

    #[test]
    fn flag_needs_a_size_and_a_vllm_without_a_host_tier() {
        for (remedy, engine, tokens) in [
            ("Add engines.", v1::EngineKind::Vllm, 0),
            (REMEDY, v1::EngineKind::Vllm, 4096),
            (REMEDY, v1::EngineKind::Sglang, 0),
        ] {
            let workers = [worker(engine, tokens)];
            assert_eq!(advice(remedy, &v1::ModelHits::default(), &workers), None);
        }
    }
}
