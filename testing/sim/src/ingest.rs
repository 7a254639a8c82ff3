//! Runs the server's ingest in a simulated process: links to simulated engines, and wrappers that
//! report its orders and acknowledged proposals to the trace and the invariants.

use futures_util::future::BoxFuture;
use kvindex_core::ids::Registration;
use kvindex_core::{BatchSeq, Command, KvIndex, StreamId};
use kvindex_ingest::internal::{
    EarlierMessages, EngineLink, Environment, Interest, LinkEvent, LiveMessage, Reception,
    ReplayMessage, ingest_in_environment, with_registration,
};
use kvindex_ingest::{
    CommandSink, Ingest, IngestConfig, IngestError, Rejected, Resume, Subscription as Source,
};
use kvindex_server::cluster;
use kvindex_server::node::Node as Server;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use crate::engine::{SubscriberMessage, Subscription};
use crate::invariants::acknowledgements;
use crate::mutation::Mutation;
use crate::node::Node;
use crate::process::ProcessRun;
use crate::rng::Rng;
use crate::world::World;

/// Idle time after which the last batch is requested again.
const IDLE: Duration = Duration::from_millis(500);

/// The process in which an ingest runs.
#[derive(Debug, Clone)]
struct Host {
    world: Weak<World>,
    node: Weak<Node>,
    process: Arc<ProcessRun>,
}

impl Host {
    fn has_mutation(&self, mutation: Mutation) -> bool {
        self.world
            .upgrade()
            .is_some_and(|world| world.mutation == mutation)
    }

    fn log(&self, what: &'static str, text: String) {
        if let Some(world) = self.world.upgrade() {
            world.trace.log(what, self.process.node, text);
        }
    }
}

impl Environment for Host {
    fn open(&self, source: &Source) -> Result<Box<dyn EngineLink>, IngestError> {
        let world = self.world.upgrade().ok_or(IngestError::ShutDown)?;
        let engine = world
            .engine_at(&source.endpoint)
            .ok_or(IngestError::ShutDown)?;
        let subscription = engine.subscribe(self.process.node);
        Ok(Box::new(SimulatedLink {
            subscription,
            request: 0,
            events: Vec::new(),
            live: VecDeque::new(),
            replayed: VecDeque::new(),
        }))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.process
            .spawn(Arc::clone(&self.process.pause).suspend(task));
    }

    fn unix_ms(&self) -> u64 {
        self.node
            .upgrade()
            .zip(self.world.upgrade())
            .map_or(0, |(node, world)| node.wall_ms(&world))
    }
}

/// A link to a simulated engine. As with ZeroMQ, connection events, batches and replies have
/// separate queues.
struct SimulatedLink {
    subscription: Subscription,
    /// Number of the latest replay request. Replies to earlier ones are ignored.
    request: u64,
    events: Vec<LinkEvent>,
    live: VecDeque<LiveMessage>,
    replayed: VecDeque<ReplayMessage>,
}

impl SimulatedLink {
    /// Moves the messages that have arrived into their queues.
    fn deliver(&mut self) {
        while let Some(message) = self.subscription.try_receive() {
            let (request, reply) = match message {
                SubscriberMessage::Replayed(request, it) => {
                    (request, ReplayMessage::Batch(it.seq, it.payload))
                }
                SubscriberMessage::ReplayEnd(request) => (request, ReplayMessage::End),
                SubscriberMessage::ReplayFailed(request) => (request, ReplayMessage::Invalid),
                SubscriberMessage::Live(it) => {
                    self.live.push_back(LiveMessage::Batch(it.seq, it.payload));
                    continue;
                }
                SubscriberMessage::Connection(event) => {
                    self.events.push(event);
                    continue;
                }
            };
            self.replayed
                .extend((request == self.request).then_some(reply));
        }
    }
}

impl EngineLink for SimulatedLink {
    fn binds(&self) -> bool {
        false
    }

    fn poll_ready(&mut self, context: &mut Context<'_>, interest: Interest) -> Poll<()> {
        while self.events.is_empty()
            && self.live.is_empty()
            && (interest == Interest::Live || self.replayed.is_empty())
        {
            std::task::ready!(self.subscription.poll_arrival(context));
            self.deliver();
        }
        Poll::Ready(())
    }

    fn take_events(&mut self, _: u64) -> io::Result<Vec<LinkEvent>> {
        self.deliver();
        Ok(std::mem::take(&mut self.events))
    }

    fn keep_connected(&mut self, _: u64, _: EarlierMessages) -> io::Result<Option<String>> {
        Ok(None)
    }

    fn next_message(&mut self) -> io::Result<LiveMessage> {
        Ok(self.live.pop_front().unwrap_or(LiveMessage::WouldBlock))
    }

    fn was_cut(&self) -> bool {
        false
    }

    fn request_replay(&mut self, from: BatchSeq) -> io::Result<()> {
        self.end_replay();
        self.subscription.request_replay(self.request, from.0);
        Ok(())
    }

    fn next_replayed(&mut self) -> io::Result<ReplayMessage> {
        Ok(self
            .replayed
            .pop_front()
            .unwrap_or(ReplayMessage::WouldBlock))
    }

    fn end_replay(&mut self) {
        self.request += 1;
        self.replayed.clear();
    }
}

/// The ingest of one process.
#[derive(Debug)]
pub(crate) struct Streams {
    host: Host,
    ingest: Ingest,
    rng: Arc<Mutex<Rng>>,
}

impl Streams {
    #[must_use]
    pub(crate) fn new(
        world: &Arc<World>,
        node: &Arc<Node>,
        process: &Arc<ProcessRun>,
        server: &Server,
    ) -> Self {
        let host = Host {
            world: Arc::downgrade(world),
            node: Arc::downgrade(node),
            process: Arc::clone(process),
        };
        let config = IngestConfig::default().with_idle_poll(IDLE);
        let ingest = ingest_in_environment(
            config,
            host.clone(),
            Arc::clone(server.stream_statuses()),
            Arc::clone(server.prefix_recovery()),
        );
        let seed = format!("ingest on node {} in run {}", node.number, process.number);
        Self {
            host,
            ingest,
            rng: Arc::new(Mutex::new(Rng::from_seed(world.plan.seed, &seed))),
        }
    }
}

impl cluster::Streams for Streams {
    fn subscribe(&self, mut source: Source, sink: Arc<dyn CommandSink>) -> Result<(), IngestError> {
        self.host.log("follows", source.stream.to_string());
        if self.host.has_mutation(Mutation::ForgetRegistration) {
            source = with_registration(source, Registration(0));
        }
        let observed = ObservedSink {
            host: self.host.clone(),
            sink,
            rng: Arc::clone(&self.rng),
        };
        cluster::Streams::subscribe(&self.ingest, source, Arc::new(observed))
    }

    fn update(&self, source: Source) {
        self.host.log("updates", source.stream.to_string());
        cluster::Streams::update(&self.ingest, source);
    }

    fn unsubscribe<'a>(&'a self, stream: &'a StreamId) -> BoxFuture<'a, ()> {
        self.host.log("unfollows", stream.to_string());
        cluster::Streams::unsubscribe(&self.ingest, stream)
    }

    fn lead(&self, stream: &StreamId, resume: Option<Resume>) {
        self.host.log("leads", format!("{stream} from {resume:?}"));
        self.ingest.internal().lead(
            stream,
            resume.filter(|_| !self.host.has_mutation(Mutation::ForgetStamp)),
        );
    }

    fn stand_by<'a>(&'a self, stream: &'a StreamId) -> BoxFuture<'a, ()> {
        self.host.log("standby", stream.to_string());
        cluster::Streams::stand_by(&self.ingest, stream)
    }

    fn reception(&self, stream: &StreamId) -> Option<Reception> {
        cluster::Streams::reception(&self.ingest, stream)
    }
}

/// Reports accepted commands to the invariants. Sometimes proposes them again, which must have no
/// effect.
struct ObservedSink {
    host: Host,
    sink: Arc<dyn CommandSink>,
    rng: Arc<Mutex<Rng>>,
}

impl CommandSink for ObservedSink {
    fn propose<'a>(
        &'a self,
        stream: &'a StreamId,
        commands: Vec<Command>,
    ) -> BoxFuture<'a, Result<(), Rejected>> {
        Box::pin(async move {
            let world = self.host.world.upgrade().ok_or(Rejected)?;
            let acknowledged =
                acknowledgements(self.host.process.node, &commands, world.plan.shards);
            let acknowledge = || {
                acknowledged
                    .iter()
                    .for_each(|command| world.checker.acknowledged(command));
            };
            if world.mutation == Mutation::AnswerEarly {
                acknowledge();
            }
            let again = self.rng.lock().percent(15).then(|| commands.clone());
            let log_rejection = |_: &Rejected| self.host.log("to standby", stream.to_string());
            self.sink
                .propose(stream, commands)
                .await
                .inspect_err(log_rejection)?;
            acknowledge();
            match again {
                Some(commands) => self
                    .sink
                    .propose(stream, commands)
                    .await
                    .inspect_err(log_rejection),
                None => Ok(()),
            }
        })
    }

    fn position(&self, stream: &StreamId) -> Option<Resume> {
        self.sink.position(stream)
    }

    fn index(&self) -> Option<&KvIndex> {
        self.sink.index()
    }

    fn is_replicated(&self) -> bool {
        self.sink.is_replicated()
    }

    fn is_fresh(&self, stream: &StreamId) -> bool {
        self.sink.is_fresh(stream)
    }
}
