//! The ingest service: starts the ingest threads and assigns streams to them.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use kvindex_core::command::GapPolicy;
use kvindex_core::engine::EngineProfile;
use kvindex_core::ids::{Registration, StreamRef};
use kvindex_core::mirror::HashProfile;
use kvindex_core::{Command, StreamId};
use parking_lot::Mutex;

use super::batcher::RegisteredStream;
use super::contexts::{ContextPool, check_descriptors};
use super::counters::IngestCounters;
use super::opening::{IngestError, check_endpoint, check_text, open};
use super::resolver::{self, Lookup};
use super::sequencer::{Resume, SequencerConfig};
use super::standby::Follower;
use super::status::{Clock, SharedStatus, StreamStatus};
use super::subscriber::{ControlMessage, EngineLink, ResolverChannels, SinkCompletion, Stream, Subscriber};
use super::supervisor::{self, FailedStream, HangDetector, Heartbeat, catch_panic};
use super::watchdog::{MeteredContext, Watchdog};
use kvindex_net::Endpoint;

/// Submits the commands of one poll round and lane, in order. Called from the ingest threads, one call at a time for
/// each lane. The result is reported through [`SinkCompletion`], at once or later. The call should not block, because
/// the streams of other lanes would wait, and must not call back into the [`Handle`]. Commands reported as accepted
/// must eventually be applied.
pub type Sink = Arc<dyn Fn(Vec<Command>, SinkCompletion) + Send + Sync>;

/// Returns the lane of a stream. Streams of one lane wait for each other's commands. The lane must not change while the
/// stream is followed.
pub type LaneFn = Arc<dyn Fn(&StreamId) -> usize + Send + Sync>;

/// Returns the index's position in a stream, or `None` if the index holds nothing of it. Must not call back into the
/// [`Handle`].
pub type PositionFn = Arc<dyn Fn(&StreamId) -> Option<Resume> + Send + Sync>;

/// Returns true if the index has applied all committed commands of a stream. Must not call back into the [`Handle`].
pub type IsFreshFn = Arc<dyn Fn(&StreamId) -> bool + Send + Sync>;

/// Called with streams that moved to standby because the sink rejected their commands, and that should be led again.
/// Must not call back into the [`Handle`].
pub type FallbackFn = Arc<dyn Fn(&[StreamId]) + Send + Sync>;

/// Commands that a sink rejected. Some of them may still be applied. Submitting them again is safe, because each
/// batch is applied once per generation and sequence number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RejectedCommands {
    /// All commands of the call.
    All,
    /// The commands of these streams.
    Streams(BTreeSet<StreamId>),
}

impl RejectedCommands {
    pub(super) fn includes(&self, stream: &StreamId) -> bool {
        match self {
            Self::All => true,
            Self::Streams(streams) => streams.contains(stream),
        }
    }
}

/// Callbacks that connect the service to the node.
#[derive(Clone)]
pub struct IngestHooks {
    /// Submits commands.
    pub sink: Sink,
    /// Returns the lane of a stream.
    pub lane: LaneFn,
    /// Returns the index's position in a stream.
    pub applied: PositionFn,
    /// Returns whether that position is up to date.
    pub fresh: IsFreshFn,
    /// Called with streams that moved to standby.
    pub on_fallback: FallbackFn,
    /// True if commands may be applied later than the sink takes them. A stream whose thread failed then moves to
    /// standby; otherwise it resumes from the index's position.
    pub replicated: bool,
}

impl IngestHooks {
    /// Creates the hooks for an index that takes all commands, so that no stream moves to standby.
    pub fn from_fn(take: impl Fn(Vec<Command>) + Send + Sync + 'static) -> Self {
        Self {
            sink: Arc::new(move |commands, completion: SinkCompletion| {
                take(commands);
                completion.finish(Ok(()));
            }),
            lane: Arc::new(|_| 0),
            applied: Arc::new(|_| None),
            fresh: Arc::new(|_| true),
            on_fallback: Arc::new(|_| {}),
            replicated: false,
        }
    }
}

impl fmt::Debug for IngestHooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IngestHooks").finish_non_exhaustive()
    }
}

/// Initial mode of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartMode {
    /// Events go to the index, which is already at this position.
    Led(Option<Resume>),
    /// Events are only buffered, until [`Ingester::lead`] is called.
    OnStandby,
}

/// Settings of the service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IngestConfig {
    /// Number of ingest threads. Each stream belongs to one of them.
    pub threads: usize,
    /// Idle time after which an engine's last batch is requested again, to detect lost batches and restarts.
    pub idle_poll: Duration,
    /// Timeout of a replay for the first batch and between batches. The whole replay may take ten times as long.
    pub replay_timeout: Duration,
    /// Maximum number of buffered bytes. Each thread has an equal share, and libzmq has what they leave.
    pub budget: usize,
}

impl Default for IngestConfig {
    fn default() -> Self {
        Self {
            threads: 1,
            idle_poll: Duration::from_secs(5),
            replay_timeout: Duration::from_secs(2),
            budget: 512 << 20,
        }
    }
}

/// A stream to follow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subscription {
    /// Worker and data-parallel rank.
    pub stream: StreamId,
    /// Registration of the worker. Commands of the stream apply to this registration only.
    pub registration: Registration,
    /// Engine properties that decoding and hashing depend on.
    pub profile: EngineProfile,
    /// The engine's PUB socket, `tcp://host:port` or `ipc://path`. If the engine connects to kvindex: the address to
    /// bind, `tcp://*:port` or `bind+tcp://address:port`.
    pub endpoint: String,
    /// The engine's ROUTER socket for replays, if it has one.
    pub replay_endpoint: Option<String>,
    /// Topic prefix to subscribe to; empty for all.
    pub topic: String,
    /// What to do with the stream's blocks when lost events cannot be recovered.
    pub gap_policy: GapPolicy,
    /// Configured hash function of the engine. The hashes in its events are checked against it.
    pub hash_profile: Option<HashProfile>,
    /// Registered block size in tokens, if any.
    pub block_size: Option<u32>,
}

impl Subscription {
    pub(super) fn registered_stream(&self) -> RegisteredStream<'_> {
        (&self.stream, self.registration)
    }
}

/// Handle to a running service. Dropping it shuts the service down.
pub struct Handle {
    service: Arc<Ingester>,
    supervisor: Mutex<Option<JoinHandle<()>>>,
}

impl Deref for Handle {
    type Target = Ingester;

    fn deref(&self) -> &Ingester {
        &self.service
    }
}

/// A running service.
pub struct Ingester {
    config: IngestConfig,
    hooks: IngestHooks,
    clock: Clock,
    counters: Arc<IngestCounters>,
    table: parking_lot::RwLock<hashbrown::HashMap<StreamId, FollowedStream>>,
    pub(super) threads: Vec<Mutex<IngestThread>>,
    /// Streams closed after a panic, for the supervisor to reopen.
    pub(super) failed: Arc<Mutex<Vec<FailedStream>>>,
    pub(super) lookups: tokio::sync::mpsc::Sender<Lookup>,
    contexts: Mutex<ContextPool>,
    is_stopping: AtomicBool,
}

struct FollowedStream {
    source: Subscription,
    is_led: bool,
    status: Arc<SharedStatus>,
    thread: usize,
    context: usize,
}

pub(super) struct IngestThread {
    control: SyncSender<ControlMessage>,
    wake: Arc<Mutex<zmq::Socket>>,
    pub(super) heartbeat: Arc<Heartbeat>,
    pub(super) join: JoinHandle<()>,
}

/// Capacity of a thread's control queue.
const CONTROL_QUEUE: usize = 256;

/// Pause between two attempts to send a control message to a thread that is busy or being replaced.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Starts the service.
///
/// # Errors
/// If a thread or its wake-up socket cannot be created.
pub fn start(config: IngestConfig, hooks: &IngestHooks) -> Result<Handle, IngestError> {
    if config.threads == 0 {
        return Err(IngestError::NoThreads);
    }
    let counters = Arc::new(IngestCounters::default());
    let watchdog = Watchdog::start(config.budget, Arc::clone(&counters))?;
    let mut service = Ingester {
        config,
        hooks: hooks.clone(),
        clock: Clock::start(),
        counters,
        table: parking_lot::RwLock::default(),
        threads: Vec::new(),
        failed: Arc::default(),
        lookups: resolver::start()?,
        contexts: Mutex::new(ContextPool::new(watchdog)),
        is_stopping: AtomicBool::new(false),
    };
    for number in 0..service.config.threads {
        let thread = service.start_thread(number)?;
        service.threads.push(Mutex::new(thread));
    }
    let service = Arc::new(service);
    let supervised = Arc::clone(&service);
    let supervisor = std::thread::Builder::new().name("ingest-watch".into());
    let supervisor = supervisor.spawn(move || supervisor::run(&supervised))?;
    Ok(Handle { service, supervisor: Mutex::new(Some(supervisor)) })
}

impl Handle {
    /// Stops all threads and waits for them. Commands that were already built are submitted first. A hung thread is
    /// abandoned. Later calls do nothing.
    pub fn shutdown(&self) {
        let Some(supervisor) = self.supervisor.lock().take() else { return };
        self.is_stopping.store(true, Ordering::Relaxed);
        supervisor.thread().unpark();
        // The message of a panic there was already printed.
        let _ = supervisor.join();
        self.threads.iter().for_each(|thread| thread.lock().stop());
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shutdown();
    }
}

impl IngestThread {
    fn stop(&self) {
        let mut detector = HangDetector::default();
        while !(self.join.is_finished()
            || detector.hangs(&self.heartbeat) && self.heartbeat.replace(&detector))
        {
            let _ = self.control.try_send(ControlMessage::Stop); // sent again if the queue is full
            self.wake();
            let end = Instant::now() + supervisor::CHECK_INTERVAL;
            while !self.join.is_finished() && Instant::now() < end {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
    }

    fn wake(&self) {
        // If the queue is full, a wake-up is already pending.
        let _ = self.wake.lock().send(&b""[..], zmq::DONTWAIT);
    }
}

impl Ingester {
    fn start_thread(&self, number: usize) -> Result<IngestThread, IngestError> {
        let (wake, waker) = catch_panic(wake_sockets).map_err(IngestError::System)??;
        let (control, receiver) = sync_channel(CONTROL_QUEUE);
        let (waker, heartbeat) = (Arc::new(Mutex::new(waker)), Arc::new(Heartbeat::default()));
        let subscriber = Subscriber {
            control: receiver,
            wake,
            hooks: heartbeat.guard(&self.hooks),
            counters: Arc::clone(&self.counters),
            clock: self.clock,
            idle_poll: self.config.idle_poll,
            budget: self.config.budget / self.config.threads,
            resolver: ResolverChannels {
                lookups: self.lookups.clone(),
                control: control.clone(),
                waker: Arc::clone(&waker),
            },
            heartbeat: Arc::clone(&heartbeat),
            failed: Arc::clone(&self.failed),
        };
        let name = format!("ingest-{number}");
        let join = std::thread::Builder::new().name(name).spawn(move || subscriber.run())?;
        Ok(IngestThread { control, wake: waker, heartbeat, join })
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Sets whether the streams of a thread are halted.
    pub(super) fn set_halted(&self, thread: usize, halted: bool) {
        let table = self.table.read();
        table
            .values()
            .filter(|followed| followed.thread == thread)
            .for_each(|followed| followed.status.set_halted(halted));
    }

    /// Replaces a thread that ended or `hangs`, after it was cut off from the node. Returns the streams that it
    /// followed.
    pub(super) fn replace(&self, number: usize, hangs: bool) -> Result<Vec<FailedStream>, IngestError> {
        let thread = self.start_thread(number)?;
        if hangs {
            self.contexts.lock().retire();
        }
        // Under the lock, so that a stream which is just being subscribed goes to the new thread or is returned.
        let table = self.table.write();
        if let Some(old) = self.threads.get(number) {
            *old.lock() = thread;
        }
        let streams =
            table.iter().filter(|(_, followed)| followed.thread == number && !followed.status.has_ended());
        let failed = streams.map(|(stream, followed)| {
            followed.status.end();
            FailedStream { stream: stream.clone(), status: Arc::clone(&followed.status), is_consistent: true }
        });
        Ok(failed.collect())
    }

    /// Reports a stream as failed, as its thread does after a panic.
    #[cfg(test)]
    pub(super) fn fail_stream(&self, stream: &StreamId) {
        let status = Arc::clone(&self.table.read()[stream].status);
        status.end();
        self.failed.lock().push(FailedStream { stream: stream.clone(), status, is_consistent: true });
    }

    /// Reopens a failed stream, unless it was unsubscribed meanwhile.
    pub(super) fn reopen(&self, failed: &FailedStream) -> Result<(), IngestError> {
        let is_same = |followed: &&FollowedStream| Arc::ptr_eq(&followed.status, &failed.status);
        let id = &failed.stream;
        let Some(source) = self.table.read().get(id).filter(is_same).map(|followed| followed.source.clone())
        else {
            return Ok(());
        };
        let endpoint = check_endpoint("endpoint", &source.endpoint, Endpoint::parse)?;
        let (number, context) = self.contexts.lock().acquire().map_err(IngestError::System)?;
        let opened = open(&context, &source, &endpoint);
        let link = opened.inspect_err(|_| self.contexts.lock().release(number))?;
        // The old thread can submit no more commands, so this position is final.
        let resume = if self.hooks.replicated { None } else { (self.hooks.applied)(id) };
        let resume = resume
            .map(|at| Resume { payload_digest: at.payload_digest.filter(|_| failed.is_consistent), ..at });
        let (thread, fell_back, stream) = {
            let mut table = self.table.write();
            let Some(followed) = table.get_mut(id).filter(|followed| is_same(&&**followed)) else {
                self.contexts.lock().release(number);
                return Ok(());
            };
            let fell_back = self.hooks.replicated && std::mem::take(&mut followed.is_led);
            let mode = if followed.is_led { StartMode::Led(resume) } else { StartMode::OnStandby };
            let stream = self.stream(source, mode, &context, link);
            followed.status = Arc::clone(&stream.status);
            self.contexts.lock().release(std::mem::replace(&mut followed.context, number));
            (followed.thread, fell_back, stream)
        };
        let status = Arc::clone(&stream.status);
        // Do not wait for a hung thread: the supervisor, which runs this function, has to replace it.
        if self.try_send_control(thread, ControlMessage::Follow(Box::new(stream))).is_ok() {
            self.counters.reopened.add(1);
        } else {
            status.end();
            let failed = FailedStream { stream: id.clone(), status, is_consistent: failed.is_consistent };
            self.failed.lock().push(failed);
        }
        if fell_back {
            (self.hooks.on_fallback)(std::slice::from_ref(id));
        }
        Ok(())
    }

    /// Starts to follow a stream. If the engine cannot be reached, the stream is pending and the connection is retried.
    ///
    /// # Errors
    /// If the stream is already followed, or an endpoint is invalid or cannot be bound. The error names the field.
    pub fn subscribe(&self, source: Subscription, mode: StartMode) -> Result<(), IngestError> {
        check_text("topic", &source.topic)?;
        let endpoint = check_endpoint("endpoint", &source.endpoint, Endpoint::parse)?;
        if let Some(replay) = &source.replay_endpoint {
            check_endpoint("replay_endpoint", replay, Endpoint::parse_replay)?;
        }
        let id = source.stream.clone();
        if self.table.read().contains_key(&id) {
            return Err(IngestError::AlreadyFollowed(id));
        }
        let (number, context) = self.contexts.lock().acquire().map_err(IngestError::System)?;
        let followed = open(&context, &source, &endpoint)
            .and_then(|link| self.follow(source, mode, &context, number, link));
        if followed.is_err() {
            self.contexts.lock().release(number);
        }
        followed
    }

    fn follow(
        &self,
        source: Subscription,
        mode: StartMode,
        context: &MeteredContext,
        number: usize,
        link: EngineLink,
    ) -> Result<(), IngestError> {
        let id = source.stream.clone();
        let is_led = matches!(mode, StartMode::Led(_));
        let stream = self.stream(source.clone(), mode, context, link);
        let status = Arc::clone(&stream.status);
        let thread = {
            let mut table = self.table.write();
            if table.contains_key(&id) {
                return Err(IngestError::AlreadyFollowed(id));
            }
            let thread = self.least_busy(&table);
            table.insert(id.clone(), FollowedStream { source, is_led, status, thread, context: number });
            thread
        };
        // Without the table's lock, so that other callers do not wait for a busy thread.
        let sent = self.send_control(thread, ControlMessage::Follow(Box::new(stream)));
        if sent.is_err() {
            self.table.write().remove(&id);
        }
        sent.map(drop)
    }

    fn stream(
        &self,
        source: Subscription,
        mode: StartMode,
        context: &MeteredContext,
        link: EngineLink,
    ) -> Stream {
        let status = Arc::new(SharedStatus::new(link.binds()));
        let mut follower = Follower::new(self.sequencer_config(&source));
        if let StartMode::Led(resume) = mode {
            follower.lead(resume);
        }
        status.publish(&follower.progress());
        Stream::new(source, status, context.clone(), link, follower, self.config.replay_timeout)
    }

    fn sequencer_config(&self, source: &Subscription) -> SequencerConfig {
        SequencerConfig {
            has_replay: source.replay_endpoint.is_some(),
            idle_poll_ms: u64::try_from(self.config.idle_poll.as_millis()).unwrap_or(u64::MAX),
        }
    }

    fn least_busy(&self, table: &hashbrown::HashMap<StreamId, FollowedStream>) -> usize {
        let load = |thread: &usize| table.values().filter(|followed| followed.thread == *thread).count();
        (0..self.threads.len()).min_by_key(load).unwrap_or(0)
    }

    /// Sends a control message to a thread, or to its replacement. Blocks while the queue is full. Returns the
    /// heartbeat of the thread that received the message.
    pub(super) fn send_control(
        &self,
        thread: usize,
        mut message: ControlMessage,
    ) -> Result<Arc<Heartbeat>, IngestError> {
        while !self.is_stopping() {
            match self.try_send_control(thread, message) {
                Ok(heartbeat) => return Ok(heartbeat),
                Err(unsent) => message = unsent,
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
        Err(IngestError::ShutDown)
    }

    /// Like [`Ingester::send_control`], but without blocking. Returns the message if the thread has ended or its queue
    /// is full.
    pub(super) fn try_send_control(
        &self,
        thread: usize,
        message: ControlMessage,
    ) -> Result<Arc<Heartbeat>, ControlMessage> {
        let Some(thread) = self.threads.get(thread) else { return Err(message) };
        let thread = thread.lock();
        match thread.control.try_send(message) {
            Ok(()) => {
                thread.wake();
                Ok(Arc::clone(&thread.heartbeat))
            }
            Err(TrySendError::Full(unsent) | TrySendError::Disconnected(unsent)) => Err(unsent),
        }
    }

    /// Sends a stream's events to the index from now on, beginning with the buffered ones. Returns false if the stream
    /// is not followed. `resume` is the index's position. It must be read after all commands of other leaders and of
    /// earlier sink calls have either been applied or can no longer be.
    pub fn lead(&self, stream: &StreamId, resume: Option<Resume>) -> bool {
        let Some((thread, status)) = self.set_led(stream, true) else { return false };
        self.send_control(thread, ControlMessage::Lead(stream.clone(), resume, status)).is_ok()
    }

    fn set_led(&self, stream: &StreamId, is_led: bool) -> Option<(usize, Arc<SharedStatus>)> {
        let mut table = self.table.write();
        let followed = table.get_mut(stream)?;
        followed.is_led = is_led;
        Some((followed.thread, Arc::clone(&followed.status)))
    }

    /// Moves a stream to standby, where its events are only buffered. Returns false if the stream is not followed.
    /// After this call returns, no more commands of the stream are submitted until it is led again. The call may wait
    /// for a running sink call, so the caller must not hold a lock that the sink takes.
    pub fn stand_by(&self, stream: &StreamId) -> bool {
        let Some((thread, _)) = self.set_led(stream, false) else { return false };
        let (done, ack) = sync_channel(1);
        if let Ok(heartbeat) = self.send_control(thread, ControlMessage::StandBy(stream.clone(), done)) {
            wait_for(&ack, &heartbeat);
        }
        true
    }

    /// Stops following a stream. Returns false if it was not followed. After this call returns, no more commands of the
    /// stream are submitted. The call may wait for a running sink call, so the caller must not hold a lock that the
    /// sink takes.
    pub fn unsubscribe(&self, stream: &StreamId) -> bool {
        let Some(followed) = self.table.write().remove(stream) else {
            return false;
        };
        followed.status.end();
        let (done, ack) = sync_channel(1);
        if let Ok(heartbeat) =
            self.send_control(followed.thread, ControlMessage::Unfollow(stream.clone(), done))
        {
            wait_for(&ack, &heartbeat);
        }
        self.contexts.lock().release(followed.context);
        true
    }

    /// Returns the status of a stream, or `None` if it is not followed.
    #[must_use]
    pub fn status(&self, stream: &StreamId) -> Option<StreamStatus> {
        self.lookup()(stream.into())
    }

    /// Returns a function that looks up the status of many streams. While it exists, subscribing and unsubscribing
    /// block.
    pub fn lookup(&self) -> impl Fn(StreamRef<'_>) -> Option<StreamStatus> {
        let (now_ms, table) = (self.clock.now_ms(), self.table.read());
        move |stream| table.get(&stream).map(|followed| followed.status.read(now_ms))
    }

    /// Returns every followed stream with its status.
    #[must_use]
    pub fn statuses(&self) -> Vec<(StreamId, StreamStatus)> {
        let now_ms = self.clock.now_ms();
        let table = self.table.read();
        table.iter().map(|(id, followed)| (id.clone(), followed.status.read(now_ms))).collect()
    }

    /// Returns the totals since the start.
    #[must_use]
    pub fn counters(&self) -> &IngestCounters {
        &self.counters
    }
}

/// Waits until the thread has executed a control message, has ended or was replaced.
fn wait_for(done: &Receiver<()>, heartbeat: &Heartbeat) {
    while done.recv_timeout(RETRY_INTERVAL) == Err(RecvTimeoutError::Timeout) && !heartbeat.is_replaced() {}
}

/// Returns a socket that a thread polls, and one that wakes it.
fn wake_sockets() -> Result<(zmq::Socket, zmq::Socket), IngestError> {
    const ADDRESS: &str = "inproc://wake";
    check_descriptors().map_err(IngestError::System)?;
    let context = zmq::Context::new();
    let (wake, waker) = (context.socket(zmq::PAIR)?, context.socket(zmq::PAIR)?);
    wake.bind(ADDRESS)?;
    waker.set_linger(0)?;
    waker.connect(ADDRESS)?;
    Ok((wake, waker))
}
