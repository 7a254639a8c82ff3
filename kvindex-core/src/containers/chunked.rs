//! Chunked vectors. Growing never moves existing items, and unused memory is freed chunk by chunk,
//! so the cost of any operation is bounded by the chunk size.

use std::collections::BTreeSet;

use crate::heap::vec_bytes;

const BITS: u32 = 12;
/// Items per chunk.
const CHUNK: usize = 1 << BITS;

/// A vector in chunks of 4096 items.
#[derive(Debug, Clone)]
pub(crate) struct ChunkedVec<T> {
    chunks: Vec<Vec<T>>,
}

impl<T> Default for ChunkedVec<T> {
    fn default() -> Self {
        Self { chunks: Vec::new() }
    }
}

/// Splits an item's index into the chunk index and the offset within that chunk.
fn split(at: u32) -> (usize, usize) {
    ((at >> BITS) as usize, at as usize & (CHUNK - 1))
}

impl<T> ChunkedVec<T> {
    #[inline]
    pub(crate) fn get(&self, at: u32) -> Option<&T> {
        let (chunk, at) = split(at);
        self.chunks.get(chunk)?.get(at)
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, at: u32) -> Option<&mut T> {
        let (chunk, at) = split(at);
        self.chunks.get_mut(chunk)?.get_mut(at)
    }

    /// Iterates over the items with their indices, skipping freed chunks.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, &T)> {
        (0u32..)
            .zip(&self.chunks)
            .flat_map(|(chunk, items)| (chunk << BITS..).zip(items))
    }

    /// Returns the item at index `at`. If it does not exist, fills its chunk with defaults up to
    /// and including `at`.
    pub(crate) fn get_or_default(&mut self, at: u32) -> &mut T
    where
        T: Default,
    {
        let (chunk, at) = split(at);
        if self.chunks.len() <= chunk {
            self.chunks.resize_with(chunk + 1, Vec::new);
        }
        let items = &mut self.chunks[chunk];
        if items.len() <= at {
            reserve(items, chunk);
            items.resize_with(at + 1, T::default);
        }
        &mut items[at]
    }

    /// Removes the chunk that contains this item, and returns its items.
    pub(crate) fn take_chunk(&mut self, at: u32) -> Vec<T> {
        let items = self.chunks.get_mut(split(at).0).map(std::mem::take);
        self.drop_empty();
        items.unwrap_or_default()
    }

    /// Removes the last chunk, and returns its items; empty if there is no chunk.
    pub(crate) fn take_last_chunk(&mut self) -> Vec<T> {
        self.chunks.pop().unwrap_or_default()
    }

    fn drop_empty(&mut self) {
        while self.chunks.last().is_some_and(Vec::is_empty) {
            self.chunks.pop();
        }
        if self.chunks.is_empty() {
            self.chunks = Vec::new();
        }
    }

    /// Returns the highest index plus one, which equals the number of items if no chunk was freed.
    pub(crate) fn len(&self) -> usize {
        self.chunks
            .last()
            .map_or(0, |last| (self.chunks.len() - 1) * CHUNK + last.len())
    }

    pub(crate) fn push(&mut self, item: T) {
        if self.chunks.last().is_none_or(|last| last.len() == CHUNK) {
            self.chunks.push(Vec::new());
        }
        let chunk = self.chunks.len() - 1;
        reserve(&mut self.chunks[chunk], chunk);
        self.chunks[chunk].push(item);
    }

    pub(crate) fn pop(&mut self) -> Option<T> {
        let last = self.chunks.last_mut()?;
        let item = last.pop();
        if last.is_empty() {
            self.drop_empty();
        }
        item
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        let chunks = self
            .chunks
            .iter()
            .map(|items| vec_bytes::<T>(items.capacity()));
        vec_bytes::<Vec<T>>(self.chunks.capacity()) + chunks.sum::<usize>()
    }
}

/// Allocates a whole chunk at once, except for the first one, which may stay small.
fn reserve<T>(items: &mut Vec<T>, chunk: usize) {
    if chunk > 0 && items.capacity() == 0 {
        items.reserve_exact(CHUNK);
    }
}

impl<T> std::ops::Index<u32> for ChunkedVec<T> {
    type Output = T;

    #[inline]
    fn index(&self, at: u32) -> &T {
        let (chunk, at) = split(at);
        &self.chunks[chunk][at]
    }
}

impl<T> std::ops::IndexMut<u32> for ChunkedVec<T> {
    #[inline]
    fn index_mut(&mut self, at: u32) -> &mut T {
        let (chunk, at) = split(at);
        &mut self.chunks[chunk][at]
    }
}

impl<T> FromIterator<T> for ChunkedVec<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let mut all = Self::default();
        items.into_iter().for_each(|item| all.push(item));
        all
    }
}

/// Allocates ids for items of a [`ChunkedVec`] that cannot be moved. Released ids are reused,
/// lowest chunk first, so that the last chunks become empty.
#[derive(Debug, Default)]
pub(crate) struct IdAllocator {
    chunks: Vec<ChunkIds>,
    /// Indices of the chunks that have free ids.
    open: BTreeSet<u32>,
}

#[derive(Debug, Default)]
struct ChunkIds {
    /// High-water mark: offsets from here on were never allocated.
    end: u16,
    free_list: Vec<u16>,
}

impl IdAllocator {
    /// Returns the id that the next [`allocate`](Self::allocate) will return.
    pub(crate) fn peek(&self) -> u32 {
        let chunk = self
            .open
            .first()
            .copied()
            .unwrap_or(self.chunks.len() as u32);
        let ids = self.chunks.get(chunk as usize);
        let at = ids.map_or(0, |ids| ids.free_list.last().copied().unwrap_or(ids.end));
        chunk << BITS | u32::from(at)
    }

    pub(crate) fn allocate(&mut self) -> u32 {
        let number = self.peek();
        let chunk = number >> BITS;
        if self.chunks.len() == chunk as usize {
            self.chunks.push(ChunkIds::default());
            self.open.insert(chunk);
        }
        let ids = &mut self.chunks[chunk as usize];
        if ids.free_list.pop().is_none() {
            ids.end += 1;
        }
        if ids.free_list.is_empty() && usize::from(ids.end) == CHUNK {
            self.open.remove(&chunk);
        }
        number
    }

    /// Releases an id for reuse. Returns true if its whole chunk is now unused.
    pub(crate) fn release(&mut self, number: u32) -> bool {
        let (chunk, at) = split(number);
        let ids = &mut self.chunks[chunk];
        ids.free_list.push(at as u16);
        let unused = ids.free_list.len() == usize::from(ids.end);
        if unused {
            *ids = ChunkIds::default();
        }
        self.open.insert(chunk as u32);
        unused
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        let returned = self
            .chunks
            .iter()
            .map(|ids| vec_bytes::<u16>(ids.free_list.capacity()));
        vec_bytes::<ChunkIds>(self.chunks.capacity()) + returned.sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growing_does_not_move_items() {
        let mut items: ChunkedVec<u32> = (0..2 * CHUNK as u32).collect();
        let at = |items: &ChunkedVec<u32>, number| std::ptr::from_ref(&items[number]);
        let before = at(&items, 5000);
        (0..100_000).for_each(|number| items.push(number));
        *items.get_or_default(1_000_000) = 7;
        assert_eq!(
            (at(&items, 5000), items.get(1_000_000), items.get(1_000_001)),
            (before, Some(&7), None)
        );
        items.take_chunk(1_000_000);
        while items.len() > 5001 {
            items.pop();
        }
        assert_eq!((at(&items, 5000), items.pop()), (before, Some(5000)));
        items
            .iter()
            .for_each(|(number, item)| assert_eq!(number, *item));
    }

    #[test]
    fn numbers_are_unique_until_returned() {
        let mut numbers = IdAllocator::default();
        let mut used = BTreeSet::new();
        let mut x = 3u32;
        for step in 0..200_000 {
            x = x.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            let number = x >> 8 & 0x7fff;
            // Grow to tens of thousands of ids, then shrink to none.
            if step < 60_000 && x >> 31 == 0 || !used.contains(&number) && step < 100_000 {
                let next = numbers.peek();
                assert!(numbers.allocate() == next && used.insert(next));
            } else if let Some(number) = used.range(number..).next().or(used.first()).copied() {
                used.remove(&number);
                let chunk = number >> BITS << BITS;
                let unused = used.range(chunk..chunk + CHUNK as u32).next().is_none();
                assert_eq!(numbers.release(number), unused);
            }
        }
        assert!(used.is_empty());
        assert_eq!(numbers.allocate(), 0);
    }
}
