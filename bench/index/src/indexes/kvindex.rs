//! kvindex-core, through the calls that an embedder uses.

use std::hint::black_box;
use std::time::Duration;

use kvindex_core::{
    BatchSeq, BlockRemoved, BlockStored, DpRank, EngineBlockHash, EventBatch, IndexLimits, KvEvent,
    KvIndex, Query, StreamId, WorkerId, WorkerSpec,
};
use parking_lot::Mutex;

use super::{Batch, Change, Index, cpu_time, timed};
use crate::load::{BLOCK_TOKENS, Match};

const MODEL: &str = "bench";

pub(super) struct Kvindex {
    index: KvIndex,
    streams: Vec<StreamId>,
    /// The number of each engine's next batch.
    next_batches: Mutex<Vec<u64>>,
}

impl Kvindex {
    pub(super) fn new(engines: usize, shards: u16) -> Self {
        let index = KvIndex::with_shards(shards, IndexLimits::default());
        let register = |engine: usize| {
            let worker = WorkerId::new(engine.to_string()).expect("a number is a valid id");
            let spec = WorkerSpec::new(worker.clone(), MODEL);
            index.register(spec).expect("the worker is new");
            StreamId::new(worker, DpRank(0))
        };
        Self {
            streams: (0..engines).map(register).collect(),
            next_batches: Mutex::new(vec![0; engines]),
            index,
        }
    }
}

fn events(batch: Batch) -> EventBatch {
    let hashes = batch.hashes.into_iter().map(EngineBlockHash);
    EventBatch::new(match batch.change {
        Change::Stored { parent, tokens } => {
            let stored = BlockStored::new(hashes.collect(), tokens, BLOCK_TOKENS as u32);
            vec![KvEvent::BlockStored(
                stored.with_parent(parent.map(EngineBlockHash)),
            )]
        }
        Change::Removed => hashes
            .map(|hash| KvEvent::BlockRemoved(BlockRemoved::new(vec![hash])))
            .collect(),
    })
}

impl Index for Kvindex {
    fn apply(&self, batches: Vec<Batch>) -> Duration {
        let batches: Vec<_> = batches
            .into_iter()
            .map(|batch| (batch.engine, events(batch)))
            .collect();
        let mut next_batches = self.next_batches.lock();
        cpu_time(|| {
            for (engine, events) in &batches {
                let seq = BatchSeq(next_batches[*engine]);
                next_batches[*engine] += 1;
                let applied = self.index.apply_batch(&self.streams[*engine], seq, events);
                applied.expect("the batch is valid");
            }
        })
    }

    fn find(&self, tokens: &[u32]) -> (Duration, Vec<Match>) {
        // The peers return only lengths, so no worker is described.
        let mut query = Query::tokens(MODEL, tokens).with_top_k(0);
        query.min_blocks = 1;
        let (time, found) = timed(|| {
            let found = self.index.find(&query).expect("the query is valid");
            // Equal lengths are stored together, so listing them by worker is part of the time.
            for length in found.lengths.iter() {
                black_box(length);
            }
            found
        });
        let matches = found.lengths.iter().map(|(stream, tokens)| {
            let engine = stream.worker.as_str().parse().expect("the id is a number");
            (engine, tokens / BLOCK_TOKENS)
        });
        (time, matches.collect())
    }
}
