//! A node: the index behind its lock, the registered workers and the change feed. All changes of the index are made
//! here, one command at a time.

mod block_sizes;
mod cap;
mod change;
mod engines;
mod export;
mod feed;
mod groups;
mod hits;
mod hot;
pub(crate) mod metrics;
mod publish;
mod query;
mod recovery;
mod registry;
mod served;
mod snapshot;
pub(crate) mod snapshot_file;
mod trust;

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockWriteGuard};
use std::sync::OnceLock;
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Notify;

use kvindex_core::{
    ChangeEvent, Command, Index, IndexStats, Outcome, Progress, StreamId, StreamRef, StreamStamp, Usage,
    WorkerId,
};

use crate::config::Config;
use crate::hits::HitTracker;
use crate::tasks::catch_panic;
pub use change::{ChangeAnswer, WorkerChange};
pub use feed::{FeedEvent, FeedKind, Watcher};
pub use groups::GroupBest;
pub use hot::{HotPrefix, HotTenant};
pub use metrics::Metrics;
pub use publish::{PublishError, Published, PushedBatch, PushedContent};
pub use query::{ExplainResult, FindOptions, FindResult, ListedStream, ListedWorker, TrustedMatch};
pub use registry::{RegisterError, Registered, RegisteredWorker, WorkerOrigin};
pub use served::{EngineProblem, EngineReport};
pub use snapshot::{LoadError, StoreError};
pub use trust::{Trust, TrustState};

use cap::MemoryCap;
use engines::IngestBridge;
use feed::Feed;
use hot::HotPrefixTracker;
use registry::Registry;
use served::EngineReports;
use trust::StreamHealth;

/// A node. Shared by reference between the API, ingest and timers.
#[derive(Debug)]
pub struct Node {
    index: RwLock<Index>,
    /// Held while a command is applied, and while the index is saved or compared. Writers wait here and not at `index`,
    /// where a waiting writer would block later readers.
    changes: Mutex<()>,
    registry: RwLock<Registry>,
    /// Held while a worker is registered or removed. Separate from `registry`, so that queries never wait for
    /// subscriptions.
    registration_lock: Mutex<()>,
    /// Notified after a change of the registry.
    registry_changed: Notify,
    reports: RwLock<EngineReports>,
    feed: Feed,
    metrics: Metrics,
    ingest: IngestBridge,
    hot: HotPrefixTracker,
    hits: HitTracker,
    /// When this node was created, in milliseconds since the Unix epoch.
    started_ms: u64,
    max_workers: usize,
    cap: MemoryCap,
    /// `None` for a single node.
    cluster: OnceLock<Box<dyn ClusterHealth>>,
}

/// State of the cluster that trust stamps depend on.
pub(crate) trait ClusterHealth: std::fmt::Debug + Send + Sync {
    /// Returns true if this node does not receive the log of the worker's shard; with `None`, of some shard.
    fn is_cut_off(&self, worker: Option<&WorkerId>) -> bool;

    /// Returns true if this node subscribes to the engines even while another node applies their events.
    fn subscribes_on_standby(&self) -> bool;
}

impl Node {
    /// Creates a node with an empty index.
    #[must_use]
    pub fn new(config: &Config, metrics: Metrics) -> Self {
        Self {
            index: RwLock::new(Index::new(config.index)),
            changes: Mutex::default(),
            registry: RwLock::default(),
            registration_lock: Mutex::default(),
            registry_changed: Notify::new(),
            reports: RwLock::default(),
            feed: Feed::new(config.limits.watch_buffer),
            metrics,
            ingest: IngestBridge::default(),
            hot: HotPrefixTracker::default(),
            hits: HitTracker::default(),
            started_ms: unix_ms(),
            max_workers: config.limits.workers,
            cap: MemoryCap::new(config),
            cluster: OnceLock::new(),
        }
    }

    /// Applies commands in order. Queries run between any two steps of a command, see [`Index::step`].
    pub fn apply(&self, commands: &[Command]) -> Outcome {
        let mut total = Outcome::default();
        let mut changes = self.lock_changes();
        for command in commands {
            total += self.apply_one(command);
            MutexGuard::bump(&mut changes);
        }
        drop(changes);
        self.enforce_cap();
        total
    }

    /// Applies one command. Call it with `changes` locked. A panic costs the blocks of the command's worker.
    fn apply_one(&self, command: &Command) -> Outcome {
        let mut index = self.index.write();
        let mut watched = self.feed.is_watched().then(|| self.feed.collector(&index, command));
        let mut counted = index.reader().worker(command.worker()).and_then(|worker| {
            let hits = self.hits.get(&worker.tenant, &worker.model)?;
            Some((hits.collector(worker), hits))
        });
        let mut on_change = |event: ChangeEvent<'_>| {
            if let Some(changes) = &mut watched {
                changes.record(event);
            }
            if let Some((changes, _)) = &mut counted {
                changes.record(event);
            }
        };
        let mut progress = Progress::new(command);
        let applied = catch_panic(|| {
            while !index.step(&mut progress, Some(&mut on_change)) {
                RwLockWriteGuard::bump(&mut index);
            }
        });
        if let Err(panic) = applied {
            if let Some(changes) = watched {
                self.feed.send(changes);
            }
            return in_place(|| self.recover(index, command, &panic));
        }
        if let (Some((changes, _)), Command::Events(events)) = (&mut counted, command) {
            changes.events_ms = Some(events.at_ms);
            changes.read_capacity(&index.reader());
        }
        let outcome = progress.outcome();
        self.metrics.record_outcome(&outcome);
        if let Command::Forget(blocks) = command
            && outcome.evicted > 0
            && let Some(worker) = index.reader().worker(&blocks.stream.worker)
        {
            self.metrics.record_eviction(&worker.tenant, outcome.evicted);
        }
        RwLockWriteGuard::unlock_fair(index);
        if let Some(changes) = watched {
            // Sent while `changes` is locked, so that watchers get the changes in order.
            self.feed.send(changes);
        }
        if let Some((changes, hits)) = counted
            && let Err(panic) = catch_panic(|| hits.apply(&changes, unix_ms()))
        {
            self.metrics.record_panic();
            tracing::error!(worker = %command.worker(), panic, "hit statistics panicked; they may be wrong");
        }
        outcome
    }

    /// Calls `f` with the index between two commands. Meanwhile queries continue and changes wait.
    pub fn with_index<T>(&self, f: impl FnOnce(&Index) -> T) -> T {
        in_place(|| {
            let _changes = self.changes.lock();
            f(&self.index.read())
        })
    }

    /// Locks the index against changes.
    fn lock_changes(&self) -> MutexGuard<'_, ()> {
        self.changes.try_lock().unwrap_or_else(|| in_place(|| self.changes.lock()))
    }

    /// Adds a bug for mutation tests: repeated batches are applied again.
    #[cfg(feature = "mutations")]
    pub fn apply_again(&self) {
        self.index.write().applies_again = true;
    }

    /// Returns the stream's position in the index; `None` if nothing was ever applied for it.
    #[must_use]
    pub fn stream_stamp(&self, stream: &StreamId) -> Option<StreamStamp> {
        self.index.read().reader().stream(stream)
    }

    /// Returns the number of (block, owner) entries in the index.
    #[must_use]
    pub fn entry_count(&self) -> usize {
        self.index.read().reader().entry_count()
    }

    /// Returns the sizes of the index.
    #[must_use]
    pub fn stats(&self) -> IndexStats {
        self.index.read().stats()
    }

    /// Returns the memory use of the index, by tenant.
    #[must_use]
    pub fn usage(&self) -> Usage {
        self.with_index(|index| index.reader().usage())
    }

    /// Returns a digest of the index's content.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.with_index(Index::digest)
    }

    /// Returns a digest of the content that belongs to some workers. Equal on nodes that applied the same commands for
    /// them.
    #[must_use]
    pub fn digest_of(&self, keep: impl Fn(&WorkerId) -> bool) -> u64 {
        self.with_index(|index| index.reader().digest_of(keep))
    }

    /// Subscribes to all changes from now on. The watcher ends when the node is dropped.
    #[must_use]
    pub fn watch(&self) -> Watcher {
        self.feed.watch()
    }

    /// Subscribes to the changes of some tenants; `None` for all.
    pub(crate) fn watch_tenants<'a>(&self, tenants: Option<impl Iterator<Item = &'a str>>) -> Watcher {
        match tenants {
            None => self.feed.watch(),
            Some(tenants) => self.feed.watch_tenants(tenants),
        }
    }

    /// Returns the node's metrics.
    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Returns a function that looks up the state of a stream in ingest. A stream without a source is pushed. A stream
    /// with a source that ingest does not follow counts as not connected.
    fn health_lookup(&self) -> impl Fn(StreamRef<'_>) -> StreamHealth {
        let cluster = self.cluster.get();
        let ingested_elsewhere = cluster.is_some_and(|cluster| !cluster.subscribes_on_standby());
        let cut_off_from = cluster.filter(|cluster| cluster.is_cut_off(None));
        let (engines, registry) = (self.ingest.health_lookup(), self.registry.read());
        move |stream| {
            let health = match engines(stream) {
                Some(health) => health,
                None if !ingested_elsewhere && registry.has_source(stream) => StreamHealth::default(),
                None => StreamHealth::PUSHED,
            };
            let cut_off = cut_off_from.is_some_and(|cluster| cluster.is_cut_off(Some(stream.worker)));
            StreamHealth { cut_off, drained: registry.is_drained(stream.worker), ..health }
        }
    }

    /// Connects the node to its cluster, whose state then goes into the trust stamps.
    pub(crate) fn attach_cluster(&self, cluster: Box<dyn ClusterHealth>) {
        // A node belongs to at most one cluster.
        let _ = self.cluster.set(cluster);
    }
}

/// Returns milliseconds since the Unix epoch. For display and statistics; no answer depends on it.
pub(crate) fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Runs `work` on this thread. A multi-threaded runtime first moves the thread's other tasks to another thread.
pub(crate) fn in_place<T>(work: impl FnOnce() -> T) -> T {
    let is_multi_thread =
        Handle::try_current().is_ok_and(|h| h.runtime_flavor() == RuntimeFlavor::MultiThread);
    if is_multi_thread { tokio::task::block_in_place(work) } else { work() }
}
