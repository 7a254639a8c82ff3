//! Adding and removing members. Members that are far behind receive a snapshot.

use kvindex_core::replication::{NodeAddress, NodeId, Role, ShardId};
use kvindex_testkit::wait;
use std::time::Duration;
use tokio::time::timeout;

use super::machine::word;
use super::rig::{Rig, address};

#[tokio::test]
async fn new_node_receives_a_snapshot_and_can_be_promoted() {
    let mut rig = Rig::found(1, 1).await;
    let mut words = Vec::new();
    for n in 0..30 {
        words.push(format!("w{n}"));
        rig.propose(ShardId(0), &word(&words[n])).await;
    }
    rig.replica(1)
        .internal()
        .snapshot(ShardId(0))
        .await
        .unwrap();
    rig.until("there is a snapshot", |rig| {
        rig.replica(1)
            .shard_status(ShardId(0))
            .unwrap()
            .snapshot
            .is_some_and(|at| at >= 30)
    })
    .await;
    rig.start(2).await;
    rig.replica(1)
        .add(ShardId(0), NodeId(2), address(2))
        .await
        .unwrap();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    rig.until_all_have(0, &words).await;
    let role = |rig: &Rig, node| rig.replica(node).shard_status(ShardId(0)).unwrap().role;
    assert_eq!(role(&rig, 2), Role::Learner);
    rig.replica(1)
        .set_voters(ShardId(0), [1, 2].map(NodeId).into())
        .await
        .unwrap();
    rig.until("node 2 votes", |rig| role(rig, 2) == Role::Follower)
        .await;

    rig.make_leader(ShardId(0), 2).await;
    rig.replica(2)
        .set_voters(ShardId(0), [NodeId(2)].into())
        .await
        .unwrap();
    rig.replica(2)
        .remove_learner(ShardId(0), NodeId(1))
        .await
        .unwrap();
    rig.stop(1).await;
    rig.propose(ShardId(0), &word("alone")).await;
    assert_eq!(rig.nodes[&2].machine.words(0).last().unwrap(), "alone");
}

#[tokio::test]
async fn moved_node_is_reached_at_its_new_address() {
    let mut rig = Rig::found(3, 1).await;
    let leader = rig.leader(0).unwrap();
    let moved = (1..=3).find(|node| *node != leader).unwrap();
    rig.stop(moved).await;
    rig.start_at(moved, "elsewhere:1").await;
    let address = NodeAddress {
        peer: "elsewhere:1".into(),
        public: "elsewhere:2".into(),
    };
    rig.replica(leader)
        .add(ShardId(0), NodeId(moved), address)
        .await
        .unwrap();
    rig.propose(ShardId(0), &word("after")).await;
    rig.until_all_have(0, &["after"]).await;
}

/// A node restarts with old data, here from before the first entry. A power loss that truncates the
/// log has the same effect.
#[tokio::test]
async fn node_with_lost_entries_reports_damage() {
    let mut rig = Rig::found(3, 1).await;
    let leader = rig.leader(0).unwrap();
    let lost = (1..=3).find(|node| *node != leader).unwrap();
    rig.propose(ShardId(0), &word("before")).await;
    rig.until_all_have(0, &["before"]).await;
    rig.stop(lost).await;
    rig.disks.remove(&lost);
    rig.start(lost).await;
    rig.until("the node reports damage", |rig| {
        rig.replica(lost).internal().damage().is_some()
    })
    .await;
    let text = rig.replica(lost).internal().damage().unwrap().to_string();
    assert!(
        text.contains("shard 0: the log") && text.contains("which this node acknowledged to node"),
        "{text}"
    );
    rig.propose(ShardId(0), &word("after")).await;
    rig.stop(lost).await;
    assert_eq!(rig.leader(0), Some(leader));
    rig.until_all_have(0, &["before", "after"]).await;
}

#[tokio::test]
async fn restarted_node_loads_its_snapshot() {
    let mut rig = Rig::found(1, 2).await;
    for text in ["a", "b", "c", "d", "e", "f"] {
        rig.propose(ShardId(1), &word(text)).await;
    }
    rig.replica(1)
        .internal()
        .snapshot(ShardId(1))
        .await
        .unwrap();
    rig.until("there is a snapshot", |rig| {
        rig.replica(1)
            .shard_status(ShardId(1))
            .unwrap()
            .snapshot
            .is_some_and(|at| at >= 6)
    })
    .await;
    rig.propose(ShardId(1), &word("g")).await;
    rig.stop(1).await;
    rig.start(1).await;
    rig.until_all_have(1, &["a", "b", "c", "d", "e", "f", "g"])
        .await;
}

/// Regression test: a new openraft watch reports the changes since the start, so each call of
/// `watch` returned at once.
#[tokio::test]
async fn watch_reports_only_later_changes() {
    let mut rig = Rig::found(1, 1).await;
    let mut calls = 0;
    // The last changes of the cluster's creation may still arrive.
    while timeout(Duration::from_millis(300), rig.replica(1).watch())
        .await
        .is_ok()
    {
        calls += 1;
        assert!(calls < 10, "it reports earlier changes");
    }
    let changed = rig.replica(1).watch();
    rig.start(2).await;
    rig.replica(1)
        .add(ShardId(0), NodeId(2), address(2))
        .await
        .unwrap();
    wait::within_timeout("the watch reports the new member", changed).await;
}

/// Regression test: each message from the leader woke a follower's watchers, which then compared
/// all their streams.
#[tokio::test]
async fn watch_reports_neither_heartbeats_nor_entries() {
    let rig = Rig::found(3, 1).await;
    rig.propose(ShardId(0), &word("first")).await;
    rig.until_all_have(0, &["first"]).await;
    let watches = (1..=3).map(|node| Box::pin(rig.replica(node).watch()));
    let any_change = futures_util::future::select_all(watches);
    rig.propose(ShardId(0), &word("second")).await;
    assert!(timeout(Duration::from_secs(1), any_change).await.is_err());
}

/// Regression test: if a leader stopped between the two steps of a voter change, the shard stayed
/// in joint consensus forever.
#[tokio::test]
async fn next_leader_can_finish_a_voter_change() {
    let shard = ShardId(0);
    let mut rig = Rig::found(3, 1).await;
    rig.start(4).await;
    rig.start(5).await;
    let leader = rig.leader(0).unwrap();
    // Once this is committed, the initial voters are committed too.
    rig.propose(shard, &word("first")).await;
    // A change of one voter has only one step.
    for node in [4, 5] {
        rig.replica(leader)
            .add(shard, NodeId(node), address(node))
            .await
            .unwrap();
    }
    let others: Vec<u64> = (1..=3).filter(|node| *node != leader).collect();
    let next = others[0];
    let away = others[1];
    // Without these three nodes, the old set of voters has a quorum, but the new one has not.
    for node in [away, 4, 5] {
        let all = [1, 2, 3, 4, 5].map(|other| address(other).peer);
        let all: Vec<&str> = all
            .iter()
            .filter(|other| **other != address(node).peer)
            .map(String::as_str)
            .collect();
        rig.wires.isolate(&address(node).peer, &all);
    }
    let promoting = std::sync::Arc::clone(rig.replica(leader));
    let promotion = tokio::spawn(async move {
        promoting
            .set_voters(shard, [1, 2, 3, 4, 5].map(NodeId).into())
            .await
    });
    let changing = |rig: &Rig| {
        rig.replica(next)
            .shard_status(shard)
            .unwrap()
            .changing_voters
    };
    rig.until("the first step is replicated", changing).await;
    rig.stop(leader).await;
    promotion.abort();
    rig.wires.heal();
    rig.until("another node leads", |rig| rig.leader(0) == Some(next))
        .await;
    rig.propose(shard, &word("between")).await;
    assert!(changing(&rig));
    rig.replica(next).finish_change(shard).await.unwrap();
    assert!(!changing(&rig));
    let status = rig.replica(next).shard_status(shard).unwrap();
    assert_eq!(
        status
            .members
            .values()
            .filter(|member| member.voter)
            .count(),
        5
    );
}

#[tokio::test]
async fn members_are_not_settled_until_their_change_is_committed() {
    let rig = Rig::found(3, 1).await;
    rig.make_leader(ShardId(0), 1).await;
    rig.propose(ShardId(0), &word("x")).await;
    let status = || rig.replica(1).shard_status(ShardId(0)).unwrap();
    assert!(status().has_settled_members());
    rig.wires.isolate("node-1:1", &["node-2:1", "node-3:1"]);
    let added = rig.replica(1).add(ShardId(0), NodeId(4), address(4));
    timeout(Duration::from_millis(100), added)
        .await
        .unwrap_err();
    assert_eq!(status().members.len(), 4);
    assert!(!status().has_settled_members());
}
