//! One stream in its ingest thread: reads its sockets into the backlog, passes the backlog to the sequencer while the
//! stream is led, and executes the resulting actions.

use std::collections::VecDeque;
use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kvindex_core::{BatchSeq, BlockHasher};
use xxhash_rust::xxh3::xxh3_64;

use super::connection::Failure;
use super::lanes::Lanes;
use super::link::{Link, LinkEvent, Publication};
use super::ranks::Ranks;
use crate::ingest::batcher::Batcher;
use crate::ingest::budget::Budget;
use crate::ingest::counters::IngestCounters;
use crate::ingest::limits::MESSAGES_PER_ROUND;
use crate::ingest::profile_check::ProfileCheck;
use crate::ingest::replay::{Answer, ReplayRequest};
use crate::ingest::sequencer::{Action, Arrival, Input, Phase, Resume};
use crate::ingest::service::{Applied, Fresh, NotTaken, Subscription};
use crate::ingest::standby::Follower;
use crate::ingest::status::SharedStatus;
use crate::ingest::supervisor::{Heartbeat, caught};
use crate::ingest::warnings::Warning;
use crate::net::HostPort;

/// A payload, shared by the backlog, the sequencer and the decoder.
pub(in crate::ingest) type Payload = Arc<zmq::Message>;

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
    pub(super) applied: &'a Applied,
    pub(super) fresh: &'a Fresh,
}

/// Readable sockets of a stream.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Ready {
    pub(super) monitor: bool,
    pub(super) subscription: bool,
    pub(super) replay: bool,
    /// Commands of the stream's lane are in flight. Until they are accepted, the stream only buffers new batches.
    pub(super) listens_only: bool,
}

/// A followed stream.
pub(in crate::ingest) struct Stream {
    pub(super) source: Subscription,
    pub(in crate::ingest) status: Arc<SharedStatus>,
    context: zmq::Context,
    link: Link,
    pub(super) ranks: Ranks,
    pub(super) follower: Follower<Payload>,
    pub(super) replay: Option<ReplayRequest>,
    replay_timeout: Duration,
    /// The thread's `waited_ms` when the first of several consecutive replays was requested. Only time spent waiting
    /// for sockets counts as the engine's, because kvindex itself may need long for a large replay.
    replaying_since: Option<u64>,
    phase: Phase,
    pub(super) check: Option<ProfileCheck>,
    /// Commands of the stream were built since the last result of a sink call.
    pub(super) deciding: bool,
    /// Sequencer actions that are not executed yet, because the poll round was full.
    decided: VecDeque<Action<Payload>>,
    /// Commands of one lane are submitted together, those of several lanes in parallel.
    pub(super) lane: usize,
    /// Idle timers became due since [`Stream::tick`] last checked them.
    pub(super) owes_tick: bool,
}

impl Stream {
    pub(in crate::ingest) fn new(
        source: Subscription,
        status: Arc<SharedStatus>,
        context: zmq::Context,
        link: Link,
        follower: Follower<Payload>,
        replay_timeout: Duration,
    ) -> Self {
        let phase = follower.standing().phase;
        let release_known = source.profile.version.is_some();
        let check = source.hash_profile.map(|profile| ProfileCheck::new(profile, release_known));
        let ranks = Ranks::new(source.stream.dp_rank);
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
            deciding: false,
            decided: VecDeque::new(),
            lane: 0,
            owes_tick: false,
        }
    }

    /// Sends the stream's events to the index from now on, beginning with the buffered ones.
    pub(super) fn lead(&mut self, resume: Option<Resume>) {
        (self.replay, self.replaying_since) = (None, None);
        self.decided.clear();
        self.follower.lead(resume);
    }

    /// Only buffers the stream's events from now on.
    pub(super) fn stand_by(&mut self) {
        self.replay = None;
        if self.decided.is_empty() {
            self.follower.stand_by();
        } else {
            self.decided.clear();
            self.follower.fall_back();
        }
    }

    /// Returns true if there is work that does not depend on a socket.
    pub(super) fn is_busy(&self) -> bool {
        !self.decided.is_empty() || self.follower.has_next() || self.must_drain()
    }

    /// Returns true if messages of an earlier connection may be unread.
    pub(super) fn must_drain(&self) -> bool {
        self.follower.must_drain()
    }

    /// Returns true if the stream has to wait because commands of its lane are in flight.
    pub(super) fn waits_for(&self, lanes: &Lanes) -> bool {
        self.follower.is_led() && lanes.is_busy(self.lane)
    }

    /// Handles the result of a sink call. Returns true if the stream moved to standby because its commands were not
    /// accepted.
    pub(super) fn settle(&mut self, refused: Option<&NotTaken>) -> bool {
        let decided = std::mem::take(&mut self.deciding);
        let falls_back = decided && refused.is_some_and(|refused| refused.concerns(&self.source.stream));
        if falls_back {
            self.replay = None;
            self.decided.clear();
            self.follower.fall_back();
        } else if self.decided.is_empty() {
            self.follower.taken();
        }
        falls_back
    }

    /// Returns the engine's host name if a lookup is due.
    pub(super) fn question(&mut self, now_ms: u64) -> Option<HostPort> {
        self.link.question(now_ms)
    }

    /// Connects to the engine's resolved address.
    pub(super) fn found(&mut self, address: Option<SocketAddr>, counters: &IngestCounters) {
        // Reconnecting would discard unread messages of the previous connection. The lookup will be repeated.
        let address = address.filter(|_| !self.follower.must_drain());
        if let Err(error) = caught(|| self.link.found(address)).and_then(|found| Ok(found?)) {
            counters.socket_errors.add(1);
            tracing::warn!(stream = %self.source.stream, %error, "cannot connect to the engine's resolved address");
        }
    }

    /// Adds the sockets to poll: monitor, subscription, and the replay's if a replay is running and being read.
    pub(super) fn poll_items<'a>(&'a self, listens_only: bool, items: &mut Vec<zmq::PollItem<'a>>) {
        items.extend(self.link.poll_items());
        let replay = self.replay.iter().filter(|_| !listens_only);
        items.extend(replay.map(|replay| replay.socket().as_poll_item(zmq::POLLIN)));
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
    pub(super) fn turn(&mut self, ready: Ready, turn: &mut PollRound<'_>) {
        if ready.monitor {
            self.read_monitor(0, turn);
        }
        // Buffered batches are processed first.
        let mut drained = ready.listens_only || self.decided.is_empty() && !self.follower.has_next();
        if drained && (ready.subscription || self.follower.must_drain()) {
            drained = self.read_subscription(turn);
            if self.follower.is_large() {
                self.trim(turn);
            }
        }
        if ready.listens_only {
            return;
        }
        self.act(turn);
        self.feed(turn);
        if drained && self.decided.is_empty() && !self.follower.has_next() {
            if ready.replay || self.is_overdue(turn) {
                self.read_replay(turn);
            }
            // If the poll round is full, replies may be unread.
            let was_read = self.replay.is_some() && !turn.batcher.is_full();
            if was_read && (self.is_overdue(turn) || self.replays_take_too_long(turn)) {
                self.replay_failed("no answer in time", turn);
            }
        }
    }

    fn is_overdue(&self, turn: &PollRound<'_>) -> bool {
        self.deadline_ms().is_some_and(|deadline| turn.now_ms >= deadline)
    }

    /// Checks the idle timers. On standby, batches received more than `grace_ms` ago should have been applied by now.
    /// For a stream that only buffers, the check is repeated once its commands were accepted.
    pub(super) fn tick(&mut self, ready: Ready, grace_ms: u64, turn: &mut PollRound<'_>) {
        self.renew_connection(turn);
        self.owes_tick = ready.listens_only;
        if ready.listens_only {
            return;
        }
        if self.replay.is_none() {
            self.replaying_since = None;
        }
        if self.follower.is_led() {
            self.step(Input::Tick, turn.now_ms, turn);
            return;
        }
        if self.follower.wants_trim() {
            self.trim(turn);
        }
        self.follower.note_lag(turn.now_ms, grace_ms);
        self.probe_engine(turn);
    }

    fn trim(&mut self, turn: &PollRound<'_>) {
        self.follower.trim((turn.applied)(&self.source.stream));
    }

    /// Marks the stream as behind if batches arrived while its lane was busy.
    pub(super) fn mark_behind(&self) {
        let since = self.follower.standing().behind_since_ms;
        since.into_iter().for_each(|since| self.status.mark_behind(since));
    }

    /// Publishes the stream's progress, unless there are actions left to execute.
    pub(super) fn publish_status(&mut self) {
        if !self.decided.is_empty() {
            return;
        }
        let standing = self.follower.standing();
        self.status.publish(&standing);
        if standing.phase != std::mem::replace(&mut self.phase, standing.phase) {
            let (stream, phase, next) = (&self.source.stream, standing.phase, standing.next);
            tracing::info!(%stream, ?phase, %next, led = standing.led, "stream phase changed");
        }
    }

    /// Processes connection events. `newer` batches were read since the previous call.
    fn read_monitor(&mut self, newer: usize, turn: &mut PollRound<'_>) {
        loop {
            match self.link.event(turn.now_ms) {
                Ok(None) => return,
                Ok(Some(event)) => self.link_changed(event, newer, turn),
                Err(error) => return self.socket_error("monitor", error, turn),
            }
        }
    }

    fn link_changed(&mut self, event: LinkEvent, newer: usize, turn: &mut PollRound<'_>) {
        let publishers = match event {
            LinkEvent::Joined { publishers } | LinkEvent::Left { publishers } => publishers,
            LinkEvent::Failed(reason) => return self.connection_failed(reason),
        };
        self.status.set_publishers(publishers);
        let (stream, endpoint) = (&self.source.stream, &self.source.endpoint);
        tracing::info!(%stream, endpoint, publishers, "engine connections changed");
        if publishers > 1 && matches!(event, LinkEvent::Joined { .. }) {
            turn.counters.extra_publishers.add(1);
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
    fn renew_connection(&mut self, turn: &mut PollRound<'_>) {
        match caught(|| self.link.renew(turn.now_ms)).and_then(|renewed| Ok(renewed?)) {
            Ok(reason) => reason.into_iter().for_each(|reason| self.connection_failed(reason)),
            Err(error) => self.socket_error("subscription", error, turn),
        }
    }

    fn connection_failed(&self, reason: Failure) {
        let (stream, endpoint) = (&self.source.stream, &self.source.endpoint);
        match self.link.binds() {
            true => tracing::warn!(%stream, endpoint, %reason, "refused a connection to the bound endpoint"),
            false => {
                tracing::warn!(%stream, endpoint, %reason, "connection to the engine failed; reconnecting");
            }
        }
    }

    /// Reads the subscription. Returns true if nothing is left to read.
    fn read_subscription(&mut self, turn: &mut PollRound<'_>) -> bool {
        let was_unread = self.follower.must_drain();
        let (received, drained) = self.receive(turn);
        if received > 0 {
            // Some of these may have arrived on a connection that was established meanwhile.
            self.read_monitor(received, turn);
        }
        if drained && was_unread {
            self.follower.drained();
        }
        drained
    }

    /// Moves waiting messages into the backlog. Returns the number of batches, and true if nothing is left to read.
    fn receive(&mut self, turn: &mut PollRound<'_>) -> (usize, bool) {
        let mut received = 0;
        for _ in 0..MESSAGES_PER_ROUND {
            if received > 0 && turn.budget.is_spent() {
                return (received, false);
            }
            match self.link.publication() {
                Ok(Publication::Nothing) => return (received, true),
                Ok(Publication::Malformed(frames)) => self.malformed(frames, turn),
                Ok(Publication::Batch { payload, .. }) if !self.is_followed(&payload, turn) => {}
                Ok(Publication::Batch { seq, payload }) => {
                    turn.heartbeat.beat();
                    received += 1;
                    turn.counters.received.add(1);
                    let arrival = self.arrival(seq, payload, turn);
                    turn.budget.receive(arrival.bytes);
                    self.follower.receive(arrival, turn.now_ms);
                }
                Err(error) => {
                    self.socket_error("subscription", error, turn);
                    return (received, true);
                }
            }
        }
        (received, false)
    }

    fn malformed(&self, frames: usize, turn: &PollRound<'_>) {
        turn.counters.bad_frames.add(1);
        // Malformed messages of an earlier connection are not counted against the current one.
        if !self.must_drain() && self.status.warnings.add(Warning::Framing) {
            let (stream, endpoint) = (&self.source.stream, &self.source.endpoint);
            tracing::warn!(%stream, endpoint, frames, "message is not topic, 8-byte number and payload; skipped");
        }
    }

    /// Passes the backlog to the sequencer, if the stream is led.
    fn feed(&mut self, turn: &mut PollRound<'_>) {
        for _ in 0..MESSAGES_PER_ROUND {
            if !self.decided.is_empty() || turn.batcher.is_full() {
                return;
            }
            let Some((input, heard_ms)) = self.follower.next_input() else {
                return;
            };
            self.step(input, heard_ms, turn);
        }
    }

    fn read_replay(&mut self, turn: &mut PollRound<'_>) {
        if !self.follower.is_led() {
            return self.read_probe_reply(turn);
        }
        for _ in 0..MESSAGES_PER_ROUND {
            let Some(replay) = self.replay.as_mut().filter(|_| !turn.batcher.is_full()) else {
                return;
            };
            match replay.next(turn.now_ms) {
                Ok(Answer::Nothing) => return,
                Ok(Answer::Batch { payload, .. }) if !self.is_followed(&payload, turn) => {}
                Ok(Answer::Batch { seq, payload }) => {
                    turn.counters.replayed.add(1);
                    let arrival = self.arrival(seq, payload, turn);
                    if self.step(Input::Replayed(arrival), turn.now_ms, turn) {
                        return; // a new request replaces this replay
                    }
                }
                Ok(Answer::End) => {
                    self.replay = None;
                    self.step(Input::ReplayEnd, turn.now_ms, turn);
                    return;
                }
                Ok(Answer::Garbage) => return self.replay_failed("invalid replay message", turn),
                Err(error) => {
                    self.socket_error("replay", error, turn);
                    return self.replay_failed("the socket failed", turn);
                }
            }
        }
    }

    fn arrival(&self, seq: u64, payload: zmq::Message, turn: &PollRound<'_>) -> Arrival<Payload> {
        self.status.count_received();
        turn.counters.bytes.add(payload.len() as u64);
        Arrival { seq, digest: xxh3_64(&payload), bytes: payload.len(), batch: Arc::new(payload) }
    }

    pub(super) fn socket_error(&self, socket: &'static str, error: impl Display, turn: &PollRound<'_>) {
        turn.counters.socket_errors.add(1);
        tracing::warn!(stream = %self.source.stream, socket, %error, "socket error");
    }

    pub(super) fn replay_failed(&mut self, why: &str, turn: &mut PollRound<'_>) {
        self.note_failed_replay(why, turn.counters);
        self.follower.probe_ended(false, turn.now_ms);
        self.step(Input::ReplayFailed, turn.now_ms, turn);
    }

    fn note_failed_replay(&mut self, why: &str, counters: &IngestCounters) {
        self.replay = None;
        counters.replays_failed.add(1);
        let endpoint = self.source.replay_endpoint.as_deref().unwrap_or_default();
        tracing::debug!(stream = %self.source.stream, endpoint, why, "replay failed");
    }

    /// Passes one input to the sequencer, as of `at_ms`, and executes the resulting actions until the poll round is
    /// full. Returns true if a new replay was requested, or may be.
    fn step(&mut self, input: Input<Payload>, at_ms: u64, turn: &mut PollRound<'_>) -> bool {
        let mut actions = Vec::new();
        self.follower.step(input, at_ms, &mut actions);
        self.decided.extend(actions);
        self.act(turn) || !self.decided.is_empty()
    }

    /// Executes the pending actions until the poll round is full. Returns true if a new replay was requested.
    fn act(&mut self, turn: &mut PollRound<'_>) -> bool {
        let mut asked = false;
        while !turn.batcher.is_full()
            && let Some(action) = self.decided.pop_front()
        {
            turn.heartbeat.beat();
            match action {
                Action::Apply { generation, seq, digest, batch } => {
                    self.apply(generation, (seq, digest), &batch, turn);
                }
                Action::NewGeneration(generation) => self.new_generation(generation, turn),
                Action::Gap { generation, first, last } => self.gap(generation, (first, last), turn),
                Action::Duplicate => turn.counters.duplicates.add(1),
                Action::RequestReplay { from } => {
                    asked = true;
                    if !self.request_replay(from, turn) {
                        let mut actions = Vec::new();
                        self.follower.step(Input::ReplayFailed, turn.now_ms, &mut actions);
                        self.decided.extend(actions);
                    }
                }
            }
        }
        asked
    }

    /// Excludes time from the replay's total, because the thread did not read the replay meanwhile.
    pub(super) fn excuse_wait(&mut self, waited_ms: u64) {
        if let Some(since) = &mut self.replaying_since {
            *since += waited_ms;
        }
    }

    fn replays_take_too_long(&self, turn: &PollRound<'_>) -> bool {
        let limit_ms = u64::try_from(self.replay_timeout.as_millis()).unwrap_or(u64::MAX);
        let waited_ms = self.replaying_since.map_or(0, |since| turn.waited_ms - since);
        waited_ms >= limit_ms.saturating_mul(MAX_REPLAY_WAITS)
    }

    /// Requests the engine's batches from `from` on. Returns false if that is not possible, or if the previous replays
    /// took too long: the sequencer then continues without the missing batches.
    pub(super) fn request_replay(&mut self, from: BatchSeq, turn: &mut PollRound<'_>) -> bool {
        self.replay = None;
        if self.replays_take_too_long(turn) {
            let (stream, endpoint) = (&self.source.stream, self.source.replay_endpoint.as_deref());
            tracing::warn!(%stream, endpoint, %from, "replay takes too long; continuing without the missing batches");
            return false;
        }
        self.replaying_since.get_or_insert(turn.waited_ms);
        turn.counters.replays_requested.add(1);
        let Some(endpoint) = &self.source.replay_endpoint else {
            return false;
        };
        let endpoint = self.link.replay_address(endpoint);
        let asked =
            caught(|| ReplayRequest::send(&self.context, &endpoint, from, self.replay_timeout, turn.now_ms));
        match asked.and_then(|asked| asked.map_err(io::Error::from)) {
            Ok(request) => self.replay = Some(request),
            Err(error) => {
                self.socket_error("replay", error, turn);
                self.note_failed_replay("cannot send the request", turn.counters);
            }
        }
        self.replay.is_some()
    }
}
