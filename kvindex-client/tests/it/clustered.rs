//! Nodes of a real cluster: one that is not ready, and one that is behind.

use std::time::Duration;

use kvindex_client::{Client, ClientConfig, EndpointState, Hedge, v1};
use kvindex_testkit::wait;
use kvindex_testkit_node::messages::{stored, worker};
use kvindex_testkit_node::{TestCluster, TestNode};

use crate::node::{self, DRAIN, client_for, patient, store};
use crate::several::{ask, ask_until, prompt};

/// Starts three nodes with one shard, all of which know the worker `a`.
pub(crate) async fn cluster_with_worker() -> TestCluster {
    let mut cluster = TestCluster::with_slots(3);
    cluster.base.drain = DRAIN;
    cluster.base.cluster.shards = Some(1);
    cluster.start_all().await;
    cluster.wait_ready().await;
    cluster.node(0).register_as(worker("a")).await;
    cluster.wait_equal().await;
    cluster
}

fn config(nodes: &[&TestNode]) -> ClientConfig {
    patient(ClientConfig::from_servers(
        nodes.iter().map(|node| node.url()),
    ))
    .with_probe_interval(Duration::from_millis(50))
    .with_hedge(Hedge::Off)
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_is_not_ready_is_excluded() {
    let mut cluster = TestCluster::with_slots(3);
    // Without the other two, this node never becomes ready.
    cluster.start(0).await;
    let waits = cluster.node_ref(0);
    let (ready, direct) = node::start().await;
    store(&direct, "a", 2).await;
    let client = Client::connect(config(&[waits, &ready])).unwrap();
    // Probes that time out exclude a node too, with another reason.
    wait::until("the first node is excluded", async || {
        wait::satisfies(client.stats().endpoints, |endpoints| {
            endpoints[0].state == EndpointState::NotReady
                && endpoints[0].exclusion_reason.as_deref() == Some("reports that it is not ready")
        })
    })
    .await;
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
    let alone = Client::connect(config(&[waits])).unwrap();
    let _ = alone.match_prompt(&prompt()).await;
    assert_eq!(alone.stats().endpoints[0].outstanding, 0);
    assert_eq!(
        alone.stats().endpoints[0].unavailable + alone.stats().endpoints[0].answered,
        1
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_node_is_excluded_by_default() {
    let mut cluster = cluster_with_worker().await;
    // The remaining node has no quorum: it still answers, with growing age.
    cluster.stop(2).await;
    cluster.stop(1).await;
    let behind = cluster.node_ref(0);
    let (current, direct) = node::start().await;
    store(&direct, "a", 2).await;
    let any = Client::connect(config(&[behind, &current]).with_max_age(Duration::MAX)).unwrap();
    ask_until(&any, "both answered", |stats| {
        stats.endpoints.iter().all(|endpoint| endpoint.answered > 0)
    })
    .await;
    // If all nodes are behind, the stale answer is returned, with its age.
    let only = Client::connect(config(&[behind])).unwrap();
    wait::until("the answer is stale", async || {
        let answer = only.match_prompt(&prompt()).await.known().unwrap();
        let age_ms = answer.freshness.unwrap().age_ms;
        wait::satisfies(age_ms, |age_ms| age_ms.is_none_or(|ms| ms > 2_000))
    })
    .await;
    let fresh = Client::connect(config(&[behind, &current])).unwrap();
    ask_until(&fresh, "the first node is stale", |stats| {
        stats.endpoints[0].stale > 0
    })
    .await;
    for _ in 0..50 {
        let answer = fresh.match_prompt(&prompt()).await.known().unwrap();
        let age_ms = answer.freshness.unwrap().age_ms;
        assert_eq!(
            age_ms,
            Some(0),
            "the answer is not from the current node: {:#?}",
            fresh.stats()
        );
    }
    assert_eq!(fresh.stats().endpoints[0].answered, 0);

    // A command makes one call with a new client, which knows nothing about the nodes.
    let new_client = || Client::connect(config(&[behind, &current])).unwrap();
    for _ in 0..10 {
        let explained = new_client().explain(&prompt()).await.unwrap();
        assert_eq!(explained.freshness.unwrap().age_ms, Some(0));
        let listed = new_client()
            .list_workers(v1::ListWorkersRequest::default())
            .await;
        let version = listed.unwrap().list_version.unwrap();
        assert_eq!(version.shards[0].age_ms, Some(0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn any_node_takes_reports_and_sums_the_hits_of_all() {
    let mut cluster = cluster_with_worker().await;
    cluster.node(0).push("a", 0, vec![stored(2)]).await;
    let clients = [0, 1, 2].map(|slot| client_for(cluster.node_ref(slot).address()));
    for client in &clients {
        wait::until("the blocks count once", async || {
            let hits = client.hits(v1::HitsRequest::default()).await.ok();
            let computed = hits.and_then(|hits| Some(hits.models.first()?.computed_tokens));
            wait::equal(computed, Some(32))
        })
        .await;
    }
    cluster.wait_equal().await;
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
    // Returns the reused tokens and the number of missing nodes.
    let reused = async || {
        let hits = clients[0].hits(v1::HitsRequest::default()).await.ok()?;
        Some((hits.models[0].bins[0].tokens, hits.missing_nodes.len()))
    };
    wait::until("all reports count", async || {
        // A node does not forward a report again if its peer is slow. A repeated report counts
        // once.
        for (slot, worker) in matches.iter().enumerate() {
            let next = &clients[(slot + 1) % 3];
            next.served(worker, Some(1 << slot));
            next.flush().await.unwrap();
        }
        wait::equal(reused().await, Some((1 + 2 + 4, 0)))
    })
    .await;
    cluster.stop(2).await;
    wait::until("the stopped node is missing", async || {
        wait::equal(reused().await, Some((1 + 2, 1)))
    })
    .await;
}
