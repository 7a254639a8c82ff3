//! Proposals and reads.

use kvindex_core::internal::Version;
use kvindex_core::internal::replication::log_store::{LogBackend, LogChange, StateField};
use kvindex_core::internal::replication::{ReadLevel, encode};
use kvindex_core::replication::{ProposeError, ShardId};
use kvindex_testkit::wait::{self, TIMEOUT};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use super::machine::{unregister, word};
use super::rig::{Rig, address};

#[tokio::test]
async fn proposals_of_all_nodes_are_applied_in_one_order() {
    let rig = Rig::found(3, 2).await;
    for (node, text) in [(1, "a"), (2, "b"), (3, "c")] {
        rig.make_leader(ShardId(1), node).await;
        let (at, answer) = rig.propose(ShardId(1), &word(text)).await;
        assert!(at.index > 0);
        assert_eq!(answer, ["1", "2", "3"][usize::try_from(node).unwrap() - 1]);
    }
    rig.until_all_have(1, &["a", "b", "c"]).await;
    rig.until_all_have(0, &[]).await;
}

#[tokio::test]
async fn follower_error_names_the_leader() {
    let rig = Rig::found(3, 1).await;
    let leader = rig.leader(0).unwrap();
    let follower = (1..=3).find(|node| *node != leader).unwrap();
    // A follower can name the leader only once it has the entry that lists the members.
    rig.propose(ShardId(0), &word("first")).await;
    rig.until_all_have(0, &["first"]).await;
    let entry = encode(Version(1), &unregister("a")).unwrap();
    let refused = rig
        .replica(follower)
        .internal()
        .propose_as_leader(ShardId(0), entry.clone(), TIMEOUT)
        .await
        .unwrap_err();
    assert!(
        matches!(&refused, ProposeError::NotLeader { leader: Some(node), .. } if node.0 == leader),
        "{refused}"
    );
    rig.replica(leader)
        .internal()
        .propose_as_leader(ShardId(0), entry, TIMEOUT)
        .await
        .unwrap();
}

#[tokio::test]
async fn only_the_majority_accepts_writes_during_a_partition() {
    let rig = Rig::found(3, 1).await;
    let old = rig.leader(0).unwrap();
    rig.propose(ShardId(0), &word("before")).await;
    rig.until_all_have(0, &["before"]).await;
    let others: Vec<u64> = (1..=3).filter(|node| *node != old).collect();
    let names: Vec<String> = others.iter().map(|node| address(*node).peer).collect();
    rig.wires.isolate(
        &address(old).peer,
        &names.iter().map(String::as_str).collect::<Vec<_>>(),
    );

    // The lease is still valid, but a linearizable read must not rely on it.
    let read = |level| {
        rig.replica(old)
            .internal()
            .barrier([ShardId(0)], level, Duration::from_millis(50))
    };
    read(ReadLevel::Lease).await.unwrap();
    read(ReadLevel::Linearizable).await.unwrap_err();

    let short = Duration::from_millis(1500);
    let entry = rig.replica(old).internal().encode(&word("lost")).unwrap();
    let refused = rig
        .replica(old)
        .internal()
        .propose_as_leader(ShardId(0), entry, short)
        .await
        .unwrap_err();
    assert!(
        matches!(
            refused,
            ProposeError::UnknownOutcome { .. } | ProposeError::NotLeader { .. }
        ),
        "{refused}"
    );
    for level in [ReadLevel::Lease, ReadLevel::Linearizable] {
        let late = rig
            .replica(old)
            .internal()
            .barrier([ShardId(0)], level, short)
            .await
            .unwrap_err();
        assert_eq!(late.shard, ShardId(0));
    }
    rig.replica(old)
        .internal()
        .barrier([ShardId(0)], ReadLevel::Local, short)
        .await
        .unwrap();

    rig.propose(ShardId(0), &word("during")).await;
    rig.wires.heal();
    rig.replica(old)
        .internal()
        .barrier([ShardId(0)], ReadLevel::Linearizable, TIMEOUT)
        .await
        .unwrap();
    let words = rig.nodes[&old].machine.words(0);
    assert_eq!(
        words.iter().filter(|word| *word == "during").count(),
        1,
        "{words:?}"
    );
    rig.until("all agree", |rig| {
        let all: Vec<_> = rig
            .nodes
            .values()
            .map(|node| node.machine.words(0))
            .collect();
        all.iter().all(|words| *words == all[0])
    })
    .await;
}

/// Another node may still have the entry, and commit it as a later leader.
#[tokio::test]
async fn proposal_that_a_new_leader_overwrites_has_an_unknown_outcome() {
    let rig = Rig::found(3, 1).await;
    rig.make_leader(ShardId(0), 1).await;
    rig.propose(ShardId(0), &word("before")).await;
    rig.wires.isolate("node-1:1", &["node-2:1", "node-3:1"]);
    let old = rig.replica(1).internal();
    let entry = old.encode(&word("lost")).unwrap();
    let failover = async {
        rig.until("another node leads", |rig| rig.leader(0) > Some(1))
            .await;
        rig.propose(ShardId(0), &word("during")).await;
        rig.wires.heal();
    };
    let (result, ()) = tokio::join!(old.propose_as_leader(ShardId(0), entry, TIMEOUT), failover);
    assert!(
        matches!(&result, Err(ProposeError::UnknownOutcome { reason, .. }) if reason.contains("another node")),
        "{result:?}"
    );
    rig.until_all_have(0, &["before", "during"]).await;
}

#[tokio::test]
async fn reads_see_writes_acknowledged_by_other_nodes() {
    let rig = Rig::found(3, 1).await;
    for n in 0..20 {
        rig.make_leader(ShardId(0), n % 3 + 1).await;
        let reader = (n + 1) % 3 + 1;
        rig.propose(ShardId(0), &word("x")).await;
        let level = if n % 2 == 0 {
            ReadLevel::Linearizable
        } else {
            ReadLevel::Lease
        };
        rig.replica(reader)
            .internal()
            .barrier([ShardId(0)], level, TIMEOUT)
            .await
            .unwrap();
        assert_eq!(rig.nodes[&reader].machine.words(0).len() as u64, n + 1);
    }
}

#[tokio::test]
async fn disconnected_nodes_report_their_lag() {
    let rig = Rig::found(3, 1).await;
    let leader = rig.leader(0).unwrap();
    let follower = (1..=3).find(|node| *node != leader).unwrap();
    rig.propose(ShardId(0), &word("x")).await;
    rig.until_all_have(0, &["x"]).await;
    let lag = |node: u64| rig.replica(node).shard_status(ShardId(0)).unwrap().lag;
    rig.until("the leader's quorum is fresh", |_| {
        lag(leader)
            .age
            .is_some_and(|age| age < Duration::from_millis(500))
    })
    .await;
    rig.until("the follower is fresh", |_| {
        lag(follower)
            .age
            .is_some_and(|age| age < Duration::from_millis(500))
    })
    .await;
    rig.wires.isolate(
        &address(follower).peer,
        &["node-1:1", "node-2:1", "node-3:1"],
    );
    tokio::time::sleep(Duration::from_millis(700)).await;
    assert!(
        lag(follower).age.unwrap() > Duration::from_millis(600),
        "{:?}",
        lag(follower)
    );
    rig.wires.heal();
    rig.wires
        .isolate(&address(leader).peer, &["node-1:1", "node-2:1", "node-3:1"]);
    tokio::time::sleep(Duration::from_millis(700)).await;
    assert!(
        lag(leader).age.unwrap() > Duration::from_millis(500),
        "an old leader is not fresh: {:?}",
        lag(leader)
    );
}

/// A leader without a quorum goes on sending heartbeats, while the majority commits entries without
/// it.
#[tokio::test]
async fn follower_of_a_leader_without_a_quorum_reports_its_lag() {
    let rig = Rig::found(5, 1).await;
    rig.propose(ShardId(0), &word("x")).await;
    rig.until_all_have(0, &["x"]).await;
    let leader = rig.leader(0).unwrap();
    let minority = [leader, leader % 5 + 1];
    for other in (1..=5).filter(|node| !minority.contains(node)) {
        for node in minority {
            rig.wires
                .isolate(&address(node).peer, &[&address(other).peer]);
        }
    }
    let follower = rig.replica(minority[1]).internal();
    let read = |level| follower.barrier([ShardId(0)], level, Duration::from_secs(1));
    read(ReadLevel::Lease).await.unwrap();
    read(ReadLevel::Linearizable).await.unwrap_err();
    rig.until("the follower's age grows", |rig| {
        let status = rig.replica(minority[1]).shard_status(ShardId(0));
        let age = status.unwrap().lag.age;
        age.is_none_or(|age| age > Duration::from_secs(3))
    })
    .await;
}

#[tokio::test]
async fn restarted_nodes_keep_acknowledged_entries() {
    let mut rig = Rig::found(3, 2).await;
    for text in ["a", "b"] {
        rig.propose(ShardId(0), &word(text)).await;
    }
    for node in 1..=3 {
        rig.stop(node).await;
    }
    for node in 1..=3 {
        rig.start(node).await;
    }
    rig.propose(ShardId(0), &word("c")).await;
    rig.until_all_have(0, &["a", "b", "c"]).await;
}

/// A new leader does not know yet which entries are committed, so it must not report its state as
/// up to date.
#[tokio::test]
async fn node_is_not_fresh_before_applying_all_acknowledged_entries() {
    let mut rig = Rig::found(3, 1).await;
    rig.propose(ShardId(0), &word("first")).await;
    rig.until_all_have(0, &["first"]).await;
    // After a crash, a node's recorded commit index is out of date.
    let mut known = BTreeMap::new();
    for node in 1..=3 {
        let backend = &rig.disks[&node].backend;
        let record = wait::until("the node has recorded a commit index", async || {
            backend.shard(ShardId(0)).await.unwrap().committed
        })
        .await;
        known.insert(node, record);
    }
    let words: Vec<String> = ["first".into()]
        .into_iter()
        .chain((0..40).map(|n| format!("w{n}")))
        .collect();
    for text in &words[1..] {
        rig.propose(ShardId(0), &word(text)).await;
    }
    for node in 1..=3 {
        rig.stop(node).await;
    }
    for (node, record) in known {
        let change = LogChange::SetField {
            shard: ShardId(0),
            field: StateField::Committed,
            record,
        };
        rig.disks[&node].backend.commit(vec![change]).await.unwrap();
        rig.start(node).await;
    }
    let nodes: Vec<_> = rig
        .nodes
        .values()
        .map(|node| (Arc::clone(&node.replica), Arc::clone(&node.machine)))
        .collect();
    // Runs as a task between those of the nodes, so that it observes every intermediate state.
    let observer = tokio::spawn(async move {
        loop {
            let fresh = nodes.iter().filter(|(replica, _)| {
                replica
                    .internal()
                    .lags()
                    .iter()
                    .next()
                    .unwrap()
                    .age
                    .is_some()
            });
            let seen: Vec<_> = fresh.map(|(_, machine)| machine.words(0)).collect();
            assert!(
                seen.iter().all(|seen| *seen == words),
                "reported as fresh: {seen:?}"
            );
            if seen.len() == nodes.len() {
                return;
            }
            let mut looked = false;
            let yield_once = |context: &mut Context<'_>| {
                if std::mem::replace(&mut looked, true) {
                    return Poll::Ready(());
                }
                context.waker().wake_by_ref();
                Poll::Pending
            };
            poll_fn(yield_once).await;
        }
    });
    wait::within_timeout("all nodes are fresh", observer)
        .await
        .unwrap();
}

/// A new leader's heartbeats carry an old commit position until it has committed an entry itself.
#[tokio::test]
async fn follower_does_not_trust_a_new_leaders_commit_position() {
    let shard = ShardId(0);
    let mut rig = Rig::found(3, 1).await;
    rig.make_leader(shard, 1).await;
    rig.propose(shard, &word("first")).await;
    rig.until_all_have(0, &["first"]).await;
    let disk = Arc::clone(&rig.disks[&1].backend);
    let record = wait::until("node 1 has recorded a commit position", async || {
        disk.shard(shard).await.unwrap().committed
    })
    .await;
    rig.stop(3).await;
    let large: String = (0..5000).map(|number| number.to_string()).collect();
    rig.propose(shard, &word(&large)).await;
    rig.stop(2).await;
    rig.stop(1).await;
    // As after a crash, node 1 has forgotten that the large entry is committed.
    let field = StateField::Committed;
    let forget = LogChange::SetField {
        shard,
        field,
        record,
    };
    disk.commit(vec![forget]).await.unwrap();

    rig.wires.drop_requests_above(1000);
    // A leader sets this flag when it sends a request, which can be after it has committed more
    // than the request says. So the follower must not rely on the flag alone.
    rig.wires.claim_quorum();
    rig.start(1).await;
    rig.start(3).await;
    let follower = || rig.replica(3).shard_status(shard).unwrap();
    let old_term = follower().term;
    rig.until("node 1 is elected again", |rig| {
        rig.leader(0) == Some(1) && follower().term > old_term
    })
    .await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(rig.wires.claimed_quorums() > 0);
    assert_eq!(follower().lag.age, None, "it lacks an acknowledged entry");

    rig.wires.heal();
    rig.until_all_have(0, &["first", &large]).await;
}
