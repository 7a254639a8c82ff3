//! Trust stamps: how reliable an answer about one stream is. Three scales answer three questions:
//!
//! | scale | known to | question |
//! |---|---|---|
//! | [`Coverage`] | the index | Did it lose batches or blocks *before* its last applied batch? |
//! | [`SyncPhase`](kvindex_ingest::SyncPhase) | ingest | Are there batches *after* that one, or may the engine have restarted? |
//! | [`TrustState`] | the node | In which direction may a match be wrong? |
//!
//! The trust state follows from the other two and from the connection. The first row that applies decides:
//!
//! | condition | trust state |
//! |---|---|
//! | the stream's task is halted | `Suspect` |
//! | the shard's digest differs from other nodes | `Suspect` |
//! | no batch was applied | `Pending` |
//! | the node has no file descriptors for the stream | `Suspect` |
//! | the engine's version is not supported | `Suspect` |
//! | the node is cut off from the shard's leader | `Suspect` |
//! | coverage is `Suspect`, or the engine's messages have the wrong frames | `Suspect` |
//! | the engine is disconnected, or several engines are connected | `Suspect` |
//! | the phase is `Unverified` | `Suspect` |
//! | a pushed batch was refused because an earlier one is missing | `Suspect`, until the stream goes on |
//! | a batch has waited for more than [`MAX_DELAY`](super::MAX_DELAY): here, in the log or on another node | `Suspect` |
//! | *behind*: the phase is `CatchingUp`, or a received batch is not applied | `Rebuilding`, until it is applied |
//! | *incomplete*: coverage is `Incomplete` | `Rebuilding`, until the engine restarts or clears its cache |
//! | otherwise | `Live` |

use kvindex_core::ids::Generation;
use kvindex_core::state::StreamStamp;
use kvindex_core::{BatchSeq, Coverage};
use kvindex_proto::v1;

use kvindex_ingest::internal::HashCheck;
use kvindex_ingest::{Warning, Warnings};

use super::delays::{Delay, PushGap};

/// Reliability of an answer about one stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum TrustState {
    /// Every batch of this generation is applied and the engine is connected.
    Live,
    /// The answer may be too high or too low.
    Suspect,
    /// The answer may be too low. The API has this one name for two cases, which [`Trust::reason`] tells apart.
    ///
    /// A stream that is *behind* catches up by itself. Its answers may lack the removals of the last 3 s, as those of a
    /// live stream may lack the latest ones. With older batches waiting, it is suspect.
    ///
    /// An *incomplete* stream has lost batches, or blocks to the memory cap. Its answers are never too high, but nothing
    /// rebuilds it: a lost block returns only if the engine announces it again.
    Rebuilding,
    /// No batch has been applied yet.
    Pending,
}

/// The number of streams in each [`TrustState`], by its position.
pub(crate) type TrustCounts = [u64; <TrustState as strum::VariantArray>::VARIANTS.len()];

impl TrustState {
    /// Counts the streams in each state.
    pub(crate) fn count(states: impl Iterator<Item = Self>) -> TrustCounts {
        let mut counts = TrustCounts::default();
        for state in states {
            counts[state as usize] += 1;
        }
        counts
    }

    /// Returns the name of the state, as in the API.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

impl From<TrustState> for v1::TrustState {
    fn from(state: TrustState) -> Self {
        match state {
            TrustState::Live => Self::Live,
            TrustState::Suspect => Self::Suspect,
            TrustState::Rebuilding => Self::Rebuilding,
            TrustState::Pending => Self::Pending,
        }
    }
}

/// Reliability of an answer about one stream, with the reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trust {
    /// Reliability of the answer.
    pub state: TrustState,
    /// Generation of the engine's cache.
    pub generation: Generation,
    /// Last applied batch; `None` before the first.
    pub applied: Option<BatchSeq>,
    /// Age in milliseconds of the oldest batch that exists and is not applied yet; 0 if there is none.
    pub lag_ms: u64,
    /// Why the state is not live, or a warning although it is; otherwise empty.
    pub reason: &'static str,
    /// Whether the stream's worker is drained.
    pub drained: bool,
}

/// State of a stream in ingest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StreamHealth {
    /// The subscription is connected.
    pub connected: bool,
    /// The engine is known to be in the generation that the index holds: it has sent an event or a reply since the
    /// connection was made. On a follower it is enough that the log contained events of the engine while this node was
    /// connected to the engine and in contact with its cluster.
    pub generation_confirmed: bool,
    /// Some batches exist that are not applied yet: received and queued, or being replayed.
    pub behind: bool,
    /// Age in milliseconds of the oldest of them; 0 if there are none.
    pub lag_ms: u64,
    /// Where batches of the stream have waited for too long, if anywhere.
    pub(super) delay: Option<Delay>,
    /// The last gap in the batches of a pushed stream.
    pub(super) push_gap: Option<PushGap>,
    /// kvindex binds the endpoint of the stream, and the engine connects to it.
    pub binds: bool,
    /// Several engines publish into this stream, so its events describe several caches.
    pub multiple_publishers: bool,
    /// Problems found in the engine's messages.
    pub warnings: Warnings,
    /// Result of comparing the engine's hashes with its hash profile.
    pub hash_check: HashCheck,
    /// Events of the stream are not being applied: its task has failed, or has not run for 3 s.
    pub halted: bool,
    /// This node belongs to a cluster, but has no recent contact with a leader of the stream's shard.
    pub cut_off: bool,
    /// This node's digest of the stream's shard differs from a voter's, and no majority confirms it.
    pub diverged: bool,
    /// This node does not subscribe to the stream, because it has too few file descriptors.
    pub lacks_descriptors: bool,
    /// After its registration, the engine has told a version that the index does not support.
    pub unsupported_engine: bool,
    /// The stream's worker is drained. This does not affect its events.
    pub drained: bool,
}

impl StreamHealth {
    /// State of a stream whose events are pushed: each call returns after its batch is applied.
    pub const PUSHED: Self = Self {
        connected: true,
        generation_confirmed: true,
        behind: false,
        lag_ms: 0,
        delay: None,
        push_gap: None,
        binds: false,
        multiple_publishers: false,
        warnings: Warnings::NONE,
        hash_check: HashCheck::Unchecked,
        halted: false,
        cut_off: false,
        diverged: false,
        lacks_descriptors: false,
        unsupported_engine: false,
        drained: false,
    };
}

impl Trust {
    /// Returns the trust stamp of a stream.
    #[must_use]
    pub fn evaluate(stamp: &StreamStamp, health: StreamHealth) -> Self {
        let (state, reason) = state_and_reason(stamp, health);
        Self {
            state,
            generation: stamp.generation,
            applied: stamp.applied,
            lag_ms: health.lag_ms,
            reason,
            drained: health.drained,
        }
    }
}

/// The worst condition decides: first those with answers too high or too low, then those with answers too low.
fn state_and_reason(stamp: &StreamStamp, health: StreamHealth) -> (TrustState, &'static str) {
    let warns = |warning| health.warnings.has(warning);
    if health.halted {
        return (
            TrustState::Suspect,
            "the engine's events are not being applied: its task has failed, or has not run for 3 s",
        );
    }
    if health.diverged {
        return (
            TrustState::Suspect,
            "this node's digest of the shard differs from other nodes; the nodes repair this by copying the shard",
        );
    }
    if health.lacks_descriptors {
        let state = match stamp.applied {
            Some(_) => TrustState::Suspect,
            None => TrustState::Pending,
        };
        return (state, LACKS_DESCRIPTORS);
    }
    if stamp.applied.is_none() {
        let reason = match (health.connected, health.behind) {
            (false, _) if health.binds => {
                "the engine has not connected to the endpoint that kvindex binds for it"
            }
            (false, _) => "not connected to the engine yet",
            (true, _) if warns(Warning::Framing) => {
                "connected, but the engine's messages cannot be read"
            }
            (true, true) => "the engine's first batches are being fetched",
            (true, false) => "connected, but the engine has announced nothing yet",
        };
        return (TrustState::Pending, reason);
    }
    if health.unsupported_engine {
        return (
            TrustState::Suspect,
            "the engine is too old; `kvindex doctor` names the oldest supported version",
        );
    }
    if health.cut_off {
        return (
            TrustState::Suspect,
            "this node is cut off from its cluster, or its shard has no leader",
        );
    }
    if stamp.coverage == Coverage::Suspect && !warns(Warning::Unreadable) {
        return (
            TrustState::Suspect,
            "events are missing and older blocks were kept",
        );
    }
    if stamp.coverage == Coverage::Suspect || health.connected && warns(Warning::Framing) {
        return (TrustState::Suspect, UNREADABLE);
    }
    if !health.connected {
        return (TrustState::Suspect, "the engine is disconnected");
    }
    if health.multiple_publishers {
        return (
            TrustState::Suspect,
            "several engines connect to this stream's endpoint",
        );
    }
    if !health.generation_confirmed {
        return (
            TrustState::Suspect,
            "the engine has sent nothing since it was connected: it may have restarted",
        );
    }
    if health.push_gap.is_some_and(|gap| gap.is_open(stamp)) {
        return (
            TrustState::Suspect,
            "a pushed batch is missing: send it again, or begin a new generation",
        );
    }
    if let Some(delay) = health.delay {
        return (TrustState::Suspect, delay_reason(delay));
    }
    if health.behind {
        return (TrustState::Rebuilding, BEHIND);
    }
    if stamp.coverage == Coverage::Complete {
        return (TrustState::Live, live_warning(health).unwrap_or_default());
    }
    (TrustState::Rebuilding, incomplete_reason(health))
}

fn delay_reason(delay: Delay) -> &'static str {
    match delay {
        Delay::Ingest => {
            "batches have waited for more than 3 s: the shard's leader is slow or does not receive them, or a replay \
             is running"
        }
        Delay::Log => {
            "the shard's log entries have waited for more than 3 s: a disk is slow, or this node is overloaded"
        }
        Delay::OtherNodes => {
            "other nodes have received batches that did not reach this node: check its network path to the engine"
        }
    }
}

/// Returns why the index lacks blocks of a stream that is not behind.
fn incomplete_reason(health: StreamHealth) -> &'static str {
    if health.warnings.has(Warning::SeveralRanks) {
        SEVERAL_RANKS
    } else if health.warnings.has(Warning::Unreadable) {
        UNREADABLE
    } else if health.hash_check == HashCheck::Differs {
        "earlier batches are unknown, or blocks were evicted or cleared, so blocks may be missing until the engine \
         restarts or clears its cache; and the engine's hashes do not match its hash_profile: queries by hashes \
         computed with it find nothing"
    } else {
        "earlier batches are unknown, or blocks were evicted or cleared, so blocks may be missing until the engine \
         restarts or clears its cache"
    }
}

const LACKS_DESCRIPTORS: &str = "this node has too few file descriptors to follow the stream";
const BEHIND: &str = "some batches are not applied yet";
const UNREADABLE: &str = "some of the engine's messages could not be read";
const SEVERAL_RANKS: &str = "several data-parallel ranks publish on this port, and this stream follows one of them: \
                             add a stream for each of the others";

/// Returns a warning about a stream whose answers are correct.
fn live_warning(health: StreamHealth) -> Option<&'static str> {
    let warnings = [
        (health.warnings.has(Warning::SeveralRanks), SEVERAL_RANKS),
        // The answer is correct for the engine that publishes there, but that may not be the intended rank.
        (
            health.warnings.has(Warning::AnotherRank),
            "the engine's batches name another data-parallel rank: check the port",
        ),
        (
            health.warnings.has(Warning::UnknownEvents),
            "the engine sends events of an unknown type, or not about KV blocks: check the port",
        ),
        // Queries by tokens are correct. Queries by hashes that were computed with the profile never match.
        (
            health.hash_check == HashCheck::Differs,
            "the engine's hashes do not match its hash_profile: queries by hashes computed with it find nothing",
        ),
    ];
    warnings
        .into_iter()
        .find_map(|(is_true, reason)| is_true.then_some(reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worst_condition_determines_the_state() {
        use Coverage::{Complete, Incomplete, Suspect};
        for (applied, coverage, connected, behind, state) in [
            (None, Complete, true, false, TrustState::Pending),
            (None, Complete, false, false, TrustState::Pending),
            (Some(3), Complete, true, false, TrustState::Live),
            (Some(3), Complete, true, true, TrustState::Rebuilding),
            (Some(3), Complete, false, false, TrustState::Suspect),
            (Some(3), Incomplete, true, false, TrustState::Rebuilding),
            (Some(3), Incomplete, false, true, TrustState::Suspect),
            (Some(3), Suspect, true, false, TrustState::Suspect),
        ] {
            let stamp = StreamStamp::default()
                .with_applied(applied.map(BatchSeq))
                .with_coverage(coverage);
            let health = StreamHealth {
                connected,
                behind,
                ..StreamHealth::PUSHED
            };
            let case = format!("{applied:?} {coverage:?} {connected} {behind}");
            assert_eq!(Trust::evaluate(&stamp, health).state, state, "{case}");
        }
    }

    #[test]
    fn reason_tells_a_stream_that_is_behind_from_an_incomplete_one() {
        let incomplete = StreamStamp::default()
            .with_applied(Some(BatchSeq(3)))
            .with_coverage(Coverage::Incomplete);
        let behind = StreamHealth {
            behind: true,
            ..StreamHealth::PUSHED
        };
        let reason = |health| Trust::evaluate(&incomplete, health).reason;
        assert!(reason(behind).contains("not applied yet"));
        assert!(reason(StreamHealth::PUSHED).contains("until the engine restarts"));
    }

    #[test]
    fn stream_with_delayed_batches_is_suspect_at_any_coverage() {
        for delay in [Delay::Ingest, Delay::Log, Delay::OtherNodes] {
            for coverage in [Coverage::Complete, Coverage::Incomplete] {
                let stamp = StreamStamp::default()
                    .with_applied(Some(BatchSeq(3)))
                    .with_coverage(coverage);
                let health = StreamHealth {
                    behind: delay == Delay::Ingest,
                    delay: Some(delay),
                    ..StreamHealth::PUSHED
                };
                assert_eq!(Trust::evaluate(&stamp, health).state, TrustState::Suspect);
            }
        }
    }

    #[test]
    fn restored_stream_is_suspect_until_the_engine_sends_events() {
        let restored = StreamStamp::default().with_applied(Some(BatchSeq(3)));
        let link = StreamHealth {
            connected: true,
            ..StreamHealth::default()
        };
        assert_eq!(Trust::evaluate(&restored, link).state, TrustState::Suspect);
    }

    #[test]
    fn stream_whose_task_does_not_run_is_suspect() {
        let live = StreamStamp::default().with_applied(Some(BatchSeq(3)));
        let halted = StreamHealth {
            halted: true,
            ..StreamHealth::PUSHED
        };
        assert_eq!(Trust::evaluate(&live, halted).state, TrustState::Suspect);
    }

    #[test]
    fn endpoint_and_rank_mistakes_are_reported() {
        let live = StreamStamp::default().with_applied(Some(BatchSeq(0)));
        let crowded = Trust::evaluate(
            &live,
            StreamHealth {
                multiple_publishers: true,
                ..StreamHealth::PUSHED
            },
        );
        assert_eq!(crowded.state, TrustState::Suspect);
        for ranks in [Warning::AnotherRank, Warning::SeveralRanks] {
            let other = Trust::evaluate(
                &live,
                StreamHealth {
                    warnings: ranks.into(),
                    ..StreamHealth::PUSHED
                },
            );
            assert_eq!(
                (other.state, other.reason.contains("rank")),
                (TrustState::Live, true)
            );
        }
    }

    #[test]
    fn unreadable_messages_are_reported_as_the_reason() {
        let state = |applied: Option<u64>, coverage, warning: Warning| {
            let stamp = StreamStamp::default()
                .with_applied(applied.map(BatchSeq))
                .with_coverage(coverage);
            let trust = Trust::evaluate(
                &stamp,
                StreamHealth {
                    warnings: warning.into(),
                    ..StreamHealth::PUSHED
                },
            );
            assert!(
                trust.reason.contains("messages c") && trust.reason.contains("be read"),
                "{trust:?}"
            );
            trust.state
        };
        assert_eq!(
            state(None, Coverage::Complete, Warning::Framing),
            TrustState::Pending
        );
        assert_eq!(
            state(Some(0), Coverage::Complete, Warning::Framing),
            TrustState::Suspect
        );
        // An unreadable event may have been a removal. After an unreadable batch, the stream was purged.
        assert_eq!(
            state(Some(0), Coverage::Suspect, Warning::Unreadable),
            TrustState::Suspect
        );
        assert_eq!(
            state(Some(0), Coverage::Incomplete, Warning::Unreadable),
            TrustState::Rebuilding
        );
    }

    #[test]
    fn hash_mismatch_is_reported_at_any_coverage() {
        let link = StreamHealth {
            hash_check: HashCheck::Differs,
            ..StreamHealth::PUSHED
        };
        for (coverage, state) in [
            (Coverage::Complete, TrustState::Live),
            (Coverage::Incomplete, TrustState::Rebuilding),
        ] {
            let stamp = StreamStamp::default()
                .with_applied(Some(BatchSeq(0)))
                .with_coverage(coverage);
            let trust = Trust::evaluate(&stamp, link);
            assert_eq!(
                (trust.state, trust.reason.contains("hash_profile")),
                (state, true)
            );
            let matching = StreamHealth {
                hash_check: HashCheck::Matches,
                ..StreamHealth::PUSHED
            };
            assert!(
                !Trust::evaluate(&stamp, matching)
                    .reason
                    .contains("hash_profile")
            );
        }
    }

    #[test]
    fn only_the_live_state_has_no_reason() {
        let live = StreamStamp::default().with_applied(Some(BatchSeq(0)));
        assert_eq!(Trust::evaluate(&live, StreamHealth::PUSHED).reason, "");
        assert_ne!(
            Trust::evaluate(&StreamStamp::default(), StreamHealth::PUSHED).reason,
            ""
        );
    }
}
