//! The hit of a stream: the longest prefix that all its KV-cache groups can serve, by the rule of vLLM's KV cache
//! coordinator. Full attention needs every block, a sliding window the blocks in the window, a Mamba group the state at
//! the end. A block counts on whichever tier it is held.
//!
//! Lengths are measured in units, a common divisor of the block sizes. A block counts as held at its last unit, so
//! groups, tiers and chunks with different block sizes can be compared by position.
//!
//! Engines choose how many groups they announce, and every query of the model pays for them. To bound the cost, the
//! search stops at the first block missing from a group that needs every block, and groups are compared as bits of one
//! word.

use smallvec::SmallVec;
use std::borrow::Cow;
use std::ops::Range;

use super::matches::TierMatch;
use super::path::{PathStretch, owners_of_blocks, segments};
use super::spans::Spans;
use crate::engine::gcd;
use crate::hash::EngineBlockHash;
use crate::ids::{Group, Tier};
use crate::index::{GroupShape, IndexReader, Need, OwnerSet, OwnerSlot};
use crate::limits::MAX_OWNERS_PER_STREAM;

/// Groups are bits of a word. A group without an owner serves nothing, so the limit on owners also limits the groups.
const _: () = assert!(MAX_OWNERS_PER_STREAM <= u64::BITS as usize);

/// Source of the information which units are held.
#[derive(Clone, Copy)]
pub(crate) enum UnitSource<'a> {
    /// Walks through namespaces, which may have different block sizes.
    Walks(&'a [ScaledPath<'a>]),
    /// Engine hashes, and the path along those that several engines share.
    Engine(&'a [EngineBlockHash], &'a [PathStretch]),
}

/// A walk, with the number of units per block.
pub(crate) type ScaledPath<'a> = (usize, &'a [PathStretch]);

/// How a prompt is measured.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PromptScale {
    /// Tokens per unit.
    pub(crate) unit: u32,
    pub(crate) prompt_tokens: usize,
}

/// An owner of the stream.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StreamOwner<'a> {
    pub(crate) slot: OwnerSlot,
    pub(crate) tier: &'a Tier,
    pub(crate) group: Group,
    pub(crate) chunk: Chunk,
}

/// How the tier of an owner groups blocks: a chunk is stored and loaded as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Chunk {
    /// Single blocks.
    Block,
    /// This many blocks, each listed by its own engine hash.
    AllListed(u32),
    /// This many blocks, listed by the engine hash of the last one.
    LastListed(u32),
    /// This many tokens, listed by the engine hash at their end.
    Tokens(u32),
    /// One or several blocks, listed by the engine hash of the last one. The events do not show how many.
    Unclear,
}

impl Chunk {
    /// Returns true if a block may be held although its own engine hash is not listed. `block_size` is in tokens.
    pub(crate) fn is_listed_at_end(self, block_size: u32) -> bool {
        match self {
            Self::Block | Self::AllListed(_) => false,
            Self::LastListed(blocks) => blocks > 1,
            Self::Tokens(tokens) => tokens > block_size,
            Self::Unclear => true,
        }
    }
}

/// The part of a prompt that a stream can serve. Lengths are in units.
#[derive(Debug, Default)]
pub(crate) struct Hit {
    pub(crate) length: usize,
    /// The part of the hit on each tier, fastest first; empty if the length is 0.
    pub(crate) tiers: SmallVec<[TierMatch; 1]>,
    /// Length if chunks of unknown size had the size that serves most.
    pub(crate) by_best_chunks: usize,
    /// Length if the groups that may belong to a speculative drafter needed nothing.
    pub(crate) without_drafters: usize,
}

impl Hit {
    /// Returns the hit of a stream with a single owner, whose group needs every block.
    #[inline]
    pub(crate) fn single_owner(tier: &Tier, length: usize) -> Self {
        let tiers = [TierMatch { tier: tier.clone(), blocks: length, prefix_blocks: length }].into();
        Self { length, tiers, by_best_chunks: length, without_drafters: length }
    }
}

/// Returns the longest hit. `shapes` are sorted by group, `owners` by tier. `drafters` is the bit set of groups that
/// may belong to a speculative drafter.
pub(crate) fn longest_hit(
    reader: &IndexReader<'_>,
    units: UnitSource<'_>,
    scale: PromptScale,
    (shapes, drafters): (&[GroupShape], u64),
    owners: &[StreamOwner<'_>],
) -> Hit {
    if shapes.is_empty() || shapes.len() > u64::BITS as usize {
        return Hit::default();
    }
    let members: Vec<GroupMember<'_>> =
        owners.iter().filter_map(|owner| GroupMember::of(owner, shapes, scale.unit)).collect();
    let needs = GroupNeeds::of(shapes, scale);
    let present = members.iter().fold(0, |groups, member| groups | member.group);
    if needs.always_needed() & !(present | drafters) != 0 {
        return Hit::default();
    }
    units.held(reader, &needs, &members).to_hit(shapes, &needs, drafters)
}

/// Returns a group that cannot serve the first boundary after `matched`; preferably one that needs every block.
pub(crate) fn first_lacking(
    reader: &IndexReader<'_>,
    units: UnitSource<'_>,
    scale: PromptScale,
    shapes: &[GroupShape],
    owners: &[StreamOwner<'_>],
    matched: usize,
) -> Option<GroupShape> {
    if shapes.len() > u64::BITS as usize {
        return None;
    }
    let needs = GroupNeeds::of(shapes, scale);
    let next = (matched / needs.step).checked_add(1)?.checked_mul(needs.step);
    let next = next.filter(|next| *next <= needs.units)?;
    let members: Vec<GroupMember<'_>> =
        owners.iter().filter_map(|owner| GroupMember::of(owner, shapes, scale.unit)).collect();
    let held = units.held(reader, &needs, &members);
    let lacking = needs.lacking(&held.across_tiers(true), next);
    let lacks = (0..).zip(shapes).filter(|(group, _)| lacking >> group & 1 == 1).map(|(_, shape)| *shape);
    lacks.min_by_key(|shape| (shape.need != Need::All, shape.group))
}

impl UnitSource<'_> {
    fn held<'m>(
        self,
        reader: &IndexReader<'_>,
        needs: &GroupNeeds,
        members: &'m [GroupMember<'m>],
    ) -> HeldUnits<'m> {
        // A chunk is listed at its end, and another walk may contain a block that is missing in this one.
        let listed_at_end = members.iter().any(|member| member.chunk.is_listed_at_end());
        match self {
            Self::Walks(walks) => {
                let tiers = members.chunk_by(|one, next| one.tier == next.tier);
                let tiers: Vec<GroupsOfOwners> = tiers.map(GroupsOfOwners::of).collect();
                let to_the_end = listed_at_end || walks.len() > 1;
                let held = walks.iter().map(|(size, path)| {
                    let parts = in_units(segments(reader, path), *size).map(|(end, owners)| {
                        let tiers = &tiers;
                        (end, move |tier: usize, _: &[GroupMember<'_>]| {
                            owners.map_or(0, |owners| tiers[tier].of_set(owners))
                        })
                    });
                    HeldUnits::of(parts, needs, members, to_the_end)
                });
                held.reduce(HeldUnits::add).unwrap_or_else(|| HeldUnits::empty(members))
            }
            Self::Engine(hashes, path) => {
                let held_blocks = reader.held_blocks();
                let shares = |member: &GroupMember<'_>| held_blocks.shares_all_hashes(member.slot);
                let tiers = members.chunk_by(|one, next| one.tier == next.tier).map(|members| {
                    let (sharing, others): (Vec<&GroupMember<'_>>, Vec<_>) =
                        members.iter().partition(|m| shares(m));
                    (GroupsOfOwners::of(sharing), others)
                });
                let tiers: Vec<(GroupsOfOwners, Vec<&GroupMember<'_>>)> = tiers.collect();
                let owners = owners_of_blocks(reader, path).chain(std::iter::repeat(None));
                let parts = (1..).zip(hashes).zip(owners).map(|((end, hash), owners)| {
                    let tiers = &tiers;
                    (end, move |tier: usize, _: &[GroupMember<'_>]| {
                        let (sharing, others) = &tiers[tier];
                        let sharing = owners.map_or(0, |owners| sharing.of_set(owners));
                        let others =
                            others.iter().filter(|other| held_blocks.position(other.slot, *hash).is_some());
                        others.fold(sharing, |groups, other| groups | other.group)
                    })
                });
                HeldUnits::of(parts, needs, members, listed_at_end)
            }
        }
    }
}

/// Converts the segments of a walk from blocks to units. A block of several units is held at its last one.
fn in_units<'a>(
    segments: impl Iterator<Item = (usize, Option<&'a OwnerSet>)>,
    size: usize,
) -> impl Iterator<Item = (usize, Option<&'a OwnerSet>)> {
    let mut start = 0;
    segments.flat_map(move |(end, owners)| {
        let blocks = std::mem::replace(&mut start, end)..end;
        let whole = (size == 1 || owners.is_none()).then_some((end * size, owners));
        let single = if whole.is_some() { 0..0 } else { blocks };
        let ends =
            single.flat_map(move |block| [((block + 1) * size - 1, None), ((block + 1) * size, owners)]);
        whole.into_iter().chain(ends)
    })
}

/// Maps a set of owners to the groups that they belong to on one tier, with one table lookup per four owners.
struct GroupsOfOwners(Vec<FourOwners>);

struct FourOwners {
    word: usize,
    shift: u32,
    /// Groups for each subset of the four owners.
    groups: [u64; 16],
}

impl GroupsOfOwners {
    fn of<'m>(members: impl IntoIterator<Item = &'m GroupMember<'m>>) -> Self {
        let mut all: Vec<FourOwners> = Vec::new();
        for member in members {
            let (word, shift) = (member.slot.index() / 64, member.slot.0 % 64 / 4 * 4);
            let known = all.iter().rposition(|four| (four.word, four.shift) == (word, shift));
            let at = known.unwrap_or_else(|| {
                all.push(FourOwners { word, shift, groups: [0; 16] });
                all.len() - 1
            });
            all[at].groups[1 << (member.slot.0 % 4)] = member.group;
        }
        for four in &mut all {
            for set in 1..four.groups.len() {
                // Combine the subset without its lowest member and that member.
                four.groups[set] = four.groups[set & (set - 1)] | four.groups[set & set.wrapping_neg()];
            }
        }
        Self(all)
    }

    fn of_set(&self, owners: &OwnerSet) -> u64 {
        let groups = |four: &FourOwners| four.groups[(owners.word(four.word) >> four.shift & 15) as usize];
        self.0.iter().fold(0, |all, four| all | groups(four))
    }
}

/// An owner with the needs of its group. Sizes are in units.
#[derive(Debug, Clone, Copy)]
struct GroupMember<'a> {
    slot: OwnerSlot,
    tier: &'a Tier,
    /// Bit of its group.
    group: u64,
    /// Units per block.
    stride: usize,
    chunk: UnitChunk,
}

/// [`Chunk`] in units.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum UnitChunk {
    Single,
    /// A chunk of this many units is usable only if all its blocks are held.
    AllListed(usize),
    /// The engine hash of a block stands for this many units up to the end of the block.
    LastListed(usize),
    Unclear,
}

impl UnitChunk {
    fn is_listed_at_end(self) -> bool {
        matches!(self, Self::LastListed(_) | Self::Unclear)
    }
}

impl<'a> GroupMember<'a> {
    /// Returns `None` if the owner's group is not in `shapes`.
    fn of(owner: &StreamOwner<'a>, shapes: &[GroupShape], unit: u32) -> Option<Self> {
        let at = shapes.binary_search_by_key(&owner.group, |shape| shape.group).ok()?;
        let stride = shapes[at].stride(unit);
        let chunk = match owner.chunk {
            // Mamba states are not stored in chunks.
            _ if shapes[at].need == Need::State => UnitChunk::Single,
            Chunk::AllListed(blocks) if blocks > 1 => UnitChunk::AllListed(blocks as usize * stride),
            Chunk::LastListed(blocks) if blocks > 1 => UnitChunk::LastListed(blocks as usize * stride),
            Chunk::Tokens(tokens) if (tokens / unit) as usize > stride => {
                UnitChunk::LastListed((tokens / unit) as usize)
            }
            Chunk::Unclear => UnitChunk::Unclear,
            _ => UnitChunk::Single,
        };
        Some(Self { slot: owner.slot, tier: owner.tier, group: 1 << at, stride, chunk })
    }
}

impl GroupShape {
    /// Returns the number of units per block.
    fn stride(&self, unit: u32) -> usize {
        self.block_size.checked_div(unit).unwrap_or(1).max(1) as usize
    }
}

/// The combined needs of a stream's groups.
#[derive(Debug)]
struct GroupNeeds {
    /// Number of whole units in the prompt.
    units: usize,
    /// Units between boundaries at which a match may end: a common multiple of all block sizes. 1 for models with
    /// states, because vLLM then also ends matches at partial blocks.
    step: usize,
    /// Needs by block size. States count as blocks of one unit.
    sizes: Vec<BlockSizeNeeds>,
    /// Number of units before a match's end that contain all blocks which the match needs.
    reach: usize,
}

/// Needs of the groups with the same block size.
#[derive(Debug, Default)]
struct BlockSizeNeeds {
    units: usize,
    /// (units, groups), longest first: `groups` need at least the last `units` units of a match.
    reach: Vec<(usize, u64)>,
    /// (unit, groups): `groups` need all blocks that end after `unit`, wherever the match ends.
    request_windows: Vec<(usize, u64)>,
    /// Groups that need every block.
    whole: u64,
}

fn lcm(a: usize, b: usize) -> usize {
    if a == b { a } else { (a / gcd(a, b).max(1)).saturating_mul(b) }
}

impl GroupNeeds {
    fn of(shapes: &[GroupShape], PromptScale { unit, prompt_tokens }: PromptScale) -> Self {
        let units = prompt_tokens / unit.max(1) as usize;
        let mut needs = Self { units, step: 1, sizes: Vec::new(), reach: 0 };
        for (group, shape) in shapes.iter().enumerate() {
            let units = if shape.need == Need::State { 1 } else { shape.stride(unit) };
            let at = needs.sizes.iter().position(|size| size.units == units).unwrap_or_else(|| {
                needs.step = lcm(needs.step, units);
                needs.sizes.push(BlockSizeNeeds { units, ..BlockSizeNeeds::default() });
                needs.sizes.len() - 1
            });
            let size = &mut needs.sizes[at];
            let reach = match shape.need {
                Need::All => usize::MAX,
                Need::Window(tokens) => tokens.div_ceil(unit.max(1)) as usize,
                Need::State => 1,
                Need::RequestWindow(tokens) => {
                    let window_start = prompt_tokens.saturating_sub(tokens as usize) / unit.max(1) as usize;
                    size.request_windows.push((window_start, 1 << group));
                    needs.reach = usize::MAX;
                    continue;
                }
            };
            size.whole |= if shape.need == Need::All { 1 << group } else { 0 };
            match size.reach.iter_mut().find(|(known, _)| *known == reach) {
                Some((_, groups)) => *groups |= 1 << group,
                None => size.reach.push((reach, 1 << group)),
            }
            needs.reach = needs.reach.max(reach);
        }
        if shapes.iter().any(|shape| shape.need == Need::State) {
            needs.step = 1;
        }
        for size in &mut needs.sizes {
            size.reach.sort_unstable_by(|a, b| b.cmp(a));
            let mut all = 0;
            for (_, groups) in &mut size.reach {
                all |= *groups;
                *groups = all;
            }
        }
        needs
    }

    /// Returns the groups that need at least one block of every match.
    fn always_needed(&self) -> u64 {
        self.sizes.iter().filter_map(|size| size.reach.last()).fold(0, |all, (_, groups)| all | groups)
    }

    /// Returns the longest match that all groups can serve.
    fn longest(&self, held: &Spans) -> usize {
        let mut length = held.end() / self.step * self.step;
        let mut ends = vec![length; self.sizes.len()];
        for (units, holders) in held.iter().rev() {
            if length.saturating_sub(units.end) >= self.reach {
                break;
            }
            while units.start < length {
                let missing = self.missing(&units, holders, length, &mut ends);
                if missing == 0 {
                    break;
                }
                // A match cannot end in these units or later, unless it is so short that the missing groups need
                // nothing of it.
                length = units.start.max(self.unneeded(missing)) / self.step * self.step;
                ends.fill(length);
            }
        }
        length
    }

    /// Returns the groups that cannot serve a match of this length.
    fn lacking(&self, held: &Spans, length: usize) -> u64 {
        let mut ends = vec![length; self.sizes.len()];
        let request_windows =
            if held.end() < length { self.missing(&(held.end()..length), 0, length, &mut ends) } else { 0 };
        let before = held.iter().rev().filter(|(units, _)| units.start < length);
        before.fold(request_windows, |all, (units, holders)| {
            all | self.missing(&units, holders, length, &mut ends)
        })
    }

    /// Returns the groups that lack a block which ends in `units` and which they need for a match of `length`. `ends`
    /// contains, for each block size, the end of the last block that was not checked yet.
    fn missing(&self, units: &Range<usize>, holders: u64, length: usize, ends: &mut [usize]) -> u64 {
        let mut missing = 0;
        for (size, end) in self.sizes.iter().zip(ends) {
            if *end > units.start {
                let needing = size.reach.partition_point(|(reach, _)| *reach > length - *end);
                let needing = needing.checked_sub(1).map_or(0, |last| size.reach[last].1);
                let request_windows =
                    size.request_windows.iter().filter(|(window_start, _)| *end > *window_start);
                missing |= request_windows.fold(needing, |all, (_, groups)| all | groups) & !holders;
                *end = units.start / size.units * size.units;
            }
        }
        missing
    }

    /// Returns the number of leading units that none of these groups needs, wherever the match ends.
    fn unneeded(&self, groups: u64) -> usize {
        let request_windows =
            self.sizes.iter().flat_map(|size| &size.request_windows).filter(|(_, group)| groups & group != 0);
        let (found, window_start) = request_windows
            .fold((0, usize::MAX), |(found, least), (window_start, group)| {
                (found | group, least.min(*window_start))
            });
        if found == groups { window_start } else { 0 }
    }

    /// Returns true if a group that needs every block lacks one that ends in these units.
    fn breaks(&self, units: Range<usize>, held: u64) -> bool {
        let lacks = |size: &BlockSizeNeeds| size.whole & !held != 0;
        self.sizes.iter().any(|size| lacks(size) && units.end / size.units * size.units > units.start)
    }
}

/// The units of a prompt that a stream holds, as far as they can affect the result.
struct HeldUnits<'a>(Vec<TierUnits<'a>>);

/// The units held on one tier.
struct TierUnits<'a> {
    tier: &'a Tier,
    members: &'a [GroupMember<'a>],
    units: Spans,
}

impl<'a> HeldUnits<'a> {
    fn empty(members: &'a [GroupMember<'a>]) -> Self {
        let tiers = members.chunk_by(|one, next| one.tier == next.tier);
        let tier = |members: &'a [GroupMember<'a>]| TierUnits {
            tier: members[0].tier,
            members,
            units: Spans::default(),
        };
        Self(tiers.map(tier).collect())
    }

    /// Reads the parts of a prompt until a group lacks a block that it needs at any match length, or to the end. Each
    /// part comes with its end and a function that returns the groups that hold it on a given tier.
    fn of<H: Fn(usize, &[GroupMember<'_>]) -> u64>(
        parts: impl Iterator<Item = (usize, H)>,
        needs: &GroupNeeds,
        members: &'a [GroupMember<'a>],
        to_the_end: bool,
    ) -> Self {
        let mut held = Self::empty(members);
        // A chunk is usable only if all of it is held, including blocks after the match.
        let chunk =
            |member: &GroupMember<'_>| if let UnitChunk::AllListed(units) = member.chunk { units } else { 0 };
        let chunk = members.iter().map(chunk).max().unwrap_or(0);
        let (mut start, mut last) = (0, usize::MAX);
        for (end, holds) in parts {
            let mut all = 0;
            for (number, tier) in held.0.iter_mut().enumerate() {
                let groups = holds(number, tier.members);
                tier.units.push(end, groups);
                all |= groups;
            }
            if last == usize::MAX && !to_the_end && needs.breaks(start..end, all) {
                last = start.saturating_add(chunk);
            }
            if end >= last {
                break;
            }
            start = end;
        }
        // Include units that no stream holds: groups with a request window may not need them.
        held.0.iter_mut().for_each(|tier| tier.units.push(needs.units, 0));
        held
    }

    /// Adds the units that the same owners hold on another walk.
    fn add(mut self, other: Self) -> Self {
        for (tier, other) in self.0.iter_mut().zip(other.0) {
            tier.units = tier.units.merge(&other.units, |one, other| one | other);
        }
        self
    }

    fn to_hit(&self, shapes: &[GroupShape], needs: &GroupNeeds, drafters: u64) -> Hit {
        let usable: Vec<Cow<'_, Spans>> = self.0.iter().map(|tier| tier.usable(false)).collect();
        let end = usable.iter().map(|here| here.end()).max().unwrap_or(0) / needs.step * needs.step;
        let (mut together, mut length) = (Spans::default(), 0);
        let prefixes = usable.iter().map(|here| {
            // Slower tiers cannot extend a match that already covers everything held.
            if length < end {
                together = together.merge(here, |one, other| one | other);
                length = needs.longest(&together);
            }
            length
        });
        let prefixes: Vec<usize> = prefixes.collect();
        let guesses = |tier: &TierUnits<'_>| tier.members.iter().any(|m| m.chunk.is_guessed());
        let by_best_chunks =
            if self.0.iter().any(guesses) { needs.longest(&self.across_tiers(true)) } else { length };
        let without_drafters = if drafters == 0 || length == end {
            length
        } else {
            needs.longest(&self.across_tiers(false).merge(&Spans::default(), |held, _| held | drafters))
        };
        let mut hit = Hit { length, tiers: SmallVec::new(), by_best_chunks, without_drafters };
        if length > 0 {
            // Count the blocks of the group that needs most, because it limits the length of a match.
            let counted = shapes.iter().position(|shape| shape.need == Need::All).unwrap_or(0);
            let stride =
                self.0.iter().flat_map(|tier| tier.members).find(|member| member.group == 1 << counted);
            let stride = stride.map_or(1, |member| member.stride);
            let tiers = self.0.iter().zip(&usable).zip(prefixes).map(|((tier, here), prefix_blocks)| {
                let blocks = here.held(1 << counted, length, stride);
                TierMatch { tier: tier.tier.clone(), blocks, prefix_blocks }
            });
            hit.tiers = tiers.collect();
        }
        hit
    }

    /// Returns the units that all tiers serve together. `at_best` assumes the chunk size that serves most.
    fn across_tiers(&self, at_best: bool) -> Spans {
        let add =
            |all: Spans, tier: &TierUnits<'_>| all.merge(&tier.usable(at_best), |one, other| one | other);
        self.0.iter().fold(Spans::default(), add)
    }
}

impl UnitChunk {
    fn is_guessed(self) -> bool {
        matches!(self, Self::AllListed(_) | Self::Unclear)
    }
}

impl TierUnits<'_> {
    /// Returns the units that the tier's groups can serve in whole chunks. `at_best` assumes the chunk size that serves
    /// most.
    fn usable(&self, at_best: bool) -> Cow<'_, Spans> {
        let chunked = self.members.iter().filter_map(|member| {
            let chunk = match member.chunk {
                UnitChunk::AllListed(_) if at_best => UnitChunk::Single,
                UnitChunk::Unclear if at_best => {
                    UnitChunk::LastListed(self.units.common_length(member.group, member.stride))
                }
                chunk => chunk,
            };
            (chunk != UnitChunk::Single).then_some((member.stride, chunk, member.group))
        });
        let mut chunked: Vec<(usize, UnitChunk, u64)> = chunked.collect();
        chunked.sort_unstable();
        let mut usable = Cow::Borrowed(&self.units);
        for same_chunking in chunked.chunk_by(|one, next| (one.0, one.1) == (next.0, next.1)) {
            let (stride, chunk, _) = same_chunking[0];
            let groups = same_chunking.iter().fold(0, |groups, (_, _, group)| groups | group);
            match chunk {
                UnitChunk::AllListed(units) => {
                    let whole = self.units.blocks(stride).chunks(units);
                    usable = Cow::Owned(usable.merge(&whole, |held, whole| held & (whole | !groups)));
                }
                UnitChunk::LastListed(units) if units > stride => {
                    let whole = self.units.blocks(units).ends(stride);
                    usable = Cow::Owned(usable.merge(&whole, |held, whole| held | whole & groups));
                }
                _ => {}
            }
        }
        usable
    }
}

#[cfg(test)]
#[path = "groups_test.rs"]
mod tests;
