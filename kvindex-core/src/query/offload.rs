//! How slower tiers continue a hit, by the rules of vLLM's `OffloadingConnector`:
//!
//! 1. The engine takes the device's hit, and loads the rest of **every** group from other tiers. It
//!    ignores device blocks after that hit.
//! 2. The engine skips a load of less than one chunk.
//!
//! For example, the device holds four blocks of full attention, and the Mamba state after the
//! second. The host holds only the state after the fourth. Every block of a hit of four is on some
//! tier, but the hit has two, because the host lacks the blocks 3 and 4 of full attention.
//!
//! A sole group needs no rule 1, because the device evicts the end of a prefix first. Its blocks
//! count on any tier, as they do in the prefix tree's own measurement.
//!
//! Both rules only shorten a hit. So [`hybrid`](super::hybrid) first lets a block count on any tier,
//! and applies them only if a slower tier has made a hit longer.

use super::group_reader::{ChunkGuess, Chunking};
use super::held_ranges::{HeldRanges, LaneLength};
use crate::index::workers::layout::LayoutWord;
use crate::index::workers::stream::Chunk;

/// The hits that the streams of a word have on their devices.
pub(super) struct DeviceHits<'a> {
    word: &'a LayoutWord,
    /// All lanes of a stream hold the hash blocks of its device's hit.
    held: HeldRanges,
}

impl<'a> DeviceHits<'a> {
    /// Returns the device's hits among `lengths`, which are sorted longest first. Returns `None` if
    /// no slower tier has a longer hit.
    pub(super) fn if_exceeded(word: &'a LayoutWord, lengths: &[LaneLength]) -> Option<Self> {
        let streams_ending =
            |length: &LaneLength| word.lanes.whole_streams(length.lanes & word.device);
        if lengths
            .iter()
            .all(|length| length.lanes & !streams_ending(length) == 0)
        {
            return None;
        }
        let mut streams = lengths
            .iter()
            .fold(0, |all, length| all | streams_ending(length));
        let mut held = HeldRanges::new();
        for length in lengths.iter().rev() {
            held.push(length.hash_blocks, streams);
            streams &= !streams_ending(length);
        }
        Some(Self { word, held })
    }

    /// Rule 1: returns a group's `usable` blocks, with the device's hit in place of its blocks.
    pub(super) fn replace_device_blocks(&self, usable: &HeldRanges) -> HeldRanges {
        let device = self.word.device;
        usable.merge(&self.held, |usable, hit| usable & !device | hit)
    }

    /// Rule 2: removes the lengths for which a `selected` tier would load less than one chunk of a
    /// group.
    pub(super) fn without_short_loads(
        &self,
        mut served: HeldRanges,
        selected: u64,
        hash_block_size: u32,
        guess: ChunkGuess,
    ) -> HeldRanges {
        let word = self.word;
        let mut applied = None;
        for group in &word.groups {
            // Stores with large blocks of their own, such as LMCache, load any part of one.
            let owners = group.owners.iter();
            for owners in owners.filter(|owners| !matches!(owners.chunk, Chunk::Tokens(_))) {
                let chunking = Chunking::for_group(owners.chunk, group, hash_block_size, guess);
                let Some(Chunking::AllListed(size) | Chunking::LastListed(size)) = chunking else {
                    continue;
                };
                let lanes = word.lanes.add_up_tiers(owners.lanes() & selected);
                // Most groups have the same chunks.
                if applied.replace((size, lanes)) != Some((size, lanes)) {
                    let too_short = self.just_behind(size - 1);
                    served = served.merge(&too_short, |served, short| served & !(short & lanes));
                }
            }
        }
        served
    }

    /// Returns the `distance` hash blocks that follow each stream's hit.
    fn just_behind(&self, distance: usize) -> HeldRanges {
        let mut extended = HeldRanges::uniform(distance, u64::MAX);
        for (range, streams) in self.held.iter() {
            extended.push(range.end.saturating_add(distance), streams);
        }
        extended.merge(&self.held, |extended, hit| extended & !hit)
    }
}
