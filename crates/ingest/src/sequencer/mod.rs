//! Orders the batches of one stream exactly once across losses, duplicates and engine restarts. A pure state machine
//! without clock or sockets: batches and time are its input, [`Action`]s its output, so every rule is tested without a
//! network.
//!
//! Sequence numbers do not reveal a restart, because an engine counts from 0 again and does not announce it. So after a
//! gap, a reconnect or a long silence, the *last applied* batch is requested again and its digest compared:
//!
//! ```text
//!   seq == next ──────────────▶ Apply
//!   seq <  next, same digest ─▶ Duplicate
//!   seq <  next, other digest ▶ engine restarted: NewGeneration, replay from 0
//!   seq <  next, no digest ───▶ the same; but if a replay has overtaken the live batches, a replay decides
//!   seq >  next ──────────────▶ replay from the last applied batch
//!                                 first reply has the same digest    ▶ apply the missing batches
//!                                 other digest, or no batch at all   ▶ engine restarted
//!                                 starts later, ends early or fails  ▶ Gap for batches still missing
//! ```
//!
//! After a reconnect without a working replay, receiving the next or a higher number proves nothing: a restarted engine
//! may have sent that many batches unnoticed. The generation counts as the same only if there was no time for that.
//!
//! A stream that the index already has blocks of starts in doubt, see `doubt`.

mod contract;
mod digests;
mod doubt;
mod holdback;
mod replaying;

#[cfg(test)]
mod doubt_test;
#[cfg(test)]
mod rules_test;
#[cfg(test)]
mod simulation_test;

use kvindex_core::BatchSeq;
use kvindex_core::ids::Generation;

pub use contract::{Action, Arrival, Input, Resume, SequencerConfig, SyncPhase};
use digests::Digests;
pub use doubt::VerifiedPosition;
use doubt::{Doubt, DuplicatesUntil};
use holdback::Holdback;

/// The state machine of one stream.
#[derive(Debug)]
pub struct Sequencer<B> {
    config: SequencerConfig,
    generation: Generation,
    /// The index has blocks that cannot be verified, so the first message starts a new generation.
    needs_new_generation: bool,
    /// Set while it is not verified that the engine is still in the index's generation.
    doubt: Option<Doubt>,
    /// Set after that was verified, while batches that the index already has may still arrive.
    duplicates: Option<DuplicatesUntil>,
    /// Batches that were buffered earlier are being read. They are held back until [`Input::Connected`].
    hold_until_connected: bool,
    /// Number of the next batch to apply.
    next: u64,
    applied: Digests,
    replay: Option<Replay>,
    /// Live batches that wait for the replay to end.
    held: Holdback<B>,
    /// The last applied batch came from a replay, so live batches with lower numbers may still arrive.
    replay_is_ahead: bool,
    /// The next live batch is the first one on its connection.
    first_on_connection: bool,
    /// A message of the engine was received, live or by replay.
    has_received: bool,
    /// Set after a reconnect, until a replay has verified the generation.
    reconnected: bool,
    /// That replay failed. The next batch requests another one; if it fails too, sequence numbers decide, as without a
    /// replay socket.
    verification_failed: bool,
    /// Nothing was received since a connection was lost, so the engine may have restarted.
    silent_since_disconnect: bool,
    /// Time of the last message before that.
    alive_ms: u64,
    /// The next [`Input::Connected`] reports a new connection. Batches before it arrived on an earlier one.
    next_connect_is_reconnect: bool,
    /// Time of the current input.
    now_ms: u64,
    /// Received batches may come from an earlier connection.
    origin_unclear: bool,
    /// Highest number known to exist in this generation.
    newest: Option<u64>,
    behind_since_ms: Option<u64>,
    /// The publisher is connected. Only then does silence trigger a replay.
    connected: bool,
    last_activity_ms: u64,
    idle_backoff: u64,
}

/// A requested replay.
#[derive(Debug, Clone, Copy)]
struct Replay {
    from: u64,
    /// `next` at the time of the request, to see whether the replay returned anything new.
    next_before: u64,
    /// Whether it is verified that the engine has not restarted.
    verified: bool,
    /// Whether a reply was received.
    answered: bool,
    cause: ReplayCause,
}

impl Replay {
    fn is_confirmed(&self) -> bool {
        self.verified && self.answered
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReplayCause {
    /// A live batch showed that earlier ones are missing.
    Gap,
    /// First connection, reconnect or new generation: batches may be missing.
    Resync,
    /// Silence: most likely nothing is missing.
    Idle,
}

/// Shortest time between two batches of one engine, in milliseconds. Each batch is a step of its scheduler.
const MIN_STEP_MS: u64 = 1;

impl<B> Sequencer<B> {
    /// Creates a sequencer for a new stream or, with `resume`, for one that the index already has blocks of.
    #[must_use]
    pub fn new(config: SequencerConfig, resume: Option<Resume>) -> Self {
        let last = resume.and_then(|resume| resume.last());
        let mut applied = Digests::default();
        last.iter()
            .for_each(|(seq, digest)| applied.insert(*seq, *digest));
        Self {
            config,
            generation: resume.map_or(Generation(0), |resume| resume.generation),
            // If nothing was applied, there are no blocks of an earlier generation to discard.
            needs_new_generation: resume.is_some_and(|resume| resume.applied.is_some())
                && last.is_none(),
            doubt: last.map(|_| Doubt::default()),
            duplicates: None,
            hold_until_connected: false,
            next: last.map_or(0, |(seq, _)| seq.saturating_add(1)),
            applied,
            replay: None,
            held: Holdback::default(),
            replay_is_ahead: false,
            first_on_connection: false,
            has_received: false,
            reconnected: false,
            verification_failed: false,
            silent_since_disconnect: false,
            alive_ms: 0,
            next_connect_is_reconnect: false,
            now_ms: 0,
            origin_unclear: false,
            newest: None,
            behind_since_ms: None,
            connected: false,
            last_activity_ms: 0,
            idle_backoff: 1,
        }
    }

    /// Processes one input and appends the resulting actions to `out`. `now_ms` must be monotonic.
    pub fn step(&mut self, input: Input<B>, now_ms: u64, out: &mut Vec<Action<B>>) {
        self.now_ms = now_ms;
        match input {
            Input::Live(arrival) => {
                self.touch(now_ms);
                self.handle_live(arrival, out);
            }
            Input::Replayed(arrival) => {
                self.touch(now_ms);
                self.handle_replayed(arrival, out);
            }
            Input::ReplayEnd => {
                self.touch(now_ms);
                self.replay_end(out);
            }
            Input::ReplayFailed => self.replay_failed(out),
            Input::Connected => {
                self.touch(now_ms);
                self.connect(out);
            }
            Input::Disconnected => {
                self.connected = false;
                self.silent_since_disconnect = self.applied.last().is_some();
                self.next_connect_is_reconnect = true;
            }
            Input::Replaced => {
                self.touch(now_ms);
                self.replace(out);
            }
            Input::Tick => self.tick(now_ms, out),
        }
        self.update_lag(now_ms);
    }

    /// Returns whether the index is up to date with the stream.
    #[must_use]
    pub fn phase(&self) -> SyncPhase {
        let replaying = self.verification_failed
            || self
                .replay
                .is_some_and(|replay| replay.cause != ReplayCause::Idle);
        let known = self.has_received && !self.silent_since_disconnect && self.doubt.is_none();
        match (known, replaying || self.has_missing()) {
            (false, _) => SyncPhase::Unverified,
            (true, true) => SyncPhase::CatchingUp,
            (true, false) => SyncPhase::CaughtUp,
        }
    }

    /// Returns when the oldest unapplied batch became known, or `None` if there is none.
    #[must_use]
    pub fn behind_since_ms(&self) -> Option<u64> {
        self.behind_since_ms
    }

    /// Returns the stream's generation.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.generation
    }

    /// Returns the number of the next batch to apply.
    #[must_use]
    pub fn next_seq(&self) -> BatchSeq {
        BatchSeq(self.next)
    }

    fn touch(&mut self, now_ms: u64) {
        self.last_activity_ms = now_ms;
        self.idle_backoff = 1;
    }

    fn has_missing(&self) -> bool {
        !self.held.is_empty() || self.newest.is_some_and(|newest| newest >= self.next)
    }

    fn update_lag(&mut self, now_ms: u64) {
        self.behind_since_ms = match self.has_missing() {
            true => self.behind_since_ms.or(Some(now_ms)),
            false => None,
        };
    }

    fn handle_live(&mut self, arrival: Arrival<B>, out: &mut Vec<Action<B>>) {
        if arrival.seq == u64::MAX {
            return; // reserved for the end marker
        }
        self.has_received = true;
        self.connected = true;
        if std::mem::take(&mut self.first_on_connection) && !self.continues_held(&arrival) {
            self.held.clear();
        }
        self.accept(arrival, out);
        if !self.silent_since_disconnect {
            self.alive_ms = self.now_ms;
        }
    }

    /// Returns true if the held-back batches, which arrived on an earlier connection, belong to the same generation as
    /// `arrival`. The engine may have reached the next number after a restart, so with a replay socket that proves
    /// nothing: the batches are requested again.
    fn continues_held(&self, arrival: &Arrival<B>) -> bool {
        let proves = !self.config.has_replay || !self.may_have_restarted(arrival.seq);
        proves && self.held.continues_with(arrival)
    }

    /// Handles a live batch, newly received or previously held back.
    fn accept(&mut self, arrival: Arrival<B>, out: &mut Vec<Action<B>>) {
        match &mut self.replay {
            None => match self.needs_verification() {
                true => self.hold_and_verify(arrival, out),
                false => self.process_live(arrival, out),
            },
            // The generation is verified and no earlier batch is missing, so the batch need not wait for the replay's
            // end. A reply was received, so no more batches of an earlier connection can follow.
            Some(replay)
                if replay.is_confirmed() && arrival.seq == self.next && self.held.is_empty() =>
            {
                replay.next_before += 1;
                self.process_live(arrival, out);
            }
            Some(_) => {
                self.newest = self.newest.max(Some(arrival.seq));
                self.hold(arrival);
            }
        }
    }

    /// Holds a batch back.
    fn hold(&mut self, arrival: Arrival<B>) {
        self.held.push(arrival);
    }

    /// Drops a batch if it is the first one held back, and returns whether it was. The resulting gap is detected and
    /// replayed like any other.
    pub(crate) fn drop_held(&mut self, seq: u64, digest: u64) -> bool {
        let is_first = self
            .held
            .front()
            .is_some_and(|first| (first.seq, first.digest) == (seq, digest));
        is_first && self.held.pop().is_some()
    }

    /// Holds a batch back in front of all others, and requests the missing batches before it.
    fn fetch_before(&mut self, arrival: Arrival<B>, out: &mut Vec<Action<B>>) {
        self.newest = self.newest.max(Some(arrival.seq));
        self.held.push_front(arrival);
        self.request_replay(ReplayCause::Gap, out);
    }

    /// Applies the rules of the module documentation to a live batch that need not wait for a replay.
    pub(super) fn process_live(&mut self, arrival: Arrival<B>, out: &mut Vec<Action<B>>) {
        self.new_generation_if_needed(out);
        if let Some(doubt) = self.doubt {
            return self.handle_in_doubt(doubt, arrival, out);
        }
        if !self.config.has_replay {
            self.reconnected = false; // without a replay socket, numbers decide
        }
        let seq = arrival.seq;
        if self.is_already_indexed(&arrival) {
            out.push(Action::Duplicate);
        } else if seq < self.next {
            self.process_old_number(arrival, out);
        } else if seq == self.next && !self.verification_failed {
            if std::mem::take(&mut self.silent_since_disconnect) && self.may_have_restarted(seq) {
                self.live_after_restart(arrival, out);
            } else {
                self.apply(arrival, out);
            }
        } else if self.config.has_replay {
            self.fetch_before(arrival, out);
        } else {
            self.skip_to(seq, out);
            self.apply(arrival, out);
        }
    }

    /// Handles a live batch whose number was already applied or declared lost.
    fn process_old_number(&mut self, arrival: Arrival<B>, out: &mut Vec<Action<B>>) {
        match self.applied.get(arrival.seq) {
            Some(digest) if digest == arrival.digest => {
                self.silent_since_disconnect = false;
                out.push(Action::Duplicate);
            }
            // The batch may only be late, because replays use another socket. It is dropped if the next replay verifies
            // the generation.
            None if self.replay_is_ahead => self.fetch_before(arrival, out),
            _ => self.live_after_restart(arrival, out),
        }
    }

    /// Returns true if an engine that restarted after its last message could have reached batch `seq` by now.
    fn may_have_restarted(&self, seq: u64) -> bool {
        seq <= self.now_ms.saturating_sub(self.alive_ms) / MIN_STEP_MS
    }

    fn live_after_restart(&mut self, arrival: Arrival<B>, out: &mut Vec<Action<B>>) {
        // The held-back batches arrived after this one, so they belong to the new generation and are kept.
        self.new_generation(out);
        self.process_live(arrival, out);
    }

    fn new_generation_if_needed(&mut self, out: &mut Vec<Action<B>>) {
        if std::mem::take(&mut self.needs_new_generation) {
            self.new_generation(out);
        }
    }

    /// Starts a new generation and discards the state of the old one.
    fn new_generation(&mut self, out: &mut Vec<Action<B>>) {
        self.generation = Generation(self.generation.0.saturating_add(1));
        self.needs_new_generation = false;
        self.mark_verified();
        self.duplicates = None;
        self.next = 0;
        self.applied = Digests::default();
        self.replay_is_ahead = false;
        self.newest = None;
        out.push(Action::NewGeneration(self.generation));
    }

    fn apply(&mut self, arrival: Arrival<B>, out: &mut Vec<Action<B>>) {
        self.applied.insert(arrival.seq, arrival.digest);
        self.replay_is_ahead = false;
        // No publisher reaches 2^64. Saturation only affects forged numbers.
        self.next = arrival.seq.saturating_add(1);
        let generation = self.generation;
        let seq = BatchSeq(arrival.seq);
        out.push(Action::Apply {
            generation,
            seq,
            digest: arrival.digest,
            batch: arrival.batch,
        });
    }

    /// Skips missing batches before `seq` that cannot be replayed: they are lost, or the engine has restarted.
    fn skip_to(&mut self, seq: u64, out: &mut Vec<Action<B>>) {
        if self.silent_since_disconnect && self.may_have_restarted(seq) {
            self.new_generation(out);
        }
        self.gap_to(seq, out);
    }

    /// Declares all missing batches before `seq` lost. The gap policy decides whether earlier blocks are kept.
    fn gap_to(&mut self, seq: u64, out: &mut Vec<Action<B>>) {
        if seq > self.next {
            self.silent_since_disconnect = false;
            let first = BatchSeq(self.next);
            let last = BatchSeq(seq - 1);
            out.push(Action::Gap {
                generation: self.generation,
                first,
                last,
            });
            self.next = seq;
        }
    }

    fn mark_verified(&mut self) {
        self.doubt = None;
        self.reconnected = false;
        self.verification_failed = false;
        self.silent_since_disconnect = false;
    }

    fn connect(&mut self, out: &mut Vec<Action<B>>) {
        self.connected = true;
        self.connection_changed();
        if std::mem::take(&mut self.next_connect_is_reconnect) {
            // Batches of the earlier connection prove nothing about the engine on this connection.
            self.silent_since_disconnect = self.applied.last().is_some();
        }
        if !self.config.has_replay {
            self.reconnected = self.applied.last().is_some();
            return;
        }
        self.reconnected = self.applied.last().is_some() || !self.held.is_empty();
        // Also if a replay is running: the engine that answers it may have restarted, and the held-back batches arrived
        // on an earlier connection.
        self.request_replay(ReplayCause::Resync, out);
    }

    /// Switches to another engine. The held-back batches belong to the previous one.
    fn replace(&mut self, out: &mut Vec<Action<B>>) {
        self.held.clear();
        if self.applied.last().is_some() {
            self.new_generation(out);
        }
        if self.config.has_replay {
            self.request_replay(ReplayCause::Resync, out);
        }
    }

    fn tick(&mut self, now_ms: u64, out: &mut Vec<Action<B>>) {
        self.tick_in_doubt(now_ms, out);
        let silence = now_ms.saturating_sub(self.last_activity_ms);
        let due = silence >= self.config.idle_poll_ms.saturating_mul(self.idle_backoff);
        if self.config.has_replay && self.connected && self.replay.is_none() && due {
            self.last_activity_ms = now_ms;
            self.request_replay(ReplayCause::Idle, out);
        }
    }
}
