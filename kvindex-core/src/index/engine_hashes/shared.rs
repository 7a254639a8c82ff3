//! Engine hashes that owners share. Engines with the same settings compute the same hash for a block. It is stored
//! once, beside the block's run, and one table finds it.
//!
//! A block's shared hash is the first one it was stored with. An owner that uses the same hash needs no data except its
//! entry in the run's holders. An owner that uses another hash for one block of a run keeps all its hashes of that run
//! [itself](super::private). This changes the memory per entry, not the results of queries.

use foldhash::fast::FixedState;
use std::hash::BuildHasher;

use crate::hash::EngineBlockHash;
use crate::index::containers::chunked::ChunkedVec;
use crate::index::containers::table::{NUMBER_BITS, NumberTable};
use crate::index::memory::{allocated, vec_bytes};
use crate::index::tree::Position;
use crate::index::tree::owner_set::{OwnerSet, OwnerSlot};
use crate::index::workers::owner_state::Map;
use crate::limits::MAX_RUN_BLOCKS;

/// Marks a block without a shared hash. An engine hash with this value is never shared.
const NONE: EngineBlockHash = EngineBlockHash(0);

/// Runs from this number on have no shared hashes, because the table's numbers are too small for their positions.
const MAX_RUN: u32 = 1 << (NUMBER_BITS - OFFSET_BITS);
const OFFSET_BITS: u32 = MAX_RUN_BLOCKS.ilog2();

/// A tenant and model, as a 32-bit hash. Engines of different models may use one engine hash for different blocks, so
/// each domain has its own shared hashes. A collision of two domains is unlikely, and only costs memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct HashDomain(pub(crate) u32);

/// The shared hashes of one run.
#[derive(Debug, Default)]
struct RunHashes {
    domain: HashDomain,
    hashes: Vec<EngineBlockHash>,
    /// Owners that keep their own hashes of this run.
    private_owners: OwnerSet,
}

#[derive(Debug, Default)]
pub(crate) struct SharedHashes {
    runs: ChunkedVec<RunHashes>,
    /// Positions by domain and engine hash.
    table: NumberTable,
    /// Size of the shared hashes by domain. `all` is their sum.
    sizes: Map<u32, HashesSize>,
    all: HashesSize,
}

/// Size of shared hashes, updated with every change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct HashesSize {
    /// Blocks from a run's first one to its last one with a shared hash, summed over the runs.
    pub(crate) hashes: usize,
    pub(crate) bytes: usize,
}

impl HashesSize {
    fn change(&mut self, from: Self, to: Self) {
        self.hashes = self.hashes + to.hashes - from.hashes;
        self.bytes = self.bytes + to.bytes - from.bytes;
    }
}

/// Returns a position as a number for the table.
fn number(at: Position) -> u64 {
    u64::from(at.run) << OFFSET_BITS | u64::from(at.offset)
}

fn position(number: u64) -> Position {
    Position { run: (number >> OFFSET_BITS) as u32, offset: number as u32 & ((1 << OFFSET_BITS) - 1) }
}

/// Returns the key of a number in the table.
fn key_at(runs: &ChunkedVec<RunHashes>, number: u64) -> (HashDomain, EngineBlockHash) {
    let at = position(number);
    let run = &runs[at.run];
    (run.domain, run.hashes[at.offset as usize])
}

impl HashDomain {
    pub(crate) fn of(tenant: &str, model: &str) -> Self {
        Self(FixedState::with_seed(0).hash_one((tenant, model)) as u32)
    }
}

impl SharedHashes {
    /// Updates the sizes after a change of a run. `domain` and `before` are its domain and size before the change.
    fn update_sizes(&mut self, run: u32, (domain, before): (HashDomain, HashesSize)) {
        let Some(run) = self.runs.get(run) else { return };
        let (now, after) = (run.domain, run.size());
        if now != domain {
            self.change(domain, before, HashesSize::default());
            self.change(now, HashesSize::default(), after);
        } else if before != after {
            self.change(domain, before, after);
        }
    }

    fn change(&mut self, domain: HashDomain, from: HashesSize, to: HashesSize) {
        let size = self.sizes.entry(domain.0).or_default();
        size.change(from, to);
        if *size == HashesSize::default() {
            self.sizes.remove(&domain.0);
        }
        self.all.change(from, to);
    }

    fn run_size(&self, run: u32) -> (HashDomain, HashesSize) {
        self.runs.get(run).map_or_else(Default::default, |run| (run.domain, run.size()))
    }

    /// Returns the size of a domain's shared hashes, and of all shared hashes.
    pub(crate) fn sizes(&self, domain: HashDomain) -> (HashesSize, HashesSize) {
        (self.sizes.get(&domain.0).copied().unwrap_or_default(), self.all)
    }

    /// Returns the shared hashes from a position on, up to the last one of the run. Some may be [`NONE`].
    fn hashes_from(&self, domain: HashDomain, position: Position) -> &[EngineBlockHash] {
        let run = self.runs.get(position.run).filter(|run| run.domain == domain);
        run.and_then(|run| run.hashes.get(position.offset as usize..)).unwrap_or(&[])
    }

    /// Returns the shared hash of the block at a position.
    pub(crate) fn hash_at(&self, position: Position) -> Option<EngineBlockHash> {
        let hashes = &self.runs.get(position.run)?.hashes;
        hashes.get(position.offset as usize).copied().filter(|hash| *hash != NONE)
    }

    /// Returns the position of the block with this shared hash.
    pub(crate) fn find(&self, domain: HashDomain, block: EngineBlockHash) -> Option<Position> {
        if block == NONE {
            return None;
        }
        self.table.find((domain, block), |number| key_at(&self.runs, number)).map(position)
    }

    /// Returns how many of `blocks` equal the shared hashes from a position on.
    pub(crate) fn match_len(
        &self,
        domain: HashDomain,
        position: Position,
        blocks: &[EngineBlockHash],
    ) -> usize {
        let hashes = self.hashes_from(domain, position);
        let n = hashes.len().min(blocks.len());
        if hashes[..n] == blocks[..n] && !blocks[..n].contains(&NONE) {
            return n;
        }
        hashes.iter().zip(blocks).take_while(|(hash, block)| hash == block && **hash != NONE).count()
    }

    /// Returns how many of `blocks` equal the shared hashes from a position backwards.
    pub(crate) fn match_len_back(&self, position: Position, blocks: &[EngineBlockHash]) -> usize {
        let hashes = self.runs.get(position.run).map_or(&[][..], |run| &run.hashes);
        let back = hashes.get(..=position.offset as usize).unwrap_or_default().iter().rev();
        back.zip(blocks).take_while(|(hash, block)| hash == block && **hash != NONE).count()
    }

    /// Makes `blocks` the shared hashes from a position on. Returns false and changes nothing if one of the positions
    /// already has a shared hash, or one of the hashes another position.
    pub(crate) fn try_insert(
        &mut self,
        domain: HashDomain,
        position: Position,
        blocks: &[EngineBlockHash],
    ) -> bool {
        let (from, to) = (position.offset as usize, position.offset as usize + blocks.len());
        let run = self.runs.get_or_default(position.run);
        let has_hash = run
            .hashes
            .get(from..)
            .is_some_and(|rest| rest.iter().take(blocks.len()).any(|hash| *hash != NONE));
        let other_domain = run.domain != domain && !run.hashes.is_empty();
        if has_hash || other_domain || blocks.contains(&NONE) || position.run >= MAX_RUN {
            return false;
        }
        let before = self.run_size(position.run);
        let run = self.runs.get_or_default(position.run);
        run.domain = domain;
        run.grow_to(to);
        run.hashes[from..to].copy_from_slice(blocks);
        self.table.prefetch(blocks.iter().map(|block| (domain, *block)));
        for (i, block) in blocks.iter().enumerate() {
            let at = Position { run: position.run, offset: position.offset + i as u32 };
            if !self.table.insert((domain, *block), number(at), |number| key_at(&self.runs, number)) {
                self.undo_insert(position, i);
                self.runs.get_or_default(position.run).hashes[from..to].fill(NONE);
                self.runs.get_or_default(position.run).trim();
                self.update_sizes(position.run, before);
                return false;
            }
        }
        self.update_sizes(position.run, before);
        true
    }

    /// Removes the first `n` hashes from a position on from the table, last one first.
    fn undo_insert(&mut self, position: Position, n: usize) {
        for i in (0..n as u32).rev() {
            let at = Position { run: position.run, offset: position.offset + i };
            self.remove_hash(at);
        }
    }

    fn remove_hash(&mut self, at: Position) {
        let key = key_at(&self.runs, number(at));
        if key.1 != NONE {
            self.table.remove(key, number(at), |number| key_at(&self.runs, number));
        }
    }

    /// Drops the shared hashes of blocks that are no longer in a run, which now has `len` blocks.
    pub(crate) fn truncate_run(&mut self, run: u32, len: usize) {
        let Some(hashes) = self.runs.get(run) else { return };
        if let Some(gone) = hashes.hashes.get(len..) {
            self.table.prefetch(gone.iter().map(|hash| (hashes.domain, *hash)));
        }
        for offset in (len..hashes.hashes.len()).rev() {
            self.remove_hash(Position { run, offset: offset as u32 });
        }
        let before = self.run_size(run);
        let hashes = &mut self.runs[run];
        if len == 0 {
            *hashes = RunHashes::default();
        } else if hashes.hashes.len() > len {
            hashes.hashes.truncate(len);
            hashes.trim();
            if hashes.hashes.capacity() > 4 * len {
                hashes.hashes.shrink_to(2 * len);
            }
        }
        self.update_sizes(run, before);
    }

    /// Returns true if the owner keeps its own hashes of this run.
    pub(crate) fn is_private(&self, run: u32, owner: OwnerSlot) -> bool {
        self.runs.get(run).is_some_and(|run| run.private_owners.contains(owner))
    }

    pub(crate) fn mark_private(&mut self, run: u32, owner: OwnerSlot) {
        let before = self.run_size(run);
        self.runs.get_or_default(run).private_owners.insert(owner);
        self.update_sizes(run, before);
    }

    /// Forgets that the owner keeps its own hashes of this run. Called when it no longer holds a block there.
    pub(crate) fn unmark_private(&mut self, run: u32, owner: OwnerSlot) {
        if self.is_private(run, owner) {
            let before = self.run_size(run);
            self.runs.get_or_default(run).private_owners.remove(owner);
            self.update_sizes(run, before);
        }
    }

    /// Bytes kept for a run in addition to its hashes.
    pub(crate) const RUN_BYTES: usize = size_of::<RunHashes>();

    pub(crate) fn heap_bytes(&self) -> usize {
        self.all.bytes + self.runs.heap_bytes() + allocated(self.sizes.allocation_size()) + self.table_bytes()
    }

    /// Returns the memory of the table that finds hashes, in bytes.
    pub(crate) fn table_bytes(&self) -> usize {
        self.table.heap_bytes()
    }

    /// Frees the memory of all runs in the chunk of this run number. None of them may exist any more.
    pub(crate) fn free_chunk(&mut self, run: u32) {
        // `private_owners` may have entries for runs that were never created.
        for run in self.runs.take_chunk(run) {
            self.change(run.domain, run.size(), HashesSize::default());
        }
    }

    /// Checks that the table contains the position of every shared hash, and nothing else.
    pub(crate) fn check(&self, len_of: impl Fn(u32) -> usize) -> Result<(), String> {
        let mut hashes = 0;
        for (number, run) in self.runs.iter() {
            if run.hashes.len() > len_of(number) || run.hashes.last() == Some(&NONE) {
                return Err(format!("run {number} has more hashes than blocks, or none for its last block"));
            }
            for (offset, hash) in (0u32..).zip(&run.hashes).filter(|(_, hash)| **hash != NONE) {
                hashes += 1;
                if self.find(run.domain, *hash) != Some(Position { run: number, offset }) {
                    return Err(format!("{hash} of run {number} is not found"));
                }
            }
        }
        self.check_sizes()?;
        (hashes == self.table.len()).then_some(()).ok_or_else(|| "hashes without blocks".to_owned())
    }

    fn check_sizes(&self) -> Result<(), String> {
        let mut found: Map<u32, HashesSize> = Map::default();
        for (_, run) in self.runs.iter() {
            found.entry(run.domain.0).or_default().change(HashesSize::default(), run.size());
        }
        let counted =
            self.sizes.iter().find(|(domain, size)| **size != found.remove(*domain).unwrap_or_default());
        if let Some((domain, size)) = counted {
            return Err(format!("wrong size of the hashes of domain {domain}: {size:?}"));
        }
        match found.into_iter().find(|(_, size)| *size != HashesSize::default()) {
            Some((domain, size)) => {
                Err(format!("hashes of domain {domain} take {size:?}, which is not counted"))
            }
            None => Ok(()),
        }
    }
}

impl RunHashes {
    fn heap_bytes(&self) -> usize {
        vec_bytes::<EngineBlockHash>(self.hashes.capacity()) + self.private_owners.heap_bytes()
    }

    fn size(&self) -> HashesSize {
        HashesSize { hashes: self.hashes.len(), bytes: self.heap_bytes() }
    }

    /// Extends the list of hashes to `to` blocks. Grows by a sixteenth, like the run.
    fn grow_to(&mut self, to: usize) {
        if to > self.hashes.capacity() {
            let more = to - self.hashes.len();
            self.hashes.reserve_exact(more.max(self.hashes.len() / 16));
        }
        if to > self.hashes.len() {
            self.hashes.resize(to, NONE);
        }
    }

    fn trim(&mut self) {
        while self.hashes.last() == Some(&NONE) {
            self.hashes.pop();
        }
    }
}
