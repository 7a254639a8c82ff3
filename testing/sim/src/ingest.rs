//! Simulated ingest thread of a process, without sockets. Follows the streams assigned to it, buffers batches in the
//! server's backlog, runs the server's sequencer for led streams, and proposes the commands of each poll round.
//! Replaces `ingest/service` and `ingest/subscriber`.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kvindex_core::command::{Batch, GapPolicy};
use kvindex_core::engine::EngineProfile;
use kvindex_core::hash::BlockHasher;
use kvindex_core::ids::Registration;
use kvindex_core::{Command, StreamId};
use kvindex_server::cluster::{self, Cluster};
use kvindex_server::ingest::sequencer::{Action, Arrival, Input, Resume, SequencerConfig};
use kvindex_server::ingest::standby::Follower;
use kvindex_server::ingest::{Batcher, IngestError, IngestHooks, RejectedCommands, Subscription as Source};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};

use crate::engine::{Publication, SubscriberMessage, Subscription};
use crate::invariants::acknowledgements;
use crate::mutation::Mutation;
use crate::node::{Node, Running};
use crate::process::ProcessRun;
use crate::rng::Rng;
use crate::world::World;

/// Maximum number of messages read per stream and poll round.
const MAX_MESSAGES: usize = 48;
/// Idle time after which the last batch is requested again.
const IDLE: Duration = Duration::from_millis(500);
/// Interval of the streams' idle timers.
const TICK: Duration = Duration::from_millis(125);
/// Capacity of the queue of orders.
const CONTROL_CAPACITY: usize = 256;

/// Order to the ingest thread.
#[derive(Debug)]
pub(crate) enum ControlMessage {
    Follow(Box<Source>),
    Leave(StreamId, oneshot::Sender<()>),
    Lead(StreamId, Option<Resume>),
    StandBy(StreamId, oneshot::Sender<()>),
}

/// Sends stream assignments to the ingest thread of one process.
#[derive(Debug)]
pub(crate) struct Streams {
    world: Weak<World>,
    process: Arc<ProcessRun>,
    orders: mpsc::Sender<ControlMessage>,
}

impl Streams {
    /// Creates the sender and the queue that the process's ingest thread reads.
    #[must_use]
    pub(crate) fn new(
        world: &Arc<World>,
        process: &Arc<ProcessRun>,
    ) -> (Self, mpsc::Receiver<ControlMessage>) {
        let (orders, receiver) = mpsc::channel(CONTROL_CAPACITY);
        (Self { world: Arc::downgrade(world), process: Arc::clone(process), orders }, receiver)
    }

    fn log(&self, what: &'static str, text: String) {
        if let Some(world) = self.world.upgrade() {
            world.trace.log(what, self.process.node, text);
        }
    }

    /// Sends an order and waits until it was carried out or the thread has ended.
    async fn send_and_wait(&self, order: impl FnOnce(oneshot::Sender<()>) -> ControlMessage) {
        let (done, answer) = oneshot::channel();
        if self.orders.send(order(done)).await.is_ok() {
            let _ = answer.await;
        }
    }
}

impl cluster::Streams for Streams {
    fn subscribe(&self, source: Source) -> BoxFuture<'_, Result<(), IngestError>> {
        async move {
            self.log("follows", source.stream.to_string());
            let ordered = self.orders.send(ControlMessage::Follow(Box::new(source))).await;
            ordered.map_err(|_| IngestError::ShutDown)
        }
        .boxed()
    }

    fn unsubscribe<'a>(&'a self, stream: &'a StreamId) -> BoxFuture<'a, ()> {
        self.log("unfollows", stream.to_string());
        self.send_and_wait(|done| ControlMessage::Leave(stream.clone(), done)).boxed()
    }

    fn lead<'a>(&'a self, stream: &'a StreamId, resume: Option<Resume>) -> BoxFuture<'a, ()> {
        async move {
            self.log("leads", format!("{stream} from {resume:?}"));
            // Fails only if the thread has ended.
            let _ = self.orders.send(ControlMessage::Lead(stream.clone(), resume)).await;
        }
        .boxed()
    }

    fn stand_by<'a>(&'a self, stream: &'a StreamId) -> BoxFuture<'a, ()> {
        self.log("standby", stream.to_string());
        self.send_and_wait(|done| ControlMessage::StandBy(stream.clone(), done)).boxed()
    }
}

/// Starts the ingest thread of a process.
pub(crate) fn start(
    world: &Arc<World>,
    node: &Arc<Node>,
    running: &Arc<Running>,
    orders: mpsc::Receiver<ControlMessage>,
) {
    let process = &running.process;
    let seed = format!("ingest on node {} in life {}", node.number, process.number);
    let thread = Thread {
        world: Arc::clone(world),
        node: Arc::clone(node),
        process: Arc::clone(process),
        cluster: Arc::downgrade(&running.cluster),
        wiring: running.cluster.wiring(&Handle::current()),
        orders,
        streams: BTreeMap::new(),
        rng: Rng::of(world.plan.seed, &seed),
        batcher: Batcher::default(),
        hasher: BlockHasher::new(),
    };
    process.spawn(thread.run());
}

struct Thread {
    world: Arc<World>,
    node: Arc<Node>,
    process: Arc<ProcessRun>,
    cluster: Weak<Cluster>,
    /// Callbacks of the cluster. The sink is unused, because it blocks its thread.
    wiring: IngestHooks,
    orders: mpsc::Receiver<ControlMessage>,
    streams: BTreeMap<StreamId, FollowedStream>,
    rng: Rng,
    batcher: Batcher,
    hasher: BlockHasher,
}

/// A followed stream.
struct FollowedStream {
    stream: StreamId,
    /// Registration of the stream's worker at the time of the assignment.
    registration: Registration,
    profile: EngineProfile,
    gap_policy: GapPolicy,
    follower: Follower<Publication>,
    subscription: Subscription,
    /// Number of the latest replay request. Replies to earlier ones are ignored.
    requests: u64,
    /// True if the stream produced commands in this poll round.
    has_commands: bool,
}

/// State that all streams share during one poll round.
struct PollRound<'a> {
    now_ms: u64,
    wall_ms: u64,
    batcher: &'a mut Batcher,
    hasher: &'a mut BlockHasher,
}

impl Thread {
    async fn run(mut self) {
        let mut next_tick = Instant::now();
        loop {
            sleep(Duration::from_millis(self.rng.within(1..9))).await;
            self.process.pause.wait().await;
            self.handle_control();
            let tick = Instant::now() >= next_tick;
            if tick {
                next_tick = Instant::now() + TICK;
            }
            let mut round = PollRound {
                now_ms: self.world.trace.now_ms(),
                wall_ms: self.node.wall_ms(&self.world),
                batcher: &mut self.batcher,
                hasher: &mut self.hasher,
            };
            for followed in self.streams.values_mut() {
                followed.read(&mut round);
                if tick {
                    followed.tick(&self.wiring, &mut round);
                }
            }
            self.flush().await;
        }
    }

    fn handle_control(&mut self) {
        while let Ok(order) = self.orders.try_recv() {
            match order {
                ControlMessage::Follow(source) => {
                    if let Some(followed) = self.follow(*source) {
                        self.streams.insert(followed.stream.clone(), followed);
                    }
                }
                ControlMessage::Leave(stream, done) => {
                    self.streams.remove(&stream);
                    let _ = done.send(());
                }
                ControlMessage::Lead(stream, resume) => {
                    let resume = resume.filter(|_| self.world.mutation != Mutation::ForgetStamp);
                    self.streams.get_mut(&stream).into_iter().for_each(|followed| followed.lead(resume));
                }
                ControlMessage::StandBy(stream, done) => {
                    self.streams.get_mut(&stream).into_iter().for_each(FollowedStream::stand_by);
                    let _ = done.send(());
                }
            }
        }
    }

    fn follow(&self, source: Source) -> Option<FollowedStream> {
        let engine = self.world.engine_at(&source.endpoint)?;
        let config = SequencerConfig {
            has_replay: source.replay_endpoint.is_some(),
            idle_poll_ms: u64::try_from(IDLE.as_millis()).unwrap_or(u64::MAX),
        };
        let Source { stream, profile, gap_policy, registration, .. } = source;
        let forgets = self.world.mutation == Mutation::ForgetRegistration;
        let registration = if forgets { Registration(0) } else { registration };
        let subscription = engine.subscribe(self.node.number);
        let (follower, requests, has_commands) = (Follower::new(config), 0, false);
        Some(FollowedStream {
            stream,
            registration,
            profile,
            gap_policy,
            follower,
            subscription,
            requests,
            has_commands,
        })
    }

    /// Proposes the commands of this poll round. Streams whose commands were rejected move to standby.
    async fn flush(&mut self) {
        let commands = self.batcher.take();
        let mut refused = None;
        if !commands.is_empty() {
            refused = self.propose(commands).await.err();
        }
        let mut fell_back = Vec::new();
        for followed in self.streams.values_mut() {
            if followed.finish_round(refused.as_ref()) {
                self.world.trace.log("to standby", self.node.number, followed.stream.to_string());
                fell_back.push(followed.stream.clone());
            }
        }
        if !fell_back.is_empty() {
            (self.wiring.on_fallback)(&fell_back);
        }
    }

    /// Proposes the commands. Sometimes proposes accepted commands again, which must have no effect.
    async fn propose(&mut self, commands: Vec<Command>) -> Result<(), RejectedCommands> {
        let Some(cluster) = self.cluster.upgrade() else { return Err(RejectedCommands::All) };
        let acknowledged = acknowledgements(self.node.number, &commands, self.world.plan.shards);
        let checker = &self.world.checker;
        if self.world.mutation == Mutation::AnswerEarly {
            acknowledged.iter().for_each(|of_a_shard| checker.acknowledged(of_a_shard));
        }
        let again = self.rng.percent(15).then(|| commands.clone());
        let taken = cluster.propose_commands(commands).await;
        self.process.pause.wait().await;
        if taken.is_ok() {
            acknowledged.iter().for_each(|of_a_shard| checker.acknowledged(of_a_shard));
            if let Some(commands) = again {
                // The result does not matter.
                let _ = cluster.propose_commands(commands).await;
                self.process.pause.wait().await;
            }
        }
        taken
    }
}

impl FollowedStream {
    fn lead(&mut self, resume: Option<Resume>) {
        self.requests += 1;
        self.follower.lead(resume);
    }

    fn stand_by(&mut self) {
        self.requests += 1;
        self.follower.stand_by();
    }

    /// Reads the messages that have arrived.
    fn read(&mut self, round: &mut PollRound<'_>) {
        let mut left = true;
        for _ in 0..MAX_MESSAGES {
            let Some(message) = self.subscription.try_receive() else {
                left = false;
                break;
            };
            self.handle(message, round);
        }
        if !left && self.follower.must_drain() {
            self.follower.drained();
        }
        self.feed(round);
    }

    fn handle(&mut self, message: SubscriberMessage, round: &mut PollRound<'_>) {
        let now = round.now_ms;
        match message {
            SubscriberMessage::Connected => self.follower.link_changed(true, 0),
            SubscriberMessage::Disconnected => self.follower.link_changed(false, 0),
            SubscriberMessage::Live(publication) => {
                self.follower.receive(arrival(publication), now);
            }
            // Live batches from the backlog go first.
            SubscriberMessage::Replayed(request, publication) if request == self.requests => {
                self.feed(round);
                self.step(Input::Replayed(arrival(publication)), now, round);
            }
            SubscriberMessage::ReplayEnd(request) if request == self.requests => {
                self.feed(round);
                self.step(Input::ReplayEnd, now, round);
            }
            SubscriberMessage::ReplayFailed(request) if request == self.requests => {
                self.feed(round);
                self.step(Input::ReplayFailed, now, round);
            }
            SubscriberMessage::Replayed(..)
            | SubscriberMessage::ReplayEnd(_)
            | SubscriberMessage::ReplayFailed(_) => {}
        }
    }

    /// Passes the backlog to the sequencer if the stream is led.
    fn feed(&mut self, round: &mut PollRound<'_>) {
        while let Some((input, received_ms)) = self.follower.next_input() {
            self.step(input, received_ms, round);
        }
    }

    fn tick(&mut self, wiring: &IngestHooks, round: &mut PollRound<'_>) {
        if self.follower.is_led() {
            self.step(Input::Tick, round.now_ms, round);
        } else if self.follower.needs_trim() {
            self.follower.trim((wiring.applied)(&self.stream));
        }
    }

    /// Passes one input to the sequencer and carries out the resulting actions.
    fn step(&mut self, input: Input<Publication>, at_ms: u64, round: &mut PollRound<'_>) {
        let mut actions = Vec::new();
        self.follower.step(input, at_ms, &mut actions);
        let followed = (&self.stream, self.registration);
        for action in actions {
            self.has_commands |= !matches!(action, Action::Duplicate | Action::RequestReplay { .. });
            match action {
                Action::Apply { generation, seq, digest, batch } => {
                    let batch = Batch { seq, changes: batch.batch.hash_tokens(&self.profile, round.hasher) };
                    round.batcher.batch(followed, generation, (batch, digest), round.wall_ms);
                }
                Action::NewGeneration(generation) => {
                    round.batcher.new_generation(followed, generation, round.wall_ms);
                }
                Action::Gap { generation, first, last } => {
                    round.batcher.gap(followed, generation, (first, last), self.gap_policy, round.wall_ms);
                }
                Action::RequestReplay { from } => {
                    self.requests += 1;
                    self.subscription.request_replay(self.requests, from.0);
                }
                Action::Duplicate => {}
            }
        }
    }

    /// Handles the outcome of the round's proposal. Returns true if the stream moved to standby.
    fn finish_round(&mut self, refused: Option<&RejectedCommands>) -> bool {
        let concerned = refused.is_some_and(|refused| match refused {
            RejectedCommands::All => true,
            RejectedCommands::Streams(streams) => streams.contains(&self.stream),
        });
        let falls_back = std::mem::take(&mut self.has_commands) && concerned;
        if falls_back {
            self.stand_by();
        } else {
            self.follower.commands_accepted();
        }
        falls_back
    }
}

fn arrival(publication: Publication) -> Arrival<Publication> {
    Arrival { seq: publication.seq, digest: publication.digest, bytes: 1, batch: publication }
}
