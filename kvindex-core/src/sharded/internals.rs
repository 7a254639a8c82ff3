//! The methods of an index that only the other crates of kvindex need.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::changes::apply_or_recover;
use super::shard::{IndexShard, ShardWriter};
use super::{KvIndex, placement};
use crate::command::Command;
use crate::ids::{Registration, StreamId, Tier, WorkerId};
use crate::index::checksum::RunningSum;
use crate::index::namespaces::NamespaceKey;
use crate::index::outcome::{ChangeEvent, Outcome};
use crate::index::snapshot::{Snapshot, SnapshotError};
use crate::index::usage::{self, TenantUsage, TierSize, Usage};
use crate::index::{HeldBlock, Index, digest};
use crate::invariant::BrokenInvariant;
use crate::namespace::Namespace;
use crate::query::{Filter, Lengths, PromptKeys, Query, QueryError, StreamNumbering, steps};

/// Handle to the internal methods of an index, returned by `KvIndex::internal`. Methods that state
/// no cost are O(log workers) at most.
#[derive(Debug, Clone, Copy)]
pub struct IndexInternals<'a> {
    pub(super) index: &'a KvIndex,
}

impl<'a> IndexInternals<'a> {
    /// Returns the number of a worker's shard. O(shards).
    #[must_use]
    pub fn worker_shard(self, worker: &WorkerId) -> u16 {
        placement::worker_shard(worker, self.index.shard_count())
    }

    /// Returns what a stream holds on each tier; nothing for an unknown stream.
    #[must_use]
    pub fn tier_sizes(self, stream: &StreamId) -> BTreeMap<Tier, TierSize> {
        let index = self.index.shard(&stream.worker).read();
        let stream = index.workers.find_stream(stream);
        stream
            .map(|stream| usage::tier_sizes(&index, stream))
            .unwrap_or_default()
    }

    /// Returns a shard's writer, blocking until any other writer is dropped. Use it to apply many
    /// commands with few lock acquisitions.
    ///
    /// # Panics
    /// Panics if the shard does not exist.
    pub fn writer(self, shard: u16) -> ShardWriter<'a> {
        self.index.shards[usize::from(shard)].writer()
    }

    /// Like [`writer`](Self::writer), but returns `None` instead of waiting.
    pub fn try_writer(self, shard: u16) -> Option<ShardWriter<'a>> {
        self.index.shards[usize::from(shard)].try_writer()
    }

    /// Like [`apply`](KvIndex::apply), and calls `on_change` for each change, in order. The
    /// callback must not access the index.
    pub fn apply_observed(
        self,
        command: &Command,
        on_change: &mut dyn FnMut(ChangeEvent<'_>),
    ) -> Outcome {
        apply_or_recover(
            &mut self.index.shard(command.worker()).writer(),
            command,
            Some(on_change),
        )
    }

    /// Returns the number that distinguishes a worker's current registration from earlier ones
    /// under the same id (see [`Command::Register`]), or `None` if the worker is not registered.
    #[must_use]
    pub fn registration(self, worker: &WorkerId) -> Option<Registration> {
        self.index
            .shard(worker)
            .read()
            .workers
            .get(worker)
            .map(|known| known.registration)
    }

    /// Returns the match lengths of an already hashed prompt for all streams of a tenant's model.
    /// They equal those of [`find`](KvIndex::find), unless the workers started to use another block
    /// size or hash scheme after the prompt was hashed.
    ///
    /// # Errors
    /// Returns an error if the prompt is invalid, see [`QueryError`].
    pub fn lengths(
        self,
        tenant: &str,
        model: &str,
        lora: Option<&str>,
        prompt: &PromptKeys,
    ) -> Result<Lengths, QueryError> {
        let query = prompt.query(model).with_tenant(tenant).with_lora(lora);
        self.measure(&query, prompt)
    }

    /// Like [`lengths`](Self::lengths) for a prompt without a LoRA adapter, but counts only blocks
    /// on [`Tier::Host`]. The result is the prefix that another engine can pull from each stream's
    /// host memory. That prefix consists of whole offload chunks, and includes every chunk that
    /// each KV-cache group needs.
    ///
    /// # Errors
    /// Returns an error if the prompt is invalid, see [`QueryError`].
    pub fn host_lengths(
        self,
        tenant: &str,
        model: &str,
        prompt: &PromptKeys,
    ) -> Result<Lengths, QueryError> {
        let host = Tier::Host;
        let filter = Filter::default().with_tier(Some(host.name()));
        let query = prompt.query(model).with_tenant(tenant).with_filter(filter);
        self.measure(&query, prompt)
    }

    fn measure(self, query: &Query<'_>, prompt: &PromptKeys) -> Result<Lengths, QueryError> {
        query.check()?;
        let shards = self.index.shards.iter().map(IndexShard::read);
        let found = steps::find(shards, &mut prompt.hashed(query));
        Ok(found.lengths)
    }

    /// Returns each shard's current mapping from stream numbers to stream ids, as used by
    /// [`grouped_lengths`](crate::internal::grouped_lengths).
    pub fn stream_numberings(self) -> impl Iterator<Item = StreamNumbering> {
        let shard_ids = |shard: &IndexShard| Arc::clone(shard.read().workers.ids());
        self.index.shards.iter().map(shard_ids).map(StreamNumbering)
    }

    /// Returns the number of a tenant's streams to which a command was applied. O(streams).
    #[must_use]
    pub fn tenant_stream_count(self, tenant: &str) -> usize {
        let mut count = 0;
        for shard in &self.index.shards {
            let index = shard.read();
            let streams = index.workers.streams();
            count += streams
                .filter(|stream| stream.spec.tenant == tenant)
                .count();
        }
        count
    }

    /// Returns the block sizes that a model's engines use for requests without an adapter.
    /// O(shards).
    #[must_use]
    pub fn announced_block_sizes(self, tenant: &str, model: &str) -> BTreeSet<u32> {
        let key = NamespaceKey {
            tenant,
            model,
            lora: None,
        };
        let mut sizes = BTreeSet::new();
        for shard in &self.index.shards {
            let index = shard.read();
            let namespaces = index.blocks.namespaces();
            sizes.extend(
                namespaces
                    .with_key(key)
                    .iter()
                    .map(|id| namespaces[*id].block_size),
            );
        }
        sizes
    }

    /// Returns the namespaces that are in use. O(namespaces × log namespaces).
    #[must_use]
    pub fn namespaces(self) -> BTreeSet<Namespace> {
        let mut all = BTreeSet::new();
        for shard in &self.index.shards {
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

    /// Returns all held blocks, ordered by stream, tier, group and engine hash. Copies one worker's
    /// blocks at a time. O(index); for dumps and tests.
    pub fn held_blocks(self) -> impl Iterator<Item = HeldBlock> {
        self.index
            .workers()
            .into_iter()
            .flat_map(move |known| self.worker_blocks(&known.worker.id))
    }

    /// Returns the blocks of one worker, like [`held_blocks`](Self::held_blocks).
    #[must_use]
    pub fn worker_blocks(self, worker: &WorkerId) -> Vec<HeldBlock> {
        self.index
            .shard(worker)
            .between_commands(|index| index.held_blocks(worker))
    }

    /// Returns the memory use by tenant, accurate to a few per cent. O(workers + owners +
    /// namespaces).
    #[must_use]
    pub fn usage(self) -> Usage {
        self.usage_and(|_| {})
    }

    /// Like [`usage`](Self::usage), but also calls `read` on each shard, in the same state that is
    /// measured.
    pub(super) fn usage_and(self, mut read: impl FnMut(&Index)) -> Usage {
        let mut bytes = 0;
        let mut tenants = BTreeMap::<String, (usize, usize)>::new();
        for shard in &self.index.shards {
            shard.between_commands(|index| {
                read(index);
                bytes += usage::bytes(index);
                for (tenant, (entries, bytes)) in usage::tenant_totals(index) {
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

    /// Returns a digest of the content: workers, streams, and every held block with its copies.
    /// Indexes that applied the same commands have equal digests, even if commands of different
    /// workers came in another order or the number of shards differs. O(workers + owners).
    #[must_use]
    pub fn digest(self) -> u64 {
        (0..self.index.shard_count())
            .map(|shard| self.shard_digest(shard))
            .collect::<RunningSum>()
            .0
    }

    /// Returns the [`digest`](Self::digest) of one shard. Panics if the shard does not exist.
    #[must_use]
    pub fn shard_digest(self, shard: u16) -> u64 {
        self.index.shards[usize::from(shard)]
            .between_commands(|index| digest::hash_workers(index, |_| true))
    }

    /// Returns the [`digest`](Self::digest) of some workers. It does not depend on any other
    /// worker.
    #[must_use]
    pub fn filtered_digest(self, keep: impl Fn(&WorkerId) -> bool) -> u64 {
        let shards = self.index.shards.iter();
        shards
            .map(|shard| shard.between_commands(|index| digest::hash_workers(index, &keep)))
            .collect::<RunningSum>()
            .0
    }

    /// Returns a digest of how the prefix tree is divided into runs, and of each run's age and
    /// ancestors. Indexes with the same layout digest and the same [`digest`](Self::digest) evict
    /// the same blocks. For tests.
    #[must_use]
    pub fn layout_digest(self) -> u64 {
        self.index
            .shards
            .iter()
            .map(|shard| shard.between_commands(digest::hash_layout))
            .collect::<RunningSum>()
            .0
    }

    /// Checks that the index is internally consistent. O(index); for tests and simulations.
    ///
    /// # Errors
    /// Returns an error that describes the first inconsistency. Also fails if a sequence hash is
    /// stored twice, which is a bug unless the test forced a hash collision.
    pub fn check_invariants(self) -> Result<(), BrokenInvariant> {
        self.check_structure()?;
        let check_unique = |index: &Index| index.blocks.tree().check_unique();
        self.index
            .shards
            .iter()
            .try_for_each(|shard| shard.between_commands(check_unique))
    }

    /// Checks the invariants that hold even after hash collisions.
    pub(crate) fn check_structure(self) -> Result<(), BrokenInvariant> {
        self.index
            .shards
            .iter()
            .try_for_each(|shard| shard.between_commands(Index::check))
    }

    /// Prepares an [import](KvIndex::import), without changing its result. An import scans each
    /// affected shard for blocks that it already contains. Call this for all pieces of a large
    /// snapshot before importing the first: their imports then share one scan, even if commands are
    /// applied between them. Uses about 30 bytes per run until [`ShardWriter::end_imports`].
    /// O(bytes).
    ///
    /// # Errors
    /// Returns an error if the bytes are not a snapshot, have another format version, or have a
    /// wrong checksum.
    pub fn prepare_import(self, bytes: &[u8]) -> Result<(), SnapshotError> {
        for snapshot in &Snapshot::decode_all(bytes)? {
            for shard in self.index.snapshot_shards(snapshot) {
                self.writer(shard).prepare_import(snapshot);
            }
        }
        Ok(())
    }
}
