//! Watches that continue at another node.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use axum::Router;
use axum::routing::post;
use kvindex_client::{Client, Followed, Follower, ResyncReason, v1};
use kvindex_server::RunningApp;
use tokio::net::TcpListener;

use crate::link::{Link, Way};
use crate::node::{client_of, worker};
use crate::several::{SOON, config, nodes, prompt};

async fn next(follower: &mut Follower) -> Followed {
    tokio::time::timeout(SOON, follower.next())
        .await
        .expect("no event")
        .unwrap()
}

async fn resync(follower: &mut Follower) -> (String, ResyncReason) {
    loop {
        if let Followed::Resync { server, reason } = next(follower).await {
            return (server, reason);
        }
    }
}

/// Registers another worker directly at a node.
async fn register_at(node: &RunningApp, worker_id: &str) {
    client_of(&node.local_addr().to_string())
        .register(worker(worker_id))
        .await
        .unwrap();
}

async fn wait_for_change(follower: &mut Follower, worker_id: &str) {
    loop {
        if matches!(next(follower).await, Followed::Change(change) if change.worker_id == worker_id)
        {
            return;
        }
    }
}

fn watched(links: &[Link], server: &str) -> usize {
    links.iter().position(|link| link.url() == server).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_continues_at_another_node_and_reports_a_resync() {
    let (nodes, links) = nodes(2).await;
    let client = Client::connect(config(&links)).unwrap();
    let mut follower = client.follow(v1::WatchRequest::default());
    let (server, reason) = resync(&mut follower).await;
    assert_eq!(reason, ResyncReason::Started);
    let first = watched(&links, &server);
    register_at(&nodes[first], "early").await;
    wait_for_change(&mut follower, "early").await;
    for way in [Way::Cut, Way::Held] {
        let at = if way == Way::Cut { first } else { 1 - first };
        links[at].set(way);
        let (server, reason) = resync(&mut follower).await;
        assert!(
            matches!(&reason, ResyncReason::Interrupted { how } if !how.is_empty()),
            "{reason:?}"
        );
        assert_eq!(watched(&links, &server), 1 - at);
        let late = format!("late-{at}");
        register_at(&nodes[1 - at], &late).await;
        wait_for_change(&mut follower, &late).await;
        links[at].set(Way::Open);
        // Wait until both nodes are in use again.
        let deadline = Instant::now() + SOON;
        while client
            .stats()
            .endpoints
            .iter()
            .any(|endpoint| endpoint.exclusion_reason.is_some())
        {
            assert!(Instant::now() < deadline, "{:#?}", client.stats());
            client.match_tokens(&prompt()).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_waits_for_its_only_node() {
    let (nodes, links) = nodes(1).await;
    let client = Client::connect(config(&links)).unwrap();
    links[0].set_and_wait(Way::Cut).await;
    let mut follower = client.follow(v1::WatchRequest::default());
    assert!(
        tokio::time::timeout(Duration::from_millis(300), follower.next())
            .await
            .is_err()
    );
    links[0].set(Way::Open);
    assert_eq!(resync(&mut follower).await.1, ResyncReason::Started);
    register_at(&nodes[0], "b").await;
    wait_for_change(&mut follower, "b").await;
}

/// Regression test: a watch that ended immediately was restarted without a pause.
#[tokio::test(flavor = "multi_thread")]
async fn watch_that_ends_immediately_is_restarted_with_backoff() {
    // Like a proxy that closes every stream.
    let begun = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&begun);
    let end = move || {
        counted.fetch_add(1, Ordering::Relaxed);
        std::future::ready([("content-type", "application/grpc"), ("grpc-status", "0")])
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = client_of(&listener.local_addr().unwrap().to_string());
    let routes = Router::new().route("/kvindex.v1.QueryService/Watch", post(end));
    tokio::spawn(async move { axum::serve(listener, routes).await });
    let mut follower = client.follow(v1::WatchRequest::default());
    let since = Instant::now();
    while begun.load(Ordering::Relaxed) < 2 || since.elapsed() < Duration::from_millis(1_500) {
        assert!(since.elapsed() < SOON, "the watch was not restarted");
        // Cancelling `next` must not shorten the pause.
        if let Ok(followed) = tokio::time::timeout(Duration::from_millis(20), follower.next()).await
        {
            assert!(matches!(followed.unwrap(), Followed::Resync { .. }));
        }
    }
    let begun = begun.load(Ordering::Relaxed);
    // A watch that takes over 20 ms to open is cancelled above, and rightly started again without a pause.
    let cancelled = client.stats().endpoints[0].cancelled;
    assert!(
        u64::from(begun) <= 8 + cancelled,
        "{begun} watches in 1.5 s, {cancelled} cancelled"
    );
}
