//! The hit of a stream: the longest prefix that all its KV-cache groups can serve, by the rule of
//! vLLM's KV cache coordinator. Full attention needs every block, a sliding window the blocks in
//! the window, chunked local attention those of its last chunk, and a Mamba group the state at the
//! end. Slower tiers [continue the device's hit](super::offload).
//!
//! Lengths are measured in hash blocks, whose size is the stream's [hash unit](crate::hash_unit). A
//! block counts as held at its last hash block. For example, with hash blocks of 16 tokens, a
//! group's first block of 64 tokens is held at the fourth hash block. If a group's blocks are
//! smaller than a hash block, the last one in each hash block stands for the others.
//!
//! # Example
//!
//! Engines A and B have a full-attention group, and a group whose window covers two blocks. The
//! prompt has six blocks.
//!
//! ```text
//!                                           engine A       engine B
//! block, or length of a match             1 2 3 4 5 6    1 2 3 4 5 6
//!
//! 1. read      full attention holds       x x x x x .    x x x x x x
//! 2. test      so it serves the lengths   x x x x x .    x x x x x x
//! 1. read      the window holds           . . . x x x    x x x . . x
//! 2. test      so it serves the lengths   . . . . x x    x x x . . .
//! 3. combine   both serve                 . . . . x .    x x x . . .
//! 4. choose    the longest                        5          3
//! ```
//!
//! A has dropped the window's first blocks, and does not need them. B holds the window's block 6,
//! but a match of that length needs block 5 as well.
//!
//! The steps are [`GroupReader::usable_blocks`], [`Need::served_lengths`], [`Matcher::hits`] and
//! [`longest_of_lanes`].
//!
//! # One matcher
//!
//! The same code matches hybrid models, tiers that store chunks, and the streams that must be
//! matched alone, with one bit for each of their tiers. A second matcher for those rare cases would
//! be a second implementation of vLLM's rule. Streams with the same layout share their masks, so an
//! engine that announces other groups does not slow down the rest.
//!
//! Matching streams one by one, in the order of their full-attention prefix, could stop when the
//! best are certain. But a scheduler needs the lengths of all streams.
//!
//! # Cost
//!
//! Each `x` above is one bit of a 64-bit word. That bit, a [lane](Lanes), stands for one tier of
//! one stream, so every step handles all tiers of sixteen streams at once. A row is stored as
//! [`HeldRanges`], so steps 2 to 4 take time only where a row changes. Step 1 reads each segment
//! (blocks with the same holders) of the prompt's path through the tree once for each group, and
//! only up to the longest length that the earlier groups serve.
//!
//! If the groups have different block sizes, each large block is about two segments, so a long
//! match costs more than that of a plain model. The matcher also costs several times as much for a
//! word as the tree's own measurement, which is why the tree measures plain models.

use super::group_reader::{ChunkGuess, GroupReader, HeldSource};
use super::held_ranges::{HeldRanges, LaneLength, lcm, round_down};
use super::offload::DeviceHits;
use crate::index::workers::groups::{GroupShape, Required};
use crate::index::workers::layout::{Lanes, LayoutGroup, LayoutWord};

/// A prompt's length, and the unit in which its matches are measured.
#[derive(Debug, Clone, Copy)]
pub(super) struct PromptScale {
    /// Tokens per hash block; not 0.
    pub(super) hash_block_size: u32,
    pub(super) prompt_tokens: usize,
    /// Whether the request is known to end after `prompt_tokens`. False for a query by hashes,
    /// which omits the tokens after the last whole block.
    pub(super) is_whole_request: bool,
}

/// Matches one prompt against streams that have the same layout: the same KV-cache groups and block
/// sizes.
#[derive(Clone, Copy)]
pub(super) struct Matcher<'a> {
    pub(super) word: &'a LayoutWord,
    /// The lanes whose blocks count.
    pub(super) selected: u64,
    pub(super) source: HeldSource<'a>,
    pub(super) scale: PromptScale,
    pub(super) guess: ChunkGuess,
}

/// The hits of all lanes of a word.
#[derive(Debug, Default)]
pub(super) struct Hits {
    /// Longest first. Lanes without a hit are left out.
    pub(super) lengths: Vec<LaneLength>,
    /// Lanes whose hit would be longer if the groups that may belong to a speculative drafter
    /// needed nothing.
    pub(super) cut_by_drafters: u64,
    /// Usable blocks of the group from which the result's per-tier block counts are taken.
    counted: HeldRanges,
    /// Hash blocks per block of the `counted` group.
    counted_size: usize,
}

impl Hits {
    /// Returns the length of one lane's hit, in hash blocks.
    pub(super) fn length(&self, lane: u64) -> usize {
        let found = self.lengths.iter().find(|length| length.lanes & lane != 0);
        found.map_or(0, |length| length.hash_blocks)
    }

    /// Returns how many hash blocks of a hit of `length` are on the tier of `lane` itself.
    pub(super) fn held_on(&self, lane: u64, length: usize) -> usize {
        self.counted.held(lane, length, self.counted_size)
    }
}

impl Matcher<'_> {
    /// Returns the longest hit of each lane.
    pub(super) fn hits(&self) -> Hits {
        let step = self.step();
        let counted_group = self.counted_group();
        let mut hits = Hits::default();
        let owner_lanes = self.owner_lanes();
        let has_slower_tiers = owner_lanes & !self.word.device != 0;
        let lanes = self.word.lanes.add_up_tiers(owner_lanes);
        let keeps_usable = has_slower_tiers && self.word.groups.len() > 1;
        let mut usable_by_group = Vec::new();
        let mut served = HeldRanges::uniform(self.prompt_hash_blocks(), lanes);
        let mut without_drafters = None;
        for alike in self.alike_groups() {
            let limit = served.held_end();
            if limit == 0 {
                break;
            }
            if without_drafters.is_none() && self.may_be_drafter(&alike[0]) {
                without_drafters = Some(longest_of_lanes(&served, step));
            }
            let mut held_by_all = None;
            for group in alike {
                let usable = self.reader(group, step, limit).usable_blocks();
                if Some(group.shape) == counted_group {
                    hits.counted = usable.clone();
                    hits.counted_size = group.shape.hashes_per_block(self.scale.hash_block_size);
                }
                let usable = self.with_inner_lengths(usable, group, step);
                if keeps_usable {
                    usable_by_group.push(usable.clone());
                }
                held_by_all = Some(add_group(held_by_all, usable, self.word.lanes));
            }
            let need = Need::from_shape(&alike[0].shape, self.scale);
            let lengths = need.served_lengths(&held_by_all.unwrap_or_default(), limit);
            served = served.merge(&lengths, |one, other| one & other);
        }
        hits.lengths = longest_of_lanes(&served, step);
        if has_slower_tiers
            && let Some(on_device) = DeviceHits::if_exceeded(self.word, &hits.lengths)
        {
            if keeps_usable {
                served = self.continue_hits(&on_device, served, &usable_by_group);
            }
            served = on_device.without_short_loads(
                served,
                self.selected,
                self.scale.hash_block_size,
                self.guess,
            );
            hits.lengths = longest_of_lanes(&served, step);
        }
        for longer in without_drafters.iter().flatten() {
            hits.cut_by_drafters |= longer.lanes & !served.at(longer.hash_blocks);
        }
        hits
    }

    /// Keeps those `served` lengths that continue the device's hit with blocks of slower tiers.
    /// `usable_by_group` is in the order of the word's groups.
    fn continue_hits(
        &self,
        on_device: &DeviceHits<'_>,
        mut served: HeldRanges,
        usable_by_group: &[HeldRanges],
    ) -> HeldRanges {
        let limit = served.held_end();
        let mut usable_by_group = usable_by_group.iter();
        for alike in self.alike_groups() {
            let mut held_by_all = None;
            for usable in usable_by_group.by_ref().take(alike.len()) {
                let usable = on_device.replace_device_blocks(usable);
                held_by_all = Some(add_group(held_by_all, usable, self.word.lanes));
            }
            let need = Need::from_shape(&alike[0].shape, self.scale).for_load();
            let lengths = need.served_lengths(&held_by_all.unwrap_or_default(), limit);
            served = served.merge(&lengths, |one, other| one & other);
        }
        served
    }

    /// Returns the groups in sets that need the same blocks. A set is tested at once, on the blocks
    /// that all its groups hold.
    fn alike_groups(&self) -> impl Iterator<Item = &[LayoutGroup]> {
        let groups = &self.word.groups;
        groups.chunk_by(|one, next| one.order() == next.order())
    }

    /// Adds the lengths inside the device's blocks of full attention, if a hit can end there. Such a
    /// block also serves a Mamba state that lies inside it.
    fn with_inner_lengths(
        &self,
        usable: HeldRanges,
        group: &LayoutGroup,
        step: usize,
    ) -> HeldRanges {
        let block = group.shape.hashes_per_block(self.scale.hash_block_size);
        if group.shape.required != Required::All || block <= step {
            return usable;
        }
        usable.with_earlier_in_block(block, self.word.device)
    }

    /// Returns a group that prevents a match longer than `matched` hash blocks: none of its lanes
    /// serves the next possible length. Prefers a group that needs every block.
    pub(super) fn first_lacking(&self, matched: usize) -> Option<GroupShape> {
        let step = self.step();
        let next = (matched / step).checked_add(1)?.checked_mul(step)?;
        if next > self.prompt_hash_blocks() {
            return None;
        }
        let lacks = |group: &&LayoutGroup| {
            let usable = self.reader(group, step, next).usable_blocks();
            let usable = self.with_inner_lengths(usable, group, step);
            let held = add_group(None, usable, self.word.lanes);
            let need = Need::from_shape(&group.shape, self.scale);
            need.served_lengths(&held, next).at(next) == 0
        };
        let lacking = self.word.groups.iter().filter(lacks);
        lacking.map(|group| group.shape).min_by_key(precedence)
    }

    fn prompt_hash_blocks(&self) -> usize {
        self.scale.prompt_tokens / self.scale.hash_block_size as usize
    }

    /// Returns the granularity of match lengths in hash blocks: the least common multiple of all
    /// block sizes. Returns 1 for models with Mamba states, because vLLM then also ends matches at
    /// partial blocks.
    fn step(&self) -> usize {
        let mut step = 1;
        for group in &self.word.groups {
            if group.shape.required == Required::State {
                return 1;
            }
            step = lcm(
                step,
                group.shape.hashes_per_block(self.scale.hash_block_size),
            );
        }
        step
    }

    /// Returns the group used for the result's per-tier block counts: the one that needs the most
    /// blocks, because it limits the length.
    fn counted_group(&self) -> Option<GroupShape> {
        let shapes = self.word.groups.iter().map(|group| group.shape);
        shapes.min_by_key(precedence)
    }

    /// Returns the selected lanes whose tier is in use.
    fn owner_lanes(&self) -> u64 {
        let owners = self.word.groups.iter().flat_map(|group| &group.owners);
        owners.fold(0, |lanes, owners| lanes | owners.lanes()) & self.selected
    }

    /// Returns true if the group may be a speculative drafter's window that needs fewer blocks than
    /// the query assumes.
    fn may_be_drafter(&self, group: &LayoutGroup) -> bool {
        match group.shape.required {
            Required::RequestWindow(_) => !self.scale.is_whole_request,
            Required::All | Required::Window(_) | Required::SinceMultiple(_) | Required::State => {
                group.may_be_drafter
            }
        }
    }

    fn reader<'r>(&'r self, group: &'r LayoutGroup, step: usize, limit: usize) -> GroupReader<'r> {
        // A length inside a block may rest on that block's end.
        let limit = match group.shape.required {
            Required::All => {
                limit.next_multiple_of(group.shape.hashes_per_block(self.scale.hash_block_size))
            }
            _ => limit,
        };
        GroupReader {
            group,
            lanes: self.word.lanes,
            selected: self.selected,
            source: self.source,
            hash_block_size: self.scale.hash_block_size,
            guess: self.guess,
            step,
            limit,
        }
    }
}

/// Returns a sort key that puts groups that need every block first, then orders by group number.
fn precedence(shape: &GroupShape) -> (bool, u16) {
    (shape.required != Required::All, shape.group.0)
}

/// Intersects `held` with the `usable` blocks of one more group. A block counts for a lane if it is
/// on that tier or a faster one. `held` is `None` for the first group.
fn add_group(held: Option<HeldRanges>, usable: HeldRanges, lanes: Lanes) -> HeldRanges {
    let usable = usable.map(|on_own_tier| lanes.add_up_tiers(on_own_tier));
    match held {
        None => usable,
        // Groups with the same window mostly hold the same blocks, so the merge can often be
        // skipped.
        Some(held) if held == usable => held,
        Some(held) => held.merge(&usable, |held, usable| held & usable),
    }
}

/// Step 4: returns the longest length that each lane serves, among the multiples of `step`. Longest
/// first.
fn longest_of_lanes(served: &HeldRanges, step: usize) -> Vec<LaneLength> {
    let mut lengths = Vec::with_capacity(16);
    let mut found = 0;
    for (range, serving) in served.iter().rev() {
        let lanes = serving & !found;
        let hash_blocks = round_down(range.end, step);
        if lanes != 0 && hash_blocks > range.start {
            lengths.push(LaneLength { hash_blocks, lanes });
            found |= lanes;
        }
    }
    lengths
}

/// The blocks that a group needs for a match, in one form for all kinds of groups. All fields are
/// in hash blocks.
///
/// A match needs its last block, which may be partial, and each whole block that ends within
/// `reach` of its end. It needs no block that ends within the first `unneeded` hash blocks of the
/// prompt, or before the last multiple of `chunk`.
#[derive(Debug, Clone, Copy)]
struct Need {
    block_size: usize,
    /// How far back from the end of a match blocks are needed. At least 1.
    reach: usize,
    unneeded: usize,
    chunk: Option<usize>,
}

/// Lanes that lack a block, and so cannot serve a match that ends between that block and `until`.
#[derive(Debug, Clone, Copy)]
struct Lacking {
    until: usize,
    lanes: u64,
}

impl Need {
    fn from_shape(shape: &GroupShape, scale: PromptScale) -> Self {
        let hash_block_size = scale.hash_block_size;
        let every_block = Self {
            block_size: shape.hashes_per_block(hash_block_size),
            reach: usize::MAX,
            unneeded: 0,
            chunk: None,
        };
        match shape.required {
            Required::All => every_block,
            Required::Window(tokens) => Self {
                reach: tokens.div_ceil(hash_block_size).max(1) as usize,
                ..every_block
            },
            Required::SinceMultiple(tokens) if tokens.is_multiple_of(hash_block_size) => Self {
                chunk: Some((tokens / hash_block_size) as usize),
                ..every_block
            },
            Required::SinceMultiple(_) => every_block,
            Required::State => Self {
                reach: 1,
                ..every_block
            },
            Required::RequestWindow(tokens) => {
                let before_window = scale.prompt_tokens.saturating_sub(tokens as usize);
                Self {
                    unneeded: before_window / hash_block_size as usize,
                    ..every_block
                }
            }
        }
    }

    /// Returns the need of a load from a slower tier. vLLM loads chunked attention like a window.
    fn for_load(self) -> Self {
        Self {
            reach: self.chunk.unwrap_or(self.reach),
            chunk: None,
            ..self
        }
    }

    /// Step 2: returns the lanes that can serve a match which ends with each hash block up to
    /// `limit`.
    fn served_lengths(&self, held: &HeldRanges, limit: usize) -> HeldRanges {
        if let Some(chunk) = self.chunk {
            return held.unbroken_in_chunks(chunk, self.block_size, limit);
        }
        let mut served = HeldRanges::uniform(self.unneeded, u64::MAX);
        // `lacking` is sorted by `until`. Each lane appears once, for the last block that it lacks.
        let mut lacking = Vec::<Lacking>::with_capacity(16);
        let mut all_lacking = 0;
        for (range, holding) in held.iter() {
            while let Some(first) = lacking.first().copied()
                && first.until < range.end
            {
                // The window moves past the block that these lanes lack.
                served.push(first.until, holding & !all_lacking);
                all_lacking &= !first.lanes;
                lacking.remove(0);
            }
            served.push(range.end, holding & !all_lacking);

            let last_block = round_down(range.end, self.block_size);
            if last_block > range.start.max(self.unneeded) {
                lacking.retain_mut(|earlier| {
                    earlier.lanes &= holding;
                    earlier.lanes != 0
                });
                lacking.push(Lacking {
                    until: last_block.saturating_add(self.reach - 1),
                    lanes: !holding,
                });
                all_lacking |= !holding;
            }
        }
        served
    }
}

#[cfg(test)]
#[path = "hybrid_test.rs"]
mod tests;
