//! Snapshots serialize a subset of a shard's workers. They can be imported into an index that holds
//! other workers' blocks.
//!
//! The format is a msgpack-encoded [`Snapshot`] in an [`envelope`] with the magic `KVXSNAP\0`.
//! Structs are arrays, and hash columns are little-endian byte strings. Each run is stored once, up
//! to the last block that the workers hold, and so are the engine hashes that most of its owners
//! share. The journal is not included. Run boundaries depend on history, so indexes with equal
//! content may have different snapshots; compare their digests instead.
//!
//! The import accepts every state that commands can produce. So [`check`] rejects only structural
//! errors, and does not enforce the limits or rules of commands again. In particular, a sequence
//! hash may occur several times.
//!
//! The reason is that every node can have the same snapshot. If a crafted prompt could produce a
//! state that the import refuses, no node could start again. An import also replays commands, so
//! `pieces.rs` says which ranks of a worker are never cut apart.
//!
//! # Collisions
//!
//! The replicated state does not include positions. It says which namespace and sequence hash each
//! engine hash of an owner has. Queries reach only one of a hash's positions. So the match of a
//! prompt that contains a colliding hash may be wrong, and may differ between replicas with equal
//! digests. That costs a cache miss, within one tenant and model. A table of all sequence hashes
//! would give equal answers, but costs memory and a lookup for every stored block, and colliding
//! prompts would still match wrongly.

mod check;
pub(crate) mod envelope;
pub(crate) mod export;
pub(crate) mod import;
mod migration;
pub(crate) mod pieces;
pub(crate) mod records;

use serde::{Deserialize, Serialize};
use std::ops::Range;

use crate::hash::{EngineBlockHash, SequenceHash};
use crate::namespace::Namespace;
use crate::tree::ancestors::Ancestors;
use envelope::EnvelopeFormat;
use records::{StreamRecord, WorkerRecord};

const ENVELOPE: EnvelopeFormat = EnvelopeFormat {
    magic: b"KVXSNAP\0",
    newest: 3,
};

/// Why bytes cannot be read as a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The bytes are not a kvindex snapshot.
    #[error("not a kvindex snapshot")]
    NotASnapshot,
    /// The snapshot has another format version.
    #[error("the snapshot has format version {found}, this program reads up to version {read}")]
    Version {
        /// Format version of the snapshot.
        found: u16,
        /// Newest format version that this program reads.
        read: u16,
    },
    /// The snapshot is truncated or corrupt.
    #[error("snapshot is damaged: {0}")]
    Damaged(String),
    /// The checksum is right, but the content cannot be used: another release has written it in a
    /// layout that this one does not know, or one of the two has a bug.
    #[error("snapshot is invalid: {0}")]
    Invalid(String),
}

/// Content of a snapshot. Owners are numbered in the order of `workers`, namespaces in the order of
/// `namespaces`. `Layout` is the type of a stream's record.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Snapshot<Layout = StreamRecord> {
    namespaces: Vec<Namespace>,
    /// The exported workers. Their owner records list only the engine hashes without a known
    /// position.
    workers: Vec<WorkerRecord<Layout>>,
    /// Flattened run headers. Each run has six numbers: namespace, block count, common hash count,
    /// count of ranges that use the common hashes, count of ranges with their own hashes, and age
    /// in store events. Three numbers per range follow: owner, first block and length.
    layout: Vec<u32>,
    #[serde(with = "crate::columns")]
    blocks: Vec<SequenceHash>,
    /// The majority engine hashes of all runs, each starting at its run's first block.
    #[serde(with = "crate::columns")]
    common: Vec<EngineBlockHash>,
    /// Engine hashes of all ranges that differ from the common ones.
    #[serde(with = "crate::columns")]
    own: Vec<EngineBlockHash>,
    /// The [`Ancestors`] of each run: earlier blocks that eviction must keep as long as it keeps
    /// the run.
    #[serde(with = "crate::columns")]
    ancestors: Vec<SequenceHash>,
}

/// Consecutive blocks of a run that one owner holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct HeldRange {
    owner: u32,
    start: u32,
    n: u32,
}

/// A run, as slices of the columns.
#[derive(Debug, Clone, Copy)]
struct RunRecord<'a> {
    namespace_number: u32,
    blocks: &'a [SequenceHash],
    common: &'a [EngineBlockHash],
    own: &'a [EngineBlockHash],
    /// Number of store events since the run was last touched.
    age: u32,
    ancestors: Ancestors,
    /// Ranges that use the common hashes, as three numbers each; see `Snapshot::layout`.
    common_ranges: &'a [u32],
    own_ranges: &'a [u32],
}

impl HeldRange {
    fn end(self) -> u32 {
        self.start + self.n
    }

    fn range(self) -> Range<usize> {
        self.start as usize..self.start as usize + self.n as usize
    }
}

fn ranges(numbers: &[u32]) -> impl Iterator<Item = HeldRange> {
    numbers
        .as_chunks::<3>()
        .0
        .iter()
        .map(|[owner, start, n]| HeldRange {
            owner: *owner,
            start: *start,
            n: *n,
        })
}

impl<'a> RunRecord<'a> {
    /// Returns the ranges that use the common hashes, each with its hashes.
    fn common(self) -> impl Iterator<Item = (HeldRange, &'a [EngineBlockHash])> {
        ranges(self.common_ranges)
            .map(move |range| (range, self.common.get(range.range()).unwrap_or_default()))
    }

    /// Returns the ranges that have their own hashes, each with its hashes.
    fn own(self) -> impl Iterator<Item = (HeldRange, &'a [EngineBlockHash])> {
        let mut rest = self.own;
        ranges(self.own_ranges).map(move |range| {
            let (hashes, after) = rest.split_at_checked(range.n as usize).unwrap_or_default();
            rest = after;
            (range, hashes)
        })
    }
}

/// Removes the first `n` items from a column and returns them, or `None` if there are fewer.
fn take<'a, T>(column: &mut &'a [T], n: usize) -> Option<&'a [T]> {
    let (front, rest) = column.split_at_checked(n)?;
    *column = rest;
    Some(front)
}

/// Index in each column at which a run begins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct ColumnOffsets {
    layout: usize,
    blocks: usize,
    common: usize,
    own: usize,
    ancestors: usize,
}

impl Snapshot {
    fn empty() -> Self {
        Self {
            namespaces: Vec::new(),
            workers: Vec::new(),
            layout: Vec::new(),
            blocks: Vec::new(),
            common: Vec::new(),
            own: Vec::new(),
            ancestors: Vec::new(),
        }
    }

    /// Returns the snapshot in an envelope of the oldest version that can express it. Entries
    /// produce only states that their own version can express, so older nodes read all snapshots
    /// until the cluster's version rises.
    fn encode(&self) -> Vec<u8> {
        let streams = self.workers.iter().flat_map(|worker| &worker.streams);
        let version = streams.map(StreamRecord::oldest_version).max();
        ENVELOPE.encode(version.unwrap_or(1), self)
    }

    /// Returns the run at `at` and the offsets of the next run, or `None` if the columns are
    /// inconsistent.
    fn run_at(&self, at: ColumnOffsets) -> Option<(RunRecord<'_>, ColumnOffsets)> {
        let mut layout = self.layout.get(at.layout..)?;
        let [
            namespace_number,
            len,
            common_len,
            common_ranges,
            own_ranges,
            age,
        ] = *take(&mut layout, 6)?.first_chunk()?;
        let common_ranges = take(&mut layout, (common_ranges as usize).checked_mul(3)?)?;
        let own_ranges = take(&mut layout, (own_ranges as usize).checked_mul(3)?)?;
        let own =
            ranges(own_ranges).try_fold(0usize, |sum, range| sum.checked_add(range.n as usize))?;
        let next = ColumnOffsets {
            layout: self.layout.len() - layout.len(),
            blocks: at.blocks.checked_add(len as usize)?,
            common: at.common.checked_add(common_len as usize)?,
            own: at.own.checked_add(own)?,
            ancestors: at.ancestors + Ancestors::COUNT,
        };
        let run = RunRecord {
            namespace_number,
            blocks: self.blocks.get(at.blocks..next.blocks)?,
            common: self.common.get(at.common..next.common)?,
            own: self.own.get(at.own..next.own)?,
            age,
            ancestors: Ancestors(*self.ancestors.get(at.ancestors..)?.first_chunk()?),
            common_ranges,
            own_ranges,
        };
        Some((run, next))
    }

    /// Returns the runs in order. The last item is `None` if the columns are inconsistent.
    fn runs(&self) -> impl Iterator<Item = Option<RunRecord<'_>>> {
        let mut next = Some(ColumnOffsets::default());
        std::iter::from_fn(move || {
            let at = next.take()?;
            if at.layout == self.layout.len() {
                // Trailing data after the last run also counts as corruption.
                let ends = (
                    self.blocks.len(),
                    self.common.len(),
                    self.own.len(),
                    self.ancestors.len(),
                );
                return ((at.blocks, at.common, at.own, at.ancestors) != ends).then_some(None);
            }
            let run = self.run_at(at);
            next = run.as_ref().map(|(_, next)| *next);
            Some(run.map(|(run, _)| run))
        })
    }
}

#[cfg(test)]
mod collisions_test;
#[cfg(test)]
mod invalid_test;
