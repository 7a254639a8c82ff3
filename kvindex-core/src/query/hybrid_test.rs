use std::cell::Cell;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

/// Whether each hash block is held.
type Held = Vec<bool>;

/// An owner: index of its tier, its group, the hash blocks that it holds, and the chunks of its tier.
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

/// Returns the hit, and the number of times that an owner's hash blocks were checked.
fn hit(shapes: &[GroupShape], owned: &[Owned]) -> (Hit, usize) {
    let owners = owned
        .iter()
        .enumerate()
        .map(|(owner_number, (tier, group, _, chunk))| {
            let owner_number = OwnerNumber(owner_number as u32);
            let group = Group(*group as u16);
            StreamOwner {
                number: owner_number,
                tier: &TIERS[*tier],
                group,
                chunk: *chunk,
            }
        });
    let owners: Vec<StreamOwner<'_>> = owners.collect();
    let members = owners
        .iter()
        .filter_map(|owner| GroupMember::of(owner, shapes, HASH_BLOCK_SIZE));
    let members: Vec<GroupMember<'_>> = members.collect();
    let hash_blocks = owned
        .first()
        .map_or(0, |(_, _, hash_blocks, _)| hash_blocks.len());
    let measure = PromptScale {
        hash_block_size: HASH_BLOCK_SIZE,
        prompt_tokens: hash_blocks * HASH_BLOCK_SIZE as usize,
    };
    let needs = Requirements::of(shapes, measure);
    let asked = Cell::new(0);
    let holds = |at: usize| {
        let asked = &asked;
        move |_: usize, members: &[GroupMember<'_>]| {
            asked.set(asked.get() + members.len());
            let held = members
                .iter()
                .filter(|member| owned[member.number.0 as usize].2[at]);
            held.fold(0, |groups, member| groups | member.group)
        }
    };
    let held = HeldByTier::of(
        (0..hash_blocks).map(|at| (at + 1, holds(at))),
        &needs,
        &members,
        Extent::of(&members),
    );
    (held.to_hit(shapes, &needs, 0), asked.get())
}

/// Literal implementation of vLLM's rule: whether a group can continue from a boundary at `hash_blocks`. The last
/// block may be partial.
fn serves(shape: &GroupShape, held: &Held, hash_blocks: usize) -> bool {
    let size = shape.block_size as usize;
    let end = hash_blocks * HASH_BLOCK_SIZE as usize;
    let needed = match shape.required {
        Required::State => return held[hash_blocks - 1],
        Required::All => 0..end,
        Required::Window(tokens) => end.saturating_sub(tokens as usize)..end,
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

/// Like [`hit`], computed hash block by hash block. Returns the length, and the blocks and the prefix of each tier.
fn naive_hit(
    shapes: &[GroupShape],
    owned: &[Owned],
    guess: ChunkGuess,
) -> (usize, Vec<(usize, usize)>) {
    let hash_blocks = owned
        .first()
        .map_or(0, |(_, _, hash_blocks, _)| hash_blocks.len());
    let reported = shapes
        .iter()
        .position(|shape| shape.required == Required::All)
        .unwrap_or(0);
    let has_states = shapes.iter().any(|shape| shape.required == Required::State);
    let sizes = shapes
        .iter()
        .map(|shape| (shape.block_size / HASH_BLOCK_SIZE) as usize);
    let step = if has_states { 1 } else { sizes.fold(1, lcm) };
    let mut groups = vec![vec![false; hash_blocks]; shapes.len()];
    let mut tiers = Vec::new();
    for tier in 0..TIERS.len() {
        let mut any = false;
        let mut here = vec![false; hash_blocks];
        for (_, group, held, chunk) in owned.iter().filter(|(at, ..)| *at == tier) {
            any = true;
            let held = served(held, &shapes[*group], *chunk, guess);
            groups[*group]
                .iter_mut()
                .zip(&held)
                .for_each(|(all, held)| *all |= held);
            if *group == reported {
                here = held;
            }
        }
        let all = |length: &usize| {
            shapes
                .iter()
                .zip(&groups)
                .all(|(shape, held)| serves(shape, held, *length))
        };
        let length = (1..=hash_blocks)
            .rev()
            .filter(|length| length.is_multiple_of(step))
            .find(all)
            .unwrap_or(0);
        if any {
            tiers.push((here, length));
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
    prop_oneof![Just(Required::All), windows, Just(Required::State)]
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

fn stream() -> impl Strategy<Value = (Vec<GroupShape>, Vec<Owned>)> {
    let shapes = vec((need(), 1u32..4), 1..4);
    (shapes, 1usize..30)
        .prop_flat_map(|(shapes, hash_blocks)| {
            let shapes: Vec<GroupShape> = shapes
                .into_iter()
                .enumerate()
                .map(|(i, (need, hashes_per_block))| shape(i, need, hashes_per_block))
                .collect();
            let every =
                (0..TIERS.len()).flat_map(|tier| (0..shapes.len()).map(move |group| (tier, group)));
            let every: Vec<(usize, usize)> = every.collect();
            let owned = every.into_iter().map(move |(tier, group)| {
                let there = prop::bool::weighted(if tier == 0 { 1.0 } else { 0.5 });
                (there, held(hash_blocks), chunk()).prop_map(move |(there, hash_blocks, chunk)| {
                    there.then_some((
                        tier,
                        group,
                        hash_blocks,
                        if tier == 0 { Chunk::Block } else { chunk },
                    ))
                })
            });
            (Just(shapes), owned.collect::<Vec<_>>())
        })
        .prop_map(|(shapes, owned)| (shapes, owned.into_iter().flatten().collect()))
}

proptest! {
    #![proptest_config(kvindex_testkit::cases(1_000, 100_000))]

    #[test]
    fn hits_match_the_block_by_block_model((shapes, owned) in stream()) {
        let (found, _) = hit(&shapes, &owned);
        let tiers: Vec<(usize, usize)> = found.tiers.iter().map(|t| (t.blocks, t.prefix_blocks)).collect();
        prop_assert_eq!((found.length, tiers), naive_hit(&shapes, &owned, ChunkGuess::Cautious));
        prop_assert_eq!(found.by_best_chunks, naive_hit(&shapes, &owned, ChunkGuess::Best).0);
    }
}

fn hit_of(shapes: &[GroupShape], held: &[&str]) -> usize {
    let owned = held
        .iter()
        .enumerate()
        .map(|(group, held)| (0, group, bits(held), Chunk::Block));
    hit(shapes, &owned.collect::<Vec<_>>()).0.length
}

#[test]
fn window_group_needs_only_the_last_blocks() {
    let shapes = [
        shape(0, Required::All, 1),
        shape(1, Required::Window(2 * HASH_BLOCK_SIZE), 1),
    ];
    assert_eq!(hit_of(&shapes, &["111111", "000111"]), 6);
    assert_eq!(hit_of(&shapes, &["111110", "001101"]), 4);
    assert_eq!(
        hit_of(&shapes, &["111111", "100010"]),
        1,
        "the window is shorter at the start"
    );
    assert_eq!(hit_of(&shapes, &["011111", "111111"]), 0);
    assert_eq!(
        hit_of(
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
    assert_eq!(hit_of(&shapes, &["111111", "000100"]), 4);
    assert_eq!(
        hit_of(&shapes, &["111111", "000001"]),
        6,
        "partial states count"
    );
    assert_eq!(hit_of(&shapes, &["110111", "000101"]), 0);
}

#[test]
fn hit_length_is_a_multiple_of_all_block_sizes() {
    let shapes = [
        shape(0, Required::All, 2),
        shape(1, Required::Window(3 * HASH_BLOCK_SIZE), 1),
    ];
    assert_eq!(hit_of(&shapes, &["010101", "000111"]), 6);
    assert_eq!(hit_of(&shapes, &["010100", "011111"]), 4);
    assert_eq!(
        hit_of(
            &[shape(0, Required::All, 2), shape(1, Required::All, 3)],
            &["0101010", "0010010"]
        ),
        6
    );
    assert_eq!(hit_of(&shapes, &["", ""]), 0);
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
    assert_eq!(
        hit(&shapes, &owned).1,
        64 * 1000,
        "windows may match anywhere"
    );
    shapes[7].required = Required::All;
    let (found, asked) = hit(&shapes, &owned);
    assert_eq!((found.length, asked), (0, 64));
}
