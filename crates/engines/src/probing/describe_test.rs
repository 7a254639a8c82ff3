//! Tests of [`Questions`] against servers that give fixed responses. The end-to-end tests ask real
//! engines.

use kvindex_testkit::engine::ScriptedEngine;
use serde_json::{Value, json};

use super::*;
use crate::{AskedEngine, EngineAddress, EngineReader};

/// Describes a server that has these routes. A number stands for a status without a body.
async fn described(routes: Value) -> Result<EngineDescription, DescribeError> {
    let server = ScriptedEngine::without_routes();
    for (path, response) in routes.as_object().unwrap() {
        let (status, body) = match response {
            Value::Null => (StatusCode::NOT_FOUND, String::new()),
            Value::Number(status) => (status.to_string().parse().unwrap(), String::new()),
            Value::String(text) => (StatusCode::OK, text.clone()),
            body => (StatusCode::OK, body.to_string()),
        };
        server.answer(path, (status, body));
    }
    let engine = EngineAddress::parse(&format!("localhost:{}", server.address().port())).unwrap();
    let engine = AskedEngine {
        address: engine,
        headers: http::HeaderMap::new(),
        owner: kvindex_net::NameOwner::Process,
        meter: std::sync::Arc::default(),
    };
    // A busy machine could exceed the usual time limit.
    Questions(EngineReader::default().calls_to(engine))
        .all(kvindex_testkit::wait::TIMEOUT)
        .await
}

/// Returns rank and both endpoints of each source.
fn sources(description: &EngineDescription) -> Vec<String> {
    let engine = EngineAddress::parse("localhost:1").unwrap();
    let line = |source: &EventSource| {
        let [publisher, replay] = [&source.publisher, &source.replay].map(|socket| {
            socket
                .as_ref()
                .and_then(|socket| socket.endpoint(&engine))
                .unwrap_or("-".into())
        });
        format!("{} {publisher} {replay}", source.rank)
    };
    description.events.iter().flatten().map(line).collect()
}

fn models(owner: &str) -> Value {
    json!({"data": [{"id": "m", "owned_by": owner, "parent": null}, {"id": "sql", "parent": "m"}]})
}

#[tokio::test]
async fn vllm_is_followed_only_on_its_own_host() {
    let description = described(json!({
        "/v1/models": models("vllm"),
        "/version": {"version": "0.35.0"},
        "/kv_event_sources": {
            "8": {"endpoint": "tcp://*:5565", "replay_endpoint": "tcp://[::]:6598"},
            "9": {"endpoint": "tcp://127.0.0.1:40001", "replay_endpoint": null},
            "10": {"endpoint": "tcp://169.254.169.254:80"},
            "11": {"endpoint": "ipc:///run/other.sock"},
            "12": {"endpoint": "tcp://0.0.0.0:5557"},
        },
        "/v1/messages/render": 400,
        "/metrics": "vllm:num_requests_waiting 0\n\
            vllm:cache_config_info{block_size=\"16\",engine=\"0\",hash_block_size=\"4\",num_gpu_blocks=\"20\"} 1\n\
            vllm:cache_config_info{block_size=\"16\",engine=\"1\",hash_block_size=\"4\",num_gpu_blocks=\"20\"} 1",
    }));
    let description = description.await.unwrap();
    let expected = [
        "8 tcp://localhost:5565 tcp://localhost:6598",
        "9 tcp://localhost:40001 -",
        "10 - -",
        "11 - -",
        "12 - -",
    ];
    assert_eq!(sources(&description), expected);
    assert_eq!(
        (description.kind, description.version.as_deref()),
        (Some(EngineKind::Vllm), Some("0.35.0"))
    );
    assert_eq!(
        (description.block_size, description.cache_tokens),
        (Some(16), Some(160))
    );
    assert_eq!(
        (description.has_metrics, description.renders_messages),
        (Some(true), Some(true))
    );
    assert_eq!(description.models.served(&[]).adapters, ["sql"]);
}

#[tokio::test]
async fn ranks_of_sglang_use_the_next_ports() {
    let flag = json!({"publisher": "zmq", "replay_endpoint": "tcp://*:6590"}).to_string();
    let old = json!({"dp_size": 2, "kv_events_config": flag, "disaggregation_mode": "decode"});
    let summary =
        json!({"dp_size": 2, "endpoint_port_base": 5557, "replay_endpoint_port_base": 6590});
    let new = json!({"dp_size": 1, "kv_events": summary, "disaggregation_mode": "decode"});
    for (path, info) in [("/get_server_info", old), ("/server_info", new)] {
        let description = described(json!({"/v1/models": models("sglang"), path: info}))
            .await
            .unwrap();
        let expected = [
            "0 tcp://localhost:5557 tcp://localhost:6590",
            "1 tcp://localhost:5558 tcp://localhost:6591",
        ];
        assert_eq!(sources(&description), expected, "{path}");
        assert_eq!(description.role, Some(EngineRole::Decode));
    }
}

#[tokio::test]
async fn ranks_are_told_without_events() {
    let gauges = |ranks: &[u32]| {
        let lines = |rank| {
            ["running", "waiting"]
                .map(|name| format!("vllm:num_requests_{name}{{engine=\"{rank}\"}} 0\n"))
        };
        ranks.iter().flat_map(lines).collect::<String>()
    };
    for (owner, path, answer, expected) in [
        ("vllm", "/metrics", json!(gauges(&[0, 1])), Some(vec![0, 1])),
        ("vllm", "/metrics", json!(gauges(&[2, 3])), Some(vec![2, 3])),
        ("vllm", "/metrics", json!(gauges(&[0, 4_000_000])), None),
        (
            "sglang",
            "/server_info",
            json!({"dp_size": 2}),
            Some(vec![0, 1]),
        ),
        (
            "sglang",
            "/server_info",
            json!({"dp_size": 1, "attn_dp_size": 2}),
            Some(vec![0, 1]),
        ),
    ] {
        let description = described(json!({"/v1/models": models(owner), path: answer})).await;
        assert_eq!(description.unwrap().ranks, expected, "{answer}");
    }
}

#[tokio::test]
async fn version_alone_does_not_make_a_server_vllm() {
    for (owner, expected) in [
        ("llamacpp", None),
        ("vllm-frontend-rs", Some(EngineKind::Vllm)),
    ] {
        let routes = json!({"/v1/models": models(owner), "/version": {"version": "1.0"}});
        assert_eq!(described(routes).await.unwrap().kind, expected, "{owner}");
    }
}

#[tokio::test]
async fn server_without_a_version_lacks_no_flag_of_vllm() {
    let renders = async |version: Value| {
        let routes = json!({"/v1/models": models("vllm"), "/version": version});
        described(routes).await.unwrap().renders_messages
    };
    assert_eq!(renders(json!({"version": "0.35.0"})).await, Some(false));
    assert_eq!(renders(json!(404)).await, None);
}

#[tokio::test]
async fn model_of_sglang_keeps_its_name_when_the_weights_are_updated() {
    let routes = json!({
        "/v1/models": {"data": [{"id": "/checkpoints/200", "owned_by": "sglang"}]},
        "/server_info": {"dp_size": 1, "served_model_name": "llama"},
    });
    assert_eq!(
        described(routes).await.unwrap().models.model_name(),
        Some("llama")
    );
}

#[tokio::test]
async fn missing_route_differs_from_events_off_and_from_a_failure() {
    let events = async |response: Value| {
        let routes = json!({"/v1/models": models("vllm"), "/kv_event_sources": response});
        described(routes)
            .await
            .map(|description| description.events)
    };
    assert_eq!(events(json!(404)).await, Ok(None));
    assert_eq!(events(json!({})).await, Ok(Some(Vec::new())));
    assert_eq!(events(json!({"4000000000": {}})).await, Ok(None));
    assert!(matches!(
        events(json!(503)).await,
        Err(DescribeError::Status("/kv_event_sources", _))
    ));
}

#[test]
fn unmarked_names_are_adapters_if_the_base_names_are_known() {
    let adapters = |cards: Value, base_names: &[&str]| {
        let list = ModelList::parse(json!({"data": cards}).to_string().as_bytes()).unwrap();
        list.served(
            &base_names
                .iter()
                .map(|name| (*name).to_owned())
                .collect::<Vec<_>>(),
        )
        .adapters
    };
    let unmarked = json!([{"id": "m"}, {"id": "x"}, {"id": "line\nbreak"}]);
    assert_eq!(adapters(unmarked.clone(), &["m"]), ["x"]);
    assert!(
        adapters(unmarked.clone(), &[]).is_empty() && adapters(unmarked, &["other"]).is_empty()
    );
    assert!(
        adapters(
            json!([{"id": "m", "parent": null}, {"id": "x", "parent": null}]),
            &["m"]
        )
        .is_empty()
    );
}

#[test]
fn other_responses_and_too_many_names_are_refused() {
    for body in [
        "<html>",
        r#"{"data": []}"#,
        r#"{"data": [{"id": "a", "parent": "b"}]}"#,
    ] {
        assert_eq!(
            ModelList::parse(body.as_bytes()),
            Err(DescribeError::NoModels),
            "{body}"
        );
    }
    let many = json!({"data": vec![json!({"id": "a"}); 20_000]}).to_string();
    assert_eq!(
        ModelList::parse(many.as_bytes()),
        Err(DescribeError::TooManyNames)
    );
}

#[test]
fn longest_sequence_is_read_only_from_a_positive_number() {
    let cases = [
        (json!(4096), Some(4096)),
        (json!(null), None),
        (json!(0), None),
        (json!(-1), None),
        (json!("auto"), None),
        (json!(1_u64 << 40), None),
    ];
    for (value, expected) in cases {
        let body = json!({"data": [{"id": "m", "max_model_len": value}, {"id": "adapter"}]});
        let list = ModelList::parse(body.to_string().as_bytes()).unwrap();
        assert_eq!(list.served(&[]).longest_sequence, expected, "{value}");
    }
}

#[tokio::test]
async fn only_a_failed_scrape_keeps_the_earlier_metrics() {
    let earlier = EngineDescription {
        ranks: Some(vec![0, 1]),
        ..EngineDescription::default()
    };
    for (status, is_kept) in [(503, true), (404, false)] {
        let routes = json!({"/v1/models": models("vllm"), "/metrics": status});
        let mut description = described(routes).await.unwrap();
        description.keep_metrics(&earlier);
        assert_eq!(description.ranks == earlier.ranks, is_kept, "{status}");
    }
}

#[tokio::test]
async fn sglang_shows_whether_its_model_is_hybrid() {
    let states = |tokens: Value| json!([{"memory_usage": {"token_capacity_swa": tokens}}]);
    for (is_mamba, states, expected) in [
        (json!(false), states(Value::Null), None),
        (json!(true), states(Value::Null), Some(GroupKind::Mamba)),
        (
            json!(false),
            states(json!(4096)),
            Some(GroupKind::SlidingWindow),
        ),
        (json!("unknown"), json!("unknown"), None),
    ] {
        let info =
            json!({"page_size": 64, "uses_mamba_radix_cache": is_mamba, "internal_states": states});
        let routes = json!({"/v1/models": models("sglang"), "/server_info": info});
        let description = described(routes).await.unwrap();
        assert_eq!(description.cache.hidden_layers, expected, "{info}");
        assert_eq!(description.block_size, Some(64));
    }
}

#[tokio::test]
async fn vllm_shows_the_chunk_of_its_host_tier() {
    let tier = |blocks: &str| {
        format!("vllm:kv_offload_config_info{{cpu_blocks_per_chunk=\"{blocks}\"}} 1.0\n")
    };
    for (page, expected) in [
        (String::new(), None),
        (tier("") + &tier("4"), Some(4)),
        (tier("0"), None),
        (tier("1000000"), None),
    ] {
        let routes = json!({"/v1/models": models("vllm"), "/metrics": page});
        let description = described(routes).await.unwrap();
        assert_eq!(description.cache.offload_chunk, expected, "{page}");
    }
}

#[test]
fn entries_follow_the_blocks_of_all_groups() {
    for (layout, smallest, attention, tokens, entries) in [
        ("plain", 16, 16, 16_000, 1000),
        ("context parallelism", 16, 128, 128_000, 1000),
        ("windows with equal blocks", 16, 16, 8000, 1000),
        ("windows with small blocks", 64, 128, 35_000, 3000),
    ] {
        let rank = format!(
            "vllm:cache_config_info{{block_size=\"{smallest}\",effective_attention_block_size=\"{attention}\",\
             kv_cache_size_tokens=\"{tokens}\",num_gpu_blocks=\"2000\"}} 1\n"
        );
        let cache = crate::probing::metrics::CacheConfig::parse(&rank.repeat(2));
        assert_eq!(cache.entries, Some(entries), "{layout}");
    }
}
