//! Inputs, actions and settings of a sequencer, which puts the batches of one stream in order.

use kvindex_core::BatchSeq;
use kvindex_core::ids::Generation;

/// One received batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Arrival<B> {
    /// Sequence number on the wire.
    pub(crate) seq: u64,
    /// XXH3-64 of the publisher's id, or else of the payload.
    pub(crate) digest: u64,
    /// Whether the batch has its publisher's id.
    pub(crate) names_publisher: bool,
    /// Length of the payload in bytes, counted against the memory limit for buffered events.
    pub(crate) bytes: usize,
    /// The batch's content.
    pub(crate) batch: B,
}

/// The position of an index in a stream, from which the stream continues.
///
/// A [`CommandSink`](crate::CommandSink) returns it. The stream then requests the last applied
/// batch from the engine again. If its digest is the same, the stream continues after it. Otherwise
/// the engine has restarted, and a new generation begins.
///
/// # Examples
///
/// ```
/// use kvindex_core::BatchSeq;
/// use kvindex_core::ids::Generation;
/// use kvindex_ingest::Resume;
///
/// // The sink has kept these values of the last `Command::Events` that it applied.
/// let position = Resume::new(Generation(2))
///     .with_applied(BatchSeq(41))
///     .with_payload_digest(0x5eed);
/// assert_eq!(position.applied, Some(BatchSeq(41)));
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Resume {
    /// The stream's generation.
    pub generation: Generation,
    /// Last batch applied in that generation.
    pub applied: Option<BatchSeq>,
    /// When that batch was received, in milliseconds since the Unix epoch; 0 if unknown. If the
    /// next batch has a higher number than a restarted engine can have reached since, the missing
    /// batches are a gap and not a restart.
    pub applied_at_ms: u64,
    /// The [digest](kvindex_core::command::StreamEvents::payload_digest) of that batch, if known. Only this digest proves that the engine has not
    /// restarted.
    pub payload_digest: Option<u64>,
}

impl Resume {
    /// Creates the position before the first batch of a generation.
    #[must_use]
    pub fn new(generation: Generation) -> Self {
        Self {
            generation,
            applied: None,
            applied_at_ms: 0,
            payload_digest: None,
        }
    }

    /// Sets the number of the last applied batch.
    #[must_use]
    pub fn with_applied(mut self, applied: BatchSeq) -> Self {
        self.applied = Some(applied);
        self
    }

    /// Sets the time of the last applied batch, which is the `at_ms` of its command.
    #[must_use]
    pub fn with_applied_at_ms(mut self, applied_at_ms: u64) -> Self {
        self.applied_at_ms = applied_at_ms;
        self
    }

    /// Sets the digest of the last applied batch, which is the `payload_digest` of the command that
    /// ended with it.
    #[must_use]
    pub fn with_payload_digest(mut self, payload_digest: u64) -> Self {
        self.payload_digest = Some(payload_digest);
        self
    }

    /// Returns number and digest of the last applied batch, if both are known.
    pub(crate) fn last(&self) -> Option<(u64, u64)> {
        Some((self.applied?.0, self.payload_digest?))
    }
}

/// An event on a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Input<B> {
    /// A live batch from the publisher.
    Live(Arrival<B>),
    /// A batch of the replay that was requested last.
    Replayed(Arrival<B>),
    /// The current replay sent its end marker.
    ReplayEnd,
    /// The current replay timed out, was interrupted or returned an invalid message.
    ReplayFailed,
    /// The subscription is connected, for the first time or again.
    Connected,
    /// The subscription lost its connection.
    Disconnected,
    /// The subscription receives another engine's events from now on. The batches applied so far
    /// are not from that engine.
    Replaced,
    /// The engine has reported the digest of its publisher's id, and its last batch.
    Cursor { publisher: u64, last: Option<u64> },
    /// A snapshot of the engine was requested. This ends a running replay.
    SnapshotRequested,
    /// A chunk of that snapshot. Its number is the snapshot's cursor.
    SnapshotChunk { chunk: Arrival<B>, is_last: bool },
    /// The rest of that snapshot will not come.
    SnapshotFailed,
    /// Time passed.
    Tick,
}

/// An action for the caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action<B> {
    /// Apply this batch.
    Apply {
        /// The stream's generation.
        generation: Generation,
        /// The batch's number.
        seq: BatchSeq,
        /// XXH3-64 of the batch's payload.
        digest: u64,
        /// The batch's content.
        batch: B,
    },
    /// The engine lost its cache, most likely by a restart. Batch numbers start again.
    NewGeneration(Generation),
    /// These batches cannot be recovered.
    Gap {
        /// The stream's generation.
        generation: Generation,
        /// First lost batch.
        first: BatchSeq,
        /// Last lost batch.
        last: BatchSeq,
    },
    /// Request the engine's batches from this number on. Replaces a running replay, whose remaining
    /// batches must not be passed to the sequencer.
    RequestReplay {
        /// First number to request.
        from: BatchSeq,
    },
    /// Apply this chunk of a snapshot. The stream's position is the chunk's number.
    Restore {
        /// The stream's generation.
        generation: Generation,
        chunk: Arrival<B>,
        is_last: bool,
    },
    /// A duplicate batch was ignored.
    Duplicate,
}

/// Whether the index has caught up with the batches that the engine has published. Batches that
/// were declared lost count as done; [`Coverage`](kvindex_core::Coverage) indicates whether there
/// are any.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum SyncPhase {
    /// Nothing was received from the engine yet, or nothing since a connection was lost, so it may
    /// have restarted.
    Unverified,
    /// Batches are missing, or may be, and are being fetched.
    CatchingUp,
    /// All batches that are known to exist were applied or declared lost.
    CaughtUp,
}

/// Settings of a sequencer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SequencerConfig {
    /// Whether the engine has a replay socket.
    pub(crate) has_replay: bool,
    /// Idle time in milliseconds after which the last batch is requested again, to detect lost
    /// batches or a restart.
    pub(crate) idle_poll_ms: u64,
}

impl Default for SequencerConfig {
    fn default() -> Self {
        Self {
            has_replay: true,
            idle_poll_ms: 5_000,
        }
    }
}
