//! Talks to an engine's snapshot socket: asks for its *cursor*, which is its last batch, and fetches a
//! *snapshot*, which lists its blocks.
//!
//! A stream asks for the cursor while it is idle or unverified, and when its sink wants a snapshot. It
//! requests the snapshot only after the cursor has come, because live batches wait for a snapshot. So
//! a port that does not answer, or an engine that has no snapshot, delays no batch.
//!
//! Chunks become commands as they arrive, and the engine sends more only when these were read. So a
//! snapshot takes little memory, and one that breaks off needs no cleanup.

use kvindex_core::BatchSeq;
use kvindex_core::command::{Batch, Changes, SnapshotPart};
use kvindex_core::ids::Generation;
use kvindex_core::limits::MAX_BATCH_BYTES;

use super::{Inbox, MAX_TICK_MS, StreamTask};
use crate::decode::decode;
use crate::decode::snapshot::{SnapshotHeader, SnapshotStatus};
use crate::error::catch_panic;
use crate::limits::{MAX_BYTES_PER_COMMAND, MAX_SNAPSHOT_BYTES, MAX_SNAPSHOT_MS};
use crate::link::{Payload, SnapshotReply, SnapshotRequest};
use crate::sequencer::{Arrival, Input};

/// Pause before a request is repeated, in milliseconds. It doubles with each further attempt.
const MIN_PAUSE_MS: u64 = 100;
/// Longest pause between two attempts, in milliseconds.
const MAX_PAUSE_MS: u64 = 60_000;
/// Time to wait for a chunk, as a multiple of the replay timeout. The engine first waits for its
/// interval between two snapshots, and then copies its state.
const CHUNK_TIMEOUTS: u64 = 5;
/// After this many broken snapshots in a row, the next one waits for an hour. Each drops the blocks that
/// the stream has got since, so a snapshot that never fits would be worse than none.
const MAX_BROKEN: u8 = 3;
const BLOCKED_MS: u64 = 3_600_000;
const UNAVAILABLE: &str = "the engine has none until it restarts; raise its snapshot_max_blocks";

/// The state of a stream's requests to the snapshot socket.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    running: Option<Exchange>,
    /// When to decide next whether to ask for the cursor.
    next_check_ms: u64,
    /// When the last live batch or cursor arrived.
    heard_ms: u64,
    cursor_attempts: Attempts,
    snapshot_attempts: Attempts,
    publisher: KnownPublisher,
    /// The snapshot whose chunks are being turned into commands; `None` after an unusable chunk.
    applying: Option<Applied>,
    /// Number of consecutive snapshots that broke off after they had dropped the stream's blocks.
    broken: u8,
    /// No snapshot is requested before this time.
    blocked_until_ms: u64,
    /// The last failure that was logged.
    logged: Option<String>,
}

/// A request whose replies are not all read.
#[derive(Debug, Clone, Copy)]
struct Exchange {
    request: SnapshotRequest,
    /// The request fails unless a reply arrives before this time.
    deadline_ms: u64,
    /// The request fails unless it is complete at this time.
    ends_ms: u64,
    /// The header of the last chunk.
    previous: Option<SnapshotHeader>,
}

/// The parts of a snapshot so far.
#[derive(Debug, Clone, Copy, Default)]
struct Applied {
    parts: u32,
    bytes: usize,
}

/// Exponential backoff.
#[derive(Debug, Clone, Copy, Default)]
struct Attempts {
    pause_ms: u64,
    next_ms: u64,
}

impl Attempts {
    fn record(&mut self, now_ms: u64) {
        self.pause_ms = (self.pause_ms * 2).clamp(MIN_PAUSE_MS, MAX_PAUSE_MS);
        self.next_ms = now_ms + self.pause_ms;
    }
}

/// What the batches of the current connection have shown about the engine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum KnownPublisher {
    #[default]
    Unknown,
    /// The digest of the id in the last batch; `None` if it had no id.
    Seen(Option<u64>),
    /// The snapshot socket has replied with the id of the batches, so it belongs to this engine. A
    /// later reply with another id means a restart.
    Confirmed,
}

impl Snapshots {
    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    fn next_snapshot_ms(&self) -> u64 {
        self.snapshot_attempts.next_ms.max(self.blocked_until_ms)
    }

    /// Makes the next round decide whether a request is due.
    pub(super) fn check_soon(&mut self) {
        self.next_check_ms = 0;
    }

    /// Records the publisher's id in a live or replayed batch.
    pub(super) fn record_batch(&mut self, publisher: Option<u64>, now_ms: u64) {
        self.heard_ms = now_ms;
        if self.publisher != KnownPublisher::Confirmed {
            self.publisher = KnownPublisher::Seen(publisher);
        }
    }

    /// Returns false if a reply's publisher is not that of the stream's batches.
    fn accepts(&mut self, publisher: u64) -> bool {
        if self.publisher == KnownPublisher::Seen(Some(publisher)) {
            self.publisher = KnownPublisher::Confirmed;
        }
        !matches!(self.publisher, KnownPublisher::Seen(_))
    }
}

impl StreamTask {
    /// Returns the time at which [`Self::talk_to_snapshot_socket`] has something to do without a reply.
    pub(super) fn snapshot_due_ms(&self) -> u64 {
        match self.snapshots.running {
            Some(exchange) => exchange.deadline_ms,
            None if self.source.snapshot_endpoint.is_some() => self.snapshots.next_check_ms,
            None => u64::MAX,
        }
    }

    /// Drops a running request and all backoff, because the engine or the stream's role has changed.
    pub(super) fn reset_snapshots(&mut self) {
        self.end_exchange();
        self.snapshots.applying = None;
        self.snapshots.cursor_attempts = Attempts::default();
        self.snapshots.snapshot_attempts = Attempts::default();
        self.snapshots.check_soon();
    }

    /// Forgets the publisher, because another engine may be connected.
    pub(super) fn snapshot_link_changed(&mut self) {
        self.reset_snapshots();
        self.snapshots.publisher = KnownPublisher::Unknown;
        self.snapshots.broken = 0;
        self.snapshots.blocked_until_ms = 0;
    }

    /// Asks for the cursor if that is due. Call it before the round's first command, because the
    /// sink must have all earlier ones to decide.
    pub(super) fn ask_for_cursor_if_due(&mut self) {
        let is_busy = self.snapshots.is_running() || !self.pending_actions.is_empty();
        if is_busy || self.now_ms < self.snapshot_due_ms() {
            return;
        }
        let idle_ms = self.shared.idle_poll_ms / 2;
        self.snapshots.next_check_ms = self.now_ms + idle_ms.clamp(MIN_PAUSE_MS, MAX_TICK_MS);
        let is_led = self.buffer.is_led();
        let mut due_ms = u64::MAX;
        if is_led {
            due_ms = self.snapshots.heard_ms + idle_ms;
        }
        if is_led && self.sink.wants_snapshot(&self.source.stream) {
            due_ms = due_ms.min(self.snapshots.next_snapshot_ms());
        } else {
            self.snapshots.snapshot_attempts = Attempts::default();
        }
        if self.buffer.needs_cursor() {
            due_ms = 0;
        }
        due_ms = due_ms.max(self.snapshots.cursor_attempts.next_ms);
        if due_ms > self.now_ms {
            self.snapshots.next_check_ms = self.snapshots.next_check_ms.min(due_ms);
        } else if self.buffer.is_connected() {
            self.begin_exchange(SnapshotRequest::Cursor);
        }
    }

    /// Reads the replies to a running request. Like a replay, they are read only after all batches
    /// that were sent earlier.
    pub(super) fn talk_to_snapshot_socket(&mut self, inbox: Inbox) {
        while inbox == Inbox::Drained && !self.has_unsequenced() && !self.is_full() {
            let Some(exchange) = self.snapshots.running else {
                // A change of the connection ends the request without telling the sequencer.
                if self.buffer.awaits_snapshot() {
                    self.step(Input::SnapshotFailed, self.now_ms);
                }
                return;
            };
            if exchange.request == SnapshotRequest::Blocks && !self.buffer.awaits_snapshot() {
                return self.end_exchange();
            }
            match self.read_reply(exchange) {
                Ok(true) => {}
                Ok(false) => return,
                Err(why) => self.exchange_failed(&why),
            }
        }
    }

    /// Handles the next reply, and returns false if there is none yet.
    fn read_reply(&mut self, exchange: Exchange) -> Result<bool, String> {
        if self.now_ms >= exchange.ends_ms {
            return Err(format!("it takes more than {} s", MAX_SNAPSHOT_MS / 1000));
        }
        let (header, chunk) = match self.link.next_snapshot_reply() {
            Ok(SnapshotReply::Frames(header, chunk)) => (header, chunk),
            Ok(SnapshotReply::WouldBlock) if self.now_ms < exchange.deadline_ms => {
                return Ok(false);
            }
            Ok(SnapshotReply::WouldBlock) => return Err("no answer in time; check the port".into()),
            Ok(SnapshotReply::Cut) => return Err("over the byte budget".into()),
            Ok(SnapshotReply::Invalid) => return Err("invalid reply; check the port".into()),
            Err(error) => {
                self.socket_error("snapshot", &error);
                return Err("the socket failed".into());
            }
        };
        let header = SnapshotHeader::decode(&header).ok_or("the reply has an unknown format")?;
        if !self.snapshots.accepts(header.publisher) {
            return Err("the socket belongs to another engine or rank; check the port".into());
        }
        match exchange.request {
            SnapshotRequest::Cursor => self.handle_cursor(header),
            SnapshotRequest::Blocks => self.handle_chunk(exchange, header, chunk)?,
        }
        Ok(true)
    }

    fn handle_cursor(&mut self, header: SnapshotHeader) {
        self.end_exchange();
        self.snapshots.heard_ms = self.now_ms;
        let publisher = header.publisher;
        let last = header.cursor;
        if self.buffer.is_led() {
            self.snapshots.cursor_attempts = Attempts::default();
            self.step(Input::Cursor { publisher, last }, self.now_ms);
        } else if let Some(last) = last {
            let position = self.sink.position(&self.source.stream);
            self.buffer.compare_cursor(position, publisher, last);
        }
        self.snapshots.cursor_attempts.record(self.now_ms);
        let is_due = self.buffer.is_led()
            && self.now_ms >= self.snapshots.next_snapshot_ms()
            && self.pending_actions.is_empty()
            && self.sink.wants_snapshot(&self.source.stream);
        if !is_due {
            return;
        }
        self.snapshots.snapshot_attempts.record(self.now_ms);
        if header.status == SnapshotStatus::Unavailable {
            return self.log_snapshot_failure(UNAVAILABLE);
        }
        if self.begin_exchange(SnapshotRequest::Blocks) {
            self.end_replay();
            self.snapshots.applying = Some(Applied::default());
            self.step(Input::SnapshotRequested, self.now_ms);
        }
    }

    fn handle_chunk(
        &mut self,
        exchange: Exchange,
        header: SnapshotHeader,
        chunk: Option<Payload>,
    ) -> Result<(), String> {
        match header.status {
            SnapshotStatus::Available => {}
            SnapshotStatus::Unavailable => return Err(UNAVAILABLE.into()),
            SnapshotStatus::Busy => return Err("the engine is busy".into()),
        }
        let expected = match exchange.previous {
            Some(previous) => SnapshotHeader {
                index: previous.index + 1,
                ..previous
            },
            None => SnapshotHeader { index: 0, ..header },
        };
        if header != expected || header.index >= header.total {
            return Err("its chunks are out of order".into());
        }
        let (cursor, chunk) = header.cursor.zip(chunk).ok_or("the reply is empty")?;
        if self.ranks.is_foreign(&chunk) {
            return Err("the socket belongs to another rank; check the port".into());
        }
        let is_last = header.index + 1 == header.total;
        self.snapshots.running = Some(Exchange {
            deadline_ms: self.now_ms + self.reply_timeout_ms(exchange.request),
            previous: Some(header),
            ..exchange
        });
        if is_last {
            self.end_exchange();
        }
        self.shared.counters.bytes.add(chunk.len() as u64);
        let chunk = Arrival {
            seq: cursor,
            digest: header.publisher,
            names_publisher: true,
            bytes: chunk.len(),
            batch: chunk,
        };
        self.step(Input::SnapshotChunk { chunk, is_last }, self.now_ms);
        Ok(())
    }

    /// Adds the stores of a chunk to the commands that are submitted to the index next.
    pub(super) fn add_chunk(
        &mut self,
        generation: Generation,
        chunk: &Arrival<Payload>,
        is_last: bool,
    ) {
        let Some(mut applied) = self.snapshots.applying else {
            return;
        };
        let changes = catch_panic(|| self.decode_chunk(&chunk.batch));
        let changes = changes.unwrap_or_else(|panic| Err(format!("the decoder panicked: {panic}")));
        let batches = match changes {
            Ok(changes) => split_into_parts(BatchSeq(chunk.seq), changes),
            Err(why) => return self.exchange_failed(&why),
        };
        let sizes = batches.iter().map(Batch::entry_bytes);
        applied.bytes += sizes.clone().sum::<usize>();
        if applied.bytes > MAX_SNAPSHOT_BYTES || sizes.max() > Some(MAX_BATCH_BYTES) {
            let limit = MAX_SNAPSHOT_BYTES >> 20;
            return self.exchange_failed(&format!("its blocks take more than {limit} MiB"));
        }
        let at_ms = self.shared.environment.unix_ms();
        let last = batches.len() - 1;
        for (at, batch) in batches.into_iter().enumerate() {
            let part =
                SnapshotPart::new(self.source.stream.clone(), generation, applied.parts, batch)
                    .with_is_last(is_last && at == last)
                    .with_payload_digest(Some(chunk.digest))
                    .with_at_ms(at_ms)
                    .with_registration(self.source.registration);
            self.batcher.snapshot_part(part);
            applied.parts += 1;
        }
        self.snapshots.applying = (!is_last).then_some(applied);
        if is_last {
            self.snapshots.broken = 0;
            self.shared.counters.snapshots.add(1);
            self.snapshots.logged = None;
            let stream = &self.source.stream;
            tracing::info!(%stream, cursor = chunk.seq, "received a snapshot of the engine");
        }
    }

    fn decode_chunk(&mut self, payload: &[u8]) -> Result<Changes, String> {
        let decoded = decode(payload).map_err(|error| error.to_string())?;
        if let Some(error) = decoded.skip_error {
            return Err(error.to_string());
        }
        Ok(self.hasher.hash(&decoded.batch))
    }

    fn reply_timeout_ms(&self, request: SnapshotRequest) -> u64 {
        let timeouts = match request {
            SnapshotRequest::Cursor => 1,
            SnapshotRequest::Blocks => CHUNK_TIMEOUTS,
        };
        let timeout_ms = self.shared.replay_timeout_ms.saturating_mul(timeouts);
        timeout_ms.min(MAX_SNAPSHOT_MS)
    }

    /// Sends a request, and returns false if that fails.
    fn begin_exchange(&mut self, request: SnapshotRequest) -> bool {
        if let Err(error) = self.link.request_snapshot(request) {
            self.socket_error("snapshot", &error);
            self.exchange_failed("cannot send the request");
            return false;
        }
        self.snapshots.running = Some(Exchange {
            request,
            deadline_ms: self.now_ms + self.reply_timeout_ms(request),
            ends_ms: self.now_ms + MAX_SNAPSHOT_MS,
            previous: None,
        });
        true
    }

    fn end_exchange(&mut self) {
        if let Some(exchange) = self.snapshots.running.take() {
            self.link.end_snapshot();
            self.snapshots.check_soon();
            if exchange.request == SnapshotRequest::Blocks {
                // The pause counts from the end, so that live batches get their turn.
                let attempts = &mut self.snapshots.snapshot_attempts;
                let waited_ms = self.now_ms + MAX_SNAPSHOT_MS - exchange.ends_ms;
                attempts.next_ms = self.now_ms + attempts.pause_ms.max(waited_ms);
            }
        }
    }

    fn exchange_failed(&mut self, why: &str) {
        self.end_exchange();
        let snapshots = &mut self.snapshots;
        if snapshots
            .applying
            .take()
            .is_some_and(|applied| applied.parts > 0)
        {
            snapshots.broken = snapshots.broken.saturating_add(1);
            if snapshots.broken >= MAX_BROKEN {
                snapshots.blocked_until_ms = self.now_ms + BLOCKED_MS;
            }
        }
        self.snapshots.cursor_attempts.record(self.now_ms);
        self.shared.counters.snapshots_failed.add(1);
        self.log_snapshot_failure(why);
        self.queue_actions(Input::SnapshotFailed, self.now_ms);
    }

    fn log_snapshot_failure(&mut self, why: &str) {
        if self.snapshots.logged.as_deref() != Some(why) {
            self.snapshots.logged = Some(why.to_owned());
            let endpoint = self.source.snapshot_endpoint.as_deref();
            tracing::warn!(stream = %self.source.stream, endpoint, why, "cannot get a snapshot of the engine; retrying");
        }
    }
}

/// Divides a chunk's changes into batches of a command's size. Returns at least one.
fn split_into_parts(seq: BatchSeq, changes: Changes) -> Vec<Batch> {
    let mut parts = Vec::new();
    let mut part = Changes::default();
    let mut bytes = 0;
    for change in changes {
        if bytes > 0 && bytes + change.entry_bytes() > MAX_BYTES_PER_COMMAND {
            parts.push(Batch::new(seq, std::mem::take(&mut part)));
            bytes = 0;
        }
        bytes += change.entry_bytes();
        part.push(change);
    }
    parts.push(Batch::new(seq, part));
    parts
}
