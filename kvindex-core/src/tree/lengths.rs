//! Step 1 of a query: the length of the prefix that each stream holds, for all streams and tiers at
//! once. A segment is a range of consecutive blocks with the same owners.
//!
//! The segments along a prompt are read in order, and a stream drops out at the first one that it
//! lacks. This is where the blocks of a stream's tiers (device, host, disk, external) add up: see
//! [`add_up_tiers`].
//!
//! For example, a stream holds the first two blocks of a prompt on the device, the third on the
//! host, and the fourth nowhere. Its length is then 2 for the device, and 3 for the host and each
//! slower tier.

use super::PrefixTree;
use super::owner_set::{FIRST_TIER, OwnerSet, Word};
use super::run::{NamespaceId, RunRange};
use crate::hash::SequenceHash;

/// The locations of a prompt's blocks in the tree, in prompt order. Blocks that are not in the tree
/// are omitted.
#[derive(Debug, Default)]
pub(crate) struct Path(Vec<PathRange>);

/// Consecutive blocks of a prompt that lie in one run.
#[derive(Debug, Clone, Copy)]
struct PathRange {
    range: RunRange,
    /// Index of the first block in the prompt.
    start: usize,
}

/// What [`PrefixTree::follow`] does at a block that is not in the tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AtHole {
    Stop,
    /// Continues after at most this many missing blocks in a row, at the cost of one lookup for
    /// each.
    SkipUpTo(usize),
}

/// Up to sixteen streams whose prefixes are measured together. They share one 64-bit word of a bit
/// set, with four bits per stream: one for each tier.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidates {
    /// One bit for each tier of each stream. During the measurement, a bit is cleared when that
    /// tier's prefix ends.
    pub(crate) streams: Word,
    /// Mask of the tiers whose blocks count toward the prefix.
    pub(crate) owners: u64,
}

/// Turns "this tier holds the block" into "this tier or a faster one holds the block", for sixteen
/// streams.
#[inline]
pub(crate) fn add_up_tiers(segment_owners: u64) -> u64 {
    let with_neighbour = segment_owners | (segment_owners << 1) & (FIRST_TIER * 0b1110);
    with_neighbour | (with_neighbour << 2) & (FIRST_TIER * 0b1100)
}

impl Path {
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    /// Records that the prompt's blocks from index `start` on are at `range`.
    pub(crate) fn push(&mut self, start: usize, range: RunRange) {
        self.0.push(PathRange { range, start });
    }

    /// Returns each range, with the index of its first block in the prompt.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = (usize, RunRange)> {
        self.0.iter().map(|path| (path.start, path.range))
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
    /// Extends `path` along `hashes`. O(runs) up to the first block that is not in the tree.
    ///
    /// Only the first blocks of runs are looked up: a block inside a run is reached through the
    /// block before it, which is also part of the prompt.
    pub(crate) fn follow(
        &self,
        namespace: NamespaceId,
        hashes: &[SequenceHash],
        at_hole: AtHole,
        path: &mut Path,
    ) {
        let mut at = path.end();
        while let Some(first) = hashes.get(at) {
            match self.head(namespace, *first) {
                Some(head) => {
                    let len = self.run(head.run).match_len(0, &hashes[at..]);
                    path.push(at, head.range(len));
                    at += len;
                }
                None => match at_hole {
                    AtHole::SkipUpTo(blocks) if at - path.end() < blocks => at += 1,
                    AtHole::SkipUpTo(_) | AtHole::Stop => return,
                },
            }
        }
    }

    /// Measures the prefix that each tier of each candidate holds together with the faster tiers.
    /// Calls `on_end` with a length in blocks and the tiers whose prefix has that length. Each tier
    /// is reported once, shortest prefix first.
    ///
    /// `candidates` must be sorted by ascending word index, and is drained. O(segments ×
    /// `candidates.len()`).
    pub(crate) fn lengths(
        &self,
        path: &Path,
        candidates: &mut Vec<Candidates>,
        mut on_end: impl FnMut(usize, Word),
    ) {
        let mut length = 0;
        for (end, segment_owners) in self.segments(path) {
            let Some(segment_owners) = segment_owners.filter(|_| !candidates.is_empty()) else {
                break;
            };
            let mut segment_owners = segment_owners.words();
            candidates.retain_mut(|Candidates { streams, owners }| {
                let ended = streams.bits
                    & !add_up_tiers(skip_to(&mut segment_owners, streams.index) & *owners);
                if ended != 0 {
                    on_end(
                        length,
                        Word {
                            bits: ended,
                            ..*streams
                        },
                    );
                    streams.bits &= !ended;
                }
                streams.bits != 0
            });
            length = end;
        }
        candidates
            .drain(..)
            .for_each(|left| on_end(length, left.streams));
    }

    /// Returns the segments of a path, each as its end in the prompt and its owners; `None` for
    /// missing blocks.
    pub(crate) fn segments<'a>(
        &'a self,
        path: &'a Path,
    ) -> impl Iterator<Item = (usize, Option<&'a OwnerSet>)> {
        let mut ranges = path.0.iter().peekable();
        let mut reached = 0;
        // State of the current range: its remaining `segments`, its `end` in the prompt, and the
        // `shift` that converts an offset in its run to an index in the prompt.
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
    use crate::tree::owner_set::{OwnerNumber, StreamNumber, TIERS_PER_STREAM};
    use proptest::prelude::*;

    const BLOCKS: usize = 12;
    const STREAMS: u32 = 40;

    proptest! {
        #![proptest_config(kvindex_testkit::cases(256, 10_000))]
        #[test]
        fn lengths_match_a_matrix_model(
            stores in prop::collection::vec((0..STREAMS * TIERS_PER_STREAM, 0..BLOCKS, 1..=BLOCKS, any::<bool>()), 1..200),
            counted in any::<u64>(),
        ) {
            let mut tree = PrefixTree::default();
            let mut held = [[false; BLOCKS]; (STREAMS * TIERS_PER_STREAM) as usize];
            let hashes: Vec<SequenceHash> = (1..=BLOCKS as u64).map(SequenceHash).collect();
            let location = tree.locate(NamespaceId(0), None, &hashes);
            tree.create(location, &hashes);
            tree.store(location.range, OwnerNumber(STREAMS * TIERS_PER_STREAM));
            for (owner, start, len, from_start) in stores {
                let start = if from_start { 0 } else { start };
                let len = len.min(BLOCKS - start);
                tree.store(location.range.start.plus(start).range(len), OwnerNumber(owner));
                held[owner as usize][start..start + len].fill(true);
            }
            let mut streams = OwnerSet::default();
            streams.extend((0..STREAMS).map(|stream_number| StreamNumber(stream_number).word()));
            let mut candidates = streams.words().iter().map(|word| Candidates { streams: *word, owners: counted }).collect();
            let mut path = Path::default();
            let mut found = Vec::new();
            tree.follow(NamespaceId(0), &hashes, AtHole::Stop, &mut path);
            tree.lengths(&path, &mut candidates, |length, word| found.extend(word.owners().map(|owner| (owner.0, length))));
            found.sort_unstable();
            let holds = |owner: u32, block: usize| counted >> (owner % 64) & 1 == 1 && held[owner as usize][block];
            let length = |owner: u32| {
                let tiers = owner / TIERS_PER_STREAM * TIERS_PER_STREAM..=owner;
                (0..BLOCKS).take_while(|block| tiers.clone().any(|faster| holds(faster, *block))).count()
            };
            prop_assert_eq!(found, (0..STREAMS * TIERS_PER_STREAM).map(|owner| (owner, length(owner))).collect::<Vec<_>>());
        }
    }
}
