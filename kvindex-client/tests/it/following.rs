//! Watches that continue at another node.

use std::time::Duration;

use axum::Router;
use axum::routing::post;
use kvindex_client::{Client, Followed, ReconnectingWatcher, ResyncReason, v1};
use kvindex_testkit::test_clock::ignore_stalls;
use kvindex_testkit::wait;
use kvindex_testkit_node::TestNode;
use kvindex_testkit_node::messages::worker;
use tokio::net::TcpListener;
use tokio::time::Instant;

use crate::link::{Link, Way};
use crate::node::client_for;
use crate::several::{config, nodes, prompt};

async fn next(watcher: &mut ReconnectingWatcher) -> Followed {
    wait::within_timeout("the watcher has an event", watcher.next())
        .await
        .unwrap()
}

async fn resync(watcher: &mut ReconnectingWatcher) -> (String, ResyncReason) {
    loop {
        if let Followed::Resync { server, reason } = next(watcher).await {
            return (server, reason);
        }
    }
}

/// Registers another worker directly at a node.
async fn register_at(node: &TestNode, worker_id: &str) {
    client_for(node.address())
        .register(worker(worker_id))
        .await
        .unwrap();
}

async fn wait_for_change(watcher: &mut ReconnectingWatcher, worker_id: &str) {
    loop {
        if matches!(next(watcher).await, Followed::Change(change) if change.worker_id == worker_id)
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
    let mut watcher = client.follow(v1::WatchRequest::default());
    let (server, reason) = resync(&mut watcher).await;
    assert_eq!(reason, ResyncReason::Started);
    let first = watched(&links, &server);
    register_at(&nodes[first], "early").await;
    wait_for_change(&mut watcher, "early").await;
    for way in [Way::Cut, Way::Held] {
        let at = if way == Way::Cut { first } else { 1 - first };
        links[at].set(way);
        let (server, reason) = resync(&mut watcher).await;
        assert!(
            matches!(&reason, ResyncReason::Interrupted { how } if !how.is_empty()),
            "{reason:?}"
        );
        assert_eq!(watched(&links, &server), 1 - at);
        let late = format!("late-{at}");
        register_at(&nodes[1 - at], &late).await;
        wait_for_change(&mut watcher, &late).await;
        links[at].set(Way::Open);
        wait::until("both nodes are in use again", async || {
            let _ = client.match_prompt(&prompt()).await;
            wait::satisfies(client.stats().endpoints, |endpoints| {
                endpoints
                    .iter()
                    .all(|endpoint| endpoint.exclusion_reason.is_none())
            })
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_waits_for_its_only_node() {
    let (nodes, links) = nodes(1).await;
    let client = Client::connect(config(&links)).unwrap();
    links[0].set_and_wait(Way::Cut).await;
    let mut watcher = client.follow(v1::WatchRequest::default());
    assert!(
        tokio::time::timeout(Duration::from_millis(300), watcher.next())
            .await
            .is_err()
    );
    links[0].set(Way::Open);
    assert_eq!(resync(&mut watcher).await.1, ResyncReason::Started);
    register_at(&nodes[0], "b").await;
    wait_for_change(&mut watcher, "b").await;
}

/// Regression test: a watch that ended immediately was restarted without a pause.
#[tokio::test]
async fn watch_that_ends_immediately_is_restarted_with_backoff() {
    ignore_stalls();
    // Like a proxy that closes every stream.
    let end = async || [("content-type", "application/grpc"), ("grpc-status", "0")];
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = client_for(listener.local_addr().unwrap());
    let routes = Router::new().route("/kvindex.v1.QueryService/Watch", post(end));
    tokio::spawn(async move { axum::serve(listener, routes).await });
    let mut watcher = client.follow(v1::WatchRequest::default());
    let began = Instant::now();
    for _ in 0..5 {
        // Cancelling `next` must not shorten the pause.
        let followed = wait::until("the watch starts", async || {
            tokio::time::timeout(Duration::from_millis(20), watcher.next()).await
        })
        .await;
        assert!(matches!(followed.unwrap(), Followed::Resync { .. }));
    }
    // Pauses of 100, 200, 400 and 800 ms, less a fifth of jitter.
    let took = began.elapsed();
    assert!(took >= Duration::from_millis(1_200), "{took:?}");
}
