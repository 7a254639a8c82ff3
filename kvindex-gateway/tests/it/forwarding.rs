//! Headers and fields sent to engines and proxies, and engines that never answer.

use axum::extract::State;
use axum::http::HeaderMap;
use axum::{Json, Router};
use kvindex_gateway::RouterOptions;
use kvindex_gateway::engine::EngineOptions;
use kvindex_gateway::testbed::Testbed;
use kvindex_server::net::HostPort;
use serde_json::{Value, json};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::TcpListener;

use crate::{GROUPS, ONE_AND_TWO, story};

/// Time limit for anything on a busy machine.
const SOON: Duration = Duration::from_secs(60);

const PAIR: [&str; 2] = ["x-openfuyao-prefill-pod-address-port", "x-openfuyao-decode-pod-address-port"];

/// Client headers that would select an engine, or that are hop-by-hop.
const FORGED: [(&str, &str); 8] = [
    ("x-openfuyao-prefill-pod-address-port", "10.0.0.1:1"),
    ("x-openfuyao-decode-pod-address-port", "10.0.0.2:2"),
    ("x-openfuyao-aggregate-pod-address-port", "10.0.0.3:3"),
    ("x-data-parallel-rank", "7"),
    ("connection", "x-of-this-hop, x-openfuyao-decode-pod-address-port"),
    ("x-of-this-hop", "1"),
    ("te", "trailers"),
    ("authorization", "Bearer of-the-engine"),
];

type Requests = Arc<Mutex<Vec<(HeaderMap, Value)>>>;

/// Starts a server that accepts every request and records it.
async fn recording_server() -> (String, Requests) {
    let requests = Requests::default();
    let keep = async |State(requests): State<Requests>, head: HeaderMap, Json(body): Json<Value>| {
        requests.lock().unwrap().push((head, body));
        Json(json!({"choices": []}))
    };
    let routes = Router::new().fallback(keep).with_state(Arc::clone(&requests));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move { axum::serve(listener, routes).await });
    (address, requests)
}

fn ids(stage: &Testbed) -> Value {
    let mut request = stage.chat("", false);
    let fields = request.as_object_mut().unwrap();
    fields.remove("messages");
    fields.insert("prompt".into(), (100..164).collect());
    request
}

/// Regression test: engine selection and transfer fields of a client were forwarded to the engine.
#[tokio::test(flavor = "multi_thread")]
async fn client_cannot_select_engines_or_ranks() {
    let (address, requests) = recording_server().await;
    let stage = Testbed::start(&[], EngineOptions::default()).await.unwrap();
    stage.add("listens", &address).await.unwrap();
    let mut request = ids(&stage);
    request["kv_transfer_params"] = json!({"do_remote_prefill": true, "remote_host": "10.0.0.4"});
    request["ec_transfer_params"] = json!({"picture": {"remote_host": "10.0.0.4", "remote_port": 1}});
    request["bootstrap_host"] = json!("10.0.0.4");
    for field in ["bootstrap_port", "bootstrap_room", "bootstrap_pair_key", "data_parallel_rank"] {
        request[field] = json!(1);
    }
    let reply = stage.post_with("/v1/completions", &FORGED, &request).await.unwrap();
    assert_eq!((reply.status, reply.header("x-kvindex-worker")), (200, "listens"));
    let requests = requests.lock().unwrap();
    let [(head, body)] = requests.as_slice() else { panic!("{requests:?}") };
    assert_eq!(*body, ids(&stage), "only these fields are removed");
    for (name, value) in FORGED {
        let passed = head.get(name).map(|value| value.to_str().unwrap());
        assert_eq!(passed, (name == "authorization").then_some(value), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn proxy_receives_the_pair_chosen_by_the_router() {
    let (address, requests) = recording_server().await;
    let how = RouterOptions {
        proxy: HostPort::parse(&address).ok(),
        explain_headers: true,
        ..RouterOptions::default()
    };
    let stage = Testbed::with_router(&GROUPS, EngineOptions::default(), how).await.unwrap();
    let reply =
        stage.post_with("/v1/chat/completions", &FORGED, &stage.chat(&story("Hans"), false)).await.unwrap();
    assert_eq!(reply.status, 200, "{}", reply.text());
    let address = |id: &str| stage.engines.iter().find(|(name, _)| *name == id).unwrap().1.address();
    let group = if reply.header("x-kvindex-worker") == "p0" { ["p0", "d0"] } else { ["p1", "d1"] };
    let requests = requests.lock().unwrap();
    let [(head, _)] = requests.as_slice() else { panic!("{requests:?}") };
    for (name, id) in PAIR.into_iter().zip(group) {
        let values: Vec<&str> = head.get_all(name).iter().map(|value| value.to_str().unwrap()).collect();
        assert_eq!(values, [address(id)], "{name}");
        assert_eq!(reply.header(name), address(id));
    }
    assert!(head.get("x-data-parallel-rank").is_none(), "{head:?}");
}

/// Returns the address of an engine that accepts connections and never answers, until the task ends.
async fn hangs() -> (String, tokio::task::JoinHandle<()>) {
    let hung = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = hung.local_addr().unwrap().to_string();
    let held = tokio::spawn(async move {
        let mut connections = Vec::new();
        while let Ok((connection, _)) = hung.accept().await {
            connections.push(connection);
        }
    });
    (address, held)
}

/// Regression test: a request that exceeded the timeout was computed at three engines, one after the other.
#[tokio::test(flavor = "multi_thread")]
async fn request_is_retried_at_one_engine_after_a_timeout() {
    const TIMEOUT: Duration = Duration::from_secs(1);
    let (one, other) = (hangs().await, hangs().await);
    let how = RouterOptions { answer_timeout: TIMEOUT, ..RouterOptions::default() };
    let stage = Testbed::with_router(&ONE_AND_TWO[..1], EngineOptions::default(), how).await.unwrap();
    // Listed before the third engine, and so tried first.
    stage.add("hangs", &one.0).await.unwrap();
    stage.add("hangs-too", &other.0).await.unwrap();
    let request = ids(&stage);
    let post = stage.post("/v1/completions", &request);
    let reply = tokio::time::timeout(SOON, post).await.unwrap().unwrap();
    assert_eq!(reply.status, 503, "{}", reply.text());
    assert!(reply.text().contains("gave no answer within 1 s"), "{}", reply.text());
    drop((one, other));
}

/// Regression test: there was no timeout for an engine that accepts connections and never answers.
#[tokio::test(flavor = "multi_thread")]
async fn request_leaves_a_hanging_engine_after_the_timeout() {
    const TIMEOUT: Duration = Duration::from_secs(2);
    // The timeout applies to the working engine too. If a stall exceeds it, the status is 503.
    'attempts: for attempt in 1.. {
        let (address, held) = hangs().await;
        let how =
            RouterOptions { answer_timeout: TIMEOUT, explain_headers: true, ..RouterOptions::default() };
        let stage = Testbed::with_router(&ONE_AND_TWO[..1], EngineOptions::default(), how).await.unwrap();
        // Listed before the other engine, and so tried first.
        stage.add("hangs", &address).await.unwrap();
        let post =
            async |path, body| tokio::time::timeout(SOON, stage.post(path, &body)).await.unwrap().unwrap();
        let first = post("/v1/completions", ids(&stage)).await;
        if first.status == 503 && attempt < 3 {
            continue;
        }
        assert_eq!((first.status, first.header("x-kvindex-worker")), (200, "one"), "{}", first.text());
        let took = first.chunks.first().unwrap().0;
        assert!(took >= TIMEOUT, "the hanging engine was not tried first: {took:?}");
        // The engine is excluded for a while. After that it is called for token ids, with a timeout too.
        for pause in [Duration::ZERO, TIMEOUT] {
            tokio::time::sleep(pause).await;
            let chat = post("/v1/chat/completions", stage.chat(&story("Hans"), false)).await;
            if chat.status == 503
                && attempt < 3
                && chat.chunks.first().is_some_and(|(took, _)| *took >= TIMEOUT)
            {
                continue 'attempts;
            }
            assert_eq!((chat.status, chat.header("x-kvindex-worker")), (200, "one"), "{}", chat.text());
        }
        held.abort();
        break;
    }
}
