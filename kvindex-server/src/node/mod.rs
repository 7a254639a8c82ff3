//! A node: the sharded index, the registered workers and the change feed. It applies the entries of the
//! shards' logs and answers queries.

mod apply;
mod block_sizes;
mod cap;
mod change;
mod engines;
mod export;
mod feed;
mod groups;
mod hits;
mod hot;
mod lengths;
pub(crate) mod metrics;
mod publish;
mod query;
mod registry;
mod served;
mod trust;

use arc_swap::ArcSwap;
use parking_lot::RwLock;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Notify;

use kvindex_core::replication::ShardLags;
use kvindex_core::state::{IndexStats, StreamStamp, Usage};
use kvindex_core::{Command, IndexLimits, KvIndex, Outcome, StreamId};
use kvindex_ingest::StreamStatuses;

use crate::config::{Config, DEFAULT_SHARDS};
use crate::hits::HitTracker;
pub use change::{ChangeAnswer, WorkerChange};
#[cfg(test)]
pub(crate) use engines::CUT_OFF_AFTER;
pub(crate) use engines::is_cut_off;
pub use feed::{FeedEvent, FeedKind, Watcher};
pub use groups::GroupBest;
pub use hot::{HotPrefix, HotTenant};
pub use metrics::Metrics;
pub use publish::{PublishError, Published, PushedBatch, PushedContent};
pub(crate) use query::effective_query;
pub use query::{ExplainResult, FindOptions, FindResult, ListedStream, ListedWorker, TrustedMatch};
pub use registry::{RegisterError, Registered, RegisteredWorker, WorkerOrigin};
pub use served::{EngineProblem, EngineReport};
pub use trust::{Trust, TrustState};

use apply::NodeWriter;
use feed::Feed;
use hot::HotPrefixTracker;
use registry::Registry;
use served::EngineReports;

/// A node. Shared by reference between the API, ingest and timers.
#[derive(Debug)]
pub struct Node {
    /// Replaced only before the first entry, to get the number of shards of the cluster.
    index: ArcSwap<KvIndex>,
    index_limits: IndexLimits,
    registry: RwLock<Registry>,
    /// Notified after a change of the registry.
    registry_changed: Notify,
    reports: RwLock<EngineReports>,
    feed: Feed,
    metrics: Metrics,
    streams: Arc<StreamStatuses>,
    hot: HotPrefixTracker,
    hits: HitTracker,
    /// When this node was created, in milliseconds since the Unix epoch.
    started_ms: u64,
    max_workers: usize,
    /// Memory cap of the index in bytes; 0 for none.
    index_cap: usize,
    /// Whether the node subscribes to the engines even while another node proposes their events.
    subscribes_on_standby: bool,
    /// Empty until the shards have started.
    lags: ArcSwap<ShardLags>,
}

impl Node {
    /// Creates a node with an empty index.
    #[must_use]
    pub fn new(config: &Config, metrics: Metrics) -> Self {
        Self {
            index: ArcSwap::from_pointee(KvIndex::with_shards(DEFAULT_SHARDS, config.index)),
            index_limits: config.index,
            registry: RwLock::default(),
            registry_changed: Notify::new(),
            reports: RwLock::default(),
            feed: Feed::new(config.limits.watch_buffer),
            metrics,
            streams: Arc::default(),
            hot: HotPrefixTracker::default(),
            hits: HitTracker::default(),
            started_ms: unix_ms(),
            max_workers: config.limits.workers,
            index_cap: config.limits.index_bytes,
            subscribes_on_standby: config.cluster.standby || config.cluster.listen.is_none(),
            lags: ArcSwap::default(),
        }
    }

    /// Applies the commands of a log entry, those of each shard in order. Queries of a shard run after every thousand blocks or so.
    pub fn apply(&self, commands: &[Command]) -> Outcome {
        let (index, mut total) = (self.index.load(), Outcome::default());
        let mut by_shard: Vec<_> =
            commands.iter().map(|command| (index.shard_of(command.worker()), command)).collect();
        by_shard.sort_by_key(|(shard, _)| *shard);
        for commands in by_shard.chunk_by(|one, next| one.0 == next.0) {
            let mut writer = NodeWriter::new(self, &index, commands[0].0);
            commands.iter().for_each(|(_, command)| total += writer.apply(command));
            writer.finish();
        }
        total
    }

    /// Returns the index, for reading. Changes must go through the node.
    #[must_use]
    pub fn index(&self) -> Arc<KvIndex> {
        self.index.load_full()
    }

    /// Gives the index one shard for each log of the cluster. Call it while no command is applied.
    pub(crate) fn set_shard_count(&self, shards: u16) {
        let before = self.index.load();
        if before.shard_count() != shards {
            let index = KvIndex::with_shards(shards, self.index_limits);
            index.import(&before.snapshot()).expect("an index cannot import its own snapshot");
            self.index.store(Arc::new(index));
        }
    }

    /// Adds a bug for mutation tests: repeated batches are applied again.
    #[cfg(feature = "mutations")]
    pub fn apply_again(&self) {
        let index = self.index.load();
        (0..index.shard_count()).for_each(|shard| index.writer(shard).apply_again());
    }

    /// Returns the stream's position in the index; `None` if nothing was ever applied for it.
    #[must_use]
    pub fn stream_stamp(&self, stream: &StreamId) -> Option<StreamStamp> {
        self.index.load().stream(stream)
    }

    /// Returns the number of (block, owner) entries in the index.
    #[must_use]
    pub fn entry_count(&self) -> usize {
        self.index.load().entry_count()
    }

    /// Returns the sizes of the index.
    #[must_use]
    pub fn stats(&self) -> IndexStats {
        self.index.load().stats()
    }

    /// Returns the memory use of the index, by tenant.
    #[must_use]
    pub fn usage(&self) -> Usage {
        in_place(|| self.index.load().usage())
    }

    /// Returns a digest of the index's content.
    #[must_use]
    pub fn digest(&self) -> u64 {
        in_place(|| self.index.load().digest())
    }

    /// Returns a digest of one shard. Equal on nodes that applied the same commands there. O(its streams).
    #[must_use]
    pub fn shard_digest(&self, shard: u16) -> u64 {
        in_place(|| self.index.load().shard_digest(shard))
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
