//! Maps a prompt's hashes to stretches of runs, and these to the length of the prefix that each owner holds.

use super::prefix::{LengthSink, RemainingOwners};
use crate::hash::{EngineBlockHash, SequenceHash};
use crate::index::{HashDomain, IndexReader, NamespaceId, OwnerSet, OwnerSlot, Position, Segment, bits};

/// Consecutive prompt blocks in one run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PathStretch {
    pub(crate) run: u32,
    /// Offset of the first block in the run. 0 unless the blocks were looked up by engine hashes.
    pub(crate) offset: u32,
    /// Index of the first block in the prompt.
    pub(crate) start: usize,
    /// Index after the last block in the prompt.
    pub(crate) end: usize,
}

impl PathStretch {
    /// Returns the segments of the stretch, each as its end in the prompt and its owners.
    fn segments<'a>(
        &self,
        reader: &IndexReader<'a>,
    ) -> impl Iterator<Item = (usize, &'a OwnerSet)> + use<'a> {
        let Self { run, offset, start, end } = *self;
        let segments = reader.tree().run(run).map_or(&[][..], |run| run.holders.segments());
        let first = if offset == 0 { 0 } else { segments.partition_point(|segment| segment.end <= offset) };
        let mut reached = start;
        segments[first..].iter().map_while(move |Segment { end: segment_end, owners }| {
            let segment_end = (start + (segment_end - offset) as usize).min(end);
            (std::mem::replace(&mut reached, segment_end) < end).then_some((segment_end, owners))
        })
    }
}

/// Extends `path` with the stretches that contain `hashes`, up to the first block that is not in the tree. With
/// `over_holes`, continues to the end of the prompt, at the cost of one lookup per missing block. Each stretch starts
/// at the head of a run, because a block inside a run is reached through the block before it, which is also part of the
/// prompt.
pub(crate) fn walk(
    reader: &IndexReader<'_>,
    namespace_id: NamespaceId,
    hashes: &[SequenceHash],
    over_holes: bool,
    path: &mut Vec<PathStretch>,
) {
    let tree = reader.tree();
    let mut at = path.last().map_or(0, |last| last.end);
    while let Some(head) = hashes.get(at) {
        match tree.head(namespace_id, *head) {
            Some(run) => {
                let n = tree.match_len(Position { run, offset: 0 }, &hashes[at..]);
                path.push(PathStretch { run, offset: 0, start: at, end: at + n });
                at += n;
            }
            None if over_holes => at += 1,
            None => return,
        }
    }
}

/// Extends `path` with the stretches of blocks that have these engine hashes, if the model's engines share them.
/// O(stretches + unknown hashes).
pub(crate) fn walk_engine_hashes(
    reader: &IndexReader<'_>,
    domain: HashDomain,
    hashes: &[EngineBlockHash],
    path: &mut Vec<PathStretch>,
) {
    let (shared, mut at) = (reader.held_blocks().shared_hashes, 0);
    while let Some(hash) = hashes.get(at) {
        let start = at;
        at += 1;
        if let Some(position) = shared.find(domain, *hash) {
            at = start + shared.match_len(domain, position, &hashes[start..]).max(1);
            path.push(PathStretch { run: position.run, offset: position.offset, start, end: at });
        }
    }
}

/// Returns the segments of a path, each as its end in the prompt and its owners; `None` for missing blocks.
pub(super) fn segments<'a>(
    reader: &IndexReader<'a>,
    path: &'a [PathStretch],
) -> impl Iterator<Item = (usize, Option<&'a OwnerSet>)> {
    let (reader, mut reached) = (*reader, 0);
    path.iter().flat_map(move |stretch| {
        let hole = (stretch.start > reached).then_some((stretch.start, None));
        reached = stretch.end;
        hole.into_iter().chain(stretch.segments(&reader).map(|(end, owners)| (end, Some(owners))))
    })
}

/// Returns the owners of each block of a path; `None` for missing blocks.
pub(super) fn owners_of_blocks<'a>(
    reader: &IndexReader<'a>,
    path: &'a [PathStretch],
) -> impl Iterator<Item = Option<&'a OwnerSet>> {
    let mut start = 0;
    segments(reader, path)
        .flat_map(move |(end, owners)| std::iter::repeat_n(owners, end - std::mem::replace(&mut start, end)))
}

/// A set of owners as words of bits, for fast intersection tests.
pub(super) struct OwnerWords(Vec<(usize, u64)>);

impl OwnerWords {
    pub(super) fn of(owners: &[OwnerSlot]) -> Self {
        let mut words: Vec<(usize, u64)> = Vec::new();
        for owner in owners {
            let (word, bit) = (owner.index() / 64, 1 << (owner.0 % 64));
            match words.iter_mut().rfind(|(known, _)| *known == word) {
                Some((_, bits)) => *bits |= bit,
                None => words.push((word, bit)),
            }
        }
        Self(words)
    }

    /// Returns true if one of these owners is in `owners`.
    pub(super) fn intersects(&self, owners: &OwnerSet) -> bool {
        self.0.iter().any(|(word, bits)| owners.word(*word) & bits != 0)
    }
}

/// Length of the prefix that each owner holds, in blocks.
#[derive(Debug, Default)]
pub(crate) struct Depths {
    table: DepthTable,
    remaining: RemainingOwners,
}

#[derive(Debug, Default)]
struct DepthTable {
    /// By owner; 0 for owners that lack the first block.
    depths: Vec<u32>,
    /// Owners that hold the first block.
    holders: Vec<OwnerSlot>,
}

impl LengthSink for DepthTable {
    fn add(&mut self, i: usize, owners: u64, blocks: u32) {
        for owner in bits(i, owners) {
            if let Some(depth) = self.depths.get_mut(owner.index()) {
                *depth = blocks;
                self.holders.push(owner);
            }
        }
    }
}

impl Depths {
    pub(crate) fn of(&self, owner: OwnerSlot) -> usize {
        self.table.depths.get(owner.index()).map_or(0, |depth| *depth as usize)
    }

    /// Returns all owners that hold the first block, with the length of their prefix.
    pub(super) fn all(&self) -> impl Iterator<Item = (OwnerSlot, u32)> {
        self.table.holders.iter().filter_map(|owner| Some((*owner, *self.table.depths.get(owner.index())?)))
    }

    /// Measures the prefix of each owner along a path.
    pub(crate) fn measure(&mut self, reader: &IndexReader<'_>, path: &[PathStretch]) {
        let Self { table, remaining } = self;
        for owner in table.holders.drain(..) {
            table.depths[owner.index()] = 0;
        }
        table.depths.resize(reader.registry().slot_count(), 0);
        let mut reached = 0;
        for stretch in path {
            if stretch.start > reached {
                break;
            }
            for (end, owners) in stretch.segments(reader) {
                if reached == 0 {
                    let (base, words) = owners.words();
                    remaining.start(base, words.iter().copied());
                } else if !remaining.keep(owners, reached, table) {
                    return;
                }
                reached = end;
            }
        }
        if reached > 0 {
            remaining.keep(&OwnerSet::Empty, reached, table);
        }
    }
}
