//! Second step in each round of a stream's loop: passes the backlog (buffered batches), the replay
//! (batches that the engine resends) and the idle timer to the sequencer, which orders the batches.
//! Executes the sequencer's actions until the batcher, which collects commands for the index, is
//! full.

use kvindex_core::BatchSeq;

use super::{Inbox, MAX_TICK_MS, MIN_TICK_MS, StreamTask};
use crate::limits::MESSAGES_PER_ROUND;
use crate::link::{Payload, ReplayMessage};
use crate::sequencer::{Action, Input, ReplayOutcome};

/// Maximum total time to wait for a replay, as a multiple of the replay timeout. Without this
/// limit, a replay that returns a batch now and then would never end.
const MAX_REPLAY_WAITS: u64 = 10;

#[derive(Debug)]
pub(super) struct RunningReplay {
    from: BatchSeq,
    /// Highest batch number received.
    newest: Option<u64>,
    /// The replay fails unless a new batch arrives before this time.
    deadline_ms: u64,
}

impl RunningReplay {
    pub(super) fn deadline_ms(&self) -> u64 {
        self.deadline_ms
    }
}

impl StreamTask {
    /// Feeds the backlog, the replay and the idle timer to the sequencer. The replay is read only
    /// once the subscription is drained, because messages waiting in the subscription were sent
    /// earlier and may predate an engine restart.
    pub(super) fn sequence(&mut self, inbox: Inbox) {
        self.ask_for_cursor_if_due();
        self.run_actions();
        self.feed_backlog();
        self.talk_to_snapshot_socket(inbox);
        if inbox == Inbox::Drained && self.replay.is_some() && !self.has_unsequenced() {
            if self.buffer.is_led() {
                self.feed_replay();
            } else {
                self.read_probe_reply();
            }
            // Do not time out while the batcher is full, because replies may be waiting unread.
            let is_overdue = self
                .replay
                .as_ref()
                .map(|replay| self.now_ms >= replay.deadline_ms);
            if !self.is_full()
                && is_overdue.is_some_and(|is_overdue| is_overdue || self.replays_take_too_long())
            {
                self.replay_failed("no answer in time");
            }
        }
        if self.now_ms >= self.next_tick_ms {
            self.tick();
        }
    }

    /// Returns true if actions or buffered batches are pending.
    pub(super) fn has_unsequenced(&self) -> bool {
        !self.pending_actions.is_empty() || self.buffer.has_next()
    }

    pub(super) fn is_full(&self) -> bool {
        self.batcher.is_full(self.budget.max_proposal_bytes())
    }

    /// Passes the backlog to the sequencer, if this node leads the stream, that is, submits its
    /// events to the index.
    fn feed_backlog(&mut self) {
        for _ in 0..MESSAGES_PER_ROUND {
            if !self.pending_actions.is_empty() || self.is_full() {
                return;
            }
            let Some((input, received_ms)) = self.buffer.next_input() else {
                return;
            };
            self.step(input, received_ms);
        }
    }

    fn feed_replay(&mut self) {
        for _ in 0..MESSAGES_PER_ROUND {
            if self.is_full() {
                return;
            }
            match self.next_replayed() {
                Some(ReplayMessage::Batch(seq, payload)) => {
                    self.replayed_seq = Some(BatchSeq(seq));
                    let arrival = self.arrival(seq, payload);
                    if self.step(Input::Replayed(arrival), self.now_ms) {
                        return; // a new request replaces this replay
                    }
                }
                Some(ReplayMessage::End) => {
                    self.step(Input::ReplayEnd, self.now_ms);
                    return;
                }
                _ => return,
            }
        }
    }

    /// Returns the next replayed batch of the followed rank, or the end marker, and handles replay
    /// failures. Each new batch extends the deadline.
    pub(super) fn next_replayed(&mut self) -> Option<ReplayMessage> {
        for _ in 0..MESSAGES_PER_ROUND {
            let replay = self.replay.as_mut()?;
            let failure = match self.link.next_replayed() {
                Ok(ReplayMessage::WouldBlock) => return None,
                Ok(ReplayMessage::Batch(seq, payload)) => {
                    if replay.newest < Some(seq) {
                        replay.newest = Some(seq);
                        replay.deadline_ms =
                            self.now_ms.saturating_add(self.shared.replay_timeout_ms);
                    }
                    if !self.is_followed(&payload) {
                        continue;
                    }
                    self.shared.counters.replayed.add(1);
                    return Some(ReplayMessage::Batch(seq, payload));
                }
                Ok(ReplayMessage::End) => {
                    self.end_replay();
                    return Some(ReplayMessage::End);
                }
                Ok(ReplayMessage::Cut) => {
                    // The replay was closed because the byte budget was exceeded. If it returned
                    // nothing, request it again: other sockets may have used up the budget, so the
                    // batches need not be lost.
                    let from = replay.from;
                    let is_empty = replay.newest.is_none();
                    if is_empty && self.buffer.is_led() && self.request_replay(from) {
                        return None;
                    }
                    "over the byte budget"
                }
                Ok(ReplayMessage::Invalid) => "invalid replay message",
                Err(error) => {
                    self.socket_error("replay", &error);
                    "the socket failed"
                }
            };
            self.replay_failed(failure);
            return None;
        }
        None
    }

    /// Checks the idle timers, once every `tick_ms`. On standby, where another node submits the
    /// events, a batch counts as overdue if it is not applied within that interval.
    fn tick(&mut self) {
        let tick_ms = (self.shared.idle_poll_ms / 4).clamp(MIN_TICK_MS, MAX_TICK_MS);
        self.next_tick_ms = self.now_ms + tick_ms;
        if self.replay.is_none() {
            self.replays_waited_ms = None;
        }
        if self.buffer.is_led() {
            // Skip the tick while batches are buffered, because it would move the sequencer's clock
            // past their arrival times.
            if !self.buffer.has_next() {
                self.step(Input::Tick, self.now_ms);
            }
            return;
        }
        if self.buffer.needs_trim() {
            self.buffer.trim(self.sink.position(&self.source.stream));
        }
        self.buffer.update_lag(self.now_ms, tick_ms);
        self.probe_engine();
    }

    /// Passes one input to the sequencer, as of `at_ms`, and executes the resulting actions until
    /// the batcher is full. Returns true if a new replay was requested, or if a pending action may
    /// request one.
    pub(super) fn step(&mut self, input: Input<Payload>, at_ms: u64) -> bool {
        self.queue_actions(input, at_ms);
        self.run_actions() || !self.pending_actions.is_empty()
    }

    pub(super) fn queue_actions(&mut self, input: Input<Payload>, at_ms: u64) {
        let mut actions = Vec::new();
        self.buffer.step(input, at_ms, &mut actions);
        self.pending_actions.extend(actions);
    }

    /// Executes the pending actions until the batcher is full. Returns true if a new replay was
    /// requested.
    fn run_actions(&mut self) -> bool {
        let mut requested = false;
        while !self.is_full()
            && let Some(action) = self.pending_actions.pop_front()
        {
            match action {
                Action::Apply {
                    generation,
                    seq,
                    digest,
                    batch,
                } => {
                    if self.replayed_seq == Some(seq) {
                        self.status.mark_catching_up();
                    }
                    self.add_batch(generation, seq, digest, &batch);
                }
                Action::NewGeneration(generation) => {
                    self.status.mark_catching_up();
                    self.new_generation(generation);
                }
                Action::Gap {
                    generation,
                    first,
                    last,
                } => {
                    self.status.mark_catching_up();
                    self.gap(generation, first..=last);
                }
                Action::Restore {
                    generation,
                    chunk,
                    is_last,
                } => {
                    self.status.mark_catching_up();
                    self.add_chunk(generation, &chunk, is_last);
                }
                Action::Duplicate => self.shared.counters.duplicates.add(1),
                Action::RequestReplay { from } => {
                    requested = true;
                    if !self.request_replay(from) {
                        self.queue_actions(Input::ReplayFailed, self.now_ms);
                    }
                }
            }
        }
        requested
    }

    /// Requests the engine's batches from `from` on. Returns false if that is not possible, or if
    /// the previous replays took too long: the sequencer then continues without the missing
    /// batches.
    pub(super) fn request_replay(&mut self, from: BatchSeq) -> bool {
        self.end_replay();
        if self.replays_take_too_long() {
            let stream = &self.source.stream;
            let endpoint = self.source.replay_endpoint.as_deref();
            tracing::warn!(%stream, endpoint, %from, "replay takes too long; continuing without the missing batches");
            return false;
        }
        self.replays_waited_ms.get_or_insert(0);
        self.shared.counters.replays_requested.add(1);
        match self.link.request_replay(from) {
            Ok(()) => {
                let deadline_ms = self.now_ms.saturating_add(self.shared.replay_timeout_ms);
                self.replay = Some(RunningReplay {
                    from,
                    newest: None,
                    deadline_ms,
                });
            }
            Err(error) => {
                self.socket_error("replay", &error);
                self.count_failed_replay("cannot send the request");
            }
        }
        self.replay.is_some()
    }

    fn replays_take_too_long(&self) -> bool {
        self.replays_waited_ms.unwrap_or(0)
            >= self
                .shared
                .replay_timeout_ms
                .saturating_mul(MAX_REPLAY_WAITS)
    }

    pub(super) fn end_replay(&mut self) {
        self.replay = None;
        self.link.end_replay();
    }

    fn replay_failed(&mut self, why: &str) {
        self.end_replay();
        self.count_failed_replay(why);
        self.buffer
            .probe_ended(ReplayOutcome::Incomplete, self.now_ms);
        self.step(Input::ReplayFailed, self.now_ms);
    }

    fn count_failed_replay(&self, why: &str) {
        self.shared.counters.replays_failed.add(1);
        let endpoint = self.source.replay_endpoint.as_deref().unwrap_or_default();
        tracing::debug!(stream = %self.source.stream, endpoint, why, "replay failed");
    }
}
