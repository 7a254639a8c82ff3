//! The hit of a stream: the longest prefix that all its KV-cache groups can serve, by the rule of vLLM's KV cache
//! coordinator. Full attention needs every block, a sliding window the blocks in the window, a Mamba group the state at
//! the end. A block counts on whichever tier it is held.
//!
//! Lengths are measured in hash blocks. Their size, vLLM's `hash_block_size`, is a common divisor of the block sizes. A
//! block counts as held at its last hash block, so groups, tiers and chunks with different block sizes can be
//! compared by position. For example, with hash blocks of 16 tokens, a group's first block of 64 tokens counts as held
//! at the fourth hash block.
//!
//! Engines choose how many groups they announce, and every query of the model pays for them. To bound the cost, the
//! search stops at the first block missing from a group that needs every block, and groups are compared as bits of one
//! word.

use std::borrow::Cow;
use std::ops::Range;

use super::answer::TierMatch;
use super::held_ranges::HeldRanges;
use crate::engine::gcd;
use crate::hash::EngineBlockHash;
use crate::ids::{Group, Tier};
use crate::index::blocks::Blocks;
use crate::index::workers::groups::{GroupShape, Required};
use crate::index::workers::stream::Chunk;
use crate::limits::MAX_OWNERS_PER_STREAM;
use crate::tree::lengths::Path;
use crate::tree::owner_set::{OwnerNumber, OwnerSet};

/// Groups are bits of a word. A group without an owner serves nothing, so the limit on owners also limits the groups.
const _: () = assert!(MAX_OWNERS_PER_STREAM <= u64::BITS as usize);

/// Source of the information which hash blocks are held.
#[derive(Clone, Copy)]
pub(crate) enum HeldSource<'a> {
    /// Paths through namespaces, which may have different block sizes.
    Paths(&'a [ScaledPath<'a>]),
    /// Engine hashes, and their path.
    Engine(&'a [EngineBlockHash], &'a Path),
}

/// A path, with the number of hash blocks per block.
pub(crate) type ScaledPath<'a> = (usize, &'a Path);

/// How a prompt is measured.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PromptScale {
    /// Tokens per hash block.
    pub(crate) hash_block_size: u32,
    pub(crate) prompt_tokens: usize,
}

/// An owner of the stream.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StreamOwner<'a> {
    pub(crate) number: OwnerNumber,
    pub(crate) tier: &'a Tier,
    pub(crate) group: Group,
    pub(crate) chunk: Chunk,
}

/// The KV-cache groups of a stream.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StreamGroups<'a> {
    /// Sorted by group.
    pub(crate) shapes: &'a [GroupShape],
    /// Bit set of the groups that may belong to a speculative drafter.
    pub(crate) drafters: u64,
}

/// The size to assume for chunks whose size is not known for certain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChunkGuess {
    /// The size with which a match is never too long.
    Cautious,
    /// The size that serves most.
    Best,
}

/// How much of a prompt is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Extent {
    /// Up to the first block that a group lacks and needs at any match length.
    UpToMissingBlock,
    WholePrompt,
}

impl Extent {
    /// Returns the extent that suffices for one path. A chunk that is listed at its end may follow missing blocks.
    fn of(members: &[GroupMember<'_>]) -> Self {
        if members.iter().any(|member| member.chunk.is_listed_at_end()) {
            Self::WholePrompt
        } else {
            Self::UpToMissingBlock
        }
    }
}

/// The part of a prompt that a stream can serve. Lengths are in hash blocks.
#[derive(Debug, Default)]
pub(crate) struct Hit {
    pub(crate) length: usize,
    /// The part of the hit on each tier, fastest first; empty if the length is 0.
    pub(crate) tiers: Vec<TierMatch>,
    /// Length if chunks of unknown size had the size that serves most.
    pub(crate) by_best_chunks: usize,
    /// Length if the groups that may belong to a speculative drafter needed nothing.
    pub(crate) without_drafters: usize,
}

/// Returns the longest hit. `owners` are sorted by tier.
pub(crate) fn longest_hit(
    blocks: &Blocks,
    source: HeldSource<'_>,
    scale: PromptScale,
    groups: StreamGroups<'_>,
    owners: &[StreamOwner<'_>],
) -> Hit {
    let StreamGroups { shapes, drafters } = groups;
    if shapes.is_empty() || shapes.len() > u64::BITS as usize {
        return Hit::default();
    }
    let members: Vec<GroupMember<'_>> = owners
        .iter()
        .filter_map(|owner| GroupMember::of(owner, shapes, scale.hash_block_size))
        .collect();
    let needs = Requirements::of(shapes, scale);
    let present = members
        .iter()
        .fold(0, |groups, member| groups | member.group);
    if needs.always_needed() & !(present | drafters) != 0 {
        return Hit::default();
    }
    source
        .held(blocks, &needs, &members)
        .to_hit(shapes, &needs, drafters)
}

/// Returns a group that cannot serve the first boundary after `matched`; preferably one that needs every block.
pub(crate) fn first_lacking(
    blocks: &Blocks,
    source: HeldSource<'_>,
    scale: PromptScale,
    shapes: &[GroupShape],
    owners: &[StreamOwner<'_>],
    matched: usize,
) -> Option<GroupShape> {
    if shapes.len() > u64::BITS as usize {
        return None;
    }
    let needs = Requirements::of(shapes, scale);
    let next = (matched / needs.step)
        .checked_add(1)?
        .checked_mul(needs.step);
    let next = next.filter(|next| *next <= needs.hash_blocks)?;
    let members: Vec<GroupMember<'_>> = owners
        .iter()
        .filter_map(|owner| GroupMember::of(owner, shapes, scale.hash_block_size))
        .collect();
    let held = source.held(blocks, &needs, &members);
    let lacking = needs.lacking(&held.across_tiers(ChunkGuess::Best), next);
    let lacks = (0..)
        .zip(shapes)
        .filter(|(group, _)| lacking >> group & 1 == 1)
        .map(|(_, shape)| *shape);
    lacks.min_by_key(|shape| (shape.required != Required::All, shape.group))
}

impl HeldSource<'_> {
    fn held<'m>(
        self,
        blocks: &Blocks,
        needs: &Requirements,
        members: &'m [GroupMember<'m>],
    ) -> HeldByTier<'m> {
        match self {
            Self::Paths(paths) => {
                let tiers = members.chunk_by(|one, next| one.tier == next.tier);
                let tiers: Vec<GroupsOfOwners> = tiers.map(GroupsOfOwners::of).collect();
                // Another path may contain a block that is missing in this one.
                let extent = if paths.len() > 1 {
                    Extent::WholePrompt
                } else {
                    Extent::of(members)
                };
                let held = paths.iter().map(|(size, path)| {
                    let parts =
                        in_hash_blocks(blocks.tree().segments(path), *size).map(|(end, owners)| {
                            let tiers = &tiers;
                            (end, move |tier: usize, _: &[GroupMember<'_>]| {
                                owners.map_or(0, |owners| tiers[tier].of_set(owners))
                            })
                        });
                    HeldByTier::of(parts, needs, members, extent)
                });
                held.reduce(HeldByTier::add)
                    .unwrap_or_else(|| HeldByTier::empty(members))
            }
            Self::Engine(hashes, path) => {
                let on_path = |member: &GroupMember<'_>| {
                    !blocks.engine_hashes().off_path().contains(member.number)
                };
                let tiers = members
                    .chunk_by(|one, next| one.tier == next.tier)
                    .map(|members| {
                        let (listed, others): (Vec<&GroupMember<'_>>, Vec<_>) =
                            members.iter().partition(|m| on_path(m));
                        (GroupsOfOwners::of(listed), others)
                    });
                let tiers: Vec<(GroupsOfOwners, Vec<&GroupMember<'_>>)> = tiers.collect();
                let mut start = 0;
                let owners = blocks.tree().segments(path).flat_map(|(end, owners)| {
                    std::iter::repeat_n(owners, end - std::mem::replace(&mut start, end))
                });
                let owners = owners.chain(std::iter::repeat(None));
                let parts = (1..).zip(hashes).zip(owners).map(|((end, hash), owners)| {
                    let tiers = &tiers;
                    (end, move |tier: usize, _: &[GroupMember<'_>]| {
                        let (listed, others) = &tiers[tier];
                        let listed = owners.map_or(0, |owners| listed.of_set(owners));
                        let others = others
                            .iter()
                            .filter(|other| blocks.holds(other.number, *hash));
                        others.fold(listed, |groups, other| groups | other.group)
                    })
                });
                HeldByTier::of(parts, needs, members, Extent::of(members))
            }
        }
    }
}

/// Converts the segments of a path from blocks to hash blocks. A block of several hash blocks is held at its last one.
fn in_hash_blocks<'a>(
    segments: impl Iterator<Item = (usize, Option<&'a OwnerSet>)>,
    size: usize,
) -> impl Iterator<Item = (usize, Option<&'a OwnerSet>)> {
    let mut start = 0;
    segments.flat_map(move |(end, owners)| {
        let blocks = std::mem::replace(&mut start, end)..end;
        let whole = (size == 1 || owners.is_none()).then_some((end * size, owners));
        let single = if whole.is_some() { 0..0 } else { blocks };
        let ends = single
            .flat_map(move |block| [((block + 1) * size - 1, None), ((block + 1) * size, owners)]);
        whole.into_iter().chain(ends)
    })
}

/// Maps a set of owners to the groups that they belong to on one tier, with one table lookup per four owners.
struct GroupsOfOwners(Vec<FourOwners>);

struct FourOwners {
    word: u32,
    shift: u32,
    /// Groups for each subset of the four owners.
    groups: [u64; 16],
}

impl GroupsOfOwners {
    fn of<'m>(members: impl IntoIterator<Item = &'m GroupMember<'m>>) -> Self {
        let mut all: Vec<FourOwners> = Vec::new();
        for member in members {
            let word = member.number.0 / 64;
            let shift = member.number.0 % 64 / 4 * 4;
            let known = all
                .iter()
                .rposition(|four| (four.word, four.shift) == (word, shift));
            let at = known.unwrap_or_else(|| {
                all.push(FourOwners {
                    word,
                    shift,
                    groups: [0; 16],
                });
                all.len() - 1
            });
            all[at].groups[1 << (member.number.0 % 4)] = member.group;
        }
        for four in &mut all {
            for set in 1..four.groups.len() {
                // Combine the subset without its lowest member and that member.
                four.groups[set] =
                    four.groups[set & (set - 1)] | four.groups[set & set.wrapping_neg()];
            }
        }
        Self(all)
    }

    fn of_set(&self, owners: &OwnerSet) -> u64 {
        let groups =
            |four: &FourOwners| four.groups[(owners.bits(four.word) >> four.shift & 15) as usize];
        self.0.iter().fold(0, |all, four| all | groups(four))
    }
}

/// An owner with the needs of its group. Sizes are in hash blocks.
#[derive(Debug, Clone, Copy)]
struct GroupMember<'a> {
    number: OwnerNumber,
    tier: &'a Tier,
    /// Bit of its group.
    group: u64,
    /// Hash blocks per block.
    hashes_per_block: usize,
    chunk: ScaledChunk,
}

/// [`Chunk`] in hash blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ScaledChunk {
    Single,
    /// A chunk of this many hash blocks is usable only if all its blocks are held.
    AllListed(usize),
    /// The engine hash of a block stands for this many hash blocks up to the end of the block.
    LastListed(usize),
    Unclear,
}

impl ScaledChunk {
    fn is_listed_at_end(self) -> bool {
        matches!(self, Self::LastListed(_) | Self::Unclear)
    }
}

impl<'a> GroupMember<'a> {
    /// Returns `None` if the owner's group is not in `shapes`.
    fn of(owner: &StreamOwner<'a>, shapes: &[GroupShape], hash_block_size: u32) -> Option<Self> {
        let at = shapes
            .binary_search_by_key(&owner.group, |shape| shape.group)
            .ok()?;
        let hashes_per_block = shapes[at].hashes_per_block(hash_block_size);
        let chunk = match owner.chunk {
            // Mamba states are not stored in chunks.
            _ if shapes[at].required == Required::State => ScaledChunk::Single,
            Chunk::AllListed(blocks) if blocks > 1 => {
                ScaledChunk::AllListed(blocks as usize * hashes_per_block)
            }
            Chunk::LastListed(blocks) if blocks > 1 => {
                ScaledChunk::LastListed(blocks as usize * hashes_per_block)
            }
            Chunk::Tokens(tokens) if (tokens / hash_block_size) as usize > hashes_per_block => {
                ScaledChunk::LastListed((tokens / hash_block_size) as usize)
            }
            Chunk::Unclear => ScaledChunk::Unclear,
            _ => ScaledChunk::Single,
        };
        Some(Self {
            number: owner.number,
            tier: owner.tier,
            group: 1 << at,
            hashes_per_block,
            chunk,
        })
    }
}

impl GroupShape {
    /// Returns the number of hash blocks per block.
    fn hashes_per_block(&self, hash_block_size: u32) -> usize {
        self.block_size
            .checked_div(hash_block_size)
            .unwrap_or(1)
            .max(1) as usize
    }
}

/// The combined needs of a stream's groups.
#[derive(Debug)]
struct Requirements {
    /// Number of whole hash blocks in the prompt.
    hash_blocks: usize,
    /// Hash blocks between boundaries at which a match may end: a common multiple of all block sizes. 1 for models with
    /// states, because vLLM then also ends matches at partial blocks.
    step: usize,
    /// Needs by block size. States count as blocks of one hash block.
    sizes: Vec<BlockSizeRequirements>,
    /// Number of hash blocks before a match's end that contain all blocks which the match needs.
    reach: usize,
}

/// Needs of the groups with the same block size.
#[derive(Debug, Default)]
struct BlockSizeRequirements {
    hashes_per_block: usize,
    /// (length, groups), longest first: `groups` need at least the last `length` hash blocks of a match.
    reach: Vec<(usize, u64)>,
    /// (start, groups): `groups` need all blocks that end after hash block `start`, wherever the match ends.
    request_windows: Vec<(usize, u64)>,
    /// Groups that need every block.
    whole: u64,
}

fn lcm(a: usize, b: usize) -> usize {
    if a == b {
        a
    } else {
        (a / gcd(a, b).max(1)).saturating_mul(b)
    }
}

impl Requirements {
    fn of(
        shapes: &[GroupShape],
        PromptScale {
            hash_block_size,
            prompt_tokens,
        }: PromptScale,
    ) -> Self {
        let hash_blocks = prompt_tokens / hash_block_size.max(1) as usize;
        let mut needs = Self {
            hash_blocks,
            step: 1,
            sizes: Vec::new(),
            reach: 0,
        };
        for (group, shape) in shapes.iter().enumerate() {
            let hash_blocks = if shape.required == Required::State {
                1
            } else {
                shape.hashes_per_block(hash_block_size)
            };
            let at = needs
                .sizes
                .iter()
                .position(|size| size.hashes_per_block == hash_blocks)
                .unwrap_or_else(|| {
                    needs.step = lcm(needs.step, hash_blocks);
                    needs.sizes.push(BlockSizeRequirements {
                        hashes_per_block: hash_blocks,
                        ..BlockSizeRequirements::default()
                    });
                    needs.sizes.len() - 1
                });
            let size = &mut needs.sizes[at];
            let reach = match shape.required {
                Required::All => usize::MAX,
                Required::Window(tokens) => tokens.div_ceil(hash_block_size.max(1)) as usize,
                Required::State => 1,
                Required::RequestWindow(tokens) => {
                    let window_start = prompt_tokens.saturating_sub(tokens as usize)
                        / hash_block_size.max(1) as usize;
                    size.request_windows.push((window_start, 1 << group));
                    needs.reach = usize::MAX;
                    continue;
                }
            };
            size.whole |= if shape.required == Required::All {
                1 << group
            } else {
                0
            };
            match size.reach.iter_mut().find(|(known, _)| *known == reach) {
                Some((_, groups)) => *groups |= 1 << group,
                None => size.reach.push((reach, 1 << group)),
            }
            needs.reach = needs.reach.max(reach);
        }
        if shapes.iter().any(|shape| shape.required == Required::State) {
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
        self.sizes
            .iter()
            .filter_map(|size| size.reach.last())
            .fold(0, |all, (_, groups)| all | groups)
    }

    /// Returns the longest match that all groups can serve.
    fn longest(&self, held: &HeldRanges) -> usize {
        let mut length = held.end() / self.step * self.step;
        let mut ends = vec![length; self.sizes.len()];
        for (hash_blocks, held_by) in held.iter().rev() {
            if length.saturating_sub(hash_blocks.end) >= self.reach {
                break;
            }
            while hash_blocks.start < length {
                let missing = self.missing(&hash_blocks, held_by, length, &mut ends);
                if missing == 0 {
                    break;
                }
                // A match cannot end in these hash blocks or later, unless it is so short that the missing groups need
                // nothing of it.
                length = hash_blocks.start.max(self.unneeded(missing)) / self.step * self.step;
                ends.fill(length);
            }
        }
        length
    }

    /// Returns the groups that cannot serve a match of this length.
    fn lacking(&self, held: &HeldRanges, length: usize) -> u64 {
        let mut ends = vec![length; self.sizes.len()];
        let request_windows = if held.end() < length {
            self.missing(&(held.end()..length), 0, length, &mut ends)
        } else {
            0
        };
        let before = held
            .iter()
            .rev()
            .filter(|(hash_blocks, _)| hash_blocks.start < length);
        before.fold(request_windows, |all, (hash_blocks, held_by)| {
            all | self.missing(&hash_blocks, held_by, length, &mut ends)
        })
    }

    /// Returns the groups that lack a block which ends in `hash_blocks` and which they need for a match of `length`.
    /// `ends` contains, for each block size, the end of the last block that was not checked yet.
    fn missing(
        &self,
        hash_blocks: &Range<usize>,
        held_by: u64,
        length: usize,
        ends: &mut [usize],
    ) -> u64 {
        let mut missing = 0;
        for (size, end) in self.sizes.iter().zip(ends) {
            if *end > hash_blocks.start {
                let needing = size
                    .reach
                    .partition_point(|(reach, _)| *reach > length - *end);
                let needing = needing.checked_sub(1).map_or(0, |last| size.reach[last].1);
                let request_windows = size
                    .request_windows
                    .iter()
                    .filter(|(window_start, _)| *end > *window_start);
                missing |=
                    request_windows.fold(needing, |all, (_, groups)| all | groups) & !held_by;
                *end = hash_blocks.start / size.hashes_per_block * size.hashes_per_block;
            }
        }
        missing
    }

    /// Returns the number of leading hash blocks that none of these groups needs, wherever the match ends.
    fn unneeded(&self, groups: u64) -> usize {
        let request_windows = self
            .sizes
            .iter()
            .flat_map(|size| &size.request_windows)
            .filter(|(_, group)| groups & group != 0);
        let (found, window_start) = request_windows
            .fold((0, usize::MAX), |(found, least), (window_start, group)| {
                (found | group, least.min(*window_start))
            });
        if found == groups { window_start } else { 0 }
    }

    /// Returns true if a group that needs every block lacks one that ends in these hash blocks.
    fn breaks(&self, hash_blocks: Range<usize>, held: u64) -> bool {
        let lacks = |size: &BlockSizeRequirements| size.whole & !held != 0;
        self.sizes.iter().any(|size| {
            lacks(size)
                && hash_blocks.end / size.hashes_per_block * size.hashes_per_block
                    > hash_blocks.start
        })
    }
}

/// The hash blocks of a prompt that a stream holds, as far as they can affect the result.
struct HeldByTier<'a>(Vec<HeldOnTier<'a>>);

/// The hash blocks held on one tier.
struct HeldOnTier<'a> {
    tier: &'a Tier,
    members: &'a [GroupMember<'a>],
    hash_blocks: HeldRanges,
}

impl<'a> HeldByTier<'a> {
    fn empty(members: &'a [GroupMember<'a>]) -> Self {
        let tiers = members.chunk_by(|one, next| one.tier == next.tier);
        let tier = |members: &'a [GroupMember<'a>]| HeldOnTier {
            tier: members[0].tier,
            members,
            hash_blocks: HeldRanges::default(),
        };
        Self(tiers.map(tier).collect())
    }

    /// Reads the parts of a prompt. Each part comes with its end and a function that returns the groups that hold it on
    /// a given tier.
    fn of<H: Fn(usize, &[GroupMember<'_>]) -> u64>(
        parts: impl Iterator<Item = (usize, H)>,
        needs: &Requirements,
        members: &'a [GroupMember<'a>],
        extent: Extent,
    ) -> Self {
        let mut held = Self::empty(members);
        // A chunk is usable only if all of it is held, including blocks after the match.
        let chunk = |member: &GroupMember<'_>| {
            if let ScaledChunk::AllListed(hash_blocks) = member.chunk {
                hash_blocks
            } else {
                0
            }
        };
        let chunk = members.iter().map(chunk).max().unwrap_or(0);
        let mut start = 0;
        let mut last = usize::MAX;
        for (end, holds) in parts {
            let mut all = 0;
            for (number, tier) in held.0.iter_mut().enumerate() {
                let groups = holds(number, tier.members);
                tier.hash_blocks.push(end, groups);
                all |= groups;
            }
            if last == usize::MAX
                && extent == Extent::UpToMissingBlock
                && needs.breaks(start..end, all)
            {
                last = start.saturating_add(chunk);
            }
            if end >= last {
                break;
            }
            start = end;
        }
        // Include hash blocks that no stream holds: groups with a request window may not need them.
        held.0
            .iter_mut()
            .for_each(|tier| tier.hash_blocks.push(needs.hash_blocks, 0));
        held
    }

    /// Adds the hash blocks that the same owners hold on another path.
    fn add(mut self, other: Self) -> Self {
        for (tier, other) in self.0.iter_mut().zip(other.0) {
            tier.hash_blocks = tier
                .hash_blocks
                .merge(&other.hash_blocks, |one, other| one | other);
        }
        self
    }

    fn to_hit(&self, shapes: &[GroupShape], needs: &Requirements, drafters: u64) -> Hit {
        let usable: Vec<Cow<'_, HeldRanges>> = self
            .0
            .iter()
            .map(|tier| tier.usable(ChunkGuess::Cautious))
            .collect();
        let end = usable.iter().map(|here| here.end()).max().unwrap_or(0) / needs.step * needs.step;
        let mut together = HeldRanges::default();
        let mut length = 0;
        let prefixes = usable.iter().map(|here| {
            // Slower tiers cannot extend a match that already covers everything held.
            if length < end {
                together = together.merge(here, |one, other| one | other);
                length = needs.longest(&together);
            }
            length
        });
        let prefixes: Vec<usize> = prefixes.collect();
        let guesses = |tier: &HeldOnTier<'_>| tier.members.iter().any(|m| m.chunk.is_guessed());
        let by_best_chunks = if self.0.iter().any(guesses) {
            needs.longest(&self.across_tiers(ChunkGuess::Best))
        } else {
            length
        };
        let without_drafters = if drafters == 0 || length == end {
            length
        } else {
            needs.longest(
                &self
                    .across_tiers(ChunkGuess::Cautious)
                    .merge(&HeldRanges::default(), |held, _| held | drafters),
            )
        };
        let mut hit = Hit {
            length,
            tiers: Vec::new(),
            by_best_chunks,
            without_drafters,
        };
        if length > 0 {
            // Count the blocks of the group that needs most, because it limits the length of a match.
            let counted = shapes
                .iter()
                .position(|shape| shape.required == Required::All)
                .unwrap_or(0);
            let hashes_per_block = self
                .0
                .iter()
                .flat_map(|tier| tier.members)
                .find(|member| member.group == 1 << counted);
            let hashes_per_block = hashes_per_block.map_or(1, |member| member.hashes_per_block);
            let tiers =
                self.0
                    .iter()
                    .zip(&usable)
                    .zip(prefixes)
                    .map(|((tier, here), prefix_blocks)| {
                        let blocks = here.held(1 << counted, length, hashes_per_block);
                        TierMatch {
                            tier: tier.tier.clone(),
                            blocks,
                            prefix_blocks,
                        }
                    });
            hit.tiers = tiers.collect();
        }
        hit
    }

    /// Returns the hash blocks that all tiers serve together.
    fn across_tiers(&self, guess: ChunkGuess) -> HeldRanges {
        let add = |all: HeldRanges, tier: &HeldOnTier<'_>| {
            all.merge(&tier.usable(guess), |one, other| one | other)
        };
        self.0.iter().fold(HeldRanges::default(), add)
    }
}

impl ScaledChunk {
    fn is_guessed(self) -> bool {
        matches!(self, Self::AllListed(_) | Self::Unclear)
    }
}

impl HeldOnTier<'_> {
    /// Returns the hash blocks that the tier's groups can serve in whole chunks.
    fn usable(&self, guess: ChunkGuess) -> Cow<'_, HeldRanges> {
        let chunked = self.members.iter().filter_map(|member| {
            let chunk = match member.chunk {
                ScaledChunk::AllListed(_) if guess == ChunkGuess::Best => ScaledChunk::Single,
                ScaledChunk::Unclear if guess == ChunkGuess::Best => ScaledChunk::LastListed(
                    self.hash_blocks
                        .common_length(member.group, member.hashes_per_block),
                ),
                chunk => chunk,
            };
            (chunk != ScaledChunk::Single).then_some((member.hashes_per_block, chunk, member.group))
        });
        let mut chunked: Vec<(usize, ScaledChunk, u64)> = chunked.collect();
        chunked.sort_unstable();
        let mut usable = Cow::Borrowed(&self.hash_blocks);
        for same_chunking in chunked.chunk_by(|one, next| (one.0, one.1) == (next.0, next.1)) {
            let (hashes_per_block, chunk, _) = same_chunking[0];
            let groups = same_chunking
                .iter()
                .fold(0, |groups, (_, _, group)| groups | group);
            match chunk {
                ScaledChunk::AllListed(hash_blocks) => {
                    let whole = self
                        .hash_blocks
                        .blocks(hashes_per_block)
                        .chunks(hash_blocks);
                    usable =
                        Cow::Owned(usable.merge(&whole, |held, whole| held & (whole | !groups)));
                }
                ScaledChunk::LastListed(hash_blocks) if hash_blocks > hashes_per_block => {
                    let whole = self.hash_blocks.blocks(hash_blocks).ends(hashes_per_block);
                    usable = Cow::Owned(usable.merge(&whole, |held, whole| held | whole & groups));
                }
                _ => {}
            }
        }
        usable
    }
}

#[cfg(test)]
#[path = "hybrid_test.rs"]
mod tests;
