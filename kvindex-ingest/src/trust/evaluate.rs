//! The rules that give a stream its trust state. A *match* is the cached prefix that a query
//! reports for the stream. Three scales answer three questions:
//!
//! | scale | known to | question |
//! |---|---|---|
//! | [`Coverage`] | the index | Did it lose batches or blocks *before* its last applied batch? |
//! | [`SyncPhase`] | the stream's task | Are there batches *after* that one, or may the engine have restarted? |
//! | [`TrustState`] | this module | In which direction may a match be wrong? |
//!
//! The trust state follows from the coverage, the sync phase and the connection. The first row that
//! applies decides. The rows that begin with "node" are the [`NodeConditions`], which occur only in
//! a kvindex server, never in a program that embeds this crate.
//!
//! | condition | trust state |
//! |---|---|
//! | the stream's task is halted | `Suspect` |
//! | node: the shard's digest differs from other nodes | `Suspect` |
//! | no batch was applied | `Pending` |
//! | node: no file descriptors for the stream | `Suspect` |
//! | node: the engine's version is not supported | `Suspect` |
//! | node: cut off from the shard's leader, or not caught up after a freeze | `Suspect` |
//! | coverage is `Suspect`, or the engine's messages have the wrong frames | `Suspect` |
//! | the engine is disconnected, or several engines are connected | `Suspect` |
//! | node: the engine's address no longer accepts connections, and no batch has come since | `Suspect` |
//! | the phase is `Unverified`, or the match is from an earlier generation | `Suspect` |
//! | node: a pushed batch was refused because an earlier one is missing | `Suspect`, until the stream goes on |
//! | a batch has waited for more than [`MAX_DELAY`] | `Suspect` |
//! | node: a batch has waited as long in the log, or on another node | `Suspect` |
//! | *behind*: the phase is `CatchingUp` or was so for the match, or a batch has waited for more than a second | `Partial`, until it is applied |
//! | the index has refused blocks, or most blocks on the device have no position | `Partial` |
//! | *incomplete*: coverage is `Incomplete` | `Partial`, until the engine sends a snapshot or restarts |
//! | otherwise | `Live` |
//!
//! # On a follower
//!
//! The same rules apply on a node that does not lead the stream, with that node's own connection to
//! the engine. A batch waits there until the log has delivered it, also if it was dropped from a
//! full backlog. A former leader with uncommitted batches is behind until the index has them, or a
//! replay shows that nothing is missing.
//!
//! Whenever a node connects to an engine, it needs proof that the index still describes the running
//! process. Any one of these verifies the generation, until that connection ends:
//!
//! 1. The engine has published on this connection.
//! 2. The engine has replayed the index's last batch, with the same number and digest, and nothing
//!    after it. Or its cursor names that batch. A follower asks for both at once, and applies
//!    nothing from the replies.
//! 3. The log has delivered a batch after the node had been connected, caught up and not cut off
//!    for 8 s. This proof is wrong in one case: an engine without a replay socket restarts while
//!    its batches are held back across a change of leaders.
//! 4. The node has led the stream until now, and it was live and verified.
//!
//! A new leader accepts only the first two proofs. So without a replay socket, its stream is
//! suspect until the engine publishes, even if it was live on that node before.
//!
//! # Inlining
//!
//! These functions are `#[inline]` because a node evaluates every stream of a model for some
//! queries.

use std::time::Duration;

use kvindex_core::ids::Generation;
use kvindex_core::state::StreamStamp;
use kvindex_core::{BatchSeq, Coverage};

use super::{Trust, TrustReason, TrustState};
use crate::profile_check::HashCheck;
use crate::sequencer::SyncPhase;
use crate::status::StreamStatus;
use crate::warnings::{Warning, Warnings};

/// Maximum time that a batch may wait before its stream becomes suspect. A leader change takes less
/// time.
pub const MAX_DELAY: Duration = Duration::from_secs(3);

/// Maximum time that a batch may wait while its stream is live. A busy, healthy stream nearly
/// always has a batch in flight.
const MAX_LIVE_DELAY: Duration = Duration::from_secs(1);

/// How a stream's events reach the index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventSource {
    /// Ingest follows the stream, which has this status.
    Followed(StreamStatus),
    /// The stream needs a subscription, and has none.
    NotFollowed,
    /// Events are pushed through API calls, each of which returns after its batch is applied.
    Pushed,
}

/// The status of a subscription that has never connected.
const NOT_FOLLOWED: StreamStatus = StreamStatus {
    led: false,
    phase: SyncPhase::Unverified,
    connected: false,
    binds: false,
    publishers: 0,
    warnings: Warnings::NONE,
    halted: false,
    hash_check: HashCheck::Unchecked,
    behind: None,
    silent_for: Duration::ZERO,
    generation: Generation(0),
    next: BatchSeq(0),
    caught_up_at: BatchSeq(0),
    received: 0,
    gaps: 0,
};

/// The status of a stream that is always connected and up to date.
pub(super) const UP_TO_DATE: StreamStatus = StreamStatus {
    phase: SyncPhase::CaughtUp,
    connected: true,
    publishers: 1,
    ..NOT_FOLLOWED
};

impl EventSource {
    /// Returns the stream's status. For a stream without a subscription, returns a fixed status
    /// that is equivalent for trust evaluation.
    #[inline]
    #[must_use]
    pub fn status(&self) -> &StreamStatus {
        match self {
            Self::Followed(status) => status,
            Self::NotFollowed => &NOT_FOLLOWED,
            Self::Pushed => &UP_TO_DATE,
        }
    }
}

/// Where batches have waited for more than [`MAX_DELAY`], outside of the stream's own task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterDelay {
    /// The batches are waiting in the log of the stream's shard.
    Log,
    /// The batches are waiting on other nodes, because they have not reached the shard's leader.
    OtherNodes,
}

/// Conditions that affect a stream's trust and are known only to a node. The default value does not
/// lower the trust.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NodeConditions {
    /// The node belongs to a cluster, but has no recent contact with a leader of the stream's
    /// shard.
    pub cut_off: bool,
    /// This node's replica of the stream's shard has a different digest (hash of its contents) than
    /// a Raft voter's replica, and no majority confirms this node's digest.
    pub diverged: bool,
    /// The node does not subscribe to the stream, because it has too few file descriptors.
    pub lacks_descriptors: bool,
    /// The engine reported an unsupported version after it was registered.
    pub unsupported_engine: bool,
    /// The time for which the engine's address has accepted no connection, if it answered before.
    pub unreachable_for: Option<Duration>,
    /// A pushed batch was refused because an earlier one is missing, and the stream has not
    /// advanced since.
    pub lacks_pushed_batch: bool,
    /// Where batches of the stream have waited for too long, if anywhere.
    pub delay: Option<ClusterDelay>,
    /// The engine reports hits from a tier that sends no events. The match is still right for the
    /// device, so only [`Trust::shows_evictions`] changes.
    pub has_unseen_tier: bool,
}

/// Returns the trust of a stream whose state in the index is `stamp`. O(1), without allocation.
#[inline]
#[must_use]
pub fn evaluate_trust(stamp: &StreamStamp, source: &EventSource, node: NodeConditions) -> Trust {
    let status = source.status();
    let (state, reason) = state_and_reason(stamp, status, node);
    Trust {
        state,
        reason,
        generation: stamp.generation,
        applied: stamp.applied,
        lag: status.behind.unwrap_or_default(),
        shows_evictions: !node.has_unseen_tier && shows_evictions(stamp, state, reason),
    }
}

/// Returns true if the index has all blocks that are in use, up to the last second.
#[inline]
fn shows_evictions(stamp: &StreamStamp, state: TrustState, reason: Option<TrustReason>) -> bool {
    use TrustReason::{Behind, MostlyUnplaced, RefusedBlocks};
    match (state, reason) {
        (TrustState::Live, _) => true,
        (TrustState::Suspect | TrustState::Pending, _)
        | (TrustState::Partial, Some(Behind | RefusedBlocks | MostlyUnplaced)) => false,
        (TrustState::Partial, _) => !stamp.has_hidden_blocks,
    }
}

/// Returns the state and reason for the worst condition that applies. Conditions that can make a
/// match too long take precedence over those that can only make it too short.
#[inline]
fn state_and_reason(
    stamp: &StreamStamp,
    status: &StreamStatus,
    node: NodeConditions,
) -> (TrustState, Option<TrustReason>) {
    if status.halted {
        return (TrustState::Suspect, Some(TrustReason::Halted));
    }
    if node.diverged {
        return (TrustState::Suspect, Some(TrustReason::Diverged));
    }
    if stamp.applied.is_none() {
        return (TrustState::Pending, Some(pending_reason(status, node)));
    }
    if let Some(reason) = suspect_reason(stamp, status, node) {
        return (TrustState::Suspect, Some(reason));
    }
    if is_behind(status) || precedes_catching_up(stamp, status) {
        return (TrustState::Partial, Some(TrustReason::Behind));
    }
    if stamp.has_refused_blocks {
        return (TrustState::Partial, Some(TrustReason::RefusedBlocks));
    }
    if stamp.is_mostly_unplaced {
        return (TrustState::Partial, Some(TrustReason::MostlyUnplaced));
    }
    if stamp.coverage != Coverage::Complete {
        return (TrustState::Partial, Some(incomplete_reason(status)));
    }
    (TrustState::Live, live_warning(status))
}

/// Returns true if batches are being replayed, or a received batch is overdue.
#[inline]
fn is_behind(status: &StreamStatus) -> bool {
    status.phase == SyncPhase::CatchingUp || status.behind.is_some_and(|lag| lag > MAX_LIVE_DELAY)
}

/// Returns true if the match was computed while the stream was still catching up. The status is
/// read after the match, so its phase may already be `CaughtUp`.
#[inline]
fn precedes_catching_up(stamp: &StreamStamp, status: &StreamStatus) -> bool {
    let lacks_batches = |applied: BatchSeq| applied.0.saturating_add(1) < status.caught_up_at.0;
    status.led && status.generation == stamp.generation && stamp.applied.is_some_and(lacks_batches)
}

/// Returns why no batch of a stream was applied.
#[inline]
fn pending_reason(status: &StreamStatus, node: NodeConditions) -> TrustReason {
    if node.lacks_descriptors {
        TrustReason::LacksDescriptors
    } else if !status.connected && status.binds {
        TrustReason::EngineHasNotConnected
    } else if !status.connected {
        TrustReason::NotConnected
    } else if status.warnings.has(Warning::Framing) {
        TrustReason::NoReadableMessage
    } else if status.phase == SyncPhase::CatchingUp || status.behind.is_some() {
        TrustReason::FetchingFirstBatches
    } else {
        TrustReason::NothingAnnounced
    }
}

/// Returns why the matches of a stream with applied batches may be too long; `None` if they cannot
/// be.
#[inline]
fn suspect_reason(
    stamp: &StreamStamp,
    status: &StreamStatus,
    node: NodeConditions,
) -> Option<TrustReason> {
    let kept_blocks = stamp.coverage == Coverage::Suspect;
    let has_wrong_frames = status.connected && status.warnings.has(Warning::Framing);
    // A status is published after its events are applied, and each engine restart raises the
    // generation. So if the match has a lower generation than the status, it was computed before
    // the restart was applied.
    let is_outdated = status.led && status.generation > stamp.generation;
    let reason = if node.lacks_descriptors {
        TrustReason::LacksDescriptors
    } else if node.unsupported_engine {
        TrustReason::UnsupportedEngine
    } else if node.cut_off {
        TrustReason::CutOff
    } else if kept_blocks && !status.warnings.has(Warning::Unreadable) {
        TrustReason::KeptAfterGap
    } else if kept_blocks || has_wrong_frames {
        TrustReason::UnreadableMessages
    } else if !status.connected {
        TrustReason::Disconnected
    } else if node
        .unreachable_for
        .is_some_and(|time| status.silent_for > time)
    {
        TrustReason::Vanished
    } else if status.publishers > 1 {
        TrustReason::SeveralPublishers
    } else if status.phase == SyncPhase::Unverified {
        TrustReason::MayHaveRestarted
    } else if is_outdated {
        TrustReason::RestartedSinceMatch
    } else if node.lacks_pushed_batch {
        TrustReason::PushedBatchMissing
    } else if status.behind.is_some_and(|lag| lag > MAX_DELAY) {
        TrustReason::Delayed
    } else {
        match node.delay? {
            ClusterDelay::Log => TrustReason::DelayedInLog,
            ClusterDelay::OtherNodes => TrustReason::ReceivedOnlyByOtherNodes,
        }
    };
    Some(reason)
}

/// Returns why the index lacks blocks of a stream that is not behind.
#[inline]
fn incomplete_reason(status: &StreamStatus) -> TrustReason {
    if status.warnings.has(Warning::SeveralRanks) {
        TrustReason::SeveralRanks
    } else if status.warnings.has(Warning::Unreadable) {
        TrustReason::UnreadableMessages
    } else if status.hash_check == HashCheck::Differs {
        TrustReason::IncompleteAndHashesDiffer
    } else {
        TrustReason::Incomplete
    }
}

/// Returns a warning about a stream whose matches are correct.
#[inline]
fn live_warning(status: &StreamStatus) -> Option<TrustReason> {
    if status.warnings.has(Warning::SeveralRanks) {
        Some(TrustReason::SeveralRanks)
    } else if status.warnings.has(Warning::AnotherRank) {
        Some(TrustReason::AnotherRank)
    } else if status.warnings.has(Warning::UnknownEvents) {
        Some(TrustReason::UnknownEvents)
    } else if status.hash_check == HashCheck::Differs {
        Some(TrustReason::HashesDiffer)
    } else {
        None
    }
}
