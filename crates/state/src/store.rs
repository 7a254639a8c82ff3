//! The index and the registry, which queries read and only log entries change.

use arc_swap::{ArcSwap, Guard};
use kvindex_core::internal::replication::run_blocking;
use kvindex_core::{IndexLimits, KvIndex};
use parking_lot::{RwLock, RwLockReadGuard};
use std::sync::Arc;

use super::registry::Registry;

/// A node's workers and their blocks.
#[derive(Debug)]
pub struct State {
    /// The sharded index. Replaced only before the first entry is applied, to match the cluster's
    /// shard count.
    index: ArcSwap<KvIndex>,
    index_limits: IndexLimits,
    pub(super) registry: RwLock<Registry>,
}

impl State {
    /// Creates a state without workers.
    #[must_use]
    pub fn new(shards: u16, index_limits: IndexLimits) -> Self {
        Self {
            index: ArcSwap::from_pointee(KvIndex::with_shards(shards, index_limits)),
            index_limits,
            registry: RwLock::default(),
        }
    }

    /// Returns the index, for reading.
    #[must_use]
    pub fn index(&self) -> Guard<Arc<KvIndex>> {
        self.index.load()
    }

    /// Locks the registry for reading. A thread must not hold two of these guards, because the
    /// second would wait behind a writer that waits for the first.
    pub fn registry(&self) -> RwLockReadGuard<'_, Registry> {
        self.registry.read()
    }

    /// Returns a digest of one shard's index and registered workers. Equal on nodes that applied
    /// the same entries of that shard's log. O(the shard's streams + all workers).
    #[must_use]
    pub fn shard_digest(&self, shard: u16) -> u64 {
        run_blocking(|| {
            let index = self.index.load();
            let index_digest = index.internal().shard_digest(shard);
            let registry = self.registry.read();
            let workers = registry
                .all()
                .filter(|known| index.internal().worker_shard(&known.definition.spec.id) == shard);
            workers.fold(index_digest, |digest, known| known.add_to_digest(digest))
        })
    }

    /// Reshards the index to one shard per log of the cluster. Must not be called while commands
    /// are being applied.
    pub(super) fn set_shard_count(&self, shards: u16) {
        let before = self.index.load();
        if before.shard_count() != shards {
            let index = KvIndex::with_shards(shards, self.index_limits);
            index
                .import(&before.snapshot())
                .expect("an index cannot import its own snapshot");
            self.index.store(Arc::new(index));
        }
    }
}
