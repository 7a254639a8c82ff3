//! The prefix tree. It consists of runs, chains of consecutive blocks, which are found by their first sequence hash.
//!
//! A sequence hash identifies a block together with its prefix. So a block has one position per namespace, one table of
//! first blocks replaces a map of children in every node, and comparing one hash proves that all blocks before it are
//! equal too. A chain that branches off in the middle of a run starts a new run, and the existing run is not split. So
//! a position stays valid while any owner holds the block.

pub(crate) mod holders;
pub(crate) mod namespaces;
pub(crate) mod owner_set;
pub(crate) mod search;
pub(crate) mod sizes;

use std::ops::Range;

use crate::hash::SequenceHash;
use crate::index::containers::chunked::{ChunkedVec, IdAllocator};
use crate::index::containers::table::NumberTable;
use crate::index::memory::vec_bytes;
use crate::index::tree::holders::Holders;
use crate::index::tree::owner_set::OwnerSlot;
use crate::index::tree::sizes::{Size, Sizes, difference};
use crate::index::visits;
use crate::limits::MAX_RUN_BLOCKS;

/// Maximum number of segment borders that are checked for the first difference between two chains.
const MAX_BORDER_PROBES: usize = 8;

/// Number of an interned namespace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct NamespaceId(pub(crate) u32);

/// A block's position. Valid while at least one owner holds the block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Position {
    pub(crate) run: u32,
    pub(crate) offset: u32,
}

/// A chain of consecutive blocks.
#[derive(Debug, Default)]
pub(crate) struct Run {
    pub(crate) namespace_id: u32,
    pub(crate) blocks: Vec<SequenceHash>,
    pub(crate) holders: Holders,
}

/// Consecutive blocks of a chain in one run, the first one at `position`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stretch {
    pub(crate) position: Position,
    pub(crate) n: usize,
    /// True if the blocks do not exist yet.
    pub(crate) new: bool,
}

/// Result of [`RunTree::release`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Released {
    /// The run's length if it has changed, 0 if the run is gone.
    pub(crate) new_len: Option<usize>,
    /// True if the owner holds no other block of the run.
    pub(crate) has_left: bool,
}

/// Memory for [`RunTree::create`], allocated before readers are locked out.
#[derive(Debug)]
pub(crate) enum Preallocated {
    /// A new run.
    Run(Run),
    /// New block list for the parent's run, with the new blocks at its end.
    Grown(Vec<SequenceHash>),
    /// Nothing: the block list of the parent's run has enough capacity.
    InPlace,
}

/// All runs of an index.
#[derive(Debug, Default)]
pub(crate) struct RunTree {
    runs: ChunkedVec<Run>,
    ids: IdAllocator,
    /// Run numbers by namespace and first block.
    heads: NumberTable,
    sizes: Sizes,
}

/// Returns the key of a run in the table of first blocks.
fn head_of(runs: &ChunkedVec<Run>, run: u64) -> (u32, SequenceHash) {
    let run = &runs[run as u32];
    (run.namespace_id, run.blocks[0])
}

impl Run {
    /// Returns how many of `hashes` equal the blocks from `offset` on. Hashes are cumulative: if the last ones are
    /// equal, all are, and binary search finds the first difference. Chains mostly diverge where holders change, so
    /// segment borders are checked first: the hashes of a long prompt are not in the CPU cache.
    fn match_len(&self, offset: usize, hashes: &[SequenceHash]) -> usize {
        let blocks = self.blocks.get(offset..).unwrap_or_default();
        let n = blocks.len().min(hashes.len());
        let (blocks, hashes) = (&blocks[..n], &hashes[..n]);
        if blocks.last() == hashes.last() {
            return n;
        }
        let (mut low, mut high) = (0, n - 1);
        for segment in self.holders.segments().iter().take(MAX_BORDER_PROBES) {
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
            if blocks[middle] == hashes[middle] { low = middle + 1 } else { high = middle }
        }
        low
    }
}

impl Run {
    pub(crate) fn heap_bytes(&self) -> usize {
        self.block_bytes() + self.holders.heap_bytes()
    }

    fn block_bytes(&self) -> usize {
        vec_bytes::<SequenceHash>(self.blocks.capacity())
    }

    fn size(&self) -> Size {
        Size { runs: 1, blocks: self.blocks.len(), bytes: self.heap_bytes() }
    }
}

impl RunTree {
    pub(crate) fn run(&self, run: u32) -> Option<&Run> {
        visits::count();
        self.runs.get(run).filter(|r| !r.blocks.is_empty())
    }

    pub(crate) fn runs(&self) -> impl Iterator<Item = (u32, &Run)> {
        self.runs.iter().inspect(|_| visits::count()).filter(|(_, r)| !r.blocks.is_empty())
    }

    /// Returns a number that is larger than that of any run.
    pub(crate) fn end(&self) -> u32 {
        self.runs.len() as u32
    }

    /// Returns true if no run exists in the chunk of this run number. Other data that is kept by run in a [`ChunkedVec`]
    /// can then be freed for this chunk.
    pub(crate) fn is_chunk_free(&self, run: u32) -> bool {
        self.runs.get(run).is_none()
    }

    pub(crate) fn run_count(&self) -> usize {
        self.heads.len()
    }

    pub(crate) fn hash_at(&self, position: Position) -> Option<SequenceHash> {
        self.run(position.run)?.blocks.get(position.offset as usize).copied()
    }

    #[inline]
    pub(crate) fn head(&self, namespace_id: NamespaceId, first: SequenceHash) -> Option<u32> {
        self.heads.find((namespace_id.0, first), |run| head_of(&self.runs, run)).map(|run| run as u32)
    }

    /// Returns the run that starts with the first of `hashes`, and how many of `hashes` it contains.
    pub(crate) fn follow(&self, namespace_id: NamespaceId, hashes: &[SequenceHash]) -> Option<(&Run, usize)> {
        let run = self.runs.get(self.head(namespace_id, *hashes.first()?)?)?;
        Some((run, run.match_len(0, hashes)))
    }

    /// Returns the position of block `hash`, whose parent is at `after`. `after` is `None` for a first block, and for
    /// one whose parent is in no run.
    pub(crate) fn find(
        &self,
        namespace_id: NamespaceId,
        after: Option<Position>,
        hash: SequenceHash,
    ) -> Option<Position> {
        if let Some(parent) = after
            && let Some(run) = self.run(parent.run)
            && run.blocks.get(parent.offset as usize + 1) == Some(&hash)
        {
            return Some(Position { run: parent.run, offset: parent.offset + 1 });
        }
        self.head(namespace_id, hash).map(|run| Position { run, offset: 0 })
    }

    /// Returns the first stretch of the chain `hashes` below `after`. If the first block does not exist, the stretch
    /// contains as many blocks as can be [created](Self::create) together: at the end of their parent's run if it is
    /// not too long, otherwise in a new run. It ends before a block that already starts a run (whose parent was removed
    /// earlier).
    pub(crate) fn stretch(
        &self,
        namespace_id: NamespaceId,
        after: Option<Position>,
        hashes: &[SequenceHash],
    ) -> Stretch {
        if let Some(position) = hashes.first().and_then(|first| self.find(namespace_id, after, *first)) {
            return Stretch { position, n: self.match_len(position, hashes), new: false };
        }
        let n = hashes.len().min(MAX_RUN_BLOCKS);
        let known = |hash: &SequenceHash| self.head(namespace_id, *hash).is_some();
        let n = hashes[1..n].iter().position(known).map_or(n, |i| i + 1);
        let parent = after.and_then(|at| Some((at, self.run(at.run)?)));
        let can_append = |(at, run): &(Position, &Run)| {
            run.blocks.len() == at.offset as usize + 1 && run.blocks.len() < MAX_RUN_BLOCKS
        };
        if let Some((at, run)) = parent.filter(can_append) {
            let position = Position { run: at.run, offset: at.offset + 1 };
            return Stretch { position, n: n.min(MAX_RUN_BLOCKS - run.blocks.len()), new: true };
        }
        Stretch { position: Position { run: self.ids.peek(), offset: 0 }, n, new: true }
    }

    /// Allocates memory for the blocks of a new [`stretch`](Self::stretch), before readers are locked out.
    pub(crate) fn prepare(
        &self,
        namespace_id: NamespaceId,
        position: Position,
        blocks: &[SequenceHash],
    ) -> Preallocated {
        let old = self.runs.get(position.run).map_or(&[][..], |run| &run.blocks);
        if position.offset == 0 {
            let holders = Holders::default();
            return Preallocated::Run(Run { namespace_id: namespace_id.0, blocks: blocks.to_vec(), holders });
        }
        let spare = self.runs[position.run].blocks.capacity() - old.len();
        if blocks.len() <= spare {
            return Preallocated::InPlace;
        }
        // Grow by a sixteenth instead of doubling: there are many runs, and most grow little.
        let mut longer = Vec::with_capacity(old.len() + blocks.len().max(old.len() / 16));
        longer.extend_from_slice(old);
        longer.extend_from_slice(blocks);
        Preallocated::Grown(longer)
    }

    /// Creates the blocks of a new [`stretch`](Self::stretch). The caller must then add an owner, or [trim](Self::trim)
    /// the run. Returns memory to be freed after readers are let in again.
    pub(crate) fn create(
        &mut self,
        position: Position,
        blocks: &[SequenceHash],
        prepared: Preallocated,
    ) -> Vec<SequenceHash> {
        if let Preallocated::Run(run) = prepared {
            self.insert_run(run);
            return Vec::new();
        }
        let run = &mut self.runs[position.run];
        let before = run.block_bytes();
        let freed = match prepared {
            Preallocated::Grown(longer) => std::mem::replace(&mut run.blocks, longer),
            _ => {
                run.blocks.extend_from_slice(blocks);
                Vec::new()
            }
        };
        let delta = difference(before, run.block_bytes());
        self.sizes.change(run.namespace_id, 0, blocks.len() as isize, delta);
        freed
    }

    /// Returns the offset up to which `owner` holds either all or none of the `n` blocks from `position` on, and true if
    /// it holds them.
    pub(crate) fn uniform_until(&self, position: Position, n: usize, owner: OwnerSlot) -> (u32, bool) {
        let end = position.offset + n as u32;
        self.run(position.run)
            .map_or((end, false), |run| run.holders.uniform_until(position.offset, end, owner))
    }

    /// Returns how many of `hashes` equal the blocks from `position` on.
    pub(crate) fn match_len(&self, position: Position, hashes: &[SequenceHash]) -> usize {
        self.run(position.run).map_or(0, |run| run.match_len(position.offset as usize, hashes))
    }

    pub(crate) fn insert_run(&mut self, run: Run) -> u32 {
        self.sizes.change(run.namespace_id, 1, run.blocks.len() as isize, run.heap_bytes() as isize);
        let (id, head) = (self.ids.allocate(), (run.namespace_id, run.blocks[0]));
        *self.runs.get_or_default(id) = run;
        let is_new = self.heads.insert(head, u64::from(id), |run| head_of(&self.runs, run));
        debug_assert!(is_new, "two runs start with the same block");
        id
    }

    /// Adds `owner` to the holders of a part of an existing run.
    pub(crate) fn hold(&mut self, run: u32, range: Range<u32>, owner: OwnerSlot) {
        let run = &mut self.runs[run];
        let delta = run.holders.insert(range, owner);
        if delta != 0 {
            self.sizes.change(run.namespace_id, 0, 0, delta);
        }
    }

    /// Returns true if `owner` holds the block at this position.
    #[inline]
    pub(crate) fn holds(&self, position: Position, owner: OwnerSlot) -> bool {
        self.run(position.run).is_some_and(|run| run.holders.contains(position.offset, owner))
    }

    /// Removes `owner` from `n` blocks from `position` on, and blocks without owner from the end of the run.
    pub(crate) fn release(&mut self, position: Position, n: usize, owner: OwnerSlot) -> Released {
        let Some(run) = self.runs.get_mut(position.run) else {
            return Released { new_len: None, has_left: true };
        };
        let range = position.offset..position.offset + n as u32;
        let mut has_left = false;
        if !run.holders.try_move_boundary(&range, owner) {
            let delta = run.holders.remove(range.clone(), owner);
            self.sizes.change(run.namespace_id, 0, 0, delta);
            has_left = !run.holders.has_owner(owner, &range);
        }
        let is_last = range.end as usize == run.blocks.len();
        let may_shrink = is_last || has_left && run.holders.segments().iter().all(|s| s.owners.is_empty());
        let new_len = if may_shrink { self.trim(position.run) } else { None };
        Released { new_len, has_left }
    }

    /// Returns true if a run ends in blocks without owner.
    pub(crate) fn needs_trim(&self, run: u32) -> bool {
        self.run(run).is_some_and(|run| {
            let last = run.holders.segments().last();
            last.is_none_or(|last| last.owners.is_empty()) || (run.holders.len() as usize) < run.blocks.len()
        })
    }

    /// Removes blocks without owner from the end of a run. Returns the run's new length if it has changed, 0 if it is
    /// gone.
    pub(crate) fn trim(&mut self, id: u32) -> Option<usize> {
        let run = self.runs.get_mut(id).filter(|run| !run.blocks.is_empty())?;
        let before = run.blocks.len();
        let (kept, mut delta) = run.holders.trim();
        let kept = kept as usize;
        if kept > 0 {
            run.blocks.truncate(kept);
            if run.blocks.capacity() > 4 * kept {
                delta -= run.block_bytes() as isize;
                run.blocks.shrink_to(2 * kept);
                delta += run.block_bytes() as isize;
            }
            self.sizes.change(run.namespace_id, 0, kept as isize - before as isize, delta);
            return (kept < before).then_some(kept);
        }
        self.sizes.change(run.namespace_id, -1, -(before as isize), delta - run.block_bytes() as isize);
        let head = (run.namespace_id, run.blocks[0]);
        self.heads.remove(head, u64::from(id), |run| head_of(&self.runs, run));
        if self.ids.release(id) {
            self.runs.take_chunk(id);
        } else {
            self.runs[id] = Run::default();
        }
        Some(0)
    }

    /// Returns the memory of runs, their tables and holders, in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.sizes.all().bytes
            + self.sizes.heap_bytes()
            + self.runs.heap_bytes()
            + self.heads_bytes()
            + self.ids.heap_bytes()
    }

    /// Returns the memory of the table of first blocks, in bytes.
    pub(crate) fn heads_bytes(&self) -> usize {
        self.heads.heap_bytes()
    }

    /// Returns the sizes of runs, by namespace and in total.
    pub(crate) fn sizes(&self) -> &Sizes {
        &self.sizes
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        self.sizes.check(self.runs().map(|(_, run)| (run.namespace_id, run.size())))?;
        let mut blocks: Vec<(u32, SequenceHash)> = Vec::new();
        self.runs()
            .for_each(|(_, run)| blocks.extend(run.blocks.iter().map(|block| (run.namespace_id, *block))));
        blocks.sort_unstable();
        if let Some(pair) = blocks.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(format!("duplicate block {} in namespace {}", pair[0].1, pair[0].0));
        }
        for (id, run) in self.runs() {
            run.holders.check(run.blocks.len())?;
            if self.head(NamespaceId(run.namespace_id), run.blocks[0]) != Some(id) {
                return Err(format!("run {id} is not found by its first block"));
            }
            if run.holders.segments().last().is_none_or(|s| s.owners.is_empty()) {
                return Err(format!("run {id} ends in blocks without holders"));
            }
        }
        (self.runs().count() == self.heads.len()).then_some(()).ok_or("heads without runs".to_owned())
    }
}

#[cfg(test)]
#[path = "tree_test.rs"]
mod tests;
