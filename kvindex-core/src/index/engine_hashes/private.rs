//! Per-owner storage of engine hashes. It is packed, because it accounts for most of an index's
//! memory.
//!
//! Hashes are appended in arrival order to columns of 4096, and take 8 bytes each. Blocks arrive in
//! chains, so consecutive hashes usually belong to consecutive blocks of a run, and a range stores
//! only the first position. A [`NumberTable`] indexes the columns by hash. A removed hash leaves a
//! hole. When half of a column is holes, its hashes move to the end of the newest column, so the
//! cost of any operation is bounded by the column size.
//!
//! A hash map from hash to position needs 25 bytes for each bucket, and is 44 to 88 % full. That is
//! 28 to 57 bytes for each block. Here the table stores no keys, because the columns have them, at
//! the price of a second read. Closing each hole at once would move hashes at every removal, so
//! repacking occasionally is cheaper.

use super::Holding;
use crate::containers::table::NumberTable;
use crate::hash::EngineBlockHash;
use crate::heap::vec_bytes;
use crate::invariant::BrokenInvariant;
use crate::tree::run::Position;

const COLUMN_BITS: u32 = 12;
/// Engine hashes per column, holes included.
const COLUMN: usize = 1 << COLUMN_BITS;
/// Sentinel run number for blocks whose position is unknown.
const NO_RUN: u32 = u32::MAX;

/// Maps the hashes from index `first` up to the next range to consecutive blocks of `run`, starting
/// at `offset`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct HashRange {
    first: u32,
    run: u32,
    offset: u32,
}

/// The engine hashes and positions of one owner's blocks.
#[derive(Debug, Default)]
pub(super) struct PrivateHashes {
    columns: Vec<HashColumn>,
    /// Indices of empty columns, available for reuse.
    free: Vec<u32>,
    /// The column to which new hashes are appended.
    newest: u32,
    /// Maps each hash to its number, which encodes its column and its index in that column.
    table: NumberTable,
    without_position: usize,
}

#[derive(Debug, Default)]
struct HashColumn {
    hashes: Vec<EngineBlockHash>,
    /// Bit set of removed hashes, by index in the column.
    holes: Vec<u64>,
    ranges: Vec<HashRange>,
    live: usize,
}

/// Splits a hash's number into its column and its index in that column.
fn split(number: u64) -> (usize, usize) {
    (
        (number >> COLUMN_BITS) as usize,
        number as usize & (COLUMN - 1),
    )
}

fn hash_at(columns: &[HashColumn], number: u64) -> EngineBlockHash {
    let (column, at) = split(number);
    columns[column].hashes[at]
}

impl PrivateHashes {
    pub(super) fn len(&self) -> usize {
        self.table.len()
    }

    pub(super) fn without_position(&self) -> usize {
        self.without_position
    }

    pub(super) fn holds(&self, block: EngineBlockHash) -> bool {
        self.find(block).is_some()
    }

    fn find(&self, block: EngineBlockHash) -> Option<u64> {
        self.table
            .find(block, |number| hash_at(&self.columns, number))
    }

    /// Returns whether a block is held, and where.
    pub(super) fn holding(&self, block: EngineBlockHash) -> Holding {
        match self.find(block) {
            Some(number) => Holding::from_held_position(self.position_at(number)),
            None => Holding::Absent,
        }
    }

    fn position_at(&self, number: u64) -> Option<Position> {
        let (column, at) = split(number);
        self.columns[column].position(at)
    }

    /// Adds a block. Returns false if it is held already.
    pub(super) fn insert(&mut self, block: EngineBlockHash, position: Option<Position>) -> bool {
        let number = self.next_number();
        let new = self
            .table
            .insert(block, number, |number| hash_at(&self.columns, number));
        if new {
            self.columns[split(number).0].push(block, position);
            self.without_position += usize::from(position.is_none());
        }
        new
    }

    /// Adds consecutive blocks, the first one at `position`. Returns false and changes nothing if
    /// one of them is already held or occurs twice.
    pub(super) fn insert_all(&mut self, blocks: &[EngineBlockHash], position: Position) -> bool {
        self.table.prefetch(blocks.iter());
        for (i, block) in blocks.iter().enumerate() {
            let here = Position {
                run: position.run,
                offset: position.offset + i as u32,
            };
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
        if self
            .columns
            .get(self.newest as usize)
            .is_none_or(|column| column.hashes.len() == COLUMN)
        {
            self.newest = self.free.pop().unwrap_or(self.columns.len() as u32);
            if self.columns.len() == self.newest as usize {
                self.columns.reserve_exact(self.columns.len() / 4 + 1);
                self.columns.push(HashColumn::default());
            }
        }
        u64::from(self.newest) << COLUMN_BITS
            | self.columns[self.newest as usize].hashes.len() as u64
    }

    /// Loads the table entries of these blocks into the CPU cache.
    pub(super) fn prefetch(&self, blocks: &[EngineBlockHash]) {
        self.table.prefetch(blocks.iter());
    }

    /// Removes a block. Returns whether it was held, and where.
    pub(super) fn remove(&mut self, block: EngineBlockHash) -> Holding {
        let Some(number) = self.find(block) else {
            return Holding::Absent;
        };
        let position = self.position_at(number);
        self.table
            .remove(block, number, |number| hash_at(&self.columns, number));
        self.without_position -= usize::from(position.is_none());
        if self.table.is_empty() {
            *self = Self::default();
        } else {
            self.mark_removed(number);
        }
        Holding::from_held_position(position)
    }

    /// Marks a hash as removed from its column. The table must no longer refer to it there.
    fn mark_removed(&mut self, number: u64) {
        let (number, at) = split(number);
        let column = &mut self.columns[number];
        column.mark_removed(at);
        if column.hashes.len() > 2 * column.live + 64 || column.live == 0 {
            self.compact_column(number);
        }
    }

    /// Records the position of a held block.
    pub(super) fn set_position(&mut self, block: EngineBlockHash, position: Position) {
        let Some(number) = self.find(block) else {
            return;
        };
        self.without_position -= usize::from(self.position_at(number).is_none());
        let (column, at) = split(number);
        if at + 1 == self.columns[column].hashes.len() {
            self.columns[column].pop();
            self.columns[column].push(block, Some(position));
        } else {
            self.relocate(block, number, Some(position));
            self.mark_removed(number);
        }
    }

    /// Appends a hash that is already in the table to the newest column.
    fn relocate(&mut self, block: EngineBlockHash, number: u64, position: Option<Position>) {
        let next = self.next_number();
        self.columns[split(next).0].push(block, position);
        self.table.renumber(block, number, next);
    }

    /// Moves a column's hashes to the end of the newest one, and frees the column.
    fn compact_column(&mut self, number: usize) {
        let column = std::mem::take(&mut self.columns[number]);
        if self.newest as usize != number {
            self.free.push(number as u32);
        }
        for live in column.iter() {
            self.relocate(
                live.block,
                (number << COLUMN_BITS | live.index) as u64,
                live.position,
            );
        }
    }

    /// Compacts up to four columns that have many holes. Later calls handle the rest.
    pub(super) fn compact(&mut self) {
        let has_holes =
            |column: &HashColumn| column.hashes.len() > column.live + column.live / 16 + 64;
        let columns = (0..self.columns.len()).filter(|number| has_holes(&self.columns[*number]));
        for number in columns.take(4).collect::<Vec<_>>() {
            self.compact_column(number);
        }
    }

    /// Returns all held blocks with their positions.
    pub(super) fn iter(&self) -> impl Iterator<Item = (EngineBlockHash, Option<Position>)> {
        self.columns
            .iter()
            .flat_map(HashColumn::iter)
            .map(|live| (live.block, live.position))
    }

    /// Returns slices of the hashes of consecutive blocks, each with its start position if known.
    pub(super) fn ranges(&self) -> impl Iterator<Item = (Option<Position>, &[EngineBlockHash])> {
        self.columns.iter().flat_map(HashColumn::live_ranges)
    }

    pub(super) fn heap_bytes(&self) -> usize {
        vec_bytes::<HashColumn>(self.columns.capacity())
            + vec_bytes::<u32>(self.free.capacity())
            + self.table.heap_bytes()
            + self
                .columns
                .iter()
                .map(HashColumn::heap_bytes)
                .sum::<usize>()
    }

    /// Checks that table, columns, ranges and counts agree.
    pub(super) fn check(&self) -> Result<(), BrokenInvariant> {
        let mut live = 0;
        let mut without_position = 0;
        for (block, position) in self.iter() {
            live += 1;
            without_position += usize::from(position.is_none());
            if self.holding(block) != Holding::from_held_position(position) {
                return Err(BrokenInvariant(format!(
                    "{block} is at {position:?}, but is found at {:?}",
                    self.holding(block)
                )));
            }
        }
        let counted: usize = self.columns.iter().map(|column| column.live).sum();
        let ascending = |column: &HashColumn| {
            column
                .ranges
                .windows(2)
                .all(|pair| pair[0].first < pair[1].first)
        };
        if (live, live, without_position) != (self.len(), counted, self.without_position)
            || !self.columns.iter().all(ascending)
        {
            return Err(BrokenInvariant(format!(
                "{live} hashes, {without_position} without position; counted {}, {counted} and {}",
                self.len(),
                self.without_position
            )));
        }
        Ok(())
    }
}

/// A column entry that is not a hole.
struct LiveHash {
    /// Index in the column.
    index: usize,
    block: EngineBlockHash,
    position: Option<Position>,
}

impl HashColumn {
    fn push(&mut self, block: EngineBlockHash, position: Option<Position>) {
        let at = self.hashes.len() as u32;
        let (run, offset) =
            position.map_or((NO_RUN, 0), |position| (position.run, position.offset));
        let continues = self.ranges.last().is_some_and(|last| {
            last.run == run && (run == NO_RUN || last.offset + (at - last.first) == offset)
        });
        if !continues {
            if self.ranges.len() == self.ranges.capacity() {
                self.ranges.reserve_exact(self.ranges.len() / 4 + 4);
            }
            self.ranges.push(HashRange {
                first: at,
                run,
                offset,
            });
        }
        if self.hashes.len() == self.hashes.capacity() {
            self.hashes
                .reserve_exact((self.hashes.len() / 2 + 16).min(COLUMN - self.hashes.len()));
        }
        self.hashes.push(block);
        self.live += 1;
    }

    /// Removes the last hash, which must not be a hole.
    fn pop(&mut self) {
        self.hashes.pop();
        self.live -= 1;
        if self
            .ranges
            .last()
            .is_some_and(|last| last.first as usize == self.hashes.len())
        {
            self.ranges.pop();
        }
    }

    fn position(&self, at: usize) -> Option<Position> {
        let after = self
            .ranges
            .partition_point(|range| range.first as usize <= at);
        self.ranges.get(after.checked_sub(1)?)?.position(at)
    }

    fn is_hole(&self, at: usize) -> bool {
        self.holes
            .get(at / 64)
            .is_some_and(|word| word >> (at % 64) & 1 == 1)
    }

    fn mark_removed(&mut self, at: usize) {
        if self.holes.len() <= at / 64 {
            self.holes.resize(at / 64 + 1, 0);
        }
        self.holes[at / 64] |= 1 << (at % 64);
        self.live -= 1;
    }

    /// Returns the ranges, each with the index at which it ends.
    fn ranges(&self) -> impl Iterator<Item = (&HashRange, usize)> {
        let ends = self
            .ranges
            .iter()
            .skip(1)
            .map(|next| next.first as usize)
            .chain([self.hashes.len()]);
        self.ranges.iter().zip(ends)
    }

    /// Returns the ranges, split at holes.
    fn live_ranges(&self) -> impl Iterator<Item = (Option<Position>, &[EngineBlockHash])> {
        self.ranges().flat_map(move |(range, end)| {
            let mut next = range.first as usize;
            std::iter::from_fn(move || {
                let start = (next..end).find(|at| !self.is_hole(*at))?;
                next = (start..end).find(|at| self.is_hole(*at)).unwrap_or(end);
                Some((range.position(start), &self.hashes[start..next]))
            })
        })
    }

    /// Returns the hashes that were not removed.
    fn iter(&self) -> impl Iterator<Item = LiveHash> {
        self.ranges().flat_map(move |(range, end)| {
            let live = (range.first as usize..end).filter(|at| !self.is_hole(*at));
            live.map(|at| LiveHash {
                index: at,
                block: self.hashes[at],
                position: range.position(at),
            })
        })
    }

    fn heap_bytes(&self) -> usize {
        vec_bytes::<EngineBlockHash>(self.hashes.capacity())
            + vec_bytes::<u64>(self.holes.capacity())
            + vec_bytes::<HashRange>(self.ranges.capacity())
    }
}

impl HashRange {
    fn position(&self, at: usize) -> Option<Position> {
        let offset = self.offset + (at as u32 - self.first);
        (self.run != NO_RUN).then_some(Position {
            run: self.run,
            offset,
        })
    }
}

#[cfg(test)]
#[path = "private_test.rs"]
mod tests;
