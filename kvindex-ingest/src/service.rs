//! Starts and stops the task of each stream, and sends it orders: to apply events, to only buffer
//! them, or to stop.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use kvindex_core::StreamId;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use crate::budget::Budget;
use crate::config::IngestConfig;
use crate::error::IngestError;
use crate::link::Environment;
use crate::prefix_recovery::PrefixRecovery;
use crate::read_tick::ReadTick;
use crate::sequencer::Resume;
use crate::sink::CommandSink;
use crate::status::{SharedStatus, StreamStatus, StreamStatuses};
use crate::stream::{self, Order, Shared, StreamTask};
use crate::subscription::Subscription;
use crate::zeromq::ZeroMq;

/// Initial mode of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartMode {
    /// Events are applied to the index, continuing from its position in the stream, if it has one.
    Led(Option<Resume>),
    /// Events are only buffered, until [`lead`](crate::internal::IngestInternals::lead) is called.
    OnStandby,
}

/// Feeds a [`KvIndex`](kvindex_core::KvIndex), or another [`CommandSink`], with the events of
/// engines.
///
/// Use it if your program owns the index. Otherwise [`FleetIndex`](crate::FleetIndex) is simpler:
/// it also registers the engines, limits the index's memory, and recovers the prefixes of missed
/// events from its queries.
///
/// Each stream is one tokio task. The task connects to its engine, and connects again whenever that
/// is necessary. It fetches lost batches from the replay socket, detects restarts of the engine,
/// and applies each batch once and in order. Problems with an engine show in the stream's
/// [status](Self::status), and are logged with `tracing`.
///
/// All methods take `&self`, so tasks can share an ingest. **Dropping it ends all streams**; the
/// index keeps the blocks that it has.
///
/// # Cost
///
/// An ingest has one thread that watches ZeroMQ's memory, and ZeroMQ has two for every 100 streams.
/// A stream needs up to 8 file descriptors, and 8 more during a replay, so raise the limit of open
/// files for a large fleet. The tasks decode, hash and apply events on the runtime's threads, up to
/// a few milliseconds at a time. If that would delay your requests, give them [a runtime of their
/// own](Self::on_runtime).
///
/// # Examples
///
/// ```no_run
/// use std::sync::Arc;
/// use std::time::Duration;
///
/// use kvindex_core::{KvIndex, Query, WorkerId, WorkerSpec};
/// use kvindex_ingest::{Ingest, IngestConfig, Subscription};
///
/// #[tokio::main]
/// async fn main() -> Result<(), Box<dyn std::error::Error>> {
///     let index = Arc::new(KvIndex::default());
///     let worker = WorkerSpec::new(WorkerId::new("vllm-0")?, "llama");
///     index.register(worker.clone())?;
///
///     let ingest = Ingest::new(IngestConfig::default())?;
///     let subscription = Subscription::new(&worker, "tcp://vllm-0:5557").with_replay("tcp://vllm-0:6590");
///     ingest.follow(subscription, Arc::clone(&index))?;
///
///     let prompt: Vec<u32> = (1..=64).collect();
///     loop {
///         for matched in index.find(&Query::tokens("llama", &prompt))?.workers {
///             // The index alone cannot know whether the engine is still connected.
///             let answer = ingest.assess(matched);
///             println!("{} tokens, {:?}", answer.matched.matched_tokens, answer.trust.state);
///         }
///         tokio::time::sleep(Duration::from_secs(1)).await;
///     }
/// }
/// ```
#[must_use = "dropping an `Ingest` ends its streams"]
pub struct Ingest {
    pub(crate) shared: Arc<Shared>,
    pub(crate) table: Arc<StreamStatuses>,
    /// The channel for sending orders to each stream's task, or `None` after shutdown.
    tasks: Mutex<Option<BTreeMap<StreamId, mpsc::UnboundedSender<Order>>>>,
}

impl fmt::Debug for Ingest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ingest").finish_non_exhaustive()
    }
}

impl Ingest {
    /// Creates an ingest whose tasks run on the current tokio runtime.
    ///
    /// # Errors
    ///
    /// - [`IngestError::NoRuntime`] if it is called outside a tokio runtime.
    /// - [`IngestError::SettingTooSmall`] for a time below 1 ms or a budget below 1 MiB.
    /// - [`IngestError::Thread`] if the thread that watches ZeroMQ's memory cannot be started.
    ///
    /// # Panics
    ///
    /// Panics if the runtime was built without timers.
    ///
    /// # Examples
    ///
    /// ```
    /// use kvindex_ingest::{Ingest, IngestConfig};
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let ingest = Ingest::new(IngestConfig::default())?;
    /// assert!(ingest.statuses().is_empty());
    /// # Ok(())
    /// # }
    /// ```
    pub fn new(config: IngestConfig) -> Result<Self, IngestError> {
        let runtime = Handle::try_current().map_err(|_| IngestError::NoRuntime)?;
        Self::on_runtime(config, runtime)
    }

    /// Creates an ingest whose tasks run on the given runtime. The caller needs no runtime of its
    /// own.
    ///
    /// The runtime needs I/O and timers, and must outlive the ingest. If it stops, or is a
    /// current-thread runtime that no thread drives, the streams are reported as
    /// [halted](StreamStatus::halted).
    ///
    /// # Errors
    ///
    /// Returns the errors of [`new`](Self::new), except [`IngestError::NoRuntime`].
    ///
    /// # Panics
    ///
    /// Panics if the runtime was built without timers.
    ///
    /// # Examples
    ///
    /// ```
    /// use kvindex_ingest::{Ingest, IngestConfig};
    ///
    /// let runtime = tokio::runtime::Builder::new_multi_thread()
    ///     .worker_threads(1)
    ///     .enable_all()
    ///     .build()?;
    /// let ingest = Ingest::on_runtime(IngestConfig::default(), runtime.handle().clone())?;
    /// assert!(ingest.statuses().is_empty());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn on_runtime(config: IngestConfig, runtime: Handle) -> Result<Self, IngestError> {
        Self::with_statuses(config, runtime, Arc::default(), Arc::default())
    }

    pub(crate) fn with_statuses(
        config: IngestConfig,
        runtime: Handle,
        statuses: Arc<StreamStatuses>,
        recovery: Arc<PrefixRecovery>,
    ) -> Result<Self, IngestError> {
        config.check()?;
        let zeromq = ZeroMq::start(runtime, config.budget, Arc::clone(statuses.counters()))?;
        Ok(Self::in_environment(config, zeromq, statuses, recovery))
    }

    pub(crate) fn in_environment(
        config: IngestConfig,
        environment: impl Environment,
        statuses: Arc<StreamStatuses>,
        recovery: Arc<PrefixRecovery>,
    ) -> Self {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let shared = Shared {
            environment: Box::new(environment),
            counters: Arc::clone(statuses.counters()),
            budget: Budget::new(config.budget, Arc::clone(statuses.counters())),
            clock: statuses.clock,
            read_tick: ReadTick::default(),
            recovery,
            idle_poll_ms: millis(config.idle_poll),
            replay_timeout_ms: millis(config.replay_timeout),
        };
        Self {
            shared: Arc::new(shared),
            table: statuses,
            tasks: Mutex::new(Some(BTreeMap::new())),
        }
    }

    /// Starts to apply a stream's events to a sink, which is usually a
    /// [`KvIndex`](kvindex_core::KvIndex).
    ///
    /// Returns immediately, without waiting for the engine. An unreachable engine is not an error:
    /// the stream keeps retrying, and its [status](Self::status) is not `connected` until it
    /// succeeds.
    ///
    /// If the sink already has a part of the stream, for example from a snapshot, the stream
    /// continues at that [position](CommandSink::position). Otherwise it fetches all batches that
    /// the engine's replay socket still has.
    ///
    /// This method opens the stream's sockets and spawns one task. The bookkeeping takes O(log
    /// streams).
    ///
    /// # Errors
    ///
    /// - [`IngestError::UnknownWorker`] if the worker is not registered in the index, and
    ///   [`IngestError::WorkerDiffers`] if its registered engine properties differ from the
    ///   subscription's.
    /// - [`IngestError::AlreadyFollowed`] if this ingest follows the same rank of the worker
    ///   already.
    /// - [`IngestError::BadEndpoint`], [`IngestError::UnsupportedEndpoint`] or
    ///   [`IngestError::TooLong`] for an invalid endpoint or topic, and [`IngestError::NotBound`]
    ///   if an endpoint cannot be bound. Each names the field.
    /// - [`IngestError::System`] if no socket can be opened, and [`IngestError::ShutDown`] after
    ///   [`shutdown`](Self::shutdown).
    ///
    /// # Panics
    ///
    /// Panics if the ingest's runtime was built without I/O.
    ///
    /// # Examples
    ///
    /// ```
    /// use std::sync::Arc;
    ///
    /// use kvindex_core::{KvIndex, WorkerId, WorkerSpec};
    /// use kvindex_ingest::{Ingest, IngestConfig, IngestError, Subscription};
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let index = Arc::new(KvIndex::default());
    /// let ingest = Ingest::new(IngestConfig::default())?;
    /// let worker = WorkerSpec::new(WorkerId::new("vllm-0")?, "llama");
    /// let subscription = Subscription::new(&worker, "tcp://vllm.test:5557");
    ///
    /// // The index must know the worker first.
    /// let refused = ingest.follow(subscription.clone(), Arc::clone(&index));
    /// assert!(matches!(refused, Err(IngestError::UnknownWorker(_))));
    ///
    /// index.register(worker)?;
    /// ingest.follow(subscription, Arc::clone(&index))?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn follow(
        &self,
        subscription: Subscription,
        sink: Arc<impl CommandSink>,
    ) -> Result<(), IngestError> {
        sink.validate(&subscription)?;
        let position = sink.position(&subscription.stream);
        self.start_stream(subscription, StartMode::Led(position), sink)
    }

    pub(crate) fn start_stream(
        &self,
        source: Subscription,
        mode: StartMode,
        sink: Arc<dyn CommandSink>,
    ) -> Result<(), IngestError> {
        let id = source.stream.clone();
        let mut tasks = self.tasks.lock();
        let tasks = tasks.as_mut().ok_or(IngestError::ShutDown)?;
        if tasks.contains_key(&id) {
            return Err(IngestError::AlreadyFollowed(id));
        }
        let link = self.shared.environment.open(&source)?;
        let status = Arc::new(SharedStatus::new(&*link, self.shared.clock.now_ms()));
        let mut stream = StreamTask::new(
            source,
            Arc::clone(&self.shared),
            sink,
            Arc::clone(&status),
            link,
        );
        if let StartMode::Led(resume) = mode {
            stream.lead(resume);
        }
        #[allow(
            clippy::disallowed_methods,
            reason = "orders come from the embedder, and `lead` must not wait or fail"
        )]
        let (orders, received) = mpsc::unbounded_channel();
        self.table.by_stream.write().insert(id.clone(), status);
        tasks.insert(id, orders);
        self.shared.read_tick.set_stream_count(tasks.len());
        self.shared
            .environment
            .spawn(Box::pin(stream::run(stream, received)));
        Ok(())
    }

    /// Stops following a stream and closes its sockets. Returns false if the stream was not
    /// followed.
    ///
    /// Waits until the sink has applied the commands in flight. No further commands follow. The
    /// index keeps the stream's blocks until you [unregister](kvindex_core::KvIndex::unregister)
    /// the worker.
    ///
    /// Apart from that wait, O(log streams).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped after its first poll, the stream still ends, but it may apply
    /// commands until then.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use kvindex_core::{KvIndex, WorkerId, WorkerSpec};
    /// # use kvindex_ingest::{Ingest, IngestConfig, Subscription};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let index = Arc::new(KvIndex::default());
    /// # let ingest = Ingest::new(IngestConfig::default())?;
    /// # let worker = WorkerSpec::new(WorkerId::new("vllm-0")?, "llama");
    /// # index.register(worker.clone())?;
    /// let subscription = Subscription::new(&worker, "tcp://vllm.test:5557");
    /// let stream = subscription.stream.clone();
    /// ingest.follow(subscription, Arc::clone(&index))?;
    ///
    /// assert!(ingest.unfollow(&stream).await);
    /// index.unregister(&stream.worker)?;
    /// assert_eq!(ingest.status(&stream), None);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use = "false means that the stream was not followed"]
    pub async fn unfollow(&self, stream: &StreamId) -> bool {
        let Some(orders) = self
            .tasks
            .lock()
            .as_mut()
            .and_then(|tasks| tasks.remove(stream))
        else {
            return false;
        };
        {
            let mut statuses = self.table.by_stream.write();
            statuses.remove(stream);
            self.shared.read_tick.set_stream_count(statuses.len());
        }
        confirmed(&orders, Order::Stop).await;
        true
    }

    /// Stops following all streams, and waits until their sinks have applied the commands that they
    /// are working on.
    ///
    /// Dropping the ingest also ends the streams, but does not wait. So call this first if the
    /// index must not change any more, for example before its last snapshot.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use kvindex_core::{KvIndex, WorkerId, WorkerSpec};
    /// # use kvindex_ingest::{Ingest, IngestConfig, Subscription};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let index = Arc::new(KvIndex::default());
    /// # let ingest = Ingest::new(IngestConfig::default())?;
    /// # let worker = WorkerSpec::new(WorkerId::new("vllm-0")?, "llama");
    /// # index.register(worker.clone())?;
    /// let subscription = Subscription::new(&worker, "tcp://vllm.test:5557");
    /// ingest.follow(subscription.clone(), Arc::clone(&index))?;
    ///
    /// ingest.shutdown().await;
    /// assert!(ingest.statuses().is_empty());
    /// assert!(ingest.follow(subscription, index).is_err());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn shutdown(&self) {
        let tasks = self.tasks.lock().take().unwrap_or_default();
        self.table.by_stream.write().clear();
        futures_util::future::join_all(tasks.values().map(|orders| confirmed(orders, Order::Stop)))
            .await;
    }

    /// Returns the status of a stream, or `None` if it is not followed.
    ///
    /// O(1). It does not wait for the stream's task.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use kvindex_core::{KvIndex, WorkerId, WorkerSpec};
    /// # use kvindex_ingest::{Ingest, IngestConfig, Subscription};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let index = Arc::new(KvIndex::default());
    /// # let ingest = Ingest::new(IngestConfig::default())?;
    /// # let worker = WorkerSpec::new(WorkerId::new("vllm-0")?, "llama");
    /// # index.register(worker.clone())?;
    /// // No engine listens on this port.
    /// let subscription = Subscription::new(&worker, "tcp://127.0.0.1:1");
    /// let stream = subscription.stream.clone();
    /// ingest.follow(subscription, index)?;
    ///
    /// let status = ingest.status(&stream).ok_or("not followed")?;
    /// assert!(!status.connected);
    /// assert_eq!(status.received, 0);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn status(&self, stream: &StreamId) -> Option<StreamStatus> {
        self.table.get(stream)
    }

    /// Returns every followed stream with its status, in no particular order.
    ///
    /// O(streams). It does not wait for the streams' tasks.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use kvindex_core::{KvIndex, WorkerId, WorkerSpec};
    /// # use kvindex_ingest::{Ingest, IngestConfig, Subscription};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let index = Arc::new(KvIndex::default());
    /// # let ingest = Ingest::new(IngestConfig::default())?;
    /// # let worker = WorkerSpec::new(WorkerId::new("vllm-0")?, "llama");
    /// # index.register(worker.clone())?;
    /// ingest.follow(Subscription::new(&worker, "tcp://127.0.0.1:1"), index)?;
    ///
    /// let mut disconnected = Vec::new();
    /// for (stream, status) in ingest.statuses() {
    ///     if !status.connected {
    ///         disconnected.push(stream.to_string());
    ///     }
    /// }
    /// assert_eq!(disconnected, ["vllm-0/dp0"]);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn statuses(&self) -> Vec<(StreamId, StreamStatus)> {
        self.table.all()
    }

    pub(crate) fn orders(&self, stream: &StreamId) -> Option<mpsc::UnboundedSender<Order>> {
        self.tasks.lock().as_ref()?.get(stream).cloned()
    }
}

/// Sends an order, and waits until the task has executed it or has ended.
pub(crate) async fn confirmed(
    orders: &mpsc::UnboundedSender<Order>,
    order: fn(oneshot::Sender<()>) -> Order,
) {
    let (confirmation, dropped) = oneshot::channel();
    if orders.send(order(confirmation)).is_ok() {
        let _ = dropped.await;
    }
}
