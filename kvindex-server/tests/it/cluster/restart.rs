//! All nodes stop and restart with their data. Answers stay the same, with either log store, with
//! and without snapshots. A node without data gets the index from the others.

use kvindex_core::internal::replication::log_store::BackendKind;
use kvindex_core::replication::ShardId;
use kvindex_server::config::Config;
use kvindex_testkit_node::messages::{blocks, prompt, removed, stored, tokens};
use kvindex_testkit_node::{SHARDS, TestCluster};

async fn fill(rig: &mut TestCluster, from: u64) {
    for number in 0..6_usize {
        let name = format!("w{number}");
        if from == 0 {
            rig.node(number % 3).register(&name).await;
        }
        // Registered through one node, fed through others.
        let node = rig.node((number + 1) % 3);
        node.push(&name, from, vec![stored(3)]).await;
        node.push(&name, from + 1, vec![removed(&[102])]).await;
    }
}

/// What the nodes have on disk when they stop.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnDisk {
    Log,
    SnapshotsAndLog,
}

async fn check_restart(log_store: BackendKind, on_disk: OnDisk) {
    let mut rig = TestCluster::with_slots(3);
    rig.base.cluster.log_store = log_store;
    rig.start_all().await;
    rig.wait_ready().await;
    fill(&mut rig, 0).await;
    if on_disk == OnDisk::SnapshotsAndLog {
        for slot in 0..3 {
            let cluster = rig.node(slot).running.cluster().clone();
            for shard in (0..SHARDS).map(ShardId) {
                cluster
                    .replica()
                    .unwrap()
                    .internal()
                    .snapshot(shard)
                    .await
                    .unwrap();
            }
        }
        let has = |rig: &TestCluster, slot| {
            rig.shards(slot)
                .iter()
                .all(|shard| shard.snapshot.is_some())
        };
        rig.wait("snapshots", |rig| (0..3).all(|slot| has(rig, slot)))
            .await;
        // Add log entries behind the snapshots.
        fill(&mut rig, 2).await;
    }
    let before = rig.wait_equal().await;
    let ids: Vec<u64> = (0..3).map(|slot| rig.id(slot)).collect();
    let cluster_id = rig.status(0).await.cluster_id;
    rig.stop_all().await;
    rig.start_all().await;
    rig.wait_ready().await;
    assert_eq!(rig.wait_equal().await, before);
    assert_eq!((0..3).map(|slot| rig.id(slot)).collect::<Vec<_>>(), ids);
    assert_eq!(rig.status(0).await.cluster_id, cluster_id);
    for slot in 0..3 {
        let answer = rig.node(slot).find(prompt(tokens(48))).await;
        assert_eq!(answer.workers.len(), 6);
        // Every round stores three blocks and removes the third.
        assert!(
            blocks(&answer).iter().all(|(_, held)| *held == 2),
            "{answer:?}"
        );
    }
    // The cluster accepts further events.
    let next = if on_disk == OnDisk::SnapshotsAndLog {
        4
    } else {
        2
    };
    rig.node(0).push("w0", next, vec![stored(3)]).await;
    rig.wait_equal().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_restores_state_from_the_log() {
    check_restart(BackendKind::Segments, OnDisk::Log).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_restores_state_from_snapshots_and_log() {
    check_restart(BackendKind::Segments, OnDisk::SnapshotsAndLog).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_restores_state_from_the_sled_log() {
    check_restart(BackendKind::Sled, OnDisk::Log).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_a_data_directory_rejoins_with_a_new_id_and_the_whole_index() {
    let mut rig = TestCluster::with_slots(3);
    rig.start_some(0..3, |_, config| config.cluster.data_dir = None)
        .await;
    rig.wait_ready().await;
    fill(&mut rig, 0).await;
    let before = rig.wait_equal().await;
    rig.stop(0).await;
    rig.start_as(0, |config| config.cluster.data_dir = None)
        .await
        .unwrap();
    rig.wait_ready().await;
    assert_eq!((rig.id(0), rig.wait_equal().await), (4, before));
}

#[tokio::test(flavor = "multi_thread")]
async fn log_in_memory_stays_small_and_restarted_node_catches_up() {
    let in_memory = |config: &mut Config| config.cluster.data_dir = None;
    let mut rig = TestCluster::with_slots(3);
    rig.start_some(0..3, |_, config| in_memory(config)).await;
    rig.wait_ready().await;
    rig.node(0).register("a").await;
    rig.node(0).push("a", 0, vec![stored(3)]).await;

    // Removals of unknown blocks add 6.4 MB to the log, and nothing to the index.
    let mut random = fastrand::Rng::with_seed(1);
    for seq in 1..=80 {
        let unknown: Vec<_> = (0..10_000).map(|_| random.u64(..)).collect();
        rig.node(0).push("a", seq, vec![removed(&unknown)]).await;
    }
    rig.wait("a snapshot at each node", |rig| {
        (0..3).all(|slot| {
            rig.shards(slot)
                .iter()
                .any(|shard| shard.snapshot.is_some())
        })
    })
    .await;

    rig.stop(2).await;
    rig.start_as(2, in_memory).await.unwrap();
    rig.wait("the restarted node has the blocks", |rig| {
        rig.running(2).node().entry_count() == 3
    })
    .await;
}
