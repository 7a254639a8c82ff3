//! Cost of queries for hybrid models, and if one engine of a model announces many groups.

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

/// Adds an engine of the same model that stores the first blocks of the chain in groups of these
/// kinds.
fn engine(index: &KvIndex, name: &str, kinds: &[GroupKind]) {
    engine_with_scheme(index, name, kinds, HashScheme::default());
}

fn engine_with_scheme(index: &KvIndex, name: &str, kinds: &[GroupKind], scheme: HashScheme) {
    let worker = WorkerId::new(name).unwrap();
    index
        .register(crate::WorkerSpec::new(worker.clone(), "m"))
        .unwrap();
    let changes = (0..).zip(kinds).map(|(group, kind)| {
        Change::Stored(StoredChain {
            lora: None,
            block_size: 16,
            hashes_per_block: 1,
            scheme,
            tier: Tier::Device,
            group: Group(group),
            kind: Some(*kind),
            sliding_window: Some(33),
            parent: None,
            engine_hashes: (0..HELD).map(|block| EngineBlockHash(block + 1)).collect(),
            local_hashes: (0..HELD).map(LocalBlockHash).collect::<Vec<_>>().into(),
            is_recovered: false,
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

/// Returns true if a query looked up blocks that no engine holds. Checks that every worker matches
/// all its blocks.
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
            .any(|search| search.longest_hole > 0)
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

#[test]
fn namespace_of_another_engine_does_not_make_the_search_continue_after_gaps() {
    let index = KvIndex::default();
    let kinds = [GroupKind::SlidingWindow, GroupKind::Full];
    engine(&index, "hybrid", &kinds);
    let other_scheme = HashScheme::default().with_salt(true);
    engine_with_scheme(&index, "upgraded", &kinds, other_scheme);
    assert!(!looks_for_every_block(&index, &[]));
    let searches = SCRATCH.with_borrow(|scratch| scratch.measured.searches.all.len());
    assert_eq!(searches, 2);
}

/// Returns the runs, segments and owners that a query for all lengths reads. Checks that every
/// stream has its match.
#[cfg(debug_assertions)]
fn work_of_a_query(index: &KvIndex) -> u64 {
    let chain = chain();
    let query = Query::new("m", Prompt::SequenceHashes(&chain))
        .with_block_size(Some(16))
        .with_top_k(0);
    let before = crate::visits::total();
    let found = index.find(&query).unwrap();
    let work = crate::visits::total() - before;
    let tokens: Vec<usize> = found.lengths.iter().map(|(_, tokens)| tokens).collect();
    assert_eq!(tokens, vec![HELD as usize * 16; index.workers().len()]);
    work
}

#[test]
#[cfg(debug_assertions)]
fn work_of_a_query_grows_by_words_and_not_by_hybrid_streams() {
    use GroupKind::{Full, Mamba, SlidingWindow};
    let layouts: [&[GroupKind]; 3] = [
        &[SlidingWindow, Full],
        &[SlidingWindow, SlidingWindow, SlidingWindow, Full],
        &[Mamba, Mamba, Mamba, Full],
    ];
    let other_kinds = [SlidingWindow; MAX_OWNERS_PER_STREAM];
    let other_index = KvIndex::default();
    engine(&other_index, "other", &other_kinds);
    let other_work = work_of_a_query(&other_index);

    for kinds in layouts {
        let fleet = |engines: usize| {
            let index = KvIndex::default();
            for number in 0..engines {
                engine(&index, &format!("w{number}"), kinds);
            }
            index
        };
        let single_work = work_of_a_query(&fleet(1));
        assert!(single_work > 0, "nothing was counted");
        assert_eq!(work_of_a_query(&fleet(16)), single_work, "{kinds:?}");

        let large = fleet(159);
        let large_work = work_of_a_query(&large);
        assert!(
            large_work <= 10 * single_work,
            "{large_work} and {single_work}, {kinds:?}"
        );

        // An engine with other groups adds only its own work, also for the streams in its word.
        engine(&large, "other", &other_kinds);
        assert!(
            work_of_a_query(&large) <= large_work + other_work,
            "{kinds:?}"
        );
        large.internal().check_invariants().unwrap();
    }
}

#[test]
fn plain_engine_with_a_chunked_tier_is_matched_by_layout_only_beyond_the_device() {
    for (on_device, needs_layout) in [(8, false), (4, true)] {
        let index = KvIndex::default();
        let worker = WorkerId::new("w").unwrap();
        let spec = crate::WorkerSpec::new(worker.clone(), "m");
        index.register(spec).unwrap();
        let tokens: Vec<u32> = (0..8 * 16).collect();
        let stored = |tier: Tier, blocks: usize| {
            let hashes = (1..=blocks as u64).map(EngineBlockHash).collect();
            let stored = crate::BlockStored::new(hashes, tokens[..blocks * 16].to_vec(), 16);
            crate::KvEvent::BlockStored(stored.with_tier(tier))
        };
        // The host's only event has eight blocks, so its chunks are taken to be that long.
        let events = vec![stored(Tier::Device, on_device), stored(Tier::Host, 8)];
        let stream = StreamId::new(worker, DpRank(0));
        let batch = crate::EventBatch::new(events);
        index.apply_batch(&stream, BatchSeq(0), &batch).unwrap();

        let found = index.find(&Query::tokens("m", &tokens)).unwrap();
        assert_eq!(
            found.workers[0].matched_blocks, on_device,
            "half a chunk is not loaded"
        );
        let layouts = SCRATCH.with_borrow(|scratch| scratch.measured.by_layout.len());
        assert_eq!(
            layouts > 0,
            needs_layout,
            "{on_device} blocks on the device"
        );
    }
}
