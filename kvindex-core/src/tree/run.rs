//! Runs: chains of consecutive blocks, the nodes of the tree. A segment is a part of a run whose
//! blocks have the same owners.

use std::ops::Range;

use super::owner_set::OwnerNumber;
use super::run_owners::{RunOwners, Segment};
use crate::hash::SequenceHash;
use crate::heap::vec_bytes;

/// Maximum number of segment boundaries to probe for the first mismatch between two chains, before
/// falling back to binary search.
const MAX_BORDER_PROBES: usize = 8;

/// Number of a namespace. Blocks of different namespaces never match.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct NamespaceId(pub(crate) u32);

/// A block's position. Valid while at least one owner holds the block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Position {
    pub(crate) run: u32,
    pub(crate) offset: u32,
}

/// Consecutive blocks of one run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RunRange {
    pub(crate) start: Position,
    pub(crate) len: usize,
}

/// A chain of consecutive blocks, with the owners of each.
#[derive(Debug, Default)]
pub(crate) struct Run {
    pub(super) namespace: NamespaceId,
    pub(super) blocks: Vec<SequenceHash>,
    pub(super) owners: RunOwners,
}

impl Position {
    /// Returns the position `blocks` later in the same run.
    pub(crate) fn plus(self, blocks: usize) -> Self {
        Self {
            offset: self.offset + blocks as u32,
            ..self
        }
    }

    /// Returns the range of `len` blocks that starts here.
    pub(crate) fn range(self, len: usize) -> RunRange {
        RunRange { start: self, len }
    }
}

impl RunRange {
    pub(crate) fn new(run: u32, offsets: Range<u32>) -> Self {
        Self {
            start: Position {
                run,
                offset: offsets.start,
            },
            len: offsets.len(),
        }
    }

    pub(crate) fn offsets(self) -> Range<u32> {
        self.start.offset..self.start.offset + self.len as u32
    }

    /// Returns the offsets for indexing a slice.
    pub(crate) fn indexes(self) -> Range<usize> {
        self.start.offset as usize..self.start.offset as usize + self.len
    }

    pub(crate) fn last(self) -> Position {
        self.start.plus(self.len - 1)
    }
}

impl Run {
    pub(crate) fn namespace(&self) -> NamespaceId {
        self.namespace
    }

    pub(crate) fn blocks(&self) -> &[SequenceHash] {
        &self.blocks
    }

    pub(crate) fn segments(&self) -> &[Segment] {
        self.owners.segments()
    }

    /// Returns the offsets that an owner holds, as maximal contiguous ranges. O(segments).
    pub(crate) fn held_by(&self, owner: OwnerNumber) -> impl Iterator<Item = Range<u32>> + '_ {
        let mut segments = self.segments().iter();
        let mut start = 0;
        std::iter::from_fn(move || {
            let mut held: Option<Range<u32>> = None;
            for segment in segments.by_ref() {
                let from = std::mem::replace(&mut start, segment.end);
                if segment.owners.contains(owner) {
                    held.get_or_insert(from..from).end = segment.end;
                } else if held.is_some() {
                    break;
                }
            }
            held
        })
    }

    /// Returns how many leading `hashes` match the blocks from `offset` on. Hashes are cumulative,
    /// so one equal pair proves that all earlier pairs are equal, and binary search finds the first
    /// mismatch. Segment boundaries are probed first, because chains usually diverge where owners
    /// change, and the hashes of a long prompt are not in the CPU cache.
    pub(super) fn match_len(&self, offset: usize, hashes: &[SequenceHash]) -> usize {
        let blocks = self.blocks.get(offset..).unwrap_or_default();
        let n = blocks.len().min(hashes.len());
        let blocks = &blocks[..n];
        let hashes = &hashes[..n];
        if blocks.last() == hashes.last() {
            return n;
        }
        let mut low = 0;
        let mut high = n - 1;
        for segment in self.owners.segments().iter().take(MAX_BORDER_PROBES) {
            let border = (segment.end as usize).saturating_sub(offset);
            if border > high {
                break;
            }
            if blocks[border] != hashes[border] {
                high = border;
                if border > low && blocks[border - 1] == hashes[border - 1] {
                    low = border;
                }
                break;
            }
            low = border + 1;
        }
        while low < high {
            let middle = (low + high) / 2;
            if blocks[middle] == hashes[middle] {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.block_bytes() + self.owners.heap_bytes()
    }

    pub(super) fn block_bytes(&self) -> usize {
        vec_bytes::<SequenceHash>(self.blocks.capacity())
    }
}

#[cfg(test)]
#[path = "run_test.rs"]
mod tests;
