#![allow(clippy::unwrap_used)]
//! Cost of queries if one engine of the model announces many groups.

use super::SCRATCH;
use crate::KvIndex;
use crate::command::{Batch, Change, Command, StoredChain, StreamEvents};
use crate::engine::GroupKind;
use crate::hash::{EngineBlockHash, HashScheme, LocalBlockHash, SequenceHash};
use crate::ids::{BatchSeq, DpRank, Generation, Group, Registration, StreamId, Tier, WorkerId};
use crate::limits::MAX_OWNERS_PER_STREAM;
use crate::query::{Filter, Prompt, Query};

/// Number of blocks that the engines hold of a chain of 1,000.
const HELD: u64 = 100;

fn chain() -> Vec<SequenceHash> {
    let mut before = None;
    let chain = (0..1000).map(|block| {
        before = Some(SequenceHash::chain(before, LocalBlockHash(block)));
        before.unwrap()
    });
    chain.collect()
}

/// Adds an engine of the same model that stores the first blocks of the chain in groups of these kinds.
fn engine(index: &KvIndex, name: &str, kinds: &[GroupKind]) {
    let worker = WorkerId::new(name).unwrap();
    index
        .register(crate::WorkerSpec::new(worker.clone(), "m"))
        .unwrap();
    let changes = (0..).zip(kinds).map(|(group, kind)| {
        Change::Stored(StoredChain {
            lora: None,
            block_size: 16,
            hashes_per_block: 1,
            scheme: HashScheme::default(),
            tier: Tier::Device,
            group: Group(group),
            kind: Some(*kind),
            sliding_window: Some(33),
            parent: None,
            engine_hashes: (0..HELD).map(|block| EngineBlockHash(block + 1)).collect(),
            local_hashes: (0..HELD).map(LocalBlockHash).collect::<Vec<_>>().into(),
        })
    });
    let batches = vec![Batch {
        seq: BatchSeq(0),
        changes: changes.collect(),
    }]
    .into();
    _ = index.apply(&Command::Events(StreamEvents {
        stream: StreamId {
            worker,
            dp_rank: DpRank(0),
        },
        generation: Generation(0),
        at_ms: 1,
        payload_digest: None,
        registration: Registration(0),
        batches,
    }));
}

/// Returns true if a query looked up blocks that no engine holds. Checks that every worker matches all its blocks.
fn looks_for_every_block(index: &KvIndex, candidates: &[&str]) -> bool {
    let chain = chain();
    let filter = Filter {
        candidates,
        ..Filter::default()
    };
    let prompt = Prompt::SequenceHashes(&chain);
    let query = Query {
        prompt,
        block_size: Some(16),
        filter,
        ..Query::tokens("m", &[])
    };
    let found = index.find(&query).unwrap();
    assert!(
        found
            .workers
            .iter()
            .all(|worker| worker.matched_blocks == HELD as usize)
    );
    SCRATCH.with_borrow(|scratch| {
        scratch
            .measured
            .searches
            .all
            .iter()
            .any(|search| search.over_holes)
    })
}

#[test]
fn search_continues_after_gaps_only_without_full_groups() {
    let index = KvIndex::default();
    engine(&index, "ordinary", &[GroupKind::Full]);
    let mut kinds = [GroupKind::SlidingWindow; MAX_OWNERS_PER_STREAM];
    kinds[MAX_OWNERS_PER_STREAM - 1] = GroupKind::Full;
    engine(&index, "hybrid", &kinds);
    assert!(!looks_for_every_block(&index, &[]));
    engine(
        &index,
        "windows",
        &[GroupKind::SlidingWindow; MAX_OWNERS_PER_STREAM],
    );
    assert!(!looks_for_every_block(&index, &["ordinary", "hybrid"]));
    assert!(
        looks_for_every_block(&index, &[]),
        "its match may be anywhere"
    );
}
