//! The index of Shepherd Model Gateway: `ChainIndex` of the crate `kv-index`. Its queries take no
//! lock.

use std::time::Duration;

use kv_index::{
    ChainBlockMap, ChainIndex, SequenceHash, StoredBlock, compute_content_hash,
    compute_request_content_hashes,
};
use parking_lot::Mutex;

use super::{Batch, Change, Index, cpu_time, timed};
use crate::load::{BLOCK_TOKENS, Match};

pub(super) struct Smg {
    index: ChainIndex,
    /// The blocks of each engine, which SMG keeps in that engine's task.
    blocks: Mutex<Vec<ChainBlockMap>>,
    blocks_per_removal: usize,
}

impl Smg {
    pub(super) fn new(engines: usize, blocks_per_removal: usize) -> Self {
        let index = ChainIndex::with_max_workers(engines);
        for engine in 0..engines {
            let id = index.intern_worker(&engine.to_string());
            assert_eq!(id.ok(), Some(engine as u32));
        }
        Self {
            index,
            blocks: Mutex::new((0..engines).map(|_| ChainBlockMap::new()).collect()),
            blocks_per_removal,
        }
    }

    fn apply_one(&self, batch: &Batch, hashes: &[SequenceHash], held: &mut ChainBlockMap) {
        let worker = batch.engine as u32;
        match &batch.change {
            Change::Stored { parent, tokens } => {
                let blocks = hashes.iter().zip(tokens.chunks(BLOCK_TOKENS));
                let blocks = blocks.map(|(hash, tokens)| StoredBlock {
                    seq_hash: *hash,
                    content_hash: compute_content_hash(tokens),
                });
                let blocks: Vec<_> = blocks.collect();
                let stored =
                    self.index
                        .apply_stored(worker, &blocks, parent.map(SequenceHash), held);
                stored.expect("the parent is known");
            }
            Change::Removed => {
                for removed in hashes.chunks(self.blocks_per_removal) {
                    self.index.apply_removed(worker, removed, held);
                }
            }
        }
    }
}

impl Index for Smg {
    fn apply(&self, batches: Vec<Batch>) -> Duration {
        let hashes: Vec<Vec<_>> = batches
            .iter()
            .map(|batch| batch.hashes.iter().copied().map(SequenceHash).collect())
            .collect();
        let mut blocks = self.blocks.lock();
        cpu_time(|| {
            for (batch, hashes) in batches.iter().zip(&hashes) {
                self.apply_one(batch, hashes, &mut blocks[batch.engine]);
            }
        })
    }

    /// Uses the lookup without a hash map, which is the faster one.
    fn find(&self, tokens: &[u32]) -> (Duration, Vec<Match>) {
        let mut matches = Vec::with_capacity(1024);
        let (time, _) = timed(|| {
            let hashes = compute_request_content_hashes(tokens, BLOCK_TOKENS);
            let report = |engine, blocks| matches.push((engine as usize, blocks as usize));
            self.index.score_into(&hashes, |hash| hash.0, false, report)
        });
        (time, matches)
    }
}
