//! Finds the store events that prove their prefix is cached, and inserts a store event for the part
//! of the prefix that the index lacks. The prefix's hashes come from a *chain*: the block hashes of
//! a sampled query's prompt. Chains also give partial blocks their positions.

use hashbrown::HashSet;
use kvindex_core::command::{Batch, Change, Changes, LocatedBlock, StoredChain};
use kvindex_core::engine::{GroupKind, GroupSpec};
use kvindex_core::internal::SampledStream;
use kvindex_core::limits::MAX_BATCH_BYTES;
use kvindex_core::{BatchSeq, EngineBlockHash, EngineKind, KvIndex, StreamHasher, StreamId, Tier};
use parking_lot::RwLock;

use super::chain::ChainSource;
use super::table::{ChainTable, TableChain};

/// Limit on the bytes that insertions add to a batch. The longest chain takes 1 MiB. Prefixes that
/// do not fit are recovered at later store events.
const MAX_INSERTED_BYTES: usize = 2 << 20;

/// Inserts recovered prefixes and the positions of partial blocks into one batch of a stream.
pub(super) struct Insertion<'a> {
    pub(super) index: &'a KvIndex,
    pub(super) stream: &'a StreamId,
    pub(super) sampled: &'a SampledStream,
    pub(super) hasher: &'a StreamHasher,
    pub(super) table: &'a RwLock<ChainTable>,
}

impl Insertion<'_> {
    /// Inserts the missing prefixes and positions, and returns the number of prefixes.
    pub(super) fn apply(&self, changes: &mut Changes) -> usize {
        // Each insertion has the index of the change that it precedes.
        let mut insertions = Vec::new();
        let mut inserted_bytes = 0;
        let mut inserted = 0;
        let mut located = HashSet::new();
        for (position, change) in changes.iter().enumerate() {
            let Change::Stored(child) = change else {
                continue;
            };
            if inserted_bytes >= MAX_INSERTED_BYTES {
                break;
            }
            if self.sampled.has_missed_events
                && self.proves_prefix(child)
                && let Some(prefix) = self.missing_prefix(child)
            {
                inserted_bytes += 8 * (prefix.engine_hashes.len() + prefix.local_hashes.len());
                inserted += 1;
                insertions.push((position, Change::Stored(prefix)));
            }
            // The other groups find the position by the engine hash.
            for partial in self.partial_blocks(child) {
                if located.insert(partial.block) {
                    inserted_bytes += 8 * partial.path.len();
                    insertions.push((position + 1, Change::Located(partial)));
                }
            }
        }
        if insertions.is_empty() {
            return 0;
        }
        let mut extended = Vec::with_capacity(changes.len() + insertions.len());
        let mut copied = 0;
        for (position, insertion) in insertions {
            extended.extend_from_slice(&changes[copied..position]);
            extended.push(insertion);
            copied = position;
        }
        extended.extend_from_slice(&changes[copied..]);
        let extended = Batch::new(BatchSeq(0), extended.into());
        // Skip the insertions if they exceed the batch size limit, because the whole batch would be
        // lost.
        if extended.entry_bytes() > MAX_BATCH_BYTES {
            return 0;
        }
        *changes = extended.changes;
        inserted
    }

    /// Returns the positions of an event's blocks that end inside a block of full attention, as far
    /// as a sample contains them.
    fn partial_blocks(&self, stored: &StoredChain) -> Vec<LocatedBlock> {
        if !self.sampled.has_partial_blocks || stored.tier != Tier::Device {
            return Vec::new();
        }
        let tokens = stored.block_size.saturating_mul(stored.hashes_per_block);
        let is_larger =
            |spec: &&GroupSpec| spec.kind == GroupKind::Full && spec.block_size > tokens;
        let Some(full) = self.hasher.device_groups().iter().find(is_larger) else {
            return Vec::new();
        };
        let unit = self.sampled.engine_hash_tokens;
        let source = ChainSource::Tokens {
            adapter: stored.lora.as_deref().map(str::to_owned),
            block_size: unit,
            scheme: stored.scheme,
        };
        let table = self.table.read();
        let locate = |block: &EngineBlockHash| {
            let (sampled, end) = table.find(&source, *block)?;
            let inside = end.checked_rem(full.block_size.checked_div(unit)? as usize)?;
            let path = sampled.sequence_hashes.get(end - inside..end)?;
            (inside > 0).then(|| LocatedBlock::new(stored, *block, unit, path.into()))
        };
        stored.engine_hashes.iter().filter_map(locate).collect()
    }

    /// Returns true if a store event proves that the engine holds all preceding blocks in the same
    /// KV-cache group.
    ///
    /// This is true only for full attention on the device. A block on another tier can outlive its
    /// prefix on the device, and groups with a sliding window or a recurrent state free their early
    /// blocks while a request runs.
    fn proves_prefix(&self, child: &StoredChain) -> bool {
        if child.tier != Tier::Device
            || child.engine_hashes.is_empty()
            || child.local_hashes.is_empty()
        {
            return false;
        }
        let groups = self.hasher.device_groups();
        let registered = self
            .sampled
            .worker
            .matched_groups()
            .iter()
            .find(|spec| spec.group == child.group);
        // Require whole blocks: the parent of a partial block may be a hash that the engine never
        // stored, and will never remove. Only hybrid models have partial blocks, and they announce
        // each in its own event.
        let tokens = child.block_size * child.hashes_per_block;
        let has_whole_blocks = match registered {
            Some(spec) => spec.block_size == tokens,
            None => groups.len() == 1 || child.engine_hashes.len() > 1,
        };
        let has_this_size =
            |known: &GroupSpec| known.group == child.group && known.block_size == tokens;
        if !has_whole_blocks || !groups.iter().any(has_this_size) {
            return false;
        }
        match registered.map(|spec| spec.kind).or(child.kind) {
            Some(kind) => {
                kind == GroupKind::Full && child.kind.is_none_or(|announced| announced == kind)
            }
            // The group's kind is unknown. Assume full attention if it is the only group, which is
            // nearly always right. For vLLM, the index marks such matches as possibly wrong (a
            // *doubt*).
            None => groups.len() == 1 && self.sampled.worker.matched_groups().is_empty(),
        }
    }

    /// Returns a store event for the part of the prefix of `child` that starts at the first block
    /// the index lacks. Returns `None` if no block is missing, or no sample contains the parent.
    fn missing_prefix(&self, child: &StoredChain) -> Option<StoredChain> {
        let parent = child.parent?;
        let find = |source| self.table.read().find(&source, parent);
        let from_tokens = ChainSource::Tokens {
            adapter: child.lora.as_deref().map(str::to_owned),
            block_size: child.block_size,
            scheme: child.scheme,
        };
        if let Some((sampled, end)) = find(from_tokens) {
            return self.prefix_with_tokens(child, &sampled, end);
        }
        if self.sampled.worker.engine != EngineKind::Sglang || child.hashes_per_block != 1 {
            return None;
        }
        let (sampled, end) = find(ChainSource::Caller)?;
        self.prefix_without_tokens(child, &sampled.chain.engine_hashes[..end])
    }

    fn prefix_without_tokens(
        &self,
        child: &StoredChain,
        prefix: &[EngineBlockHash],
    ) -> Option<StoredChain> {
        let missing = self
            .index
            .internal()
            .missing_engine_hashes(self.stream, child, prefix);
        if missing.is_empty() {
            return None;
        }
        let recovered = child
            .clone()
            .with_parent(None)
            .with_engine_hashes(missing.into())
            .with_local_hashes(Vec::new().into())
            .with_is_recovered(true);
        Some(recovered)
    }

    /// Returns the missing part of the first `end` hashes of a chain.
    fn prefix_with_tokens(
        &self,
        child: &StoredChain,
        sampled: &TableChain,
        end: usize,
    ) -> Option<StoredChain> {
        let hashes_per_block = child.hashes_per_block as usize;
        if !end.is_multiple_of(hashes_per_block) {
            return None;
        }
        let prefix = &sampled.sequence_hashes[..end];
        let held_blocks = self
            .index
            .internal()
            .held_prefix_blocks(self.stream, child, prefix);
        let (held, missing) =
            sampled.chain.engine_hashes[..end].split_at(held_blocks * hashes_per_block);
        if missing.is_empty() {
            return None;
        }
        // A block that spans several hashes is identified by the last of its engine hashes.
        let last_of_blocks = missing
            .iter()
            .skip(hashes_per_block - 1)
            .step_by(hashes_per_block);
        let recovered = child
            .clone()
            .with_parent(held.last().copied())
            .with_engine_hashes(last_of_blocks.copied().collect())
            .with_local_hashes(sampled.chain.local_hashes[held.len()..end].to_vec().into())
            .with_is_recovered(true);
        Some(recovered)
    }
}
