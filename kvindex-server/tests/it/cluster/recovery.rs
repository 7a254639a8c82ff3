//! A cluster that has lost its majority is recovered from one data directory. Its former members
//! cannot harm it.

use std::fs::{self, File};
use std::path::Path;
use std::pin::pin;
use std::task::Poll;

use kvindex_core::internal::replication::log_store::{
    BackendKind, LogBackend, LogChange, SegmentBackend, StateField, StoredShard,
};
use kvindex_core::replication::{ClusterId, ShardId};
use kvindex_server::cluster::{Recovery, RecoveryError};
use kvindex_testkit::wait;
use kvindex_testkit_node::TestCluster;
use kvindex_testkit_node::messages::stored;

/// Registers workers with some blocks, enough for every shard to have one.
async fn fill(rig: &mut TestCluster, slot: usize, prefix: &str) {
    for number in 0..8 {
        let name = format!("{prefix}{number}");
        rig.node(slot).register(&name).await;
        let events = vec![stored(number + 1)];
        rig.node(slot).push(&name, 0, events).await;
    }
}

/// Waits until no task of this process holds the log any more. A process would release it when it
/// exits.
async fn wait_unlocked(data: &Path) {
    let lock = File::open(data.join("log/lock")).unwrap();
    wait::until("the log is unlocked", || {
        std::future::ready(lock.try_lock())
    })
    .await;
    lock.unlock().unwrap();
}

async fn recover(data: &Path) -> ClusterId {
    let recovery = Recovery::prepare(data).await.unwrap();
    let cluster = recovery.finish().await.unwrap();
    wait_unlocked(data).await;
    cluster
}

fn cluster_id_at(rig: &TestCluster, slot: usize) -> ClusterId {
    let replica = rig.running(slot).cluster().replica().unwrap();
    replica.identity().cluster
}

fn digest(rig: &TestCluster, slot: usize) -> u64 {
    rig.running(slot).node().digest()
}

/// Starts a recovered node, and checks that it is the only member and accepts changes in all
/// shards.
async fn check_runs_alone(rig: &mut TestCluster, slot: usize, expected_digest: u64) {
    rig.start(slot).await;
    rig.wait_ready().await;
    rig.wait_members(&[(rig.id(slot), true)]).await;
    assert_eq!(digest(rig, slot), expected_digest);
    fill(rig, slot, "after").await;
}

async fn lose_two_disks_recover_and_grow(log_store: BackendKind) {
    let mut rig = TestCluster::with_slots(3);
    rig.base.cluster.log_store = log_store;
    rig.start_all().await;
    rig.wait_ready().await;
    fill(&mut rig, 0, "in-snapshot").await;
    let replica = rig.running(1).cluster().replica().unwrap();
    replica.internal().snapshot(ShardId(0)).await.unwrap();
    rig.wait("the snapshot is stored", |rig| rig.shards(1)[0].snapshot)
        .await;
    fill(&mut rig, 0, "in-log").await;
    rig.wait_equal().await;
    let survivor = rig.id(1);
    let former = cluster_id_at(&rig, 1);
    let digest_before = digest(&rig, 1);
    let workers_before = rig.running(1).node().registered_workers();
    rig.stop_all().await;
    rig.wipe(0);
    rig.wipe(2);

    let recovered = recover(rig.data_dir(1)).await;
    assert!(recovered.replaces(former));
    check_runs_alone(&mut rig, 1, digest_before).await;

    rig.start(0).await;
    rig.start(2).await;
    rig.wait_ready().await;
    rig.wait_members(&[(survivor, true), (4, true), (5, true)])
        .await;
    rig.wait_equal().await;
    rig.stop(1).await;
    for slot in [0, 2] {
        assert_eq!(cluster_id_at(&rig, slot), recovered);
        let workers = rig.running(slot).node().registered_workers();
        assert!(workers_before.iter().all(|worker| workers.contains(worker)));
    }
    fill(&mut rig, 0, "without-the-survivor").await;
    rig.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn survivor_with_segments_grows_to_three_again() {
    lose_two_disks_recover_and_grow(BackendKind::Segments).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn survivor_with_sled_grows_to_three_again() {
    lose_two_disks_recover_and_grow(BackendKind::Sled).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recovered_learner_runs_at_any_address() {
    let mut rig = TestCluster::with_slots(2);
    rig.base.cluster.size = 1;
    rig.start(0).await;
    rig.wait_ready().await;
    rig.start(1).await;
    rig.wait_members(&[(1, true), (2, false)]).await;
    fill(&mut rig, 0, "w").await;
    rig.wait_equal().await;
    let digest_before = digest(&rig, 1);
    rig.stop_all().await;
    recover(rig.data_dir(1)).await;

    let data = rig.data_dir(1).to_owned();
    rig.start_as(0, |config| config.cluster.data_dir = Some(data))
        .await
        .unwrap();
    rig.wait_ready().await;
    rig.wait("the directory has the new address", |rig| {
        let directory = rig.running(0).cluster().directory();
        let mut nodes = directory.nodes();
        nodes.all(|(_, known)| known.address.peer == rig.peer_address(0))
    })
    .await;
    rig.stop(0).await;

    rig.start_some(1..2, |_, config| {
        config.cluster.listen = None;
        config.cluster.peers.clear();
    })
    .await;
    assert_eq!(digest(&rig, 1), digest_before);
    fill(&mut rig, 1, "alone").await;
    rig.stop_all().await;
}

async fn stored_shard(data: &Path) -> StoredShard {
    let log = SegmentBackend::open(&data.join("log")).unwrap();
    log.shard(ShardId(0)).await.unwrap()
}

/// Ends the log of shard 0 at entry `last`, and makes the node forget which entries were committed
/// after `earlier`.
async fn cut_log(data: &Path, last: u64, earlier: &StoredShard) {
    let shard = ShardId(0);
    let log = SegmentBackend::open(&data.join("log")).unwrap();
    let end = log.shard(shard).await.unwrap().last.unwrap();
    let mut changes = vec![LogChange::SetField {
        shard,
        field: StateField::Committed,
        record: earlier.committed.clone().unwrap(),
    }];
    if last < end {
        changes.push(LogChange::Remove {
            shard,
            first: last + 1,
            last: end,
        });
    }
    log.commit(changes).await.unwrap();
    log.close().await.unwrap();
    drop(log);
    wait_unlocked(data).await;
}

/// Starts and stops a node that founds a cluster. Returns the state of the log of shard 0.
async fn found_alone(rig: &mut TestCluster, shards: u16) -> StoredShard {
    rig.base.cluster.shards = Some(shards);
    rig.start_as(0, |config| config.cluster.size = 1)
        .await
        .unwrap();
    rig.wait_ready().await;
    rig.stop(0).await;
    let founded = stored_shard(rig.data_dir(0)).await;
    wait_unlocked(rig.data_dir(0)).await;
    founded
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_that_are_not_known_to_be_committed_are_kept() {
    let mut rig = TestCluster::with_slots(1);
    let founded = found_alone(&mut rig, 1).await;
    rig.start(0).await;
    fill(&mut rig, 0, "w").await;
    let digest_before = digest(&rig, 0);
    rig.stop(0).await;
    cut_log(rig.data_dir(0), u64::MAX, &founded).await;

    let recovery = Recovery::prepare(rig.data_dir(0)).await.unwrap();
    assert_eq!(recovery.survivor().workers, 8);
    recovery.finish().await.unwrap();
    wait_unlocked(rig.data_dir(0)).await;
    check_runs_alone(&mut rig, 0, digest_before).await;
    rig.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ids_that_only_another_shard_knows_are_not_reused() {
    let mut rig = TestCluster::with_slots(3);
    let founded = found_alone(&mut rig, 2).await;
    rig.start_all().await;
    rig.wait_members(&[(1, true), (2, true), (3, true)]).await;
    rig.stop_all().await;
    wait_unlocked(rig.data_dir(0)).await;
    // The directory is in shard 0, and now ends before the joins.
    cut_log(rig.data_dir(0), founded.last.unwrap(), &founded).await;
    recover(rig.data_dir(0)).await;

    rig.wipe(1);
    rig.start(0).await;
    rig.start(1).await;
    rig.wait_ready().await;
    assert_eq!(rig.id(1), 4);
    rig.stop_all().await;
}

/// The growth writes joins, learners, joint configurations and their ends.
#[tokio::test(flavor = "multi_thread")]
async fn log_may_end_at_any_step_of_a_change_of_members() {
    let mut rig = TestCluster::with_slots(3);
    let founded = found_alone(&mut rig, 1).await;
    rig.start_all().await;
    rig.wait_members(&[(1, true), (2, true), (3, true)]).await;
    let end = rig.shards(0)[0].last.unwrap();
    rig.stop_all().await;

    let original = rig.data_dir(0);
    let founded = &founded;
    let recover_at = |last: u64| async move {
        let mut copy = TestCluster::with_slots(1);
        copy.base.cluster.shards = Some(1);
        crate::cluster::lost_tail::copy(original, copy.data_dir(0));
        cut_log(copy.data_dir(0), last, founded).await;
        recover(copy.data_dir(0)).await;
        copy.start(0).await;
        copy.wait_ready().await;
        copy.wait_members(&[(1, true)]).await;
        copy.node(0).register("after").await;
        copy.stop_all().await;
    };
    futures_util::future::join_all((founded.last.unwrap()..=end).map(recover_at)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn former_members_stop_and_all_other_nodes_ignore_them() {
    let mut rig = TestCluster::start_three().await;
    fill(&mut rig, 0, "w").await;
    rig.wait_equal().await;
    let survivor = rig.id(0);
    let digest_before = digest(&rig, 0);
    rig.stop(0).await;
    let recovered = recover(rig.data_dir(0)).await;
    // The former cluster still has a majority, and a longer log.
    fill(&mut rig, 1, "lost").await;

    rig.start(0).await;
    let is_clear = |message: &str| {
        message.contains(&format!("replaced by cluster {recovered}"))
            && message.contains("empty the data directory")
    };
    for slot in [1, 2] {
        let failure = rig.running(slot).cluster().until_failed();
        let reason = wait::within_timeout("the former member must stop", failure).await;
        assert!(is_clear(&reason), "{reason}");
    }

    // A node in the test's process keeps answering after its failure, so the new node sees both
    // clusters.
    rig.add_slots(1);
    rig.start(3).await;
    wait::within_timeout(
        "the new node joins",
        rig.running(3).cluster().until_joined(),
    )
    .await;
    assert_eq!(cluster_id_at(&rig, 3), recovered);

    rig.stop(1).await;
    let refusal = rig.start_as(1, |_| ()).await.unwrap_err().to_string();
    assert!(is_clear(&refusal), "{refusal}");
    assert!(rig.data_dir(1).join("node.json").exists());

    rig.stop(2).await;
    rig.wait_ready().await;
    rig.wait_equal().await;
    let ids: Vec<u64> = rig.known(0).iter().map(|(id, _)| *id).collect();
    assert_eq!(ids, [survivor, 4]);
    assert_eq!(digest(&rig, 0), digest_before);
    rig.stop_all().await;
}

/// If all nodes start at the same time, no handshake of the start is answered.
#[tokio::test(flavor = "multi_thread")]
async fn former_majority_stops_without_a_handshake_at_its_start() {
    let mut rig = TestCluster::start_three().await;
    rig.stop_all().await;
    recover(rig.data_dir(0)).await;
    rig.start(0).await;
    rig.start_some(1..3, |_, config| config.cluster.peers.clear())
        .await;
    for slot in [1, 2] {
        let failure = rig.running(slot).cluster().until_failed();
        let reason = wait::within_timeout("the former member must stop", failure).await;
        assert!(reason.contains("has replaced"), "{reason}");
    }
    rig.stop_all().await;
}

/// Polls a recovery's writes `polls` times and then abandons them. Returns true if they were
/// complete by then.
async fn recover_until_poll(data: &Path, polls: usize) -> bool {
    let mut finish = pin!(Recovery::prepare(data).await.unwrap().finish());
    let mut remaining = polls;
    std::future::poll_fn(|context| {
        remaining -= 1;
        match finish.as_mut().poll(context) {
            Poll::Ready(result) => Poll::Ready(result.map(|_| true).unwrap()),
            Poll::Pending if remaining == 0 => Poll::Ready(false),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_recovery_starts_no_node_and_can_be_repeated() {
    let mut rig = TestCluster::start_three().await;
    fill(&mut rig, 0, "w").await;
    rig.wait_equal().await;
    let digest_before = digest(&rig, 0);
    rig.stop_all().await;

    let data = rig.data_dir(0).to_owned();
    let mut polls = 1;
    while !recover_until_poll(&data, polls).await {
        wait_unlocked(&data).await;
        let refusal = rig.start_as(0, |_| ()).await.unwrap_err().to_string();
        assert!(refusal.contains("kvindex cluster recover"), "{refusal}");
        polls += 1;
    }
    assert!(polls > 1);
    wait_unlocked(&data).await;
    check_runs_alone(&mut rig, 0, digest_before).await;
    rig.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn directory_that_is_empty_in_use_or_damaged_is_refused() {
    let mut rig = TestCluster::with_slots(1);
    rig.base.cluster.size = 1;
    let data = rig.data_dir(0).to_owned();
    for empty in [data.clone(), data.join("missing")] {
        let error = Recovery::prepare(&empty).await.unwrap_err();
        assert!(matches!(error, RecoveryError::NoData(_)), "{error}");
    }
    assert_eq!(fs::read_dir(&data).unwrap().count(), 0);

    rig.start(0).await;
    rig.wait_ready().await;
    let error = Recovery::prepare(&data).await.unwrap_err();
    assert!(matches!(error, RecoveryError::InUse(_)), "{error}");
    fill(&mut rig, 0, "w").await;
    let replica = rig.running(0).cluster().replica().unwrap();
    replica.internal().snapshot(ShardId(1)).await.unwrap();
    rig.wait("the snapshot is stored", |rig| rig.shards(0)[1].snapshot)
        .await;
    rig.stop(0).await;

    let mut segments = fs::read_dir(data.join("log/segments")).unwrap();
    let segment = segments.next().unwrap().unwrap().file_name();
    let files = [
        Path::new("node.json").to_owned(),
        Path::new("log/log-store").to_owned(),
        Path::new("log/segments").join(segment),
        Path::new("snapshots/shard-1.snapshot").to_owned(),
    ];
    for file in files {
        let copy = kvindex_testkit::temp_dir();
        crate::cluster::lost_tail::copy(&data, copy.path());
        let mut bytes = fs::read(copy.path().join(&file)).unwrap();
        bytes[30] ^= 0xff;
        fs::write(copy.path().join(&file), bytes).unwrap();
        let identity = fs::read(copy.path().join("node.json")).unwrap();
        let error = Recovery::prepare(copy.path()).await.unwrap_err();
        assert!(
            matches!(error, RecoveryError::Damaged { .. }),
            "{file:?}: {error}"
        );
        assert_eq!(fs::read(copy.path().join("node.json")).unwrap(), identity);
    }
}
