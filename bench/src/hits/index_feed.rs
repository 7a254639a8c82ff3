//! A real index in this process that follows the simulated engines. Their events are encoded as msgpack like vLLM's,
//! delivered after a delay, and processed by the server's decoder and `Index::apply`. Prompts are queried by tokens, as
//! routers do. Sockets and the sequencer are left out: no events are lost here, and both are measured elsewhere.

use std::collections::VecDeque;
use std::sync::Arc;

use kvindex_core::command::{Batch, StreamEvents};
use kvindex_core::ids::Generation;
use kvindex_core::{
    BatchSeq, Command, DpRank, KvIndex, Query, StreamHasher, StreamId, WorkerId, WorkerMatch,
    WorkerSpec,
};
use kvindex_emulator::recording::splitmix64;
use kvindex_ingest::decode::decode;
use kvindex_server::hits::ModelHits;
use rmp::encode::{ValueWriteError, write_array_len, write_f64, write_nil, write_str, write_uint};

use kvindex_emulator::model::EngineEvent;
use kvindex_routing_bench::trace::{BLOCK_TOKENS, Request};

pub(super) const MODEL: &str = "trace";
/// Tokens per block in events and queries, instead of the trace's 512. The cost of the index does not depend on it, and
/// decoding and hashing are measured elsewhere.
const TOKENS: u64 = 16;

/// Token ids are below this number, the vocabulary size of Llama 3.
const VOCABULARY: u64 = 128_256;

/// A real index that follows simulated engines.
pub(super) struct IndexFeed {
    pub(super) index: KvIndex,
    workers: Vec<Worker>,
    /// Payloads in transit: time of arrival, engine and content. All have the same delay, so they stay in order.
    coming: VecDeque<(f64, usize, Vec<u8>)>,
    delay_s: f64,
    tokens: Vec<u32>,
    /// Statistics that get the changes of the index.
    pub(super) nodes: Vec<NodeStatistics>,
}

/// The hit statistics of one node.
pub(super) struct NodeStatistics {
    pub(super) hits: ModelHits,
    /// How many times faster than in the simulation the requests arrive by the node's clock.
    pub(super) speed_up: f64,
}

impl NodeStatistics {
    pub(super) fn clock_ms(&self, now: f64) -> u64 {
        (now * 1e3 / self.speed_up) as u64
    }
}

struct Worker {
    spec: Arc<WorkerSpec>,
    stream: StreamId,
    hasher: StreamHasher,
    next: u64,
}

impl IndexFeed {
    pub(super) fn new(engines: usize, delay_s: f64) -> anyhow::Result<Self> {
        let index = KvIndex::default();
        let mut workers = Vec::new();
        for number in 0..engines {
            let id = WorkerId::new(format!("engine-{number}"))?;
            let spec = WorkerSpec::new(id.clone(), MODEL);
            let hasher = StreamHasher::new(spec.profile());
            index
                .register(spec.clone())
                .expect("the worker is valid and new");
            workers.push(Worker {
                spec: spec.into(),
                stream: StreamId {
                    worker: id,
                    dp_rank: DpRank(0),
                },
                hasher,
                next: 0,
            });
        }
        Ok(Self {
            index,
            workers,
            coming: VecDeque::new(),
            delay_s,
            tokens: Vec::new(),
            nodes: Vec::new(),
        })
    }

    pub(super) fn spec(&self, engine: usize) -> &WorkerSpec {
        &self.workers[engine].spec
    }

    pub(super) fn find(&self, query: &Query<'_>) -> Vec<WorkerMatch> {
        self.index
            .find(query)
            .map(|found| found.workers)
            .unwrap_or_default()
    }

    /// Publishes an engine's event if it changes the cache.
    pub(super) fn publish(&mut self, now: f64, engine: usize, event: &EngineEvent) {
        match event {
            EngineEvent::Stored { blocks, parent } => self.stored(now, engine, blocks, *parent),
            EngineEvent::Removed(blocks) => self.removed(now, engine, blocks),
            EngineEvent::FirstToken { .. }
            | EngineEvent::Finished(_)
            | EngineEvent::HostTierChanged { .. } => {}
        }
    }

    fn stored(&mut self, now: f64, engine: usize, blocks: &[u64], parent: Option<u64>) {
        self.tokens.clear();
        self.tokens
            .extend(blocks.iter().flat_map(|block| tokens_of(*block)));
        let mut payload = Vec::with_capacity(64 + self.tokens.len() * 5);
        // Writing to memory cannot fail.
        let _ = write_stored(&mut payload, now, blocks, parent, &self.tokens);
        self.coming.push_back((now + self.delay_s, engine, payload));
    }

    fn removed(&mut self, now: f64, engine: usize, blocks: &[u64]) {
        let mut payload = Vec::new();
        let _ = write_removed(&mut payload, now, blocks);
        self.coming.push_back((now + self.delay_s, engine, payload));
    }

    pub(super) fn apply_until(&mut self, now: f64) -> anyhow::Result<()> {
        while self.coming.front().is_some_and(|(at, ..)| *at <= now) {
            let Some((at, engine, payload)) = self.coming.pop_front() else {
                break;
            };
            let Some(worker) = self.workers.get_mut(engine) else {
                continue;
            };
            let decoded = decode(&payload)?;
            let changes = worker.hasher.hash(&decoded.batch);
            let command = Command::Events(
                StreamEvents::new(
                    worker.stream.clone(),
                    Generation(0),
                    vec![Batch::new(BatchSeq(worker.next), changes)].into(),
                )
                .with_at_ms((at * 1e3) as u64),
            );
            let mut collectors = Vec::from_iter(
                self.nodes
                    .iter()
                    .map(|node| node.hits.collector(Arc::clone(&worker.spec))),
            );
            let outcome = self
                .index
                .internal()
                .apply_observed(&command, &mut |event| {
                    collectors
                        .iter_mut()
                        .for_each(|changes| changes.record(event));
                });
            for (node, mut changes) in self.nodes.iter().zip(collectors) {
                changes.read_capacity(|| {
                    self.index
                        .worker_streams(&worker.spec.id)
                        .map_or(0, |it| it.entries())
                });
                node.hits.apply(&changes, node.clock_ms(at));
            }
            worker.next += 1;
            let lost =
                outcome.orphaned + outcome.refused + outcome.removed_unknown + outcome.copies;
            anyhow::ensure!(
                lost == 0,
                "the index lost events of engine {engine}: {outcome:?}"
            );
        }
        Ok(())
    }
}

/// Converts a length in the trace to one in queries, with as many whole and partial blocks.
pub(super) fn scaled(tokens: u64) -> u64 {
    tokens / BLOCK_TOKENS * TOKENS + (tokens % BLOCK_TOKENS * (TOKENS - 1)).div_ceil(BLOCK_TOKENS)
}

/// Returns a request's tokens, including those of its partial block.
pub(super) fn prompt_of(request: &Request) -> Vec<u32> {
    let tokens = request
        .blocks
        .iter()
        .chain([&u64::MAX])
        .flat_map(|block| tokens_of(*block));
    tokens.take(scaled(request.tokens) as usize).collect()
}

/// Derives a block's tokens from its hash, because the trace has no tokens.
fn tokens_of(block: u64) -> impl Iterator<Item = u32> {
    let first = splitmix64(block);
    (0..TOKENS).map(move |at| (splitmix64(first ^ at) % VOCABULARY) as u32)
}

/// Returns an engine's hash of a block. All engines use the same hashes, as with equal seeds.
fn engine_hash(block: u64) -> u64 {
    splitmix64(!block)
}

/// Writes a batch with one `BlockStored` in vLLM's format.
fn write_stored(
    out: &mut Vec<u8>,
    time_s: f64,
    blocks: &[u64],
    parent: Option<u64>,
    tokens: &[u32],
) -> Result<(), ValueWriteError> {
    write_array_len(out, 2)?;
    write_f64(out, time_s)?;
    write_array_len(out, 1)?;
    write_array_len(out, 9)?;
    write_str(out, "BlockStored")?;
    write_array_len(out, blocks.len() as u32)?;
    for block in blocks {
        write_uint(out, engine_hash(*block))?;
    }
    match parent {
        Some(parent) => write_uint(out, engine_hash(parent)).map(drop)?,
        None => nil(out)?,
    }
    write_array_len(out, tokens.len() as u32)?;
    for token in tokens {
        write_uint(out, u64::from(*token))?;
    }
    write_uint(out, TOKENS)?;
    nil(out)?; // Adapter id.
    write_str(out, "GPU")?;
    nil(out)?; // Adapter name.
    nil(out) // Extra keys.
}

/// Writes a batch with a `BlockRemoved` for each block in vLLM's format.
fn write_removed(out: &mut Vec<u8>, time_s: f64, blocks: &[u64]) -> Result<(), ValueWriteError> {
    write_array_len(out, 2)?;
    write_f64(out, time_s)?;
    write_array_len(out, blocks.len() as u32)?;
    for block in blocks {
        write_array_len(out, 3)?;
        write_str(out, "BlockRemoved")?;
        write_array_len(out, 1)?;
        write_uint(out, engine_hash(*block))?;
        write_str(out, "GPU")?;
    }
    Ok(())
}

fn nil(out: &mut Vec<u8>) -> Result<(), ValueWriteError> {
    write_nil(out).map_err(ValueWriteError::InvalidMarkerWrite)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn events_count_after_their_delay() {
        let mut feed = IndexFeed::new(2, 0.5).unwrap();
        let tokens = Vec::from_iter([7, 8, 9].into_iter().flat_map(tokens_of));
        feed.stored(1.0, 1, &[7, 8], None);
        feed.stored(1.1, 1, &[9], Some(8));
        feed.stored(1.2, 0, &[7], None);
        feed.removed(1.3, 1, &[9, 8]);
        for (now, expected) in [
            (1.49, [0, 0]),
            (1.5, [0, 2]),
            (1.6, [0, 3]),
            (1.75, [1, 3]),
            (1.9, [1, 1]),
        ] {
            feed.apply_until(now).unwrap();
            let mut found = feed.find(&Query::tokens(MODEL, &tokens));
            found.sort_by_key(|it| it.worker.id.clone());
            let matched = Vec::from_iter(found.iter().map(|it| it.matched_blocks));
            assert_eq!(matched, expected, "at {now}");
        }
    }
}
