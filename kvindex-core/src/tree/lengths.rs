//! Step 1 of a query: the length of the prefix that each cache holds, for all caches and levels at once.
//!
//! The segments along a prompt are read in order, and a cache drops out at the first one that it lacks. This is where
//! the blocks of a cache's levels (device, host, disk, external) add up: see [`add_up_levels`].

use super::PrefixTree;
use super::owner_set::{FIRST_LEVEL, OwnerSet, Word};
use super::run::{NamespaceId, RunRange};
use crate::hash::SequenceHash;

/// Where the blocks of a prompt are in the tree, first to last. Blocks that are not in the tree are left out.
#[derive(Debug, Default)]
pub(crate) struct Path(Vec<PathRange>);

/// Consecutive blocks of a prompt in one run.
#[derive(Debug, Clone, Copy)]
struct PathRange {
    range: RunRange,
    /// Index of the first block in the prompt.
    start: usize,
}

/// Up to sixteen caches whose prefixes are measured.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidates {
    /// All levels of the caches. While they are measured: the levels whose prefix has not ended yet.
    pub(crate) caches: Word,
    /// The levels whose blocks count.
    pub(crate) owners: u64,
}

/// Turns "this level holds the block" into "this level or a faster one holds the block", for sixteen caches.
#[inline]
pub(crate) fn add_up_levels(holders: u64) -> u64 {
    let with_neighbour = holders | (holders << 1) & (FIRST_LEVEL * 0b1110);
    with_neighbour | (with_neighbour << 2) & (FIRST_LEVEL * 0b1100)
}

impl Path {
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    /// Records that the prompt's blocks from index `start` on are at `range`.
    pub(crate) fn push(&mut self, start: usize, range: RunRange) {
        self.0.push(PathRange { range, start });
    }

    /// Returns the index after each range's last block in the prompt, ascending.
    pub(crate) fn ends(&self) -> impl DoubleEndedIterator<Item = usize> + ExactSizeIterator {
        self.0.iter().map(|path| path.start + path.range.len)
    }

    /// Returns the index after the last block that was found.
    pub(crate) fn end(&self) -> usize {
        self.ends().next_back().unwrap_or(0)
    }
}

impl PrefixTree {
    /// Extends `path` along `hashes`, up to the first block that is not in the tree. With `over_holes`, continues to
    /// the end of the prompt, at the cost of one lookup per missing block. O(runs) otherwise.
    ///
    /// Only the first blocks of runs are looked up: a block inside a run is reached through the block before it, which
    /// is also part of the prompt.
    pub(crate) fn follow(
        &self,
        namespace: NamespaceId,
        hashes: &[SequenceHash],
        over_holes: bool,
        path: &mut Path,
    ) {
        let mut at = path.end();
        while let Some(first) = hashes.get(at) {
            match self.head(namespace, *first) {
                Some(head) => {
                    let len = self.match_len(head, &hashes[at..]);
                    path.push(at, head.range(len));
                    at += len;
                }
                None if over_holes => at += 1,
                None => return,
            }
        }
    }

    /// Measures the prefix that each level of each candidate holds together with the faster levels. Calls `on_end` with
    /// a length in blocks and the levels whose prefix has that length; every level once, shortest first.
    ///
    /// `candidates` must ascend, and are used up. O(segments × words).
    pub(crate) fn lengths(
        &self,
        path: &Path,
        candidates: &mut Vec<Candidates>,
        mut on_end: impl FnMut(usize, Word),
    ) {
        let mut length = 0;
        for (end, holders) in self.segments(path) {
            let Some(holders) = holders.filter(|_| !candidates.is_empty()) else {
                break;
            };
            let mut holders = holders.words();
            candidates.retain_mut(|Candidates { caches, owners }| {
                let ended =
                    caches.bits & !add_up_levels(skip_to(&mut holders, caches.index) & *owners);
                if ended != 0 {
                    on_end(
                        length,
                        Word {
                            bits: ended,
                            ..*caches
                        },
                    );
                    caches.bits &= !ended;
                }
                caches.bits != 0
            });
            length = end;
        }
        candidates
            .drain(..)
            .for_each(|left| on_end(length, left.caches));
    }

    /// Returns the segments of a path, each as its end in the prompt and its owners; `None` for missing blocks.
    pub(crate) fn segments<'a>(
        &'a self,
        path: &'a Path,
    ) -> impl Iterator<Item = (usize, Option<&'a OwnerSet>)> {
        let mut ranges = path.0.iter().peekable();
        let mut reached = 0;
        // The segments left in the current range, the range's end in the prompt, and prompt index minus run offset.
        let mut segments = [].iter();
        let mut end = 0;
        let mut shift = 0;
        std::iter::from_fn(move || {
            if reached == end {
                let PathRange { range, start } = **ranges.peek()?;
                if start > reached {
                    reached = start;
                    end = start;
                    return Some((start, None));
                }
                ranges.next();
                let all = self.run(range.start.run).segments();
                let offset = range.start.offset;
                let first = if offset == 0 {
                    0
                } else {
                    all.partition_point(|segment| segment.end <= offset)
                };
                segments = all[first..].iter();
                end = start + range.len;
                shift = start as isize - offset as isize;
            }
            let segment = segments.next()?;
            reached = ((segment.end as isize + shift) as usize).min(end);
            Some((reached, Some(&segment.owners)))
        })
    }
}

/// Drops the words before word `index`, and returns the bits of that word.
#[inline]
fn skip_to(words: &mut &[Word], index: u32) -> u64 {
    while let Some((word, rest)) = words.split_first().filter(|(word, _)| word.index <= index) {
        *words = rest;
        if word.index == index {
            return word.bits;
        }
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::owner_set::{CacheId, LEVELS, OwnerSlot};
    use proptest::prelude::*;

    const BLOCKS: usize = 12;
    const CACHES: u32 = 40;

    proptest! {
        #![proptest_config(kvindex_testkit::cases(256, 10_000))]
        #[test]
        fn lengths_match_a_matrix_model(
            stores in prop::collection::vec((0..CACHES * LEVELS, 0..BLOCKS, 1..=BLOCKS, any::<bool>()), 1..200),
            counted in any::<u64>(),
        ) {
            let mut tree = PrefixTree::default();
            let mut held = [[false; BLOCKS]; (CACHES * LEVELS) as usize];
            let hashes: Vec<SequenceHash> = (1..=BLOCKS as u64).map(SequenceHash).collect();
            let location = tree.locate(NamespaceId(0), None, &hashes);
            tree.create(location, &hashes);
            tree.store(location.range, OwnerSlot(CACHES * LEVELS));
            for (owner, start, len, from_start) in stores {
                let start = if from_start { 0 } else { start };
                let len = len.min(BLOCKS - start);
                tree.store(location.range.start.plus(start).range(len), OwnerSlot(owner));
                held[owner as usize][start..start + len].fill(true);
            }
            let mut caches = OwnerSet::default();
            caches.extend((0..CACHES).map(|cache| CacheId(cache).word()));
            let mut candidates = caches.words().iter().map(|word| Candidates { caches: *word, owners: counted }).collect();
            let mut path = Path::default();
            let mut found = Vec::new();
            tree.follow(NamespaceId(0), &hashes, false, &mut path);
            tree.lengths(&path, &mut candidates, |length, word| found.extend(word.owners().map(|owner| (owner.0, length))));
            found.sort_unstable();
            let holds = |owner: u32, block: usize| counted >> (owner % 64) & 1 == 1 && held[owner as usize][block];
            let length = |owner: u32| {
                let levels = owner / LEVELS * LEVELS..=owner;
                (0..BLOCKS).take_while(|block| levels.clone().any(|level| holds(level, *block))).count()
            };
            prop_assert_eq!(found, (0..CACHES * LEVELS).map(|owner| (owner, length(owner))).collect::<Vec<_>>());
        }
    }
}
