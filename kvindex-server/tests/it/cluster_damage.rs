//! A node with corrupt data sets it aside and joins under a new id. Temporary errors leave the data in place.

use std::fs;
use std::path::Path;

use kvindex_core::replication::{NodeIdentity, ShardId};
use kvindex_testkit_node::{TestCluster, TestNode};

fn cluster_of_one() -> TestCluster {
    let mut rig = TestCluster::with_slots(1);
    rig.base.cluster.size = 1;
    rig.base.cluster.shards = Some(2);
    rig
}

/// Starts the node, waits until it leads all shards, and returns its identity.
async fn start(rig: &mut TestCluster) -> NodeIdentity {
    rig.start(0).await;
    rig.wait_ready().await;
    rig.wait("the node leads", |rig| {
        rig.shards(0).iter().all(|shard| shard.lag.age.is_some())
    })
    .await;
    rig.running(0).cluster().replica().unwrap().identity()
}

/// Flips a byte in the middle of a file's data, not counting trailing zeros.
fn flip(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    bytes[used / 2] ^= 0x40;
    fs::write(path, bytes).unwrap();
}

/// Starts a node, damages its data, and starts it again. It must get a new id.
async fn restart_after(rig: &mut TestCluster, damage: impl FnOnce(&Path)) {
    let data = rig.data_dir(0).to_owned();
    let before = start(rig).await;
    let cluster = rig.running(0).cluster();
    cluster
        .replica()
        .unwrap()
        .snapshot(ShardId(1))
        .await
        .unwrap();
    let snapshot = data.join("snapshots/shard-1.snapshot");
    rig.wait("there is a snapshot", |_| snapshot.exists()).await;
    rig.stop(0).await;
    damage(&data);
    let after = start(rig).await;
    assert_ne!(before, after);
    assert!(data.join("aside-1/node.json").exists());
    assert!(data.join("aside-1/snapshots/shard-1.snapshot").exists());
    rig.stop(0).await;
    // The data is set aside only once.
    assert_eq!(start(rig).await, after);
    assert!(!data.join("aside-2").exists());
    rig.stop(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_log_is_put_aside() {
    let mut rig = cluster_of_one();
    restart_after(&mut rig, |data| {
        flip(&data.join("log/segments/00000000000000000001.segment"));
    })
    .await;
    assert!(rig.data_dir(0).join("aside-1/log/segments").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_snapshot_is_put_aside() {
    let mut rig = cluster_of_one();
    restart_after(&mut rig, |data| {
        flip(&data.join("snapshots/shard-1.snapshot"));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn log_locked_by_another_process_is_not_put_aside() {
    let mut rig = cluster_of_one();
    let before = start(&mut rig).await;
    let mut second = rig.config(0);
    second.cluster.listen = Some("127.0.0.1:0".parse().unwrap());
    second.cluster.peers.clear();
    let refused = TestNode::try_with(second).await.unwrap_err().to_string();
    assert!(
        refused.contains("another process has this log open"),
        "{refused}"
    );
    assert!(!rig.data_dir(0).join("aside-1").exists());
    rig.stop(0).await;
    assert_eq!(start(&mut rig).await, before);
    rig.stop(0).await;
}
