//! Evicts entries so that an index stays below a limit. Commands list each block to evict, so that replicas stay equal.
//! [`memory::eviction_plan`](crate::index::memory::eviction_plan) selects the blocks.

use crate::command::{Command, ForgottenBlocks};
use crate::hash::EngineBlockHash;
use crate::ids::WorkerId;
use crate::index::apply::BatchApplier;
use crate::index::apply::steps::{STEP_BUDGET, Task, Work};
use crate::index::journal::RemovalCause;
use crate::index::memory::eviction_plan::EvictionPlan;
use crate::index::memory::fairness::EvictionBudget;
use crate::index::outcome::Outcome;
use crate::index::tree::owner_set::OwnerSlot;
use crate::index::workers::owner_state::CopyRemoval;
use crate::index::{Index, IndexReader};

/// Maximum number of blocks per command: the command fits into a log entry, and is applied in some ten milliseconds.
const BLOCKS_PER_COMMAND: usize = 16_384;

impl IndexReader<'_> {
    /// Returns commands that evict the entries in `budget` from the workers selected by `filter`: least recently stored
    /// ones first, and no block before those that follow it. Queries do not change the order. The commands have the
    /// same effect on every index that holds the same blocks of these workers, whatever it holds of others. O(index).
    ///
    /// ```
    /// use kvindex_core::Index;
    /// let mut index = Index::default();
    /// let reader = index.reader();
    /// let budget = reader.eviction_to_entries(1_000_000, |_| true);
    /// for command in reader.plan_eviction(&budget, 0, |_| true) {
    ///     index.apply(&command);
    /// }
    /// ```
    #[must_use]
    pub fn plan_eviction(
        &self,
        budget: &EvictionBudget,
        at_ms: u64,
        filter: impl Fn(&WorkerId) -> bool,
    ) -> Vec<Command> {
        let registry = self.registry();
        let mut commands = Vec::new();
        for (slot, hashes) in EvictionPlan::new(*self, budget, filter).victims() {
            let Some(owner) = registry.owner(slot) else { continue };
            let Some(stream) = registry.stream(owner.stream) else { continue };
            commands.extend(hashes.chunks(BLOCKS_PER_COMMAND).map(|hashes| {
                Command::Forget(ForgottenBlocks {
                    stream: stream.id.clone(),
                    generation: stream.stamp.generation,
                    tier: owner.tier.clone(),
                    group: owner.group,
                    hashes: hashes.to_vec(),
                    at_ms,
                    registration: stream.registration,
                })
            }));
        }
        commands
    }
}

impl Index {
    /// Queues the eviction of these blocks, unless the stream has another generation or registration by now.
    pub(crate) fn queue_eviction(&mut self, blocks: &ForgottenBlocks, outcome: &mut Outcome) {
        let Some(number) = self.registry.stream_number_of(&blocks.stream) else {
            outcome.unknown_worker += 1;
            return;
        };
        let Some(stream) = self.registry.stream(number) else { return };
        if !stream.accepts(blocks.registration) {
            outcome.other_registration += 1;
            return;
        }
        if stream.stamp.generation != blocks.generation {
            outcome.stale += 1;
            return;
        }
        if let Some(slot) = self.registry.find_owner(number, &blocks.tier, blocks.group) {
            let batch = stream.stamp.applied.unwrap_or_default();
            let work = Work::Evict { slot, blocks: blocks.hashes.iter().rev().copied().collect() };
            self.tasks.push(Task { stream: number, batch, at_ms: blocks.at_ms, work });
        }
    }
}

impl BatchApplier<'_> {
    /// Removes all copies of these blocks from an owner, last ones first, up to the limit of a step. The stream's
    /// coverage is no longer complete, because the engine still holds the blocks.
    pub(crate) fn evict_last(&mut self, slot: OwnerSlot, mut blocks: Vec<EngineBlockHash>) {
        let Some(owner) = self.index.registry.owner(slot) else { return };
        let (tier, group) = (owner.tier.clone(), owner.group);
        let before = self.outcome.evicted;
        let part = blocks.split_off(blocks.len().saturating_sub(STEP_BUDGET));
        self.index.work_done += part.len();
        for block in part.iter().rev() {
            let Some(owner) = self.index.registry.owner_mut(slot) else { return };
            owner.blocks.drop_copies(*block);
            if let CopyRemoval::Last(position) = self.index.take_copy(slot, *block) {
                self.outcome.evicted += 1;
                self.on_last_copy_removed(slot, *block, position, RemovalCause::Evicted, (&tier, group));
            }
        }
        if self.outcome.evicted > before {
            // Holes of removed hashes would keep the index above its limit.
            if let Some(owner) = self.index.registry.owner_mut(slot) {
                owner.blocks.compact();
            }
            self.mark_incomplete();
        }
        if !blocks.is_empty() {
            self.defer(Work::Evict { slot, blocks });
        }
    }
}
