//! A node gives up damaged data only if a running cluster can replace it. A node whose data
//! directory has gone says so.

use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

use kvindex_core::replication::{NodeIdentity, Role, ShardId};
use kvindex_proto::v1;
use kvindex_server::config::Config;
use kvindex_testkit::wait;
use kvindex_testkit_node::messages::stored;
use kvindex_testkit_node::{TestCluster, TestNode};

const SEGMENT: &str = "log/segments/00000000000000000001.segment";
const SNAPSHOT: &str = "snapshots/shard-1.snapshot";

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

#[derive(Debug, Clone, Copy)]
enum Damage {
    /// A bit of the ninth byte, which holds the version in a snapshot.
    FlippedInHeader,
    FlippedAtEnd,
    Halved,
    Deleted,
}

impl Damage {
    const ALL: [Self; 4] = [
        Self::FlippedInHeader,
        Self::FlippedAtEnd,
        Self::Halved,
        Self::Deleted,
    ];

    fn apply(self, file: &Path) {
        let mut bytes = fs::read(file).unwrap();
        let length = bytes.len();
        match self {
            Self::FlippedInHeader => bytes[8] ^= 4,
            Self::FlippedAtEnd => bytes[length - 9] ^= 4,
            Self::Halved => bytes.truncate(length / 2),
            Self::Deleted => return fs::remove_file(file).unwrap(),
        }
        fs::write(file, bytes).unwrap();
    }
}

/// Returns the paths of all files below a directory, relative to it.
fn files(directory: &Path) -> BTreeSet<PathBuf> {
    let mut found = BTreeSet::new();
    for entry in fs::read_dir(directory).unwrap() {
        let entry = entry.unwrap();
        let name = PathBuf::from(entry.file_name());
        if entry.path().is_dir() {
            found.extend(files(&entry.path()).iter().map(|file| name.join(file)));
        } else {
            found.insert(name);
        }
    }
    found
}

fn copy(directory: &Path) -> TempDir {
    let copy = kvindex_testkit::temp_dir();
    for file in files(directory) {
        let target = copy.path().join(&file);
        fs::create_dir_all(target.parent().unwrap()).unwrap();
        fs::copy(directory.join(file), target).unwrap();
    }
    copy
}

async fn take_snapshot(rig: &TestCluster, slot: usize) {
    let replica = rig.running(slot).cluster().replica().unwrap();
    replica.internal().snapshot(ShardId(1)).await.unwrap();
    let snapshot = rig.data_dir(slot).join(SNAPSHOT);
    rig.wait("there is a snapshot", |_| snapshot.exists()).await;
}

async fn fill(node: &mut TestNode) {
    for name in ["a", "b", "c", "d"] {
        node.register(name).await;
        node.push(name, 0, vec![stored(3)]).await;
    }
}

/// Damages each file of a cluster of one in each way. `change` adapts the node's configuration.
async fn check_single_node(change: impl Fn(&mut Config)) {
    let mut rig = cluster_of_one();
    start(&mut rig).await;
    fill(rig.node(0)).await;
    take_snapshot(&rig, 0).await;
    let digest = rig.running(0).node().digest();
    rig.stop(0).await;

    for file in files(rig.data_dir(0)) {
        if file.ends_with("lock") {
            continue;
        }
        for damage in Damage::ALL {
            let case = format!("{damage:?} {}", file.display());
            let data = copy(rig.data_dir(0));
            damage.apply(&data.path().join(&file));
            let files_before = files(data.path());
            let mut config = rig.config(0);
            config.cluster.data_dir = Some(data.path().to_owned());
            change(&mut config);
            match TestNode::try_with(config).await {
                Ok(node) => {
                    wait::until(format!("nothing is lost: {case}"), async || {
                        wait::equal(node.running.node().digest(), digest)
                    })
                    .await;
                    node.stop().await;
                }
                Err(error) => {
                    let text = error.to_string();
                    let has_cause = text.contains("is damaged") || text.contains("no node.json");
                    assert!(has_cause && text.contains("estore"), "{case}: {text}");
                    assert_eq!(files(data.path()), files_before, "{case}");
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn single_node_reports_damage_or_has_lost_nothing() {
    check_single_node(|config| {
        config.cluster.listen = None;
        config.cluster.peers.clear();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_voter_reports_damage_or_has_lost_nothing() {
    check_single_node(|config| config.cluster.peers.clear()).await;
}

/// Starts the nodes of `slots` together. Each must refuse to start, and leave its directory as it
/// is.
async fn assert_refused_with_files_kept(rig: &TestCluster, slots: &[usize]) {
    let refusals = slots.iter().map(async |&slot| {
        let data = rig.data_dir(slot);
        let files_before = files(data);
        let identity = fs::read(data.join("node.json")).unwrap();
        let started = TestNode::try_with(rig.config(slot)).await;
        let text = started.unwrap_err().to_string();
        for part in ["is damaged", "keeps its files", "kvindex cluster recover"] {
            assert!(text.contains(part), "{text}");
        }
        assert_eq!(files(data), files_before);
        assert_eq!(fs::read(data.join("node.json")).unwrap(), identity);
    });
    join_all(refusals).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_nodes_found_no_new_cluster() {
    let mut rig = TestCluster::start_three().await;
    rig.stop_all().await;
    Damage::Halved.apply(&rig.data_dir(0).join(SEGMENT));
    Damage::Deleted.apply(&rig.data_dir(1).join(SEGMENT));
    fs::remove_dir_all(rig.data_dir(2).join("log")).unwrap();
    assert_refused_with_files_kept(&rig, &[0, 1, 2]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_nodes_keep_their_data_if_the_rest_has_no_majority() {
    let mut rig = TestCluster::start_three().await;
    rig.stop_all().await;
    for slot in [1, 2] {
        Damage::FlippedAtEnd.apply(&rig.data_dir(slot).join(SEGMENT));
    }
    rig.start(0).await;
    assert_refused_with_files_kept(&rig, &[1, 2]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_member_gets_its_data_back_from_the_cluster() {
    let mut rig = TestCluster::start_three().await;
    fill(rig.node(0)).await;
    let digests = rig.wait_equal().await;
    for (number, file) in [(1, SNAPSHOT), (2, "log/log-store")] {
        take_snapshot(&rig, 2).await;
        let old_id = rig.id(2);
        rig.stop(2).await;
        Damage::FlippedInHeader.apply(&rig.data_dir(2).join(file));
        rig.start(2).await;
        rig.wait_ready().await;
        assert_ne!(rig.id(2), old_id);
        assert_eq!(rig.wait_equal().await, digests);
        let aside = |number: u32| rig.data_dir(2).join(format!("aside-{number}"));
        assert!(aside(number).join(file).exists());
        assert!(!aside(number - 1).exists());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_member_reports_a_lost_directory_and_leads_nothing_until_it_is_back() {
    const GONE: &str = "kvindex_data_dir_fault{fault=\"gone\"}";
    let mut rig = TestCluster::start_three().await;
    let slot = rig.wait_leader(0).await;
    let other = (slot + 1) % 3;
    let elsewhere = kvindex_testkit::temp_dir();
    let moved = elsewhere.path().join("moved");
    fs::rename(rig.data_dir(slot), &moved).unwrap();

    rig.node_ref(slot).wait_for_metric(GONE, 1).await;
    let (code, text) = rig.node_ref(slot).http("GET", "/readyz", "").await;
    assert_eq!(code, 503);
    for part in ["the data directory has gone", "mount the directory back"] {
        assert!(text.contains(part), "{text}");
    }
    wait::until("another node reports the fault", async || {
        let request = v1::ClusterStatusRequest {
            digests: false,
            probe: true,
        };
        let status = rig.cluster_client(other).cluster_status(request).await;
        wait::equal(status.unwrap().into_inner().disk_faults.len(), 1)
    })
    .await;
    rig.wait("the other nodes lead all shards", |rig| {
        let leads = |node: usize, shard: usize| rig.shards(node)[shard].role == Role::Leader;
        let others = [other, (slot + 2) % 3];
        (0..rig.shards(slot).len()).all(|shard| others.iter().any(|node| leads(*node, shard)))
    })
    .await;
    fill(rig.node(other)).await;

    fs::rename(&moved, rig.data_dir(slot)).unwrap();
    rig.node_ref(slot).wait_for_metric(GONE, 0).await;
    rig.wait_ready().await;
    rig.wait_equal().await;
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
