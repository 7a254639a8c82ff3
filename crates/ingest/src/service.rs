//! Starts and stops the streams' tasks, and passes orders to them.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use kvindex_core::StreamId;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use crate::budget::Budget;
use crate::error::IngestError;
use crate::link::Environment;
use crate::sequencer::Resume;
use crate::sink::CommandSink;
use crate::status::{SharedStatus, StreamStatuses};
use crate::stream::{self, Order, Shared, StreamTask};
use crate::subscription::Subscription;
use crate::zeromq::ZeroMq;

/// Settings of an [`Ingest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IngestConfig {
    /// Idle time after which an engine's last batch is requested again, to detect lost batches and restarts.
    pub idle_poll: Duration,
    /// Timeout of a replay for the first batch and between batches. The whole replay may take ten times as long.
    pub replay_timeout: Duration,
    /// Maximum number of bytes that all streams buffer. libzmq has what they leave.
    pub budget: usize,
}

impl Default for IngestConfig {
    fn default() -> Self {
        Self {
            idle_poll: Duration::from_secs(5),
            replay_timeout: Duration::from_secs(2),
            budget: 512 << 20,
        }
    }
}

/// Initial mode of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartMode {
    /// Events go to the index, which is already at this position.
    Led(Option<Resume>),
    /// Events are only buffered, until [`Ingest::lead`] is called.
    OnStandby,
}

/// Follows the event streams of engines, each in a task of its own. Dropping it ends the tasks.
pub struct Ingest {
    pub(crate) shared: Arc<Shared>,
    statuses: Arc<StreamStatuses>,
    /// The sender of each task's orders; `None` after the shutdown.
    tasks: Mutex<Option<BTreeMap<StreamId, mpsc::UnboundedSender<Order>>>>,
}

impl fmt::Debug for Ingest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ingest").finish_non_exhaustive()
    }
}

impl Ingest {
    /// Creates an ingest whose tasks run on the current tokio runtime. They decode and hash, up to a few milliseconds
    /// at a time.
    ///
    /// # Errors
    /// Returns an error if the thread that limits libzmq's memory cannot be started.
    ///
    /// # Panics
    /// Panics outside of a tokio runtime.
    pub fn new(config: IngestConfig) -> Result<Self, IngestError> {
        Self::on_runtime(config, Handle::current(), Arc::default())
    }

    /// Like [`Ingest::new`], on another runtime, which needs I/O and timers. The streams report to `statuses`.
    ///
    /// # Errors
    /// See [`Ingest::new`].
    pub fn on_runtime(
        config: IngestConfig,
        runtime: Handle,
        statuses: Arc<StreamStatuses>,
    ) -> Result<Self, IngestError> {
        let zeromq = ZeroMq::start(runtime, config.budget, Arc::clone(statuses.counters()))?;
        Ok(Self::in_environment(config, zeromq, statuses))
    }

    /// Creates an ingest with other links than ZeroMQ's, for a simulation.
    pub fn in_environment(
        config: IngestConfig,
        environment: impl Environment,
        statuses: Arc<StreamStatuses>,
    ) -> Self {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let shared = Shared {
            environment: Box::new(environment),
            counters: Arc::clone(statuses.counters()),
            budget: Budget::new(config.budget, Arc::clone(statuses.counters())),
            clock: statuses.clock,
            idle_poll_ms: millis(config.idle_poll),
            replay_timeout_ms: millis(config.replay_timeout),
        };
        Self {
            shared: Arc::new(shared),
            statuses,
            tasks: Mutex::new(Some(BTreeMap::new())),
        }
    }

    /// Applies a stream's events to an index from now on, continuing at its position. The worker must be registered
    /// there.
    ///
    /// # Errors
    /// See [`Ingest::subscribe`].
    pub fn follow(
        &self,
        source: Subscription,
        index: Arc<impl CommandSink>,
    ) -> Result<(), IngestError> {
        let position = index.position(&source.stream);
        self.subscribe(source, StartMode::Led(position), index)
    }

    /// Starts a stream's task. If the engine cannot be reached, the stream is pending and the connection is retried.
    ///
    /// # Errors
    /// Returns an error if the stream is already followed, or an endpoint is invalid or cannot be bound. The error
    /// names the field.
    pub fn subscribe(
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
        self.statuses.table.write().insert(id.clone(), status);
        tasks.insert(id, orders);
        self.shared
            .environment
            .spawn(Box::pin(stream::run(stream, received)));
        Ok(())
    }

    /// Proposes a stream's events from now on, beginning with the buffered ones. Returns false if the stream is not
    /// followed. `resume` is the index's position. It must be read after all commands of other leaders and of earlier
    /// proposals have either been applied or can no longer be.
    pub fn lead(&self, stream: &StreamId, resume: Option<Resume>) -> bool {
        self.orders(stream)
            .is_some_and(|orders| orders.send(Order::Lead(resume)).is_ok())
    }

    /// Moves a stream to standby, where its events are only buffered. Returns false if it is not followed. Waits for a
    /// running proposal; no further one follows until the stream is led again.
    pub async fn stand_by(&self, stream: &StreamId) -> bool {
        let Some(orders) = self.orders(stream) else {
            return false;
        };
        confirmed(&orders, Order::StandBy).await;
        true
    }

    /// Ends a stream's task and closes its sockets. Returns false if it was not followed. Waits for a running proposal.
    pub async fn unsubscribe(&self, stream: &StreamId) -> bool {
        let Some(orders) = self
            .tasks
            .lock()
            .as_mut()
            .and_then(|tasks| tasks.remove(stream))
        else {
            return false;
        };
        self.statuses.table.write().remove(stream);
        confirmed(&orders, Order::Stop).await;
        true
    }

    /// Ends all tasks, and waits for their running proposals. Later subscriptions fail.
    pub async fn shutdown(&self) {
        let tasks = self.tasks.lock().take().unwrap_or_default();
        self.statuses.table.write().clear();
        futures_util::future::join_all(tasks.values().map(|orders| confirmed(orders, Order::Stop)))
            .await;
    }

    /// Returns the state of all streams, and the counters.
    #[must_use]
    pub fn statuses(&self) -> &Arc<StreamStatuses> {
        &self.statuses
    }

    fn orders(&self, stream: &StreamId) -> Option<mpsc::UnboundedSender<Order>> {
        self.tasks.lock().as_ref()?.get(stream).cloned()
    }
}

/// Sends an order, and waits until the task has executed it or has ended.
async fn confirmed(orders: &mpsc::UnboundedSender<Order>, order: fn(oneshot::Sender<()>) -> Order) {
    let (confirmation, dropped) = oneshot::channel();
    if orders.send(order(confirmation)).is_ok() {
        let _ = dropped.await;
    }
}
