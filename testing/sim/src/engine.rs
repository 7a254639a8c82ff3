//! Simulated engine: a cache that publishes its events in numbered batches over a lossy socket and
//! keeps a buffer for replays. After a restart the cache is empty and batch numbers start at 0.

use kvindex_core::{BatchSeq, EventBatch, StreamId};
use kvindex_ingest::decode::decode;
use kvindex_ingest::internal::{LinkEvent, Payload};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep, sleep, sleep_until};
use xxhash_rust::xxh3::xxh3_64;

use crate::cache::{Cache, Truth};
use crate::payload;
use crate::query::clear_policy;
use crate::rng::{Latency, Rng};
use crate::world::World;

/// Capacity of a subscriber's queue. Further messages are dropped, as by a PUB socket at its
/// high-water mark.
const HIGH_WATER: usize = 4096;

/// One published batch.
#[derive(Debug, Clone)]
pub(crate) struct Publication {
    /// Run of the engine that published it.
    pub run: u64,
    /// Number of the batch in that run.
    pub seq: u64,
    /// Digest of the published content.
    pub digest: u64,
    /// The events as the engine sends them.
    pub payload: Payload,
    /// The events.
    pub batch: Arc<EventBatch>,
}

/// Message that a subscriber receives.
#[derive(Debug, Clone)]
pub(crate) enum SubscriberMessage {
    /// The connection was established or lost.
    Connection(LinkEvent),
    /// A live batch.
    Live(Publication),
    /// A batch of the replay with this request number.
    Replayed(u64, Publication),
    /// End of the replay.
    ReplayEnd(u64),
    /// The replay failed.
    ReplayFailed(u64),
}

/// A message and its time of arrival.
#[derive(Debug)]
struct QueuedMessage {
    due: Instant,
    message: SubscriberMessage,
}

#[derive(Debug)]
struct SubscriberLink {
    sender: mpsc::Sender<QueuedMessage>,
    last_due: Instant,
    /// Messages published before this time do not reach the subscriber.
    connected: Instant,
    /// The subscriber cannot reach the engine.
    is_cut: bool,
    /// Last live batch of this run that was sent and not lost.
    last_sent: Option<BatchSeq>,
    /// Message loss in ‰.
    lost: u32,
}

impl SubscriberLink {
    /// Queues a message. Messages of one connection stay in order.
    fn send(&mut self, delay_ms: u64, message: SubscriberMessage) {
        if self.is_cut {
            return;
        }
        if let SubscriberMessage::Live(publication) = &message {
            self.last_sent = Some(BatchSeq(publication.seq));
        }
        self.last_due = self
            .last_due
            .max(Instant::now() + Duration::from_millis(delay_ms));
        // A full queue drops the message.
        let _ = self.sender.try_send(QueuedMessage {
            due: self.last_due,
            message,
        });
    }
}

#[derive(Debug)]
struct EngineState {
    cache: Cache,
    run: u64,
    next: u64,
    buffer: VecDeque<Publication>,
    links: BTreeMap<u64, SubscriberLink>,
    lost: u32,
    rng: Rng,
}

/// Parameters of an engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EnginePlan {
    /// Stream that the engine publishes.
    pub stream: StreamId,
    /// Cache capacity in blocks.
    pub capacity: usize,
    /// Batches kept for replays; 0 if the engine has no replay socket.
    pub buffer: usize,
    /// Time between two steps.
    pub step_interval: Latency,
    /// True if block hashes differ between runs of the engine.
    pub salted: bool,
}

/// State of an engine at one moment.
#[derive(Debug)]
pub(crate) struct EngineProgress {
    /// Number of the engine's run.
    pub run: u64,
    /// Number of the next batch in that run.
    pub next_batch: u64,
    /// Content of the cache.
    pub truth: Truth,
}

/// One rank of an engine.
#[derive(Debug)]
pub(crate) struct Engine {
    /// Parameters of the engine.
    pub plan: EnginePlan,
    state: Mutex<EngineState>,
}

/// Subscription of one node.
#[derive(Debug)]
pub(crate) struct Subscription {
    engine: Arc<Engine>,
    node: u64,
    receiver: mpsc::Receiver<QueuedMessage>,
    /// The next message, and a timer for its arrival.
    next: Option<(Pin<Box<Sleep>>, SubscriberMessage)>,
}

impl Engine {
    /// Creates an engine in its first run.
    #[must_use]
    pub(crate) fn new(plan: EnginePlan, rng: Rng) -> Arc<Self> {
        let cache = plan.cache(1);
        let buffer = VecDeque::new();
        let links = BTreeMap::new();
        let state = EngineState {
            cache,
            run: 1,
            next: 0,
            buffer,
            links,
            lost: 0,
            rng,
        };
        Arc::new(Self {
            plan,
            state: Mutex::new(state),
        })
    }

    /// Runs steps until the simulation stops the engines.
    pub(crate) async fn run_steps(self: Arc<Self>, world: Arc<World>) {
        while !world.engines_stopped() {
            let pause = self.plan.step_interval.draw(&mut self.state.lock().rng);
            sleep(pause).await;
            self.step(&world);
        }
    }

    fn step(&self, world: &World) {
        let state = &mut *self.state.lock();
        let events = state.cache.step(&world.plan.prompts, &mut state.rng);
        if events.is_empty() {
            return;
        }
        // As with a real engine, the time stamp makes every batch unique.
        let payload = payload::encode((state.run * 1_000_000 + state.next) as f64, &events);
        let batch = Arc::new(decode(&payload).expect("the payload is valid").batch);
        let publication = Publication {
            run: state.run,
            seq: state.next,
            digest: xxh3_64(&payload),
            payload,
            batch,
        };
        state.next += 1;
        world
            .checker
            .published(&self.plan.stream, &publication, state.cache.truth());
        if self.plan.buffer > 0 {
            if state.buffer.len() >= self.plan.buffer {
                state.buffer.pop_front();
            }
            state.buffer.push_back(publication.clone());
        }
        let now = Instant::now();
        for link in state
            .links
            .values_mut()
            .filter(|link| link.connected <= now)
        {
            let delay = state.rng.within(0..4);
            if !state.rng.permille(link.lost.max(state.lost)) {
                link.send(delay, SubscriberMessage::Live(publication.clone()));
            }
        }
    }

    /// Restarts the engine with an empty cache and batch numbers from 0. All connections break.
    /// Returns the number of the new run.
    pub(crate) fn restart(&self) -> u64 {
        let state = &mut *self.state.lock();
        state.run += 1;
        state.next = 0;
        state.buffer.clear();
        state.cache = self.plan.cache(state.run);
        for link in state.links.values_mut() {
            link.last_sent = None;
            link.send(0, SubscriberMessage::Connection(LinkEvent::Left(0)));
            let again = state.rng.within(20..200);
            link.connected = Instant::now() + Duration::from_millis(again);
            link.send(again, SubscriberMessage::Connection(LinkEvent::Joined(1)));
        }
        state.run
    }

    /// Breaks a node's connection until [`Self::reconnect`], or until the node subscribes again.
    pub(crate) fn disconnect(&self, node: u64) {
        if let Some(link) = self.state.lock().links.get_mut(&node) {
            link.send(0, SubscriberMessage::Connection(LinkEvent::Left(0)));
            link.is_cut = true;
        }
    }

    /// Restores a connection that [`Self::disconnect`] broke.
    pub(crate) fn reconnect(&self, node: u64) {
        if let Some(link) = self.state.lock().links.get_mut(&node)
            && std::mem::take(&mut link.is_cut)
        {
            link.send(0, SubscriberMessage::Connection(LinkEvent::Joined(1)));
        }
    }

    /// Returns the last batch of this run that was published to a node and not lost.
    pub(crate) fn last_sent_to(&self, node: u64) -> Option<BatchSeq> {
        self.state.lock().links.get(&node)?.last_sent
    }

    /// Sets the message loss in ‰ on the way to one node, or to all.
    pub(crate) fn set_loss(&self, node: Option<u64>, lost: u32) {
        let state = &mut *self.state.lock();
        match node.map(|node| state.links.get_mut(&node)) {
            Some(link) => link.into_iter().for_each(|link| link.lost = lost),
            None => state.lost = lost,
        }
    }

    /// Ends all message loss.
    pub(crate) fn clear_loss(&self) {
        let state = &mut *self.state.lock();
        state.lost = 0;
        state.links.values_mut().for_each(|link| link.lost = 0);
    }

    /// Returns what the engine has published and holds now.
    pub(crate) fn current_state(&self) -> EngineProgress {
        let state = self.state.lock();
        EngineProgress {
            run: state.run,
            next_batch: state.next,
            truth: state.cache.truth(),
        }
    }

    /// Subscribes a node. Replaces its previous subscription.
    pub(crate) fn subscribe(self: &Arc<Self>, node: u64) -> Subscription {
        let (sender, receiver) = mpsc::channel(HIGH_WATER);
        let state = &mut *self.state.lock();
        let again = state.rng.within(1..30);
        let now = Instant::now();
        let connected = now + Duration::from_millis(again);
        let mut link = SubscriberLink {
            sender,
            last_due: now,
            connected,
            is_cut: false,
            last_sent: None,
            lost: 0,
        };
        link.send(again, SubscriberMessage::Connection(LinkEvent::Joined(1)));
        state.links.insert(node, link);
        Subscription {
            engine: Arc::clone(self),
            node,
            receiver,
            next: None,
        }
    }
}

impl EnginePlan {
    fn cache(&self, run: u64) -> Cache {
        let salt = self.salted.then_some(run);
        Cache::new(salt, self.capacity, clear_policy(&self.stream.worker))
    }
}

impl Subscription {
    /// Requests a replay from batch `from` on. The reply arrives on the same connection, behind
    /// earlier messages.
    pub(crate) fn request_replay(&self, request: u64, from: u64) {
        let engine = Arc::clone(&self.engine);
        let node = self.node;
        let run = engine.state.lock().run;
        let delay = engine.state.lock().rng.within(1..8);
        tokio::spawn(async move {
            sleep(Duration::from_millis(delay)).await;
            engine.replay(node, run, request, from);
        });
    }

    /// Returns the next message if one has arrived.
    pub(crate) fn try_receive(&mut self) -> Option<SubscriberMessage> {
        if self.next.is_none() {
            self.next = self.receiver.try_recv().ok().map(with_timer);
        }
        self.next
            .take_if(|(arrival, _)| arrival.deadline() <= Instant::now())
            .map(|(_, message)| message)
    }

    /// Is ready when a message has arrived.
    pub(crate) fn poll_arrival(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.next.is_none() {
            self.next = ready!(self.receiver.poll_recv(context)).map(with_timer);
        }
        self.next
            .as_mut()
            .map_or(Poll::Pending, |(arrival, _)| arrival.as_mut().poll(context))
    }
}

fn with_timer(queued: QueuedMessage) -> (Pin<Box<Sleep>>, SubscriberMessage) {
    (Box::pin(sleep_until(queued.due)), queued.message)
}

impl Engine {
    fn replay(&self, node: u64, run: u64, request: u64, from: u64) {
        let state = &mut *self.state.lock();
        let Some(link) = state.links.get_mut(&node) else {
            return;
        };
        if state.run != run || self.plan.buffer == 0 || state.rng.percent(3) {
            link.send(1, SubscriberMessage::ReplayFailed(request));
            return;
        }
        for publication in state
            .buffer
            .iter()
            .filter(|publication| publication.seq >= from)
        {
            link.send(0, SubscriberMessage::Replayed(request, publication.clone()));
        }
        link.send(1, SubscriberMessage::ReplayEnd(request));
    }
}
