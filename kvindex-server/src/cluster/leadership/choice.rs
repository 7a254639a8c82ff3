//! Decides whether a shard's leader transfers leadership, and to which voter. All rules are in one
//! pure function, so that they cannot conflict.
//!
//! All voters subscribe to each stream, but only the leader's subscription feeds the index. A voter
//! *receives* a stream if it is connected to the engine, and that connection has not been silent
//! while batches reached other voters. The stream is *settled* there if the connection is also old
//! enough to have delivered all batches that the index still lacks. The first rule that applies
//! decides:
//!
//! | cause | the shard goes to |
//! |---|---|
//! | the leader must not lead | the best voter that may |
//! | the leader was just elected | a voter with more settled streams than the leader |
//! | connections | a voter with more settled streams than the leader receives |
//! | balance | the preferred voter, if each stream that the leader receives, or has recently received, is settled there |
//!
//! A *slow* voter would lose its quorum, so only the first rule can choose one, as a last resort.
//!
//! For example, suppose the leader receives the stream of engine A. It keeps the shard if another
//! voter, even the preferred one, receives only B. It transfers the shard to a voter that receives
//! B and C. Only the first rule can lower the number of received streams, so leadership stabilizes
//! as long as the connections do not change.
//!
//! Three delays keep shards in place. A connection is settled only after 5 s. The other voter must
//! then be better for another 5 s; together, that outlasts the pause between two attempts to
//! reconnect, so an engine's restart moves no shard. A node that has lost a shard for its
//! connections does not get it back for balance for five minutes (`handover.rs`).
//!
//! If no voter reaches all engines of a shard, the other engines stay `suspect` until the network
//! is repaired. Followers could forward their events to the leader instead. But the sequencer would
//! then have to join batches from several connections, and it detects restarts by the connection.
//! ZeroMQ's heartbeats would close a silent connection sooner, but they need an answer from the
//! engine's process, and would not move the shard.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kvindex_core::StreamId;
use kvindex_core::replication::NodeId;
use tokio::time::Instant;

use crate::cluster::peers::messages::{Candidacy, ConnectedStream};
use crate::node::MAX_DELAY;

/// Age from which a voter's connection to an engine has delivered all batches that the index still
/// lacks. It exceeds both the duration of an election and the time that batches are queued on a
/// busy node.
pub(crate) const MIN_CONNECTION_AGE: Duration = Duration::from_secs(5);
/// How long another voter must continuously have better connections before a transfer. Together
/// with [`MIN_CONNECTION_AGE`], this exceeds the maximum reconnect delay, so an engine restart
/// moves no shard.
const MIN_ADVANTAGE: Duration = Duration::from_secs(5);
/// How long the preferred voter must have answered one leader promptly before it gets the shard for
/// load balancing. One fast answer proves little on a congested link.
const MIN_PROMPT_TIME: Duration = Duration::from_secs(5);
/// Minimum time between two balancing transfers that fail. Each costs an election.
const FAILED_BALANCE_COOLDOWN: Duration = Duration::from_secs(60);
/// A balancing transfer is blocked by any stream that the leader receives but that is not settled
/// at the preferred voter. This is how long it stays blocked after the leader stops receiving that
/// stream too. Long enough to cover an engine restart.
const UNREACHED_RETENTION: Duration = Duration::from_secs(10 * 60);

impl ConnectedStream {
    /// Returns the time since the last batch or since the connection was made, whichever is
    /// shorter.
    fn silence(&self) -> Duration {
        self.last_batch
            .map_or(self.age, |(_, age)| age.min(self.age))
    }

    /// Returns true if `other` received a batch long after this connection had fallen silent.
    fn has_missed_batch_seen_by(&self, other: &Self) -> bool {
        other
            .last_batch
            .is_some_and(|(_, age)| age.saturating_add(MAX_DELAY) < self.silence())
    }

    fn last_seq(&self) -> Option<u64> {
        self.last_batch.map(|(seq, _)| seq)
    }
}

/// A voter other than the leader.
#[derive(Debug, Clone)]
pub(super) struct OtherVoter {
    pub(super) node: NodeId,
    pub(super) candidacy: Candidacy,
    /// Whether the voter holds nearly all log entries. During a transfer, the shard accepts no
    /// changes until its next leader holds them all.
    pub(super) is_caught_up: bool,
    /// Whether the voter answered more than a heartbeat interval after the fastest voter. The
    /// measure is relative, so that shards still move if the whole network is slow.
    pub(super) is_slow: bool,
    /// Last entry that the voter is known to hold.
    pub(super) matched: Option<u64>,
}

/// A leader's view of the voters of its shard.
#[derive(Debug, Clone)]
pub(super) struct Voters {
    pub(super) leader: Candidacy,
    /// The other voters that responded when the leader asked for their candidacies.
    pub(super) others: Vec<OtherVoter>,
    /// The voter that leads the shard if the shards are spread evenly.
    pub(super) preferred: Option<NodeId>,
}

/// Reason for a transfer; see the table in the module's header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TransferCause {
    Ineligible,
    Election,
    Connections,
    Balance,
}

/// A transfer of leadership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Transfer {
    pub(super) to: NodeId,
    pub(super) cause: TransferCause,
}

/// A balancing transfer whose target has not become the leader yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingBalance {
    pub(super) to: NodeId,
    pub(super) term: u64,
    pub(super) at: Instant,
}

impl PendingBalance {
    /// Returns true if the leader of `term` must not try again yet. The target has lost its
    /// election, perhaps because it reaches this node but no quorum.
    pub(super) fn blocks_retry(&self, term: u64, now: Instant) -> bool {
        term > self.term && now < self.at + FAILED_BALANCE_COOLDOWN
    }
}

/// Whether a leader already proposes the events of its shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaderStage {
    /// The leader is not proposing events yet. Once it starts, any batches that it did not receive
    /// are lost, unless the engine can replay them.
    Elected,
    Established,
}

impl Voters {
    /// Returns the transfer that the present connections call for; `None` if the leader keeps the
    /// shard. O(streams × voters²).
    pub(super) fn choose(&self, stage: LeaderStage) -> Option<Transfer> {
        let mut eligible = self
            .others
            .iter()
            .filter(|voter| voter.candidacy.obstacle.is_none());
        let best = eligible.clone().max_by_key(|voter| {
            let settled = self.settled(&voter.candidacy).len();
            let is_preferred = Some(voter.node) == self.preferred;
            (
                voter.is_caught_up,
                !voter.is_slow,
                settled,
                voter.matched,
                is_preferred,
            )
        })?;
        let to_best = |cause| Transfer {
            to: best.node,
            cause,
        };
        if self.leader.obstacle.is_some() {
            return Some(to_best(TransferCause::Ineligible));
        }
        if !best.is_caught_up || best.is_slow {
            return None;
        }
        let most_settled = self.settled(&best.candidacy).len();
        if stage == LeaderStage::Elected {
            let is_better = most_settled > self.settled(&self.leader).len();
            return is_better.then(|| to_best(TransferCause::Election));
        }
        let received = self.received(&self.leader);
        if most_settled > received.len() {
            return Some(to_best(TransferCause::Connections));
        }
        let preferred = eligible.find(|voter| Some(voter.node) == self.preferred)?;
        let loses_nothing = preferred.is_caught_up
            && !preferred.is_slow
            && !preferred.candidacy.has_yielded
            && self.settled(&preferred.candidacy).is_superset(&received);
        loses_nothing.then_some(Transfer {
            to: preferred.node,
            cause: TransferCause::Balance,
        })
    }

    /// Returns the streams for which another voter holds an overdue batch that the leader did not
    /// receive. The leader cannot detect this alone, because a connection that drops every batch
    /// looks like an idle engine.
    pub(super) fn missed_by_leader(&self) -> impl Iterator<Item = &StreamId> {
        let streams = self.leader.streams.iter();
        let missed = streams.filter(|(stream, own)| {
            let has_other_batch =
                |other: &ConnectedStream| other.is_overdue && other.last_seq() != own.last_seq();
            own.silence() > MAX_DELAY && self.connections_to(stream).any(has_other_batch)
        });
        missed.map(|(stream, _)| stream)
    }

    /// Returns the preferred voter, unless it is the leader or has not answered.
    fn preferred_voter(&self) -> Option<&OtherVoter> {
        let mut others = self.others.iter();
        others.find(|voter| Some(voter.node) == self.preferred)
    }

    /// Returns the connections of all voters to a stream's engine.
    fn connections_to(&self, stream: &StreamId) -> impl Iterator<Item = &ConnectedStream> {
        let others = self.others.iter().map(|voter| &voter.candidacy);
        others
            .chain([&self.leader])
            .filter_map(move |candidacy| candidacy.streams.get(stream))
    }

    fn received<'a>(&self, candidacy: &'a Candidacy) -> BTreeSet<&'a StreamId> {
        let mut received = BTreeSet::new();
        for (stream, own) in &candidacy.streams {
            let mut connections = self.connections_to(stream);
            if !connections.any(|other| own.has_missed_batch_seen_by(other)) {
                received.insert(stream);
            }
        }
        received
    }

    fn settled<'a>(&self, candidacy: &'a Candidacy) -> BTreeSet<&'a StreamId> {
        let mut streams = self.received(candidacy);
        streams.retain(|stream| candidacy.streams[*stream].age >= MIN_CONNECTION_AGE);
        streams
    }
}

/// One term of a leader. Delays the transfers that are not urgent.
#[derive(Debug)]
pub(super) struct Tenure {
    pub(super) term: u64,
    /// Start of the term, or the last time since at which the preferred voter was slow or silent.
    prompt_since: Instant,
    /// Start of the current period in which another voter has better connections.
    outdone_since: Option<Instant>,
    /// The streams that are not settled at the preferred voter, and when the leader last received
    /// each.
    unreached: BTreeMap<StreamId, Instant>,
}

impl Tenure {
    pub(super) fn begin(term: u64, now: Instant) -> Self {
        Self {
            term,
            prompt_since: now,
            outdone_since: None,
            unreached: BTreeMap::new(),
        }
    }

    /// Records the voters' current engine connections, and returns the transfer that is due.
    pub(super) fn next_transfer(&mut self, voters: &Voters, now: Instant) -> Option<Transfer> {
        self.record_unreached(voters, now);
        if voters.preferred_voter().is_none_or(|voter| voter.is_slow) {
            self.prompt_since = now;
        }
        self.due(voters.choose(LeaderStage::Established), now)
    }

    fn record_unreached(&mut self, voters: &Voters, now: Instant) {
        let Some(preferred) = voters.preferred_voter() else {
            return;
        };
        let settled = voters.settled(&preferred.candidacy);
        for stream in voters.received(&voters.leader).difference(&settled) {
            self.unreached.insert(StreamId::clone(stream), now);
        }
        self.unreached.retain(|stream, received_at| {
            !settled.contains(stream) && now - *received_at < UNREACHED_RETENTION
        });
    }

    /// Records the latest result of `Voters::choose`, and returns that transfer if it is due.
    fn due(&mut self, choice: Option<Transfer>, now: Instant) -> Option<Transfer> {
        let outdone_since = self.outdone_since.take().unwrap_or(now);
        let transfer = choice?;
        let is_due = match transfer.cause {
            TransferCause::Ineligible | TransferCause::Election => true,
            TransferCause::Connections => {
                self.outdone_since = Some(outdone_since);
                now - outdone_since >= MIN_ADVANTAGE
            }
            TransferCause::Balance => {
                now - self.prompt_since >= MIN_PROMPT_TIME && self.unreached.is_empty()
            }
        };
        is_due.then_some(transfer)
    }
}

#[cfg(test)]
#[path = "choice_test.rs"]
mod tests;
