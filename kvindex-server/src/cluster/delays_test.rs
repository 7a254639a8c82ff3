//! Whole nodes on a paused clock, with a slow disk or with one shard far behind the others.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

use kvindex_core::StreamId;
use kvindex_core::command::GapPolicy;
use kvindex_core::internal::ShardLimit;
use kvindex_core::internal::replication::Versions;
use kvindex_core::replication::{NodeAddress, Role};
use kvindex_engines::workers::RawWorker;
use kvindex_ingest::CommandSink;
use tokio::time::sleep;

use super::peers::messages::EvictionRequest;
use super::rig_test::{Rig, SECOND, SlowDisk, address, ingest_command, leads, register_worker};
use super::*;
use crate::node::{IfDifferent, PushedBatch, PushedContent, TrustState, WorkerOrigin};

#[tokio::test(start_paused = true)]
async fn stream_is_led_again_although_commits_are_slow() {
    let rig = Arc::<Rig>::default();
    let disk = SlowDisk::default();
    let cluster = rig.start(1, 1, disk.clone());
    sleep(20 * SECOND).await;
    register_worker(&cluster).await;
    for delay in [Duration::ZERO, SECOND / 2, 2 * SECOND] {
        *disk.delay.lock() = delay;
        rig.is_led.store(false, Relaxed);
        cluster
            .assignment
            .wakeups
            .fell_back(cluster.node.subscriptions().remove(0).0.stream);
        if !delay.is_zero() {
            sleep(delay / 2).await;
            assert!(
                !rig.is_led.load(Relaxed),
                "earlier proposals may still be committed"
            );
        }
        sleep(30 * SECOND).await;
        assert!(rig.is_led.load(Relaxed), "commits take {delay:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn commands_that_are_not_committed_in_time_are_rejected() {
    let rig = Arc::<Rig>::default();
    let disk = SlowDisk::default();
    let cluster = rig.start(1, 1, disk.clone());
    sleep(20 * SECOND).await;
    register_worker(&cluster).await;
    sleep(SECOND).await;
    let sink = streams::proposer::Proposer::new(
        Arc::clone(cluster.replica().unwrap()),
        cluster.node.index(),
        Arc::clone(&cluster.assignment.wakeups),
        Arc::default(),
    );
    let stream = cluster.node.subscriptions().remove(0).0.stream;
    sink.propose(&stream, vec![ingest_command()]).await.unwrap();
    *disk.delay.lock() = 600 * SECOND;
    sink.propose(&stream, vec![ingest_command()])
        .await
        .unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn forwarded_change_that_is_committed_too_late_has_an_unknown_outcome() {
    let rig = Arc::<Rig>::default();
    let disks: [SlowDisk; 2] = Default::default();
    let nodes = [1, 2].map(|number| rig.start(number, 2, disks[usize::from(number) - 1].clone()));
    sleep(20 * SECOND).await;
    let set_delay = |delay| disks.iter().for_each(|disk| *disk.delay.lock() = delay);
    let follower = nodes.iter().find(|node| !leads(node, ShardId(0))).unwrap();
    let before = follower.directory();

    set_delay(12 * SECOND);
    let join = DirectoryChange::Join {
        address: address(3),
        nonce: 3,
        size: 2,
        versions: Versions::OWN,
    };
    let result = follower.change_directory(join).await;
    assert!(
        matches!(result, Err(ClusterError::UnknownOutcome { .. })),
        "{result:?}"
    );
    set_delay(Duration::ZERO);
    sleep(20 * SECOND).await;
    assert_ne!(follower.directory(), before);
}

/// A former leader may lack its successor's eviction, and would repeat it with other blocks.
#[tokio::test(start_paused = true)]
async fn leader_plans_no_eviction_without_confirming_that_its_index_is_current() {
    let rig = Arc::<Rig>::default();
    let nodes = rig.start_three().await;
    let request = EvictionRequest {
        node: NodeId(1),
        shard: ShardId(0),
        limit: ShardLimit {
            index_entries: 0,
            tenants: BTreeMap::new(),
        },
    };
    let leader = nodes
        .iter()
        .find(|node| leads(node, request.shard))
        .unwrap();
    let evict = || changes::eviction::handle(leader, leader.replica().unwrap(), &request);
    assert!(matches!(evict().await, NodeResponse::Done));
    rig.nodes.lock().clear();
    assert!(matches!(evict().await, NodeResponse::Unsure(_)));
}

#[tokio::test(start_paused = true)]
async fn pushed_stream_is_suspect_while_its_batch_waits_for_the_disk() {
    let disk = SlowDisk::default();
    let cluster = Arc::<Rig>::default().start(1, 1, disk.clone());
    sleep(20 * SECOND).await;
    let worker = RawWorker {
        worker_id: "w".into(),
        model: "m".into(),
        ..RawWorker::default()
    };
    let definition = worker.check(GapPolicy::Purge).unwrap();
    let stream = StreamId {
        worker: definition.spec.id.clone(),
        dp_rank: kvindex_core::DpRank(0),
    };
    cluster
        .register(definition, WorkerOrigin::Registered, IfDifferent::Refuse)
        .await
        .unwrap();
    let push = |seq| {
        let batch = PushedBatch {
            stream: stream.clone(),
            generation: kvindex_core::ids::Generation(0),
            seq: kvindex_core::BatchSeq(seq),
            content: PushedContent::Events(kvindex_core::EventBatch::new(Vec::new())),
        };
        cluster.publish(batch.hash(&cluster.node).unwrap())
    };
    let state_after = async |seconds: u32| {
        sleep(seconds * SECOND).await;
        cluster.node.list_workers()[0].streams[0].trust.state
    };
    push(0).await.unwrap();
    *disk.delay.lock() = 6 * SECOND;
    let (pushed, early, late) = tokio::join!(push(1), state_after(2), state_after(4));
    pushed.unwrap();
    assert_eq!((early, late), (TrustState::Live, TrustState::Suspect));
    assert_eq!(state_after(1).await, TrustState::Live);
}

#[tokio::test(start_paused = true)]
async fn leader_with_an_outdated_directory_undoes_no_change_of_members() {
    let node = NodeId(1);
    let shard = ShardId(1);
    for change in [
        DirectoryChange::Join {
            address: address(4),
            nonce: 4,
            size: 3,
            versions: Versions::OWN,
        },
        DirectoryChange::Move {
            node,
            address: NodeAddress {
                public: "new:9590".into(),
                ..address(1)
            },
        },
    ] {
        let rig = Arc::<Rig>::default();
        let [first, second, third] =
            [1, 2, 3].map(|number| rig.start(number, 3, SlowDisk::default()));
        let members = |cluster: &Cluster| {
            let members = cluster.status().remove(1).members.into_iter();
            members
                .map(|(id, member)| (id, member.address, member.voter))
                .collect::<Vec<_>>()
        };
        sleep(30 * SECOND).await;
        let before = members(&second);
        *rig.lagging.lock() = Some((address(3).peer, ShardId(0)));
        first.change_directory(change.clone()).await.unwrap();
        sleep(5 * SECOND).await;
        let changed = members(&second);
        assert!(
            changed != before && third.directory() != first.directory(),
            "{change:?}"
        );

        first.transfer_leadership(shard, NodeId(3)).await.unwrap();
        sleep(3 * SECOND).await;
        assert_eq!(
            (third.status()[1].role, members(&third)),
            (Role::Leader, changed)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn removed_node_leaves_the_shard_that_it_leads() {
    for removed in [1, 2, 3].map(NodeId) {
        let nodes = Arc::<Rig>::default().start_three().await;
        let other = &nodes[removed.0 as usize % 3];
        assert!(
            other
                .status()
                .iter()
                .any(|shard| shard.leader == Some(removed))
        );
        other
            .change_members(MemberCommand::Remove(removed))
            .await
            .unwrap();
        sleep(SECOND).await;
        for shard in other.status() {
            assert!(
                shard.members.len() == 2 && !shard.members.contains_key(&removed),
                "{shard:?}"
            );
        }
    }
}

/// Asks `member` to accept a node without data at the address of node `number`.
async fn ask_to_join(member: &Cluster, number: u16) -> NodeResponse {
    member.accept_join(address(number), 99, Versions::OWN).await
}

#[tokio::test(start_paused = true)]
async fn join_without_a_quorum_is_not_committed_later() {
    let rig = Arc::<Rig>::default();
    let nodes = [1, 2].map(|number| rig.start(number, 2, SlowDisk::default()));
    sleep(30 * SECOND).await;
    let before = nodes[0].directory();
    let leader = nodes.iter().find(|node| leads(node, ShardId(0))).unwrap();
    let follower = if leads(&nodes[0], ShardId(0)) { 2 } else { 1 };
    let reachable = std::mem::take(&mut *rig.nodes.lock());
    let answer = ask_to_join(leader, follower).await;
    assert!(matches!(answer, NodeResponse::Refused(_)), "{answer:?}");
    *rig.nodes.lock() = reachable;
    sleep(30 * SECOND).await;
    assert_eq!(leader.directory(), before);
}

#[tokio::test(start_paused = true)]
async fn join_does_not_wait_for_a_lost_quorum() {
    let rig = Arc::<Rig>::default();
    let [first, _] = [1, 2].map(|number| rig.start(number, 2, SlowDisk::default()));
    sleep(20 * SECOND).await;
    rig.nodes.lock().clear();
    sleep(20 * SECOND).await;
    let answer = ask_to_join(&first, 2).now_or_never();
    assert!(
        matches!(answer, Some(NodeResponse::Refused(_))),
        "{answer:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn running_node_fails_if_another_is_accepted_at_its_address() {
    let rig = Arc::<Rig>::default();
    let [first, _, third] = [1, 2, 3].map(|number| rig.start(number, 3, SlowDisk::default()));
    sleep(30 * SECOND).await;
    let join = DirectoryChange::Join {
        address: address(3),
        nonce: 99,
        size: 3,
        versions: Versions::OWN,
    };
    first.change_directory(join).await.unwrap();
    let reason = tokio::time::timeout(60 * SECOND, third.until_failed()).await;
    assert!(reason.unwrap().contains("accepted at its address"));
}

/// A node with a new subscription, for example after its restart, lacks the batches that the engine
/// published just before. No engine without a replay socket can send them again.
#[tokio::test(start_paused = true)]
async fn preferred_node_leads_only_when_its_subscriptions_are_old() {
    let rig = Arc::<Rig>::default();
    let nodes = [1, 2, 3].map(|number| rig.start(number, 3, SlowDisk::default()));
    sleep(30 * SECOND).await;
    let worker = kvindex_core::WorkerId::new("w").unwrap();
    let shard = nodes[0].replica().unwrap().worker_shard(&worker);
    let leader = || nodes[0].status()[usize::from(shard.0)].leader.unwrap();
    let preferred = leader();
    let other = NodeId(preferred.0 % 3 + 1);
    nodes[0].transfer_leadership(shard, other).await.unwrap();
    // Without a subscription, the other node would hand the shard back after 5 s.
    sleep(4 * SECOND).await;
    register_worker(&nodes[0]).await;
    for _ in 0..4 {
        sleep(SECOND).await;
        assert_eq!(leader(), other);
    }
    sleep(4 * SECOND).await;
    assert_eq!(leader(), preferred);
}
