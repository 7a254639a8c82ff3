//! Test rig for ingest: recorded engines on real sockets, the real service, and a model of the
//! index that receives its commands.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvindex_core::command::Changes;
use kvindex_core::engine::EngineProfile;
use kvindex_core::ids::Registration;
use kvindex_core::{Command, DpRank, StreamHasher, StreamId, WorkerId, WorkerSpec};
use kvindex_emulator::recording::{
    EngineEndpoints, Publisher, PublisherOptions, Recording, cases_dir,
};
use kvindex_ingest::internal::{IngestCounters, StartMode, with_registration};
use kvindex_ingest::{
    CommandSink, Ingest, IngestConfig, IngestError, Rejected, Resume, StreamStatus, Subscription,
    SyncPhase, decode,
};
use kvindex_testkit::engine::{Batch, Event};
use kvindex_testkit::wait;
use parking_lot::Mutex;

/// Leads the stream from the start, with an index that has nothing of it.
pub(crate) const LED: StartMode = StartMode::Led(None);

/// The registration for which every stream here is followed.
pub(crate) const REGISTRATION: Registration = Registration(7);

/// Replay timeout that is longer than a stall of the engine's thread.
pub(crate) const REPLAY_TIMEOUT: Duration = Duration::from_secs(5);
/// Replay timeout of tests that wait for it to expire.
pub(crate) const SHORT_REPLAY_TIMEOUT: Duration = Duration::from_millis(500);

/// A time that passes in no test.
pub(crate) const NEVER: Duration = Duration::from_secs(3600);

/// Whether a subscription names the engine's replay socket.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Replay {
    Used,
    Unused,
}

impl Replay {
    pub(crate) const BOTH: [Self; 2] = [Self::Used, Self::Unused];

    /// Returns a subscription to a recorded engine.
    pub(crate) fn subscription(self, engine: &EngineEndpoints) -> Subscription {
        let replay = match self {
            Self::Used => Some(engine.replay.as_str()),
            Self::Unused => None,
        };
        subscription(engine.engine, &engine.publish, replay)
    }
}

/// Returns a configuration with a short idle poll, so that tests with idle sockets are fast.
pub(crate) fn quick() -> IngestConfig {
    IngestConfig::default()
        .with_idle_poll(Duration::from_millis(300))
        .with_replay_timeout(REPLAY_TIMEOUT)
}

/// Like [`quick`], with a short replay timeout for faulty replay sockets.
pub(crate) fn impatient() -> IngestConfig {
    quick().with_replay_timeout(SHORT_REPLAY_TIMEOUT)
}

/// Returns a configuration with which no timer requests or ends a replay.
pub(crate) fn without_replay_timers() -> IngestConfig {
    IngestConfig::default()
        .with_idle_poll(NEVER)
        .with_replay_timeout(NEVER)
}

/// Returns the payload of a batch that removes one block.
pub(crate) fn removed(hash: u64) -> Vec<u8> {
    Batch::from_events(&[Event::removed(&[hash])]).encode()
}

pub(crate) fn stream_id(number: u32) -> StreamId {
    StreamId {
        worker: WorkerId::new(format!("engine-{number}")).unwrap(),
        dp_rank: DpRank(0),
    }
}

pub(crate) fn subscription(number: u32, endpoint: &str, replay: Option<&str>) -> Subscription {
    let worker = WorkerSpec::new(stream_id(number).worker, "model");
    let mut source = Subscription::new(&worker, endpoint);
    source.replay_endpoint = replay.map(String::from);
    with_registration(source, REGISTRATION)
}

/// Index state of one stream: each number of the current generation is either applied with its
/// changes or declared lost.
#[derive(Debug, Default, Clone, PartialEq)]
pub(crate) struct View {
    pub(crate) generation: u64,
    pub(crate) batches: BTreeMap<u64, Option<Changes>>,
}

impl View {
    pub(crate) fn next(&self) -> u64 {
        self.batches.last_key_value().map_or(0, |(seq, _)| seq + 1)
    }

    pub(crate) fn lost(&self) -> Vec<u64> {
        self.batches
            .iter()
            .filter(|(_, batch)| batch.is_none())
            .map(|(seq, _)| *seq)
            .collect()
    }

    pub(crate) fn applied(&self) -> usize {
        self.batches.values().flatten().count()
    }

    pub(crate) fn apply(&mut self, command: Command) {
        match command {
            Command::Events(events) => {
                assert_eq!(
                    (events.generation.0, events.registration),
                    (self.generation, REGISTRATION)
                );
                for batch in events.batches {
                    assert_eq!(batch.seq.0, self.next(), "in order, once, without holes");
                    self.batches.insert(batch.seq.0, Some(batch.changes));
                }
            }
            Command::NewGeneration {
                generation,
                registration,
                ..
            } => {
                assert!(generation.0 > self.generation && registration == REGISTRATION);
                *self = Self {
                    generation: generation.0,
                    ..Self::default()
                };
            }
            Command::Gap {
                generation,
                first,
                last,
                registration,
                ..
            } => {
                assert_eq!(registration, REGISTRATION);
                assert_eq!((generation.0, first.0), (self.generation, self.next()));
                self.batches
                    .extend((first.0..=last.0).map(|seq| (seq, None)));
            }
            other => panic!("{other:?}"),
        }
    }
}

/// Ingest on one thread of its own, for tests without a runtime.
pub(crate) struct Handle {
    ingest: Ingest,
    sink: Arc<dyn CommandSink>,
    runtime: tokio::runtime::Runtime,
}

impl Handle {
    pub(crate) fn start(config: IngestConfig, sink: Arc<impl CommandSink>) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        Self {
            ingest: Ingest::on_runtime(config, runtime.handle().clone()).unwrap(),
            sink,
            runtime,
        }
    }

    pub(crate) fn subscribe(
        &self,
        source: Subscription,
        mode: StartMode,
    ) -> Result<(), IngestError> {
        self.ingest
            .internal()
            .subscribe(source, mode, Arc::clone(&self.sink))
    }

    pub(crate) fn lead(&self, stream: &StreamId, resume: Option<Resume>) -> bool {
        self.ingest.internal().lead(stream, resume)
    }

    pub(crate) fn stand_by(&self, stream: &StreamId) -> bool {
        self.runtime
            .block_on(self.ingest.internal().stand_by(stream))
    }

    pub(crate) fn unsubscribe(&self, stream: &StreamId) -> bool {
        self.runtime.block_on(self.ingest.unfollow(stream))
    }

    pub(crate) fn shutdown(&self) {
        self.runtime.block_on(self.ingest.shutdown());
    }

    pub(crate) fn status(&self, stream: &StreamId) -> Option<StreamStatus> {
        self.ingest.status(stream)
    }

    pub(crate) fn statuses(&self) -> Vec<(StreamId, StreamStatus)> {
        self.ingest.statuses()
    }

    pub(crate) fn counters(&self) -> &IngestCounters {
        self.ingest.internal().statuses().counters()
    }

    /// Returns true if the thread sleeps because no task has work.
    pub(crate) fn is_parked(&self) -> bool {
        self.runtime.metrics().worker_park_unpark_count(0) % 2 == 1
    }
}

/// A sink that accepts all commands by a function, which runs on ingest's thread.
pub(crate) struct SinkFn<F>(pub(crate) F);

impl<F: Fn(Vec<Command>) + Send + Sync + 'static> CommandSink for SinkFn<F> {
    fn propose<'a>(
        &'a self,
        _: &'a StreamId,
        commands: Vec<Command>,
    ) -> BoxFuture<'a, Result<(), Rejected>> {
        (self.0)(commands);
        Box::pin(std::future::ready(Ok(())))
    }

    fn position(&self, _: &StreamId) -> Option<Resume> {
        None
    }
}

/// The service, and the index state of its streams.
pub(crate) struct Rig {
    pub(crate) ingest: Handle,
    views: Arc<Mutex<BTreeMap<StreamId, View>>>,
}

impl Rig {
    pub(crate) fn start(config: IngestConfig) -> Self {
        kvindex_testkit_node::raise_open_file_limit();
        let views: Arc<Mutex<BTreeMap<StreamId, View>>> = Arc::default();
        let shared = Arc::clone(&views);
        let sink = SinkFn(move |commands: Vec<Command>| {
            let mut views = shared.lock();
            for command in commands {
                let stream = match &command {
                    Command::Events(events) => &events.stream,
                    Command::NewGeneration { stream, .. } | Command::Gap { stream, .. } => stream,
                    other => panic!("{other:?}"),
                };
                views.entry(stream.clone()).or_default().apply(command);
            }
        });
        Self {
            ingest: Handle::start(config, Arc::new(sink)),
            views,
        }
    }

    /// Sets the index's earlier state of a stream.
    pub(crate) fn restore(&self, number: u32, view: View) {
        self.views.lock().insert(stream_id(number), view);
    }

    pub(crate) fn view(&self, number: u32) -> View {
        self.views
            .lock()
            .get(&stream_id(number))
            .cloned()
            .unwrap_or_default()
    }

    pub(crate) fn status(&self, number: u32) -> StreamStatus {
        self.ingest.status(&stream_id(number)).unwrap()
    }

    /// Waits for a condition. A timeout shows the streams and the counters.
    #[track_caller]
    pub(crate) fn wait(&self, what: &str, condition: impl Fn(&Self) -> bool) {
        wait::until_blocking(what, || {
            if condition(self) {
                Ok(())
            } else {
                Err((self.ingest.statuses(), self.ingest.counters()))
            }
        });
    }

    /// Waits until a stream is live and `next` is its next batch number.
    #[track_caller]
    pub(crate) fn wait_live(&self, number: u32, next: u64) {
        wait::until_blocking(format!("engine {number} is live at {next}"), || {
            wait::satisfies(self.status(number), |status| {
                status.next.0 == next
                    && status.phase == SyncPhase::CaughtUp
                    && status.behind.is_none()
            })
        });
    }

    pub(crate) fn is_connected(&self, number: u32) -> bool {
        self.status(number).connected
    }
}

pub(crate) fn recording(case: &str) -> Recording {
    Recording::open(&cases_dir().join(case)).unwrap()
}

/// Starts recorded engines and follows them, with or without their replay sockets. Returns when all
/// are connected.
pub(crate) fn follow(case: &str, options: PublisherOptions, replay: Replay) -> (Publisher, Rig) {
    follow_with(quick(), case, options, replay)
}

/// Like [`follow`], with another configuration.
pub(crate) fn follow_with(
    config: IngestConfig,
    case: &str,
    options: PublisherOptions,
    replay: Replay,
) -> (Publisher, Rig) {
    let publisher = Publisher::start(recording(case), options).unwrap();
    let rig = Rig::start(config);
    for engine in publisher.endpoints() {
        rig.ingest
            .subscribe(replay.subscription(engine), LED)
            .unwrap();
    }
    assert!(publisher.wait_for_subscribers(wait::TIMEOUT));
    for engine in publisher.endpoints() {
        rig.wait("connected", |rig| rig.is_connected(engine.engine));
    }
    (publisher, rig)
}

/// Plays up to position `end`. An engine restarts only after the services have received all
/// messages.
///
/// A test that counts gaps or generations needs this: a message that is read after the disconnect
/// may start a generation of its own (docs/reference/consistency.md).
pub(crate) fn play_without_unread_messages(publisher: &Publisher, end: usize, services: &[Handle]) {
    for start in
        (publisher.position()..end).filter(|at| publisher.recording().records[*at].seq == 0)
    {
        publisher.play_until(start).unwrap();
        wait_received(publisher, services);
    }
    publisher.play_until(end).unwrap();
}

/// Waits until the services have received all published messages.
pub(crate) fn wait_received(publisher: &Publisher, services: &[Handle]) {
    for service in services {
        wait::until_blocking("all published messages are received", || {
            let published = publisher.stats().published;
            wait::satisfies(service.counters(), |counters| {
                counters.received.get() >= published
            })
        });
    }
}

/// Returns the batches of an engine's last run among the first `pos` records.
pub(crate) fn truth(
    recording: &Recording,
    engine: u32,
    pos: usize,
) -> BTreeMap<u64, Option<Changes>> {
    let mut batches = BTreeMap::new();
    for record in recording
        .records
        .iter()
        .take(pos)
        .filter(|record| record.engine == engine)
    {
        if record.seq == 0 {
            batches.clear();
        }
        batches.insert(record.seq, Some(hashed(&record.payload)));
    }
    batches
}

pub(crate) fn hashed(payload: &[u8]) -> Changes {
    let decoded = decode::decode(payload).unwrap();
    assert_eq!(
        (
            decoded.unknown_events,
            decoded.skipped.total(),
            decoded.events_without_tokens
        ),
        (0, 0, 0)
    );
    StreamHasher::new(EngineProfile::default()).hash(&decoded.batch)
}

/// Waits until all batches of every engine's last run are applied, without losses.
pub(crate) fn assert_exact(publisher: &Publisher, rig: &Rig) {
    for engine in publisher.endpoints() {
        let truth = truth(publisher.recording(), engine.engine, publisher.position());
        // The status alone is not enough: an earlier run may be live at the same number.
        rig.wait(
            &format!("the last run of engine {}", engine.engine),
            |rig| rig.view(engine.engine).batches == truth,
        );
        rig.wait_live(engine.engine, truth.len() as u64);
        assert_eq!(
            rig.view(engine.engine).batches,
            truth,
            "engine {}",
            engine.engine
        );
    }
}

/// Calls `cause`, and waits until `socket`, which belongs to `context`, reports `event`.
pub(crate) fn wait_for_socket_event(
    context: &zmq::Context,
    socket: &zmq::Socket,
    event: zmq::SocketEvent,
    cause: impl FnOnce(),
) {
    socket
        .monitor("inproc://events", event.to_raw().into())
        .unwrap();
    let monitor = context.socket(zmq::PAIR).unwrap();
    monitor.connect("inproc://events").unwrap();
    cause();
    wait::until_blocking(format!("the socket reports {event:?}"), || {
        monitor.recv_multipart(zmq::DONTWAIT)
    });
    // Ends the monitoring. An event without a receiver would block the context's I/O thread.
    socket.monitor("inproc://unused", 0).unwrap();
}
