//! NVIDIA Dynamo's production index, from the crate `dynamo-kv-router`: the concurrent compressed
//! radix tree. A writer thread takes events from a queue, and queries run on the calling thread.

use std::time::Duration;

use dynamo_kv_router::ConcurrentRadixTreeCompressed;
use dynamo_kv_router::indexer::{KvIndexerInterface, SyncIndexer, ThreadPoolIndexer};
use dynamo_kv_router::protocols::{
    BlockHashOptions, ExternalSequenceBlockHash, KvCacheEvent, KvCacheEventData, KvCacheRemoveData,
    KvCacheStoreData, KvCacheStoredBlockData, LocalBlockHash, RouterEvent,
    compute_block_hash_for_seq,
};
use tokio::runtime::{Builder, Runtime};

use super::{Batch, Change, Index, cpu_time, timed};
use crate::load::{BLOCK_TOKENS, Match};

/// One writer needs the least CPU time.
const WRITER_THREADS: usize = 1;

pub(super) struct Dynamo {
    index: ThreadPoolIndexer<ConcurrentRadixTreeCompressed>,
    runtime: Runtime,
}

impl Dynamo {
    pub(super) fn new() -> Self {
        let tree = ConcurrentRadixTreeCompressed::new();
        Self {
            index: ThreadPoolIndexer::new(tree, WRITER_THREADS, BLOCK_TOKENS as u32),
            runtime: Builder::new_current_thread()
                .build()
                .expect("a runtime without drivers"),
        }
    }
}

fn local_hashes(tokens: &[u32]) -> Vec<LocalBlockHash> {
    compute_block_hash_for_seq(tokens, BLOCK_TOKENS as u32, BlockHashOptions::default())
}

/// Returns a batch as one event. So Dynamo gets joined removals, which is its best case.
fn event(batch: &Batch) -> RouterEvent {
    let hashes = batch.hashes.iter().copied().map(ExternalSequenceBlockHash);
    let data = match &batch.change {
        Change::Stored { parent, tokens } => {
            let blocks = hashes.zip(local_hashes(tokens));
            let blocks = blocks.map(|(block_hash, tokens_hash)| KvCacheStoredBlockData {
                block_hash,
                tokens_hash,
                mm_extra_info: None,
            });
            KvCacheEventData::Stored(KvCacheStoreData {
                parent_hash: parent.map(ExternalSequenceBlockHash),
                start_position: None,
                blocks: blocks.collect(),
            })
        }
        Change::Removed => KvCacheEventData::Removed(KvCacheRemoveData {
            block_hashes: hashes.collect(),
        }),
    };
    let event = KvCacheEvent {
        event_id: 0,
        dp_rank: 0,
        data,
    };
    RouterEvent::new(batch.engine as u64, event)
}

impl Index for Dynamo {
    fn apply(&self, batches: Vec<Batch>) -> Duration {
        cpu_time(|| {
            // Queueing the events together wakes the writer least often.
            let events: Vec<_> = batches.iter().map(event).collect();
            for event in events {
                self.index.enqueue_event(event).expect("the writer runs");
            }
            let flushed = self.runtime.block_on(self.index.flush_and_wait());
            flushed.expect("the writer runs");
        })
    }

    fn find(&self, tokens: &[u32]) -> (Duration, Vec<Match>) {
        let (time, found) = timed(|| {
            self.index
                .backend()
                .find_matches(&local_hashes(tokens), false)
        });
        let matches = found.scores.iter().filter(|(_, blocks)| **blocks > 0);
        let matches = matches.map(|(worker, blocks)| (worker.worker_id as usize, *blocks as usize));
        (time, matches.collect())
    }

    fn sweep(&self) {
        self.index.backend().run_cleanup_task();
    }
}

impl Drop for Dynamo {
    fn drop(&mut self) {
        self.index.shutdown();
    }
}
