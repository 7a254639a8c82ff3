//! A node that starts from an old copy of its data lacks acknowledged entries, so it joins again.

use kvindex_testkit::wait;
use kvindex_testkit_node::TestCluster;
use kvindex_testkit_node::messages::stored;
use std::fs;
use std::path::Path;

async fn fill(rig: &mut TestCluster, from: u64) {
    for number in 0..6 {
        let name = format!("w{number}");
        if from == 0 {
            rig.node(0).register(&name).await;
        }
        rig.node(0).push(&name, from, vec![stored(3)]).await;
    }
}

pub(crate) fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().flatten() {
        let from = entry.path();
        let to = to.join(entry.file_name());
        if from.is_dir() {
            copy(&from, &to);
        } else {
            fs::copy(&from, &to).map(|_| ()).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_backup_is_put_aside_and_cluster_continues() {
    let mut rig = TestCluster::start_three().await;
    fill(&mut rig, 0).await;
    rig.wait_equal().await;
    let old_id = rig.id(2);
    rig.stop(2).await;
    let backup = kvindex_testkit::temp_dir();
    copy(rig.data_dir(2), backup.path());
    rig.start(2).await;
    rig.wait_ready().await;
    fill(&mut rig, 1).await;
    rig.wait_equal().await;
    rig.stop(2).await;

    rig.wipe(2);
    copy(backup.path(), rig.data_dir(2));
    rig.start(2).await;
    assert_eq!(rig.id(2), old_id);
    let cluster = rig.node(2).running.cluster().clone();
    let failure = wait::within_timeout("the node fails", cluster.until_failed()).await;
    assert!(
        failure.contains("which this node acknowledged to node"),
        "{failure}"
    );
    drop(cluster);
    rig.stop(2).await;
    assert!(rig.data_dir(2).join("log/damaged").exists());
    // The other nodes are not affected.
    fill(&mut rig, 2).await;
    rig.start(2).await;
    rig.wait_ready().await;
    assert_ne!(rig.id(2), old_id);
    assert!(rig.data_dir(2).join("aside-1/node.json").exists());
    fill(&mut rig, 3).await;
    rig.wait_equal().await;
}
