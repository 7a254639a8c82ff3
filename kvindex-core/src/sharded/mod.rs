//! The public index: one shard or several, each with its own lock and writer. Each worker belongs
//! to one shard.

mod batch_digest;
pub(crate) mod changes;
mod duplication;
mod errors;
mod eviction;
mod internals;
mod missed_events;
mod pieces;
pub(crate) mod placement;
mod prepared;
mod shard;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::containers::Set;
use crate::ids::{StreamId, WorkerId};
use crate::index::snapshot::Snapshot;
use crate::index::snapshot::export::export;
use crate::index::usage::{self, IndexStats};
use crate::index::workers::stream::StreamStamp;
use crate::index::{Index, WorkerStreams};
use crate::limits::IndexLimits;
use crate::query::{Explanation, Matches, NoMatch, Query, QueryError};
use crate::worker::WorkerSpec;
use shard::IndexShard;

pub use crate::index::eviction::EvictionBudget;
pub use crate::index::snapshot::SnapshotError;
pub use crate::index::snapshot::pieces::StreamRange;
pub use duplication::CacheDuplication;
pub use errors::{ApplyError, EvictError, RegisterError};
pub use eviction::ShardLimit;
pub use internals::IndexInternals;
pub use missed_events::{SampleNeed, SampledStream, SnapshotNeed};
pub use pieces::ExportedPiece;
pub use prepared::PreparedQuery;
pub use shard::{Recovery, ShardWriter};

/// An index of the KV-cache blocks that each inference engine holds.
///
/// Use it if your program receives the engines' events itself. The crate `kvindex-ingest` does that
/// for you, and also reports whether an engine is still connected, which an index cannot know.
///
/// 1. [`register`](Self::register) each engine as a worker.
/// 2. Pass each batch of its events to [`apply_batch`](Self::apply_batch).
/// 3. Call [`find`](Self::find) to learn which workers hold a prefix of a prompt, and
///    [`explain`](Self::explain) to learn why a match is not longer.
/// 4. Call [`evict_to`](Self::evict_to) regularly. The index has no size limit of its own.
///
/// # Examples
/// ```
/// use kvindex_core::*;
///
/// let index = KvIndex::default();
/// let worker = WorkerId::new("vllm-0")?;
/// index.register(WorkerSpec::new(worker.clone(), "llama"))?;
///
/// // The engine's first batch: it has cached two blocks of four tokens.
/// let hashes = vec![EngineBlockHash(11), EngineBlockHash(12)];
/// let stored = BlockStored::new(hashes, vec![1, 2, 3, 4, 5, 6, 7, 8], 4);
/// let batch = EventBatch::new(vec![KvEvent::BlockStored(stored)]);
/// index.apply_batch(&StreamId::new(worker, DpRank(0)), BatchSeq(0), &batch)?;
///
/// let found = index.find(&Query::tokens("llama", &[1, 2, 3, 4, 5, 6, 7, 8, 9, 10]))?;
/// assert_eq!(found.workers[0].matched_tokens, 8);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Threads
/// All methods take `&self`, so threads can share an index in an [`Arc`]. Changes of one
/// [shard](Self::with_shards) run one after the other. A change yields to waiting queries after
/// about a thousand blocks.
///
/// # Costs
/// The [front page](crate) defines *stream*, *owner* and *entry*.
/// Methods that state no cost are O(shards + log workers) at most.
#[derive(Debug)]
pub struct KvIndex {
    shards: Box<[IndexShard]>,
}

/// Creates an index with one shard and the default limits.
impl Default for KvIndex {
    fn default() -> Self {
        Self::new(IndexLimits::default())
    }
}

impl KvIndex {
    /// Creates an empty index with one shard. [`KvIndex::default`] does the same with the default
    /// limits.
    ///
    /// # Examples
    /// ```
    /// # use kvindex_core::*;
    /// let index = KvIndex::new(IndexLimits::default().with_journal_removals(1_000_000));
    /// assert_eq!(index.entry_count(), 0);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn new(limits: IndexLimits) -> Self {
        Self::with_shards(1, limits)
    }

    /// Creates an empty index with `shards` shards, at least one. Each worker belongs to one shard,
    /// chosen by its id.
    ///
    /// Use several shards if one thread cannot apply all events: shards are changed in parallel,
    /// and a snapshot blocks changes to only one shard at a time. In return, a query searches each
    /// shard, and each shard stores its own copy of common prefixes.
    ///
    /// # Examples
    /// ```
    /// # use kvindex_core::*;
    /// let index = KvIndex::with_shards(8, IndexLimits::default());
    /// assert_eq!(index.shard_count(), 8);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn with_shards(shards: u16, limits: IndexLimits) -> Self {
        let count = shards.max(1);
        let limits = IndexLimits {
            journal_removals: limits.journal_removals.div_ceil(count.into()),
            journal_bytes: limits.journal_bytes / usize::from(count),
            ..limits
        };
        Self {
            shards: (0..count)
                .map(|number| IndexShard::new(Index::new(limits), number, count))
                .collect(),
        }
    }

    /// Returns the number of shards.
    #[must_use]
    pub fn shard_count(&self) -> u16 {
        self.shards.len() as u16
    }

    /// Returns the methods that only the other crates of kvindex need. They may change in any
    /// release.
    #[doc(hidden)]
    #[must_use]
    pub fn internal(&self) -> IndexInternals<'_> {
        IndexInternals { index: self }
    }

    fn shard(&self, worker: &WorkerId) -> &IndexShard {
        &self.shards[usize::from(self.internal().worker_shard(worker))]
    }

    /// Returns the longest prefix of the prompt that each stream of the query's tenant and model
    /// holds. For hybrid models, this is the longest prefix that every KV-cache group can serve.
    ///
    /// A match is exact as of its stream's last [applied](StreamStamp::applied) batch under three
    /// conditions: a batch has been applied, the coverage is [complete](crate::Coverage::Complete),
    /// and the match has no [doubts](crate::Doubt). A worker appears in the answer even if it
    /// matches nothing. An unknown model is not an error: the answer is empty, and
    /// [`no_match`](Self::no_match) says why.
    ///
    /// The cost is O(tokens) for hashing, plus O(streams ÷ 16) for each place along the prompt
    /// where the set of streams that hold it changes, plus the rows of the answer. In a large
    /// fleet, limit the rows with [`Query::with_top_k`]. For a hybrid model, the second term
    /// applies to each KV-cache group.
    ///
    /// # Errors
    /// Returns a [`QueryError`] if the query is invalid, for example if it has hashes but no block
    /// size.
    ///
    /// # Examples
    /// ```
    /// # use kvindex_core::*;
    /// # let index = KvIndex::default();
    /// # let worker = WorkerId::new("vllm-0")?;
    /// # index.register(WorkerSpec::new(worker.clone(), "llama"))?;
    /// # let stream = StreamId::new(worker.clone(), DpRank(0));
    /// # let stored = BlockStored::new(vec![EngineBlockHash(11), EngineBlockHash(12)], (1..=8).collect(), 4);
    /// # index.apply_batch(&stream, BatchSeq(0), &EventBatch::new(vec![KvEvent::BlockStored(stored)]))?;
    /// // The worker "vllm-0" has cached the tokens 1 to 8, in two blocks.
    /// let query = Query::tokens("llama", &[1, 2, 3, 4, 0, 0, 0, 0]).with_top_k(16);
    /// let found = index.find(&query)?;
    /// let best = &found.workers[0];
    /// assert_eq!(best.worker.id.as_str(), "vllm-0");
    /// assert_eq!(best.matched_tokens, 4);
    /// assert_eq!(best.stream.coverage, Coverage::Complete);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn find(&self, query: &Query<'_>) -> Result<Matches, QueryError> {
        Ok(PreparedQuery::new(self, query)?.find(self))
    }

    /// Returns for each stream where its match ends and why. The reason is not available if the
    /// query gives its prompt as the engine's own block hashes.
    ///
    /// Costs a [`find`](Self::find), plus a search of the recent removals and of the model's other
    /// namespaces. Use it to diagnose a miss, not for each request.
    ///
    /// # Errors
    /// Returns a [`QueryError`] if the query is invalid.
    ///
    /// # Examples
    /// ```
    /// # use kvindex_core::*;
    /// # let index = KvIndex::default();
    /// # let worker = WorkerId::new("vllm-0")?;
    /// # index.register(WorkerSpec::new(worker.clone(), "llama"))?;
    /// # let stream = StreamId::new(worker.clone(), DpRank(0));
    /// # let stored = BlockStored::new(vec![EngineBlockHash(11), EngineBlockHash(12)], (1..=8).collect(), 4);
    /// # index.apply_batch(&stream, BatchSeq(0), &EventBatch::new(vec![KvEvent::BlockStored(stored)]))?;
    /// // The worker "vllm-0" has cached the tokens 1 to 8, in two blocks.
    /// let removed = KvEvent::BlockRemoved(BlockRemoved::new(vec![EngineBlockHash(12)]));
    /// index.apply_batch(&stream, BatchSeq(1), &EventBatch::new(vec![removed]))?;
    ///
    /// let explained = index.explain(&Query::tokens("llama", &[1, 2, 3, 4, 5, 6, 7, 8]))?;
    /// assert_eq!(explained.workers[0].matched.matched_tokens, 4);
    /// assert!(matches!(explained.workers[0].reason, query::Reason::Removed { .. }));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn explain(&self, query: &Query<'_>) -> Result<Explanation, QueryError> {
        Ok(PreparedQuery::for_explain(self, query)?.explain(self))
    }

    /// Returns why a query cannot match, regardless of its prompt, or `None` if it can match. Call
    /// it after an empty answer, to distinguish a wrong model name or filter from a cache miss. It
    /// does not hash the prompt. O(streams + namespaces).
    ///
    /// # Errors
    /// Returns a [`QueryError`] if the query is invalid.
    ///
    /// # Examples
    /// ```
    /// # use kvindex_core::*;
    /// # let index = KvIndex::default();
    /// # let worker = WorkerId::new("vllm-0")?;
    /// # index.register(WorkerSpec::new(worker.clone(), "llama"))?;
    /// # let stream = StreamId::new(worker.clone(), DpRank(0));
    /// # let stored = BlockStored::new(vec![EngineBlockHash(11), EngineBlockHash(12)], (1..=8).collect(), 4);
    /// # index.apply_batch(&stream, BatchSeq(0), &EventBatch::new(vec![KvEvent::BlockStored(stored)]))?;
    /// // The worker "vllm-0" has cached the tokens 1 to 8, in two blocks.
    /// let misspelled = Query::tokens("lama", &[1, 2, 3, 4]);
    /// assert!(index.find(&misspelled)?.workers.is_empty());
    /// assert!(matches!(index.no_match(&misspelled)?, Some(query::NoMatch::UnknownModel { .. })));
    /// assert_eq!(index.no_match(&Query::tokens("llama", &[9, 9, 9, 9]))?, None);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn no_match(&self, query: &Query<'_>) -> Result<Option<NoMatch>, QueryError> {
        Ok(PreparedQuery::new(self, query)?.no_match(self))
    }
}

impl KvIndex {
    /// Returns the description of a worker, or `None` if it is not registered.
    ///
    /// # Examples
    /// ```
    /// # use kvindex_core::*;
    /// # let index = KvIndex::default();
    /// # let worker = WorkerId::new("vllm-0")?;
    /// # index.register(WorkerSpec::new(worker.clone(), "llama"))?;
    /// # let stream = StreamId::new(worker.clone(), DpRank(0));
    /// # let stored = BlockStored::new(vec![EngineBlockHash(11), EngineBlockHash(12)], (1..=8).collect(), 4);
    /// # index.apply_batch(&stream, BatchSeq(0), &EventBatch::new(vec![KvEvent::BlockStored(stored)]))?;
    /// // The worker "vllm-0" has cached the tokens 1 to 8, in two blocks.
    /// assert_eq!(index.worker(&worker).unwrap().model, "llama");
    /// assert!(index.worker(&WorkerId::new("vllm-1")?).is_none());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn worker(&self, worker: &WorkerId) -> Option<Arc<WorkerSpec>> {
        self.shard(worker)
            .read()
            .workers
            .get(worker)
            .map(|known| Arc::clone(&known.spec))
    }

    /// Returns a worker with its streams, or `None` if it is not registered. O(its owners).
    ///
    /// # Examples
    /// ```
    /// # use kvindex_core::*;
    /// # let index = KvIndex::default();
    /// # let worker = WorkerId::new("vllm-0")?;
    /// # index.register(WorkerSpec::new(worker.clone(), "llama"))?;
    /// # let stream = StreamId::new(worker.clone(), DpRank(0));
    /// # let stored = BlockStored::new(vec![EngineBlockHash(11), EngineBlockHash(12)], (1..=8).collect(), 4);
    /// # index.apply_batch(&stream, BatchSeq(0), &EventBatch::new(vec![KvEvent::BlockStored(stored)]))?;
    /// // The worker "vllm-0" has cached the tokens 1 to 8, in two blocks.
    /// assert_eq!(index.worker_streams(&worker).unwrap().entries(), 2);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn worker_streams(&self, worker: &WorkerId) -> Option<WorkerStreams> {
        self.shard(worker).read().worker_streams(worker)
    }

    /// Returns all registered workers with their streams, ordered by id. O(workers × log workers +
    /// owners).
    ///
    /// # Examples
    /// ```
    /// # use kvindex_core::*;
    /// # let index = KvIndex::default();
    /// # let worker = WorkerId::new("vllm-0")?;
    /// # index.register(WorkerSpec::new(worker.clone(), "llama"))?;
    /// # let stream = StreamId::new(worker.clone(), DpRank(0));
    /// # let stored = BlockStored::new(vec![EngineBlockHash(11), EngineBlockHash(12)], (1..=8).collect(), 4);
    /// # index.apply_batch(&stream, BatchSeq(0), &EventBatch::new(vec![KvEvent::BlockStored(stored)]))?;
    /// // The worker "vllm-0" has cached the tokens 1 to 8, in two blocks.
    /// let workers = index.workers();
    /// assert_eq!(workers.len(), 1);
    /// assert_eq!(workers[0].worker.id.as_str(), "vllm-0");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn workers(&self) -> Vec<WorkerStreams> {
        let mut all = Vec::new();
        self.shards
            .iter()
            .for_each(|shard| all.extend(shard.read().all_worker_streams()));
        all.sort_by(|one, other| one.worker.id.cmp(&other.worker.id));
        all
    }

    /// Returns the generation, the last applied batch and the coverage of a stream, or `None` if
    /// the index does not know the stream.
    ///
    /// # Examples
    /// ```
    /// # use kvindex_core::*;
    /// # let index = KvIndex::default();
    /// # let worker = WorkerId::new("vllm-0")?;
    /// # index.register(WorkerSpec::new(worker.clone(), "llama"))?;
    /// # let stream = StreamId::new(worker.clone(), DpRank(0));
    /// # let stored = BlockStored::new(vec![EngineBlockHash(11), EngineBlockHash(12)], (1..=8).collect(), 4);
    /// # index.apply_batch(&stream, BatchSeq(0), &EventBatch::new(vec![KvEvent::BlockStored(stored)]))?;
    /// // The worker "vllm-0" has cached the tokens 1 to 8, in two blocks.
    /// let stamp = index.stream(&stream).unwrap();
    /// assert_eq!(stamp.applied, Some(BatchSeq(0)));
    /// assert_eq!(stamp.coverage, Coverage::Complete);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn stream(&self, stream: &StreamId) -> Option<StreamStamp> {
        self.shard(&stream.worker)
            .read()
            .workers
            .find_stream(stream)
            .map(|stream| stream.stamp)
    }

    /// Returns the number of entries. A block that three owners hold counts three times. O(shards).
    #[must_use]
    pub fn entry_count(&self) -> usize {
        self.shards
            .iter()
            .map(|shard| shard.read().blocks.entry_count())
            .sum()
    }

    /// Returns the numbers of workers, streams and entries, and the memory use. O(workers +
    /// owners + namespaces).
    ///
    /// # Examples
    /// ```
    /// # use kvindex_core::*;
    /// # let index = KvIndex::default();
    /// # let worker = WorkerId::new("vllm-0")?;
    /// # index.register(WorkerSpec::new(worker.clone(), "llama"))?;
    /// # let stream = StreamId::new(worker.clone(), DpRank(0));
    /// # let stored = BlockStored::new(vec![EngineBlockHash(11), EngineBlockHash(12)], (1..=8).collect(), 4);
    /// # index.apply_batch(&stream, BatchSeq(0), &EventBatch::new(vec![KvEvent::BlockStored(stored)]))?;
    /// // The worker "vllm-0" has cached the tokens 1 to 8, in two blocks.
    /// let stats = index.stats();
    /// assert_eq!((stats.workers, stats.streams, stats.entries), (1, 1, 2));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn stats(&self) -> IndexStats {
        let mut stats = IndexStats::default();
        let mut namespaces = Set::default();
        for shard in &self.shards {
            let index = shard.read();
            usage::add_stats(&index, &mut stats);
            let shard_namespaces = index.blocks.namespaces();
            namespaces.extend(
                shard_namespaces
                    .iter()
                    .map(|(id, _)| shard_namespaces.digest(id)),
            );
        }
        IndexStats {
            namespaces: namespaces.len(),
            ..stats
        }
    }

    /// Returns the memory of the index in bytes, accurate to a few per cent.
    /// [`evict_to`](Self::evict_to) limits this number. O(workers + owners); waits for the change
    /// that each shard is applying.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.shards
            .iter()
            .map(|shard| shard.between_commands(usage::bytes))
            .sum()
    }
}

impl KvIndex {
    /// Returns an [export](Self::export) of all workers, for [`restore`](Self::restore) or
    /// [`import`](Self::import). O(entries).
    ///
    /// # Examples
    /// ```
    /// # use kvindex_core::*;
    /// # let index = KvIndex::default();
    /// # let worker = WorkerId::new("vllm-0")?;
    /// # index.register(WorkerSpec::new(worker.clone(), "llama"))?;
    /// # let stream = StreamId::new(worker.clone(), DpRank(0));
    /// # let stored = BlockStored::new(vec![EngineBlockHash(11), EngineBlockHash(12)], (1..=8).collect(), 4);
    /// # index.apply_batch(&stream, BatchSeq(0), &EventBatch::new(vec![KvEvent::BlockStored(stored)]))?;
    /// // The worker "vllm-0" has cached the tokens 1 to 8, in two blocks.
    /// let restored = KvIndex::restore(&index.snapshot(), IndexLimits::default())?;
    /// let found = restored.find(&Query::tokens("llama", &[1, 2, 3, 4, 5, 6, 7, 8]))?;
    /// assert_eq!(found.workers[0].matched_tokens, 8);
    ///
    /// // The engine's next batch must have the number 1.
    /// assert_eq!(restored.stream(&stream).unwrap().applied, Some(BatchSeq(0)));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn snapshot(&self) -> Vec<u8> {
        self.export(
            &self
                .workers()
                .iter()
                .map(|known| known.worker.id.clone())
                .collect::<Vec<_>>(),
        )
    }

    /// Creates an index with one shard from a [snapshot](Self::snapshot), and checks that its parts
    /// agree. For several shards, create an empty index and [`import`](Self::import) the snapshot.
    /// O(entries).
    ///
    /// # Errors
    /// Returns a [`SnapshotError`] if the bytes are not a snapshot, have another format version, or
    /// are damaged.
    ///
    /// # Examples
    /// ```
    /// # use kvindex_core::*;
    /// let error = KvIndex::restore(b"these bytes are some other kind of file", IndexLimits::default()).unwrap_err();
    /// assert_eq!(error, SnapshotError::NotASnapshot);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn restore(bytes: &[u8], limits: IndexLimits) -> Result<Self, SnapshotError> {
        let index = Self::new(limits);
        index.import(bytes)?;
        index
            .internal()
            .check_structure()
            .map_err(|broken| SnapshotError::Invalid(broken.0))?;
        Ok(index)
    }

    /// Returns a snapshot of these workers for [`import`](Self::import): their descriptions, their
    /// streams' positions, and all their blocks. Skips unknown workers.
    ///
    /// O(exported entries). Changes of a shard wait while its workers are read; queries do not.
    ///
    /// # Examples
    /// ```
    /// # use kvindex_core::*;
    /// # let index = KvIndex::default();
    /// # let worker = WorkerId::new("vllm-0")?;
    /// # index.register(WorkerSpec::new(worker.clone(), "llama"))?;
    /// # let stream = StreamId::new(worker.clone(), DpRank(0));
    /// # let stored = BlockStored::new(vec![EngineBlockHash(11), EngineBlockHash(12)], (1..=8).collect(), 4);
    /// # index.apply_batch(&stream, BatchSeq(0), &EventBatch::new(vec![KvEvent::BlockStored(stored)]))?;
    /// // The worker "vllm-0" has cached the tokens 1 to 8, in two blocks.
    /// let other = KvIndex::with_shards(4, IndexLimits::default());
    /// let imported = other.import(&index.export(std::slice::from_ref(&worker)))?;
    /// assert_eq!(imported, [worker]);
    /// assert_eq!(other.entry_count(), 2);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn export(&self, workers: &[WorkerId]) -> Vec<u8> {
        let mut by_shard: BTreeMap<u16, BTreeSet<&WorkerId>> = BTreeMap::new();
        for worker in workers {
            by_shard
                .entry(self.internal().worker_shard(worker))
                .or_default()
                .insert(worker);
        }
        let all_streams = StreamRange::default();
        let exports = by_shard.into_iter().map(|(shard, workers)| {
            self.shards[usize::from(shard)]
                .between_commands(|index| export(index, workers, &all_streams))
        });
        let all = exports.reduce(|mut all, next| {
            all.extend(next);
            all
        });
        all.unwrap_or_else(|| export(&self.shards[0].read(), [], &all_streams))
    }

    /// Imports an [export](Self::export) of an index with any number of shards, and returns the
    /// imported workers. The import replaces everything that this index holds for those workers;
    /// other workers do not change. Queries continue meanwhile.
    ///
    /// O(entries imported or replaced), and one pass over the block hashes of their shards.
    ///
    /// # Errors
    /// Returns a [`SnapshotError`] if the bytes are not a snapshot, have another format version, or
    /// are damaged or invalid; the index is unchanged then. Also returns one if the blocks cannot
    /// be added; some of the workers are missing then.
    ///
    /// # Examples
    /// ```
    /// # use kvindex_core::*;
    /// # let index = KvIndex::default();
    /// # let worker = WorkerId::new("vllm-0")?;
    /// # index.register(WorkerSpec::new(worker.clone(), "llama"))?;
    /// # let stream = StreamId::new(worker.clone(), DpRank(0));
    /// # let stored = BlockStored::new(vec![EngineBlockHash(11), EngineBlockHash(12)], (1..=8).collect(), 4);
    /// # index.apply_batch(&stream, BatchSeq(0), &EventBatch::new(vec![KvEvent::BlockStored(stored)]))?;
    /// // The worker "vllm-0" has cached the tokens 1 to 8, in two blocks.
    /// let bytes = index.export(std::slice::from_ref(&worker));
    ///
    /// let other = KvIndex::default();
    /// assert!(other.import(b"no snapshot").is_err());
    /// assert_eq!(other.import(&bytes)?, [worker]);
    /// let found = other.find(&Query::tokens("llama", &[1, 2, 3, 4, 5, 6, 7, 8, 9]))?;
    /// assert_eq!(found.workers[0].matched_tokens, 8);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn import(&self, bytes: &[u8]) -> Result<Vec<WorkerId>, SnapshotError> {
        let snapshots = Snapshot::read_all(bytes)?;
        for snapshot in &snapshots {
            for shard in self.snapshot_shards(snapshot) {
                self.internal()
                    .writer(shard)
                    .import(snapshot, &StreamRange::default())?;
            }
        }
        Ok(snapshots
            .iter()
            .flat_map(Snapshot::worker_ids)
            .cloned()
            .collect())
    }

    fn snapshot_shards(&self, snapshot: &Snapshot) -> BTreeSet<u16> {
        snapshot
            .worker_ids()
            .map(|id| self.internal().worker_shard(id))
            .collect()
    }
}
