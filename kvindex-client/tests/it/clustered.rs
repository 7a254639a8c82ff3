//! Nodes of a real cluster: one that is not ready, and one that is behind.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use kvindex_client::{Client, ClientConfig, EndpointState, Hedge, v1};
use kvindex_server::config::{ClusterConfig, Config};
use kvindex_server::{App, RunningApp};
use tempfile::TempDir;
use tokio::net::TcpListener;

use crate::node::{self, PATIENT, client_of, store};
use crate::several::{SOON, ask, ask_until, prompt};

/// Returns free ports: the nodes' configurations need all addresses before any node listens.
pub(crate) fn peers() -> Vec<SocketAddr> {
    (0..3).map(|_| node::reserved_address()).collect()
}

/// Starts one node of three.
pub(crate) async fn start(data: &TempDir, peers: &[SocketAddr], number: usize) -> RunningApp {
    let mut config = Config::defaults();
    config.drain = Duration::from_millis(500);
    config.cluster = ClusterConfig {
        listen: Some(peers[number]),
        peers: peers.iter().map(ToString::to_string).collect(),
        shards: Some(1),
        data_dir: Some(data.path().join(number.to_string())),
        ..ClusterConfig::default()
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    App::start(config, listener).await.unwrap()
}

fn config(nodes: &[&RunningApp]) -> ClientConfig {
    ClientConfig::of(
        nodes
            .iter()
            .map(|node| format!("http://{}", node.local_addr())),
    )
    .routing_timeout(PATIENT)
    .probe_interval(Duration::from_millis(50))
    .hedge(Hedge::Off)
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_is_not_ready_is_excluded() {
    let data = tempfile::tempdir().unwrap();
    // Without the other two, this node never becomes ready.
    let waits = start(&data, &peers(), 0).await;
    let (ready, direct) = node::start().await;
    store(&direct, "a", 2).await;
    let client = Client::connect(config(&[&waits, &ready])).unwrap();
    // Probes that time out exclude a node too, with another reason.
    let left_out = |at: &Client| {
        let first = at.stats().endpoints.remove(0);
        first.state == EndpointState::NotReady
            && first.exclusion_reason.as_deref() == Some("reports that it is not ready")
    };
    let deadline = Instant::now() + SOON;
    while !left_out(&client) {
        assert!(Instant::now() < deadline, "{:#?}", client.stats());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    for _ in 0..100 {
        ask(&client).await;
    }
    let stats = client.stats();
    assert_eq!(
        (stats.endpoints[0].answered, stats.endpoints[1].answered),
        (0, 100),
        "{stats:#?}"
    );
    // A node that is not ready is still used if there is no other.
    let alone = Client::connect(config(&[&waits])).unwrap();
    alone.match_tokens(&prompt()).await;
    assert_eq!(alone.stats().endpoints[0].outstanding, 0);
    assert_eq!(
        alone.stats().endpoints[0].unavailable + alone.stats().endpoints[0].answered,
        1
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_node_is_excluded_with_max_age() {
    let data = tempfile::tempdir().unwrap();
    let peers = peers();
    let mut cluster = Vec::new();
    for number in 0..3 {
        cluster.push(start(&data, &peers, number).await);
    }
    let first = client_of(&cluster[0].local_addr().to_string());
    let deadline = Instant::now() + SOON;
    // The cluster is ready once it accepts a change.
    while first.register(node::worker("a")).await.is_err() {
        assert!(Instant::now() < deadline, "the cluster does not form");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // A node that loses its quorum before it has caught up never becomes ready, and the client would not query it.
    let ready = format!("http://{}/readyz", cluster[0].local_addr());
    while tokio::task::block_in_place(|| ureq::get(&ready).call().is_err()) {
        assert!(Instant::now() < deadline, "the first node is not ready");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // The remaining node has no quorum: it still answers, with growing age.
    cluster.pop().unwrap().shutdown().await.unwrap();
    cluster.pop().unwrap().shutdown().await.unwrap();
    let (current, direct) = node::start().await;
    store(&direct, "a", 2).await;
    let any = Client::connect(config(&[&cluster[0], &current])).unwrap();
    ask_until(&any, "both answered", |stats| {
        stats.endpoints.iter().all(|endpoint| endpoint.answered > 0)
    })
    .await;
    let age = Duration::from_millis(800);
    // If all nodes are behind, the stale answer is returned, with its age.
    let only = Client::connect(config(&[&cluster[0]]).max_age(age)).unwrap();
    let deadline = Instant::now() + SOON;
    loop {
        let answer = only.match_tokens(&prompt()).await.known().unwrap();
        if answer
            .freshness
            .is_some_and(|freshness| freshness.age_ms.is_none_or(|ms| ms > 800))
        {
            break;
        }
        assert!(Instant::now() < deadline, "the age does not grow");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let fresh = Client::connect(config(&[&cluster[0], &current]).max_age(age)).unwrap();
    ask_until(&fresh, "the first node is stale", |stats| {
        stats.endpoints[0].stale > 0
    })
    .await;
    for _ in 0..50 {
        let answer = fresh.match_tokens(&prompt()).await.known().unwrap();
        let age_ms = answer.freshness.unwrap().age_ms;
        assert_eq!(
            age_ms,
            Some(0),
            "the answer is not from the current node: {:#?}",
            fresh.stats()
        );
    }
    assert_eq!(fresh.stats().endpoints[0].answered, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn any_node_takes_reports_and_sums_the_hits_of_all() {
    let data = tempfile::tempdir().unwrap();
    let peers = peers();
    let mut cluster = Vec::new();
    for number in 0..3 {
        cluster.push(start(&data, &peers, number).await);
    }
    let clients = Vec::from_iter(
        cluster
            .iter()
            .map(|node| client_of(&node.local_addr().to_string())),
    );
    let until = async |what: &str, condition: &dyn Fn(&v1::HitsResponse) -> bool, node: usize| {
        let deadline = Instant::now() + Duration::from_secs(60);
        while !clients[node]
            .hits(v1::HitsRequest::default())
            .await
            .is_ok_and(|hits| condition(&hits))
        {
            assert!(Instant::now() < deadline, "{what}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let deadline = Instant::now() + Duration::from_secs(60);
    while clients[0].register(node::worker("first")).await.is_err() {
        assert!(Instant::now() < deadline, "the cluster does not form");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    store(&clients[0], "a", 2).await;
    for node in 0..3 {
        until(
            "the blocks count once",
            &|hits| {
                hits.models
                    .first()
                    .is_some_and(|model| model.computed_tokens == 32)
            },
            node,
        )
        .await;
    }
    let mut matches = Vec::new();
    for client in &clients {
        let answer = client
            .match_prompt(v1::MatchRequest {
                will_report: true,
                ..(&prompt()).into()
            })
            .await;
        matches.push(answer.workers()[0].clone());
    }
    let reused =
        |hits: &v1::HitsResponse| (hits.models[0].bins[0].tokens, hits.missing_nodes.len());
    // A node does not forward a report again if its peer is slow. A repeated report counts once.
    let report_and_check = |hits: &v1::HitsResponse| {
        for (node, worker) in matches.iter().enumerate() {
            clients[(node + 1) % 3].served(worker, Some(1 << node));
        }
        reused(hits) == (1 + 2 + 4, 0)
    };
    until("all reports count", &report_and_check, 0).await;
    cluster.pop().unwrap().shutdown().await.unwrap();
    until(
        "the stopped node is missing",
        &|hits| reused(hits) == (1 + 2, 1),
        0,
    )
    .await;
}
