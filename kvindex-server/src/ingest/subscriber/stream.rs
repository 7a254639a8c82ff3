//! One stream in its ingest thread: reads its sockets into the backlog, passes the backlog to the sequencer while the
//! stream is led, and executes the resulting actions.

use std::collections::VecDeque;
use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kvindex_core::BatchSeq;
use kvindex_core::hash::BlockHasher;
use xxhash_rust::xxh3::xxh3_64;

use super::connection::LinkFailure;
use super::lanes::Lanes;
use super::link::{EngineLink, LinkEvent, LiveMessage};
use super::ranks::RankFilter;
use crate::ingest::batcher::Batcher;
use crate::ingest::budget::Budget;
use crate::ingest::counters::IngestCounters;
use crate::ingest::limits::MESSAGES_PER_ROUND;
use crate::ingest::profile_check::ProfileCheck;
use crate::ingest::replay::{ReplayMessage, ReplayRequest};
use crate::ingest::sequencer::{Action, Arrival, Input, Phase, Resume};
use crate::ingest::service::{IsFreshFn, PositionFn, RejectedCommands, Subscription};
use crate::ingest::standby::Follower;
use crate::ingest::status::SharedStatus;
use crate::ingest::supervisor::{Heartbeat, catch_panic};
use crate::ingest::warnings::Warning;
use crate::ingest::watchdog::{MeteredContext, MeteredSocket};
use kvindex_net::HostPort;

/// A payload, shared by the backlog, the sequencer and the decoder.
pub(in crate::ingest) type Payload = Arc<[u8]>;

/// Maximum total time to wait for a replay, as a multiple of the replay timeout. Without this limit, a replay that
/// returns a batch now and then would never end.
const MAX_REPLAY_WAITS: u64 = 10;

/// State shared by all streams of a thread during one poll round.
pub(super) struct PollRound<'a> {
    pub(super) now_ms: u64,
    /// Total time that the thread has waited for sockets since it started.
    pub(super) waited_ms: u64,
    pub(super) unix_ms: u64,
    pub(super) counters: &'a IngestCounters,
    pub(super) heartbeat: &'a Heartbeat,
    pub(super) batcher: &'a mut Batcher,
    pub(super) budget: &'a mut Budget,
    pub(super) hasher: &'a mut BlockHasher,
    pub(super) applied: &'a PositionFn,
    pub(super) fresh: &'a IsFreshFn,
}

/// Readable sockets of a stream.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ReadySockets {
    pub(super) monitor: bool,
    pub(super) subscription: bool,
    pub(super) replay: bool,
    /// Commands of the stream's lane are in flight. Until they are accepted, the stream only buffers new batches.
    pub(super) buffer_only: bool,
}

/// A followed stream.
pub(in crate::ingest) struct Stream {
    pub(super) source: Subscription,
    pub(in crate::ingest) status: Arc<SharedStatus>,
    context: MeteredContext,
    link: EngineLink,
    pub(super) ranks: RankFilter,
    pub(super) follower: Follower<Payload>,
    pub(super) replay: Option<ReplayRequest>,
    replay_timeout: Duration,
    /// The thread's `waited_ms` when the first of several consecutive replays was requested. Only time spent waiting
    /// for sockets counts as the engine's, because kvindex itself may need long for a large replay.
    replaying_since: Option<u64>,
    phase: Phase,
    pub(super) check: Option<ProfileCheck>,
    /// Commands of the stream were built since the last result of a sink call.
    pub(super) has_commands: bool,
    /// Sequencer actions that are not executed yet, because the poll round was full.
    pending_actions: VecDeque<Action<Payload>>,
    /// Number of the batch that a replay has just delivered.
    pub(super) replayed_seq: Option<BatchSeq>,
    /// Commands of one lane are submitted together, those of several lanes in parallel.
    pub(super) lane: usize,
    /// Idle timers became due since [`Stream::tick`] last checked them.
    pub(super) tick_due: bool,
}

impl Stream {
    pub(in crate::ingest) fn new(
        source: Subscription,
        status: Arc<SharedStatus>,
        context: MeteredContext,
        link: EngineLink,
        follower: Follower<Payload>,
        replay_timeout: Duration,
    ) -> Self {
        let phase = follower.progress().phase;
        let release_known = source.profile.version.is_some();
        let check = source.hash_profile.map(|profile| ProfileCheck::new(profile, release_known));
        let ranks = RankFilter::new(source.stream.dp_rank);
        Self {
            source,
            status,
            context,
            link,
            ranks,
            follower,
            replay: None,
            replay_timeout,
            replaying_since: None,
            phase,
            check,
            has_commands: false,
            pending_actions: VecDeque::new(),
            replayed_seq: None,
            lane: 0,
            tick_due: false,
        }
    }

    /// Sends the stream's events to the index from now on, beginning with the buffered ones.
    pub(super) fn lead(&mut self, resume: Option<Resume>) {
        (self.replay, self.replaying_since) = (None, None);
        self.pending_actions.clear();
        self.follower.lead(resume);
    }

    /// Only buffers the stream's events from now on.
    pub(super) fn stand_by(&mut self) {
        self.replay = None;
        if self.pending_actions.is_empty() {
            self.follower.stand_by();
        } else {
            self.pending_actions.clear();
            self.follower.fall_back();
        }
    }

    /// Returns true if there is work that does not depend on a socket.
    pub(super) fn is_busy(&self) -> bool {
        !self.pending_actions.is_empty() || self.follower.has_next() || self.must_drain()
    }

    /// Returns true if messages of an earlier connection may be unread.
    pub(super) fn must_drain(&self) -> bool {
        self.follower.must_drain()
    }

    /// Returns true if the stream has to wait because commands of its lane are in flight.
    pub(super) fn is_blocked(&self, lanes: &Lanes) -> bool {
        self.follower.is_led() && lanes.is_busy(self.lane)
    }

    /// Handles the result of a sink call. Returns true if the stream moved to standby because its commands were not
    /// accepted.
    pub(super) fn on_sink_result(&mut self, rejected: Option<&RejectedCommands>) -> bool {
        let had_commands = std::mem::take(&mut self.has_commands);
        let falls_back =
            had_commands && rejected.is_some_and(|rejected| rejected.includes(&self.source.stream));
        if falls_back {
            self.replay = None;
            self.pending_actions.clear();
            self.follower.fall_back();
        } else if self.pending_actions.is_empty() {
            self.follower.commands_accepted();
        }
        falls_back
    }

    /// Returns the engine's host name if a lookup is due.
    pub(super) fn due_lookup(&mut self, now_ms: u64) -> Option<HostPort> {
        self.link.due_lookup(now_ms)
    }

    /// Connects to the engine's resolved address.
    pub(super) fn set_resolved(&mut self, address: Option<SocketAddr>, counters: &IngestCounters) {
        // Reconnecting would discard unread messages of the previous connection. The lookup will be repeated.
        let address = address.filter(|_| !self.follower.must_drain());
        if let Err(error) = catch_panic(|| self.link.set_resolved(address)).and_then(|found| Ok(found?)) {
            counters.socket_errors.add(1);
            tracing::warn!(stream = %self.source.stream, %error, "cannot connect to the engine's resolved address");
        }
    }

    pub(super) fn subscription(&self) -> &MeteredSocket {
        self.link.socket()
    }

    /// Returns the sockets to poll: the subscription, and the replay's if a replay is running and being read.
    pub(super) fn sockets(&self, buffer_only: bool) -> impl Iterator<Item = &MeteredSocket> {
        let replay = self.replay.iter().filter(move |_| !buffer_only);
        std::iter::once(self.subscription()).chain(replay.map(ReplayRequest::socket))
    }

    pub(super) fn has_replay_socket(&self) -> bool {
        self.replay.is_some()
    }

    /// Returns when the running replay times out.
    pub(super) fn deadline_ms(&self) -> Option<u64> {
        self.replay.as_ref().map(ReplayRequest::deadline_ms)
    }

    /// Reads the sockets that are ready. The replay is read only after the subscription is drained, because messages
    /// waiting there were sent earlier and may belong to an earlier generation.
    pub(super) fn serve(&mut self, ready: ReadySockets, round: &mut PollRound<'_>) {
        if ready.monitor {
            self.read_monitor(0, round);
        }
        // Buffered batches are processed first.
        let mut drained = ready.buffer_only || self.pending_actions.is_empty() && !self.follower.has_next();
        if drained && (ready.subscription || self.must_drain() || self.subscription().has_ended_bytes()) {
            drained = self.read_subscription(round);
            if self.follower.is_large() {
                self.trim(round);
            }
        }
        if ready.buffer_only {
            return;
        }
        self.run_actions(round);
        self.feed_sequencer(round);
        if drained && self.pending_actions.is_empty() && !self.follower.has_next() {
            let was_cut = self.replay.as_ref().is_some_and(|replay| replay.socket().was_cut());
            if ready.replay || was_cut || self.is_overdue(round) {
                self.read_replay(round);
            }
            // If the poll round is full, replies may be unread.
            let was_read = self.replay.is_some() && !round.batcher.is_full();
            if was_read && (self.is_overdue(round) || self.replays_take_too_long(round)) {
                self.replay_failed("no answer in time", round);
            }
        }
    }

    fn is_overdue(&self, round: &PollRound<'_>) -> bool {
        self.deadline_ms().is_some_and(|deadline| round.now_ms >= deadline)
    }

    /// Checks the idle timers. On standby, batches received more than `grace_ms` ago should have been applied by now.
    /// For a stream that only buffers, the check is repeated once its commands were accepted.
    pub(super) fn tick(&mut self, ready: ReadySockets, grace_ms: u64, round: &mut PollRound<'_>) {
        self.reconnect_if_due(round);
        self.tick_due = ready.buffer_only;
        if ready.buffer_only {
            return;
        }
        if self.replay.is_none() {
            self.replaying_since = None;
        }
        if self.follower.is_led() {
            self.step(Input::Tick, round.now_ms, round);
            return;
        }
        if self.follower.needs_trim() {
            self.trim(round);
        }
        self.follower.update_lag(round.now_ms, grace_ms);
        self.probe_engine(round);
    }

    fn trim(&mut self, round: &PollRound<'_>) {
        self.follower.trim((round.applied)(&self.source.stream));
    }

    /// Marks the stream as behind if batches arrived while its lane was busy.
    pub(super) fn mark_behind(&self) {
        let since = self.follower.progress().behind_since_ms;
        since.into_iter().for_each(|since| self.status.mark_behind(since));
    }

    /// Publishes the stream's progress, unless there are actions left to execute.
    pub(super) fn publish_status(&mut self) {
        if !self.pending_actions.is_empty() {
            return;
        }
        let progress = self.follower.progress();
        self.status.publish(&progress);
        if progress.phase != std::mem::replace(&mut self.phase, progress.phase) {
            let (stream, phase, next) = (&self.source.stream, progress.phase, progress.next);
            tracing::info!(%stream, ?phase, %next, led = progress.led, "stream phase changed");
        }
    }

    /// Processes connection events. `newer` batches were read since the previous call.
    fn read_monitor(&mut self, newer: usize, round: &mut PollRound<'_>) {
        match self.link.take_events(round.now_ms) {
            Ok(events) => events.into_iter().for_each(|event| self.link_changed(event, newer, round)),
            Err(error) => self.socket_error("monitor", error, round),
        }
    }

    fn link_changed(&mut self, event: LinkEvent, newer: usize, round: &mut PollRound<'_>) {
        let publishers = match event {
            LinkEvent::Joined { publishers } | LinkEvent::Left { publishers } => publishers,
            LinkEvent::Failed(reason) => return self.connection_failed(reason),
        };
        self.status.set_publishers(publishers);
        let (stream, endpoint) = (&self.source.stream, &self.source.endpoint);
        tracing::info!(%stream, endpoint, publishers, "engine connections changed");
        if publishers > 1 && matches!(event, LinkEvent::Joined { .. }) {
            round.counters.extra_publishers.add(1);
            tracing::warn!(%stream, endpoint, publishers, "several engines connect to one stream's endpoint");
        }
        if matches!(event, LinkEvent::Joined { .. }) {
            // This may be another engine.
            self.replaying_since = None;
            self.ranks.connection_changed();
            self.status.warnings.clear();
        }
        // If one of several publishers left, their mixed batches must be checked against the remaining one.
        self.follower.link_changed(publishers > 0, newer);
    }

    /// Reconnects if ZeroMQ does not.
    fn reconnect_if_due(&mut self, round: &mut PollRound<'_>) {
        match catch_panic(|| self.link.reconnect_if_due(round.now_ms)).and_then(|renewed| Ok(renewed?)) {
            Ok(reason) => reason.into_iter().for_each(|reason| self.connection_failed(reason)),
            Err(error) => self.socket_error("subscription", error, round),
        }
    }

    fn connection_failed(&self, reason: LinkFailure) {
        let (stream, endpoint) = (&self.source.stream, &self.source.endpoint);
        match self.link.binds() {
            true => tracing::warn!(%stream, endpoint, %reason, "refused a connection to the bound endpoint"),
            false => {
                tracing::warn!(%stream, endpoint, %reason, "connection to the engine failed; reconnecting");
            }
        }
    }

    /// Reads the subscription. Returns true if nothing is left to read.
    fn read_subscription(&mut self, round: &mut PollRound<'_>) -> bool {
        let was_unread = self.follower.must_drain();
        let (received, drained) = self.receive(round);
        if received > 0 {
            // Some of these may have arrived on a connection that was established meanwhile.
            self.read_monitor(received, round);
        }
        if drained && was_unread {
            if self.link.socket().was_cut() {
                self.follower.mark_cut();
            }
            self.follower.drained();
        }
        drained
    }

    /// Moves waiting messages into the backlog. Returns the number of batches, and true if nothing is left to read.
    fn receive(&mut self, round: &mut PollRound<'_>) -> (usize, bool) {
        let mut received = 0;
        for _ in 0..MESSAGES_PER_ROUND {
            if received > 0 && round.budget.is_exhausted() {
                return (received, false);
            }
            match self.link.next_message() {
                Ok(LiveMessage::WouldBlock) => return (received, true),
                Ok(LiveMessage::Malformed(frames)) => self.malformed(frames, round),
                Ok(LiveMessage::Batch { payload, .. }) if !self.is_followed(&payload, round) => {}
                Ok(LiveMessage::Batch { seq, payload }) => {
                    round.heartbeat.beat();
                    received += 1;
                    round.counters.received.add(1);
                    let arrival = self.arrival(seq, &payload, round);
                    round.budget.receive(arrival.bytes);
                    self.follower.receive(arrival, round.now_ms);
                }
                Err(error) => {
                    self.socket_error("subscription", error, round);
                    return (received, true);
                }
            }
        }
        (received, false)
    }

    fn malformed(&self, frames: usize, round: &PollRound<'_>) {
        round.counters.bad_frames.add(1);
        // Malformed messages of an earlier connection are not counted against the current one.
        if !self.must_drain() && self.status.warnings.add(Warning::Framing) {
            let (stream, endpoint) = (&self.source.stream, &self.source.endpoint);
            tracing::warn!(%stream, endpoint, frames, "message is not topic, 8-byte number and payload; skipped");
        }
    }

    /// Passes the backlog to the sequencer, if the stream is led.
    fn feed_sequencer(&mut self, round: &mut PollRound<'_>) {
        for _ in 0..MESSAGES_PER_ROUND {
            if !self.pending_actions.is_empty() || round.batcher.is_full() {
                return;
            }
            let Some((input, received_ms)) = self.follower.next_input() else {
                return;
            };
            self.step(input, received_ms, round);
        }
    }

    fn read_replay(&mut self, round: &mut PollRound<'_>) {
        if !self.follower.is_led() {
            return self.read_probe_reply(round);
        }
        for _ in 0..MESSAGES_PER_ROUND {
            let Some(replay) = self.replay.as_mut().filter(|_| !round.batcher.is_full()) else {
                return;
            };
            match replay.next(round.now_ms) {
                Ok(ReplayMessage::WouldBlock) => return,
                Ok(ReplayMessage::Batch { payload, .. }) if !self.is_followed(&payload, round) => {}
                Ok(ReplayMessage::Batch { seq, payload }) => {
                    round.counters.replayed.add(1);
                    self.replayed_seq = Some(BatchSeq(seq));
                    let arrival = self.arrival(seq, &payload, round);
                    if self.step(Input::Replayed(arrival), round.now_ms, round) {
                        return; // a new request replaces this replay
                    }
                }
                Ok(ReplayMessage::End) => {
                    self.replay = None;
                    self.step(Input::ReplayEnd, round.now_ms, round);
                    return;
                }
                Ok(ReplayMessage::Cut { retry_from }) => {
                    // Other sockets may have used the budget, so an empty replay does not show that batches are lost.
                    if !retry_from.is_some_and(|from| self.request_replay(from, round)) {
                        self.replay_failed("over the byte budget", round);
                    }
                    return;
                }
                Ok(ReplayMessage::Invalid) => return self.replay_failed("invalid replay message", round),
                Err(error) => {
                    self.socket_error("replay", error, round);
                    return self.replay_failed("the socket failed", round);
                }
            }
        }
    }

    fn arrival(&self, seq: u64, payload: &[u8], round: &PollRound<'_>) -> Arrival<Payload> {
        self.status.count_received();
        round.counters.bytes.add(payload.len() as u64);
        // A copy, because a message keeps the properties of its peer's handshake alive, which may be large.
        Arrival { seq, digest: xxh3_64(payload), bytes: payload.len(), batch: payload.into() }
    }

    pub(super) fn socket_error(&self, socket: &'static str, error: impl Display, round: &PollRound<'_>) {
        round.counters.socket_errors.add(1);
        tracing::warn!(stream = %self.source.stream, socket, %error, "socket error");
    }

    pub(super) fn replay_failed(&mut self, why: &str, round: &mut PollRound<'_>) {
        self.record_failed_replay(why, round.counters);
        self.follower.probe_ended(false, round.now_ms);
        self.step(Input::ReplayFailed, round.now_ms, round);
    }

    fn record_failed_replay(&mut self, why: &str, counters: &IngestCounters) {
        self.replay = None;
        counters.replays_failed.add(1);
        let endpoint = self.source.replay_endpoint.as_deref().unwrap_or_default();
        tracing::debug!(stream = %self.source.stream, endpoint, why, "replay failed");
    }

    /// Passes one input to the sequencer, as of `at_ms`, and executes the resulting actions until the poll round is
    /// full. Returns true if a new replay was requested, or may be.
    fn step(&mut self, input: Input<Payload>, at_ms: u64, round: &mut PollRound<'_>) -> bool {
        let mut actions = Vec::new();
        self.follower.step(input, at_ms, &mut actions);
        self.pending_actions.extend(actions);
        self.run_actions(round) || !self.pending_actions.is_empty()
    }

    /// Executes the pending actions until the poll round is full. Returns true if a new replay was requested.
    fn run_actions(&mut self, round: &mut PollRound<'_>) -> bool {
        let mut requested = false;
        while !round.batcher.is_full()
            && let Some(action) = self.pending_actions.pop_front()
        {
            round.heartbeat.beat();
            match action {
                Action::Apply { generation, seq, digest, batch } => {
                    self.apply(generation, (seq, digest), &batch, round);
                }
                Action::NewGeneration(generation) => self.new_generation(generation, round),
                Action::Gap { generation, first, last } => self.gap(generation, (first, last), round),
                Action::Duplicate => round.counters.duplicates.add(1),
                Action::RequestReplay { from } => {
                    requested = true;
                    if !self.request_replay(from, round) {
                        let mut actions = Vec::new();
                        self.follower.step(Input::ReplayFailed, round.now_ms, &mut actions);
                        self.pending_actions.extend(actions);
                    }
                }
            }
        }
        requested
    }

    /// Excludes time from the replay's total, because the thread did not read the replay meanwhile.
    pub(super) fn exclude_wait(&mut self, waited_ms: u64) {
        if let Some(since) = &mut self.replaying_since {
            *since += waited_ms;
        }
    }

    fn replays_take_too_long(&self, round: &PollRound<'_>) -> bool {
        let limit_ms = u64::try_from(self.replay_timeout.as_millis()).unwrap_or(u64::MAX);
        let waited_ms = self.replaying_since.map_or(0, |since| round.waited_ms - since);
        waited_ms >= limit_ms.saturating_mul(MAX_REPLAY_WAITS)
    }

    /// Requests the engine's batches from `from` on. Returns false if that is not possible, or if the previous replays
    /// took too long: the sequencer then continues without the missing batches.
    pub(super) fn request_replay(&mut self, from: BatchSeq, round: &mut PollRound<'_>) -> bool {
        self.replay = None;
        if self.replays_take_too_long(round) {
            let (stream, endpoint) = (&self.source.stream, self.source.replay_endpoint.as_deref());
            tracing::warn!(%stream, endpoint, %from, "replay takes too long; continuing without the missing batches");
            return false;
        }
        self.replaying_since.get_or_insert(round.waited_ms);
        round.counters.replays_requested.add(1);
        let Some(endpoint) = &self.source.replay_endpoint else {
            return false;
        };
        let endpoint = self.link.replay_address(endpoint);
        let requested = catch_panic(|| {
            ReplayRequest::send(
                &self.context,
                &self.source.stream,
                &endpoint,
                from,
                self.replay_timeout,
                round.now_ms,
            )
        });
        match requested.and_then(|requested| requested.map_err(io::Error::from)) {
            Ok(request) => self.replay = Some(request),
            Err(error) => {
                self.socket_error("replay", error, round);
                self.record_failed_replay("cannot send the request", round.counters);
            }
        }
        self.replay.is_some()
    }
}
