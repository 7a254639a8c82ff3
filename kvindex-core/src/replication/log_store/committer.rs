//! Group commit: one task collects the writes of all shards of a node, commits them together, and
//! notifies each shard.

use bytes::Bytes;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::backend::{LogBackend, LogChange};
use super::disk_watch::{DiskFault, DiskSpace, DiskWatch};
use super::error::LogError;
use crate::replication::ShardId;
use crate::replication::counters::LogCounters;

/// Maximum number of queued write requests; further senders wait. openraft keeps only a few writes
/// in flight for each shard.
const QUEUE_CAPACITY: usize = 1024;
/// Approximate maximum size of a commit in bytes, so that the first request of a burst does not
/// wait for the last one.
const BATCH_BYTES: usize = 8 << 20;
/// Maximum time that a lazy change, whose sender does not wait for the write, is held back so that
/// it can share another commit.
const MAX_LAZY_DELAY: Duration = Duration::from_millis(100);
/// Time between two probes of the disk.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Durability that a request waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WriteMode {
    /// The request does not wait. The change is written with the next commit, or after 100 ms if
    /// there is none.
    Lazy,
    /// The change is flushed to disk.
    Flushed,
}

pub(super) type WriteCallback = Box<dyn FnOnce(Result<(), LogError>) + Send>;

pub(super) struct WriteRequest {
    pub(super) changes: Vec<LogChange>,
    pub(super) mode: WriteMode,
    pub(super) done: WriteCallback,
}

enum Message {
    Write(WriteRequest),
    Close(oneshot::Sender<Result<(), LogError>>),
}

/// The logs of all shards of a node. Clones share their state.
#[derive(Clone)]
pub struct LogStore {
    backend: Arc<dyn LogBackend>,
    messages: mpsc::Sender<Message>,
    /// The first error that stopped the log store. It is never cleared.
    failure: Arc<OnceLock<LogError>>,
    counters: Arc<LogCounters>,
    disk: Arc<DiskWatch>,
}

impl fmt::Debug for LogStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogStore")
            .field("backend", &self.backend)
            .field("failure", &self.failure.get())
            .finish()
    }
}

/// A reserved slot in the queue. It allows sending a request without waiting, for example while a
/// lock is held.
pub(super) struct QueuePermit<'a>(mpsc::Permit<'a, Message>);

impl QueuePermit<'_> {
    pub(super) fn send(self, request: WriteRequest) {
        self.0.send(Message::Write(request));
    }
}

impl LogStore {
    /// Starts the store and its writer task. The task ends after [`Self::close`], or when the last
    /// handle is dropped.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    #[must_use]
    pub fn start(backend: Arc<dyn LogBackend>) -> Self {
        let (messages, queue) = mpsc::channel(QUEUE_CAPACITY);
        let failure = Arc::new(OnceLock::new());
        let counters = Arc::new(LogCounters::new(backend.torn_writes()));
        let disk = Arc::new(DiskWatch::new(backend.location()));
        let committer = Committer {
            backend: backend.clone(),
            failure: failure.clone(),
            counters: Arc::clone(&counters),
            disk: Arc::clone(&disk),
            queue,
            lazy: Vec::new(),
            lazy_until: None,
            next_probe: Instant::now(),
        };
        tokio::spawn(committer.run());
        Self {
            backend,
            messages,
            failure,
            counters,
            disk,
        }
    }

    /// Writes changes, and waits until they are as durable as `mode` requires. Intended for tests
    /// of the store; only a shard's Raft group should write its entries.
    ///
    /// # Errors
    /// Returns the first error of any write or flush. All later calls return the same error.
    pub async fn write(&self, changes: Vec<LogChange>, mode: WriteMode) -> Result<(), LogError> {
        let (sender, receiver) = oneshot::channel();
        let done = Box::new(move |result| drop(sender.send(result)));
        self.reserve().await?.send(WriteRequest {
            changes,
            mode,
            done,
        });
        receiver.await.unwrap_or_else(|_| Err(self.stopped()))
    }

    /// Writes and flushes all earlier requests, and closes the log. Later writes fail. The
    /// directory stays locked until all handles are dropped, including those of the shards' logs.
    ///
    /// # Errors
    /// Returns an error if this fails, or if an earlier write has failed.
    pub async fn close(&self) -> Result<(), LogError> {
        self.stop_waiting();
        let (sender, receiver) = oneshot::channel();
        if self.messages.send(Message::Close(sender)).await.is_err() {
            return Err(self.stopped());
        }
        receiver.await.unwrap_or_else(|_| Err(self.stopped()))
    }

    /// Returns the counters of writes since the start.
    #[must_use]
    pub fn counters(&self) -> &LogCounters {
        &self.counters
    }

    /// Returns the failure that stopped the log store, if any.
    #[must_use]
    pub fn failure(&self) -> Option<LogError> {
        self.failure.get().cloned()
    }

    /// Returns the disk fault that currently blocks writes, if any.
    #[must_use]
    pub fn disk_fault(&self) -> Option<DiskFault> {
        self.disk.fault()
    }

    /// Returns the space on the disk at the last probe, without accessing the disk. `None` for a
    /// log in memory.
    #[must_use]
    pub fn disk_space(&self) -> Option<DiskSpace> {
        *self.disk.space.lock()
    }

    /// Makes operations fail instead of waiting for a missing file or a free file descriptor, so
    /// that the shards can shut down.
    pub(crate) fn stop_waiting(&self) {
        self.disk.stop_waiting();
    }

    /// Calls [`LogBackend::read`], retrying on temporary errors.
    pub(super) async fn read(
        &self,
        shard: ShardId,
        first: u64,
        last: u64,
        max_bytes: usize,
    ) -> Result<Vec<(u64, Bytes)>, LogError> {
        let backend = self.backend();
        let attempt = || backend.read(shard, first, last, max_bytes);
        self.disk.read(attempt).await
    }

    /// Stops all writes and reads, because the stored log is damaged or incomplete.
    pub(super) fn fail(&self, error: &LogError) {
        tracing::error!(%error, "log is damaged or incomplete; this node must stop");
        let _ = self.failure.set(error.clone());
    }

    pub(super) fn backend(&self) -> &dyn LogBackend {
        &*self.backend
    }

    pub(super) async fn reserve(&self) -> Result<QueuePermit<'_>, LogError> {
        self.check()?;
        self.messages
            .reserve()
            .await
            .map(QueuePermit)
            .map_err(|_| self.stopped())
    }

    /// Returns an error if a write has failed, because the stored state is then unknown.
    pub(super) fn check(&self) -> Result<(), LogError> {
        self.failure().map_or(Ok(()), Err)
    }

    fn stopped(&self) -> LogError {
        self.failure().unwrap_or(LogError::Closed)
    }
}

struct Committer {
    backend: Arc<dyn LogBackend>,
    failure: Arc<OnceLock<LogError>>,
    counters: Arc<LogCounters>,
    disk: Arc<DiskWatch>,
    queue: mpsc::Receiver<Message>,
    /// Pending lazy changes, in order. A later value of a state field replaces an earlier one.
    lazy: Vec<LogChange>,
    lazy_until: Option<Instant>,
    next_probe: Instant,
}

/// The write requests grouped into one commit.
#[derive(Default)]
struct CommitBatch {
    changes: Vec<LogChange>,
    done: Vec<WriteCallback>,
    bytes: usize,
    close: Option<oneshot::Sender<Result<(), LogError>>>,
}

impl CommitBatch {
    fn is_full(&self) -> bool {
        self.bytes >= BATCH_BYTES || self.close.is_some()
    }
}

impl Drop for Committer {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let _ = self.failure.set(LogError::Panicked);
        }
    }
}

/// Why the committer woke up.
enum Wakeup {
    Message(Message),
    /// The lazy changes or a probe are due.
    TimerExpired,
    /// No more messages can arrive.
    HandlesDropped,
}

impl Committer {
    async fn run(mut self) {
        loop {
            self.probe_if_due().await;
            let mut batch = CommitBatch::default();
            match self.next().await {
                Wakeup::Message(message) => self.add_to_batch(message, &mut batch),
                // Nothing to add to the batch: `commit` below writes the lazy changes that are due.
                Wakeup::TimerExpired => {}
                Wakeup::HandlesDropped => {
                    let _ = self.finish().await;
                    return;
                }
            }
            while !batch.is_full()
                && let Ok(message) = self.queue.try_recv()
            {
                self.add_to_batch(message, &mut batch);
            }
            let close = batch.close.take();
            self.commit(batch).await;
            if let Some(close) = close {
                // From here on, no request is accepted, and queued ones are rejected.
                self.queue.close();
                let result = self.finish().await;
                while let Some(message) = self.queue.recv().await {
                    refuse(message, &result.clone().err().unwrap_or(LogError::Closed));
                }
                let _ = close.send(result);
                return;
            }
        }
    }

    /// Waits for a message, or until the lazy changes or a probe are due.
    async fn next(&mut self) -> Wakeup {
        let at = self
            .lazy_until
            .map_or(self.next_probe, |lazy| lazy.min(self.next_probe));
        // `biased` makes the order deterministic: if a message and the timer are both ready, the
        // message comes first.
        tokio::select! {
            biased;
            message = self.queue.recv() => message.map_or(Wakeup::HandlesDropped, Wakeup::Message),
            () = tokio::time::sleep_until(at) => Wakeup::TimerExpired,
        }
    }

    fn add_to_batch(&mut self, message: Message, batch: &mut CommitBatch) {
        match message {
            Message::Close(sender) => batch.close = Some(sender),
            Message::Write(request) if self.failure.get().is_some() => self.refuse_one(request),
            Message::Write(WriteRequest {
                changes,
                mode: WriteMode::Lazy,
                done,
            }) => {
                changes.into_iter().for_each(|change| self.put_lazy(change));
                self.lazy_until
                    .get_or_insert_with(|| Instant::now() + MAX_LAZY_DELAY);
                done(Ok(()));
            }
            Message::Write(WriteRequest {
                changes,
                mode: WriteMode::Flushed,
                done,
            }) => {
                batch.bytes += changes.iter().map(LogChange::weight).sum::<usize>();
                batch.changes.extend(changes);
                batch.done.push(done);
            }
        }
    }

    fn refuse_one(&self, request: WriteRequest) {
        (request.done)(Err(self.failure.get().cloned().unwrap_or(LogError::Closed)));
    }

    fn put_lazy(&mut self, change: LogChange) {
        let same = |old: &LogChange| match (old, &change) {
            (
                LogChange::SetField { shard, field, .. },
                LogChange::SetField {
                    shard: of,
                    field: new,
                    ..
                },
            ) => (shard, field) == (of, new),
            _ => false,
        };
        match self.lazy.iter_mut().find(|old| same(old)) {
            Some(old) => *old = change,
            None => self.lazy.push(change),
        }
    }

    /// Commits a batch and all lazy changes, and notifies the senders.
    async fn commit(&mut self, batch: CommitBatch) {
        if let Some(failure) = self.failure.get() {
            batch
                .done
                .into_iter()
                .for_each(|done| done(Err(failure.clone())));
            // Nothing is written after a failure. Clear the timer, which would otherwise stay
            // expired and fire again immediately.
            self.lazy_until = None;
            return;
        }
        let now = Instant::now();
        let lazy_due = self.lazy_until.is_some_and(|at| at <= now);
        let mut changes = batch.changes;
        if !changes.is_empty() || lazy_due {
            changes.append(&mut self.lazy);
            self.lazy_until = None;
        }
        let mut result = Ok(());
        if !changes.is_empty() {
            result = self.write(&changes).await;
            self.counters.committed(batch.bytes, now.elapsed());
        }
        self.record_failure(&result);
        batch.done.into_iter().for_each(|done| done(result.clone()));
    }

    async fn write(&self, changes: &[LogChange]) -> Result<(), LogError> {
        let backend = &*self.backend;
        self.disk.write(|| backend.commit(changes.to_vec())).await
    }

    async fn probe_if_due(&mut self) {
        if Instant::now() < self.next_probe {
            return;
        }
        if self.failure.get().is_none() {
            let backend = &*self.backend;
            match self.disk.write(|| backend.probe()).await {
                Ok(space) => *self.disk.space.lock() = space,
                Err(error) => self.record_failure(&Err(error)),
            }
        }
        self.next_probe = Instant::now() + PROBE_INTERVAL;
    }

    async fn finish(&mut self) -> Result<(), LogError> {
        if let Some(failure) = self.failure.get() {
            return Err(failure.clone());
        }
        let lazy = std::mem::take(&mut self.lazy);
        let mut result = if lazy.is_empty() {
            Ok(())
        } else {
            self.write(&lazy).await
        };
        if result.is_ok() {
            result = self.backend.close().await;
        }
        self.record_failure(&result);
        result
    }

    fn record_failure(&self, result: &Result<(), LogError>) {
        if let Err(error) = result {
            tracing::error!(%error, "cannot write the log; this node must stop");
            let _ = self.failure.set(error.clone());
        }
    }
}

fn refuse(message: Message, error: &LogError) {
    match message {
        Message::Write(request) => (request.done)(Err(error.clone())),
        Message::Close(sender) => drop(sender.send(Err(error.clone()))),
    }
}
