//! Partial blocks of Mamba hybrids. A block of full attention has four letters, and the engine
//! hashes each letter.

use std::time::Duration;

use kvindex_core::engine::GroupKind;
use kvindex_core::ids::Group;
use kvindex_core::internal::Version;
use kvindex_core::{BlockStored, Doubt, IndexLimits, KvEvent, KvIndex, Tier};

use super::rig_test::{BLOCK, Request, Rig, vllm};
use super::sample::PARTIAL_TOKENS_PER_SECOND;

const LETTERS: usize = 4;
const KINDS: [GroupKind; 2] = [GroupKind::Full, GroupKind::Mamba];

/// Returns the events of a request that the engine computes from its start. `mamba_letters` is the
/// size of a Mamba block, which decode context parallelism makes smaller than that of attention.
fn events(request: &Request, mamba_letters: usize) -> Vec<KvEvent> {
    let hashes = request.hashes();
    let mut events = Vec::new();
    for ((group, kind), size) in (0..).zip(KINDS).zip([LETTERS, mamba_letters]) {
        let whole = hashes.len() / size * size;
        let ends = hashes[..whole].iter().skip(size - 1).step_by(size);
        let tokens = request.tokens[..whole * BLOCK].to_vec();
        let blocks = BlockStored::new(ends.copied().collect(), tokens, (size * BLOCK) as u32);
        let partial = (whole < hashes.len()).then(|| request.store(hashes.len() - 1..hashes.len()));
        for stored in [blocks.with_carries_extra_keys(true)]
            .into_iter()
            .chain(partial)
        {
            events.push(KvEvent::BlockStored(
                stored.with_group(Group(group)).with_kind(Some(kind)),
            ));
        }
    }
    events
}

/// Returns an engine that has shown its hash unit.
fn warm(mamba_letters: usize) -> Rig {
    let mut rig = Rig::new(vllm("0.36.0"));
    rig.apply(events(&Request::new("?????"), mamba_letters));
    rig
}

fn serve_sampled(rig: &mut Rig, request: &Request, mamba_letters: usize) {
    assert!(rig.sample(request));
    assert_eq!(
        rig.apply(events(request, mamba_letters)),
        0,
        "no prefix was missed"
    );
}

#[test]
fn sampled_prompt_matches_to_its_partial_block() {
    for mamba_letters in [LETTERS, 2] {
        for letters in ["ab", "abc", "abcde", "abcdef", "abcdefghijk"] {
            let mut rig = warm(mamba_letters);
            serve_sampled(&mut rig, &Request::new(letters), mamba_letters);
            let next_turn = Request::new(&format!("{letters}xyzxyz"));
            assert_eq!(
                rig.matched(&next_turn),
                letters.len(),
                "{mamba_letters} {letters}"
            );

            let restored = KvIndex::restore(&rig.index.snapshot(), IndexLimits::default()).unwrap();
            assert_eq!(restored.internal().digest(), rig.index.internal().digest());
            let found = restored.find(&next_turn.query()).unwrap();
            assert_eq!(found.workers[0].matched_tokens, letters.len() * BLOCK);
        }
    }
}

#[test]
fn prompt_with_the_same_ending_does_not_match_a_partial_block() {
    let mut rig = warm(LETTERS);
    let other = Request::new("abcdXfg");
    assert!(rig.sample(&other));
    serve_sampled(&mut rig, &Request::new("abcdefg"), LETTERS);
    assert_eq!(rig.matched(&other), LETTERS);
}

#[test]
fn prompt_that_was_not_sampled_matches_whole_blocks_with_a_doubt() {
    let mut rig = warm(LETTERS);
    let request = Request::new("abcdefg");
    rig.apply(events(&request, LETTERS));
    let found = rig.find(&request, None).unwrap();
    assert_eq!(found.matched_tokens, LETTERS * BLOCK);
    assert!(found.doubts.contains(Doubt::UnplacedBlocks));
}

#[test]
fn removed_partial_block_no_longer_matches() {
    let mut rig = warm(LETTERS);
    let request = Request::new("abcdefg");
    serve_sampled(&mut rig, &request, LETTERS);
    rig.apply([request.removed(6)]);
    assert_eq!(rig.matched(&request), LETTERS);
}

#[test]
fn partial_block_on_the_host_counts_only_at_its_end() {
    let mut rig = warm(LETTERS);
    let [shorter, longer] = ["abcdef", "abcdefg"].map(Request::new);
    serve_sampled(&mut rig, &shorter, LETTERS);
    serve_sampled(&mut rig, &longer, LETTERS);
    let on_host = |request: &Request, blocks, group: u16| {
        let stored = request
            .store(blocks)
            .with_tier(Tier::Host)
            .with_group(Group(group));
        KvEvent::BlockStored(stored.with_kind(Some(KINDS[usize::from(group)])))
    };
    rig.apply([
        on_host(&longer, 4..7, 0),
        on_host(&longer, 6..7, 1),
        on_host(&shorter, 5..6, 1),
    ]);
    rig.apply([shorter.removed(5), longer.removed(6)]);
    assert_eq!([rig.matched(&shorter), rig.matched(&longer)], [LETTERS, 7]);
}

#[test]
fn version_1_gets_no_positions() {
    let mut rig = warm(LETTERS);
    let request = Request::new("abcdefg");
    assert!(rig.sample(&request));
    let (command, _) = rig.prepare(events(&request, LETTERS));
    _ = rig.index.apply(&Version(1).restrict(&command).unwrap());
    assert_eq!(rig.matched(&request), LETTERS);
}

#[test]
fn hybrid_without_partial_blocks_is_not_sampled() {
    let mut rig = Rig::new(vllm("0.36.0"));
    rig.apply(events(&Request::new("abcd"), LETTERS));
    assert!(!rig.sample(&Request::new("abcdefg")));
}

#[tokio::test(start_paused = true)]
async fn hits_are_sampled_up_to_a_million_tokens_a_second() {
    const SECONDS: usize = 2;
    let mut rig = warm(LETTERS);
    let request = Request::new(&"abcd".repeat(500));
    rig.settings.profile = Some(request.profile);
    rig.apply(events(&request, LETTERS));
    let mut sampled = 0;
    for _ in 0..SECONDS * 100 {
        sampled += usize::from(rig.sample(&request));
        tokio::time::advance(Duration::from_millis(10)).await;
    }
    // One second of the budget is saved at the start.
    let budget = (SECONDS + 1) * PARTIAL_TOKENS_PER_SECOND / request.tokens.len();
    assert!(
        (budget - 1..=budget + 1).contains(&sampled),
        "{sampled} of {budget}"
    );
    let counters = rig.recovery.counters();
    let counts =
        [&counters.queued, &counters.hashed, &counters.skipped].map(|it| it.get() as usize);
    assert_eq!(counts, [sampled, sampled, SECONDS * 100 - sampled]);
}
