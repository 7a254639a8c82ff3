//! Logs that lost their last entries: an old copy of a node's data, and a power loss with a durability that does not
//! flush. A node whose log lacks acknowledged entries joins again; if no node has them, all continue.

use std::fs;
use std::path::Path;

use kvindex_core::replication::log_store::Durability;

use crate::api_server::stored;
use crate::cluster_rig::Rig;
use crate::patience::PATIENCE;

async fn fill(rig: &mut Rig, from: u64) {
    for number in 0..6 {
        let name = format!("w{number}");
        if from == 0 {
            rig.node(0).register(&name).await;
        }
        rig.node(0).push(&name, from, vec![stored(3)]).await;
    }
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().flatten() {
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() { copy(&from, &to) } else { fs::copy(&from, &to).map(|_| ()).unwrap() }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_backup_is_put_aside_and_cluster_continues() {
    let mut rig = Rig::start_three().await;
    fill(&mut rig, 0).await;
    rig.wait_equal().await;
    let old_id = rig.id(2);
    rig.stop(2).await;
    let backup = rig.slots[2].data.path().with_extension("backup");
    copy(rig.slots[2].data.path(), &backup);
    rig.start(2).await;
    rig.wait_ready().await;
    fill(&mut rig, 1).await;
    rig.wait_equal().await;
    rig.stop(2).await;

    rig.wipe(2);
    copy(&backup, rig.slots[2].data.path());
    fs::remove_dir_all(&backup).unwrap();
    rig.start(2).await;
    assert_eq!(rig.id(2), old_id);
    let cluster = rig.node(2).running.cluster().clone();
    let failure = tokio::time::timeout(PATIENCE, cluster.until_failed()).await.unwrap();
    assert!(failure.contains("which this node acknowledged to node"), "{failure}");
    drop(cluster);
    rig.stop(2).await;
    assert!(rig.slots[2].data.path().join("aside-1/node.json").exists());
    // The other nodes are not affected.
    fill(&mut rig, 2).await;
    rig.start(2).await;
    rig.wait_ready().await;
    assert_ne!(rig.id(2), old_id);
    fill(&mut rig, 3).await;
    rig.wait_equal().await;
}

/// Changes the data to what a power loss leaves: a log from an earlier boot that was not closed.
fn lose_power(data: &Path) {
    let path = data.join("log/log-store");
    let marker = fs::read_to_string(&path).unwrap();
    assert!(marker.contains("\nfsync no\n") && marker.contains("\nphase closed\n"), "{marker}");
    let boot = marker.lines().find(|line| line.starts_with("boot ")).unwrap();
    fs::write(&path, marker.replace("phase closed", "phase open").replace(boot, "boot an-earlier-one"))
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn power_loss_requires_rejoining_only_if_other_nodes_continued() {
    let asynchronous =
        |cluster: &mut kvindex_server::config::ClusterConfig| cluster.durability = Durability::ASYNC;
    let mut rig = Rig::of(3);
    rig.start_all(asynchronous).await;
    rig.wait_ready().await;
    fill(&mut rig, 0).await;
    let before = rig.wait_equal().await;
    let ids: Vec<u64> = (0..3).map(|slot| rig.id(slot)).collect();
    rig.stop_all().await;
    (0..3).for_each(|slot| lose_power(rig.slots[slot].data.path()));
    rig.start_all(asynchronous).await;
    rig.wait_ready().await;
    // A node that stalls until the other two have elected a leader must join as a new one.
    assert!((0..3).filter(|slot| rig.id(*slot) == ids[*slot]).count() >= 2);
    let ids: Vec<u64> = (0..3).map(|slot| rig.id(slot)).collect();
    let mut voters: Vec<_> = ids.iter().map(|id| (*id, true)).collect();
    voters.sort_unstable();
    rig.wait_members(&voters).await;
    assert_eq!(rig.wait_equal().await, before);

    rig.stop(1).await;
    lose_power(rig.slots[1].data.path());
    fill(&mut rig, 1).await;
    rig.start_as(1, asynchronous).await.unwrap();
    rig.wait_ready().await;
    assert!(!ids.contains(&rig.id(1)));
    assert!(rig.slots[1].data.path().join("aside-1/log").exists());
    rig.wait_equal().await;
    // Later restarts need no check any more: the nodes start at once with the same ids.
    rig.stop(0).await;
    rig.start_as(0, asynchronous).await.unwrap();
    assert_eq!(rig.id(0), ids[0]);
}
