//! A node whose shard differs from the other nodes' is suspect, and copies the shard again.

use kvindex_core::internal::replication::Agreement;
use kvindex_core::replication::ShardId;
use kvindex_core::{Command, DpRank, StreamId, WorkerId};
use kvindex_proto::v1::{ListWorkersRequest, TrustState};
use kvindex_testkit::wait;
use kvindex_testkit_node::TestCluster;
use kvindex_testkit_node::messages::{prompt, stored, tokens};

const SHARD: ShardId = ShardId(0);

/// Waits until the node in `slot` matches this many blocks in this trust state.
async fn wait_for_answer(rig: &mut TestCluster, slot: usize, blocks: u64, state: TrustState) {
    let what = format!("slot {slot} matches {blocks} blocks as {state:?}");
    wait::until(what, async || {
        let answer = rig.node(slot).find(prompt(tokens(48))).await;
        let best = answer.workers.first();
        let found = best.and_then(|best| Some((best.matched_blocks, best.trust.as_ref()?.state())));
        wait::equal(found, Some((blocks, state)))
    })
    .await;
}

/// Returns the log position that the node's list of workers claims. Routers ignore a list without
/// one.
async fn listed_position(rig: &mut TestCluster, slot: usize) -> Option<u64> {
    let request = ListWorkersRequest::default();
    let list = rig.node(slot).query.list_workers(request).await.unwrap();
    list.into_inner().list_version.unwrap().shards[0].applied
}

/// Drops the worker's blocks on one node, without a log entry.
fn drop_blocks(rig: &TestCluster, slot: usize) {
    let stream = StreamId {
        worker: WorkerId::new("w").unwrap(),
        dp_rank: DpRank(0),
    };
    let index = rig.running(slot).node().index();
    let outcome = index.apply(&Command::Clear { stream, at_ms: 0 });
    assert_eq!(outcome.dropped, 3);
}

/// Stores a snapshot of everything that the node has applied. A restart then begins without a
/// checkpoint.
async fn store_snapshot(rig: &TestCluster, slot: usize) {
    let replica = rig.running(slot).cluster().replica().unwrap();
    let applied = rig.shards(slot)[0].lag.applied;
    replica.internal().snapshot(SHARD).await.unwrap();
    rig.wait("the snapshot is stored", |rig| {
        rig.shards(slot)[0].snapshot >= applied
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn difference_is_suspect_until_a_majority_decides_and_is_then_repaired_for_good() {
    let mut rig = TestCluster::with_slots(3);
    rig.base.cluster.shards = Some(1);
    rig.start_all().await;
    rig.wait_ready().await;
    rig.node(0).register("w").await;
    rig.node(0).push("w", 0, vec![stored(3)]).await;
    let before = rig.wait_equal().await;

    rig.stop(2).await;
    drop_blocks(&rig, 0);
    store_snapshot(&rig, 0).await;
    rig.stop(0).await;
    rig.start(0).await;
    rig.wait("both nodes report the difference", |rig| {
        (0..2).all(|slot| rig.running(slot).cluster().has_diverged(SHARD))
    })
    .await;
    wait_for_answer(&mut rig, 1, 3, TrustState::Suspect).await;
    assert!(rig.status(1).await.shards[0].diverged);
    // Either node may be right, and routers need a list from one of them.
    assert!(listed_position(&mut rig, 1).await.is_some());
    rig.move_leader(1, 0, 0).await;

    rig.start(2).await;
    for slot in 0..3 {
        wait_for_answer(&mut rig, slot, 3, TrustState::Live).await;
    }
    assert_eq!(rig.wait_equal().await, before);
    let metrics = rig.node_ref(0).metrics().await;
    assert!(metrics.count("kvindex_shard_copies_total") >= 1);

    // Alone, the node can only show what it has stored.
    rig.stop_all().await;
    rig.start(0).await;
    assert_eq!(rig.running(0).node().entry_count(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn list_of_a_replica_that_must_copy_its_shard_has_no_position() {
    let mut rig = TestCluster::with_slots(3);
    rig.base.cluster.shards = Some(1);
    rig.start_all().await;
    rig.wait_ready().await;
    assert!(listed_position(&mut rig, 0).await.is_some());
    // The node's own comparison may withdraw the verdict at any time.
    wait::until("the list has no position", async || {
        let replica = rig.running(0).cluster().replica().unwrap();
        replica.internal().set_agreement(SHARD, Agreement::Diverged);
        wait::equal(listed_position(&mut rig, 0).await, None)
    })
    .await;
}
