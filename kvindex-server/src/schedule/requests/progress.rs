//! Tracks prefill progress in the index: a prompt counts as computed up to the last block that its
//! engine announced. This also works for responses that are not streamed.

use kvindex_core::{Filter, KvIndex, Prompt, Query, SequenceHash, StreamId, Tier};
use kvindex_scheduler::RequestId;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::schedule::messages::{ModelKey, PromptBlocks};

/// Memory limit for the block hashes that a node keeps, across all models. Enough for 67 million
/// tokens in blocks of 16.
const MAX_HASH_BYTES: usize = 32 << 20;

/// The kind of request whose hashes are charged to the budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HashUse {
    /// A waiting request. These may use only the first half of the budget, so that a long queue
    /// leaves memory for running prefills.
    Waiting,
    Running,
}

/// A node's memory budget for block hashes. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct HashBudget {
    used_bytes: Arc<AtomicUsize>,
}

/// Memory reserved from the [`HashBudget`], released on drop.
#[derive(Debug)]
pub(crate) struct HashCharge {
    budget: HashBudget,
    bytes: usize,
}

impl HashBudget {
    /// Reserves memory for `count` hashes. Returns `None` if the budget is exhausted.
    pub(crate) fn charge(&self, count: usize, usage: HashUse) -> Option<HashCharge> {
        let limit = match usage {
            HashUse::Waiting => MAX_HASH_BYTES / 2,
            HashUse::Running => MAX_HASH_BYTES,
        };
        let bytes = count * size_of::<SequenceHash>();
        let add = |used: usize| Some(used + bytes).filter(|total| *total <= limit);
        self.used_bytes
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, add)
            .ok()?;
        Some(HashCharge {
            budget: self.clone(),
            bytes,
        })
    }
}

impl Drop for HashCharge {
    fn drop(&mut self) {
        self.budget
            .used_bytes
            .fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The prompt of a request that waits, or whose prefill has not ended.
#[derive(Debug)]
pub(crate) struct FollowedPrompt {
    pub(crate) id: RequestId,
    hashes: Box<[SequenceHash]>,
    block_size: u32,
    lora: Option<String>,
    _charge: HashCharge,
}

impl FollowedPrompt {
    pub(crate) fn new(id: RequestId, blocks: PromptBlocks, charge: HashCharge) -> Self {
        Self {
            id,
            hashes: blocks.hashes.into_iter().map(SequenceHash).collect(),
            block_size: blocks.block_size,
            lora: blocks.lora,
            _charge: charge,
        }
    }

    /// Returns the number of prompt tokens that `stream` (one engine rank) has cached on its
    /// device.
    pub(crate) fn device_tokens(&self, index: &KvIndex, key: &ModelKey, stream: &StreamId) -> u32 {
        let candidates = [stream.worker.as_str()];
        let device = Tier::Device;
        let filter = Filter::default()
            .with_candidates(&candidates)
            .with_tier(Some(device.name()));
        let query = Query::new(&key.model, Prompt::SequenceHashes(&self.hashes))
            .with_tenant(&key.tenant)
            .with_lora(self.lora.as_deref())
            .with_block_size(Some(self.block_size))
            .with_filter(filter)
            .with_top_k(0);
        let Ok(found) = index.find(&query) else {
            return 0;
        };
        found
            .lengths
            .up_to(&Tier::Device)
            .find(|(id, _)| *id == stream)
            .map_or(0, |(_, tokens)| tokens as u32)
    }
}
