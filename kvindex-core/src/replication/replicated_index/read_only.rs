//! A view of an index that cannot change it.

use std::sync::Arc;

use crate::event::StreamHasher;
use crate::ids::Generation;
use crate::query::{Explanation, Matches, NoMatch};
use crate::state::{IndexStats, StreamStamp, WorkerStreams};
use crate::{Command, KvIndex, Query, QueryError, StreamId, WorkerId, WorkerSpec};

/// One node's copy of a [`ReplicatedIndex`](crate::replication::ReplicatedIndex), for queries.
///
/// A change that bypassed the log would make the nodes diverge, so it does not compile:
///
/// ```compile_fail,E0599
/// # fn shrink(index: &kvindex_core::replication::ReplicatedIndex) {
/// index.local().evict_to(1 << 30);
/// # }
/// ```
#[derive(Debug, Clone, Copy)]
pub struct ReadOnlyIndex<'a>(&'a KvIndex);

impl<'a> From<&'a KvIndex> for ReadOnlyIndex<'a> {
    fn from(index: &'a KvIndex) -> Self {
        Self(index)
    }
}

impl ReadOnlyIndex<'_> {
    /// Returns each worker's prefix match; see [`KvIndex::find`].
    ///
    /// # Errors
    /// Returns an error if the query contradicts itself.
    pub fn find(self, query: &Query<'_>) -> Result<Matches, QueryError> {
        self.0.find(query)
    }

    /// Returns where each match ends, and why; see [`KvIndex::explain`].
    ///
    /// # Errors
    /// Returns an error if the query contradicts itself.
    pub fn explain(self, query: &Query<'_>) -> Result<Explanation, QueryError> {
        self.0.explain(query)
    }

    /// Returns why a query cannot match; see [`KvIndex::no_match`].
    ///
    /// # Errors
    /// Returns an error if the query contradicts itself.
    pub fn no_match(self, query: &Query<'_>) -> Result<Option<NoMatch>, QueryError> {
        self.0.no_match(query)
    }

    /// Returns a worker's description; see [`KvIndex::worker`].
    #[must_use]
    pub fn worker(self, worker: &WorkerId) -> Option<Arc<WorkerSpec>> {
        self.0.worker(worker)
    }

    /// Returns a worker with its streams; see [`KvIndex::worker_streams`].
    #[must_use]
    pub fn worker_streams(self, worker: &WorkerId) -> Option<WorkerStreams> {
        self.0.worker_streams(worker)
    }

    /// Returns all workers with their streams; see [`KvIndex::workers`].
    #[must_use]
    pub fn workers(self) -> Vec<WorkerStreams> {
        self.0.workers()
    }

    /// Returns a stream's state; see [`KvIndex::stream`].
    #[must_use]
    pub fn stream(self, stream: &StreamId) -> Option<StreamStamp> {
        self.0.stream(stream)
    }

    /// Returns a hasher for a stream's next batch; see [`KvIndex::stream_hasher`].
    #[must_use]
    pub fn stream_hasher(self, stream: &StreamId, generation: Generation) -> Option<StreamHasher> {
        self.0.stream_hasher(stream, generation)
    }

    /// Returns the counts of the index; see [`KvIndex::stats`].
    #[must_use]
    pub fn stats(self) -> IndexStats {
        self.0.stats()
    }

    /// Returns the memory of this copy; see [`KvIndex::bytes`].
    #[must_use]
    pub fn bytes(self) -> usize {
        self.0.bytes()
    }

    /// Returns the number of entries; see [`KvIndex::entry_count`].
    #[must_use]
    pub fn entry_count(self) -> usize {
        self.0.entry_count()
    }

    /// Serializes the index; see [`KvIndex::snapshot`].
    #[must_use]
    pub fn snapshot(self) -> Vec<u8> {
        self.0.snapshot()
    }

    /// Plans an eviction without applying it; see [`KvIndex::plan_eviction_to`].
    #[must_use]
    pub fn plan_eviction_to(self, max_bytes: usize) -> Vec<Command> {
        self.0.plan_eviction_to(max_bytes)
    }
}
