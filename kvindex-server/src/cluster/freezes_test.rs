//! A cluster whose processes were frozen. All nodes of the rig share one clock, so a jump of that
//! clock freezes them all; `testing/e2e/test_life_cycle.py` freezes a single process.

use tokio::time::{advance, sleep};

use super::rig_test::{Rig, SECOND, address, node, register_worker};
use super::*;

async fn unregister(cluster: &Cluster) -> Result<bool, ClusterError> {
    cluster.unregister(WorkerId::new("w").unwrap()).await
}

#[tokio::test(start_paused = true)]
async fn resumed_node_is_cut_off_and_refuses_changes_until_it_has_caught_up() {
    let rig = Arc::new(Rig::default());
    let nodes = rig.start_three().await;
    register_worker(&nodes[0]).await;
    advance(10 * SECOND).await;
    // The first heartbeats prove nothing, because they may have waited in the socket.
    for _ in 0..9 {
        for cluster in &nodes {
            assert!(node(cluster).is_cut_off());
            assert_eq!(unregister(cluster).await, Err(ClusterError::Frozen));
        }
        sleep(SECOND / 10).await;
    }

    let follower = (0..3).find(|slot| !rig_test::leads(&nodes[*slot], ShardId(0)));
    let follower = follower.unwrap();
    let lagging = address(follower as u16 + 1).peer;
    let leader = nodes.iter().find(|each| rig_test::leads(each, ShardId(0)));
    *rig.lagging.lock() = Some((lagging, ShardId(0)));
    rig_test::commit_entry(leader.unwrap(), ShardId(0)).await;
    sleep(SECOND).await;
    assert!(node(&nodes[follower]).freezes().is_recovering());

    *rig.lagging.lock() = None;
    sleep(5 * SECOND).await;
    assert!(nodes.iter().all(|cluster| !node(cluster).is_cut_off()));
    assert_eq!(unregister(&nodes[follower]).await, Ok(true));
}

#[tokio::test(start_paused = true)]
async fn short_stall_is_no_freeze() {
    let nodes = Arc::new(Rig::default()).start_three().await;
    advance(2 * SECOND).await;
    register_worker(&nodes[0]).await;
}

#[tokio::test(start_paused = true)]
async fn recovering_leader_makes_the_changes_that_other_nodes_forward() {
    let nodes = Arc::new(Rig::default()).start_three().await;
    register_worker(&nodes[0]).await;
    advance(4 * SECOND).await;
    sleep(SECOND / 2).await;
    let shard = nodes[0]
        .replica()
        .unwrap()
        .worker_shard(&WorkerId::new("w").unwrap());
    let follower = nodes
        .iter()
        .find(|each| !rig_test::leads(each, shard))
        .unwrap();
    node(follower).freezes().set_caught_up();
    let began = tokio::time::Instant::now();
    assert_eq!(unregister(follower).await, Ok(true));
    assert!(began.elapsed() < SECOND / 4);
}
