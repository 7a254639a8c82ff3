//! Puts the batches of one stream in order, so that each is applied exactly once despite losses,
//! duplicates and engine restarts. Each restart begins a new *generation*. This is a pure state
//! machine without clock or sockets: batches and time are its input, [`Action`]s its output, so
//! every rule is tested without a network.
//!
//! Sequence numbers do not reveal a restart, because an engine counts from 0 again and does not
//! announce it. So after a gap, a reconnect or a long silence, the sequencer requests a *replay*:
//! the engine resends its batches from the *last applied* one on. That batch's digest (payload
//! hash) is compared with the stored one:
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
//! After a reconnect without a working replay, receiving the next or a higher number proves
//! nothing: a restarted engine may have sent that many batches unnoticed. The generation counts as
//! unchanged only if too little time has passed for a restarted engine to reach that number.
//!
//! None of this guessing is needed for an engine with snapshots; see `snapshots`.
//!
//! # A reconnect without a replay socket
//!
//! Without a reply, only the next batch can decide:
//!
//! | received since the reconnect | the engine | earlier blocks |
//! |---|---|---|
//! | nothing | may have restarted | stay, and are suspect |
//! | a lower number than expected | restarted | are dropped |
//! | the expected number, out of reach of a restarted engine | is the same process | stay |
//! | the expected number, otherwise | may have restarted | are dropped |
//! | a higher number, out of reach of a restarted engine | lost batches | follow the gap policy |
//! | a higher number, otherwise | may have restarted | are dropped |
//!
//! "Out of reach" assumes that an engine publishes at most one batch in a millisecond. For example,
//! if its last batch came 2 s ago, a restarted engine cannot have reached number 50,000. A resumed
//! stream counts that time from the last applied batch, and always accepts the expected number.
//!
//! An engine's last batches may still be unread when it disconnects. If they are read before the
//! reconnect, they verify nothing, and may be mistaken for a restart or a gap. If they are read
//! afterwards, they count for the new connection. Without a replay socket, old blocks can then stay
//! live until the restarted engine publishes.
//!
//! # States
//!
//! Three enums change independently, because connection events, live batches and replays use
//! different sockets and overtake each other.
//!
//! **`Connection`** records on which connection the next live batch arrives. Batches may still be
//! read after their connection was lost. `Connected` leads from every state to `New`.
//!
//! ```text
//!   state          live batch   Disconnected
//!   Initial        Receiving    Lost
//!   New            Receiving    LostWhileNew
//!   Receiving      Receiving    Lost
//!   Lost           Draining     Lost
//!   LostWhileNew   Draining     LostWhileNew
//!   Draining       Draining     Lost
//! ```
//!
//! **`Verification`** records whether that connection's batches belong to the current generation.
//! Three events lead from every state to `Verified`: a replay that begins with the last applied
//! batch, a new generation, and a complete replay from 0 after which no batch is held back.
//!
//! ```text
//!   state                 event                                               next state
//!   Verified              Connected after earlier batches                     Reconnected
//!   Reconnected           its replay fails                                    ReplayFailed
//!                         a live batch, if there is no replay socket          Verified: the number decides
//!                         Connected, and no batch is applied or held back     Verified
//!   ReplayFailed          the replay for the next batch or a silence fails    Verified: the numbers decide
//!                         Connected, and no batch is applied or held back     ReplayFailedEarlier
//!   ReplayFailedEarlier   any replay fails                                    Verified: the numbers decide
//!                         Connected after earlier batches                     ReplayFailed
//!   Resumed               the start, if the index has blocks; see `resume`    Verified
//! ```
//!
//! **`ReplayState`** records whether a replay or a snapshot is being fetched. Live batches are held
//! back meanwhile.
//!
//! For example, batches 0 to 5 are applied, the connection breaks and returns, and the engine has
//! published batch 6:
//!
//! ```text
//!   input          Connection   Verification   ReplayState    action
//!   Disconnected   Lost         Verified       NotRequested
//!   Connected      New          Reconnected    Running        RequestReplay from 5
//!   Replayed 5     New          Verified       Running        (the digest is the same)
//!   Replayed 6     New          Verified       Running        Apply 6
//!   ReplayEnd      New          Verified       NotRequested
//!   Live 7         Receiving    Verified       NotRequested   Apply 7
//! ```
//!
//! `Verification` is about the batches that were received. Whether the engine has restarted *since*
//! is a separate fact, `silent_since_disconnect`, which holds in this example from the first input
//! until batch 5 is replayed.

mod connection;
mod contract;
mod digests;
mod holdback;
mod replaying;
mod resume;
mod snapshots;
mod verification;

#[cfg(test)]
pub(crate) mod inputs_test;
#[cfg(test)]
mod resume_test;
#[cfg(test)]
mod rules_test;
#[cfg(test)]
mod simulation_test;

use kvindex_core::BatchSeq;
use kvindex_core::ids::Generation;

pub(crate) use connection::BatchOrigin;
use connection::Connection;
pub(crate) use contract::{Action, Arrival, Input, SequencerConfig};
pub use contract::{Resume, SyncPhase};
use digests::Digests;
use holdback::Holdback;
pub(crate) use replaying::ReplayOutcome;
use resume::DuplicatesUntil;
pub(crate) use resume::VerifiedPosition;
use verification::{UnverifiedResume, Verification};

/// The state machine of one stream.
#[derive(Debug)]
pub(crate) struct Sequencer<B> {
    config: SequencerConfig,
    generation: Generation,
    connection: Connection,
    origin: BatchOrigin,
    verification: Verification,
    replay: ReplayState,
    /// Whether the index has blocks that cannot be verified, so that the first message must start a
    /// new generation.
    needs_new_generation: bool,
    /// Identifies the already indexed batches that may still arrive after a resumed stream is
    /// verified.
    duplicates: Option<DuplicatesUntil>,
    /// Number of the next batch to apply.
    next: u64,
    applied: Digests,
    /// Live batches that wait for the replay to end.
    held: Holdback<B>,
    /// Whether the last applied batch came from a replay, so that live batches with lower numbers
    /// may still arrive.
    replay_is_ahead: bool,
    /// Whether any message was received from the engine, live or by replay.
    has_received: bool,
    /// Whether nothing was received since a connection was lost, in which case the engine may have
    /// restarted.
    silent_since_disconnect: bool,
    /// Time of the last live batch. Not updated while `silent_since_disconnect` is set.
    alive_ms: u64,
    /// Time of the current input.
    now_ms: u64,
    /// Highest sequence number known to exist in this generation.
    newest: Option<u64>,
    /// The engine's last batch according to its latest cursor.
    announced: Option<u64>,
    /// Whether the engine's latest message had its publisher's id.
    knows_publisher: bool,
    behind_since_ms: Option<u64>,
    last_activity_ms: u64,
    idle_backoff: u64,
}

/// Whether the sequencer waits for a replay.
#[derive(Debug, Clone, Copy)]
enum ReplayState {
    NotRequested,
    /// The replay request is deferred until [`Input::Connected`], while previously buffered batches
    /// are read and held back.
    Deferred,
    Running(Replay),
    /// A snapshot of the engine is being fetched in place of a replay.
    Snapshot,
}

impl ReplayState {
    fn running(self) -> Option<Replay> {
        match self {
            Self::Running(replay) => Some(replay),
            Self::NotRequested | Self::Deferred | Self::Snapshot => None,
        }
    }

    fn is_running(self) -> bool {
        matches!(self, Self::Running(_))
    }

    fn is_deferred(self) -> bool {
        matches!(self, Self::Deferred)
    }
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
    /// The stream has been idle. Most likely nothing is missing.
    Idle,
}

/// Shortest time between two batches of one engine, in milliseconds. Each batch is a step of its
/// scheduler.
const MIN_STEP_MS: u64 = 1;

impl<B> Sequencer<B> {
    /// Creates a sequencer for a new stream or, with `resume`, for one that the index already has
    /// blocks of.
    #[must_use]
    pub(crate) fn new(config: SequencerConfig, resume: Option<Resume>) -> Self {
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
            connection: Connection::Initial,
            origin: BatchOrigin::LastConnection,
            verification: match last {
                Some(_) => Verification::Resumed(UnverifiedResume::default()),
                None => Verification::Verified,
            },
            duplicates: None,
            next: last.map_or(0, |(seq, _)| seq.saturating_add(1)),
            applied,
            replay: ReplayState::NotRequested,
            held: Holdback::default(),
            replay_is_ahead: false,
            has_received: false,
            silent_since_disconnect: false,
            alive_ms: 0,
            now_ms: 0,
            newest: None,
            announced: None,
            knows_publisher: false,
            behind_since_ms: None,
            last_activity_ms: 0,
            idle_backoff: 1,
        }
    }

    /// Processes one input and appends the resulting actions to `out`. `now_ms` must be monotonic.
    pub(crate) fn step(&mut self, input: Input<B>, now_ms: u64, out: &mut Vec<Action<B>>) {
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
                self.connection = self.connection.after_disconnect();
                self.silent_since_disconnect = self.applied.last().is_some();
            }
            Input::Replaced => {
                self.touch(now_ms);
                self.replace(out);
            }
            Input::Cursor { publisher, last } => {
                self.touch(now_ms);
                self.handle_cursor(publisher, last, out);
            }
            Input::SnapshotRequested => self.replay = ReplayState::Snapshot,
            Input::SnapshotChunk { chunk, is_last } => {
                self.touch(now_ms);
                self.handle_chunk(chunk, is_last, out);
            }
            Input::SnapshotFailed => self.end_snapshot(out),
            Input::Tick if self.awaits_snapshot() => {}
            Input::Tick => self.tick(now_ms, out),
        }
        self.update_lag(now_ms);
    }

    /// Returns whether the index is up to date with the stream.
    #[must_use]
    pub(crate) fn phase(&self) -> SyncPhase {
        let replaying = self.verification.must_repeat_replay()
            || self.awaits_snapshot()
            || self
                .replay
                .running()
                .is_some_and(|replay| replay.cause != ReplayCause::Idle);
        let known = self.has_received
            && !self.silent_since_disconnect
            && self.verification.unverified_resume().is_none();
        match (known, replaying || self.has_missing()) {
            (false, _) => SyncPhase::Unverified,
            (true, true) => SyncPhase::CatchingUp,
            (true, false) => SyncPhase::CaughtUp,
        }
    }

    /// Returns when the oldest unapplied batch became known, or `None` if there is none.
    #[must_use]
    pub(crate) fn behind_since_ms(&self) -> Option<u64> {
        self.behind_since_ms
    }

    /// Returns the stream's generation.
    #[must_use]
    pub(crate) fn generation(&self) -> Generation {
        self.generation
    }

    /// Returns the number of the next batch to apply.
    #[must_use]
    pub(crate) fn next_seq(&self) -> BatchSeq {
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
        let is_first = self.connection.awaits_first_batch();
        self.connection = self.connection.after_batch();
        if is_first && !self.continues_held(&arrival) {
            self.held.clear();
        }
        self.check_publisher(&arrival, out);
        self.accept(arrival, out);
        if !self.silent_since_disconnect {
            self.alive_ms = self.now_ms;
        }
    }

    /// Returns true if the batches held back from an earlier connection belong to the same
    /// generation as `arrival`, judging by consecutive numbers. If a restarted engine could have
    /// reached those numbers and there is a replay socket, returns false, so that the batches are
    /// requested again.
    fn continues_held(&self, arrival: &Arrival<B>) -> bool {
        let proves = !self.config.has_replay || !self.may_have_restarted(arrival.seq);
        proves && self.held.continues_with(arrival)
    }

    /// Handles a live batch, newly received or previously held back.
    fn accept(&mut self, arrival: Arrival<B>, out: &mut Vec<Action<B>>) {
        match &mut self.replay {
            ReplayState::NotRequested | ReplayState::Deferred => match self.needs_verification() {
                true => self.hold_and_verify(arrival, out),
                false => self.process_live(arrival, out),
            },
            // The generation is verified and no earlier batch is missing, so the batch need not
            // wait for the replay's end. Replay replies are read only after all waiting live
            // messages, and one was read, so no more batches of an earlier connection can follow.
            ReplayState::Running(replay)
                if replay.is_confirmed() && arrival.seq == self.next && self.held.is_empty() =>
            {
                replay.next_before += 1;
                self.process_live(arrival, out);
            }
            ReplayState::Running(_) | ReplayState::Snapshot => {
                self.newest = self.newest.max(Some(arrival.seq));
                self.hold(arrival);
            }
        }
    }

    fn hold(&mut self, arrival: Arrival<B>) {
        self.held.push(arrival);
    }

    /// Drops a batch if it is the first one held back, and returns whether it was. The resulting
    /// gap is detected and replayed like any other.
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

    /// Applies the rules of the module documentation to a live batch that need not wait for a
    /// replay.
    pub(super) fn process_live(&mut self, arrival: Arrival<B>, out: &mut Vec<Action<B>>) {
        self.new_generation_if_needed(out);
        if let Verification::Resumed(resume) = self.verification {
            return self.verify_resume_by_number(resume, arrival, out);
        }
        if !self.config.has_replay {
            // Without a replay there is no digest to compare, so rely on the sequence number.
            self.verification = self.verification.without_comparison();
        }
        let seq = arrival.seq;
        if self.is_already_indexed(&arrival) {
            out.push(Action::Duplicate);
        } else if seq < self.next {
            self.process_old_number(arrival, out);
        } else if seq == self.next && !self.verification.must_repeat_replay() {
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
        match self.applied_digest(&arrival) {
            Some(digest) if digest == arrival.digest => {
                self.silent_since_disconnect = false;
                out.push(Action::Duplicate);
            }
            // No digest is stored for this number, but the engine need not have restarted: a
            // replay, which uses another socket, may have overtaken this batch. Hold it back, and
            // drop it if the next replay verifies the generation.
            None if self.replay_is_ahead => self.fetch_before(arrival, out),
            _ => self.live_after_restart(arrival, out),
        }
    }

    /// Returns the digest of the applied batch with the number of `arrival`, if it is known.
    fn applied_digest(&self, arrival: &Arrival<B>) -> Option<u64> {
        if arrival.names_publisher {
            // All batches of a publisher have the same digest.
            self.applied.last().map(|(_, digest)| digest)
        } else {
            self.applied.get(arrival.seq)
        }
    }

    /// Returns true if an engine that restarted after its last message could have reached batch
    /// `seq` by now.
    fn may_have_restarted(&self, seq: u64) -> bool {
        self.may_have_restarted_since(self.alive_ms.cast_signed(), seq)
    }

    /// Returns true if an engine that restarted after `alive_ms` could have reached batch `seq` by
    /// now.
    fn may_have_restarted_since(&self, alive_ms: i64, seq: u64) -> bool {
        let silence_ms = self.now_ms.cast_signed().saturating_sub(alive_ms).max(0);
        !self.knows_publisher && seq <= silence_ms.cast_unsigned() / MIN_STEP_MS
    }

    fn live_after_restart(&mut self, arrival: Arrival<B>, out: &mut Vec<Action<B>>) {
        // The held-back batches arrived after this one, so they belong to the new generation and
        // are kept.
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
        self.announced = None;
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

    /// Skips missing batches before `seq` that cannot be replayed: they are lost, or the engine has
    /// restarted.
    fn skip_to(&mut self, seq: u64, out: &mut Vec<Action<B>>) {
        if self.silent_since_disconnect && self.may_have_restarted(seq) {
            self.new_generation(out);
        }
        self.gap_to(seq, out);
    }

    /// Declares all missing batches before `seq` lost. The gap policy decides whether earlier
    /// blocks are kept.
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
        self.verification = Verification::Verified;
        self.silent_since_disconnect = false;
    }

    fn connect(&mut self, out: &mut Vec<Action<B>>) {
        if self.connection.may_have_ended() {
            // Batches of the earlier connection prove nothing about the engine on this connection.
            self.silent_since_disconnect = self.applied.last().is_some();
        }
        self.connection = Connection::New;
        self.duplicates = None;
        // Without a replay socket, this connection's first batch determines whether the held-back
        // batches are kept.
        let follows_batches =
            self.applied.last().is_some() || self.config.has_replay && !self.held.is_empty();
        self.verification = if follows_batches {
            self.verification.after_reconnect()
        } else {
            self.verification.without_comparison()
        };
        if self.config.has_replay {
            // Request a replay even if one is running: the engine that answers it may have
            // restarted, and the held-back batches arrived on an earlier connection.
            self.request_replay(ReplayCause::Resync, out);
        }
    }

    /// Switches to another engine. The held-back batches belong to the previous one.
    fn replace(&mut self, out: &mut Vec<Action<B>>) {
        self.held.clear();
        self.end_snapshot(out);
        if self.applied.last().is_some() {
            self.new_generation(out);
        }
        if self.config.has_replay {
            self.request_replay(ReplayCause::Resync, out);
        }
    }

    fn tick(&mut self, now_ms: u64, out: &mut Vec<Action<B>>) {
        self.tick_unverified(now_ms, out);
        let silence = now_ms.saturating_sub(self.last_activity_ms);
        let due = silence >= self.config.idle_poll_ms.saturating_mul(self.idle_backoff);
        if self.config.has_replay && self.connection.is_up() && !self.replay.is_running() && due {
            self.last_activity_ms = now_ms;
            self.request_replay(ReplayCause::Idle, out);
        }
    }
}
