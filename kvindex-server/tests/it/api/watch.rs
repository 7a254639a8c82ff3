//! Change feed: complete for fast readers, with reported losses for slow ones, and without blocking
//! writes.

use kvindex_proto::v1;
use kvindex_testkit::http::Lines;
use kvindex_testkit::wait;
use kvindex_testkit_node::messages::{BLOCK, batch, removed, stored, worker};
use kvindex_testkit_node::{TestNode, config};
use tonic::Streaming;

async fn next(changes: &mut Streaming<v1::WatchResponse>) -> v1::WatchResponse {
    wait::within_timeout("a change arrives", changes.message())
        .await
        .unwrap()
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watcher_sees_every_change_in_order() {
    let mut server = TestNode::start().await;
    let mut changes = server
        .query
        .watch(v1::WatchRequest::default())
        .await
        .unwrap()
        .into_inner();
    server.register("a").await;
    server.push("a", 0, vec![stored(3)]).await;
    server.push("a", 1, vec![removed(&[101, 102])]).await;
    server
        .ingest
        .publish(batch("a", 2, 0, vec![]))
        .await
        .unwrap();
    server
        .ingest
        .unregister(v1::UnregisterRequest {
            worker_id: "a".into(),
        })
        .await
        .unwrap();
    let mut seen = Vec::new();
    while seen
        .last()
        .is_none_or(|event: &v1::WatchResponse| event.kind() != v1::ChangeKind::Unregistered)
    {
        let event = next(&mut changes).await;
        assert_eq!(event.worker_id, "a");
        seen.push(event);
    }
    // The last matching event, because the first batch starts a generation too.
    let position = |kind: &str| {
        seen.iter()
            .rposition(|e| e.kind().name() == kind)
            .unwrap_or_else(|| panic!("{kind}: {seen:?}"))
    };
    let order = [
        "registered",
        "stored",
        "removed",
        "generation",
        "unregistered",
    ]
    .map(position);
    assert!(order.is_sorted(), "{seen:?}");
    let stored: Vec<u64> = seen
        .iter()
        .filter(|e| e.kind() == v1::ChangeKind::Stored)
        .flat_map(|e| e.sequence_hashes.clone())
        .collect();
    let mut removed: Vec<u64> = seen
        .iter()
        .filter(|e| e.kind() == v1::ChangeKind::Removed)
        .flat_map(|e| e.sequence_hashes.clone())
        .collect();
    removed.sort_unstable();
    let mut expected = stored[1..].to_vec();
    expected.sort_unstable();
    assert_eq!((stored.len(), removed), (3, expected));
    let first = &seen[order[1]];
    assert_eq!(
        (
            first.generation,
            first.seq,
            first.tier.as_str(),
            first.block_size
        ),
        (1, Some(0), "device", BLOCK)
    );
    assert!(first.at_ms > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn filters_select_workers_and_models() {
    let mut server = TestNode::start().await;
    let by_worker = v1::WatchRequest {
        worker_ids: vec!["b".into()],
        model: None,
    };
    let mut by_worker = server.query.watch(by_worker).await.unwrap().into_inner();
    let by_model = v1::WatchRequest {
        worker_ids: Vec::new(),
        model: Some("qwen".into()),
    };
    let mut by_model = server.query.watch(by_model).await.unwrap().into_inner();
    server.register("a").await;
    server.register("b").await;
    server
        .register_as(v1::RegisterRequest {
            model: "qwen".into(),
            ..worker("c")
        })
        .await;
    server.push("a", 0, vec![stored(1)]).await;
    server.push("b", 0, vec![stored(1)]).await;
    server.push("c", 0, vec![stored(1)]).await;
    // Each watcher reads up to its worker's removed block, which follows changes of all workers.
    for worker_id in ["a", "c", "b"] {
        server.push(worker_id, 1, vec![removed(&[100])]).await;
    }
    for (changes, worker_id) in [(&mut by_worker, "b"), (&mut by_model, "c")] {
        let mut kinds = Vec::new();
        while kinds.last() != Some(&v1::ChangeKind::Removed) {
            let change = next(changes).await;
            assert_eq!(change.worker_id, worker_id);
            kinds.push(change.kind());
        }
        assert!(kinds.contains(&v1::ChangeKind::Stored), "{kinds:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "fills the buffers of the transport with 4,000 events"]
async fn nightly_slow_watcher_gets_drop_counts_and_blocks_no_writes() {
    let mut server = TestNode::with(config(|c| c.limits.watch_buffer = 16)).await;
    server.register("a").await;
    let mut changes = server
        .query
        .watch(v1::WatchRequest::default())
        .await
        .unwrap()
        .into_inner();
    // Large enough to fill the transport's buffers too.
    for seq in 0..4000 {
        let events = if seq % 2 == 0 {
            vec![stored(64)]
        } else {
            vec![removed(&(100..164).collect::<Vec<_>>())]
        };
        server.push("a", seq, events).await;
    }
    let mut received = 0;
    let mut dropped = 0;
    while received + dropped < 4000 {
        let event = next(&mut changes).await;
        if event.kind() == v1::ChangeKind::Dropped {
            dropped += event.count;
        } else {
            received += 1;
        }
    }
    assert!(dropped > 0, "the test must cause dropped events");
    assert_eq!(received + dropped, 4000);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_feed_is_served_as_server_sent_events() {
    let mut server = TestNode::start().await;
    let watch = server.request("GET", "/v1/watch?worker_ids=a,b&model=llama");
    let response = watch.open().await.unwrap();
    assert_eq!(response.headers()["content-type"], "text/event-stream");
    server.register("a").await;
    server.push("a", 0, vec![stored(2)]).await;
    let mut lines = Lines::from_response(response);
    while lines.read().await != "event: stored" {}
    let stored = lines.read().await;
    let event: v1::WatchResponse =
        serde_json::from_str(stored.strip_prefix("data: ").unwrap()).unwrap();
    assert_eq!(
        (
            event.worker_id.as_str(),
            event.count,
            event.sequence_hashes.len()
        ),
        ("a", 2, 2)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn watchers_end_when_the_server_stops() {
    // The drain timeout must not be what ends the watcher.
    let mut server = TestNode::with(config(|c| c.drain = wait::TIMEOUT * 2)).await;
    let mut changes = server
        .query
        .watch(v1::WatchRequest::default())
        .await
        .unwrap()
        .into_inner();
    wait::within_timeout("the node stops", server.stop()).await;
    assert!(matches!(changes.message().await, Ok(None) | Err(_)));
}
