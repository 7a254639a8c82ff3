//! The owners of each block in a run. A run is divided into segments, each with the set of owners
//! that hold all of its blocks; the set may be empty. Neighbouring segments with equal sets are
//! merged. So a chain that all owners hold is one segment, and a thousand owners with prefixes of
//! different lengths are a thousand segments.
//!
//! A query intersects the sets from left to right, so its cost depends on segments, not on blocks.
//! With a list of ranges for each owner, a query for a shared prompt would read a thousand lists.
//! With a set for each block, it would need a set operation for each block. The price of segments
//! is that inserting one moves those after it.

use std::ops::Range;

use super::owner_set::{OwnerNumber, OwnerSet};
use crate::heap::{difference, vec_bytes};
use crate::invariant::BrokenInvariant;

/// Consecutive blocks of a run with one set of owners.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Segment {
    /// Offset of the first block after the segment.
    pub(crate) end: u32,
    pub(crate) owners: OwnerSet,
}

/// Segments of one run. Most runs belong to one conversation and have one segment, which needs no
/// heap memory.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Segments {
    /// One segment, or none if `end` is 0.
    One(Segment),
    /// Two or more segments.
    Many(Vec<Segment>),
}

impl Default for Segments {
    fn default() -> Self {
        Self::One(Segment {
            end: 0,
            owners: OwnerSet::default(),
        })
    }
}

impl Segments {
    fn as_slice(&self) -> &[Segment] {
        match self {
            Self::One(none) if none.end == 0 => &[],
            Self::One(only) => std::slice::from_ref(only),
            Self::Many(segments) => segments,
        }
    }

    fn as_mut_slice(&mut self) -> &mut [Segment] {
        match self {
            Self::One(none) if none.end == 0 => &mut [],
            Self::One(only) => std::slice::from_mut(only),
            Self::Many(segments) => segments,
        }
    }

    fn insert(&mut self, at: usize, segment: Segment) {
        match self {
            Self::One(none) if none.end == 0 => *self = Self::One(segment),
            Self::One(_) => {
                let Self::One(only) = std::mem::take(self) else {
                    return;
                };
                *self = Self::Many(if at == 0 {
                    vec![segment, only]
                } else {
                    vec![only, segment]
                });
            }
            Self::Many(segments) => {
                if segments.len() == segments.capacity() {
                    // Grow by half instead of doubling, because unused capacity adds up over the
                    // many runs.
                    segments.reserve_exact(segments.len() / 2 + 1);
                }
                segments.insert(at, segment);
            }
        }
    }

    /// Removes the segments in this range.
    fn drop_range(&mut self, range: Range<usize>) {
        match self {
            Self::Many(segments) => {
                segments.drain(range);
                if segments.len() < 2 {
                    *self = segments.pop().map_or_else(Self::default, Self::One);
                }
            }
            Self::One(_) if range.is_empty() => {}
            Self::One(_) => *self = Self::default(),
        }
    }

    fn heap_bytes(&self) -> usize {
        match self {
            Self::One(_) => 0,
            Self::Many(segments) => vec_bytes::<Segment>(segments.capacity()),
        }
    }
}

/// The owners of one run's blocks. Segments start at offset 0 and leave no gaps.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct RunOwners {
    segments: Segments,
}

/// Returns the index of the segment that contains `offset`.
fn find(segments: &[Segment], offset: u32) -> usize {
    match segments {
        [only] => usize::from(offset >= only.end),
        segments => segments.partition_point(|s| s.end <= offset),
    }
}

impl RunOwners {
    pub(super) fn segments(&self) -> &[Segment] {
        self.segments.as_slice()
    }

    /// Returns the offset after the last segment.
    pub(super) fn len(&self) -> u32 {
        self.segments().last().map_or(0, |s| s.end)
    }

    pub(super) fn contains(&self, offset: u32, owner: OwnerNumber) -> bool {
        self.segments()
            .get(find(self.segments(), offset))
            .is_some_and(|s| s.owners.contains(owner))
    }

    /// Returns true if `owner` holds any block of the run. Checks the blocks just before and after
    /// the range `near` first, which usually avoids a scan of all segments.
    pub(super) fn has_owner(&self, owner: OwnerNumber, near: &Range<u32>) -> bool {
        near.start
            .checked_sub(1)
            .is_some_and(|before| self.contains(before, owner))
            || self.contains(near.end, owner)
            || self.segments().iter().any(|s| s.owners.contains(owner))
    }

    /// Returns the end of the longest range from `offset`, capped at `end`, in which `owner` holds
    /// either all blocks or none, and whether it holds them.
    pub(super) fn uniform_until(&self, offset: u32, end: u32, owner: OwnerNumber) -> (u32, bool) {
        let all = self.segments();
        let mut segments = all[find(all, offset)..].iter();
        let Some(first) = segments.next() else {
            return (end, false);
        };
        let mut border = first.end;
        let held = first.owners.contains(owner);
        while border < end {
            match segments.next() {
                Some(next) if next.owners.contains(owner) == held => border = next.end,
                None if !held => border = end,
                _ => break,
            }
        }
        (border.min(end), held)
    }

    /// Returns the number of (block, owner) pairs in the run.
    pub(super) fn entry_count(&self) -> usize {
        let mut start = 0;
        let sizes = self.segments().iter().map(|s| {
            let blocks = (s.end - std::mem::replace(&mut start, s.end)) as usize;
            blocks * s.owners.iter().count()
        });
        sizes.sum()
    }

    /// Adds `owner` to the blocks in `range`, which may go past the last segment. Returns the
    /// change in memory, in bytes.
    pub(super) fn insert(&mut self, range: Range<u32>, owner: OwnerNumber) -> isize {
        let len = self.len();
        let before = self.segments.heap_bytes();
        if range.start > len {
            self.grow(range.start, None);
        }
        if range.end > len {
            self.grow(
                range.end,
                (range.start..range.end)
                    .contains(&self.len())
                    .then_some(owner),
            );
        }
        let end = range.end.min(len);
        let sets = if range.start < end {
            self.edit(range.start..end, |owners| owners.insert(owner.word()))
        } else {
            0
        };
        sets + difference(before, self.segments.heap_bytes())
    }

    fn grow(&mut self, end: u32, owner: Option<OwnerNumber>) {
        let owners = owner
            .map(|owner| OwnerSet::from_word(owner.word()))
            .unwrap_or_default();
        match self.segments.as_mut_slice().last_mut() {
            Some(last) if last.owners == owners => last.end = end,
            _ => self
                .segments
                .insert(self.segments().len(), Segment { end, owners }),
        }
    }

    /// Removes `owner` from the blocks in `range`. Returns the change in memory, in bytes.
    pub(super) fn remove(&mut self, range: Range<u32>, owner: OwnerNumber) -> isize {
        let before = self.segments.heap_bytes();
        let sets = self.edit(range, |owners| owners.remove(owner.word()));
        sets + difference(before, self.segments.heap_bytes())
    }

    /// Fast path for the common removal of an owner's last blocks, which only moves the boundary
    /// between two segments. Returns true on success, in which case the owner still holds the block
    /// before `range`. Otherwise changes nothing.
    #[inline]
    pub(super) fn try_move_boundary(&mut self, range: &Range<u32>, owner: OwnerNumber) -> bool {
        let segments = self.segments.as_mut_slice();
        let at = find(segments, range.start);
        let start = at
            .checked_sub(1)
            .and_then(|i| segments.get(i))
            .map_or(0, |s| s.end);
        let Some([segment, after @ ..]) = segments.get_mut(at..) else {
            return false;
        };
        if segment.end != range.end || start >= range.start {
            return false;
        }
        let moves = match after.first() {
            Some(next) => segment.owners.is_disjoint_union(&next.owners, owner),
            // If no other owner holds the end of the run, shorten the last segment, as `trim`
            // would.
            None => segment.owners.words() == [owner.word()],
        };
        if moves {
            segment.end = range.start;
        }
        moves
    }

    /// Applies `change` to the owner sets in `range`, and merges adjacent segments that become
    /// equal. `change` returns whether it modified the set. Returns the change in the sets' memory
    /// use, in bytes.
    fn edit(&mut self, range: Range<u32>, change: impl Fn(&mut OwnerSet) -> bool) -> isize {
        let mut delta = 0;
        let first = self.split_at(range.start, &mut delta);
        let last = self.split_at(range.end, &mut delta);
        let segments = self.segments.as_mut_slice();
        let end = (last + 1).min(segments.len());
        let mut kept = first.saturating_sub(1);
        let mut previous_changed = false;
        for i in first..end {
            let before = segments[i].owners.heap_bytes();
            let changed = i < last && change(&mut segments[i].owners);
            // Comparing large owner sets is slow, so avoid it where possible. This segment's set
            // differed from its predecessor's before the edit, so the two still differ if `change`
            // modified both or neither.
            let may_be_equal = changed != previous_changed || i == first || i == last;
            previous_changed = changed;
            if i > 0 && may_be_equal && segments[i].owners == segments[kept].owners {
                delta -= before as isize;
                segments[kept].end = segments[i].end;
            } else {
                delta += difference(before, segments[i].owners.heap_bytes());
                kept += usize::from(i > 0);
                segments.swap(kept, i);
            }
        }
        self.segments.drop_range(kept + 1..end.max(kept + 1));
        delta
    }

    /// Splits a segment at `offset`, unless a boundary is already there. Returns the index of the
    /// segment that starts at `offset`, and adds the memory of any new owner set to `delta`.
    fn split_at(&mut self, offset: u32, delta: &mut isize) -> usize {
        let segments = self.segments();
        let at = find(segments, offset);
        let start = at
            .checked_sub(1)
            .and_then(|i| segments.get(i))
            .map_or(0, |s| s.end);
        let Some(segment) = segments.get(at).filter(|_| start < offset) else {
            return at;
        };
        let owners = segment.owners.clone();
        *delta += difference(0, owners.heap_bytes());
        self.segments.insert(
            at,
            Segment {
                end: offset,
                owners,
            },
        );
        at + 1
    }

    /// Removes segments without owners from the end. Returns the new length, and the change in
    /// memory, in bytes.
    pub(super) fn trim(&mut self) -> (u32, isize) {
        let segments = self.segments();
        if segments.last().is_some_and(|s| !s.owners.is_empty()) {
            return (self.len(), 0);
        }
        let kept = segments
            .iter()
            .rposition(|s| !s.owners.is_empty())
            .map_or(0, |last| last + 1);
        let before = self.segments.heap_bytes();
        // The dropped segments have empty owner sets, which take no heap memory, so only the
        // segment list changes in size.
        self.segments.drop_range(kept..segments.len());
        (self.len(), difference(before, self.segments.heap_bytes()))
    }

    pub(super) fn heap_bytes(&self) -> usize {
        let sets = self.segments().iter().map(|s| s.owners.heap_bytes());
        self.segments.heap_bytes() + sets.sum::<usize>()
    }

    /// Checks that segments ascend, neighbours have different owners, and the last segment ends at
    /// `len`.
    pub(super) fn check(&self, len: usize) -> Result<(), BrokenInvariant> {
        let ascending = self
            .segments()
            .windows(2)
            .all(|w| w[0].end < w[1].end && w[0].owners != w[1].owners);
        let covered =
            self.len() as usize == len && self.segments().first().is_none_or(|s| s.end > 0);
        (ascending && covered)
            .then_some(())
            .ok_or_else(|| BrokenInvariant(format!("bad segments for {len}: {self:?}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(kvindex_testkit::cases(256, 10_000))]
        #[test]
        fn segments_match_a_matrix_model(edits in prop::collection::vec((any::<bool>(), 0u32..40, 1u32..12, 0u32..70), 1..60), spread in 1u32..9) {
            let unowned = Segment { end: 40, owners: OwnerSet::default() };
            let mut run_owners = RunOwners { segments: Segments::One(unowned) };
            let mut matrix = vec![vec![false; 70]; 52];
            let mut bytes = run_owners.heap_bytes() as isize;
            for (add, start, n, owner) in edits {
                let end = if add { start + n } else { (start + n).min(run_owners.len()) };
                if start >= run_owners.len() { continue; }
                for row in &mut matrix[start as usize..end as usize] { row[owner as usize] = add; }
                let owner = OwnerNumber(owner * spread);
                if add {
                    bytes += run_owners.insert(start..end, owner);
                } else if run_owners.try_move_boundary(&(start..end), owner) {
                    prop_assert!(run_owners.contains(start - 1, owner));
                } else {
                    bytes += run_owners.remove(start..end, owner);
                }
                prop_assert_eq!(bytes, run_owners.heap_bytes() as isize);
                run_owners.check(run_owners.len() as usize).unwrap();
                for (offset, row) in matrix.iter().enumerate().take(run_owners.len() as usize) {
                    for (o, held) in row.iter().enumerate() {
                        prop_assert_eq!(run_owners.contains(offset as u32, OwnerNumber(o as u32 * spread)), *held);
                    }
                }
            }
            let (kept, delta) = run_owners.trim();
            prop_assert_eq!(bytes + delta, run_owners.heap_bytes() as isize);
            prop_assert!(matrix[kept as usize..].iter().flatten().all(|held| !held));
        }
    }
}
