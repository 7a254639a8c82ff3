//! Decides which stores prove their prefix, and inserts the part of it that the index lacks.

use kvindex_core::command::{Batch, Change, Changes, StoredChain};
use kvindex_core::engine::GroupKind;
use kvindex_core::limits::MAX_BATCH_BYTES;
use kvindex_core::{BatchSeq, KvIndex, StreamHasher, StreamId, Tier, WorkerSpec};
use parking_lot::RwLock;

use super::table::ChainTable;

/// Size that the insertions may add to a batch, in bytes. The longest chain has 1 MiB. Later stores recover the rest.
const MAX_INSERTED_BYTES: usize = 2 << 20;

/// The insertions into one batch of a stream that has missed events.
pub(super) struct Insertion<'a> {
    pub(super) index: &'a KvIndex,
    pub(super) stream: &'a StreamId,
    pub(super) worker: &'a WorkerSpec,
    pub(super) hasher: &'a StreamHasher,
    pub(super) table: &'a RwLock<ChainTable>,
}

impl Insertion<'_> {
    /// Inserts the missing prefixes, and returns their number.
    pub(super) fn apply(&self, changes: &mut Changes) -> usize {
        let mut prefixes = Vec::new();
        let mut inserted_bytes = 0;
        for (position, change) in changes.iter().enumerate() {
            if inserted_bytes < MAX_INSERTED_BYTES
                && let Change::Stored(child) = change
                && self.proves_prefix(child)
                && let Some(prefix) = self.missing_prefix(child)
            {
                inserted_bytes += 8 * (prefix.engine_hashes.len() + prefix.local_hashes.len());
                prefixes.push((position, Change::Stored(prefix)));
            }
        }
        let inserted = prefixes.len();
        if inserted == 0 {
            return 0;
        }
        let mut prefixes = prefixes.into_iter().peekable();
        let mut extended = Vec::with_capacity(changes.len() + inserted);
        for (position, change) in changes.iter().enumerate() {
            let prefix = prefixes.next_if(|(before, _)| *before == position);
            extended.extend(prefix.map(|(_, prefix)| prefix));
            extended.push(change.clone());
        }
        let extended = Batch::new(BatchSeq(0), extended.into());
        // A batch above the limit would be lost.
        if extended.entry_bytes() > MAX_BATCH_BYTES {
            return 0;
        }
        *changes = extended.changes;
        inserted
    }

    /// Returns true if the engine holds all blocks before a store, in that store's group.
    ///
    /// Other tiers outlive the device's prefix. Groups with a window or a state free early blocks while a request runs.
    fn proves_prefix(&self, child: &StoredChain) -> bool {
        if child.tier != Tier::Device
            || child.engine_hashes.is_empty()
            || child.local_hashes.is_empty()
        {
            return false;
        }
        let groups = self.hasher.device_block_sizes();
        let registered = self
            .worker
            .groups
            .iter()
            .find(|spec| spec.group == child.group);
        // The parent of a partial block may be a hash that the engine has never stored, and will never remove. Only a
        // hybrid model has partial blocks, and announces each alone.
        let tokens = child.block_size * child.hashes_per_block;
        let has_whole_blocks = match registered {
            Some(spec) => spec.block_size == tokens,
            None => groups.len() == 1 || child.engine_hashes.len() > 1,
        };
        if !has_whole_blocks || !groups.contains(&(child.group, tokens)) {
            return false;
        }
        match registered.map(|spec| spec.kind).or(child.kind) {
            Some(kind) => {
                kind == GroupKind::Full && child.kind.is_none_or(|announced| announced == kind)
            }
            // A single group nearly always has full attention. For vLLM, the index adds a doubt.
            None => groups.len() == 1 && self.worker.groups.is_empty(),
        }
    }

    /// Returns the blocks before a store, from the first one that the index lacks. Returns `None` if it lacks none, or
    /// if no sample has the store's parent.
    fn missing_prefix(&self, child: &StoredChain) -> Option<StoredChain> {
        let (sampled, end) = self.table.read().find_parent(child)?;
        let hashes_per_block = child.hashes_per_block as usize;
        if !end.is_multiple_of(hashes_per_block) {
            return None;
        }
        let prefix = &sampled.sequence_hashes[..end];
        let held_blocks = self
            .index
            .internal()
            .held_prefix_blocks(self.stream, child, prefix);
        let (held, missing) = sampled.chain.hashes[..end].split_at(held_blocks * hashes_per_block);
        if missing.is_empty() {
            return None;
        }
        // A block has the engine hash of its last hash block.
        let last_of_blocks = missing
            .iter()
            .skip(hashes_per_block - 1)
            .step_by(hashes_per_block);
        let recovered = child
            .clone()
            .with_parent(held.last().map(|(block, _)| *block))
            .with_engine_hashes(last_of_blocks.map(|(block, _)| *block).collect())
            .with_local_hashes(missing.iter().map(|(_, local)| *local).collect())
            .with_is_recovered(true);
        Some(recovered)
    }
}
