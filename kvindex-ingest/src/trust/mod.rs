//! Trust: in which direction the matches of a stream may be wrong, and why. `evaluate.rs` has the
//! rules, which are the same for kvindex nodes and for programs that embed this crate.

pub(crate) mod evaluate;
#[cfg(test)]
mod evaluate_test;
mod reason;

use std::fmt;
use std::time::Duration;

use kvindex_core::ids::Generation;
use kvindex_core::internal::StreamRef;
use kvindex_core::state::StreamStamp;
use kvindex_core::{BatchSeq, DpRank, WorkerId, WorkerMatch};

use crate::service::Ingest;
use evaluate::{EventSource, NodeConditions, evaluate_trust};
pub use reason::TrustReason;

/// The direction in which the matches of a stream may be wrong.
///
/// There will be no further states. New causes become variants of [`TrustReason`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum TrustState {
    /// The engine is connected, and every batch since its start is applied, or was received less
    /// than a second ago. A match is exact as of the last applied batch, unless it has a *doubt*,
    /// which means that the events themselves were ambiguous.
    Live,
    /// A match may be too long or too short, for example because the engine is disconnected.
    Suspect,
    /// A match may be too short. This state has three cases, which [`Trust::reason`] distinguishes.
    ///
    /// A stream that is [behind](TrustReason::Behind) catches up by itself. Its matches may still
    /// include blocks that the engine removed in the last 3 s, just as a live stream's matches may
    /// miss the latest removals. If a batch waits for longer than that, the stream becomes suspect.
    ///
    /// An [incomplete](TrustReason::Incomplete) stream has lost batches, or the memory cap has
    /// evicted some of its blocks. Its matches are never too long, and a lost block returns only if
    /// the engine announces it again, or if it is [recovered](crate#engines-that-already-run) from
    /// a query.
    ///
    /// If the index [cannot place](TrustReason::MostlyUnplaced) or [has
    /// refused](TrustReason::RefusedBlocks) a stream's blocks, treat its engine like one without
    /// events.
    Partial,
    /// No batch has been applied yet, so every match is empty.
    Pending,
}

impl TrustState {
    /// All states, in the order of their definition.
    pub const ALL: [Self; 4] = [Self::Live, Self::Suspect, Self::Partial, Self::Pending];

    /// Returns the name of the state in lower case, as a kvindex node reports it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Live => "live",
            Self::Suspect => "suspect",
            Self::Partial => "partial",
            Self::Pending => "pending",
        }
    }
}

impl fmt::Display for TrustState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// How reliable the matches of one stream are, and why.
///
/// It is displayed as the state and its reason, such as `suspect (the engine is disconnected)`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Trust {
    /// The direction in which a match may be wrong.
    pub state: TrustState,
    /// Why the state is not live. A live stream has none, or a warning about its setup.
    pub reason: Option<TrustReason>,
    /// Generation of the engine's cache. It increases when the engine restarts.
    pub generation: Generation,
    /// Last applied batch of that generation; `None` before the first.
    pub applied: Option<BatchSeq>,
    /// Age of the oldest batch that is known to exist and is not applied yet; zero if there is
    /// none.
    pub lag: Duration,
    /// Whether a router can take a short match as a sign that the engine has evicted the rest. If
    /// not, it should also count the prompts that it has sent there itself.
    ///
    /// This holds for a live stream. It also holds for an [incomplete](TrustReason::Incomplete) one,
    /// unless missed events still [hide blocks](StreamStamp::has_hidden_blocks).
    pub shows_evictions: bool,
}

impl Trust {
    /// Returns the [reason](Self::reason) as a human-readable sentence, or an empty string if there
    /// is none.
    #[must_use]
    pub fn reason_text(&self) -> &'static str {
        self.reason.map_or("", TrustReason::as_str)
    }
}

impl fmt::Display for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.reason {
            Some(reason) => write!(f, "{} ({reason})", self.state),
            None => write!(f, "{}", self.state),
        }
    }
}

/// The prefix of a prompt that one engine has cached, and how reliable that answer is.
///
/// An engine with several data-parallel ranks has a match for each rank. A match is displayed as
/// one line, such as `vllm-0/dp0: 32 tokens, live, exact`.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct TrustedMatch {
    /// The index's answer, with the worker's description, the blocks on each tier, and the doubts.
    pub matched: WorkerMatch,
    /// The state of the stream when the match was returned.
    pub trust: Trust,
}

impl TrustedMatch {
    /// Returns the id of the engine.
    #[must_use]
    pub fn worker(&self) -> &WorkerId {
        &self.matched.worker.id
    }

    /// Returns the data-parallel rank that has the prefix; 0 for an engine without such ranks.
    #[must_use]
    pub fn dp_rank(&self) -> DpRank {
        self.matched.dp_rank
    }

    /// Returns the length of the cached prefix in tokens, on all tiers together.
    ///
    /// If the whole prompt is cached, the engine reports one block less as its `cached_tokens`,
    /// because it always computes the last token.
    #[must_use]
    pub fn tokens(&self) -> usize {
        self.matched.matched_tokens
    }

    /// Returns true if the engine had exactly this prefix after its [last applied
    /// batch](Trust::applied), and no later batch was waiting: the stream is
    /// [live](TrustState::Live), and the match has no [doubts](WorkerMatch::doubts).
    ///
    /// Route by the [trust](Trust::shows_evictions) instead, because some useful matches are never exact. By
    /// default, hits at SGLang and hits with a LoRA adapter have the doubt
    /// [`HiddenIdentity`](kvindex_core::Doubt::HiddenIdentity): events do not show whether an
    /// SGLang request had an `extra_key`, or whether vLLM has loaded an adapter from another path
    /// under the same name. If neither happens in your fleet, declare that:
    ///
    /// ```
    /// use kvindex_ingest::kvindex_core::engine::HiddenIdentity;
    /// use kvindex_ingest::{Engine, WorkerId, WorkerSpec};
    ///
    /// let worker = WorkerSpec::new(WorkerId::new("vllm-0")?, "llama").with_hidden_identity(HiddenIdentity::Unused);
    /// let engine = Engine::from_spec(worker, "tcp://10.0.0.7:5557");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn is_exact(&self) -> bool {
        self.trust.state == TrustState::Live && self.matched.is_exact_as_of_last_batch()
    }
}

impl fmt::Display for TrustedMatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stream = self.matched.stream_id();
        write!(f, "{stream}: {} tokens, {}", self.tokens(), self.trust)?;
        for doubt in self.matched.doubts.iter() {
            write!(f, ", doubt {}", doubt.name())?;
        }
        if self.is_exact() {
            f.write_str(", exact")?;
        }
        Ok(())
    }
}

impl Ingest {
    /// Adds the trust state to a match from the index that this ingest feeds. O(1).
    ///
    /// Call it directly after the query, because it reads the stream's present state. A stream that
    /// is not followed counts as disconnected. [`FleetIndex::find`](crate::FleetIndex::find) does
    /// this for every match.
    ///
    /// # Examples
    /// ```
    /// use std::sync::Arc;
    /// use kvindex_ingest::kvindex_core::KvIndex;
    /// use kvindex_ingest::{Ingest, IngestConfig, Query, Subscription, TrustState, WorkerId, WorkerSpec};
    ///
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let index = Arc::new(KvIndex::default());
    /// let worker = WorkerSpec::new(WorkerId::new("vllm-0")?, "llama");
    /// index.register(worker.clone())?;
    /// let ingest = Ingest::new(IngestConfig::default())?;
    /// ingest.follow(Subscription::new(&worker, "ipc:///run/vllm-0/events"), Arc::clone(&index))?;
    ///
    /// // No engine runs there.
    /// let mut matches = index.find(&Query::tokens("llama", &[1, 2, 3]))?.workers;
    /// let best = ingest.assess(matches.remove(0));
    /// assert_eq!(best.trust.state, TrustState::Pending);
    /// assert!(!best.is_exact());
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn assess(&self, matched: WorkerMatch) -> TrustedMatch {
        let trust = self.trust_lookup()(StreamRef::from(&matched), &matched.stream);
        TrustedMatch { matched, trust }
    }

    /// Returns a function that evaluates the trust of many streams. The function holds a lock, so
    /// `follow` and `unfollow` block until it is dropped.
    pub(crate) fn trust_lookup(&self) -> impl Fn(StreamRef<'_>, &StreamStamp) -> Trust {
        let status_of = self.table.lookup();
        move |stream, stamp| {
            let source = status_of(stream).map_or(EventSource::NotFollowed, EventSource::Followed);
            evaluate_trust(stamp, &source, NodeConditions::default())
        }
    }
}
