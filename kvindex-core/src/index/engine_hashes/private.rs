//! Engine hashes that one owner keeps for itself, packed, because most of an index's memory is here.
//!
//! Hashes are appended to segments of 4096, in the order of their arrival. A segment has a column of hashes (8 bytes
//! each). Blocks arrive in chains, so consecutive hashes mostly belong to consecutive blocks of a run; an extent stores
//! the position of the first one. A [`NumberTable`] finds a hash in the columns. A removed hash leaves a hole. When
//! half of a segment consists of holes, its hashes move to the end of the newest segment. So no change costs more than
//! a segment.

use crate::hash::EngineBlockHash;
use crate::index::containers::table::NumberTable;
use crate::index::memory::vec_bytes;
use crate::index::tree::Position;

const SEGMENT_BITS: u32 = 12;
/// Engine hashes per segment, holes included.
const SEGMENT: usize = 1 << SEGMENT_BITS;
/// Run number of blocks whose position is unknown.
const NO_RUN: u32 = u32::MAX;

/// The hashes from `first` up to the next extent belong to consecutive blocks of `run`, the first one at `offset`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Extent {
    first: u32,
    run: u32,
    offset: u32,
}

/// The engine hashes and positions of one owner's blocks.
#[derive(Debug, Default)]
pub(crate) struct PrivateHashes {
    segments: Vec<HashColumn>,
    /// Segments without hashes.
    free: Vec<u32>,
    /// The segment to which new hashes are appended.
    newest: u32,
    /// Finds a hash's number, which consists of its segment and its index in the column.
    table: NumberTable,
    without_position: usize,
}

#[derive(Debug, Default)]
struct HashColumn {
    column: Vec<EngineBlockHash>,
    /// Bit set of removed hashes, by index in the column.
    holes: Vec<u64>,
    extents: Vec<Extent>,
    live: usize,
}

/// Returns the segment of a hash's number, and the index in its column.
fn split(number: u64) -> (usize, usize) {
    ((number >> SEGMENT_BITS) as usize, number as usize & (SEGMENT - 1))
}

fn hash_at(segments: &[HashColumn], number: u64) -> EngineBlockHash {
    let (segment, at) = split(number);
    segments[segment].column[at]
}

impl PrivateHashes {
    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    pub(crate) fn without_position(&self) -> usize {
        self.without_position
    }

    pub(crate) fn holds(&self, block: EngineBlockHash) -> bool {
        self.find(block).is_some()
    }

    fn find(&self, block: EngineBlockHash) -> Option<u64> {
        self.table.find(block, |number| hash_at(&self.segments, number))
    }

    /// Returns the position of a held block: `None` if it is not held, `Some(None)` if the position is unknown.
    pub(crate) fn position(&self, block: EngineBlockHash) -> Option<Option<Position>> {
        self.find(block).map(|number| self.position_of(number))
    }

    fn position_of(&self, number: u64) -> Option<Position> {
        let (segment, at) = split(number);
        self.segments[segment].position(at)
    }

    /// Adds a block. Returns false if it is held already.
    pub(crate) fn insert(&mut self, block: EngineBlockHash, position: Option<Position>) -> bool {
        let number = self.next_number();
        let new = self.table.insert(block, number, |number| hash_at(&self.segments, number));
        if new {
            self.segments[split(number).0].push(block, position);
            self.without_position += usize::from(position.is_none());
        }
        new
    }

    /// Adds consecutive blocks, the first one at `position`. Returns false and changes nothing if one of them is already
    /// held or occurs twice.
    pub(crate) fn insert_all(&mut self, blocks: &[EngineBlockHash], position: Position) -> bool {
        self.table.prefetch(blocks.iter());
        for (i, block) in blocks.iter().enumerate() {
            let here = Position { run: position.run, offset: position.offset + i as u32 };
            if !self.insert(*block, Some(here)) {
                for block in blocks[..i].iter().rev() {
                    self.remove(*block);
                }
                return false;
            }
        }
        true
    }

    /// Returns the number that the next new hash will have.
    fn next_number(&mut self) -> u64 {
        if self.segments.get(self.newest as usize).is_none_or(|segment| segment.column.len() == SEGMENT) {
            self.newest = self.free.pop().unwrap_or(self.segments.len() as u32);
            if self.segments.len() == self.newest as usize {
                self.segments.reserve_exact(self.segments.len() / 4 + 1);
                self.segments.push(HashColumn::default());
            }
        }
        u64::from(self.newest) << SEGMENT_BITS | self.segments[self.newest as usize].column.len() as u64
    }

    /// Loads the table entries of these blocks into the CPU cache.
    pub(crate) fn prefetch(&self, blocks: &[EngineBlockHash]) {
        self.table.prefetch(blocks.iter());
    }

    /// Removes a block. Returns its position like [`position`](Self::position).
    pub(crate) fn remove(&mut self, block: EngineBlockHash) -> Option<Option<Position>> {
        let number = self.find(block)?;
        let position = self.position_of(number);
        self.table.remove(block, number, |number| hash_at(&self.segments, number));
        self.without_position -= usize::from(position.is_none());
        if self.table.is_empty() {
            *self = Self::default();
        } else {
            self.mark_removed(number);
        }
        Some(position)
    }

    /// Marks a hash as removed from its column. The table must no longer refer to it there.
    fn mark_removed(&mut self, number: u64) {
        let (number, at) = split(number);
        let segment = &mut self.segments[number];
        segment.mark_removed(at);
        if segment.column.len() > 2 * segment.live + 64 || segment.live == 0 {
            self.compact_segment(number);
        }
    }

    /// Records the position of a held block.
    pub(crate) fn set_position(&mut self, block: EngineBlockHash, position: Position) {
        let Some(number) = self.find(block) else { return };
        self.without_position -= usize::from(self.position_of(number).is_none());
        let (segment, at) = split(number);
        if at + 1 == self.segments[segment].column.len() {
            self.segments[segment].pop();
            self.segments[segment].push(block, Some(position));
        } else {
            self.relocate(block, number, Some(position));
            self.mark_removed(number);
        }
    }

    /// Appends a hash that is already in the table to the newest segment.
    fn relocate(&mut self, block: EngineBlockHash, number: u64, position: Option<Position>) {
        let next = self.next_number();
        self.segments[split(next).0].push(block, position);
        self.table.renumber(block, number, next);
    }

    /// Moves a segment's hashes to the end of the newest one, and frees the segment.
    fn compact_segment(&mut self, number: usize) {
        let segment = std::mem::take(&mut self.segments[number]);
        if self.newest as usize != number {
            self.free.push(number as u32);
        }
        for (at, block, position) in segment.iter() {
            self.relocate(block, (number << SEGMENT_BITS | at) as u64, position);
        }
    }

    /// Removes the holes of up to four segments that have many. Further calls continue with the others.
    pub(crate) fn compact(&mut self) {
        let has_holes = |segment: &HashColumn| segment.column.len() > segment.live + segment.live / 16 + 64;
        let segments = (0..self.segments.len()).filter(|number| has_holes(&self.segments[*number]));
        for number in segments.take(4).collect::<Vec<_>>() {
            self.compact_segment(number);
        }
    }

    /// Returns all held blocks with their positions.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (EngineBlockHash, Option<Position>)> {
        self.segments.iter().flat_map(HashColumn::iter).map(|(_, block, position)| (block, position))
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        vec_bytes::<HashColumn>(self.segments.capacity())
            + vec_bytes::<u32>(self.free.capacity())
            + self.table.heap_bytes()
            + self.segments.iter().map(HashColumn::heap_bytes).sum::<usize>()
    }

    /// Checks that table, columns, extents and counts agree.
    pub(crate) fn check(&self) -> Result<(), String> {
        let (mut live, mut without_position) = (0, 0);
        for (block, position) in self.iter() {
            live += 1;
            without_position += usize::from(position.is_none());
            if self.position(block) != Some(position) {
                return Err(format!(
                    "{block} is at {position:?}, but is found at {:?}",
                    self.position(block)
                ));
            }
        }
        let counted: usize = self.segments.iter().map(|segment| segment.live).sum();
        let ascending =
            |segment: &HashColumn| segment.extents.windows(2).all(|pair| pair[0].first < pair[1].first);
        if (live, live, without_position) != (self.len(), counted, self.without_position)
            || !self.segments.iter().all(ascending)
        {
            return Err(format!(
                "{live} hashes, {without_position} without position; counted {}, {counted} and {}",
                self.len(),
                self.without_position
            ));
        }
        Ok(())
    }
}

impl HashColumn {
    fn push(&mut self, block: EngineBlockHash, position: Option<Position>) {
        let at = self.column.len() as u32;
        let (run, offset) = position.map_or((NO_RUN, 0), |position| (position.run, position.offset));
        let continues = self.extents.last().is_some_and(|last| {
            last.run == run && (run == NO_RUN || last.offset + (at - last.first) == offset)
        });
        if !continues {
            if self.extents.len() == self.extents.capacity() {
                self.extents.reserve_exact(self.extents.len() / 4 + 4);
            }
            self.extents.push(Extent { first: at, run, offset });
        }
        if self.column.len() == self.column.capacity() {
            self.column.reserve_exact((self.column.len() / 2 + 16).min(SEGMENT - self.column.len()));
        }
        self.column.push(block);
        self.live += 1;
    }

    /// Removes the last hash, which must not be a hole.
    fn pop(&mut self) {
        self.column.pop();
        self.live -= 1;
        if self.extents.last().is_some_and(|last| last.first as usize == self.column.len()) {
            self.extents.pop();
        }
    }

    fn position(&self, at: usize) -> Option<Position> {
        let after = self.extents.partition_point(|extent| extent.first as usize <= at);
        self.extents.get(after.checked_sub(1)?)?.position(at)
    }

    fn is_hole(&self, at: usize) -> bool {
        self.holes.get(at / 64).is_some_and(|word| word >> (at % 64) & 1 == 1)
    }

    fn mark_removed(&mut self, at: usize) {
        if self.holes.len() <= at / 64 {
            self.holes.resize(at / 64 + 1, 0);
        }
        self.holes[at / 64] |= 1 << (at % 64);
        self.live -= 1;
    }

    /// Returns the extents, each with the index at which it ends.
    fn extents(&self) -> impl Iterator<Item = (&Extent, usize)> {
        let ends = self.extents.iter().skip(1).map(|next| next.first as usize).chain([self.column.len()]);
        self.extents.iter().zip(ends)
    }

    /// Returns the hashes, each with its index in the column and its position.
    fn iter(&self) -> impl Iterator<Item = (usize, EngineBlockHash, Option<Position>)> {
        self.extents().flat_map(move |(extent, end)| {
            let live = (extent.first as usize..end).filter(|at| !self.is_hole(*at));
            live.map(|at| (at, self.column[at], extent.position(at)))
        })
    }

    fn heap_bytes(&self) -> usize {
        vec_bytes::<EngineBlockHash>(self.column.capacity())
            + vec_bytes::<u64>(self.holes.capacity())
            + vec_bytes::<Extent>(self.extents.capacity())
    }
}

impl Extent {
    fn position(&self, at: usize) -> Option<Position> {
        let offset = self.offset + (at as u32 - self.first);
        (self.run != NO_RUN).then_some(Position { run: self.run, offset })
    }
}

#[cfg(test)]
#[path = "private_test.rs"]
mod tests;
