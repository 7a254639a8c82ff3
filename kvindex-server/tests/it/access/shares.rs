//! A tenant that uses up its share of the node does not take the others' shares, and costly queries
//! cost more.

use axum::body::{Body, Bytes};
use hyper::client::conn::http2;
use hyper::{Request, StatusCode};
use kvindex_proto::v1;
use kvindex_server::config::Config;
use kvindex_testkit::engine::{OTHER_PATHS, ScriptedEngine};
use kvindex_testkit::wait;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::rig::{ALL, Guarded, WAYS, Way, query, token};
use super::slow::connect;

/// Starts a node with the tokens `a` and `a2` of tenant a, `b` of tenant b, and `root`.
async fn node(limits_of_a: &str, change: impl FnOnce(&mut Config)) -> Guarded {
    let tokens = [("a", "a"), ("a2", "a"), ("b", "b"), ("root", "*")];
    let tokens = tokens
        .map(|(name, tenant)| token(name, ALL, tenant, ""))
        .concat();
    Guarded::with(
        &format!("{tokens}[[tenants]]\nname = \"a\"\n{limits_of_a}\n"),
        |config| {
            config.access.body_timeout = wait::TIMEOUT * 2;
            change(config);
        },
    )
    .await
}

/// Registers a worker of model `m` with one rank for each of `block_sizes`.
async fn add_worker(node: &Guarded, tenant: &str, block_sizes: impl IntoIterator<Item = usize>) {
    let id = format!("{tenant}/w");
    node.call(
        Way::Grpc,
        tenant,
        "register",
        json!({"worker_id": id, "model": "m"}),
    )
    .await
    .unwrap();
    for (rank, size) in block_sizes.into_iter().enumerate() {
        let event = json!({"type": "stored", "block_hashes": [1], "token_ids": vec![7; size], "block_size": size});
        let batch =
            json!({"worker_id": id, "dp_rank": rank, "generation": 1, "seq": 0, "events": [event]});
        node.call(Way::Grpc, tenant, "publish", batch)
            .await
            .unwrap();
    }
}

fn short_query() -> Value {
    json!({"prompt": {"model": "m", "token_ids": vec![7; 16]}})
}

fn long_query(tokens: usize) -> v1::MatchRequest {
    let token_ids_le = vec![7; 4 * tokens].into();
    let prompt = v1::Prompt {
        model: "m".into(),
        token_ids_le,
        ..v1::Prompt::default()
    };
    v1::MatchRequest {
        prompt: Some(prompt),
        ..v1::MatchRequest::default()
    }
}

fn request(token: &str, method: &str, path: &str, body: Body) -> Request<Body> {
    let request = Request::builder()
        .method(method)
        .uri(format!("http://node{path}"));
    request
        .header("authorization", format!("Bearer {token}"))
        .body(body)
        .unwrap()
}

/// Repeats a request with both tokens of tenant a until it is refused. Returns the responses,
/// unread.
async fn fill_share_of_a(
    connection: &mut http2::SendRequest<Body>,
    method: &str,
    path: &str,
    body: &str,
) -> Vec<hyper::Response<hyper::body::Incoming>> {
    let mut unread = Vec::new();
    for token in ["a", "a2"] {
        loop {
            let sent =
                connection.send_request(request(token, method, path, body.to_owned().into()));
            let response = wait::within_timeout("the request is answered", sent)
                .await
                .unwrap();
            if response.status() == StatusCode::TOO_MANY_REQUESTS {
                break;
            }
            assert_eq!(response.status(), StatusCode::OK);
            unread.push(response);
        }
    }
    assert!(!unread.is_empty());
    unread
}

#[tokio::test(flavor = "multi_thread")]
async fn costly_queries_of_one_tenant_do_not_get_another_refused() {
    let node = node("", |config| config.access.running_queries = 1).await;
    add_worker(&node, "a", 1..=32).await;
    add_worker(&node, "b", [16]).await;
    let mut costly = JoinSet::new();
    for token in ["a", "a2", "a", "a2"] {
        let mut client = query(node.channel().await, token);
        let mut request = tonic::Request::new(long_query(1 << 20));
        request.set_timeout(wait::TIMEOUT * 10);
        costly.spawn(async move { client.r#match(request).await.unwrap() });
    }
    while !costly.is_empty() {
        for way in WAYS {
            node.call(way, "b", "match", short_query()).await.unwrap();
        }
        costly.try_join_next().transpose().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "hashes gigabytes"]
async fn nightly_rate_limit_counts_the_work_of_a_query() {
    let node = node("queries_per_s = 1\nburst = 1000", |_| {}).await;
    add_worker(&node, "a", 1000..1064).await;
    let mut client = query(node.channel().await, "a");
    for _ in 0..100 {
        client.r#match(long_query(2000)).await.unwrap();
    }
    // Each of these is hashed 64 times, which is 1 GiB.
    for _ in 0..20 {
        if let Err(status) = client.r#match(long_query(4 << 20)).await {
            return assert!(status.message().contains("queries_per_s"), "{status}");
        }
    }
    panic!("20 queries of the largest size counted less than 900");
}

#[tokio::test(flavor = "multi_thread")]
async fn answer_above_the_share_is_refused_before_it_is_built() {
    let node = node("", |config| config.access.held_bytes = 2 << 20).await;
    add_worker(&node, "a", [16; 64]).await;
    let batch = |query: Value| json!({"requests": vec![query; 64]});
    let mut best = short_query();
    best["top_k"] = json!(4);
    for way in WAYS {
        let refused = node
            .call(way, "a", "match_batch", batch(short_query()))
            .await
            .unwrap_err();
        assert!(
            refused.message.contains("top_k") && refused.message.contains("limits.max_body"),
            "{refused:?}"
        );
        assert_eq!(refused.retry_after, None, "a retry cannot succeed");
        let answer = node
            .call(way, "a", "match_batch", batch(best.clone()))
            .await
            .unwrap();
        assert_eq!(
            answer["results"][63]["response"]["workers"]
                .as_array()
                .unwrap()
                .len(),
            4
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn open_bodies_of_one_tenant_leave_memory_for_another() {
    let node = node("", |config| config.access.held_bytes = 256 << 10).await;
    let connection = connect(&node, 65_535).await;
    let mut uploads = JoinSet::new();
    for token in ["a", "a2"].repeat(40) {
        let begin =
            futures_util::stream::iter([Ok::<_, std::io::Error>(Bytes::from(vec![b' '; 4 << 10]))]);
        let body = Body::from_stream(futures_util::StreamExt::chain(
            begin,
            futures_util::stream::pending(),
        ));
        uploads.spawn(
            connection
                .clone()
                .send_request(request(token, "POST", "/v1/match", body)),
        );
    }
    // At most 64 of the 80 fit into the whole limit.
    for _ in 0..16 {
        let refused = wait::within_timeout("an upload is refused", uploads.join_next())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        assert_eq!(refused.status(), StatusCode::TOO_MANY_REQUESTS);
    }
    query(node.channel().await, "b")
        .r#match(long_query(8 << 10))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_answers_of_one_tenant_leave_memory_for_another() {
    let node = node("", |config| config.access.held_bytes = 1 << 20).await;
    for tenant in ["a", "b"] {
        add_worker(&node, tenant, [16; 64]).await;
    }
    let mut stalled = connect(&node, 0).await;
    let _unread = fill_share_of_a(
        &mut stalled,
        "POST",
        "/v1/match",
        &short_query().to_string(),
    )
    .await;
    for way in WAYS {
        node.call(way, "b", "match", short_query()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_changes_of_a_watcher_count_toward_the_share() {
    let node = node("", |config| config.access.held_bytes = 1 << 20).await;
    add_worker(&node, "a", []).await;
    let mut stalled = connect(&node, 0).await;
    let watch = request("a", "GET", "/v1/watch", Body::empty());
    let _unread = stalled.send_request(watch).await.unwrap();
    // Too few changes to overflow the watcher's buffer, so only the share of memory can drop one.
    for seq in 0..40_u64 {
        let ids: Vec<_> = (seq * 1000 + 1..=(seq + 1) * 1000).collect();
        let event =
            json!({"type": "stored", "block_hashes": ids, "token_ids": ids, "block_size": 1});
        let batch = json!({"worker_id": "a/w", "generation": 1, "seq": seq, "events": [event]});
        node.call(Way::Grpc, "root", "publish", batch)
            .await
            .unwrap();
    }
    wait::until("changes are dropped", async || {
        node.metric("root", "kvindex_watch_dropped_events_total")
            .await
            > 0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_and_open_calls_of_one_tenant_leave_some_for_another() {
    let node = node("", |config| {
        config.limits.streams = 20;
        config.access.open_calls = 20;
    })
    .await;
    let mut stalled = connect(&node, 0).await;
    let _watchers = fill_share_of_a(&mut stalled, "GET", "/v1/watch", "").await;
    let _calls = fill_share_of_a(&mut stalled, "GET", "/v1/workers", "").await;
    query(node.channel().await, "b")
        .watch(v1::WatchRequest::default())
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn tokenize_calls_of_one_tenant_leave_some_for_another() {
    let node = node("", |config| config.access.running_queries = 1).await;
    let silent_engine = ScriptedEngine::without_routes();
    silent_engine.hang(OTHER_PATHS);
    let address = silent_engine.address().to_string();
    let worker = json!({"worker_id": "w", "tenant": "a", "model": "m", "address": address});
    node.call(Way::Grpc, "root", "register", worker)
        .await
        .unwrap();
    add_worker(&node, "b", []).await;
    let text = || v1::TokenizeRequest {
        model: "m".into(),
        text: "x".into(),
        ..Default::default()
    };
    let channel = node.channel().await;
    let mut calls = JoinSet::new();
    // More calls than the tenant may have running and waiting.
    for token in ["a", "a2"].repeat(90) {
        let mut client = query(channel.clone(), token);
        calls.spawn(async move { client.tokenize(text()).await.unwrap_err().code() });
    }
    while calls.join_next().await.unwrap().unwrap() != tonic::Code::ResourceExhausted {}
    // The calls that wait for the engine hold no turn.
    let own_query = node.call(Way::Grpc, "a", "match", short_query()).await;
    own_query.unwrap();
    let b_error = query(channel, "b").tokenize(text()).await.unwrap_err();
    assert!(
        b_error.message().contains("with an HTTP address"),
        "{b_error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_watchers_count_with_their_request() {
    let node = node("", |config| config.access.held_bytes = 1 << 20).await;
    let mut client = query(node.channel().await, "a");
    let mut open = Vec::new();
    // Counts twice: in the decoder's buffer, and in the watcher's filter.
    let watch = v1::WatchRequest {
        model: Some("m".repeat(100 << 10)),
        ..Default::default()
    };
    for _ in 0..2 {
        open.push(client.watch(watch.clone()).await.unwrap());
    }
    assert_eq!(
        client.watch(watch).await.unwrap_err().code(),
        tonic::Code::ResourceExhausted
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_do_not_repeat_a_large_request() {
    let node = node("", |_| {}).await;
    let long = "é".repeat(100_000);
    for way in WAYS {
        for call in ["match", "explain"] {
            let request = json!({"prompt": {"model": "m", "tenant": long, "token_ids": [1]}});
            let refused = node.call(way, "a", call, request).await.unwrap_err();
            assert!(
                refused.message.len() < 3000 && refused.message.ends_with("(tenants)"),
                "{call}"
            );
        }
    }
    let response = node
        .raw("a", "POST", "/v1/match", json!({long: 1}).to_string())
        .await;
    let status = response.status;
    let text = response.text();
    assert!(
        status == 400 && text.len() < 6000,
        "{status}, {} bytes",
        text.len()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_without_a_token_share_one_account() {
    let node = node("", |config| config.access.open_calls = 20).await;
    let mut stalled = connect(&node, 0).await;
    let _unread = fill_share_of_a(&mut stalled, "GET", "/ui", "").await;
    let response = node.raw("", "GET", "/ui", "").await;
    let status = response.status;
    let text = response.text();
    assert!(
        status == 429 && text.contains("clients without a token"),
        "{status} {text}"
    );
    node.call(Way::Grpc, "b", "match", short_query())
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_registrations_do_not_exceed_max_workers() {
    let node = node("max_workers = 2", |_| {}).await;
    let running = &node.server.running;
    let (resume, is_resumed) = std::sync::mpsc::sync_channel::<()>(0);
    let index = running.node().clone();
    let (locked, is_locked) = tokio::sync::oneshot::channel();
    // Registrations wait while the shards have other writers.
    std::thread::spawn(move || {
        let index = index.index();
        let _writers: Vec<_> = (0..index.shard_count())
            .map(|shard| index.internal().writer(shard))
            .collect();
        (locked.send(()), is_resumed.recv())
    });
    is_locked.await.unwrap();
    let mut connection = connect(&node, 65_535).await;
    let worker = |number: u32| json!({"worker_id": format!("a/{number}"), "model": "m"});
    for number in 0..10 {
        let sent = connection.send_request(request(
            "a",
            "POST",
            "/v1/workers",
            worker(number).to_string().into(),
        ));
        assert!(timeout(Duration::from_millis(20), sent).await.is_err());
    }
    drop(resume);
    // Waits for the earlier registrations.
    let _ = node.call(Way::Grpc, "a", "register", worker(10)).await;
    let listed = node
        .call(Way::Grpc, "a", "list_workers", json!({}))
        .await
        .unwrap();
    assert!(listed["workers"].as_array().unwrap().len() <= 2, "{listed}");
}
