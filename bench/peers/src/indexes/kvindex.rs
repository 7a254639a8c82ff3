//! kvindex-core, through the same type, locks and read path as in a server.

use std::hint::black_box;

use kvindex_core::command::{Batch, Change, StoredChain, StreamEvents};
use kvindex_core::engine::HiddenIdentity;
use kvindex_core::hash::{HashScheme, LocalBlockHash};
use kvindex_core::ids::{Generation, Group, Registration};
use kvindex_core::{
    BatchSeq, Command, DpRank, EngineBlockHash, IndexLimits, Matches, Prompt, Query, SequenceHash,
    StreamId, Tier, WorkerId, WorkerSpec,
};
use parking_lot::Mutex;

use super::KvIndex;
use crate::work::Credit;
use crate::work::random::mix;
use crate::work::stream::Block;

/// Block size in tokens. Does not affect the results.
pub(crate) const BLOCK_SIZE: u32 = 16;
pub(crate) const MODEL: &str = "bench";
/// Shards of a node.
pub(crate) const NODE_SHARDS: u16 = 8;

/// Whether all engines give a block the same hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EngineHashes {
    Equal,
    Different,
}

/// The index, and each worker's stream with its next batch number.
pub(crate) struct Kvindex {
    index: kvindex_core::KvIndex,
    streams: Mutex<Vec<(StreamId, u64)>>,
    hashes: EngineHashes,
    /// Number of workers that a query describes.
    top_k: usize,
}

impl Kvindex {
    pub(crate) fn new(shards: u16, hashes: EngineHashes, top_k: usize) -> Self {
        let index = kvindex_core::KvIndex::with_shards(shards, IndexLimits::default());
        Self {
            index,
            streams: Mutex::default(),
            hashes,
            top_k,
        }
    }

    fn engine_hash(&self, worker: u32, hash: u64) -> u64 {
        if self.hashes == EngineHashes::Different {
            mix(hash ^ mix(u64::from(worker) + 1))
        } else {
            hash
        }
    }

    /// Creates a command. A new worker is registered here, outside the timed part, as in a server, where registration
    /// happens long before the first event.
    fn command(&self, worker: u32, change: Change) -> Command {
        let mut streams = self.streams.lock();
        for stream in (streams.len() as u32..=worker).map(stream) {
            let mut spec = WorkerSpec::new(stream.worker.clone(), MODEL);
            spec.hidden_identity = HiddenIdentity::Unused;
            self.index
                .register(spec)
                .expect("the worker is valid and new");
            let generation = Generation(0);
            let registration = Registration::default();
            _ = self.index.apply(&Command::NewGeneration {
                stream: stream.clone(),
                generation,
                at_ms: 0,
                registration,
            });
            streams.push((stream, 0));
        }
        let (stream, next) = &mut streams[worker as usize];
        *next += 1;
        command(stream, *next - 1, change)
    }
}

/// Returns the cost of deriving sequence hashes from local hashes, in nanoseconds per block. Not part of the timed
/// section, because callers do it once per prompt while hashing the tokens.
pub(crate) fn chaining_ns() -> f64 {
    const BLOCKS: u64 = 1_000_000;
    let started = std::time::Instant::now();
    let mut before = None;
    for local in 0..BLOCKS {
        before = Some(SequenceHash::chain(before, LocalBlockHash(local)));
    }
    black_box(before);
    started.elapsed().as_nanos() as f64 / BLOCKS as f64
}

pub(crate) fn stream(worker: u32) -> StreamId {
    StreamId {
        worker: WorkerId::new(format!("w{worker:05}")).expect("the name is valid"),
        dp_rank: DpRank(0),
    }
}

pub(crate) fn command(stream: &StreamId, seq: u64, change: Change) -> Command {
    Command::Events(
        StreamEvents::new(
            stream.clone(),
            Generation(0),
            [Batch::new(BatchSeq(seq), [change].into())].into(),
        )
        .with_at_ms(1),
    )
}

pub(crate) fn stored(
    tier: Tier,
    parent: Option<u64>,
    blocks: &[Block],
    engine_hash: impl Fn(u64) -> u64,
) -> Change {
    Change::Stored(
        StoredChain::new(
            BLOCK_SIZE,
            blocks
                .iter()
                .map(|block| EngineBlockHash(engine_hash(block.engine)))
                .collect(),
            blocks
                .iter()
                .map(|block| LocalBlockHash(block.local))
                .collect(),
        )
        .with_scheme(HashScheme::default().with_salt(true))
        .with_tier(tier)
        .with_parent(parent.map(|hash| EngineBlockHash(engine_hash(hash)))),
    )
}

pub(crate) fn removed(hashes: impl Iterator<Item = u64>) -> Change {
    Change::removed(
        Tier::Device,
        Group(0),
        hashes.map(EngineBlockHash).collect(),
    )
}

impl KvIndex for Kvindex {
    type Event = Command;
    type Query = Vec<SequenceHash>;
    type Answer = Matches;

    fn store(&self, worker: u32, _: u64, parent: Option<u64>, blocks: &[Block]) -> Command {
        self.command(
            worker,
            stored(Tier::Device, parent, blocks, |hash| {
                self.engine_hash(worker, hash)
            }),
        )
    }

    fn remove(&self, worker: u32, _: u64, hashes: &[u64]) -> Command {
        self.command(
            worker,
            removed(hashes.iter().map(|hash| self.engine_hash(worker, *hash))),
        )
    }

    fn query(&self, locals: &[u64]) -> Vec<SequenceHash> {
        let mut before = None;
        let chain = |local: &u64| {
            let hash = SequenceHash::chain(before, LocalBlockHash(*local));
            before = Some(hash);
            hash
        };
        locals.iter().map(chain).collect()
    }

    fn apply(&self, event: Command) {
        black_box(self.index.apply(&event));
    }

    fn find(&self, hashes: &Vec<SequenceHash>) -> Matches {
        let mut query = Query::tokens(MODEL, &[]);
        query.prompt = Prompt::SequenceHashes(hashes);
        query.block_size = Some(BLOCK_SIZE);
        query.top_k = Some(self.top_k);
        query.min_blocks = 1;
        let found = self.index.find(&query).expect("the query is valid");
        // The peers list each worker. Here equal lengths are stored together, so reading them is part of the time.
        found
            .lengths
            .iter()
            .for_each(|length| _ = black_box(length));
        found
    }

    fn credits(answer: &Matches) -> Vec<Credit> {
        let number = |id: &StreamId| id.worker.as_str()[1..].parse().unwrap_or(u32::MAX);
        let mut credits: Vec<Credit> = answer
            .lengths
            .iter()
            .map(|(id, tokens)| (number(id), tokens as u32 / BLOCK_SIZE))
            .collect();
        credits.sort_unstable();
        credits
    }
}
