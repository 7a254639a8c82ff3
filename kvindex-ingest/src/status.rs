//! Current state of each stream, written by its task and read by queries. Reading it never waits
//! for the receive path.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use kvindex_core::ids::Generation;
use kvindex_core::internal::StreamRef;
use kvindex_core::{BatchSeq, StreamId};
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

use super::counters::IngestCounters;
use super::link::EngineLink;
use super::profile_check::HashCheck;
use super::sequencer::SyncPhase;
use super::warnings::{SharedWarnings, Warnings};

/// The state of a stream's subscription at one moment, as returned by
/// [`Ingest::status`](crate::Ingest::status).
///
/// Use it to monitor streams and to find out why one is not up to date. To know whether a match is
/// reliable, use [`Ingest::assess`](crate::Ingest::assess), which combines this state with that of
/// the index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct StreamStatus {
    /// True if the stream's events go to its sink. False after the sink has
    /// [rejected](crate::Rejected) commands: the events are then only buffered.
    pub led: bool,
    /// Whether the index is up to date with the engine.
    pub phase: SyncPhase,
    /// Whether the subscription is connected to the engine's publisher.
    pub connected: bool,
    /// Whether kvindex binds the endpoint and the engine connects to it.
    pub binds: bool,
    /// Number of connected publishers. More than one only if several engines connect to the same
    /// bound endpoint by mistake.
    pub publishers: u32,
    /// Problems found in the engine's messages since it connected.
    pub warnings: Warnings,
    /// True if no events are processed: the stream's task has panicked and is not reopened yet, or
    /// has not run for 3 s. The latter happens if the runtime's threads are blocked.
    pub halted: bool,
    /// Whether the engine's block hashes match the hash algorithm and seed configured for it.
    pub(crate) hash_check: HashCheck,
    /// Age of the oldest batch that is known to exist but is not applied yet, or `None` if the
    /// stream is not behind. While batches of unknown age are being fetched, this is the time since
    /// the fetch began. While they wait in the socket, it is the time since the socket and the
    /// kernel last had none.
    pub behind: Option<Duration>,
    /// Time since the last published batch was received; the maximum if there was none.
    pub(crate) silent_for: Duration,
    /// Current generation. It grows with each detected restart of the engine.
    pub generation: Generation,
    /// Number of the next batch to apply.
    pub next: BatchSeq,
    /// The value of `next` when the stream last caught up. If a query's match does not reflect all
    /// batches below this number, it was computed while the stream was still catching up.
    pub(crate) caught_up_at: BatchSeq,
    /// Number of batches received since the subscription started, both live and replayed.
    pub received: u64,
    /// Number of gaps since the subscription started. A gap is a range of batches that were lost or
    /// unreadable.
    pub gaps: u64,
}

/// Receive status of a connected subscription. Comparing it across a cluster's nodes shows which of
/// them receive an engine's events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reception {
    /// Age of the current connection.
    pub connected_for: Duration,
    /// Number and age of the last published batch that was received, on any connection. Replays do
    /// not count.
    pub last_batch: Option<(BatchSeq, Duration)>,
    /// Like [`StreamStatus::behind`]; zero if the stream is not behind.
    pub lag: Duration,
}

/// The states of all streams of an [`Ingest`](crate::Ingest), and its counters.
#[derive(Debug, Default)]
pub struct StreamStatuses {
    pub(crate) by_stream: RwLock<hashbrown::HashMap<StreamId, Arc<SharedStatus>>>,
    pub(crate) clock: Clock,
    counters: Arc<IngestCounters>,
}

impl StreamStatuses {
    /// Returns the status of a stream, or `None` if it is not followed.
    #[must_use]
    pub fn get(&self, stream: &StreamId) -> Option<StreamStatus> {
        self.lookup()(stream.into())
    }

    /// Returns a function that looks up the status of many streams. While it exists, subscribing
    /// and unsubscribing block.
    pub fn lookup(&self) -> impl Fn(StreamRef<'_>) -> Option<StreamStatus> {
        let now_ms = self.clock.now_ms();
        let table = self.by_stream.read();
        move |stream| table.get(&stream).map(|status| status.read(now_ms))
    }

    /// Returns a stream's receive status, or `None` if the stream is not followed, disconnected or
    /// halted.
    #[must_use]
    pub fn reception(&self, stream: &StreamId) -> Option<Reception> {
        self.by_stream
            .read()
            .get(stream)?
            .reception(self.clock.now_ms())
    }

    /// Returns why a stream's last connection failed; `None` if it is connected, or if no accepted
    /// connection has failed since the last stable one.
    #[must_use]
    pub fn connection_failure(&self, stream: &StreamId) -> Option<String> {
        let table = self.by_stream.read();
        let status = table.get(stream)?;
        let failure = status.failure.lock().clone();
        failure.filter(|_| status.publishers.load(Ordering::Relaxed) == 0)
    }

    /// Returns every followed stream with its status.
    #[must_use]
    pub fn all(&self) -> Vec<(StreamId, StreamStatus)> {
        let now_ms = self.clock.now_ms();
        self.by_stream
            .read()
            .iter()
            .map(|(id, status)| (id.clone(), status.read(now_ms)))
            .collect()
    }

    /// Returns the totals since the start.
    #[must_use]
    pub fn counters(&self) -> &Arc<IngestCounters> {
        &self.counters
    }
}

/// Progress of a stream, as published to readers.
#[derive(Debug, Clone, Copy)]
pub(super) struct StreamProgress {
    pub(super) led: bool,
    pub(super) phase: SyncPhase,
    pub(super) behind_since_ms: Option<u64>,
    pub(super) generation: Generation,
    pub(super) next: BatchSeq,
}

const NOT_BEHIND: u64 = u64::MAX;
const NOTHING_RECEIVED: u64 = u64::MAX;

/// Time after which a task that has not run counts as halted, in milliseconds. Tasks run at least
/// once a second, unless their thread is hung or overloaded.
const HALTED_AFTER_MS: u64 = 3_000;

/// Status of one stream, shared between threads.
#[derive(Debug)]
pub(super) struct SharedStatus {
    binds: bool,
    led: AtomicBool,
    phase: AtomicU8,
    publishers: AtomicU32,
    /// Time of the last change of `publishers`.
    connected_ms: AtomicU64,
    /// Why a connection has failed since the last stable one.
    failure: Mutex<Option<String>>,
    /// Number and arrival time of the last published batch.
    last_seq: AtomicU64,
    last_batch_ms: AtomicU64,
    pub(super) warnings: SharedWarnings,
    /// The stream counts as halted from this time on.
    halted_from_ms: AtomicU64,
    hash_check: AtomicU8,
    behind_since_ms: AtomicU64,
    generation: AtomicU64,
    next: AtomicU64,
    caught_up_at: AtomicU64,
    received: AtomicU64,
    gaps: AtomicU64,
}

impl SharedStatus {
    /// Creates the status of a stream that has received nothing.
    pub(super) fn new(link: &dyn EngineLink, now_ms: u64) -> Self {
        Self {
            binds: link.binds(),
            led: AtomicBool::new(false),
            phase: AtomicU8::new(0),
            publishers: AtomicU32::new(0),
            connected_ms: AtomicU64::new(now_ms),
            failure: Mutex::new(None),
            last_seq: AtomicU64::new(0),
            last_batch_ms: AtomicU64::new(NOTHING_RECEIVED),
            warnings: SharedWarnings::default(),
            halted_from_ms: AtomicU64::new(now_ms + HALTED_AFTER_MS),
            hash_check: AtomicU8::new(0),
            behind_since_ms: AtomicU64::new(NOT_BEHIND),
            generation: AtomicU64::new(0),
            next: AtomicU64::new(0),
            caught_up_at: AtomicU64::new(0),
            received: AtomicU64::new(0),
            gaps: AtomicU64::new(0),
        }
    }

    /// Publishes the stream's progress. Call it after the commands were applied.
    pub(super) fn publish(&self, progress: &StreamProgress, now_ms: u64) {
        let phase = match progress.phase {
            SyncPhase::Unverified => 0,
            SyncPhase::CatchingUp => 1,
            SyncPhase::CaughtUp => 2,
        };
        self.led.store(progress.led, Ordering::Relaxed);
        self.generation
            .store(progress.generation.0, Ordering::Relaxed);
        self.next.store(progress.next.0, Ordering::Relaxed);
        if self.phase() == SyncPhase::CaughtUp {
            // Lower `caught_up_at` if the engine has restarted, because its sequence numbers then
            // begin at 0 again.
            self.caught_up_at
                .fetch_min(progress.next.0, Ordering::Relaxed);
        } else {
            self.caught_up_at.store(progress.next.0, Ordering::Relaxed);
        }
        match progress.behind_since_ms {
            Some(since_ms) => self.behind_since_ms.store(since_ms, Ordering::Relaxed),
            None if progress.phase == SyncPhase::CatchingUp => self.mark_behind(now_ms),
            None => self.behind_since_ms.store(NOT_BEHIND, Ordering::Relaxed),
        }
        self.phase.store(phase, Ordering::Release);
    }

    /// Marks the stream as behind since this time at the latest; [`SharedStatus::publish`] resets
    /// this.
    pub(super) fn mark_behind(&self, since_ms: u64) {
        self.behind_since_ms.fetch_min(since_ms, Ordering::Relaxed);
    }

    /// Marks a stream that was caught up as catching up, because batches were missed or the engine
    /// has restarted; [`SharedStatus::publish`] resets this.
    pub(super) fn mark_catching_up(&self) {
        self.phase.fetch_min(1, Ordering::Release);
    }

    /// Marks the stream as unverified, because another engine may be connected;
    /// [`SharedStatus::publish`] resets this.
    pub(super) fn mark_unverified(&self) {
        self.phase.store(0, Ordering::Release);
    }

    pub(super) fn set_publishers(&self, publishers: usize, now_ms: u64) {
        self.connected_ms.store(now_ms, Ordering::Relaxed);
        self.publishers.store(
            u32::try_from(publishers).unwrap_or(u32::MAX),
            Ordering::Relaxed,
        );
    }

    pub(super) fn set_failure(&self, failure: Option<String>) {
        *self.failure.lock() = failure;
    }

    pub(super) fn mark_running(&self, now_ms: u64) {
        self.halted_from_ms
            .store(now_ms + HALTED_AFTER_MS, Ordering::Relaxed);
    }

    pub(super) fn is_halted(&self, now_ms: u64) -> bool {
        now_ms >= self.halted_from_ms.load(Ordering::Relaxed)
    }

    pub(super) fn mark_halted(&self) {
        self.halted_from_ms.store(0, Ordering::Relaxed);
    }

    pub(super) fn set_hash_check(&self, state: HashCheck) {
        self.hash_check.store(state as u8, Ordering::Relaxed);
    }

    pub(super) fn count_received(&self) {
        self.received.fetch_add(1, Ordering::Relaxed);
    }

    /// Records a batch that the subscription has received.
    pub(super) fn record_published(&self, seq: u64, now_ms: u64) {
        self.last_seq.store(seq, Ordering::Relaxed);
        self.last_batch_ms.store(now_ms, Ordering::Relaxed);
    }

    fn reception(&self, now_ms: u64) -> Option<Reception> {
        let status = self.read(now_ms);
        if !status.connected || status.halted {
            return None;
        }
        let age = |at_ms: u64| Duration::from_millis(now_ms.saturating_sub(at_ms));
        let last_seq = BatchSeq(self.last_seq.load(Ordering::Relaxed));
        let last_batch_ms = self.last_batch_ms.load(Ordering::Relaxed);
        Some(Reception {
            connected_for: age(self.connected_ms.load(Ordering::Relaxed)),
            last_batch: (last_batch_ms != NOTHING_RECEIVED).then(|| (last_seq, age(last_batch_ms))),
            lag: status.behind.unwrap_or_default(),
        })
    }

    pub(super) fn count_gap(&self) {
        self.gaps.fetch_add(1, Ordering::Relaxed);
    }

    fn phase(&self) -> SyncPhase {
        match self.phase.load(Ordering::Acquire) {
            0 => SyncPhase::Unverified,
            1 => SyncPhase::CatchingUp,
            _ => SyncPhase::CaughtUp,
        }
    }

    pub(super) fn read(&self, now_ms: u64) -> StreamStatus {
        let phase = self.phase();
        let since = self.behind_since_ms.load(Ordering::Relaxed);
        let publishers = self.publishers.load(Ordering::Relaxed);
        let state = self.hash_check.load(Ordering::Relaxed);
        let hash_check = HashCheck::from_repr(state.into()).unwrap_or_default();
        StreamStatus {
            led: self.led.load(Ordering::Relaxed),
            phase,
            connected: publishers > 0,
            binds: self.binds,
            publishers,
            warnings: self.warnings.read(),
            halted: self.is_halted(now_ms),
            hash_check,
            behind: (since != NOT_BEHIND)
                .then(|| Duration::from_millis(now_ms.saturating_sub(since))),
            silent_for: match self.last_batch_ms.load(Ordering::Relaxed) {
                NOTHING_RECEIVED => Duration::MAX,
                at_ms => Duration::from_millis(now_ms.saturating_sub(at_ms)),
            },
            generation: Generation(self.generation.load(Ordering::Relaxed)),
            next: BatchSeq(self.next.load(Ordering::Relaxed)),
            caught_up_at: BatchSeq(self.caught_up_at.load(Ordering::Relaxed)),
            received: self.received.load(Ordering::Relaxed),
            gaps: self.gaps.load(Ordering::Relaxed),
        }
    }
}

/// A monotonic clock. Counts milliseconds since its creation.
#[derive(Debug, Clone, Copy)]
pub(super) struct Clock(Instant);

impl Default for Clock {
    fn default() -> Self {
        Self(Instant::now())
    }
}

impl Clock {
    pub(super) fn now_ms(&self) -> u64 {
        u64::try_from(self.0.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    pub(super) fn instant_at(&self, time_ms: u64) -> Instant {
        self.0 + std::time::Duration::from_millis(time_ms)
    }
}
