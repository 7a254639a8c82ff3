//! The node's inputs to the trust state of a stream, which says how reliable its matches are:
//! cluster state, pushed streams, file descriptors and drains. The rules are in `kvindex-ingest`,
//! so they also apply to programs that embed that crate.

use kvindex_core::Doubt;
use kvindex_core::query::Doubts;
use kvindex_core::state::StreamStamp;
use kvindex_ingest::internal::{
    EventSource, HashCheck, NodeConditions, evaluate_trust, stream_hash_check,
};
use kvindex_ingest::{Trust, TrustState};
use kvindex_proto::v1;

use super::delays::PushGap;

/// The number of streams in each [`TrustState`], indexed by discriminant.
pub(crate) type TrustCounts = [u64; TrustState::ALL.len()];

/// Counts the streams in each state.
pub(super) fn count_states(states: impl Iterator<Item = TrustState>) -> TrustCounts {
    let mut counts = TrustCounts::default();
    for state in states {
        counts[state as usize] += 1;
    }
    counts
}

/// Converts a trust state to its API representation.
pub(crate) fn api_trust_state(state: TrustState) -> v1::TrustState {
    match state {
        TrustState::Live => v1::TrustState::Live,
        TrustState::Suspect => v1::TrustState::Suspect,
        TrustState::Partial => v1::TrustState::Partial,
        TrustState::Pending => v1::TrustState::Pending,
    }
}

/// Converts doubts to their numbers in the API.
pub(crate) fn api_doubts(doubts: Doubts) -> Vec<i32> {
    doubts.iter().map(|doubt| api_doubt(doubt).into()).collect()
}

/// Converts a doubt to its API representation.
#[deny(clippy::wildcard_enum_match_arm)]
pub(crate) fn api_doubt(doubt: Doubt) -> v1::Doubt {
    match doubt {
        Doubt::HiddenIdentity => v1::Doubt::HiddenIdentity,
        Doubt::RepeatedReports => v1::Doubt::RepeatedReports,
        Doubt::UnknownGroups => v1::Doubt::UnknownGroups,
        Doubt::UnplacedBlocks => v1::Doubt::UnplacedBlocks,
        Doubt::SilentClear => v1::Doubt::SilentClear,
        Doubt::GuessedChunk => v1::Doubt::GuessedChunk,
        Doubt::OtherBlockSize => v1::Doubt::OtherBlockSize,
        Doubt::ExternalStore => v1::Doubt::ExternalStore,
        Doubt::AssumedFullAttention => v1::Doubt::AssumedFullAttention,
        Doubt::HiddenStates => v1::Doubt::HiddenStates,
        _ => v1::Doubt::Unspecified,
    }
}

/// Returns a stream's lag in milliseconds, the unit of the API and the metrics.
pub(crate) fn lag_ms(trust: &Trust) -> u64 {
    u64::try_from(trust.lag.as_millis()).unwrap_or(u64::MAX)
}

/// The node's state for a stream. It complements the stream's stamp in the index, which records the
/// last applied batch.
#[derive(Debug, Clone, Copy)]
pub(super) struct StreamHealth {
    pub(super) source: EventSource,
    pub(super) conditions: NodeConditions,
    /// The last gap in the batches of a pushed stream. Only the stamp shows whether it is still
    /// open.
    pub(super) push_gap: Option<PushGap>,
    /// The stream's worker is drained. This does not affect its events.
    pub(super) drained: bool,
}

impl StreamHealth {
    /// Evaluates the stream's trust, given its `stamp` from the index.
    #[inline]
    pub(super) fn trust(&self, stamp: &StreamStamp) -> Trust {
        let conditions = NodeConditions {
            lacks_pushed_batch: self.push_gap.is_some_and(|gap| gap.is_open(stamp)),
            ..self.conditions
        };
        evaluate_trust(stamp, &self.source, conditions)
    }

    /// Returns true if the stream's subscription is connected, or its events are pushed.
    pub(super) fn is_connected(&self) -> bool {
        self.source.status().connected
    }

    pub(super) fn hash_check(&self) -> HashCheck {
        stream_hash_check(self.source.status())
    }
}
