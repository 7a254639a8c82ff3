//! Changes of membership: joining, promotion, leadership, removal and data loss.

use std::collections::BTreeMap;

use kvindex_core::WorkerId;
use kvindex_net::metric_samples;
use kvindex_proto::v1;
use kvindex_server::config::Config;
use kvindex_testkit::wait;
use kvindex_testkit_node::messages::stored;
use kvindex_testkit_node::{MetricsPage, TestCluster, until_available};
use tonic::{Code, Status};

const THREE: [(u64, bool); 3] = [(1, true), (2, true), (3, true)];

/// Starts a cluster of three with some content, and `more` unused slots.
async fn filled(more: usize) -> TestCluster {
    let mut rig = TestCluster::start_three().await;
    rig.add_slots(more);
    rig.wait_members(&THREE).await;
    for (number, blocks) in [(0, 3), (1, 5), (2, 7), (3, 2)] {
        let name = format!("w{number}");
        rig.node(0).register(&name).await;
        rig.node(0).push(&name, 0, vec![stored(blocks)]).await;
    }
    rig
}

async fn promote(rig: &TestCluster, through: usize, node_id: u64) -> Result<(), Status> {
    let request = v1::SetVoterRequest {
        node_id,
        voter: true,
    };
    until_available(async || rig.cluster_client(through).set_voter(request).await)
        .await
        .map(drop)
}

async fn demote(rig: &TestCluster, through: usize, node_id: u64) -> Result<(), Status> {
    let request = v1::SetVoterRequest {
        node_id,
        voter: false,
    };
    until_available(async || rig.cluster_client(through).set_voter(request).await)
        .await
        .map(drop)
}

async fn remove(rig: &TestCluster, through: usize, node_id: u64) -> Result<(), Status> {
    let request = v1::RemoveNodeRequest { node_id };
    until_available(async || rig.cluster_client(through).remove_node(request).await)
        .await
        .map(drop)
}

/// Repeats a removal that is refused because a node has missed a probe, as it may on a busy
/// machine.
async fn remove_safely(rig: &TestCluster, through: usize, node_id: u64) {
    wait::until("the removal is accepted", async || {
        remove(rig, through, node_id).await
    })
    .await;
}

/// Registers a worker in every shard, which needs a quorum of each. Works once through each node
/// id.
async fn assert_writable(rig: &mut TestCluster, through: usize) {
    let replica = rig.running(through).cluster().replica().unwrap();
    let mut by_shard = BTreeMap::new();
    for number in 0..50 {
        let name = format!("probe-{}-{number}", rig.id(through));
        by_shard.insert(replica.worker_shard(&WorkerId::new(&*name).unwrap()), name);
    }
    assert_eq!(by_shard.len(), usize::from(replica.identity().shards));
    for name in by_shard.into_values() {
        rig.node(through).register(&name).await;
    }
}

/// Waits for the first moment at which a node is ready, and checks that the cluster then counts on
/// this node only.
async fn assert_votes_once_ready(rig: &TestCluster, slot: usize, replaced: u64) {
    let cluster = rig.running(slot).cluster();
    wait::within_timeout("the node is ready", cluster.until_started()).await;
    for members in rig.members(slot) {
        assert!(members.contains(&(rig.id(slot), true)), "{members:?}");
        assert!(!members.contains(&(replaced, true)), "{members:?}");
    }
}

fn in_memory(config: &mut Config) {
    config.cluster.data_dir = None;
}

/// Returns the slot of a node.
fn node_slot(rig: &TestCluster, id: u64) -> usize {
    rig.running_slots()
        .into_iter()
        .find(|slot| rig.id(*slot) == id)
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn node_joins_as_learner_is_promoted_and_removed() {
    let mut rig = filled(1).await;
    let before = rig.wait_equal().await;
    rig.start(3).await;
    rig.wait_ready().await;
    assert_eq!(rig.id(3), 4);
    // The cluster size is three voters, so the fourth node stays a learner.
    let learner = [(1, true), (2, true), (3, true), (4, false)];
    rig.wait_members(&learner).await;
    assert_eq!(rig.wait_equal().await, before);
    let status = rig.status(3).await;
    assert!(
        status
            .shards
            .iter()
            .all(|shard| shard.role() == v1::ShardRole::Learner),
        "{status:?}"
    );
    rig.node(3).register("late").await;
    rig.node(3).push("late", 0, vec![stored(4)]).await;
    promote(&rig, 3, 4).await.unwrap();
    rig.wait_members(&[(1, true), (2, true), (3, true), (4, true)])
        .await;
    demote(&rig, 0, 4).await.unwrap();
    rig.wait_members(&learner).await;
    let unknown = promote(&rig, 0, 9).await.unwrap_err();
    assert_eq!(unknown.code(), Code::NotFound);
    assert!(unknown.message().starts_with("node_id: "), "{unknown}");

    remove(&rig, 1, 4).await.unwrap();
    rig.wait("the removal is reported", |rig| {
        !rig.not_joined_reason(3).is_empty()
    })
    .await;
    let (code, text) = rig.node(3).http("GET", "/readyz", "").await;
    assert!(
        code == 503 && text.contains("was removed") && text.contains("joins as a new node"),
        "{code} {text}"
    );
    rig.stop(3).await;
    rig.wait_members(&THREE).await;
    // A repeated removal waits for the first one.
    remove(&rig, 2, 4).await.unwrap();
    let unknown = remove(&rig, 2, 9).await.unwrap_err();
    assert_eq!(unknown.code(), Code::NotFound);
    // A StatefulSet that is scaled up again reuses the old volume.
    rig.start(3).await;
    rig.wait_ready().await;
    assert_eq!(rig.id(3), 5);
    assert!(rig.data_dir(3).join("aside-1/node.json").exists());
    rig.wait_members(&[(1, true), (2, true), (3, true), (5, false)])
        .await;
    rig.wait_equal().await;
}

/// Happens if a release is scaled to zero and back: no other node is up yet to report the removal.
#[tokio::test(flavor = "multi_thread")]
async fn removed_node_started_first_rejoins_with_a_new_id() {
    let mut rig = filled(1).await;
    rig.start(3).await;
    rig.wait_ready().await;
    remove(&rig, 0, 4).await.unwrap();
    rig.wait("the removal is reported", |rig| {
        !rig.not_joined_reason(3).is_empty()
    })
    .await;
    rig.stop(3).await;
    rig.wait_members(&THREE).await;
    rig.stop_all().await;
    rig.start(3).await;
    assert_eq!(rig.id(3), 4);
    for slot in 0..3 {
        rig.start(slot).await;
    }
    let failed = rig.running(3).cluster().until_failed();
    let why = wait::within_timeout("the node fails", failed).await;
    assert!(
        why.contains("was removed") && why.contains("start it again"),
        "{why}"
    );
    rig.stop(3).await;
    rig.start(3).await;
    rig.wait_ready().await;
    assert_eq!(rig.id(3), 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_handed_over_through_any_node() {
    let rig = TestCluster::start_three().await;
    rig.wait("every shard has a leader", |rig| {
        (0..3).all(|shard| rig.leader(shard).is_some())
    })
    .await;
    for (shard, through) in [(0, 0), (1, 1), (2, 2)] {
        let leader = rig.wait_leader(shard).await;
        let target = (leader + 1) % 3;
        rig.move_leader(through, shard, target).await;
        let target = rig.id(target);
        let known = |rig: &TestCluster, slot| rig.shards(slot)[shard].leader.map(|leader| leader.0);
        rig.wait("the change is known", |rig| {
            (0..3).all(|slot| known(rig, slot) == Some(target))
        })
        .await;
    }
    let refused = async |request| {
        rig.cluster_client(0)
            .transfer_leadership(request)
            .await
            .unwrap_err()
    };
    let no_shard = refused(v1::TransferLeadershipRequest {
        shard: 99,
        node_id: 1,
    })
    .await;
    assert!(no_shard.message().contains("no shard"), "{no_shard}");
    let no_node = refused(v1::TransferLeadershipRequest {
        shard: 0,
        node_id: 9,
    })
    .await;
    assert!(no_node.message().contains("is not a voter"), "{no_node}");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_data_rejoins_and_replaces_its_old_voter() {
    let mut rig = filled(0).await;
    let before = rig.wait_equal().await;
    let slot = node_slot(&rig, 2);
    rig.stop(slot).await;
    rig.wipe(slot);
    rig.start(slot).await;
    rig.wait_ready().await;
    assert_eq!(rig.id(slot), 4);
    rig.wait_members(&[(1, true), (3, true), (4, true)]).await;
    assert_eq!(rig.wait_equal().await, before);
    // Without its log the node does not know its votes, so it must not keep its id.
    rig.stop(slot).await;
    let data = rig.data_dir(slot).to_owned();
    std::fs::remove_dir_all(data.join("log")).unwrap();
    rig.start(slot).await;
    rig.wait_ready().await;
    assert_eq!(rig.id(slot), 5);
    assert!(data.join("aside-1/node.json").exists());
    rig.wait_members(&[(1, true), (3, true), (5, true)]).await;
    // The new node is a voter: with it, one of the others can stop.
    rig.stop(node_slot(&rig, 1)).await;
    let through = rig.running_slots()[0];
    rig.node(through).push("w0", 1, vec![stored(4)]).await;
    rig.wait_equal().await;
}

/// The node must report its address without knowing the leader, which has changed meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn node_keeps_its_id_at_a_new_address() {
    let mut rig = filled(1).await;
    let slot = rig.wait_leader(0).await;
    let id = rig.id(slot);
    rig.stop(slot).await;
    let successor = rig.wait_leader(0).await;
    let third = 3 - slot - successor;
    rig.move_leader(successor, 0, third).await;
    let listen = rig.config(3).cluster.listen;
    let moved = |config: &mut Config| config.cluster.listen = listen;
    rig.start_as(slot, moved).await.unwrap();
    rig.wait_ready().await;
    assert_eq!(rig.id(slot), id);
    assert_writable(&mut rig, slot).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn needed_voter_cannot_be_removed_or_demoted() {
    let mut rig = filled(0).await;
    let gone = node_slot(&rig, 3);
    rig.stop(gone).await;
    rig.wait("two nodes lead all shards", |rig| {
        (0..3).all(|shard| rig.leader(shard).is_some())
    })
    .await;
    // Must fail through every node, whichever shards it leads, because one of the two remaining
    // voters would be down.
    for through in rig.running_slots() {
        wait::until("the node notices the stopped voter", async || {
            let refused = remove(&rig, through, 2).await.unwrap_err();
            assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
            wait::satisfies(refused, |refused| {
                refused
                    .message()
                    .contains("only 1 of the 2 other voters of shard 0 respond")
            })
        })
        .await;
        let refused = demote(&rig, through, 2).await.unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
    }
    // The stopped node can be removed, because both others answer.
    remove(&rig, rig.running_slots()[0], 3).await.unwrap();
    rig.wait_members(&[(1, true), (2, true)]).await;
    // The next removal leaves one voter; the last one cannot be removed.
    remove(&rig, node_slot(&rig, 1), 2).await.unwrap();
    rig.wait("one node is left", |rig| {
        rig.known(node_slot(rig, 1)) == [(1, true)]
    })
    .await;
    let last = remove(&rig, node_slot(&rig, 1), 1).await.unwrap_err();
    assert!(last.message().contains("last voter"), "{last}");
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_are_replaced_one_after_the_other_as_soon_as_each_is_ready() {
    let mut rig = filled(0).await;
    for slot in [0, 1, 2, 0] {
        let replaced = rig.id(slot);
        rig.stop(slot).await;
        rig.wipe(slot);
        rig.start(slot).await;
        assert_votes_once_ready(&rig, slot, replaced).await;
    }
    assert_writable(&mut rig, 1).await;
}

/// Each of two voters is needed, so the cluster survives only if a stopping node gives up its vote.
#[tokio::test(flavor = "multi_thread")]
async fn two_voters_without_data_directories_survive_a_rolling_restart() {
    let mut rig = TestCluster::with_slots(3);
    rig.start_some(0..3, |_, config| in_memory(config)).await;
    rig.wait_ready().await;
    remove_safely(&rig, 0, rig.id(2)).await;
    rig.stop(2).await;
    for (slot, other) in [(0, 1), (1, 0)] {
        let replaced = rig.id(slot);
        rig.stop(slot).await;
        assert_writable(&mut rig, other).await;
        rig.start_as(slot, in_memory).await.unwrap();
        assert_votes_once_ready(&rig, slot, replaced).await;
    }
    assert_writable(&mut rig, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn last_voter_without_a_data_directory_passes_its_vote_to_a_learner() {
    let mut rig = TestCluster::with_slots(2);
    rig.base.cluster.size = 1;
    rig.start_as(0, in_memory).await.unwrap();
    rig.wait_ready().await;
    // The second node must not found a cluster of its own if a handshake times out.
    rig.base.cluster.size = 2;
    rig.start_as(1, in_memory).await.unwrap();
    rig.wait_ready().await;
    rig.wait_members(&[(1, true), (2, false)]).await;
    rig.stop(0).await;
    rig.wait_members(&[(2, true)]).await;
    assert_writable(&mut rig, 1).await;
    // Passing a vote on does not raise the number of voters.
    assert_eq!(rig.running(1).cluster().directory().wanted_voters(1), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn draining_last_voter_without_a_data_directory_accepts_no_node() {
    let mut rig = TestCluster::with_slots(2);
    rig.base.cluster.size = 1;
    rig.start_as(0, in_memory).await.unwrap();
    rig.wait_ready().await;
    rig.running(0).cluster().prepare_stop().await;
    rig.start_as(1, in_memory).await.unwrap();
    let started = rig.running(1).cluster().until_started();
    wait::within_timeout("the new node is ready", started).await;
    assert_eq!(rig.known(0), [(1, true)]);
    rig.stop(0).await;
    assert_writable(&mut rig, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_and_then_live_voter_are_removed_and_can_stop_at_once() {
    // The second command goes to the node that stays, or to the one that leaves.
    for through in [1, 2] {
        let mut rig = filled(0).await;
        rig.stop(node_slot(&rig, 3)).await;
        remove(&rig, node_slot(&rig, 1), 3).await.unwrap();
        remove_safely(&rig, node_slot(&rig, through), 2).await;
        rig.stop(node_slot(&rig, 2)).await;
        let last = node_slot(&rig, 1);
        for members in rig.members(last) {
            assert_eq!(members, [(1, true)]);
        }
        assert_writable(&mut rig, last).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_commands_cannot_take_all_votes() {
    let mut rig = filled(0).await;
    let slots = [1, 2, 3].map(|id| node_slot(&rig, id));
    let results = tokio::join!(
        demote(&rig, slots[0], 1),
        demote(&rig, slots[1], 2),
        demote(&rig, slots[2], 3),
    );
    let results = <[_; 3]>::from(results);
    assert!(results.iter().any(Result::is_err), "{results:?}");
    let expected: Vec<_> = (1..).zip(results.iter().map(Result::is_err)).collect();
    rig.wait_members(&expected).await;
    assert_writable(&mut rig, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_learner_is_not_promoted() {
    let mut rig = filled(1).await;
    rig.start(3).await;
    rig.wait_ready().await;
    rig.stop(3).await;
    let refused = promote(&rig, 0, 4).await.unwrap_err();
    assert!(refused.message().contains("does not respond"), "{refused}");
    assert_eq!(rig.known(0).last(), Some(&(4, false)));
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_without_a_quorum_names_the_way_back() {
    let mut rig = filled(0).await;
    rig.stop(node_slot(&rig, 2)).await;
    rig.stop(node_slot(&rig, 3)).await;
    let last = node_slot(&rig, 1);
    let request = v1::RemoveNodeRequest { node_id: 3 };
    let refused = rig.cluster_client(last).remove_node(request).await;
    let refused = refused.unwrap_err();
    assert!(
        refused.message().contains("kvindex cluster recover"),
        "{refused}"
    );
    assert_eq!(rig.known(last), THREE);
    // The node has been ready, and still answers queries.
    assert_eq!(rig.node(last).http("GET", "/readyz", "").await.0, 200);
}

/// Returns the metrics of three nodes once they agree on the leaders and none is behind. Leadership
/// can move between two scrapes, and each node learns of it at another time.
async fn settled_metrics(rig: &TestCluster) -> Vec<MetricsPage> {
    let shards = rig.shards(0).len();
    wait::until("the nodes agree on the leaders", async || {
        let mut pages = Vec::new();
        for slot in 0..3 {
            pages.push(rig.node_ref(slot).metrics().await);
        }
        wait::satisfies(pages, |pages| {
            let count = |name: &str, value: f64| {
                let samples = pages.iter().flat_map(|page| metric_samples(&page.text));
                samples
                    .filter(|sample| sample.name == name && sample.value() == Some(value))
                    .count()
            };
            count("kvindex_shard_led", 1.0) == shards
                && count("kvindex_shard_has_leader", 1.0) == 3 * shards
                && count("kvindex_shard_behind_entries", 0.0) == 3 * shards
        })
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_show_the_shards_their_leaders_and_the_log() {
    let rig = filled(0).await;
    rig.wait_equal().await;
    let mut led = 0;
    for (slot, page) in settled_metrics(&rig).await.into_iter().enumerate() {
        let value = |series: &str| {
            page.get(series)
                .unwrap_or_else(|| panic!("{series} not in {page:?}"))
        };
        let shards = rig.shards(slot).len();
        let shard_values = |name: &str| -> Vec<f64> {
            (0..shards)
                .map(|shard| value(&format!("kvindex_{name}{{shard=\"{shard}\"}}")))
                .collect()
        };
        assert_eq!(shard_values("shard_has_leader"), vec![1.0; shards]);
        assert_eq!(shard_values("shard_behind_entries"), vec![0.0; shards]);
        assert!(shard_values("shard_term").iter().all(|term| *term >= 1.0));
        let leads = shard_values("shard_led")
            .iter()
            .filter(|led| **led > 0.0)
            .count();
        led += leads;
        assert!(
            value("kvindex_cluster_nodes{vote=\"yes\"}") > 2.0
                && value("kvindex_cluster_size") > 2.0
        );
        assert!(
            value("kvindex_log_commit_seconds_count") > 0.0
                && value("kvindex_log_written_bytes_total") > 0.0
        );
        assert!(value("kvindex_data_dir_free_bytes") > 0.0);
        if leads == shards {
            // The leaders have proposed four registrations and four batches.
            assert!(value("kvindex_proposal_seconds_count") >= 8.0, "{page:?}");
        }
    }
    assert_eq!(led, rig.shards(0).len(), "each shard has one leader");
}
