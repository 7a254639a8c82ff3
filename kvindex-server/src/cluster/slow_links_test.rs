//! Leadership while messages between nodes are late. The clock is paused.

use std::sync::Arc;
use std::time::Duration;

use kvindex_core::replication::ShardId;
use tokio::time::sleep;

use super::Cluster;
use super::rig_test::{Rig, SECOND, SlowDisk, address, commit_entry, leads, node};

const SHARDS: [ShardId; 3] = [ShardId(0), ShardId(1), ShardId(2)];
const ALL_LINKS: [(u16, u16); 6] = [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)];

fn delay(rig: &Rig, links: &[(u16, u16)], millis: u64) {
    for &(from, to) in links {
        let link = (address(from).peer, address(to).peer);
        rig.delays
            .lock()
            .insert(link, Duration::from_millis(millis));
    }
}

fn terms(cluster: &Cluster) -> Vec<u64> {
    cluster.status().iter().map(|shard| shard.term).collect()
}

/// Asserts that these nodes stay fresh, and commit in every shard, without an election.
async fn assert_steady_progress(nodes: &[Arc<Cluster>]) {
    let before = terms(&nodes[0]);
    for _ in 0..10 {
        sleep(2 * SECOND).await;
        assert!(nodes.iter().all(|cluster| !node(cluster).is_cut_off()));
        for shard in SHARDS {
            let leader = nodes.iter().find(|cluster| leads(cluster, shard));
            commit_entry(leader.expect("one of the nodes leads"), shard).await;
        }
    }
    assert_eq!(terms(&nodes[0]), before);
}

#[tokio::test(start_paused = true)]
async fn slow_node_loses_its_shard_until_it_is_fast_again() {
    for links in [[(1, 2), (1, 3)], [(2, 1), (3, 1)]] {
        for millis in [300, 500] {
            println!("{links:?} are {millis} ms late");
            let rig = Arc::<Rig>::default();
            let nodes = rig.start_three().await;
            assert!(leads(&nodes[0], SHARDS[0]));
            delay(&rig, &links, millis);
            sleep(6 * SECOND).await;
            assert_steady_progress(&nodes[1..]).await;

            rig.delays.lock().clear();
            sleep(10 * SECOND).await;
            assert!(leads(&nodes[0], SHARDS[0]));
            rig.nodes.lock().clear();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn cluster_that_is_slow_everywhere_keeps_its_leaders() {
    let rig = Arc::<Rig>::default();
    let nodes = rig.start_three().await;
    let before = terms(&nodes[0]);
    for _ in 0..3 {
        // The leases expire, but heartbeats keep arriving.
        delay(&rig, &ALL_LINKS, 200);
        sleep(2 * SECOND).await;
        delay(&rig, &ALL_LINKS, 75);
        assert_steady_progress(&nodes).await;
    }
    assert_eq!(terms(&nodes[0]), before);
}

#[tokio::test(start_paused = true)]
async fn balancing_pauses_if_its_target_reaches_no_quorum() {
    let rig = Arc::<Rig>::default();
    let nodes = [1, 2, 3, 4, 5].map(|number| rig.start(number, 5, SlowDisk::default()));
    sleep(30 * SECOND).await;
    assert!(leads(&nodes[0], SHARDS[0]));
    // Only node 3 reaches a quorum, because all other links are as good as cut.
    let others = [1, 2, 4, 5];
    let cut = others.map(|from| others.map(|to| (from, to))).concat();
    delay(&rig, &cut, 3_600_000);
    sleep(25 * SECOND).await;
    assert_steady_progress(&nodes[2..3]).await;
}
