//! Long-lived calls: authorization of their content, and their end when a token or tenant is
//! removed.

use kvindex_proto::v1;
use kvindex_testkit::http::Lines;
use kvindex_testkit::wait;
use serde_json::{Value, json};
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Code, Streaming};

use super::rig::{ALL, Guarded, Way, query, token};

fn tokens() -> String {
    [
        token("root", ALL, "*", ""),
        token("a", ALL, "a", ""),
        token("b", ALL, "b", ""),
        token("both", "read", "a b", ""),
    ]
    .concat()
}

async fn register(node: &Guarded, token: &str, worker: &str) {
    let request = json!({"worker_id": worker, "model": "llama"});
    node.call(Way::Grpc, token, "register", request)
        .await
        .unwrap();
}

async fn publish(node: &Guarded, token: &str, worker: &str, seq: u64) {
    let event = json!({"type": "stored", "block_hashes": [seq + 1], "token_ids": [seq, 1, 2, 3], "block_size": 4});
    let request = json!({"worker_id": worker, "generation": 1, "seq": seq, "events": [event]});
    node.call(Way::Grpc, token, "publish", request)
        .await
        .unwrap();
}

async fn watch(
    node: &Guarded,
    token: &str,
    request: v1::WatchRequest,
) -> Streaming<v1::WatchResponse> {
    query(node.channel().await, token)
        .watch(request)
        .await
        .unwrap()
        .into_inner()
}

/// Returns the kind and worker of the events that a watcher receives, up to the first of this kind
/// whose worker starts with `worker`.
async fn received(
    changes: &mut Streaming<v1::WatchResponse>,
    kind: &str,
    worker: &str,
) -> Vec<(String, String)> {
    let mut events: Vec<(String, String)> = Vec::new();
    while !events
        .last()
        .is_some_and(|last| last.0 == kind && last.1.starts_with(worker))
    {
        let event = wait::within_timeout("a change arrives", changes.message())
            .await
            .unwrap()
            .unwrap();
        events.push((event.kind().to_string(), event.worker_id));
    }
    events
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_reports_only_permitted_tenants() {
    let node = Guarded::start(&tokens()).await;
    let asked_for = v1::WatchRequest {
        worker_ids: vec!["b/w".into(), "a/w".into()],
        model: None,
    };
    let mut a_watch = watch(&node, "a", v1::WatchRequest::default()).await;
    let mut filtered_watch = watch(&node, "a", asked_for).await;
    let mut both_watch = watch(&node, "both", v1::WatchRequest::default()).await;
    let mut root_watch = watch(&node, "root", v1::WatchRequest::default()).await;
    for (token, worker) in [("b", "b/w"), ("a", "a/w"), ("root", "default")] {
        register(&node, token, worker).await;
        publish(&node, token, worker, 0).await;
    }
    node.call(Way::Grpc, "b", "unregister", json!({"worker_id": "b/w"}))
        .await
        .unwrap();
    node.call(Way::Grpc, "a", "unregister", json!({"worker_id": "a/w"}))
        .await
        .unwrap();
    let of = |worker: &str, events: &[(String, String)]| {
        events.iter().filter(|(_, id)| id == worker).count()
    };
    let a = received(&mut a_watch, "unregistered", "a/w").await;
    let asking = received(&mut filtered_watch, "unregistered", "a/w").await;
    assert!(
        a.iter().all(|(_, worker)| worker == "a/w") && a == asking,
        "{a:?} {asking:?}"
    );
    let kinds: Vec<&str> = a.iter().map(|(kind, _)| kind.as_str()).collect();
    assert!(
        kinds.contains(&"registered")
            && kinds.contains(&"stored")
            && kinds.contains(&"unregistered"),
        "{a:?}"
    );
    let both = received(&mut both_watch, "unregistered", "a/w").await;
    let all = received(&mut root_watch, "unregistered", "a/w").await;
    assert_eq!(
        (of("a/w", &both), of("b/w", &both), of("default", &both)),
        (a.len(), a.len(), 0),
        "{both:?}"
    );
    assert!(
        of("a/w", &all) == a.len() && of("b/w", &all) == a.len() && of("default", &all) > 0,
        "{all:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn other_tenants_events_do_not_overflow_a_watcher() {
    let node = Guarded::with(&tokens(), |config| config.limits.watch_buffer = 16).await;
    register(&node, "a", "a/w").await;
    register(&node, "b", "b/w").await;
    let mut a_watch = watch(&node, "a", v1::WatchRequest::default()).await;
    let mut b_watch = watch(&node, "b", v1::WatchRequest::default()).await;
    // One call, so that the watchers' tasks do not run in between. Sends far more events than their
    // queues hold.
    let event = |i: u64| json!({"type": "stored", "block_hashes": [i + 1], "token_ids": [i, 1, 2, 3], "block_size": 4});
    let events: Vec<Value> = (0..20_000).map(event).collect();
    let batch = json!({"worker_id": "b/w", "generation": 1, "seq": 0, "events": events});
    // On a busy machine, applying so many events can exceed the time limit of a change.
    wait::until("the batch is applied", async || {
        node.call(Way::Grpc, "b", "publish", batch.clone()).await
    })
    .await;
    publish(&node, "a", "a/w", 0).await;
    received(&mut b_watch, "dropped", "").await;
    let a = received(&mut a_watch, "stored", "a/w").await;
    assert!(
        a.iter()
            .all(|(kind, worker)| kind != "dropped" && worker == "a/w")
            && !a.is_empty(),
        "{a:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_token_ends_only_its_streams() {
    let node = Guarded::start(&tokens()).await;
    let mut a_watch = watch(&node, "a", v1::WatchRequest::default()).await;
    let mut b_watch = watch(&node, "b", v1::WatchRequest::default()).await;
    node.file
        .write(&[token("root", ALL, "*", ""), token("b", ALL, "b", "")].concat());
    let ended = wait::within_timeout("the stream ends", a_watch.message())
        .await
        .unwrap_err();
    assert_eq!(ended.code(), Code::Unauthenticated, "{ended}");
    register(&node, "b", "b/w").await;
    let event = wait::within_timeout("a change arrives", b_watch.message())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(event.kind().name(), "registered");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_ends_when_its_token_expires_or_loses_the_right() {
    let root = token("root", ALL, "*", "");
    let node = Guarded::start(&[root.clone(), token("brief", "read", "a", "")].concat()).await;
    let mut brief = watch(&node, "brief", v1::WatchRequest::default()).await;
    let mut root_watch = watch(&node, "root", v1::WatchRequest::default()).await;
    // The expiry is set once the stream is open, so that no stall can let it pass before.
    let soon = jiff::Timestamp::now() + Duration::from_secs(5);
    let expires = format!("expires = \"{soon}\"");
    node.file
        .write(&[root, token("brief", "read", "a", &expires)].concat());
    let ended = wait::within_timeout("the stream ends", brief.message())
        .await
        .unwrap_err();
    assert_eq!(ended.code(), Code::Unauthenticated, "{ended}");
    node.file.write(&token("root", "admin", "*", ""));
    let ended = wait::within_timeout("the stream ends", root_watch.message())
        .await
        .unwrap_err();
    assert_eq!(ended.code(), Code::PermissionDenied, "{ended}");
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_stream_ends_when_its_token_is_removed() {
    let node = Guarded::with(&tokens(), |config| config.limits.streams = 1).await;
    // A small window, so that few answers fill it.
    let narrow = Channel::from_shared(node.server.url())
        .unwrap()
        .initial_stream_window_size(1024);
    let mut client = query(narrow.connect().await.unwrap(), "a");
    let unread = client.watch(v1::WatchRequest::default()).await.unwrap();
    // Far more changes than the window and the stream's queue hold.
    register(&node, "a", "a/w").await;
    let event = |i: u64| json!({"type": "stored", "block_hashes": [i + 1], "token_ids": [i, 1, 2, 3], "block_size": 4});
    let events: Vec<Value> = (0..4000).map(event).collect();
    let batch = json!({"worker_id": "a/w", "generation": 1, "seq": 0, "events": events});
    node.call(Way::Grpc, "a", "publish", batch).await.unwrap();
    let open = async || {
        query(node.channel().await, "b")
            .watch(v1::WatchRequest::default())
            .await
    };
    assert_eq!(open().await.unwrap_err().code(), Code::ResourceExhausted);
    node.file
        .write(&[token("root", ALL, "*", ""), token("b", ALL, "b", "")].concat());
    wait::until("the slot is free again", open).await;
    drop(unread);
}

#[tokio::test(flavor = "multi_thread")]
async fn http_watch_reports_only_permitted_tenants() {
    let node = Guarded::start(&tokens()).await;
    let watch = node.server.request("GET", "/v1/watch").bearer("a");
    let mut lines = Lines::from_response(watch.open().await.unwrap());
    register(&node, "b", "b/w").await;
    register(&node, "a", "a/w").await;
    let mut first = lines.read().await;
    while !first.starts_with("data: ") {
        first = lines.read().await;
    }
    assert!(
        first.contains("\"a/w\"") && !first.contains("b/w"),
        "{first}"
    );
}
