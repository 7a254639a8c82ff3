//! The ingest thread: polls the sockets of its streams, reads available messages and submits the resulting commands. It
//! sleeps in `zmq::poll` until a message arrives or a deadline passes.

mod connection;
mod effects;
mod lanes;
mod link;
mod peers;
mod probe;
mod ranks;
mod stream;
#[cfg(test)]
mod stream_test;

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kvindex_core::hash::BlockHasher;
use kvindex_core::{Command, StreamId};
use parking_lot::Mutex;
use smallvec::SmallVec;

use super::batcher::Batcher;
use super::budget::Budget;
use super::counters::IngestCounters;
use super::resolver::Lookup;
use super::sequencer::Resume;
use super::service::{IngestHooks, RejectedCommands};
use super::standby::Follower;
use super::status::{Clock, SharedStatus};
use super::supervisor::{self, FailedStream, Heartbeat, catch_panic};
use super::watchdog::MeteredSocket;
use lanes::Lanes;
pub use lanes::SinkCompletion;
pub(super) use link::EngineLink;
pub(super) use stream::Stream;
use stream::{Payload, PollRound, ReadySockets};

/// A control message from the service to an ingest thread.
pub(super) enum ControlMessage {
    /// Follow this stream.
    Follow(Box<Stream>),
    /// Stop following this stream. Confirmed once no more commands of it will be submitted.
    Unfollow(StreamId, SyncSender<()>),
    /// Lead this stream, beginning at the index's position. Ignored if the stream was reopened and has another status
    /// object.
    Lead(StreamId, Option<Resume>, Arc<SharedStatus>),
    /// Move this stream to standby. Confirmed once no more commands of it will be submitted.
    StandBy(StreamId, SyncSender<()>),
    /// Result of the lookup of a stream's engine.
    Resolved(StreamId, Option<SocketAddr>),
    /// End the thread.
    Stop,
    /// Run this function in the thread.
    #[cfg(test)]
    Run(Box<dyn FnOnce() + Send>),
}

impl ControlMessage {
    /// Returns the stream whose commands must not be in flight while the message is executed.
    fn stream(&self) -> Option<&StreamId> {
        match self {
            Self::Follow(stream) => Some(&stream.source.stream),
            Self::Unfollow(id, _) | Self::Lead(id, ..) | Self::StandBy(id, _) => Some(id),
            Self::Resolved(..) | Self::Stop => None,
            #[cfg(test)]
            Self::Run(_) => None,
        }
    }
}

/// Shortest and longest interval between two checks of the streams' idle timers, in milliseconds.
const TICK_MS: (u64, u64) = (50, 1_000);

/// Times of a poll round.
#[derive(Debug, Clone, Copy)]
struct RoundTimes {
    now_ms: u64,
    waited_ms: u64,
    /// Interval between two checks of the idle timers.
    tick_ms: u64,
}

/// The thread's state.
pub(super) struct Subscriber {
    pub(super) control: Receiver<ControlMessage>,
    pub(super) wake: zmq::Socket,
    pub(super) hooks: IngestHooks,
    pub(super) counters: Arc<IngestCounters>,
    pub(super) clock: Clock,
    pub(super) idle_poll: Duration,
    pub(super) resolver: ResolverChannels,
    pub(super) heartbeat: Arc<Heartbeat>,
    /// Streams closed after a panic.
    pub(super) failed: Arc<Mutex<Vec<FailedStream>>>,
    /// Maximum number of bytes that its streams may buffer.
    pub(super) budget: usize,
}

/// Channels for lookups of engine host names: requests to the resolver, and control messages that return the results.
pub(super) struct ResolverChannels {
    pub(super) lookups: tokio::sync::mpsc::Sender<Lookup>,
    pub(super) control: SyncSender<ControlMessage>,
    pub(super) waker: Arc<Mutex<zmq::Socket>>,
}

impl Subscriber {
    /// Runs until it is stopped, or until another thread has taken over.
    pub(super) fn run(self) {
        // Declared outside of `catch_panic`, so that a panic does not drop the streams while unwinding: closing a
        // socket may panic too.
        let mut streams = HashMap::new();
        if let Err(error) = catch_panic(|| self.poll_loop(&mut streams)) {
            tracing::error!(%error, "ingest thread panicked");
        }
    }

    fn poll_loop(&self, streams: &mut HashMap<StreamId, Stream>) {
        let (mut batcher, mut hasher) = (Batcher::default(), BlockHasher::new());
        let mut lanes = Lanes::new(Arc::clone(&self.resolver.waker));
        let mut budget = Budget::new(self.budget, Arc::clone(&self.counters));
        let tick_ms = u64::try_from(self.idle_poll.as_millis() / 4).unwrap_or(TICK_MS.1);
        let tick_ms = tick_ms.clamp(TICK_MS.0, TICK_MS.1);
        let (mut next_tick_ms, mut waited_ms) = (0, 0);
        loop {
            self.heartbeat.beat();
            let before_ms = waited_ms;
            let ready = self.wait(streams, &lanes, next_tick_ms, &mut waited_ms);
            let busy = streams.values_mut().filter(|stream| stream.is_blocked(&lanes));
            busy.for_each(|stream| stream.exclude_wait(waited_ms - before_ms));
            // Clear the wake-ups before checking for finished calls: a call that finishes later wakes the thread again.
            while self.wake.recv_msg(zmq::DONTWAIT).is_ok() {}
            self.finish_sink_calls(&mut lanes, streams);
            if self.heartbeat.is_replaced() || !self.drain_control(streams, &mut lanes) {
                while !self.heartbeat.is_replaced() && lanes.await_end(supervisor::CHECK_INTERVAL) {
                    self.heartbeat.beat();
                }
                return;
            }
            let now_ms = self.clock.now_ms();
            if now_ms >= next_tick_ms {
                next_tick_ms = now_ms + tick_ms;
                streams.values_mut().for_each(|stream| stream.tick_due = true);
            }
            let mut touched = Vec::new();
            for (id, ready) in &ready {
                if budget.is_exhausted() {
                    budget.enforce_limit(followers(streams), lanes.bytes());
                }
                let Some(stream) = streams.get_mut(id) else {
                    continue; // unsubscribed just now
                };
                let buffer_only = ready.buffer_only || stream.is_blocked(&lanes);
                let ready = ReadySockets { buffer_only, ..*ready };
                let times = RoundTimes { now_ms, waited_ms, tick_ms };
                let served = catch_panic(|| {
                    self.serve(stream, ready, times, (&mut batcher, &mut budget), &mut hasher);
                    self.request_lookup(stream, now_ms);
                });
                if !buffer_only {
                    touched.push(id);
                }
                if served.is_err() || batcher.is_full() {
                    self.flush(&mut batcher, now_ms, streams, &mut lanes, &mut touched);
                }
                if let Err(error) = served {
                    hasher = BlockHasher::new();
                    self.fail_stream(streams, id, &error);
                }
            }
            self.flush(&mut batcher, now_ms, streams, &mut lanes, &mut touched);
            budget.enforce_limit(followers(streams), lanes.bytes());
        }
    }

    /// Closes a stream after a panic and reports it to the supervisor, which reopens it.
    fn fail_stream(&self, streams: &mut HashMap<StreamId, Stream>, id: &StreamId, error: &io::Error) {
        let Some(stream) = streams.remove(id) else { return };
        tracing::error!(stream = %id, %error, "panic while serving a stream; reopening it");
        let status = Arc::clone(&stream.status);
        status.end();
        let _ = catch_panic(|| drop(stream));
        self.failed.lock().push(FailedStream { stream: id.clone(), status, is_consistent: false });
    }

    /// Requests a lookup of the engine's host name if one is due.
    fn request_lookup(&self, stream: &mut Stream, now_ms: u64) {
        let Some(host) = stream.due_lookup(now_ms) else { return };
        let id = stream.source.stream.clone();
        let (control, waker) = (self.resolver.control.clone(), Arc::clone(&self.resolver.waker));
        let respond = Box::new(move |address| {
            // If the queue is full, the stream requests another lookup.
            if control.try_send(ControlMessage::Resolved(id, address)).is_ok() {
                let _ = waker.lock().send(&b""[..], zmq::DONTWAIT);
            }
        });
        let _ = self.resolver.lookups.try_send(Lookup { host, respond });
    }

    fn serve(
        &self,
        stream: &mut Stream,
        ready: ReadySockets,
        RoundTimes { now_ms, waited_ms, tick_ms }: RoundTimes,
        (batcher, budget): (&mut Batcher, &mut Budget),
        hasher: &mut BlockHasher,
    ) {
        let (counters, unix_ms) = (&*self.counters, unix_ms());
        let (applied, fresh) = (&self.hooks.applied, &self.hooks.fresh);
        let heartbeat = &*self.heartbeat;
        let mut round = PollRound {
            now_ms,
            waited_ms,
            unix_ms,
            counters,
            heartbeat,
            batcher,
            budget,
            hasher,
            applied,
            fresh,
        };
        stream.serve(ready, &mut round);
        if stream.tick_due {
            stream.tick(ready, tick_ms, &mut round);
        }
        if ready.buffer_only {
            stream.mark_behind();
        }
    }

    /// Sleeps until a socket is ready or a timer is due. Returns the streams to serve. Adds the time slept to
    /// `waited_ms`.
    fn wait(
        &self,
        streams: &HashMap<StreamId, Stream>,
        lanes: &Lanes,
        next_tick_ms: u64,
        waited_ms: &mut u64,
    ) -> Vec<(StreamId, ReadySockets)> {
        let unblocked = || streams.values().filter(|stream| !stream.is_blocked(lanes));
        let deadlines = unblocked().filter_map(Stream::deadline_ms);
        let due_ms = deadlines.fold(next_tick_ms, u64::min);
        let since_ms = self.clock.now_ms();
        let sleep_ms = due_ms.saturating_sub(since_ms);
        let sleep_ms = if streams.is_empty() { TICK_MS.1 } else { sleep_ms };
        let is_busy = unblocked().any(|stream| stream.is_busy() || stream.tick_due)
            || streams.values().any(|stream| stream.must_drain() || stream.subscription().has_events());
        let sleep_ms = if is_busy { 0 } else { sleep_ms };
        let mut readable = self.poll(streams, lanes, sleep_ms).into_iter();
        let now_ms = self.clock.now_ms();
        *waited_ms += now_ms - since_ms;
        let mut next = || readable.next().unwrap_or(false);
        let ready = streams.iter().filter_map(|(id, stream)| {
            let (monitor, subscription) = (next() || stream.subscription().has_events(), next());
            let buffer_only = stream.is_blocked(lanes);
            let replay = !buffer_only && stream.has_replay_socket() && next();
            let ticks = now_ms >= next_tick_ms || stream.tick_due && !buffer_only;
            let due = ticks || stream.deadline_ms().is_some_and(|at| now_ms >= at);
            let has_work = monitor || subscription || replay || due || stream.is_busy();
            has_work.then(|| (id.clone(), ReadySockets { monitor, subscription, replay, buffer_only }))
        });
        ready.collect()
    }

    /// Polls for up to `sleep_ms`. Returns for each stream whether its monitor is readable, and then its sockets.
    fn poll(&self, streams: &HashMap<StreamId, Stream>, lanes: &Lanes, sleep_ms: u64) -> Vec<bool> {
        let locked: Vec<(_, SmallVec<[_; 2]>)> = (streams.values())
            .map(|stream| {
                (stream, stream.sockets(stream.is_blocked(lanes)).map(MeteredSocket::lock).collect())
            })
            .collect();
        let mut items = vec![self.wake.as_poll_item(zmq::POLLIN)];
        for (stream, sockets) in &locked {
            items.push(stream.subscription().monitor_poll_item());
            items.extend(sockets.iter().map(|socket| socket.as_poll_item(zmq::POLLIN)));
        }
        if let Err(error) = zmq::poll(&mut items, i64::try_from(sleep_ms).unwrap_or(i64::MAX))
            && error != zmq::Error::EINTR
        {
            tracing::error!(%error, "polling the sockets failed; retrying");
            // Prevents a busy loop if the failure persists.
            std::thread::sleep(Duration::from_millis(TICK_MS.0));
        }
        items.iter().skip(1).map(zmq::PollItem::is_readable).collect()
    }

    /// Executes the waiting control messages. Returns false if the thread must end.
    fn drain_control(&self, streams: &mut HashMap<StreamId, Stream>, lanes: &mut Lanes) -> bool {
        for message in lanes.take_postponed() {
            lanes.admit(message).into_iter().for_each(|message| self.execute(message, streams));
        }
        loop {
            match self.control.try_recv() {
                Ok(ControlMessage::Stop) | Err(std::sync::mpsc::TryRecvError::Disconnected) => return false,
                Err(std::sync::mpsc::TryRecvError::Empty) => return true,
                Ok(message) => {
                    lanes.admit(message).into_iter().for_each(|message| self.execute(message, streams));
                }
            }
        }
    }

    fn execute(&self, message: ControlMessage, streams: &mut HashMap<StreamId, Stream>) {
        match message {
            // The stream was unsubscribed, or its previous thread replaced, before the message arrived.
            ControlMessage::Follow(stream) if stream.status.has_ended() => {}
            ControlMessage::Follow(mut stream) => {
                stream.lane = (self.hooks.lane)(&stream.source.stream);
                self.request_lookup(&mut stream, self.clock.now_ms());
                streams.insert(stream.source.stream.clone(), *stream);
            }
            ControlMessage::Resolved(id, address) => {
                if let Some(stream) = streams.get_mut(&id) {
                    stream.set_resolved(address, &self.counters);
                }
            }
            ControlMessage::Unfollow(id, done) => {
                streams.remove(&id);
                let _ = done.send(()); // the caller may have stopped waiting
            }
            ControlMessage::Lead(id, resume, status) => {
                let stream = streams.get_mut(&id).filter(|stream| Arc::ptr_eq(&stream.status, &status));
                stream.into_iter().for_each(|stream| stream.lead(resume));
            }
            ControlMessage::StandBy(id, done) => {
                if let Some(stream) = streams.get_mut(&id) {
                    stream.stand_by();
                    stream.publish_status();
                }
                let _ = done.send(()); // the caller may have stopped waiting
            }
            ControlMessage::Stop => {} // handled in `drain_control`
            #[cfg(test)]
            ControlMessage::Run(run) => run(),
        }
    }

    /// Submits the commands of the poll round, one sink call per lane.
    fn flush(
        &self,
        batcher: &mut Batcher,
        now_ms: u64,
        streams: &mut HashMap<StreamId, Stream>,
        lanes: &mut Lanes,
        touched: &mut Vec<&StreamId>,
    ) {
        let mut calls: BTreeMap<usize, (Vec<Command>, usize)> = BTreeMap::new();
        for command in batcher.take() {
            let Some(stream) = command.stream().and_then(|id| streams.get(id)) else { continue };
            let (commands, bytes) = calls.entry(stream.lane).or_default();
            if let Command::Events(events) = &command {
                *bytes += events.entry_bytes();
            }
            commands.push(command);
        }
        let mut served: BTreeMap<usize, Vec<StreamId>> = BTreeMap::new();
        let mut without_commands = Vec::new();
        for id in touched.drain(..) {
            let Some(stream) = streams.get(id) else { continue };
            if calls.contains_key(&stream.lane) {
                stream.status.mark_behind(now_ms);
                served.entry(stream.lane).or_default().push(id.clone());
            } else {
                without_commands.push(id.clone());
            }
        }
        self.report_results(without_commands, None, streams);
        for (lane, (commands, bytes)) in calls {
            let completion = lanes.begin(lane, served.remove(&lane).unwrap_or_default(), bytes);
            if let Err(error) = catch_panic(|| (self.hooks.sink)(commands, completion)) {
                // It is unknown which commands were accepted.
                for id in lanes.streams(lane) {
                    if streams.get(&id).is_some_and(|stream| stream.has_commands) {
                        self.fail_stream(streams, &id, &error);
                    }
                }
            }
        }
        self.finish_sink_calls(lanes, streams);
    }

    /// Processes finished sink calls, so that their streams continue.
    fn finish_sink_calls(&self, lanes: &mut Lanes, streams: &mut HashMap<StreamId, Stream>) {
        while let Some((call, result)) = lanes.next_finished() {
            self.counters.sink_durations.record(call.since.elapsed());
            self.report_results(call.streams, result.as_ref().err(), streams);
        }
    }

    /// Passes the result of a sink call to its streams, and only then publishes their new status.
    fn report_results(
        &self,
        finished: Vec<StreamId>,
        rejected: Option<&RejectedCommands>,
        streams: &mut HashMap<StreamId, Stream>,
    ) {
        let mut fell_back = Vec::new();
        for id in finished {
            if let Some(stream) = streams.get_mut(&id) {
                let falls_back = stream.on_sink_result(rejected);
                stream.publish_status();
                if falls_back {
                    fell_back.push(id);
                }
            }
        }
        if !fell_back.is_empty() {
            tracing::warn!(streams = fell_back.len(), "commands rejected; streams moved to standby");
            self.counters.fallen_back.add(fell_back.len() as u64);
            (self.hooks.on_fallback)(&fell_back);
        }
    }
}

fn followers(streams: &mut HashMap<StreamId, Stream>) -> impl Iterator<Item = &mut Follower<Payload>> {
    streams.values_mut().map(|stream| &mut stream.follower)
}

/// Returns the Unix time in milliseconds. Only for display.
fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
