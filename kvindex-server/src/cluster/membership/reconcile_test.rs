//! Follows a leader's steps from every combination of members, listed nodes and live nodes.

use kvindex_core::internal::Version;
use kvindex_core::internal::replication::{leader_status, learner_status};
use kvindex_core::replication::MemberStatus;

use super::*;
use crate::cluster::rig_test::{Rig, SECOND};
use kvindex_state::{DirectoryChange, KnownNode, MemberCommand};

const LEADER: NodeId = NodeId(1);
const NODES: u64 = 5;
/// A listed learner with the highest id, so that every unlisted node counts as removed.
const BYSTANDER: NodeId = NodeId(NODES + 1);

/// Returns every subset of the nodes.
fn subsets() -> impl Iterator<Item = BTreeSet<NodeId>> {
    (0..1u64 << NODES).map(|bits| {
        let ids = (1..=NODES).filter(|id| (bits >> (id - 1)) & 1 == 1);
        ids.map(NodeId).collect()
    })
}

fn directory_with(voters: &BTreeSet<NodeId>) -> Directory {
    let known = |node: &NodeId| KnownNode {
        address: NodeAddress::default(),
        nonce: node.0,
        voter: *node != BYSTANDER,
    };
    let listed = voters.iter().chain([&BYSTANDER]);
    let mut directory = Directory::default();
    directory.apply(
        DirectoryChange::Found {
            nodes: listed.map(|node| (*node, known(node))).collect(),
            version: Version(1),
        },
        Version::NEWEST,
    );
    directory
}

/// Returns a learner that has caught up, and that has failed since unless it is in `live`.
fn learner(node: NodeId, live: &BTreeSet<NodeId>) -> MemberStatus {
    let silent_seconds = if live.contains(&node) { 0 } else { 60 };
    learner_status(9, Duration::from_secs(silent_seconds))
}

fn shard_status(voters: &BTreeSet<NodeId>, live: &BTreeSet<NodeId>) -> ShardStatus {
    let mut status = leader_status(DIRECTORY_SHARD, LEADER, 9);
    for node in voters {
        let mut voter = learner(*node, live);
        voter.voter = true;
        status.members.insert(*node, voter);
    }
    status
}

/// Takes steps until none is due, and checks that each leaves a live majority.
fn take_all_steps(status: &mut ShardStatus, directory: &Directory, live: &BTreeSet<NodeId>) {
    for _ in 0..4 * NODES {
        let view = LeaderView {
            leader: LEADER,
            directory,
            status,
            all_shards: std::slice::from_ref(status),
            max_silence: Duration::from_secs(1),
        };
        let Some(step) = view.next_step() else {
            return;
        };
        match &step {
            Step::Finish => panic!("no change is in progress"),
            Step::Add(node, _) => {
                status.members.insert(*node, learner(*node, live));
            }
            Step::Drop(node) => assert!(!status.members.remove(node).unwrap().voter),
            Step::SetVoters(voters) => {
                for (node, member) in &mut status.members {
                    member.voter = voters.contains(node);
                }
            }
        }
        assert!(
            has_majority(&voter_set(status), live),
            "{step:?} with live nodes {live:?}"
        );
    }
    panic!("the steps do not end: {status:?}");
}

#[test]
fn no_step_loses_the_live_majority_and_safe_goals_are_reached() {
    for present in subsets().filter(|present| present.contains(&LEADER)) {
        for live in subsets().filter(|live| live.contains(&LEADER) && has_majority(&present, live))
        {
            for listed in subsets() {
                let mut status = shard_status(&present, &live);
                take_all_steps(&mut status, &directory_with(&listed), &live);

                let context = format!("voters {present:?}, live {live:?}, listed {listed:?}");
                let voters = voter_set(&status);
                let can_vote = |node: &NodeId| live.contains(node) || present.contains(node);
                let mut goal: BTreeSet<NodeId> = listed.into_iter().filter(can_vote).collect();
                goal.insert(LEADER);
                assert!(
                    voters.difference(&live).all(|dead| goal.contains(dead)),
                    "{context}"
                );
                if has_majority(&goal, &live) {
                    assert_eq!(voters, goal, "{context}");
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn removed_node_has_not_left_while_a_shard_counts_its_vote() {
    let [first, ..] = Arc::<Rig>::default().start_three().await;
    let removal = DirectoryChange::Command {
        command: MemberCommand::Remove(NodeId(3)),
        revision: first.directory().revision(),
    };
    let replica = first.replica().unwrap();
    let is_gone = || has_left(replica, &first.directory(), NodeId(3));
    first.change_directory(removal).await.unwrap();
    assert!(first.directory().was_removed(NodeId(3)));
    assert!(!is_gone());
    tokio::time::sleep(10 * SECOND).await;
    assert!(is_gone());
}
