use std::cell::Cell;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

/// Whether each unit is held.
type Units = Vec<bool>;

/// An owner: index of its tier, its group, the units that it holds, and the chunks of its tier.
type Owned = (usize, usize, Units, Chunk);

const TIERS: [Tier; 3] = [Tier::Device, Tier::Host, Tier::Disk];

/// Tokens per unit.
const UNIT: u32 = 4;

fn shape(group: usize, need: Need, stride: u32) -> GroupShape {
    GroupShape { group: Group(group as u16), need, block_size: stride * UNIT, known: true, learned: true }
}

fn bits(text: &str) -> Units {
    text.chars().map(|c| c == '1').collect()
}

/// Returns the hit, and the number of times that an owner's units were checked.
fn hit(shapes: &[GroupShape], owned: &[Owned]) -> (Hit, usize) {
    let owners = owned.iter().enumerate().map(|(slot, (tier, group, _, chunk))| {
        let (slot, group) = (OwnerSlot(slot as u32), Group(*group as u16));
        StreamOwner { slot, tier: &TIERS[*tier], group, chunk: *chunk }
    });
    let owners: Vec<StreamOwner<'_>> = owners.collect();
    let members = owners.iter().filter_map(|owner| GroupMember::of(owner, shapes, UNIT));
    let members: Vec<GroupMember<'_>> = members.collect();
    let units = owned.first().map_or(0, |(_, _, units, _)| units.len());
    let measure = PromptScale { unit: UNIT, prompt_tokens: units * UNIT as usize };
    let (needs, asked) = (GroupNeeds::of(shapes, measure), Cell::new(0));
    let holds = |unit: usize| {
        let asked = &asked;
        move |_: usize, members: &[GroupMember<'_>]| {
            asked.set(asked.get() + members.len());
            let held = members.iter().filter(|member| owned[member.slot.index()].2[unit]);
            held.fold(0, |groups, member| groups | member.group)
        }
    };
    let to_the_end = members.iter().any(|member| member.chunk.is_listed_at_end());
    let held = HeldUnits::of((0..units).map(|unit| (unit + 1, holds(unit))), &needs, &members, to_the_end);
    (held.to_hit(shapes, &needs, 0), asked.get())
}

/// Literal implementation of vLLM's rule: whether a group can continue from a boundary after `units` units. The last
/// block may be partial.
fn serves(shape: &GroupShape, held: &Units, units: usize) -> bool {
    let (size, end) = (shape.block_size as usize, units * UNIT as usize);
    let needed = match shape.need {
        Need::State => return held[units - 1],
        Need::All => 0..end,
        Need::Window(tokens) => end.saturating_sub(tokens as usize)..end,
        Need::RequestWindow(tokens) => (held.len() * UNIT as usize).saturating_sub(tokens as usize)..end,
    };
    let block_end = |token: usize| ((token / size + 1) * size).min(end) / UNIT as usize;
    needed.map(block_end).all(|end| held[end - 1])
}

/// Returns the units that an owner's engine hashes stand for.
fn served(held: &Units, shape: &GroupShape, chunk: Chunk, at_best: bool) -> Units {
    let stride = (shape.block_size / UNIT) as usize;
    let ends = |blocks: usize| (blocks * stride..=held.len()).step_by(blocks * stride);
    let named = match chunk {
        _ if shape.need == Need::State => 1,
        Chunk::AllListed(blocks) if !at_best && blocks > 1 => {
            let whole = |end: usize| {
                (end - blocks as usize * stride..end).skip(stride - 1).step_by(stride).all(|unit| held[unit])
            };
            let chunks: Vec<usize> = ends(blocks as usize).filter(|end| whole(*end)).collect();
            let size = blocks as usize * stride;
            return held
                .iter()
                .enumerate()
                .map(|(unit, held)| *held && chunks.contains(&((unit / size + 1) * size)))
                .collect();
        }
        Chunk::LastListed(blocks) => blocks as usize,
        Chunk::Tokens(tokens) => (tokens / shape.block_size) as usize,
        Chunk::Unclear if at_best => {
            ends(1).filter(|end| held[end - 1]).fold(0, |all, end| gcd(all, end / stride))
        }
        _ => 1,
    };
    let mut served = held.clone();
    if named > 1 {
        for end in ends(named).filter(|end| held[end - 1]) {
            (end - named * stride..end).skip(stride - 1).step_by(stride).for_each(|unit| served[unit] = true);
        }
    }
    served
}

/// Like [`hit`], computed unit by unit. Returns the length, and the blocks and the prefix of each tier.
fn naive_hit(shapes: &[GroupShape], owned: &[Owned], at_best: bool) -> (usize, Vec<(usize, usize)>) {
    let units = owned.first().map_or(0, |(_, _, units, _)| units.len());
    let reported = shapes.iter().position(|shape| shape.need == Need::All).unwrap_or(0);
    let has_states = shapes.iter().any(|shape| shape.need == Need::State);
    let strides = shapes.iter().map(|shape| (shape.block_size / UNIT) as usize);
    let step = if has_states { 1 } else { strides.fold(1, lcm) };
    let mut groups = vec![vec![false; units]; shapes.len()];
    let mut tiers = Vec::new();
    for tier in 0..TIERS.len() {
        let (mut any, mut here) = (false, vec![false; units]);
        for (_, group, held, chunk) in owned.iter().filter(|(at, ..)| *at == tier) {
            any = true;
            let held = served(held, &shapes[*group], *chunk, at_best);
            groups[*group].iter_mut().zip(&held).for_each(|(all, held)| *all |= held);
            if *group == reported {
                here = held;
            }
        }
        let all =
            |length: &usize| shapes.iter().zip(&groups).all(|(shape, held)| serves(shape, held, *length));
        let length = (1..=units).rev().filter(|length| length.is_multiple_of(step)).find(all).unwrap_or(0);
        if any {
            tiers.push((here, length));
        }
    }
    let length = tiers.last().map_or(0, |(_, length)| *length);
    let stride = (shapes[reported].block_size / UNIT) as usize;
    let counts = tiers.iter().map(|(here, prefix)| {
        let blocks = here[..length].iter().skip(stride - 1).step_by(stride).filter(|held| **held).count();
        (blocks * stride, *prefix)
    });
    (length, if length == 0 { Vec::new() } else { counts.collect() })
}

fn need() -> impl Strategy<Value = Need> {
    let tokens = 1u32..24;
    let windows = (any::<bool>(), tokens).prop_map(|(request, tokens)| {
        if request { Need::RequestWindow(tokens) } else { Need::Window(tokens) }
    });
    prop_oneof![Just(Need::All), windows, Just(Need::State)]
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

/// Most units are held, so that matches are likely.
fn held(units: usize) -> impl Strategy<Value = Units> {
    vec(prop::bool::weighted(0.85), units)
}

fn stream() -> impl Strategy<Value = (Vec<GroupShape>, Vec<Owned>)> {
    let shapes = vec((need(), 1u32..4), 1..4);
    (shapes, 1usize..30)
        .prop_flat_map(|(shapes, units)| {
            let shapes: Vec<GroupShape> =
                shapes.into_iter().enumerate().map(|(i, (need, stride))| shape(i, need, stride)).collect();
            let every = (0..TIERS.len()).flat_map(|tier| (0..shapes.len()).map(move |group| (tier, group)));
            let every: Vec<(usize, usize)> = every.collect();
            let owned = every.into_iter().map(move |(tier, group)| {
                let there = prop::bool::weighted(if tier == 0 { 1.0 } else { 0.5 });
                (there, held(units), chunk()).prop_map(move |(there, units, chunk)| {
                    there.then_some((tier, group, units, if tier == 0 { Chunk::Block } else { chunk }))
                })
            });
            (Just(shapes), owned.collect::<Vec<_>>())
        })
        .prop_map(|(shapes, owned)| (shapes, owned.into_iter().flatten().collect()))
}

proptest! {
    #![proptest_config(kvindex_tiers::cases(1_000, 100_000))]

    #[test]
    fn hits_match_the_unit_by_unit_model((shapes, owned) in stream()) {
        let (found, _) = hit(&shapes, &owned);
        let tiers: Vec<(usize, usize)> = found.tiers.iter().map(|t| (t.blocks, t.prefix_blocks)).collect();
        prop_assert_eq!((found.length, tiers), naive_hit(&shapes, &owned, false));
        prop_assert_eq!(found.by_best_chunks, naive_hit(&shapes, &owned, true).0);
    }
}

fn hit_of(shapes: &[GroupShape], held: &[&str]) -> usize {
    let owned = held.iter().enumerate().map(|(group, held)| (0, group, bits(held), Chunk::Block));
    hit(shapes, &owned.collect::<Vec<_>>()).0.length
}

#[test]
fn window_group_needs_only_the_last_blocks() {
    let shapes = [shape(0, Need::All, 1), shape(1, Need::Window(2 * UNIT), 1)];
    assert_eq!(hit_of(&shapes, &["111111", "000111"]), 6);
    assert_eq!(hit_of(&shapes, &["111110", "001101"]), 4);
    assert_eq!(hit_of(&shapes, &["111111", "100010"]), 1, "the window is shorter at the start");
    assert_eq!(hit_of(&shapes, &["011111", "111111"]), 0);
    assert_eq!(hit_of(&[shape(0, Need::Window(2 * UNIT), 1)], &["000011"]), 6, "no group needs the gap");
}

#[test]
fn state_group_needs_only_the_boundary() {
    let shapes = [shape(0, Need::All, 1), shape(1, Need::State, 4)];
    assert_eq!(hit_of(&shapes, &["111111", "000100"]), 4);
    assert_eq!(hit_of(&shapes, &["111111", "000001"]), 6, "partial states count");
    assert_eq!(hit_of(&shapes, &["110111", "000101"]), 0);
}

#[test]
fn hit_length_is_a_multiple_of_all_block_sizes() {
    let shapes = [shape(0, Need::All, 2), shape(1, Need::Window(3 * UNIT), 1)];
    assert_eq!(hit_of(&shapes, &["010101", "000111"]), 6);
    assert_eq!(hit_of(&shapes, &["010100", "011111"]), 4);
    assert_eq!(hit_of(&[shape(0, Need::All, 2), shape(1, Need::All, 3)], &["0101010", "0010010"]), 6);
    assert_eq!(hit_of(&shapes, &["", ""]), 0);
}

#[test]
fn search_stops_at_a_missing_required_block() {
    let group = |group: usize| {
        (0, group, if group == 7 { bits(&"01".repeat(500)) } else { vec![true; 1000] }, Chunk::Block)
    };
    let owned: Vec<Owned> = (0..64).map(group).collect();
    let mut shapes: Vec<GroupShape> =
        (0..64).map(|group| shape(group, Need::Window((group as u32 + 1) * UNIT), 1)).collect();
    assert_eq!(hit(&shapes, &owned).1, 64 * 1000, "windows may match anywhere");
    shapes[7].need = Need::All;
    let (found, asked) = hit(&shapes, &owned);
    assert_eq!((found.length, asked), (0, 64));
}
