//! Tests of what engines tell about their transfers. The responses are excerpts from those of vLLM
//! 0.35.

use kvindex_core::command::GapPolicy;
use kvindex_testkit::engine::{Json, ScriptedEngine};
use serde_json::json;

use super::*;
use crate::workers::{RawWorker, WrittenChoice};

/// Long enough for a machine that stalls.
const TIME_LIMIT: Duration = Duration::from_secs(120);

fn peer_tier(tier: &Value) -> Value {
    json!({"kv_connector": "OffloadingConnector", "kv_connector_extra_config": {"secondary_tiers": [tier]}})
}

fn parse_settings(config: &Value) -> TransferSettings {
    let mut settings = TransferSettings::default();
    let variable = |name: &str| (name == "VLLM_P2P_SIDE_CHANNEL_HOST").then(|| "localhost".into());
    read_vllm_transfer_config(&mut settings, config, variable);
    settings
}

#[test]
fn metrics_tell_connectors_host_tier_and_kv_format() {
    let mut report = TransferReport::default();
    report.read_metrics(
        r#"vllm:nixl_num_failed_transfers_total{engine="0"} 0.0
vllm:kv_offload_config_info{cpu_kv_cache_size_tokens="262144",engine="0",tier="0:primary"} 1.0
vllm:kv_offload_config_info{cpu_kv_cache_size_tokens="",engine="0",tier="1:p2p"} 1.0
vllm:cache_config_info{cache_dtype="fp8",kv_cache_layout="None",mamba_cache_dtype="auto"} 1.0"#,
    );
    let settings = report.settings;
    let expected = [Connector::Nixl, Connector::Offloading];
    assert_eq!(settings.connectors, expected.into());
    assert!(!settings.lists_all_connectors, "LMCache has no metrics");
    assert_eq!(settings.host_tier_tokens, Some(262_144));
    assert_eq!(settings.peer_port, None);
    assert_eq!(settings.identity.get(KvProperty::KvCacheType), Some("fp8"));
    assert_eq!(settings.identity.get(KvProperty::KvLayout), None);
}

#[test]
fn every_kind_of_connector_is_read_from_its_configuration() {
    use Connector::{Mooncake, Nixl, Offloading, Other, SharedStore};
    let class = |name: &str| json!({"kv_connector": name});
    let parts = [class("NixlConnector"), peer_tier(&json!({"type": "p2p"}))];
    let multi = json!({"kv_connector": "MultiConnector", "kv_connector_extra_config": {"connectors": parts}});
    for (config, expected) in [
        (Value::Null, vec![]),
        (class("OffloadingConnector"), vec![]),
        (class("MooncakeConnector"), vec![Mooncake]),
        (class("LMCacheConnectorV1"), vec![SharedStore]),
        (peer_tier(&json!({"type": "fs"})), vec![SharedStore]),
        (class("NixlPushConnector"), vec![Other]),
        (multi, vec![Nixl, Offloading]),
    ] {
        let connectors: Vec<_> = parse_settings(&config).connectors.into_iter().collect();
        assert_eq!(connectors, expected, "{config}");
    }
}

#[test]
fn address_of_the_peer_tier_is_checked() {
    for (tier, host, port) in [
        (json!({"type": "p2p"}), Some("localhost"), Some(5710)),
        (
            json!({"type": "p2p", "host": "fd00::7", "port": "6000"}),
            Some("fd00::7"),
            Some(6000),
        ),
        (
            json!({"type": "p2p", "host": "a\"b", "port": 70_000}),
            None,
            None,
        ),
    ] {
        let settings = parse_settings(&peer_tier(&tier));
        assert_eq!(settings.peer_host.as_deref(), host, "{tier}");
        assert_eq!(settings.peer_port, port, "{tier}");
    }
}

/// Completes an empty report of a prefill engine with Mooncake, whose bootstrap server is on its
/// HTTP port.
async fn completed(engine: &ScriptedEngine) -> TransferReport {
    let written = RawWorker {
        address: Some(engine.address().to_string()),
        role: Some("prefill".into()),
        connector: WrittenChoice::Known(Connector::Mooncake),
        bootstrap_port: engine.address().port().into(),
        ..RawWorker::default()
    };
    let worker = written.check(GapPolicy::Purge).unwrap();
    let key = http::HeaderValue::from_static("Bearer key");
    let asked = AskedEngine {
        address: worker.engine_address().unwrap(),
        headers: http::HeaderMap::from_iter([(http::header::AUTHORIZATION, key)]),
        owner: kvindex_net::NameOwner::Process,
        meter: std::sync::Arc::default(),
    };
    let reader = EngineReader::default();
    reader
        .complete_transfer_report(asked, &worker, TransferReport::default(), TIME_LIMIT)
        .await
}

#[tokio::test]
async fn missing_route_differs_from_a_failed_question() {
    let engine = ScriptedEngine::without_routes();
    engine.answer("/server_info", StatusCode::NOT_FOUND);
    engine.answer("/query", StatusCode::NOT_FOUND);
    assert_eq!(completed(&engine).await.gap, Some(ReportGap::Bootstrap));

    engine.answer("/query", Json(json!({"0": {"engine_id": "e"}})));
    let report = completed(&engine).await;
    assert_eq!(report.gap, None);
    assert_eq!(report.settings.engine_ids[0].id, "e");
    assert_eq!(report.settings.identity.get(KvProperty::Revision), None);
    let queries = engine.requests_to("/query");
    assert!(
        queries
            .iter()
            .all(|query| query.header("authorization").is_empty())
    );

    engine.answer("/server_info", StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(completed(&engine).await.gap, Some(ReportGap::Settings));

    let model = json!({"revision": "r1", "dtype": "torch.bfloat16", "quantization": null});
    let info = json!({"vllm_config": {"model_config": model, "kv_transfer_config": null}});
    engine.answer("/server_info", Json(info));
    let settings = completed(&engine).await.settings;
    let weights = [
        KvProperty::Revision,
        KvProperty::DataType,
        KvProperty::Quantization,
    ];
    assert_eq!(
        weights.map(|property| settings.identity.get(property)),
        [Some("r1"), Some("bfloat16"), Some("none")]
    );
    assert!(settings.lists_all_connectors);
}
