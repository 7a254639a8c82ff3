use proptest::collection::vec;
use proptest::prelude::*;

use super::{Hits, Matcher, PromptScale};
use crate::engine::gcd;
use crate::ids::{Group, Tier};
use crate::index::workers::groups::{GroupShape, Required};
use crate::index::workers::layout::{Lanes, LayoutGroup, LayoutWord};
use crate::index::workers::stream::Chunk;
use crate::query::group_reader::{ChunkGuess, HeldSource, PathSegment, ScaledPath};
use crate::query::held_ranges::lcm;
use crate::tree::owner_set::{OwnerNumber, OwnerSet, Word};
use crate::visits;

/// Whether each hash block is held.
type Held = Vec<bool>;

/// An owner: index of its tier, its group, the hash blocks that it holds, and the chunks of its
/// tier.
type Owned = (usize, usize, Held, Chunk);

const TIERS: [Tier; 3] = [Tier::Device, Tier::Host, Tier::Disk];

/// Tokens per hash block.
const HASH_BLOCK_SIZE: u32 = 4;

fn shape(group: usize, required: Required, hashes_per_block: u32) -> GroupShape {
    GroupShape {
        group: Group(group as u16),
        required,
        block_size: hashes_per_block * HASH_BLOCK_SIZE,
        known: true,
        learned: true,
    }
}

fn bits(text: &str) -> Held {
    text.chars().map(|c| c == '1').collect()
}

/// The windows of every second group may be those of a drafter.
fn may_be_drafter(shape: &GroupShape) -> bool {
    matches!(shape.required, Required::Window(_)) && shape.group.0 % 2 == 1
}

/// Returns the bit of a tier of a stream in each word of owners. The first stream has the last
/// bits.
fn owner_bit(stream: usize, tier: usize) -> usize {
    (15 - stream) * 4 + tier
}

fn lane(lanes: Lanes, stream: usize, tier: usize) -> u64 {
    match lanes {
        Lanes::SixteenStreams => 1 << owner_bit(stream, tier),
        Lanes::OneStream => 1 << tier,
    }
}

/// Matches streams with the same groups in one word. Each group has its own word of owners.
fn hits(shapes: &[GroupShape], streams: &[Vec<Owned>], lanes: Lanes, guess: ChunkGuess) -> Hits {
    let hash_blocks = streams[0][0].2.len();
    let mut groups: Vec<LayoutGroup> = shapes
        .iter()
        .map(|shape| LayoutGroup::new(*shape, may_be_drafter(shape)))
        .collect();
    let mut sets = vec![OwnerSet::default(); hash_blocks];
    for (stream, owned) in streams.iter().enumerate() {
        for (tier, group, held, chunk) in owned {
            let number = OwnerNumber((group * 64 + owner_bit(stream, *tier)) as u32);
            groups[*group].add_owner(number, lane(lanes, stream, *tier), *chunk);
            for (set, _) in sets.iter_mut().zip(held).filter(|(_, held)| **held) {
                set.insert(number.word());
            }
        }
    }
    let mut segments: Vec<PathSegment<'_>> = Vec::new();
    let mut end = 0;
    for equal in sets.chunk_by(|one, next| one == next) {
        end += equal.len();
        segments.push((end, Some(&equal[0])));
    }
    let all_streams = Word {
        index: 0,
        bits: u64::MAX,
    };
    let word = LayoutWord::new(all_streams, lanes, HASH_BLOCK_SIZE, groups);
    let paths = [ScaledPath {
        scale: 1,
        segments: &segments,
    }];
    let scale = PromptScale {
        hash_block_size: HASH_BLOCK_SIZE,
        prompt_tokens: hash_blocks * HASH_BLOCK_SIZE as usize,
        is_whole_request: true,
    };
    let matcher = Matcher {
        word: &word,
        selected: u64::MAX,
        source: HeldSource::Paths(&paths),
        scale,
        guess,
    };
    matcher.hits()
}

/// Returns one stream's part of the hits, in the form of [`naive_hit`].
fn group_part(
    hits: &Hits,
    lanes: Lanes,
    stream: usize,
    owned: &[Owned],
) -> (usize, Vec<(usize, usize)>) {
    let length = hits.length(lane(lanes, stream, 3));
    let tiers = (0..TIERS.len())
        .filter(|tier| length > 0 && owned.iter().any(|(at, ..)| at == tier))
        .map(|tier| lane(lanes, stream, tier))
        .map(|lane| (hits.held_on(lane, length), hits.length(lane)));
    (length, tiers.collect())
}

/// Returns the length of one stream's hit, and the number of segments that were read for it.
fn hit(shapes: &[GroupShape], owned: &[Owned], guess: ChunkGuess) -> (usize, u64) {
    let before = visits::total();
    let found = hits(shapes, &[owned.to_vec()], Lanes::OneStream, guess);
    let length = found.length(lane(Lanes::OneStream, 0, 3));
    (length, visits::total() - before)
}

/// Literal implementation of vLLM's rule: whether a group can continue from a boundary at
/// `hash_blocks`. The last block may be partial.
fn serves(shape: &GroupShape, held: &Held, hash_blocks: usize) -> bool {
    let size = shape.block_size as usize;
    let end = hash_blocks * HASH_BLOCK_SIZE as usize;
    let needed = match shape.required {
        Required::State => return held[hash_blocks - 1],
        Required::All => 0..end,
        Required::Window(tokens) => end.saturating_sub(tokens as usize)..end,
        Required::SinceMultiple(tokens) => end - end % tokens as usize..end,
        Required::RequestWindow(tokens) => {
            (held.len() * HASH_BLOCK_SIZE as usize).saturating_sub(tokens as usize)..end
        }
    };
    let block_end = |token: usize| ((token / size + 1) * size).min(end) / HASH_BLOCK_SIZE as usize;
    needed.map(block_end).all(|end| held[end - 1])
}

/// Returns the hash blocks that an owner's engine hashes stand for.
fn served(held: &Held, shape: &GroupShape, chunk: Chunk, guess: ChunkGuess) -> Held {
    let hashes_per_block = (shape.block_size / HASH_BLOCK_SIZE) as usize;
    let ends =
        |blocks: usize| (blocks * hashes_per_block..=held.len()).step_by(blocks * hashes_per_block);
    let named = match chunk {
        _ if shape.required == Required::State => 1,
        Chunk::AllListed(blocks) if guess == ChunkGuess::Cautious && blocks > 1 => {
            let whole = |end: usize| {
                (end - blocks as usize * hashes_per_block..end)
                    .skip(hashes_per_block - 1)
                    .step_by(hashes_per_block)
                    .all(|at| held[at])
            };
            let chunks: Vec<usize> = ends(blocks as usize).filter(|end| whole(*end)).collect();
            let size = blocks as usize * hashes_per_block;
            return held
                .iter()
                .enumerate()
                .map(|(at, held)| *held && chunks.contains(&((at / size + 1) * size)))
                .collect();
        }
        Chunk::LastListed(blocks) => blocks as usize,
        Chunk::Tokens(tokens) => (tokens / shape.block_size) as usize,
        Chunk::Unclear if guess == ChunkGuess::Best => ends(1)
            .filter(|end| held[end - 1])
            .fold(0, |all, end| gcd(all, end / hashes_per_block)),
        _ => 1,
    };
    let mut served = held.clone();
    if named > 1 {
        for end in ends(named).filter(|end| held[end - 1]) {
            (end - named * hashes_per_block..end)
                .skip(hashes_per_block - 1)
                .step_by(hashes_per_block)
                .for_each(|at| served[at] = true);
        }
    }
    served
}

/// Returns the blocks of a group on the device. With Mamba states, a block of full attention also
/// serves the lengths inside it.
fn on_device(shapes: &[GroupShape], group: usize, held: &Held) -> Held {
    let has_states = shapes.iter().any(|shape| shape.required == Required::State);
    if !has_states || shapes[group].required != Required::All {
        return held.clone();
    }
    let size = (shapes[group].block_size / HASH_BLOCK_SIZE) as usize;
    let rest_of_block = |at: usize| &held[at..held.len().min((at / size + 1) * size)];
    (0..held.len())
        .map(|at| rest_of_block(at).contains(&true))
        .collect()
}

/// Returns the hash blocks of the least load from an owner.
fn least_load(shape: &GroupShape, chunk: Chunk, guess: ChunkGuess) -> usize {
    let blocks = match (chunk, guess) {
        _ if shape.required == Required::State => 1,
        (Chunk::LastListed(blocks), _) | (Chunk::AllListed(blocks), ChunkGuess::Cautious) => blocks,
        _ => 1,
    };
    if blocks == 1 {
        return 1;
    }
    (blocks * shape.block_size / HASH_BLOCK_SIZE) as usize
}

/// Returns the longest length that every group serves with these blocks.
fn longest(shapes: &[GroupShape], groups: &[Held], is_allowed: impl Fn(usize) -> bool) -> usize {
    let has_states = shapes.iter().any(|shape| shape.required == Required::State);
    let sizes = shapes
        .iter()
        .map(|shape| (shape.block_size / HASH_BLOCK_SIZE) as usize);
    let step = if has_states { 1 } else { sizes.fold(1, lcm) };
    let is_served = |length: usize| {
        let mut pairs = shapes.iter().zip(groups);
        pairs.all(|(shape, held)| serves(shape, held, length))
    };
    (1..=groups[0].len())
        .rev()
        .find(|length| length.is_multiple_of(step) && is_allowed(*length) && is_served(*length))
        .unwrap_or(0)
}

fn add(all: &mut Held, held: &Held) {
    all.iter_mut()
        .zip(held)
        .for_each(|(all, held)| *all |= held);
}

/// Returns the length of a hit if a block counts on any tier, and possible drafters need nothing.
fn hit_without_drafters(shapes: &[GroupShape], owned: &[Owned]) -> usize {
    let hash_blocks = owned[0].2.len();
    let nothing_needed = |shape| vec![may_be_drafter(shape); hash_blocks];
    let mut groups: Vec<Held> = shapes.iter().map(nothing_needed).collect();
    for (tier, group, held, chunk) in owned {
        let held = match tier {
            0 => on_device(shapes, *group, held),
            _ => served(held, &shapes[*group], *chunk, ChunkGuess::Cautious),
        };
        add(&mut groups[*group], &held);
    }
    longest(shapes, &groups, |_| true)
}

/// Matches one stream, hash block by hash block. Returns the length, and the blocks and the prefix
/// of each tier.
fn naive_hit(
    shapes: &[GroupShape],
    owned: &[Owned],
    guess: ChunkGuess,
) -> (usize, Vec<(usize, usize)>) {
    let hash_blocks = owned[0].2.len();
    let reported = shapes
        .iter()
        .position(|shape| shape.required == Required::All)
        .unwrap_or(0);
    let device_blocks: Vec<Held> = (0..shapes.len())
        .map(|group| on_device(shapes, group, &owned[group].2))
        .collect();
    let device_hit = longest(shapes, &device_blocks, |_| true);
    let mut tiers = vec![(owned[reported].2.clone(), device_hit)];

    // A load needs chunked attention as if it were a window.
    let loaded_shape = |shape: &GroupShape| match shape.required {
        Required::SinceMultiple(tokens) => GroupShape {
            required: Required::Window(tokens),
            ..*shape
        },
        _ => *shape,
    };
    let loaded_shapes: Vec<GroupShape> = shapes.iter().map(loaded_shape).collect();
    let computed: Held = (0..hash_blocks).map(|at| at < device_hit).collect();
    let (loaded_shapes, mut groups) = if shapes.len() == 1 {
        (shapes.to_vec(), device_blocks)
    } else {
        (loaded_shapes, vec![computed; shapes.len()])
    };
    let mut least = 1;
    for tier in 1..TIERS.len() {
        let mut here = vec![false; hash_blocks];
        let owners: Vec<&Owned> = owned.iter().filter(|(at, ..)| *at == tier).collect();
        for (_, group, held, chunk) in &owners {
            let held = served(held, &shapes[*group], *chunk, guess);
            add(&mut groups[*group], &held);
            least = least.max(least_load(&shapes[*group], *chunk, guess));
            if *group == reported {
                here = held;
            }
        }
        let loaded = longest(&loaded_shapes, &groups, |length| {
            length >= device_hit + least
        });
        if !owners.is_empty() {
            tiers.push((here, loaded.max(device_hit)));
        }
    }
    let length = tiers.last().map_or(0, |(_, length)| *length);
    let hashes_per_block = (shapes[reported].block_size / HASH_BLOCK_SIZE) as usize;
    let counts = tiers.iter().map(|(here, prefix)| {
        let blocks = here[..length]
            .iter()
            .skip(hashes_per_block - 1)
            .step_by(hashes_per_block)
            .filter(|held| **held)
            .count();
        (blocks * hashes_per_block, *prefix)
    });
    (
        length,
        if length == 0 {
            Vec::new()
        } else {
            counts.collect()
        },
    )
}

fn need() -> impl Strategy<Value = Required> {
    let tokens = 1u32..24;
    let windows = (any::<bool>(), tokens).prop_map(|(request, tokens)| {
        if request {
            Required::RequestWindow(tokens)
        } else {
            Required::Window(tokens)
        }
    });
    // A chunk of attention has whole blocks of every size.
    let chunked = Required::SinceMultiple(6 * HASH_BLOCK_SIZE);
    prop_oneof![
        Just(Required::All),
        windows,
        Just(Required::State),
        Just(chunked)
    ]
}

fn chunk() -> impl Strategy<Value = Chunk> {
    let blocks = 1u32..4;
    prop_oneof![
        Just(Chunk::Block),
        blocks.clone().prop_map(Chunk::AllListed),
        blocks.prop_map(Chunk::LastListed),
        Just(Chunk::Unclear),
    ]
}

/// Most hash blocks are held, so that matches are likely.
fn held(hash_blocks: usize) -> impl Strategy<Value = Held> {
    vec(prop::bool::weighted(0.85), hash_blocks)
}

fn shapes() -> impl Strategy<Value = Vec<GroupShape>> {
    // Groups of real models often need the same, so some are repeated.
    let kinds = vec((need(), 1u32..4, prop::bool::weighted(0.2)), 1..4);
    kinds.prop_map(|kinds| {
        let mut shapes = Vec::new();
        for (need, hashes_per_block, is_repeated) in kinds {
            for _ in 0..=usize::from(is_repeated) {
                shapes.push(shape(shapes.len(), need, hashes_per_block));
            }
        }
        shapes
    })
}

/// Returns the owners of a stream. Every group has one on the device.
fn owners(groups: usize, hash_blocks: usize) -> impl Strategy<Value = Vec<Owned>> {
    let every = (0..TIERS.len()).flat_map(|tier| (0..groups).map(move |group| (tier, group)));
    let owned = every.map(|(tier, group)| {
        (any::<bool>(), held(hash_blocks), chunk()).prop_map(move |(there, held, chunk)| {
            let chunk = if tier == 0 { Chunk::Block } else { chunk };
            (there || tier == 0).then_some((tier, group, held, chunk))
        })
    });
    let owned: Vec<_> = owned.collect();
    owned.prop_map(|owned| owned.into_iter().flatten().collect::<Vec<Owned>>())
}

/// Returns groups, and this many streams that have them.
fn fleet(streams: usize) -> impl Strategy<Value = (Vec<GroupShape>, Vec<Vec<Owned>>)> {
    (shapes(), 1usize..30).prop_flat_map(move |(shapes, hash_blocks)| {
        let streams = vec(owners(shapes.len(), hash_blocks), streams);
        (Just(shapes), streams)
    })
}

/// Checks the hits of streams that are matched together against the model, stream by stream.
fn compare(shapes: &[GroupShape], streams: &[Vec<Owned>], lanes: Lanes) {
    let found = hits(shapes, streams, lanes, ChunkGuess::Cautious);
    for (stream, owned) in streams.iter().enumerate() {
        let expected = naive_hit(shapes, owned, ChunkGuess::Cautious);
        assert_eq!(
            group_part(&found, lanes, stream, owned),
            expected,
            "stream {stream}"
        );

        let is_cut =
            shapes.iter().any(may_be_drafter) && hit_without_drafters(shapes, owned) > expected.0;
        let cut = found.cut_by_drafters & lane(lanes, stream, 3);
        assert_eq!(cut != 0, is_cut, "drafters of stream {stream}");
    }
}

proptest! {
    #![proptest_config(kvindex_testkit::cases(1_000, 100_000))]

    #[test]
    fn hits_match_the_block_by_block_model((shapes, streams) in fleet(1)) {
        compare(&shapes, &streams, Lanes::OneStream);
        let (by_best_chunks, _) = hit(&shapes, &streams[0], ChunkGuess::Best);
        prop_assert_eq!(by_best_chunks, naive_hit(&shapes, &streams[0], ChunkGuess::Best).0);
    }
}

proptest! {
    #![proptest_config(kvindex_testkit::cases(300, 30_000))]

    #[test]
    fn sixteen_streams_match_the_same_model_together((shapes, streams) in fleet(16)) {
        compare(&shapes, &streams, Lanes::SixteenStreams);
    }
}

fn hit_length(shapes: &[GroupShape], held: &[&str]) -> usize {
    let owned = held
        .iter()
        .enumerate()
        .map(|(group, held)| (0, group, bits(held), Chunk::Block));
    hit(shapes, &owned.collect::<Vec<_>>(), ChunkGuess::Cautious).0
}

#[test]
fn window_group_needs_only_the_last_blocks() {
    let shapes = [
        shape(0, Required::All, 1),
        shape(1, Required::Window(2 * HASH_BLOCK_SIZE), 1),
    ];
    assert_eq!(hit_length(&shapes, &["111111", "000111"]), 6);
    assert_eq!(hit_length(&shapes, &["111110", "001101"]), 4);
    assert_eq!(
        hit_length(&shapes, &["111111", "100010"]),
        1,
        "the window is shorter at the start"
    );
    assert_eq!(hit_length(&shapes, &["011111", "111111"]), 0);
    assert_eq!(
        hit_length(
            &[shape(0, Required::Window(2 * HASH_BLOCK_SIZE), 1)],
            &["000011"]
        ),
        6,
        "no group needs the gap"
    );
}

#[test]
fn state_group_needs_only_the_boundary() {
    let shapes = [shape(0, Required::All, 1), shape(1, Required::State, 4)];
    assert_eq!(hit_length(&shapes, &["111111", "000100"]), 4);
    assert_eq!(
        hit_length(&shapes, &["111111", "000001"]),
        6,
        "partial states count"
    );
    assert_eq!(hit_length(&shapes, &["110111", "000101"]), 0);
}

#[test]
fn hit_length_is_a_multiple_of_all_block_sizes() {
    let shapes = [
        shape(0, Required::All, 2),
        shape(1, Required::Window(3 * HASH_BLOCK_SIZE), 1),
    ];
    assert_eq!(hit_length(&shapes, &["010101", "000111"]), 6);
    assert_eq!(hit_length(&shapes, &["010100", "011111"]), 4);
    assert_eq!(
        hit_length(
            &[shape(0, Required::All, 2), shape(1, Required::All, 3)],
            &["0101010", "0010010"]
        ),
        6
    );
    assert_eq!(hit_length(&shapes, &["", ""]), 0);
}

#[test]
fn search_stops_at_a_missing_required_block() {
    let group = |group: usize| {
        (
            0,
            group,
            if group == 7 {
                bits(&"01".repeat(500))
            } else {
                vec![true; 1000]
            },
            Chunk::Block,
        )
    };
    let owned: Vec<Owned> = (0..64).map(group).collect();
    let mut shapes: Vec<GroupShape> = (0..64)
        .map(|group| {
            shape(
                group,
                Required::Window((group as u32 + 1) * HASH_BLOCK_SIZE),
                1,
            )
        })
        .collect();
    // Reads are counted only with debug assertions.
    let per_segment = u64::from(cfg!(debug_assertions));
    // The 32 even groups are read first, then the possible drafters 1, 3, 5 and 7. Group 7 serves
    // no length.
    assert_eq!(
        hit(&shapes, &owned, ChunkGuess::Cautious),
        (0, (32 + 4) * 1000 * per_segment),
        "windows may match anywhere, so each of these groups reads all segments"
    );
    shapes[7].required = Required::All;
    assert_eq!(hit(&shapes, &owned, ChunkGuess::Cautious), (0, per_segment));
}
