//! Buffers one stream between its subscription and its sequencer, which orders the batches and
//! detects engine restarts. Each restart begins a new *generation*. All received batches go into a
//! backlog and stay there until the index is known to have them. While this node *leads* the
//! stream, a sequencer reads the backlog. On *standby* the batches are only kept, so that none is
//! lost if this node becomes the leader. Like the sequencer, this module uses no clock and no
//! sockets.
//!
//! A new leader that subscribed only then would need the replay socket, and would lose the batches
//! that have left the engine's buffer. All streams of a failed node would also request replays at
//! once. Backlogs are not written to disk, because the log has their batches a moment later.

mod backlog;
mod probe;

#[cfg(test)]
mod backlog_test;
#[cfg(test)]
mod simulated_test;
#[cfg(test)]
mod simulation_test;

use super::sequencer::{
    Action, Arrival, BatchOrigin, Input, ReplayOutcome, Resume, Sequencer, SequencerConfig,
    SyncPhase,
};
use super::status::StreamProgress;
use backlog::{Backlog, BacklogItem, LinkChange, UnreadChanges};
use kvindex_core::BatchSeq;
use kvindex_core::ids::Generation;
use probe::LivenessProbe;

pub(crate) use probe::Freshness;
pub use probe::SETTLED_MS;

/// Position of the index: its generation and the next batch.
type NextPosition = (Generation, BatchSeq);

/// Batches that this node sequenced as the leader, but that the index rejected. Cleared when the
/// index reaches `target`. Also cleared when the index's position changes at all, because another
/// node then leads, and requests these batches from the engine.
#[derive(Debug, Clone, Copy)]
struct NotApplied {
    target: NextPosition,
    /// Position of the index at the first check after the rejection.
    from: Option<NextPosition>,
}

/// Whether a new connection began before all messages of the earlier one were read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Overlap {
    None,
    /// The connections overlap, and no batch has arrived since the new one began.
    WithoutBatches,
    /// The connections overlap, and batches have arrived that may belong to either one.
    WithBatches,
}

/// The first batch received on a connection while on standby. Batches of any age may be missing
/// between the index's position and this batch.
#[derive(Debug, Clone, Copy)]
struct FirstBatch {
    seq: u64,
    received_ms: u64,
}

impl FirstBatch {
    /// Returns true if this batch directly follows the index's last batch. Also returns true if the
    /// index has applied nothing yet, because it then has no blocks that a missed batch could have
    /// removed.
    fn follows(self, applied: Option<Resume>) -> bool {
        let last = applied.and_then(|applied| applied.applied);
        last.is_none_or(|last| last.0.saturating_add(1) == self.seq)
    }
}

/// The backlog of one stream, and its sequencer while the stream is led.
#[derive(Debug)]
pub(crate) struct StreamBuffer<B> {
    config: SequencerConfig,
    backlog: Backlog<B>,
    sequencer: Option<Sequencer<B>>,
    /// Whether the subscription is connected.
    connected: bool,
    /// Whether messages from a lost connection may still be unread.
    leftover: bool,
    overlap: Overlap,
    /// Whether this node has ever closed a connection to stay within its memory budget, which loses
    /// the batches in transit.
    was_cut: bool,
    /// Whether a batch is known to have arrived on the current connection.
    received_on_connection: bool,
    /// The first batch of the current connection, until the index is known to have reached it.
    unreached: Option<FirstBatch>,
    /// Whether the subscription has ever been connected.
    was_connected: bool,
    /// Batches that this node sequenced, but the index rejected.
    not_applied: Option<NotApplied>,
    /// Verifies on standby that a silent engine is still in the index's generation.
    probe: LivenessProbe,
    /// Last known position of the index.
    applied: Option<Resume>,
    /// Arrival time of a batch that should have been applied by now, on standby.
    overdue_since_ms: Option<u64>,
    /// Latest time passed to a sequencer. The sequencer needs a monotonic clock, although buffered
    /// batches arrived earlier.
    clock_ms: u64,
}

impl<B: Clone> StreamBuffer<B> {
    /// Creates a stream on standby that has received nothing.
    #[must_use]
    pub(crate) fn new(config: SequencerConfig) -> Self {
        Self {
            backlog: Backlog::new(),
            config,
            sequencer: None,
            connected: false,
            leftover: false,
            overlap: Overlap::None,
            was_cut: false,
            received_on_connection: false,
            unreached: None,
            was_connected: false,
            not_applied: None,
            probe: LivenessProbe::default(),
            applied: None,
            overdue_since_ms: None,
            clock_ms: 0,
        }
    }

    /// Returns true if this node leads the stream.
    pub(crate) fn is_led(&self) -> bool {
        self.sequencer.is_some()
    }

    /// Starts to lead the stream: a new sequencer reads the backlog from the beginning. `resume` is
    /// the index's position.
    pub(crate) fn lead(&mut self, resume: Option<Resume>) {
        self.probe.cancel();
        self.unreached = None;
        self.not_applied = None;
        self.backlog.rewind();
        let verified = resume.and_then(|resume| {
            self.backlog.trim(&resume);
            self.backlog.verified_position(&resume)
        });
        let mut sequencer = Sequencer::new(self.config, resume);
        if let (Some(verified), Some(resume)) = (verified, &resume) {
            sequencer = sequencer.with_verified_position(verified, resume);
            if !self.connected {
                self.backlog.mark(LinkChange::Disconnected, 0);
            }
        } else if let Some(resume) = &resume
            && let Some(probed) = self.probe.verified_position(resume)
            && !self.must_drain()
        {
            // Do not ask again, because the engine may no longer have that batch.
            self.backlog.keep_newest_connection();
            let verified = sequencer.with_verified_position(probed, resume);
            sequencer = verified.expecting_duplicates();
        } else if self.config.has_replay {
            // The buffered batches' generation is unknown, so drop those of earlier connections.
            // The engine resends the current generation's batches in a replay.
            if self.backlog.keep_newest_connection() {
                sequencer = sequencer.holding_until_connected();
            }
            self.backlog.mark(
                if self.connected {
                    LinkChange::StillConnected
                } else {
                    LinkChange::Disconnected
                },
                0,
            );
        } else if resume.is_some_and(|resume| self.backlog.is_of_another_generation(&resume)) {
            sequencer = sequencer.distrusting_numbers();
        }
        self.sequencer = Some(sequencer);
    }

    /// Sets the time at which the index's last batch was received. Does nothing on standby.
    pub(crate) fn set_alive_before_resume(&mut self, alive_ms: i64) {
        if let Some(sequencer) = &mut self.sequencer {
            sequencer.set_alive_before_resume(alive_ms);
        }
    }

    /// Moves the stream to standby. Batches that the index is not known to have stay in the
    /// backlog.
    pub(crate) fn stand_by(&mut self) {
        // Keep the engine verified only if the stream was caught up and certain of its generation.
        // Being caught up is not enough: without a replay socket, the next number on a new
        // connection is accepted without proof.
        let was_verified =
            |led: Sequencer<B>| led.phase() == SyncPhase::CaughtUp && led.is_certain();
        if self.connected && self.sequencer.take().is_some_and(was_verified) {
            self.probe.set_verified();
        }
        self.sequencer = None;
        // The stream may be on standby already, and its task drops the running request.
        self.probe.cancel();
        self.backlog.rewind();
        self.overdue_since_ms = self.backlog.oldest_ms();
    }

    /// Moves the stream to standby because its commands were rejected. The index lacks the rejected
    /// batches, and those that came from a replay are not in the backlog either. So the stream
    /// counts as unverified, and as behind until the index has reached those batches.
    pub(crate) fn fall_back(&mut self) {
        let not_applied = |led: Sequencer<B>| NotApplied {
            target: (led.generation(), led.next_seq()),
            from: None,
        };
        self.not_applied = self.sequencer.take().map(not_applied);
        self.probe.connection_changed();
        self.stand_by();
    }

    /// Adds a received batch to the backlog.
    pub(crate) fn receive(&mut self, arrival: Arrival<B>, now_ms: u64) {
        // While messages of an earlier connection may be unread, this batch may be one of them.
        if self.overlap == Overlap::None {
            if !self.received_on_connection {
                self.unreached = (!self.is_led()).then_some(FirstBatch {
                    seq: arrival.seq,
                    received_ms: now_ms,
                });
            }
            self.received_on_connection = true;
        } else {
            self.overlap = Overlap::WithBatches;
        }
        self.backlog.push(arrival, now_ms);
    }

    /// Returns the size of the buffered batches in bytes, including those that the sequencer holds
    /// back.
    #[must_use]
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.backlog.bytes()
    }

    /// Drops the oldest buffered batch. Returns true if it is lost, false if commands were already
    /// built from it, and `None` if nothing is buffered. The sequencer detects the loss like any
    /// other gap.
    pub(crate) fn drop_oldest(&mut self) -> Option<bool> {
        let changes = if self.is_led() {
            UnreadChanges::Keep
        } else {
            UnreadChanges::Drop
        };
        let dropped = self.backlog.drop_oldest(changes)?;
        let held = |sequencer: &mut Sequencer<B>| sequencer.drop_held(dropped.seq, dropped.digest);
        Some(self.sequencer.as_mut().is_some_and(held) || !dropped.was_read)
    }

    /// Handles a new connection, or a change of the publishers that leaves at least one. The last
    /// `newer` batches were read since the previous check, so they may have arrived after the
    /// change.
    pub(crate) fn on_connect(&mut self, newer: usize) {
        let has_leftover = self.connected || self.leftover;
        if self.connected {
            self.backlog.mark(LinkChange::Disconnected, newer); // one of several publishers joined or left
        }
        self.connected = true;
        self.leftover = false;
        // Reset the flag only on a reconnect. A batch that was read before the first connection was
        // reported must have arrived on that connection.
        self.received_on_connection &= !self.was_connected;
        self.was_connected = true;
        self.not_applied = None;
        self.probe.connection_changed();
        if has_leftover {
            self.overlap = if newer > 0 {
                Overlap::WithBatches
            } else {
                Overlap::WithoutBatches
            };
            self.backlog.mark(LinkChange::Connecting, newer);
        } else {
            self.overlap = Overlap::None;
            self.backlog.mark(LinkChange::Connected, newer);
        }
    }

    /// Handles the loss of the connection. `newer` is as for [`on_connect`](Self::on_connect).
    pub(crate) fn on_disconnect(&mut self, newer: usize) {
        // Keep `overlap`: the origin of unread messages is unclear until the next connection.
        self.leftover |= self.connected;
        self.connected = false;
        self.received_on_connection = false;
        self.not_applied = None;
        self.probe.connection_changed();
        self.backlog.mark(LinkChange::Disconnected, newer);
    }

    /// Handles a switch to another engine on the same subscription.
    pub(crate) fn replaced(&mut self) {
        self.not_applied = None;
        self.probe.connection_changed();
        self.backlog.mark(LinkChange::Replaced, 0);
    }

    /// Records that this node has closed a connection to stay within its memory budget. From then
    /// on, batches read while an old and a new connection overlap do not verify the new one,
    /// because later batches may have been lost between the two connections.
    pub(super) fn mark_cut(&mut self) {
        self.was_cut = true;
    }

    /// Records that the subscription has no unread messages, so all later messages come from the
    /// current connection.
    pub(crate) fn drained(&mut self) {
        self.leftover = false;
        if !self.connected || self.overlap == Overlap::None {
            return;
        }
        let received = self.overlap == Overlap::WithBatches;
        self.overlap = Overlap::None;
        // If the stream is led, its sequencer has already seen the connection event. In that case,
        // repeat the event only if batches of the earlier connection may have followed it.
        if received || !self.is_led() {
            if received && self.was_cut {
                self.backlog.mark(LinkChange::Disconnected, 0);
            }
            self.backlog.mark(LinkChange::Connected, 0);
        }
    }

    /// Returns true if messages of an earlier connection may be unread.
    pub(crate) fn must_drain(&self) -> bool {
        self.leftover || self.connected && self.overlap != Overlap::None
    }

    /// Returns the sequencer's next input from the backlog and its arrival time, or `None` on
    /// standby.
    pub(crate) fn next_input(&mut self) -> Option<(Input<B>, u64)> {
        self.sequencer.as_ref()?;
        Some(match self.backlog.next()? {
            (BacklogItem::Batch(arrival), at_ms) => (Input::Live(arrival), at_ms),
            (
                BacklogItem::Link(
                    LinkChange::Connecting | LinkChange::Connected | LinkChange::StillConnected,
                ),
                at_ms,
            ) => (Input::Connected, at_ms),
            (BacklogItem::Link(LinkChange::Disconnected), at_ms) => (Input::Disconnected, at_ms),
            (BacklogItem::Link(LinkChange::Replaced), at_ms) => (Input::Replaced, at_ms),
        })
    }

    /// Returns true if the backlog has an input for the sequencer.
    pub(crate) fn has_next(&self) -> bool {
        self.is_led() && self.backlog.has_next()
    }

    /// Passes an input to the sequencer. Does nothing on standby.
    pub(crate) fn step(&mut self, input: Input<B>, now_ms: u64, out: &mut Vec<Action<B>>) {
        if let Some(sequencer) = &mut self.sequencer {
            self.clock_ms = self.clock_ms.max(now_ms);
            if matches!(input, Input::ReplayEnd | Input::SnapshotChunk { .. }) {
                self.backlog.forget_missing();
            }
            sequencer.set_origin(match self.overlap {
                Overlap::WithoutBatches | Overlap::WithBatches => BatchOrigin::Unclear,
                Overlap::None => BatchOrigin::LastConnection,
            });
            sequencer.step(input, self.clock_ms, out);
        }
    }

    /// Drops the batches that were read, unless some are held back. Call this once the sink has
    /// accepted all of the sequencer's commands.
    pub(crate) fn commands_accepted(&mut self) {
        if let Some(sequencer) = &self.sequencer
            && sequencer.holds_nothing_back()
        {
            self.backlog.drop_read(sequencer.verified());
        }
    }

    /// Returns true if the backlog of a stream on standby is so large that it should be trimmed
    /// soon.
    pub(super) fn is_large(&self) -> bool {
        self.sequencer.is_none() && self.backlog.is_large()
    }

    /// Returns true if the stream is on standby and its backlog is not empty.
    pub(crate) fn needs_trim(&self) -> bool {
        self.sequencer.is_none() && !self.backlog.is_empty()
    }

    /// Drops the batches that the index has applied, if the stream is on standby.
    pub(crate) fn trim(&mut self, applied: Option<Resume>) {
        self.set_index_position(applied);
        if let (Some(applied), None) = (&applied, &self.sequencer) {
            self.backlog.trim(applied);
        }
        let oldest_ms = self.backlog.oldest_ms();
        self.unreached = self.unreached.filter(|first| {
            let is_buffered = oldest_ms.is_some_and(|oldest_ms| oldest_ms <= first.received_ms);
            is_buffered && !first.follows(applied)
        });
    }

    /// Returns true until a [`trim`](Self::trim) finds that the index has reached the connection's
    /// first batch.
    pub(super) fn awaits_index(&self) -> bool {
        self.received_on_connection && self.unreached.is_some()
    }

    /// Returns true if the backlog holds every batch from the connected engine that the index
    /// lacks. The age of the oldest buffered batch then equals the index's lag.
    fn backlog_continues_index(&self) -> bool {
        self.received_on_connection
            && self
                .unreached
                .is_none_or(|first| first.follows(self.applied))
    }

    fn set_index_position(&mut self, applied: Option<Resume>) {
        self.applied = applied;
        let next = |at: Resume| BatchSeq(at.applied.map_or(0, |seq| seq.0.saturating_add(1)));
        let at = applied.map_or((Generation(0), BatchSeq(0)), |at| (at.generation, next(at)));
        self.not_applied = (self.not_applied.as_mut()).and_then(|not_applied| {
            let from = *not_applied.from.get_or_insert(at);
            (at == from && at < not_applied.target).then_some(*not_applied)
        });
    }

    /// Returns true if the stream is on standby and connected, but has not verified that the engine
    /// is in the index's generation and that the index has all of its batches.
    pub(super) fn needs_probe(&self) -> bool {
        let known =
            self.not_applied.is_none() && (self.received_on_connection || self.probe.is_verified());
        self.sequencer.is_none() && self.connected && !known
    }

    /// Checks the index's position. Returns the number of a batch to request from the engine as a
    /// liveness probe, if one is due. Pass the reply to [`StreamBuffer::probe_reply`].
    pub(super) fn next_probe(
        &mut self,
        applied: Option<Resume>,
        freshness: Freshness,
        now_ms: u64,
    ) -> Option<BatchSeq> {
        self.set_index_position(applied);
        self.probe
            .set_index_position(applied.as_ref(), freshness, now_ms);
        let can_probe = freshness == Freshness::Fresh && self.config.has_replay;
        can_probe
            .then(|| self.probe.next_request(applied.as_ref(), now_ms))
            .flatten()
    }

    /// Handles a batch of the probe's reply. Returns true if more of the reply should be read.
    pub(super) fn probe_reply(&mut self, seq: u64, digest: u64) -> bool {
        self.probe.reply(seq, digest)
    }

    /// Handles the end of the reply, or a failed probe.
    pub(super) fn probe_ended(&mut self, outcome: ReplayOutcome, now_ms: u64) {
        if self.probe.finish(outcome, now_ms, self.config.idle_poll_ms) {
            self.not_applied = None; // the engine does not have the missing batches either
            self.backlog.forget_missing();
        }
    }

    /// Handles the engine's cursor on standby. If the index is at that batch of that publisher, or
    /// past it, the engine has not restarted and no earlier batch is missing.
    pub(super) fn compare_cursor(&mut self, applied: Option<Resume>, publisher: u64, last: u64) {
        self.trim(applied);
        let position = applied.and_then(|applied| applied.last());
        if let Some((seq, digest)) = position
            && digest == publisher
            && seq >= last
        {
            self.probe.set_confirmed(seq, digest);
            self.not_applied = None;
        }
    }

    /// Returns true if the engine's cursor would help to verify the stream.
    pub(super) fn needs_cursor(&self) -> bool {
        match &self.sequencer {
            Some(sequencer) => sequencer.needs_cursor(),
            None => self.needs_probe(),
        }
    }

    /// Returns true if the subscription is connected.
    pub(super) fn is_connected(&self) -> bool {
        self.connected
    }

    /// Returns true if the stream is led, and its sequencer waits for the chunks of a snapshot.
    pub(super) fn awaits_snapshot(&self) -> bool {
        self.sequencer
            .as_ref()
            .is_some_and(Sequencer::awaits_snapshot)
    }

    /// Updates the lag on standby: batches received more than `grace_ms` ago should have been
    /// applied by now.
    pub(super) fn update_lag(&mut self, now_ms: u64, grace_ms: u64) {
        let oldest = self.backlog.oldest_ms();
        self.overdue_since_ms = oldest.filter(|since| now_ms.saturating_sub(*since) > grace_ms);
    }

    /// Returns the arrival time of the oldest buffered batch that the index is not known to have.
    pub(super) fn oldest_unapplied_ms(&self) -> Option<u64> {
        self.backlog.unread_ms()
    }

    /// Returns the stream's progress for its status.
    pub(super) fn progress(&self) -> StreamProgress {
        if let Some(sequencer) = &self.sequencer {
            return StreamProgress {
                led: true,
                phase: if self.backlog.has_unread_connection() {
                    SyncPhase::Unverified
                } else {
                    sequencer.phase()
                },
                behind_since_ms: sequencer
                    .behind_since_ms()
                    .or_else(|| self.backlog.unread_ms()),
                generation: sequencer.generation(),
                next: sequencer.next_seq(),
            };
        }
        let is_behind = self.overdue_since_ms.is_some() || self.not_applied.is_some();
        let phase = match (
            self.backlog_continues_index() || self.probe.is_verified(),
            is_behind,
        ) {
            (false, _) => SyncPhase::Unverified,
            (true, true) => SyncPhase::CatchingUp,
            (true, false) => SyncPhase::CaughtUp,
        };
        let next = self
            .applied
            .and_then(|applied| applied.applied)
            .map_or(0, |seq| seq.0.saturating_add(1));
        StreamProgress {
            led: false,
            phase,
            behind_since_ms: self.overdue_since_ms,
            generation: self
                .applied
                .map(|applied| applied.generation)
                .unwrap_or_default(),
            next: BatchSeq(next),
        }
    }
}
