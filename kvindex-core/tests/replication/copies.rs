//! A replica replaces its state by that of another one, and a diverged replica does not spread its
//! state.

use kvindex_core::internal::replication::{Agreement, CopyError, SnapshotStore};
use kvindex_core::replication::{NodeId, Role, ShardId};
use kvindex_testkit::wait;
use std::time::Duration;
use tokio::time::sleep;

use super::machine::word;
use super::rig::{Rig, address};

const SHARD: ShardId = ShardId(0);

/// Returns a cluster in which node 1 leads, and node 3 has a word that is in no log entry.
async fn cluster_with_a_wrong_word() -> Rig {
    let rig = Rig::found(3, 1).await;
    rig.make_leader(SHARD, 1).await;
    rig.propose(SHARD, &word("a")).await;
    rig.until_all_have(0, &["a"]).await;
    let wrong = vec!["wrong".into()];
    rig.nodes[&3].machine.words.lock().insert(SHARD, wrong);
    rig.replica(3)
        .internal()
        .set_agreement(SHARD, Agreement::Diverged);
    rig
}

async fn store_snapshot(rig: &Rig, node: u64) {
    rig.replica(node).internal().snapshot(SHARD).await.unwrap();
    rig.until("the snapshot is stored", |rig| {
        let status = rig.replica(node).shard_status(SHARD).unwrap();
        status.snapshot == status.lag.applied
    })
    .await;
}

#[tokio::test]
async fn copy_replaces_the_state_and_a_stored_snapshot_of_the_same_position() {
    let mut rig = cluster_with_a_wrong_word().await;
    store_snapshot(&rig, 3).await;
    rig.replica(3)
        .internal()
        .copy_shard(SHARD, NodeId(2))
        .await
        .unwrap();
    assert_eq!(rig.nodes[&3].machine.words(0), ["a"]);
    rig.stop(3).await;
    rig.start(3).await;
    rig.propose(SHARD, &word("b")).await;
    rig.until_all_have(0, &["a", "b"]).await;
}

#[tokio::test]
async fn entries_during_a_copy_are_applied_exactly_once() {
    let rig = cluster_with_a_wrong_word().await;
    // The first copy's source is ahead, and the missing entry arrives during the copy.
    rig.wires.isolate(&address(3).peer, &[&address(1).peer]);
    rig.propose(SHARD, &word("b")).await;
    rig.until("node 2 is ahead", |rig| {
        rig.nodes[&2].machine.words(0) == ["a", "b"]
    })
    .await;
    let reconnect = async {
        sleep(Duration::from_secs(1)).await;
        rig.wires.heal();
    };
    let copy = rig.replica(3).internal().copy_shard(SHARD, NodeId(2));
    tokio::join!(copy, reconnect).0.unwrap();

    let later: Vec<String> = (0..200).map(|number| number.to_string()).collect();
    let writes = async {
        for text in &later {
            rig.propose(SHARD, &word(text)).await;
            sleep(Duration::from_millis(5)).await;
        }
    };
    let copies = async {
        for source in [2, 1, 2].map(NodeId) {
            sleep(Duration::from_millis(50)).await;
            rig.replica(3)
                .internal()
                .copy_shard(SHARD, source)
                .await
                .unwrap();
        }
    };
    tokio::join!(writes, copies);
    let mut expected = vec!["a", "b"];
    expected.extend(later.iter().map(String::as_str));
    rig.until_all_have(0, &expected).await;
}

#[tokio::test]
async fn replica_applies_entries_again_after_a_failed_or_cancelled_copy() {
    let mut rig = cluster_with_a_wrong_word().await;
    let copy = rig.replica(3).internal().copy_shard(SHARD, NodeId(2));
    let cancelled = tokio::time::timeout(Duration::from_millis(1), copy).await;
    assert!(cancelled.is_err());
    rig.stop(2).await;
    let failed = rig.replica(3).internal().copy_shard(SHARD, NodeId(2)).await;
    assert!(matches!(failed, Err(CopyError::Failed(_))), "{failed:?}");
    rig.propose(SHARD, &word("b")).await;
    rig.until("node 3 applies the entry", |rig| {
        rig.nodes[&3].machine.words(0) == ["wrong", "b"]
    })
    .await;
}

#[tokio::test]
async fn leader_does_not_copy_and_a_diverged_replica_is_no_source() {
    let rig = cluster_with_a_wrong_word().await;
    let leader_copy = rig.replica(1).internal().copy_shard(SHARD, NodeId(2)).await;
    assert_eq!(leader_copy, Err(CopyError::Leads));
    let refused = rig.replica(2).internal().copy_shard(SHARD, NodeId(3)).await;
    let reason = refused.unwrap_err().to_string();
    assert!(reason.contains("differs from the others"), "{reason}");
}

#[tokio::test]
async fn diverged_leader_sends_no_snapshot() {
    let mut rig = cluster_with_a_wrong_word().await;
    rig.make_leader(SHARD, 3).await;
    rig.stop(2).await;
    for _ in 0..20 {
        rig.propose(SHARD, &word("b")).await;
    }
    store_snapshot(&rig, 3).await;
    sleep(Duration::from_secs(1)).await;
    rig.start(2).await;
    sleep(Duration::from_secs(10)).await;
    assert!(!rig.nodes[&2].machine.words(0).contains(&"wrong".into()));
}

#[tokio::test]
async fn diverged_replica_loses_elections_unless_only_it_can_lead() {
    let mut rig = cluster_with_a_wrong_word().await;
    let leads = |rig: &Rig, node| {
        let status = rig.replica(node).shard_status(SHARD).unwrap();
        status.role == Role::Leader
    };
    for (stopped, other) in [(1, 2), (2, 1)].repeat(5) {
        sleep(Duration::from_secs(2)).await;
        rig.stop(stopped).await;
        rig.until("a node leads", |rig| rig.leader(0).is_some())
            .await;
        assert!(leads(&rig, other));
        rig.start(stopped).await;
    }
    sleep(Duration::from_secs(2)).await;

    // Node 2 misses an entry, so it cannot be elected.
    rig.wires.isolate(&address(2).peer, &[&address(1).peer]);
    rig.propose(SHARD, &word("b")).await;
    rig.stop(1).await;
    rig.until("node 3 leads", |rig| leads(rig, 3)).await;
}

async fn store_damaged_snapshot(rig: &Rig, node: u64) {
    store_snapshot(rig, node).await;
    let stored = rig.disks[&node].snapshots.load(SHARD).await.unwrap();
    stored.unwrap().append("garbage".into()).await.unwrap();
}

#[tokio::test]
async fn leader_replaces_its_damaged_snapshot_for_a_new_node() {
    let mut rig = Rig::found(1, 1).await;
    let words = ["a", "b", "c", "d", "e", "f", "g", "h"];
    for text in words {
        rig.propose(SHARD, &word(text)).await;
    }
    store_damaged_snapshot(&rig, 1).await;
    rig.start(2).await;
    let added = rig.replica(1).add(SHARD, NodeId(2), address(2));
    added.await.unwrap();
    rig.until_all_have(0, &words).await;
    assert_eq!(rig.replica(1).failure(), None);
    rig.stop(1).await;
    rig.start(1).await;
    rig.until_all_have(0, &words).await;
}

#[tokio::test]
async fn source_of_a_copy_replaces_its_damaged_snapshot() {
    let rig = cluster_with_a_wrong_word().await;
    store_damaged_snapshot(&rig, 2).await;
    wait::until("the copy succeeds", async || {
        rig.replica(3).internal().copy_shard(SHARD, NodeId(2)).await
    })
    .await;
    assert_eq!(rig.nodes[&3].machine.words(0), ["a"]);
}
