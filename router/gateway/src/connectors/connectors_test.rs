//! The fields and headers of each connector. `tests/pairs.rs` and `tests/pulls.rs` test the calls.

use kvindex_client::v1;
use kvindex_engines::TRANSFER;
use kvindex_engines::workers::PeerAddress;
use kvindex_scheduler::Pull;
use serde_json::{Value, json};
use std::sync::Arc;
use strum::VariantArray;

use super::*;
use crate::fleet::Engine;
use crate::headers::{DECODE, LLMD_PREFILL_PEER, LLMD_PREFILL_RANK, PREFILL, is_reserved};

/// Returns the engine at `host:8000`, whose peer tier is at `host-peer:5710`.
fn engine(host: &str, connectors: &[Connector]) -> Engine {
    let peer = PeerAddress {
        host: format!("{host}-peer"),
        port: 5710,
    };
    let mut engine = Engine::unlisted(format!("{host}:8000"), Some(peer));
    engine.transfer.connectors = connectors.to_vec();
    engine.transfer.engine_ids = [(0, "first".into()), (1, "second".into())].into();
    engine.transfer.pull_key = Some("key".into());
    engine
}

fn target(engine: Engine) -> RouteTarget {
    RouteTarget {
        engine: Arc::new(engine),
        rank: None,
        scheduled: v1::ScheduledEngine::default(),
    }
}

fn ranked(engine: Engine, rank: u32) -> RouteTarget {
    let mut target = target(engine);
    target.rank = Some(rank);
    target.scheduled.dp_rank = rank;
    target
}

fn pair(connector: Connector) -> Plan<RouteTarget> {
    let half = |host| target(engine(host, &[connector]));
    Plan::pair(half("p"), half("d"))
}

fn pull_from(source: RouteTarget) -> Pull<RouteTarget> {
    Pull {
        source,
        tokens: 4000,
    }
}

fn pull() -> Pull<RouteTarget> {
    pull_from(target(engine("source", &[])))
}

fn body(request: &Value) -> RequestBody {
    RequestBody::parse(&request.to_string().into()).unwrap()
}

fn to_json(body: &RequestBody) -> Value {
    serde_json::from_slice(&body.to_bytes()).unwrap()
}

/// The router's requests for a pair.
struct Sent {
    prefill: Value,
    decode: Value,
    /// `None` if both are sent at once.
    handover: Option<Handover>,
}

fn sent_as(plan: &Plan<RouteTarget>, api: Api, request: &Value) -> Sent {
    let dispatch = for_router(plan, PairCaller::Router, Some(api), Some(body(request)));
    let (bodies, handover) = match dispatch {
        Dispatch::InSequence(bodies, handover) => (bodies, Some(handover)),
        Dispatch::AtOnce(bodies) => (bodies, None),
        other => panic!("{other:?}"),
    };
    Sent {
        prefill: to_json(&bodies.prefill),
        decode: to_json(&bodies.decode),
        handover,
    }
}

fn sent(plan: &Plan<RouteTarget>) -> Sent {
    sent_as(plan, Api::Completions, &json!({"prompt": [1, 2]}))
}

#[test]
fn offloading_names_one_transfer_and_the_prefill_engines_peer_tier() {
    let plan = pair(Connector::Offloading);
    let requests = sent(&plan);
    let id = &requests.prefill[TRANSFER]["remote_decoder"]["kv_request_id"];
    assert!(id.is_string());
    let prefiller = json!({"kv_request_id": id, "remote_host": "p-peer", "remote_port": 5710});
    assert_eq!(
        requests.decode[TRANSFER],
        json!({"remote_prefiller": prefiller})
    );
    assert_eq!(requests.handover, Some(Handover::Prepared));
    assert_ne!(sent(&plan).prefill, requests.prefill, "a retry's id is new");
}

#[test]
fn mooncake_names_the_id_of_the_prefill_rank() {
    let half = |host| engine(host, &[Connector::Mooncake]);
    let requests = sent(&Plan::pair(ranked(half("[::1]"), 1), target(half("d"))));
    let id = &requests.prefill[TRANSFER]["transfer_id"];
    assert!(id.is_string());
    assert_eq!(requests.prefill[TRANSFER]["do_remote_decode"], true);
    let expected = json!({
        "do_remote_prefill": true, "transfer_id": id,
        "remote_engine_id": "second", "remote_bootstrap_addr": "http://[::1]:8998",
    });
    assert_eq!(requests.decode[TRANSFER], expected);
}

#[test]
fn mooncake_decode_engine_never_asks_for_blocks_that_a_stop_token_has_freed() {
    let plan = pair(Connector::Mooncake);
    let stops = json!({"stop_token_ids": [7]});
    for (api, request, options) in [
        (Api::Chat, stops.clone(), ""),
        (Api::Completions, stops.clone(), ""),
        (Api::Responses, stops.clone(), ""),
        (
            Api::VllmGenerate,
            json!({"sampling_params": stops}),
            "/sampling_params",
        ),
    ] {
        let requests = sent_as(&plan, api, &request);
        let prefill_options = requests.prefill.pointer(options).unwrap();
        assert_eq!(prefill_options["ignore_eos"], true, "{api:?}");
        assert_eq!(prefill_options["stop_token_ids"], json!([]), "{api:?}");
        let decode_options = requests.decode.pointer(options).unwrap();
        assert_eq!(decode_options["stop_token_ids"], json!([7]), "{api:?}");
        assert!(decode_options["ignore_eos"].is_null(), "{api:?}");
    }

    let messages = sent_as(&plan, Api::Messages, &json!({}));
    assert_eq!(messages.handover, Some(Handover::UnlessStopped));
    for (reason, asks) in [
        ("max_tokens", true),
        ("stop_sequence", true),
        ("end_turn", false),
    ] {
        let mut decode = RequestBody::default();
        decode.add_transfer(messages.decode[TRANSFER].as_object().unwrap());
        let response = json!({"stop_reason": reason}).to_string();
        mooncake::unlink_if_stopped(response.as_bytes(), &mut decode);
        let transfer = &to_json(&decode)[TRANSFER];
        assert_eq!(transfer["do_remote_prefill"], asks, "{reason}");
    }
}

#[test]
fn pair_that_cannot_be_linked_gets_no_field_that_makes_an_engine_wait() {
    let unknown = |connector| {
        let mut engine = Engine::unlisted("p:8000".into(), None);
        engine.transfer.connectors = vec![connector];
        engine
    };
    let others = [Connector::Offloading, Connector::Mooncake];
    for (connector, cause) in [
        (Connector::Offloading, MissingLink::UnknownPeerPort),
        (Connector::Mooncake, MissingLink::UnknownEngineId),
    ] {
        let plan = Plan::pair(target(unknown(connector)), target(engine("d", &others)));
        let requests = sent(&plan);
        assert_eq!(requests.handover, Some(Handover::Missing(cause)));
        assert!(requests.prefill[TRANSFER].is_null() && requests.decode[TRANSFER].is_null());
    }
}

#[test]
fn only_the_prefill_engine_pulls_and_it_keeps_the_fields_of_its_connector() {
    for &connector in Connector::VARIANTS {
        if connector == Connector::Sglang {
            continue;
        }
        let keys = |request: &Value| {
            let fields = request[TRANSFER].as_object().into_iter().flatten();
            let mut keys: Vec<_> = fields.map(|(key, _)| key.clone()).collect();
            keys.sort();
            keys
        };
        let plain = sent(&pair(connector));
        let pulling = sent(&pair(connector).with_pull(pull()));
        let source = &pulling.prefill[TRANSFER]["remote_kv_source"];
        assert_eq!(source["remote_host"], "source-peer", "{connector:?}");
        let mut others = keys(&pulling.prefill);
        others.retain(|key| key != "remote_kv_source");
        assert_eq!(others, keys(&plain.prefill), "{connector:?}");
        assert_eq!(keys(&pulling.decode), keys(&plain.decode), "{connector:?}");
    }
}

#[test]
fn prefill_engine_is_asked_for_one_whole_token_in_each_api() {
    let chat =
        json!({"max_completion_tokens": 9, "min_tokens": 5, "stream": true, "stream_options": {}});
    let thinking = json!({"type": "enabled", "budget_tokens": 2000});
    for (api, request, expected) in [
        (Api::Chat, chat, json!({"max_tokens": 1})),
        (Api::Completions, json!({}), json!({"max_tokens": 1})),
        (
            Api::Messages,
            json!({"max_tokens": 4000, "thinking": thinking}),
            json!({"max_tokens": 1, "thinking": thinking, TRANSFER: {"do_remote_decode": true}}),
        ),
        (
            Api::Responses,
            json!({"background": true, "store": true}),
            json!({"max_output_tokens": 1, "store": false}),
        ),
        (
            Api::VllmGenerate,
            json!({"sampling_params": {"min_tokens": 5}}),
            json!({"sampling_params": {"max_tokens": 1, "min_tokens": 0}}),
        ),
    ] {
        let mut requests = sent_as(&pair(Connector::SharedStore), api, &request);
        let stream = requests.prefill.as_object_mut().unwrap().remove("stream");
        assert_eq!(stream, Some(false.into()), "{api:?}");
        assert_eq!(requests.prefill, expected, "{api:?}");
        assert_eq!(requests.decode, request, "{api:?}");
    }
}

#[test]
fn sglang_halves_share_a_room_and_have_their_own_ranks() {
    let half = |host, rank| ranked(engine(host, &[Connector::Sglang]), rank);
    let plan = Plan::pair(half("p", 1), half("d", 2));
    let request = json!({"stream": true, "stream_options": {}, "max_tokens": 9});
    let requests = sent_as(&plan, Api::Chat, &request);
    assert_eq!(requests.handover, None);
    let room = requests.prefill["bootstrap_room"].as_i64().unwrap();
    let mut expected = json!({
        "bootstrap_host": "p", "bootstrap_port": 8998, "bootstrap_room": room, "disagg_prefill_dp_rank": 1,
        "routed_dp_rank": 1, "max_tokens": 9, "stream": false,
    });
    assert_eq!(requests.prefill, expected);
    expected["routed_dp_rank"] = 2.into();
    expected["stream"] = true.into();
    expected["stream_options"] = json!({});
    assert_eq!(requests.decode, expected);
    assert_ne!(sent(&plan).prefill["bootstrap_room"], room);
}

#[test]
fn sidecars_get_a_pair_and_its_source_in_headers_that_no_client_can_set() {
    let plan = pair(Connector::Nixl).with_pull(pull());
    let request = for_gateway(&plan, Some(Api::Chat), Some(body(&json!({}))));
    let expected = [
        ("x-llm-d-prefiller-host-port", "p:8000"),
        ("x-prefiller-host-port", "p:8000"),
        ("x-llm-d-kv-cache-prefill-p2p-host-port", "p-peer:5710"),
        ("x-llm-d-kv-cache-source-p2p-host-port", "source-peer:5710"),
        ("x-llm-d-kv-cache-source-host-port", "source:8000"),
        ("x-kv-cache-source-host-port", "source:8000"),
        (PREFILL, "p:8000"),
        (DECODE, "d:8000"),
    ];
    assert_eq!(
        request.headers,
        expected.map(|(name, value)| (name, value.to_owned()))
    );
    assert!(expected.iter().all(|(name, _)| is_reserved(name)));
    let sent = to_json(&request.body.unwrap());
    let source = &sent[TRANSFER]["remote_kv_source"];
    assert_eq!(source["remote_host"], "source-peer");
    assert_eq!(source["remote_port"], 5710);
    assert!(source["kv_request_id"].is_string());
}

#[test]
fn sidecars_get_the_peer_tier_of_the_prefill_rank_if_it_is_known() {
    for (host, rank, expected) in [
        (Some("10.0.0.1"), None, [Some("10.0.0.1:5712"), None]),
        (Some("fd00::1"), None, [Some("[fd00::1]:5712"), None]),
        (Some("p"), Some(2), [Some("p:5712"), Some("2")]),
        (None, Some(2), [None, None]),
    ] {
        let peer = host.map(|host| PeerAddress {
            host: host.to_owned(),
            port: 5712,
        });
        let mut prefill = target(Engine::unlisted("p:8000".to_owned(), peer));
        prefill.rank = rank;
        let plan = Plan::pair(prefill, target(engine("d", &[])));
        let request = for_gateway(&plan, Some(Api::Chat), Some(body(&json!({}))));
        let values = [LLMD_PREFILL_PEER, LLMD_PREFILL_RANK].map(|name| {
            let header = request.headers.iter().find(|(sent, _)| *sent == name);
            header.map(|(_, value)| value.as_str())
        });
        assert_eq!(values, expected, "{host:?}");
        assert!(!request.body.unwrap().is_changed());
    }
}

#[test]
fn source_with_several_ranks_is_named_only_by_its_peer_tier() {
    let source = pull_from(ranked(engine("source", &[]), 1));
    let plan = Plan::serve(target(engine("a", &[]))).with_pull(source);
    let request = for_gateway(&plan, Some(Api::Chat), Some(body(&json!({}))));
    let name = "x-llm-d-kv-cache-source-p2p-host-port";
    assert_eq!(request.headers, [(name, "source-peer:5710".to_owned())]);
    let sent = to_json(&request.body.unwrap());
    assert!(sent[TRANSFER]["remote_kv_source"].is_object());
}

#[test]
fn only_an_equal_engine_other_than_the_source_may_repeat_a_pull() {
    let with_key = |key: Option<&str>| {
        let mut other = engine("b", &[]);
        other.transfer.pull_key = key.map(str::to_owned);
        other
    };
    let plain = || Plan::serve(target(engine("a", &[])));
    for (other, expected) in [
        (with_key(Some("key")), true),
        (with_key(Some("other")), false),
        (with_key(None), false),
        (engine("source", &[]), false),
    ] {
        assert!(may_repeat_pull(&plain(), &other));
        let pulling = plain().with_pull(pull());
        assert_eq!(may_repeat_pull(&pulling, &other), expected, "{other:?}");
    }
}
