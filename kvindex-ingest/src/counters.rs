//! Ingest counters for the metrics endpoint. They are plain atomics, so counting costs the receive
//! path almost nothing.

use std::sync::atomic::{AtomicU64, Ordering};

use kvindex_core::internal::durations::Durations;
use strum::VariantNames;

use super::decode::{DecodeError, DecodeErrorKind, DecodedBatch};

/// Totals over all streams of a process. Read them with [`Counter::get`].
#[derive(Debug, Default)]
pub struct IngestCounters {
    /// Duration of each proposal, which submits a group of commands to the index.
    pub sink_durations: Durations,
    /// Batches received live.
    pub received: Counter,
    /// Batches received by replay.
    pub replayed: Counter,
    /// Payload bytes received, live and by replay.
    pub bytes: Counter,
    /// Batches put into commands for the index.
    pub applied: Counter,
    /// Duplicate batches, ignored.
    pub duplicates: Counter,
    /// Gaps (ranges of lost batches) recorded in the index.
    pub gaps: Counter,
    /// Batches lost in these gaps.
    pub gap_batches: Counter,
    /// Prefixes whose events were missed, and that were reconstructed and inserted before a
    /// `BlockStored` event that continues them.
    pub recovered_prefixes: Counter,
    /// Replays requested.
    pub replays_requested: Counter,
    /// Replays that timed out, broke off or returned invalid messages.
    pub replays_failed: Counter,
    /// Snapshots of engines that were received completely.
    pub snapshots: Counter,
    /// Requests for a snapshot or a cursor that timed out, were refused or had an invalid reply.
    pub snapshots_failed: Counter,
    /// Bytes buffered now: backlogs, batches waiting for a replay, and commands in flight to the
    /// index.
    pub held_bytes: Gauge,
    /// Bytes that libzmq holds and has not delivered, as of the last check.
    pub zeromq_bytes: Gauge,
    /// Connections closed because libzmq held more than the byte budget allows.
    pub connections_closed: Counter,
    /// Batches dropped to stay within the byte budget. They are lost unless a replay returns them.
    pub backlog_dropped: Counter,
    /// Size of the dropped batches in bytes.
    pub backlog_dropped_bytes: Counter,
    /// Batches too large for a log entry, recorded as lost.
    pub too_large: Counter,
    /// Streams moved to standby (buffering batches without submitting them to the index) because
    /// their commands were rejected.
    pub fallen_back: Counter,
    /// Streams reopened after a panic.
    pub reopened: Counter,
    /// New generations, one for each detected engine restart.
    pub new_generations: Counter,
    /// Messages that do not have three frames, or whose sequence frame is shorter than 8 bytes.
    pub bad_frames: Counter,
    /// Socket errors. The stream stays open and retries.
    pub socket_errors: Counter,
    /// Additional publishers that connected to an endpoint bound for one engine.
    pub extra_publishers: Counter,
    /// Batches whose data-parallel rank differs from the stream's.
    pub another_rank: Counter,
    /// Events of an unknown type, skipped.
    pub unknown_events: Counter,
    /// `BlockStored` events indexed by engine hash only, because their tokens or extra keys are not
    /// readable.
    pub events_without_tokens: Counter,
    /// Events skipped because of a block hash of unknown width.
    pub skipped_hash_width: Counter,
    /// Events skipped because a field has a wrong type or range.
    pub skipped_malformed: Counter,
    decode_errors: [Counter; DecodeErrorKind::VARIANTS.len()],
}

/// A monotonic counter.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Returns the current value.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(super) fn add(&self, n: u64) {
        if n > 0 {
            self.0.fetch_add(n, Ordering::Relaxed);
        }
    }
}

/// A gauge, which may sum the shares of several streams.
#[derive(Debug, Default)]
pub struct Gauge(AtomicU64);

impl Gauge {
    /// Returns the current value.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(super) fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }

    /// Changes one stream's share.
    pub(super) fn change(&self, from: usize, to: usize) {
        self.0
            .fetch_add((to as u64).wrapping_sub(from as u64), Ordering::Relaxed);
    }
}

impl IngestCounters {
    /// Returns the number of payloads that could not be decoded, for each reason.
    pub fn decode_errors(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
        DecodeErrorKind::VARIANTS
            .iter()
            .zip(&self.decode_errors)
            .map(|(name, counter)| (*name, counter.get()))
    }

    /// Adds to `recovered_prefixes` the prefixes that were reconstructed after missed events and
    /// inserted into a batch.
    pub fn count_recovered(&self, prefixes: usize) {
        self.recovered_prefixes.add(prefixes as u64);
    }

    pub(super) fn count_decode_error(&self, error: &DecodeError) {
        self.decode_errors[error.position()].add(1);
    }

    pub(super) fn count_decoded(&self, decoded: &DecodedBatch) {
        self.unknown_events.add(decoded.unknown_events.into());
        self.events_without_tokens
            .add(decoded.events_without_tokens.into());
        self.skipped_hash_width
            .add(decoded.skipped.hash_width.into());
        self.skipped_malformed.add(decoded.skipped.malformed.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decode_errors_are_counted_by_name() {
        let counters = IngestCounters::default();
        counters.count_decode_error(&DecodeError::TrailingBytes { len: 1 });
        counters.count_decode_error(&DecodeError::TrailingBytes { len: 2 });
        let counted: Vec<_> = counters.decode_errors().filter(|(_, n)| *n > 0).collect();
        assert_eq!(counted, [("trailing_bytes", 2)]);
        let mut names = counters.decode_errors().map(|(name, _)| name);
        assert!(names.any(|name| name == "too_few_elements"));
    }
}
