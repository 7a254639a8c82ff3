//! A node without a peer port is a cluster of one: in memory, or durable with a data directory. It
//! can grow.

use kvindex_core::command::GapPolicy;
use kvindex_engines::workers::RawWorker;
use kvindex_proto::v1;
use kvindex_server::config::Config;
use kvindex_testkit::wait;
use kvindex_testkit_node::messages::{batch, blocks, prompt, removed, stored, tokens, worker};
use kvindex_testkit_node::{TestCluster, TestNode};

fn without_peers(config: &mut Config) {
    config.cluster.listen = None;
    config.cluster.peers = Vec::new();
}

/// Starts the node of slot 0 with its data directory and without a peer port.
async fn start_alone(rig: &mut TestCluster, change: impl Fn(&mut Config)) -> &mut TestNode {
    rig.start_some(0..1, |_, config| {
        without_peers(config);
        change(config);
    })
    .await;
    rig.node(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_node_gives_equal_answers() {
    let mut rig = TestCluster::with_slots(1);
    let server = start_alone(&mut rig, |_| ()).await;
    server.register("a").await;
    let subscribed = v1::RegisterRequest {
        endpoint: "tcp://127.0.0.1:1".into(),
        ..worker("b")
    };
    server.register_as(subscribed.clone()).await;
    server
        .push(
            "a",
            0,
            vec![
                stored(3),
                v1::PublishEvent {
                    medium: "CPU".into(),
                    ..stored(2)
                },
            ],
        )
        .await;
    server.push("a", 1, vec![removed(&[102])]).await;
    let before = server.find(prompt(tokens(48))).await;
    let digest = server.running.node().digest();
    rig.stop(0).await;

    let server = start_alone(&mut rig, |_| ()).await;
    assert_eq!(server.http("GET", "/readyz", "").await.0, 200);
    assert_eq!(server.running.node().digest(), digest);
    assert_eq!(
        server.find(prompt(tokens(48))).await.workers,
        before.workers
    );
    let again = server
        .ingest
        .register(subscribed)
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        again.outcome().name(),
        "unchanged",
        "definitions and endpoints must be restored"
    );
    let duplicate = server
        .ingest
        .publish(batch("a", 1, 1, vec![stored(1)]))
        .await
        .unwrap()
        .into_inner();
    assert!(duplicate.duplicate);
    server.push("a", 2, vec![removed(&[100, 101])]).await;
    let found = server.find(prompt(tokens(48))).await;
    assert_eq!(
        blocks(&found)[0],
        ("a", 2),
        "only the copies in host memory are left"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_index_above_the_cap_is_evicted() {
    let mut rig = TestCluster::with_slots(1);
    let server = start_alone(&mut rig, |_| ()).await;
    server.register("a").await;
    server.push("a", 0, vec![stored(30_000)]).await;
    let bytes = server.running.node().stats().bytes;
    rig.stop(0).await;

    let server = start_alone(&mut rig, |config| config.limits.index_bytes = bytes / 2).await;
    wait::until("blocks are evicted", async || {
        server.running.node().entry_count() < 30_000
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_removed_from_the_configuration_are_not_restored() {
    let old = RawWorker {
        worker_id: "old".into(),
        model: "llama".into(),
        ..RawWorker::default()
    };
    let old = old.check(GapPolicy::Purge).unwrap();
    let mut rig = TestCluster::with_slots(1);
    start_alone(&mut rig, |config| config.workers = vec![old.clone()])
        .await
        .register("new")
        .await;
    rig.stop(0).await;
    let known = start_alone(&mut rig, |_| ())
        .await
        .running
        .node()
        .registered_workers();
    assert_eq!(
        known
            .iter()
            .map(|it| it.definition.spec.id.as_str())
            .collect::<Vec<_>>(),
        ["new"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_its_log_starts_only_after_its_directory_is_emptied() {
    let mut rig = TestCluster::with_slots(1);
    start_alone(&mut rig, |_| ()).await.register("a").await;
    rig.stop(0).await;
    let data = rig.data_dir(0).to_owned();
    std::fs::remove_dir_all(data.join("log")).unwrap();
    for _ in 0..2 {
        let refused = rig.start_as(0, without_peers).await.unwrap_err();
        assert!(refused.to_string().contains("log is missing"), "{refused}");
    }
    rig.wipe(0);
    let server = start_alone(&mut rig, |_| ()).await;
    assert!(server.running.node().registered_workers().is_empty());
    server.register("a").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn log_in_memory_is_dropped_and_the_index_stays() {
    let mut server = TestNode::start().await;
    server.register("a").await;
    server.push("a", 0, vec![stored(30_000)]).await;
    let cluster = server.running.cluster();
    wait::until("the log ends in a snapshot", async || {
        cluster
            .status()
            .iter()
            .any(|shard| shard.snapshot == shard.last)
    })
    .await;
    assert_eq!(server.running.node().entry_count(), 30_000);
    server.push("a", 1, vec![removed(&[102])]).await;
    assert_eq!(blocks(&server.find(prompt(tokens(48))).await)[0], ("a", 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn node_grows_to_three_without_losing_its_index() {
    let mut rig = TestCluster::with_slots(3);
    let server = start_alone(&mut rig, |_| ()).await;
    for number in 0..8 {
        let name = format!("w{number}");
        server.register(&name).await;
        server.push(&name, 0, vec![stored(number + 1)]).await;
    }
    let digest = server.running.node().digest();
    rig.stop(0).await;

    rig.start_all().await;
    rig.wait_ready().await;
    let has_three_voters = |rig: &TestCluster, slot| {
        let mut shards = rig.shards(slot).into_iter();
        shards.all(|it| {
            !it.changing_voters && it.members.values().filter(|member| member.voter).count() == 3
        })
    };
    rig.wait("three voters in each shard", |rig| {
        (0..3).all(|slot| has_three_voters(rig, slot))
    })
    .await;
    assert!((0..3).all(|slot| rig.running(slot).node().digest() == digest));

    // The others continue without the first node, which can no longer run alone.
    rig.stop(0).await;
    rig.node(1).push("w0", 1, vec![stored(2)]).await;
    let refused = rig
        .start_as(0, without_peers)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        refused.contains("a cluster of 3 nodes: set cluster.listen"),
        "{refused}"
    );
    rig.stop_all().await;
}
