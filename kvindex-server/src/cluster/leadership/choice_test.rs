//! The choice of a leader for random connections, and its examples.

use kvindex_core::{DpRank, WorkerId};
use proptest::prelude::*;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// A node's connection to one engine, which publishes all the time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Link {
    Down,
    New,
    Old,
    /// Connected, but nothing has arrived for a minute.
    Silent,
}
use Link::{Down, New, Old, Silent};

fn stream(number: usize) -> StreamId {
    StreamId {
        worker: WorkerId::new(format!("w{number}")).unwrap(),
        dp_rank: DpRank(0),
    }
}

fn candidacy(links: &[Link]) -> Candidacy {
    let mut candidacy = Candidacy::default();
    for (number, link) in links.iter().enumerate() {
        let (age, last_batch) = match link {
            Down => continue,
            New => (SECOND, (9, Duration::ZERO)),
            Old => (100 * SECOND, (9, Duration::ZERO)),
            Silent => (100 * SECOND, (5, 60 * SECOND)),
        };
        let connected = ConnectedStream {
            age,
            last_batch: Some(last_batch),
            is_overdue: false,
        };
        candidacy.streams.insert(stream(number), connected);
    }
    candidacy
}

/// A shard whose voters have the ids 0, 1, and so on.
#[derive(Debug, Clone)]
struct Shard {
    nodes: Vec<Candidacy>,
    lagging: Option<usize>,
    leader: usize,
    preferred: usize,
}

impl Shard {
    /// Creates a shard that node 0 leads, and for which node 1 is preferred.
    fn with_links(links: &[&[Link]]) -> Self {
        Self {
            nodes: links.iter().map(|links| candidacy(links)).collect(),
            lagging: None,
            leader: 0,
            preferred: 1,
        }
    }

    fn voters(&self) -> Voters {
        let others = (0..self.nodes.len()).filter(|node| *node != self.leader);
        let other = |node: usize| OtherVoter {
            node: NodeId(node as u64),
            candidacy: self.nodes[node].clone(),
            is_caught_up: self.lagging != Some(node),
            is_slow: false,
            matched: None,
        };
        Voters {
            leader: self.nodes[self.leader].clone(),
            others: others.map(other).collect(),
            preferred: Some(NodeId(self.preferred as u64)),
        }
    }

    fn choice(&self) -> Option<Transfer> {
        self.voters().choose(LeaderStage::Established)
    }

    /// Makes the next transfer, as a new leader would.
    fn step(&mut self) -> Option<Transfer> {
        let after_election = self.voters().choose(LeaderStage::Elected);
        let transfer = after_election.or_else(|| self.choice())?;
        self.leader = transfer.to.0 as usize;
        Some(transfer)
    }
}

/// Returns shards of two to five voters with four streams each.
fn shards(links: &'static [Link]) -> impl Strategy<Value = Shard> {
    let links = prop::collection::vec(prop::sample::select(links), 4);
    let node = (links, prop::bool::weighted(0.2), prop::bool::weighted(0.2));
    let node = node.prop_map(|(links, has_obstacle, has_yielded)| Candidacy {
        obstacle: has_obstacle.then(|| "a test's reason".to_owned()),
        has_yielded,
        ..candidacy(&links)
    });
    let nodes = prop::collection::vec(node, 2..=5);
    (nodes, prop::option::of(1..5usize), 0..5usize).prop_map(|(nodes, lagging, preferred)| Shard {
        preferred: preferred % nodes.len(),
        nodes,
        lagging,
        leader: 0,
    })
}

proptest! {
    #[test]
    fn shard_comes_to_rest_at_a_voter_that_no_other_one_outdoes(mut shard in shards(&[Down, Old, Silent])) {
        let mut leaders = vec![shard.leader];
        while shard.step().is_some() {
            prop_assert!(!leaders.contains(&shard.leader), "back after {:?}", leaders);
            prop_assert!(shard.nodes[shard.leader].obstacle.is_none());
            leaders.push(shard.leader);
        }
        let voters = shard.voters();
        for other in voters.others.iter().filter(|other| other.candidacy.obstacle.is_none()) {
            prop_assert!(voters.leader.obstacle.is_none());
            let has_more = voters.received(&other.candidacy).len() > voters.received(&voters.leader).len();
            prop_assert!(!(has_more && other.is_caught_up));
        }
    }

    #[test]
    fn new_connections_do_not_make_a_shard_circle(mut shard in shards(&[Down, New, Old, Silent])) {
        let transfers = std::iter::from_fn(|| shard.step()).take(10).count();
        prop_assert!(transfers <= 3, "{} transfers", transfers);
    }

    #[test]
    fn engine_that_all_nodes_reach_or_none_changes_no_choice(
        shard in shards(&[Down, New, Old, Silent]),
        link in prop::sample::select(vec![Down, Old]),
    ) {
        let mut larger = shard.clone();
        for node in &mut larger.nodes {
            node.streams.extend(candidacy(&[Down, Down, Down, Down, link]).streams);
        }
        prop_assert_eq!(larger.choice(), shard.choice());
    }
}

#[test]
fn connections_decide_before_balance() {
    use TransferCause::{Balance, Connections};
    let check = |links: &[&[Link]], expected: Option<(u64, TransferCause)>| {
        let choice = Shard::with_links(links).choice();
        let choice = choice.map(|transfer| (transfer.to.0, transfer.cause));
        assert_eq!(choice, expected, "{links:?}");
    };
    check(&[&[Old], &[Old], &[Old]], Some((1, Balance)));
    check(&[&[Down], &[Down], &[Down]], Some((1, Balance)));
    check(&[&[Old], &[Down], &[Old]], None);
    check(&[&[Old], &[Silent], &[Old]], None);
    check(&[&[New], &[New], &[New]], None);
    check(&[&[New], &[Down], &[Old]], None);
    check(&[&[Old, Down], &[Down, Old]], None);
    check(&[&[Down], &[New], &[Old]], Some((2, Connections)));
    check(&[&[Silent], &[Silent], &[Old]], Some((2, Connections)));
    check(
        &[&[Old, Down, Down], &[Down, Old, Old]],
        Some((1, Connections)),
    );
}

#[test]
fn elected_leader_with_new_connections_hands_over_at_once() {
    let voters = Shard::with_links(&[&[New], &[New], &[Old]]).voters();
    let expected = Transfer {
        to: NodeId(2),
        cause: TransferCause::Election,
    };
    assert_eq!(voters.choose(LeaderStage::Elected), Some(expected));
}

#[test]
fn leader_misses_a_stream_only_if_it_lacks_an_overdue_batch() {
    for (leader, other, is_missed) in [
        (Silent, Old, true),
        (Silent, Silent, false),
        (Old, Silent, false),
    ] {
        let mut shard = Shard::with_links(&[&[leader], &[other]]);
        assert_eq!(shard.voters().missed_by_leader().count(), 0);
        let connected = shard.nodes[1].streams.get_mut(&stream(0)).unwrap();
        connected.is_overdue = true;
        let missed = shard.voters().missed_by_leader().count();
        assert_eq!(missed == 1, is_missed, "{leader:?}, {other:?}");
    }
}

#[test]
fn better_connections_must_last() {
    let choice = Shard::with_links(&[&[Down], &[Old]]).choice();
    let start = Instant::now();
    let mut tenure = Tenure::begin(1, start);
    let mut due = |choice, seconds: u32| tenure.due(choice, start + seconds * SECOND);
    assert_eq!(due(choice, 0), None);
    assert_eq!(due(None, 4), None);
    assert_eq!(due(choice, 5), None);
    assert_eq!(due(choice, 9), None);
    assert_eq!(due(choice, 10), choice);
}

#[test]
fn engine_that_is_down_does_not_move_its_shard_to_a_voter_that_never_reached_it() {
    let start = Instant::now();
    let next = |tenure: &mut Tenure, leader, preferred, after| {
        let voters = Shard::with_links(&[&[Old, leader], &[Old, preferred]]).voters();
        let transfer = tenure.next_transfer(&voters, start + after);
        transfer.map(|transfer| transfer.cause)
    };
    let during_restart = || {
        let mut tenure = Tenure::begin(1, start);
        assert_eq!(next(&mut tenure, Old, Down, 60 * SECOND), None);
        assert_eq!(next(&mut tenure, Down, Down, 61 * SECOND), None);
        assert_eq!(next(&mut tenure, Down, Down, 300 * SECOND), None);
        tenure
    };
    let balance = Some(TransferCause::Balance);
    let after_repair = next(&mut during_restart(), Old, Old, 301 * SECOND);
    assert_eq!(after_repair, balance);
    let long_after = 60 * SECOND + UNREACHED_RETENTION;
    assert_eq!(next(&mut during_restart(), Down, Down, long_after), balance);
}

#[test]
fn slow_voter_gets_a_shard_only_as_a_last_resort() {
    let mut voters = Shard::with_links(&[&[Down], &[Old], &[Down]]).voters();
    voters.others[0].is_slow = true;
    for stage in [LeaderStage::Elected, LeaderStage::Established] {
        assert_eq!(voters.choose(stage), None);
    }
    voters.leader.obstacle = Some("it is stopping".into());
    let target = |voters: &Voters| voters.choose(LeaderStage::Established).unwrap().to;
    assert_eq!(target(&voters), NodeId(2));
    voters.others.pop();
    assert_eq!(target(&voters), NodeId(1));
}

#[test]
fn voter_that_is_slow_now_and_then_gets_no_shard_for_balance() {
    let mut voters = Shard::with_links(&[&[Old], &[Old], &[Old]]).voters();
    let start = Instant::now();
    let mut tenure = Tenure::begin(1, start);
    let first_transfer = (0..60).find(|second| {
        voters.others[0].is_slow = *second <= 40 && second % 4 == 0;
        let now = start + *second * SECOND;
        tenure.next_transfer(&voters, now).is_some()
    });
    assert_eq!(first_transfer, Some(45));
}
