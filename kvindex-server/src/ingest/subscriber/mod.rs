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

use kvindex_core::{BlockHasher, Command, StreamId};
use parking_lot::Mutex;

use super::batcher::Batcher;
use super::budget::Budget;
use super::counters::IngestCounters;
use super::resolver::Lookup;
use super::sequencer::Resume;
use super::service::{NotTaken, Wiring};
use super::standby::Follower;
use super::status::{Clock, SharedStatus};
use super::supervisor::{self, Failed, Heartbeat, caught};
use lanes::Lanes;
pub use lanes::Taken;
pub(super) use link::Link;
pub(super) use stream::Stream;
use stream::{Payload, PollRound, Ready};

/// A control message from the service to an ingest thread.
pub(super) enum Order {
    /// Follow this stream.
    Follow(Box<Stream>),
    /// Stop following this stream. Confirmed once no more commands of it will be submitted.
    Leave(StreamId, SyncSender<()>),
    /// Lead this stream, beginning at the index's position. Ignored if the stream was reopened and has another status
    /// object.
    Lead(StreamId, Option<Resume>, Arc<SharedStatus>),
    /// Move this stream to standby. Confirmed once no more commands of it will be submitted.
    StandBy(StreamId, SyncSender<()>),
    /// Result of the lookup of a stream's engine.
    Found(StreamId, Option<SocketAddr>),
    /// End the thread.
    Stop,
    /// Run this function in the thread.
    #[cfg(test)]
    Run(Box<dyn FnOnce() + Send>),
}

impl Order {
    /// Returns the stream whose commands must not be in flight while the message is executed.
    fn stream(&self) -> Option<&StreamId> {
        match self {
            Self::Follow(stream) => Some(&stream.source.stream),
            Self::Leave(id, _) | Self::Lead(id, ..) | Self::StandBy(id, _) => Some(id),
            Self::Found(..) | Self::Stop => None,
            #[cfg(test)]
            Self::Run(_) => None,
        }
    }
}

/// Shortest and longest interval between two checks of the streams' idle timers, in milliseconds.
const TICK_MS: (u64, u64) = (50, 1_000);

/// Times of a poll round.
#[derive(Debug, Clone, Copy)]
struct Times {
    now_ms: u64,
    waited_ms: u64,
    /// Interval between two checks of the idle timers.
    tick_ms: u64,
}

/// The thread's state.
pub(super) struct Subscriber {
    pub(super) orders: Receiver<Order>,
    pub(super) wake: zmq::Socket,
    pub(super) wiring: Wiring,
    pub(super) counters: Arc<IngestCounters>,
    pub(super) clock: Clock,
    pub(super) idle_poll: Duration,
    pub(super) searches: Searches,
    pub(super) heartbeat: Arc<Heartbeat>,
    /// Streams closed after a panic.
    pub(super) failed: Arc<Mutex<Vec<Failed>>>,
    /// Maximum number of bytes that its streams may buffer.
    pub(super) budget: usize,
}

/// Channels for lookups of engine host names: requests to the resolver, and control messages that return the results.
pub(super) struct Searches {
    pub(super) lookups: tokio::sync::mpsc::Sender<Lookup>,
    pub(super) orders: SyncSender<Order>,
    pub(super) waker: Arc<Mutex<zmq::Socket>>,
}

impl Subscriber {
    /// Runs until it is stopped, or until another thread has taken over.
    pub(super) fn run(self) {
        // Declared outside of `catch_panic`, so that a panic does not drop the streams while unwinding: closing a
        // socket may panic too.
        let mut streams = HashMap::new();
        if let Err(error) = caught(|| self.follow(&mut streams)) {
            tracing::error!(%error, "ingest thread panicked");
        }
    }

    fn follow(&self, streams: &mut HashMap<StreamId, Stream>) {
        let (mut batcher, mut hasher) = (Batcher::default(), BlockHasher::new());
        let mut lanes = Lanes::new(Arc::clone(&self.searches.waker));
        let mut budget = Budget::new(self.budget, Arc::clone(&self.counters));
        let tick_ms = u64::try_from(self.idle_poll.as_millis() / 4).unwrap_or(TICK_MS.1);
        let tick_ms = tick_ms.clamp(TICK_MS.0, TICK_MS.1);
        let (mut next_tick_ms, mut waited_ms) = (0, 0);
        loop {
            self.heartbeat.beat();
            let before_ms = waited_ms;
            let ready = self.wait(streams, &lanes, next_tick_ms, &mut waited_ms);
            let busy = streams.values_mut().filter(|stream| stream.waits_for(&lanes));
            busy.for_each(|stream| stream.excuse_wait(waited_ms - before_ms));
            // Clear the wake-ups before checking for finished calls: a call that finishes later wakes the thread again.
            while self.wake.recv_msg(zmq::DONTWAIT).is_ok() {}
            self.settle(&mut lanes, streams);
            if self.heartbeat.is_replaced() || !self.execute_orders(streams, &mut lanes) {
                while !self.heartbeat.is_replaced() && lanes.await_end(supervisor::PERIOD) {
                    self.heartbeat.beat();
                }
                return;
            }
            let now_ms = self.clock.now_ms();
            if now_ms >= next_tick_ms {
                next_tick_ms = now_ms + tick_ms;
                streams.values_mut().for_each(|stream| stream.owes_tick = true);
            }
            let mut touched = Vec::new();
            for (id, ready) in &ready {
                if budget.is_spent() {
                    budget.enforce_limit(followers(streams), lanes.bytes());
                }
                let Some(stream) = streams.get_mut(id) else {
                    continue; // unsubscribed just now
                };
                let listens_only = ready.listens_only || stream.waits_for(&lanes);
                let ready = Ready { listens_only, ..*ready };
                let times = Times { now_ms, waited_ms, tick_ms };
                let served = caught(|| {
                    self.serve(stream, ready, times, (&mut batcher, &mut budget), &mut hasher);
                    self.search_for(stream, now_ms);
                });
                if !listens_only {
                    touched.push(id);
                }
                if served.is_err() || batcher.is_full() {
                    self.flush(&mut batcher, now_ms, streams, &mut lanes, &mut touched);
                }
                if let Err(error) = served {
                    hasher = BlockHasher::new();
                    self.give_up(streams, id, &error);
                }
            }
            self.flush(&mut batcher, now_ms, streams, &mut lanes, &mut touched);
            budget.enforce_limit(followers(streams), lanes.bytes());
        }
    }

    /// Closes a stream after a panic and reports it to the supervisor, which reopens it.
    fn give_up(&self, streams: &mut HashMap<StreamId, Stream>, id: &StreamId, error: &io::Error) {
        let Some(stream) = streams.remove(id) else { return };
        tracing::error!(stream = %id, %error, "panic while serving a stream; reopening it");
        let status = Arc::clone(&stream.status);
        status.end();
        let _ = caught(|| drop(stream));
        self.failed.lock().push(Failed { stream: id.clone(), status, is_sound: false });
    }

    /// Requests a lookup of the engine's host name if one is due.
    fn search_for(&self, stream: &mut Stream, now_ms: u64) {
        let Some(host) = stream.question(now_ms) else { return };
        let id = stream.source.stream.clone();
        let (orders, waker) = (self.searches.orders.clone(), Arc::clone(&self.searches.waker));
        let answer = Box::new(move |address| {
            // If the queue is full, the stream requests another lookup.
            if orders.try_send(Order::Found(id, address)).is_ok() {
                let _ = waker.lock().send(&b""[..], zmq::DONTWAIT);
            }
        });
        let _ = self.searches.lookups.try_send(Lookup { host, answer });
    }

    fn serve(
        &self,
        stream: &mut Stream,
        ready: Ready,
        Times { now_ms, waited_ms, tick_ms }: Times,
        (batcher, budget): (&mut Batcher, &mut Budget),
        hasher: &mut BlockHasher,
    ) {
        let (counters, unix_ms) = (&*self.counters, unix_ms());
        let (applied, fresh) = (&self.wiring.applied, &self.wiring.fresh);
        let heartbeat = &*self.heartbeat;
        let mut turn = PollRound {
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
        stream.turn(ready, &mut turn);
        if stream.owes_tick {
            stream.tick(ready, tick_ms, &mut turn);
        }
        if ready.listens_only {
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
    ) -> Vec<(StreamId, Ready)> {
        let mut items = vec![self.wake.as_poll_item(zmq::POLLIN)];
        streams.values().for_each(|stream| stream.poll_items(stream.waits_for(lanes), &mut items));
        let deciding = || streams.values().filter(|stream| !stream.waits_for(lanes));
        let deadlines = deciding().filter_map(Stream::deadline_ms);
        let due_ms = deadlines.fold(next_tick_ms, u64::min);
        let since_ms = self.clock.now_ms();
        let sleep_ms = due_ms.saturating_sub(since_ms);
        let sleep_ms = if streams.is_empty() { TICK_MS.1 } else { sleep_ms };
        let is_busy = deciding().any(|stream| stream.is_busy() || stream.owes_tick)
            || streams.values().any(Stream::must_drain);
        let sleep_ms = if is_busy { 0 } else { sleep_ms };
        if let Err(error) = zmq::poll(&mut items, i64::try_from(sleep_ms).unwrap_or(i64::MAX))
            && error != zmq::Error::EINTR
        {
            tracing::error!(%error, "polling the sockets failed; retrying");
            // Prevents a busy loop if the failure persists.
            std::thread::sleep(Duration::from_millis(TICK_MS.0));
        }
        let now_ms = self.clock.now_ms();
        *waited_ms += now_ms - since_ms;
        let mut readable = items.iter().skip(1).map(zmq::PollItem::is_readable);
        let mut next = || readable.next().unwrap_or(false);
        let ready = streams.iter().filter_map(|(id, stream)| {
            let (monitor, subscription) = (next(), next());
            let listens_only = stream.waits_for(lanes);
            let replay = !listens_only && stream.has_replay_socket() && next();
            let ticks = now_ms >= next_tick_ms || stream.owes_tick && !listens_only;
            let due = ticks || stream.deadline_ms().is_some_and(|at| now_ms >= at);
            let turn = monitor || subscription || replay || due || stream.is_busy();
            turn.then(|| (id.clone(), Ready { monitor, subscription, replay, listens_only }))
        });
        ready.collect()
    }

    /// Executes the waiting control messages. Returns false if the thread must end.
    fn execute_orders(&self, streams: &mut HashMap<StreamId, Stream>, lanes: &mut Lanes) -> bool {
        for order in lanes.postponed() {
            lanes.admit(order).into_iter().for_each(|order| self.carry_out(order, streams));
        }
        loop {
            match self.orders.try_recv() {
                Ok(Order::Stop) | Err(std::sync::mpsc::TryRecvError::Disconnected) => return false,
                Err(std::sync::mpsc::TryRecvError::Empty) => return true,
                Ok(order) => lanes.admit(order).into_iter().for_each(|order| self.carry_out(order, streams)),
            }
        }
    }

    fn carry_out(&self, order: Order, streams: &mut HashMap<StreamId, Stream>) {
        match order {
            // The stream was unsubscribed, or its previous thread replaced, before the message arrived.
            Order::Follow(stream) if stream.status.has_ended() => {}
            Order::Follow(mut stream) => {
                stream.lane = (self.wiring.lane)(&stream.source.stream);
                self.search_for(&mut stream, self.clock.now_ms());
                streams.insert(stream.source.stream.clone(), *stream);
            }
            Order::Found(id, address) => {
                if let Some(stream) = streams.get_mut(&id) {
                    stream.found(address, &self.counters);
                }
            }
            Order::Leave(id, done) => {
                streams.remove(&id);
                let _ = done.send(()); // the caller may have stopped waiting
            }
            Order::Lead(id, resume, status) => {
                let stream = streams.get_mut(&id).filter(|stream| Arc::ptr_eq(&stream.status, &status));
                stream.into_iter().for_each(|stream| stream.lead(resume));
            }
            Order::StandBy(id, done) => {
                if let Some(stream) = streams.get_mut(&id) {
                    stream.stand_by();
                    stream.publish_status();
                }
                let _ = done.send(()); // the caller may have stopped waiting
            }
            Order::Stop => {} // handled in `drain_control`
            #[cfg(test)]
            Order::Run(run) => run(),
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
        let mut undecided = Vec::new();
        for id in touched.drain(..) {
            let Some(stream) = streams.get(id) else { continue };
            if calls.contains_key(&stream.lane) {
                stream.status.mark_behind(now_ms);
                served.entry(stream.lane).or_default().push(id.clone());
            } else {
                undecided.push(id.clone());
            }
        }
        self.report_results(undecided, None, streams);
        for (lane, (commands, bytes)) in calls {
            let taken = lanes.begin(lane, served.remove(&lane).unwrap_or_default(), bytes);
            if let Err(error) = caught(|| (self.wiring.sink)(commands, taken)) {
                // It is unknown which commands were accepted.
                for id in lanes.streams(lane) {
                    if streams.get(&id).is_some_and(|stream| stream.deciding) {
                        self.give_up(streams, &id, &error);
                    }
                }
            }
        }
        self.settle(lanes, streams);
    }

    /// Processes finished sink calls, so that their streams continue.
    fn settle(&self, lanes: &mut Lanes, streams: &mut HashMap<StreamId, Stream>) {
        while let Some((call, result)) = lanes.ended() {
            self.counters.taken.note(call.since.elapsed());
            self.report_results(call.streams, result.as_ref().err(), streams);
        }
    }

    /// Passes the result of a sink call to its streams, and only then publishes their new status.
    fn report_results(
        &self,
        concluded: Vec<StreamId>,
        refused: Option<&NotTaken>,
        streams: &mut HashMap<StreamId, Stream>,
    ) {
        let mut fell_back = Vec::new();
        for id in concluded {
            if let Some(stream) = streams.get_mut(&id) {
                let falls_back = stream.settle(refused);
                stream.publish_status();
                if falls_back {
                    fell_back.push(id);
                }
            }
        }
        if !fell_back.is_empty() {
            tracing::warn!(streams = fell_back.len(), "commands rejected; streams moved to standby");
            self.counters.fallen_back.add(fell_back.len() as u64);
            (self.wiring.fell_back)(&fell_back);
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
