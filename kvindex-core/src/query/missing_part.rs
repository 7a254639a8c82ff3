//! Finds for `explain` the [part](crate::index::blocks::parts) of a window whose eviction has
//! shortened a match.

use std::fmt;

use super::search::Search;
use crate::containers::Map;
use crate::hash::EngineBlockHash;
use crate::ids::{Group, Tier};
use crate::index::Index;
use crate::index::workers::stream::{Owner, Stream};

/// A small block that the device lacks, although it holds the last block of the same unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct MissingPart {
    first_token: usize,
    tokens: usize,
    pub(super) group: Group,
}

impl fmt::Display for MissingPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            first_token,
            tokens,
            ..
        } = self;
        write!(
            f,
            "the block of {tokens} tokens from token {first_token} on, which was evicted (sliding window)"
        )
    }
}

/// Returns the last missing part behind the first `matched` units of a prompt. O(the stream's runs +
/// the prompt's units).
pub(super) fn find_missing_part(
    index: &Index,
    stream: &Stream,
    search: &Search,
    matched: usize,
) -> Option<MissingPart> {
    let blocks = &index.blocks;
    let on_device = stream
        .owners
        .iter()
        .filter(|owner| owner.tier == Tier::Device);
    let (windows, others): (Vec<&Owner>, Vec<&Owner>) =
        on_device.partition(|owner| blocks.owner(owner.number).parts().is_some());
    if windows.is_empty() {
        return None;
    }
    // An incomplete unit has no position, but full attention holds a block with its engine hash.
    let units = others
        .iter()
        .flat_map(|owner| held_units(index, owner, search));
    let units = units.filter(|(number, _)| *number >= matched);
    let missing_in = |window: &Owner, number: usize, unit| {
        let mut backwards = blocks.owner(window.number).unit_parts(unit).iter().rev();
        let later_parts = backwards.position(|part| !blocks.holds(window.number, *part))?;
        let tokens = stream.groups.block_size(window.group) as usize;
        let unit_end = (number + 1) * search.hashing.block_size as usize;
        Some(MissingPart {
            first_token: unit_end.checked_sub((later_parts + 2) * tokens)?,
            tokens,
            group: window.group,
        })
    };
    let missing = units.filter_map(|(number, unit)| {
        windows
            .iter()
            .find_map(|window| missing_in(window, number, unit))
    });
    missing.max()
}

/// Returns the blocks of a prompt that an owner holds, each with its index in the prompt.
fn held_units(index: &Index, owner: &Owner, search: &Search) -> Vec<(usize, EngineBlockHash)> {
    let ranges = search.path.ranges();
    let by_run: Map<u32, _> = ranges
        .map(|(start, range)| (range.start.run, (start, range)))
        .collect();
    let mut units = Vec::new();
    for (at, hashes) in index
        .blocks
        .ranges(owner.number, |run| by_run.contains_key(&run))
    {
        let (start, range) = by_run[&at.run];
        let numbered = (start + at.offset as usize..start + range.len).zip(hashes.iter().copied());
        units.extend(numbered);
    }
    units
}
