//! Verifies that a silent engine has not restarted since the index's last batch, while this node is
//! on standby (it only buffers the stream's events). There are two proofs. Either the engine
//! returns that batch from its replay socket (a *liveness probe*) or names it as its cursor, or the replicated log delivers
//! new events that the leader has just received, while this node is connected to the engine.

use kvindex_core::BatchSeq;
use kvindex_core::ids::Generation;

use crate::sequencer::{ReplayOutcome, Resume, VerifiedPosition};

/// Longest interval between unsuccessful probes, as a multiple of `idle_poll_ms`, the interval at
/// which a silent engine is polled.
const MAX_BACKOFF: u64 = 12;

/// How long a node must have been connected to the engine and in sync with its cluster before new
/// log entries count as proof, in milliseconds. Until then, a delayed entry may still contain
/// events from before an engine restart: proposing a command may take up to 5 s, and a node that is
/// up to 3 s behind counts as fresh (checked by a test in `cluster/streams/proposer`).
pub const SETTLED_MS: u64 = 8_000;

/// Position of the index.
type IndexPosition = (Generation, Option<BatchSeq>);

/// Whether this node has applied all committed entries of the stream's shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Freshness {
    Fresh,
    Stale,
}

/// Evidence about one stream's engine on the current connection.
#[derive(Debug, Default)]
pub(super) struct LivenessProbe {
    verified: bool,
    /// The time since which this node has been `Fresh` without interruption, on the current
    /// connection to the engine.
    fresh_since_ms: Option<u64>,
    /// Latest position of the index, recorded once the node has been fresh for [`SETTLED_MS`].
    settled_at: Option<IndexPosition>,
    /// Number and digest of the requested batch.
    requested: Option<(u64, u64)>,
    /// The batch that the engine has replayed as its last one.
    replayed: Option<(u64, u64)>,
    /// Whether the reply so far consists of exactly the requested batch.
    reply_matches: bool,
    /// Earliest time of the next probe.
    next_probe_ms: u64,
    failures: u64,
}

impl LivenessProbe {
    pub(super) fn is_verified(&self) -> bool {
        self.verified
    }

    /// Marks the engine as verified, because this node was the leader and applied the engine's
    /// events until now.
    pub(super) fn set_verified(&mut self) {
        self.verified = true;
    }

    /// Marks the engine as verified, because its cursor has confirmed the index's last batch.
    pub(super) fn set_confirmed(&mut self, seq: u64, digest: u64) {
        self.verified = true;
        self.replayed = Some((seq, digest));
    }

    /// Discards all evidence, because the engine may have restarted before the new connection.
    pub(super) fn connection_changed(&mut self) {
        *self = Self::default();
    }

    /// Updates the position of the index. Entries applied while catching up prove nothing about the
    /// engine's current state.
    pub(super) fn set_index_position(
        &mut self,
        applied: Option<&Resume>,
        freshness: Freshness,
        now_ms: u64,
    ) {
        let position = applied.map_or((Generation(0), None), |applied| {
            (applied.generation, applied.applied)
        });
        let is_fresh = freshness == Freshness::Fresh;
        let since = if is_fresh {
            self.fresh_since_ms.or(Some(now_ms))
        } else {
            None
        };
        let settled = since.is_some_and(|since| now_ms.saturating_sub(since) >= SETTLED_MS);
        self.verified |= is_fresh
            && self
                .settled_at
                .is_some_and(|settled_at| position > settled_at);
        self.fresh_since_ms = since;
        self.settled_at = settled.then_some(position);
    }

    /// Returns the sequence number to request if a probe is due. Only one probe runs at a time.
    pub(super) fn next_request(
        &mut self,
        applied: Option<&Resume>,
        now_ms: u64,
    ) -> Option<BatchSeq> {
        if self.verified || self.requested.is_some() || now_ms < self.next_probe_ms {
            return None;
        }
        let (seq, digest) = applied?.last()?;
        self.requested = Some((seq, digest));
        self.reply_matches = false;
        Some(BatchSeq(seq))
    }

    /// Handles a batch of the reply. Returns true if more of the reply should be read.
    pub(super) fn reply(&mut self, seq: u64, digest: u64) -> bool {
        // A second batch in the reply means that the index is behind. The probe is repeated once
        // the index has caught up.
        self.reply_matches = !self.reply_matches && self.requested == Some((seq, digest));
        self.reply_matches
    }

    /// Handles the end of the reply, or a failed probe. Returns true if it proves that the index
    /// has all batches.
    pub(super) fn finish(
        &mut self,
        outcome: ReplayOutcome,
        now_ms: u64,
        idle_poll_ms: u64,
    ) -> bool {
        let Some(requested) = self.requested.take() else {
            return false;
        };
        let has_all = outcome == ReplayOutcome::Complete && self.reply_matches;
        self.verified |= has_all;
        self.replayed = has_all.then_some(requested).or(self.replayed);
        self.failures = (self.failures + 1).min(MAX_BACKOFF);
        self.next_probe_ms = now_ms.saturating_add(idle_poll_ms.saturating_mul(self.failures));
        has_all
    }

    /// Returns the position that a replay on this connection has verified, if the index is there.
    pub(super) fn verified_position(&self, resume: &Resume) -> Option<VerifiedPosition> {
        let (seq, digest) = self.replayed.filter(|last| resume.last() == Some(*last))?;
        Some(VerifiedPosition {
            generation: resume.generation,
            seq,
            digest,
        })
    }

    /// Cancels the probe, because its request was dropped.
    pub(super) fn cancel(&mut self) {
        self.requested = None;
    }
}
