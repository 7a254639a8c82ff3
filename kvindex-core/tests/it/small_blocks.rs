//! Hybrid models whose windows or states have smaller blocks than their full attention, and layouts
//! that the index cannot follow. The events have the form of vLLM 0.36's. For events of vLLM itself,
//! see `testing/e2e/fuzzer`.

use kvindex_core::engine::GroupKind;
use kvindex_core::ids::Group;
use kvindex_core::internal::Version;
use kvindex_core::limits::MAX_BLOCK_SIZE;
use kvindex_core::query::Reason;
use kvindex_core::{
    BatchSeq, BlockRemoved, BlockStored, Coverage, Doubt, EngineBlockHash, EventBatch, IndexLimits,
    KvEvent, KvIndex, Prompt, Query, Tier, WorkerMatch,
};

use crate::rig::{MODEL, Rig, stream};

/// Tokens per small block.
pub(crate) const SMALL: u32 = 4;
/// Tokens per block of full attention.
pub(crate) const LARGE: u32 = 8;

/// An engine with a group of small blocks, and then one of full attention.
pub(crate) struct Engine {
    pub(crate) index: KvIndex,
    kind: GroupKind,
    window: Option<u32>,
    lookahead: usize,
    pub(crate) next_seq: u64,
}

/// Returns a prompt whose tokens occur in no other.
pub(crate) fn prompt(number: u32, length: u32) -> Vec<u32> {
    (0..length).map(|at| number * 100_000 + at).collect()
}

/// Returns the engine hash of the first `end` tokens.
pub(crate) fn hash(prompt: &[u32], end: u32) -> EngineBlockHash {
    EngineBlockHash(u64::from(prompt[end as usize - 1]) + 1)
}

impl Engine {
    pub(crate) fn with_window(tokens: u32, lookahead: usize) -> Self {
        Self {
            index: Rig::new(&["a"]).index,
            kind: GroupKind::SlidingWindow,
            window: Some(tokens),
            lookahead,
            next_seq: 0,
        }
    }

    fn with_mamba(lookahead: usize) -> Self {
        Self {
            kind: GroupKind::Mamba,
            window: None,
            ..Self::with_window(0, lookahead)
        }
    }

    /// Returns an event with the tokens `start..end`, which lists the blocks that end after
    /// `listed_after`.
    pub(crate) fn event(
        &self,
        prompt: &[u32],
        size: u32,
        [start, listed_after, end]: [u32; 3],
    ) -> BlockStored {
        let ends = (listed_after + size..=end).step_by(size as usize);
        let after = |end: u32| prompt[end as usize..][..self.lookahead].to_vec();
        let lookahead = ends.clone().map(after).filter(|tokens| !tokens.is_empty());
        let tokens = prompt[start as usize..end as usize].to_vec();
        BlockStored::new(ends.map(|end| hash(prompt, end)).collect(), tokens, size)
            .with_parent((start > 0).then(|| hash(prompt, start)))
            .with_carries_extra_keys(true)
            .with_lookahead(lookahead.collect())
    }

    pub(crate) fn small(&self, prompt: &[u32], end: u32) -> KvEvent {
        let kept = self.window.unwrap_or(SMALL).min(end);
        let event = self.event(prompt, SMALL, [0, end - kept, end]);
        KvEvent::BlockStored(
            event
                .with_kind(Some(self.kind))
                .with_sliding_window(self.window),
        )
    }

    pub(crate) fn full(&self, prompt: &[u32], size: u32, start: u32, end: u32) -> KvEvent {
        let event = self.event(prompt, size, [start, start, end]);
        KvEvent::BlockStored(event.with_group(Group(1)).with_kind(Some(GroupKind::Full)))
    }

    /// Caches the prompt's whole blocks.
    pub(crate) fn serve(&mut self, prompt: &[u32]) {
        let end = (prompt.len() - self.lookahead) as u32 / LARGE * LARGE;
        self.send(vec![
            self.small(prompt, end),
            self.full(prompt, LARGE, 0, end),
        ]);
    }

    pub(crate) fn send(&mut self, events: Vec<KvEvent>) {
        let batch = EventBatch::new(events);
        // Some tests expect refused blocks, and check the stamp.
        _ = self
            .index
            .apply_batch(&stream("a"), BatchSeq(self.next_seq), &batch);
        self.next_seq += 1;
        self.index.internal().check_invariants().unwrap();
    }

    pub(crate) fn find(&self, prompt: &[u32]) -> WorkerMatch {
        let query = Query::tokens(MODEL, prompt);
        self.index.find(&query).unwrap().workers.remove(0)
    }

    fn find_by_engine_hashes(&self, prompt: &[u32]) -> usize {
        let ends = (SMALL..=prompt.len() as u32).step_by(SMALL as usize);
        let hashes: Vec<_> = ends.map(|end| hash(prompt, end)).collect();
        let query = Query::new(MODEL, Prompt::EngineHashes(&hashes)).with_block_size(Some(SMALL));
        self.index.find(&query).unwrap().workers[0].matched_tokens
    }

    fn is_mostly_unplaced(&self) -> bool {
        self.index.stream(&stream("a")).unwrap().is_mostly_unplaced
    }
}

#[test]
fn retry_of_a_batch_that_shows_new_groups_changes_nothing() {
    for mut engine in [Engine::with_window(2 * LARGE, 0), Engine::with_mamba(0)] {
        let prompt = prompt(1, 4 * LARGE);
        engine.serve(&prompt);
        let before = engine.index.stream(&stream("a"));
        engine.next_seq -= 1;
        engine.serve(&prompt);
        assert_eq!(engine.index.stream(&stream("a")), before);
    }
}

#[test]
fn small_blocks_match_exactly_in_the_unit_of_full_attention() {
    for lookahead in [0, 1] {
        for mut engine in [
            Engine::with_window(SMALL, lookahead),
            Engine::with_window(2 * LARGE, lookahead),
            Engine::with_mamba(lookahead),
        ] {
            let prompt = prompt(1, 5 * LARGE + 3);
            engine.serve(&prompt);
            let found = engine.find(&prompt);
            assert_eq!((found.matched_blocks, found.block_size), (5, LARGE));
            assert!(found.doubts.is_empty(), "{found:?}");
            assert_eq!(engine.find_by_engine_hashes(&prompt), found.matched_tokens);
            assert_eq!(
                engine
                    .find(&prompt[..4 * LARGE as usize + 3])
                    .matched_tokens,
                0
            );
        }
    }
}

#[test]
fn partial_block_beside_a_window_adds_no_namespace_and_no_doubt() {
    let mut engine = Engine::with_window(2 * LARGE, 0);
    let prompt = prompt(1, 2 * LARGE);
    engine.serve(&prompt);
    engine.send(vec![engine.full(&prompt, SMALL, LARGE, LARGE + SMALL)]);
    assert_eq!(engine.index.internal().namespaces().len(), 1);
    assert!(engine.find(&prompt).doubts.is_empty());
}

/// With decode context parallelism, a hit of a Mamba hybrid can end inside a block.
#[test]
fn partial_block_beside_mamba_states_matches_by_engine_hashes() {
    let mut engine = Engine::with_mamba(0);
    let end = 2 * LARGE + SMALL;
    let prompt = prompt(1, end);
    engine.serve(&prompt);
    engine.send(vec![
        engine.small(&prompt, end),
        engine.full(&prompt, SMALL, end - SMALL, end),
    ]);
    assert_eq!(engine.find_by_engine_hashes(&prompt), end as usize);
    let found = engine.find(&prompt);
    assert_eq!(found.matched_blocks, 2);
    assert!(found.doubts.contains(Doubt::UnplacedBlocks));
}

#[test]
fn explain_names_the_eviction_of_a_large_block() {
    let mut engine = Engine::with_window(2 * LARGE, 1);
    let prompt = prompt(1, 2 * LARGE + 1);
    engine.serve(&prompt);
    let removed = BlockRemoved::new(vec![hash(&prompt, 2 * LARGE)]).with_group(Group(1));
    engine.send(vec![KvEvent::BlockRemoved(removed)]);
    let explained = engine
        .index
        .explain(&Query::tokens(MODEL, &prompt))
        .unwrap();
    let worker = &explained.workers[0];
    assert_eq!(worker.broke_at, Some(1));
    assert!(
        matches!(worker.reason, Reason::Removed { .. }),
        "{worker:?}"
    );
}

#[test]
fn stream_is_marked_if_its_layout_cannot_be_followed() {
    // The window covers one and a half large blocks.
    let uneven = LARGE + SMALL;
    for (window, lookahead, is_marked) in [(uneven, 1, true), (uneven, 0, false), (LARGE, 1, false)]
    {
        let mut engine = Engine::with_window(window, lookahead);
        engine.serve(&prompt(1, 63 * LARGE + 1));
        assert!(!engine.is_mostly_unplaced(), "63 blocks are too few");
        engine.serve(&prompt(2, 2 * LARGE + 1));
        assert_eq!(
            engine.is_mostly_unplaced(),
            is_marked,
            "{window} {lookahead}"
        );

        let stamp = engine.index.stream(&stream("a")).unwrap();
        assert_eq!(stamp.coverage, Coverage::Complete);
        let restored = KvIndex::restore(&engine.index.snapshot(), IndexLimits::default()).unwrap();
        assert_eq!(restored.stream(&stream("a")), Some(stamp));
    }
}

/// Returns an engine that is marked, although none of its blocks is unplaced any more.
fn marked_and_cleared() -> Engine {
    let mut engine = Engine::with_window(LARGE + SMALL, 1);
    engine.serve(&prompt(1, 100 * LARGE + 1));
    engine.send(vec![KvEvent::AllBlocksCleared]);
    engine.send(Vec::new());
    assert!(engine.is_mostly_unplaced());
    engine
}

#[test]
fn mark_of_a_layout_lasts_until_a_restart_or_a_gap() {
    let engine = marked_and_cleared();
    let tiers = engine.index.internal().mostly_unplaced_tiers(&stream("a"));
    assert_eq!(tiers, [Tier::Device]);

    let mut engine = marked_and_cleared();
    engine.next_seq += 1;
    engine.send(Vec::new());
    assert!(!engine.is_mostly_unplaced());

    let mut rig = Rig::new(&[]);
    rig.index = marked_and_cleared().index;
    rig.restart("a", 1);
    assert!(!rig.index.stream(&stream("a")).unwrap().is_mostly_unplaced);
}

#[test]
fn short_prompts_mark_a_mamba_hybrid_only_while_they_are_cached() {
    let mut engine = Engine::with_mamba(0);
    engine.serve(&prompt(1, LARGE + 1));
    let hashes: Vec<_> = (1..=100).map(EngineBlockHash).collect();
    let partial_blocks = BlockStored::new(hashes.clone(), Vec::new(), SMALL).with_group(Group(1));
    engine.send(vec![KvEvent::BlockStored(partial_blocks)]);
    assert!(engine.is_mostly_unplaced());
    let evicted = BlockRemoved::new(hashes).with_group(Group(1));
    engine.send(vec![KvEvent::BlockRemoved(evicted)]);
    assert!(!engine.is_mostly_unplaced());
}

#[test]
fn mark_follows_the_share_in_version_1() {
    let mut rig = Rig::new(&[]);
    rig.index = marked_and_cleared().index;
    let batch = rig.next_batch("a", Vec::new());
    rig.apply_in(Version(1), &batch);
    assert!(!rig.index.stream(&stream("a")).unwrap().is_mostly_unplaced);
}

#[test]
fn missed_events_are_not_blamed_on_the_layout() {
    let mut engine = Engine::with_window(LARGE + SMALL, 1);
    engine.next_seq = 10;
    engine.serve(&prompt(1, 100 * LARGE + 1));
    assert!(!engine.is_mostly_unplaced());
}

#[test]
fn blocks_up_to_the_limit_match() {
    for size in [4160, 12_288, MAX_BLOCK_SIZE] {
        let mut engine = Engine::with_mamba(0);
        let prompt = prompt(1, size);
        engine.send(vec![engine.full(&prompt, size, 0, size)]);
        assert_eq!(engine.find(&prompt).matched_tokens, size as usize);
    }
}

#[test]
fn group_with_refused_blocks_lets_no_other_group_match() {
    let mut engine = Engine::with_mamba(0);
    let size = MAX_BLOCK_SIZE + SMALL;
    let prompt = prompt(1, size);
    engine.send(vec![
        engine.small(&prompt, SMALL),
        engine.full(&prompt, size, 0, size),
    ]);
    let found = engine.find(&prompt);
    assert_eq!(found.matched_tokens, 0);
    assert!(found.stream.has_refused_blocks);

    engine.send(vec![KvEvent::AllBlocksCleared]);
    assert!(!engine.find(&prompt).stream.has_refused_blocks);
}
