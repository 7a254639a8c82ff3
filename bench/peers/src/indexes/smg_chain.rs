//! Shepherd Model Gateway's present index, `ChainIndex` of the crate `kv-index`. Queries take no lock.

use std::hint::black_box;

use kv_index::{ChainBlockMap, ChainIndex, ContentHash, SequenceHash, StoredBlock};
use parking_lot::Mutex;

use super::KvIndex;
use crate::work::Credit;
use crate::work::stream::Block;

/// The most workers that the index supports.
const MAX_WORKERS: usize = 1024;

/// The index, and the blocks of each worker, which SMG keeps in that worker's task.
pub(crate) struct SmgChain {
    index: ChainIndex,
    /// By worker. The index gives ids in the same order.
    blocks: Mutex<Vec<ChainBlockMap>>,
}

impl Default for SmgChain {
    fn default() -> Self {
        Self {
            index: ChainIndex::with_max_workers(MAX_WORKERS),
            blocks: Mutex::default(),
        }
    }
}

pub(crate) enum ChainEvent {
    Store(u32, Option<SequenceHash>, Vec<StoredBlock>),
    Remove(u32, Vec<SequenceHash>),
}

impl KvIndex for SmgChain {
    type Event = ChainEvent;
    type Query = Vec<u64>;
    type Answer = Vec<Credit>;

    fn store(&self, worker: u32, _: u64, parent: Option<u64>, blocks: &[Block]) -> ChainEvent {
        let blocks = blocks.iter().map(|block| StoredBlock {
            seq_hash: SequenceHash(block.engine),
            content_hash: ContentHash(block.local),
        });
        ChainEvent::Store(worker, parent.map(SequenceHash), blocks.collect())
    }
    fn remove(&self, worker: u32, _: u64, hashes: &[u64]) -> ChainEvent {
        ChainEvent::Remove(worker, hashes.iter().copied().map(SequenceHash).collect())
    }
    fn query(&self, locals: &[u64]) -> Vec<u64> {
        locals.to_vec()
    }
    fn apply(&self, event: ChainEvent) {
        let (ChainEvent::Store(worker, ..) | ChainEvent::Remove(worker, _)) = event;
        let mut maps = self.blocks.lock();
        while maps.len() <= worker as usize {
            let id = self.index.intern_worker(&maps.len().to_string());
            assert_eq!(id.ok(), Some(maps.len() as u32));
            maps.push(ChainBlockMap::new());
        }
        let map = &mut maps[worker as usize];
        match event {
            ChainEvent::Store(_, parent, blocks) => {
                let _ = black_box(self.index.apply_stored(worker, &blocks, parent, map));
            }
            ChainEvent::Remove(_, hashes) => self.index.apply_removed(worker, &hashes, map),
        }
    }
    /// Uses the lookup without a hash map, which is the faster one.
    fn find(&self, query: &Vec<u64>) -> Vec<Credit> {
        let mut found = Vec::new();
        let report = |worker, blocks| found.push((worker, blocks));
        self.index.score_into(query, |local| *local, false, report);
        found
    }
    fn credits(answer: &Vec<Credit>) -> Vec<Credit> {
        let mut credits = answer.clone();
        credits.sort_unstable();
        credits
    }
}
