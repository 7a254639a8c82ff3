//! Headers and fields sent to engines and proxies, and engines that never answer.

use kvindex_client::v1;
use kvindex_demo::engine::EngineOptions;
use kvindex_demo::testbed::{Testbed, gateway_options};
use kvindex_gateway::RouterOptions;
use kvindex_net::HostPort;
use kvindex_testkit::engine::{Body, Json, Request, ScriptedEngine, StatusCode};
use kvindex_testkit::wait;
use serde_json::{Value, json};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::{GROUPS, ONE_AND_TWO, story, until_no_load};

const COMPLETIONS: &str = "/v1/completions";
const CHAT: &str = "/v1/chat/completions";

const PAIR: [&str; 2] = [
    "x-openfuyao-prefill-pod-address-port",
    "x-openfuyao-decode-pod-address-port",
];

/// Client headers that would select an engine, or that are hop-by-hop.
const FORGED: [(&str, &str); 8] = [
    ("x-openfuyao-prefill-pod-address-port", "127.0.0.1:1"),
    ("x-openfuyao-decode-pod-address-port", "127.0.0.2:2"),
    ("x-openfuyao-aggregate-pod-address-port", "127.0.0.3:3"),
    ("x-data-parallel-rank", "7"),
    (
        "connection",
        "x-of-this-hop, x-openfuyao-decode-pod-address-port",
    ),
    ("x-of-this-hop", "1"),
    ("te", "trailers"),
    ("authorization", "Bearer of-the-engine"),
];

/// Starts an engine that accepts every prompt.
fn accepting_engine() -> ScriptedEngine {
    let engine = ScriptedEngine::without_routes();
    for path in [COMPLETIONS, CHAT] {
        engine.answer(path, Json(json!({"choices": []})));
    }
    engine
}

fn only_prompt(engine: &ScriptedEngine) -> Request {
    let mut prompts = [engine.requests_to(COMPLETIONS), engine.requests_to(CHAT)].concat();
    assert_eq!(prompts.len(), 1, "{prompts:?}");
    prompts.remove(0)
}

fn ids(stage: &Testbed) -> Value {
    let mut request = stage.chat("");
    let fields = request.as_object_mut().unwrap();
    fields.remove("messages");
    fields.insert("prompt".into(), (100..164).collect());
    request
}

/// Regression test: engine selection and transfer fields of a client were forwarded to the engine.
#[tokio::test(flavor = "multi_thread")]
async fn client_cannot_select_engines_or_ranks() {
    let engine = accepting_engine();
    let address = engine.address().to_string();
    let stage = Testbed::start(&[], EngineOptions::default()).await.unwrap();
    stage.add("listens", &address).await.unwrap();
    let mut request = ids(&stage);
    request["kv_transfer_params"] = json!({"do_remote_prefill": true, "remote_host": "127.0.0.4"});
    request["ec_transfer_params"] =
        json!({"picture": {"remote_host": "127.0.0.4", "remote_port": 1}});
    request["bootstrap_host"] = json!("127.0.0.4");
    for field in [
        "bootstrap_port",
        "bootstrap_room",
        "bootstrap_pair_key",
        "data_parallel_rank",
    ] {
        request[field] = json!(1);
    }
    let reply = stage
        .post_with(COMPLETIONS, &FORGED, &request)
        .await
        .unwrap();
    assert_eq!(
        (reply.status, reply.header("x-kvindex-worker")),
        (200, "listens")
    );
    let prompt = only_prompt(&engine);
    let head = &prompt.headers;
    assert_eq!(prompt.json(), ids(&stage), "only these fields are removed");
    for (name, value) in FORGED {
        let passed = head.get(name).map(|value| value.to_str().unwrap());
        assert_eq!(passed, (name == "authorization").then_some(value), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn proxy_receives_the_pair_chosen_by_the_router() {
    let engine = accepting_engine();
    let address = engine.address().to_string();
    let how = RouterOptions {
        proxy: HostPort::parse(&address).ok(),
        gateway: gateway_options(),
        ..RouterOptions::default()
    };
    let stage = Testbed::with_router(&GROUPS, EngineOptions::default(), how)
        .await
        .unwrap();
    let reply = stage
        .post_with(CHAT, &FORGED, &stage.chat(&story("Hans")))
        .await
        .unwrap();
    assert_eq!(reply.status, 200, "{}", reply.text());
    let address = |id: &str| {
        stage
            .engines
            .iter()
            .find(|(name, _)| *name == id)
            .unwrap()
            .1
            .address()
    };
    let group = if reply.header("x-kvindex-worker") == "p0" {
        ["p0", "d0"]
    } else {
        ["p1", "d1"]
    };
    let head = only_prompt(&engine).headers;
    for (name, id) in PAIR.into_iter().zip(group) {
        let values: Vec<&str> = head
            .get_all(name)
            .iter()
            .map(|value| value.to_str().unwrap())
            .collect();
        assert_eq!(values, [address(id)], "{name}");
        assert_eq!(reply.header(name), address(id));
    }
    assert!(head.get("x-data-parallel-rank").is_none(), "{head:?}");
}

/// Regression test: such requests went straight to a decode engine, which only the proxy may be
/// able to reach.
#[tokio::test(flavor = "multi_thread")]
async fn proxy_receives_requests_with_several_sequences() {
    let proxy = accepting_engine();
    let how = RouterOptions {
        proxy: HostPort::parse(&proxy.address().to_string()).ok(),
        gateway: gateway_options(),
        ..RouterOptions::default()
    };
    let stage = Testbed::with_router(&GROUPS, EngineOptions::default(), how)
        .await
        .unwrap();
    let fields = [
        ("n", json!(2)),
        ("use_beam_search", json!(true)),
        ("prompt", json!([[1, 2], [3, 4]])),
    ];
    for (field, value) in fields {
        let mut request = ids(&stage);
        request[field] = value;
        let reply = stage.post(COMPLETIONS, &request).await.unwrap();
        assert_eq!(reply.status, 200, "{field}: {}", reply.text());
        let received = proxy.requests_to(COMPLETIONS).pop().expect(field);
        assert_eq!(received.json()[field], request[field]);
        for name in PAIR {
            assert!(received.headers.contains_key(name), "{field}: {name}");
        }
    }
}

/// Regression test: a request that exceeded the timeout was computed at three engines, one after
/// the other.
#[tokio::test(flavor = "multi_thread")]
async fn request_is_not_retried_after_a_timeout() {
    const TIMEOUT: Duration = Duration::from_secs(1);
    let how = RouterOptions {
        answer_timeout: Some(TIMEOUT),
        ..RouterOptions::default()
    };
    let stage = Testbed::with_router(&[], EngineOptions::default(), how)
        .await
        .unwrap();
    let engines = ["a", "b", "c"].map(|id| (id, ScriptedEngine::without_routes()));
    for (id, engine) in &engines {
        engine.hang(COMPLETIONS);
        stage.add(id, &engine.address().to_string()).await.unwrap();
    }
    let request = ids(&stage);
    let reply = wait::within_timeout("the router answers", stage.post(COMPLETIONS, &request))
        .await
        .unwrap();
    assert_eq!(reply.status, 503, "{}", reply.text());
    assert!(
        reply.text().contains("gave no answer within 1 s"),
        "{}",
        reply.text()
    );
    let prompts = engines
        .iter()
        .flat_map(|(_, engine)| engine.requests_to(COMPLETIONS));
    // The prompt of a probe is "a".
    let sent = prompts.filter(|prompt| prompt.json()["prompt"] != "a");
    assert_eq!(sent.count(), 1);
}

/// Regression test: the hit statistics counted the failed attempt, and left out the retry.
#[tokio::test(flavor = "multi_thread")]
async fn retried_request_counts_once_at_the_engine_that_serves_it() {
    let stage = Testbed::start(&[], EngineOptions::default()).await.unwrap();
    let has_failed = Arc::new(AtomicBool::new(false));
    let engines = ["a", "b"].map(|id| (id, ScriptedEngine::without_routes()));
    for (id, engine) in &engines {
        let has_failed = Arc::clone(&has_failed);
        // The first attempt fails, whichever engine gets it.
        engine.answer_with(COMPLETIONS, move |_| {
            let usage = json!({
                "prompt_tokens": 64,
                "completion_tokens": 1,
                "prompt_tokens_details": {"cached_tokens": 48},
            });
            std::future::ready(if has_failed.swap(true, Ordering::SeqCst) {
                Ok(Json(json!({"choices": [], "usage": usage})))
            } else {
                Err(StatusCode::INTERNAL_SERVER_ERROR)
            })
        });
        stage.add(id, &engine.address().to_string()).await.unwrap();
    }
    let reply = stage.post(COMPLETIONS, &ids(&stage)).await.unwrap();
    assert_eq!(reply.status, 200, "{}", reply.text());
    until_no_load(&stage).await;
    let hits = stage.client.hits(v1::HitsRequest::default()).await.unwrap();
    let model = &hits.models[0];
    assert_eq!((model.prompt_tokens, model.hit_rate), (64, Some(0.75)));
}

/// Regression test: after one response of another API had `cached_tokens`, every completion counted
/// as a miss.
#[tokio::test(flavor = "multi_thread")]
async fn cached_tokens_in_one_api_make_no_misses_in_another() {
    let stage = Testbed::start(&[], EngineOptions::default()).await.unwrap();
    let engine = ScriptedEngine::without_routes();
    let responses =
        r#"{"usage": {"input_tokens": 100, "input_tokens_details": {"cached_tokens": 48}}}"#;
    engine.answer("/v1/responses", responses);
    engine.answer(
        COMPLETIONS,
        r#"{"choices": [], "usage": {"prompt_tokens": 64}}"#,
    );
    stage.add("a", &engine.address().to_string()).await.unwrap();
    let completion = ids(&stage);
    let question = json!({"model": completion["model"], "input": "Why?"});
    for (path, body) in [("/v1/responses", &question), (COMPLETIONS, &completion)] {
        let reply = stage.post(path, body).await.unwrap();
        assert_eq!(reply.status, 200, "{}", reply.text());
        until_no_load(&stage).await;
    }
    let model = wait::until("both requests count", async || {
        let mut hits = stage.client.hits(v1::HitsRequest::default()).await.unwrap();
        wait::satisfies(hits.models.remove(0), |model| model.prompt_tokens == 164)
    })
    .await;
    assert_ne!(model.hit_rate_source(), v1::HitRateSource::Responses);
}

/// Regression test: every scheduled request counted as one without a usage.
#[tokio::test(flavor = "multi_thread")]
async fn advice_names_what_the_responses_lack() {
    for (response, first_remedy) in [
        (r#"{"choices": []}"#, "include_usage"),
        (
            r#"{"choices": [], "usage": {"prompt_tokens": 64}}"#,
            "--enable-prompt-tokens-details",
        ),
    ] {
        let stage = Testbed::start(&[], EngineOptions::default()).await.unwrap();
        let engine = ScriptedEngine::without_routes();
        engine.answer(COMPLETIONS, response);
        stage.add("a", &engine.address().to_string()).await.unwrap();
        let reply = stage.post(COMPLETIONS, &ids(&stage)).await.unwrap();
        assert_eq!(reply.status, 200, "{}", reply.text());
        let summary = wait::until("the request counts", async || {
            let mut hits = stage.client.hits(v1::HitsRequest::default()).await.unwrap();
            wait::satisfies(hits.models.remove(0), |model| model.prompt_tokens > 0)
        })
        .await
        .summary;
        let (before, _) = summary.split_once(first_remedy).expect(&summary);
        assert!(!before.contains("--enable"), "{summary}");
        assert!(!before.contains("include_usage"), "{summary}");
    }
}

/// Regression test: a request stayed at an engine that had sent the headers of a stream, and
/// nothing else.
#[tokio::test(flavor = "multi_thread")]
async fn request_leaves_an_engine_that_hangs_after_its_headers() {
    let silent = ScriptedEngine::without_routes();
    silent.answer_with(COMPLETIONS, |_| async {
        Body::from_stream(futures_util::stream::pending::<Result<String, Infallible>>())
    });
    let address = silent.address().to_string();
    let stage = Testbed::start(&ONE_AND_TWO[..1], EngineOptions::default())
        .await
        .unwrap();
    stage.add("hangs", &address).await.unwrap();
    // One of two equal requests at the same time goes to each engine.
    let mut request = ids(&stage);
    request["stream"] = true.into();
    request["max_tokens"] = 200.into();
    let send = async || {
        wait::within_timeout("the router answers", stage.post(COMPLETIONS, &request))
            .await
            .unwrap()
    };
    let replies = futures_util::future::join_all([send(), send()]).await;
    for reply in &replies {
        assert_eq!(
            (reply.status, reply.header("x-kvindex-worker")),
            (200, "one"),
            "{}",
            reply.text()
        );
    }
    let prompts = silent.requests_to(COMPLETIONS);
    assert!(
        prompts
            .iter()
            .any(|prompt| prompt.json()["max_tokens"] == 200),
        "the hanging engine was not tried"
    );
}
