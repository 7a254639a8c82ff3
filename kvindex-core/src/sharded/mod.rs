//! The public index: one shard or several, each with its own lock and writer. Each worker belongs to one shard.

mod eviction;
mod pieces;
pub(crate) mod placement;
mod prepared;
mod shard;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use crate::command::{Batch, Command, StreamEvents};
use crate::containers::Set;
use crate::event::EventBatch;
use crate::hash::BlockHasher;
use crate::ids::{BatchSeq, Generation, Registration, StreamId, Version, WorkerId};
use crate::index::checksum::RunningSum;
use crate::index::outcome::{ChangeEvent, Outcome};
use crate::index::snapshot::Snapshot;
use crate::index::snapshot::export::export;
use crate::index::usage::{self, IndexStats, TenantUsage, Usage};
use crate::index::workers::stream::{Stream, StreamStamp};
use crate::index::{HeldBlock, Index, WorkerStreams, digest};
use crate::limits::IndexLimits;
use crate::query::{
    Explanation, Lengths, Matches, PromptKeys, Query, QueryError, StreamNumbering, steps,
};
use crate::worker::{Namespace, WorkerSpec};
use shard::IndexShard;

pub use crate::index::eviction::EvictionBudget;
pub use crate::index::snapshot::SnapshotError;
pub use crate::index::snapshot::pieces::StreamRange;
pub use eviction::ShardLimit;
pub use pieces::{ExportedPiece, LostBlocks};
pub use prepared::PreparedQuery;
pub use shard::{Recovery, ShardWriter};

/// Prefix index: the KV-cache blocks that each worker holds. Any number of threads can query and change it.
///
/// The [crate documentation](crate) has an example. Methods that state no cost are O(log workers) at most.
#[derive(Debug)]
pub struct KvIndex {
    shards: Box<[IndexShard]>,
}

/// One shard with the default limits.
impl Default for KvIndex {
    fn default() -> Self {
        Self::new(IndexLimits::default())
    }
}

/// Changes.
impl KvIndex {
    /// Creates an empty index with one shard.
    #[must_use]
    pub fn new(limits: IndexLimits) -> Self {
        Self::with_shards(1, limits)
    }

    /// Creates an empty index with `shards` shards, at least one. Shards are changed in parallel, and a snapshot stops
    /// only one. Each shard adds a fraction of a microsecond to a query, and stores common prefixes once more.
    #[must_use]
    pub fn with_shards(shards: u16, limits: IndexLimits) -> Self {
        let count = shards.max(1);
        let limits = IndexLimits {
            journal_removals: limits.journal_removals.div_ceil(count.into()),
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

    /// Returns the number of a worker's shard. O(shards).
    #[must_use]
    pub fn shard_of(&self, worker: &WorkerId) -> u16 {
        placement::shard_of(worker, self.shard_count())
    }

    fn shard(&self, worker: &WorkerId) -> &IndexShard {
        &self.shards[usize::from(self.shard_of(worker))]
    }

    /// Waits until a shard has no other writer, and returns one. Use it to apply many commands under few locks.
    ///
    /// # Panics
    /// Panics if the shard does not exist.
    pub fn writer(&self, shard: u16) -> ShardWriter<'_> {
        self.shards[usize::from(shard)].writer()
    }

    /// Like [`writer`](Self::writer), but returns `None` instead of waiting.
    pub fn try_writer(&self, shard: u16) -> Option<ShardWriter<'_>> {
        self.shards[usize::from(shard)].try_writer()
    }

    /// Applies a command. Commands cannot fail: invalid ones are ignored and counted in the [`Outcome`]. Queries run
    /// between the steps of a large command. O(blocks that it lists, drops or places).
    ///
    /// The newest rules apply. Replicas that may run different programs use [`ShardWriter::apply`], which takes a
    /// [`Version`].
    ///
    /// # Panics
    /// Panics only because of a bug. The index has then dropped the worker's blocks, and can be used again.
    pub fn apply(&self, command: &Command) -> Outcome {
        apply_or_recover(&mut self.shard(command.worker()).writer(), command, None)
    }

    /// Like [`apply`](Self::apply), and calls `on_change` for each change, in order. It must not use the index.
    pub fn apply_observed(
        &self,
        command: &Command,
        on_change: &mut dyn FnMut(ChangeEvent<'_>),
    ) -> Outcome {
        apply_or_recover(
            &mut self.shard(command.worker()).writer(),
            command,
            Some(on_change),
        )
    }

    /// Hashes and applies a batch that a registered worker has just published with the number `seq`.
    ///
    /// If `seq` is not above the last one, the engine has restarted, and the stream's blocks are dropped. If batches
    /// are missing before it, they are dropped too, and matches are [incomplete](crate::Coverage::Incomplete) from then
    /// on.
    ///
    /// Pass each batch once: a repeated one looks like a restart. A restart is missed if the first batch that you
    /// receive after it has exactly the next number. For these cases, for replays, and to keep blocks after a gap, use
    /// [`apply`](Self::apply).
    pub fn apply_batch(&self, stream: &StreamId, seq: BatchSeq, batch: &EventBatch) -> Outcome {
        let mut writer = self.shard(&stream.worker).writer();
        let profile = writer
            .worker(&stream.worker)
            .map(|(spec, _)| spec.profile())
            .unwrap_or_default();
        let stamp = writer.stream(stream).unwrap_or_default();
        let has_restarted = stamp.applied.is_some_and(|applied| seq <= applied);
        let events = StreamEvents {
            stream: stream.clone(),
            generation: Generation(stamp.generation.0.saturating_add(has_restarted.into())),
            at_ms: batch.engine_time_ms,
            batches: [Batch {
                seq,
                changes: batch.hash_tokens(&profile, &mut BlockHasher::new()),
            }]
            .into(),
            payload_digest: None,
            registration: Registration::default(),
        };
        apply_or_recover(&mut writer, &Command::Events(events), None)
    }
}

fn apply_or_recover(
    writer: &mut ShardWriter<'_>,
    command: &Command,
    on_change: Option<&mut dyn FnMut(ChangeEvent<'_>)>,
) -> Outcome {
    let apply = AssertUnwindSafe(|| writer.apply(command, Version::NEWEST, on_change));
    catch_unwind(apply).unwrap_or_else(|panic| {
        writer.recover(command, Version::NEWEST);
        resume_unwind(panic)
    })
}

/// Queries and lookups.
impl KvIndex {
    /// Finds the longest prefix of the prompt that each stream of the query's tenant and model holds. For hybrid
    /// models, this is the longest prefix that every KV-cache group can serve. A match is exact as of its stream's last
    /// [applied](StreamStamp::applied) batch, if there is one, the coverage is [complete](crate::Coverage::Complete),
    /// and it has no [doubts](crate::Doubt).
    ///
    /// O(tokens + segments along the prompt × streams ÷ 16 + described streams + hybrid streams).
    ///
    /// # Errors
    /// Returns an error if the query is invalid, see [`QueryError`].
    pub fn find(&self, query: &Query<'_>) -> Result<Matches, QueryError> {
        Ok(PreparedQuery::new(self, query)?.find(self))
    }

    /// Explains for each stream where its match ends and why. With engine hashes, the reason is not available. Costs a
    /// match plus a search of the journal and of the model's other namespaces.
    ///
    /// # Errors
    /// Returns an error if the query is invalid, see [`QueryError`].
    pub fn explain(&self, query: &Query<'_>) -> Result<Explanation, QueryError> {
        Ok(PreparedQuery::for_explain(self, query)?.explain(self))
    }

    /// Returns the description of a registered worker.
    #[must_use]
    pub fn worker(&self, worker: &WorkerId) -> Option<Arc<WorkerSpec>> {
        self.shard(worker)
            .read()
            .workers
            .get(worker)
            .map(|known| Arc::clone(&known.spec))
    }

    /// Returns the number of a worker's registration, see [`Command::Register`], or `None` if it is not registered.
    #[must_use]
    pub fn registration(&self, worker: &WorkerId) -> Option<Registration> {
        self.shard(worker)
            .read()
            .workers
            .get(worker)
            .map(|known| known.registration)
    }

    /// Returns a registered worker with its streams. O(its owners).
    #[must_use]
    pub fn worker_streams(&self, worker: &WorkerId) -> Option<WorkerStreams> {
        self.shard(worker).read().worker_streams(worker)
    }

    /// Returns the lengths of all streams of a tenant's model, for a prompt that was hashed before. They equal those of
    /// [`find`](Self::find), unless the workers have begun to use another block size or hash scheme since.
    ///
    /// # Errors
    /// Returns an error if the prompt is invalid, see [`QueryError`].
    pub fn lengths(
        &self,
        tenant: &str,
        model: &str,
        lora: Option<&str>,
        prompt: &PromptKeys,
    ) -> Result<Lengths, QueryError> {
        let query = prompt.query(model).with_tenant(tenant).with_lora(lora);
        query.check()?;
        let shards = self.shards.iter().map(IndexShard::read);
        let found = steps::find(shards, &mut prompt.hashed(&query));
        Ok(found.lengths)
    }

    /// Returns the current numbers of each shard's streams, as in [`Lengths::grouped`].
    pub fn stream_numberings(&self) -> impl Iterator<Item = StreamNumbering> {
        let of_shard = |shard: &IndexShard| Arc::clone(shard.read().workers.ids());
        self.shards.iter().map(of_shard).map(StreamNumbering)
    }

    /// Returns all registered workers, ordered by id. O(workers × log workers + owners).
    #[must_use]
    pub fn workers(&self) -> Vec<WorkerStreams> {
        let mut all = Vec::new();
        self.shards
            .iter()
            .for_each(|shard| all.extend(shard.read().all_worker_streams()));
        all.sort_by(|one, other| one.worker.id.cmp(&other.worker.id));
        all
    }

    /// Returns the state of a stream, or `None` if no command was applied to it.
    #[must_use]
    pub fn stream(&self, stream: &StreamId) -> Option<StreamStamp> {
        self.shard(&stream.worker)
            .read()
            .workers
            .find_stream(stream)
            .map(|stream| stream.stamp)
    }

    /// Returns the number of a tenant's streams to which a command was applied. O(streams).
    #[must_use]
    pub fn tenant_stream_count(&self, tenant: &str) -> usize {
        let mut count = 0;
        for shard in &self.shards {
            let index = shard.read();
            let streams = index.workers.streams();
            count += streams
                .filter(|stream| stream.spec.tenant == tenant)
                .count();
        }
        count
    }

    /// Returns true if the stream has missed events, and can learn their blocks from requests with vLLM's
    /// `kv_cache_report_mode: full`. On other streams such requests make matches too long.
    #[must_use]
    pub fn accepts_reports(&self, stream: &StreamId) -> bool {
        self.shard(&stream.worker)
            .read()
            .workers
            .find_stream(stream)
            .is_some_and(Stream::accepts_reports)
    }

    /// Returns the namespaces that are in use. O(namespaces × log namespaces).
    #[must_use]
    pub fn namespaces(&self) -> BTreeSet<Namespace> {
        let mut all = BTreeSet::new();
        for shard in &self.shards {
            all.extend(
                shard
                    .read()
                    .blocks
                    .namespaces()
                    .iter()
                    .map(|(_, namespace)| namespace.clone()),
            );
        }
        all
    }

    /// Returns all held blocks, ordered by stream, tier, group and engine hash. Copies one worker's blocks at a time.
    /// O(index); for dumps and tests.
    pub fn held_blocks(&self) -> impl Iterator<Item = HeldBlock> {
        self.workers()
            .into_iter()
            .flat_map(|it| self.held_blocks_of(&it.worker.id))
    }

    /// Returns the blocks of one worker, like [`held_blocks`](Self::held_blocks).
    #[must_use]
    pub fn held_blocks_of(&self, worker: &WorkerId) -> Vec<HeldBlock> {
        self.shard(worker)
            .between_commands(|index| index.held_blocks(worker))
    }
}

/// Sizes, digests and snapshots.
impl KvIndex {
    /// Returns the number of (block, owner) entries. O(shards).
    #[must_use]
    pub fn entry_count(&self) -> usize {
        self.shards
            .iter()
            .map(|shard| shard.read().blocks.entry_count())
            .sum()
    }

    /// Returns counts and memory use. O(workers + owners + namespaces).
    #[must_use]
    pub fn stats(&self) -> IndexStats {
        let mut stats = IndexStats::default();
        let mut namespaces = Set::default();
        for shard in &self.shards {
            let index = shard.read();
            usage::add_stats(&index, &mut stats);
            let of_shard = index.blocks.namespaces();
            namespaces.extend(of_shard.iter().map(|(id, _)| of_shard.digest(id)));
        }
        IndexStats {
            namespaces: namespaces.len(),
            ..stats
        }
    }

    /// Returns the memory of the whole index, in bytes. O(workers + owners).
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.shards
            .iter()
            .map(|shard| shard.between_commands(usage::bytes))
            .sum()
    }

    /// Returns the memory use by tenant, accurate to a few per cent. O(workers + owners + namespaces).
    #[must_use]
    pub fn usage(&self) -> Usage {
        self.usage_and(|_| {})
    }

    /// Like [`usage`](Self::usage), and calls `read` with each shard in the state in which it is counted.
    fn usage_and(&self, mut read: impl FnMut(&Index)) -> Usage {
        let mut bytes = 0;
        let mut tenants = BTreeMap::<String, (usize, usize)>::new();
        for shard in &self.shards {
            shard.between_commands(|index| {
                read(index);
                bytes += usage::bytes(index);
                for (tenant, (entries, bytes)) in usage::of_tenants(index) {
                    let sum = tenants.entry(tenant.to_owned()).or_default();
                    *sum = (sum.0 + entries, sum.1 + bytes);
                }
            });
        }
        let attributed = tenants.values().map(|(_, bytes)| bytes).sum();
        let tenants = tenants
            .into_iter()
            .map(|(tenant, (entries, bytes))| TenantUsage {
                tenant,
                entries,
                bytes,
            });
        Usage {
            bytes,
            overhead: bytes.saturating_sub(attributed),
            tenants: tenants.collect(),
        }
    }

    /// Returns a digest of the content: workers, streams, and every held block with its copies. Indexes that applied
    /// the same commands have equal digests, even if commands of different workers came in another order or the number
    /// of shards differs. O(workers + owners).
    #[must_use]
    pub fn digest(&self) -> u64 {
        (0..self.shard_count())
            .map(|shard| self.shard_digest(shard))
            .collect::<RunningSum>()
            .0
    }

    /// Returns the [`digest`](Self::digest) of one shard. Panics if the shard does not exist.
    #[must_use]
    pub fn shard_digest(&self, shard: u16) -> u64 {
        self.shards[usize::from(shard)]
            .between_commands(|index| digest::of_workers(index, |_| true))
    }

    /// Returns the [`digest`](Self::digest) of some workers. It does not depend on any other worker.
    #[must_use]
    pub fn digest_of(&self, keep: impl Fn(&WorkerId) -> bool) -> u64 {
        let shards = self.shards.iter();
        shards
            .map(|shard| shard.between_commands(|index| digest::of_workers(index, &keep)))
            .collect::<RunningSum>()
            .0
    }

    /// Returns a digest of the division into runs, and of each run's age and ancestors. Indexes that agree in it and in
    /// their [`digest`](Self::digest) also evict the same blocks. For tests.
    #[doc(hidden)]
    #[must_use]
    pub fn layout_digest(&self) -> u64 {
        self.shards
            .iter()
            .map(|shard| shard.between_commands(digest::of_layout))
            .collect::<RunningSum>()
            .0
    }

    /// Checks that all parts of the index agree. O(index); for tests and simulations.
    ///
    /// # Errors
    /// Returns an error if they do not agree, with a description of the first difference. Also returns one if a
    /// sequence hash is stored twice, which is a bug unless the test has made hashes collide.
    pub fn check_invariants(&self) -> Result<(), String> {
        self.check_structure()?;
        let check_unique = |index: &Index| index.blocks.tree().check_unique();
        self.shards
            .iter()
            .try_for_each(|shard| shard.between_commands(check_unique))
    }

    /// Checks the invariants that also hold after collisions.
    pub(crate) fn check_structure(&self) -> Result<(), String> {
        self.shards
            .iter()
            .try_for_each(|shard| shard.between_commands(Index::check))
    }

    /// Returns a snapshot of these workers for [`import`](Self::import): their registrations, their streams with
    /// stamps, and all their blocks. Skips unknown workers. Changes of a shard wait while its workers are read, about
    /// 40 ns an entry; queries do not.
    #[must_use]
    pub fn export(&self, workers: &[WorkerId]) -> Vec<u8> {
        let mut by_shard: BTreeMap<u16, BTreeSet<&WorkerId>> = BTreeMap::new();
        for worker in workers {
            by_shard
                .entry(self.shard_of(worker))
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

    /// Returns an [export](Self::export) of all workers. O(entries).
    #[must_use]
    pub fn snapshot(&self) -> Vec<u8> {
        self.export(
            &self
                .workers()
                .iter()
                .map(|it| it.worker.id.clone())
                .collect::<Vec<_>>(),
        )
    }

    /// Imports an [export](Self::export) of an index with any number of shards. It replaces everything that this index
    /// holds of the exported workers, and returns them; other workers do not change. Queries continue meanwhile.
    ///
    /// No change events are reported: subscribers that follow these workers must start again. O(entries imported or
    /// replaced), and one pass over the block hashes of their shards. Many imports can
    /// [share](Self::prepare_import) this pass.
    ///
    /// # Errors
    /// Returns an error if the bytes are not a snapshot, have another format version, or are damaged or invalid; the
    /// index is unchanged then. Also returns an error if the blocks cannot be added; some of the workers are missing then.
    pub fn import(&self, bytes: &[u8]) -> Result<Vec<WorkerId>, SnapshotError> {
        let snapshots = Snapshot::read_all(bytes)?;
        for snapshot in &snapshots {
            for shard in self.shards_of(snapshot) {
                self.writer(shard)
                    .import(snapshot, &StreamRange::default())?;
            }
        }
        Ok(snapshots
            .iter()
            .flat_map(Snapshot::worker_ids)
            .cloned()
            .collect())
    }

    /// Announces an [import](Self::import). Call it for all pieces of a large snapshot before importing the first: they
    /// then share one pass over each shard, also if commands are applied between them. It does not change what an
    /// import does. Takes about 30 bytes for each run until [`ShardWriter::end_imports`]. O(bytes).
    ///
    /// # Errors
    /// Returns an error if the bytes are not a snapshot, have another format version, or have a wrong checksum.
    pub fn prepare_import(&self, bytes: &[u8]) -> Result<(), SnapshotError> {
        for snapshot in &Snapshot::decode_all(bytes)? {
            for shard in self.shards_of(snapshot) {
                self.writer(shard).prepare_import(snapshot);
            }
        }
        Ok(())
    }

    fn shards_of(&self, snapshot: &Snapshot) -> BTreeSet<u16> {
        snapshot.worker_ids().map(|id| self.shard_of(id)).collect()
    }

    /// Creates an index with one shard from a snapshot, and checks its invariants. O(entries).
    ///
    /// # Errors
    /// Returns an error if the bytes are not a snapshot, have another format version, or are damaged.
    pub fn restore(bytes: &[u8], limits: IndexLimits) -> Result<Self, SnapshotError> {
        let index = Self::new(limits);
        index.import(bytes)?;
        index.check_structure().map_err(SnapshotError::Invalid)?;
        Ok(index)
    }
}
