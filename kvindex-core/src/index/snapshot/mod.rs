//! Snapshots: the content of an index as bytes, for all workers or for some. A snapshot of all workers restores an
//! index. A snapshot of some is imported into an index that holds other workers' blocks; shards are copied this way, a
//! few workers at a time.
//!
//! The format is an [`envelope`] with the magic `KVXSNAP\0` around msgpack of [`Snapshot`]: structs as arrays, hash
//! columns as little-endian byte strings. Each run is stored once, as far as the workers hold it, and so are its shared
//! hashes. The journal is not included. The division into runs depends on history, so indexes with equal content may
//! have different snapshots: compare their [digests](crate::IndexReader::digest).

mod check;
pub(crate) mod digest;
pub(crate) mod envelope;
mod export;
mod import;
pub(crate) mod records;

pub use import::Import;

use serde::{Deserialize, Serialize};
use std::ops::Range;

use crate::hash::{EngineBlockHash, SequenceHash};
use crate::ids::WorkerId;
use crate::index::Index;
use crate::index::memory::ancestors::Ancestors;
use crate::index::snapshot::envelope::EnvelopeFormat;
use crate::index::snapshot::records::WorkerRecord;
use crate::limits::IndexLimits;
use crate::worker::Namespace;

const ENVELOPE: EnvelopeFormat = EnvelopeFormat { magic: b"KVXSNAP\0", version: 1 };

/// Why bytes cannot be read as a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// The bytes are not a kvindex snapshot.
    #[error("not a kvindex snapshot")]
    NotASnapshot,
    /// The snapshot has another format version.
    #[error("the snapshot has format version {found}, this program reads version {read}")]
    Version {
        /// Format version of the snapshot.
        found: u16,
        /// Format version that this program reads.
        read: u16,
    },
    /// The snapshot is truncated or corrupt.
    #[error("snapshot is damaged: {0}")]
    Damaged(String),
}

impl Index {
    /// Returns a snapshot of the index: an [export](crate::IndexReader::export) of all workers. O(entries).
    #[must_use]
    pub fn snapshot(&self) -> Vec<u8> {
        let workers: Vec<WorkerId> = self.registry.workers().map(|worker| worker.spec.id.clone()).collect();
        self.reader().export(&workers)
    }

    /// Creates an index from a snapshot, and checks its invariants. O(entries).
    ///
    /// # Errors
    /// If the bytes are not a snapshot, have another format version, or are damaged.
    pub fn restore(bytes: &[u8], limits: IndexLimits) -> Result<Self, SnapshotError> {
        let mut index = Self::new(limits);
        index.import(bytes)?;
        index.check_invariants().map_err(SnapshotError::Damaged)?;
        Ok(index)
    }
}

/// Content of a snapshot. Owners are numbered in the order of `workers`, namespaces in the order of `namespaces`.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Snapshot {
    namespaces: Vec<Namespace>,
    /// Owner records contain only engine hashes without a known position, and content hashes.
    workers: Vec<WorkerRecord>,
    /// For each run: namespace, number of blocks, of shared hashes, of parts held by shared hashes and of parts held by
    /// private hashes, and age in stored events. Then for each part: owner, first block and length.
    layout: Vec<u32>,
    #[serde(with = "crate::columns")]
    blocks: Vec<SequenceHash>,
    /// Shared hashes of all runs, from each run's first block on; 0 for a block without one.
    #[serde(with = "crate::columns")]
    shared: Vec<EngineBlockHash>,
    /// Private hashes of all parts that are held by them.
    #[serde(with = "crate::columns")]
    own: Vec<EngineBlockHash>,
    /// The [`Ancestors`] of all runs.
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
    namespace_id: u32,
    blocks: &'a [SequenceHash],
    shared: &'a [EngineBlockHash],
    own: &'a [EngineBlockHash],
    /// Number of stored events since the run was last touched.
    age: u32,
    ancestors: Ancestors,
    /// Three numbers per part, see `Snapshot::layout`.
    shared_parts: &'a [u32],
    own_parts: &'a [u32],
}

impl HeldRange {
    fn end(self) -> u32 {
        self.start + self.n
    }

    fn range(self) -> Range<usize> {
        self.start as usize..self.start as usize + self.n as usize
    }
}

fn parts(numbers: &[u32]) -> impl Iterator<Item = HeldRange> {
    numbers.as_chunks::<3>().0.iter().map(|[owner, start, n]| HeldRange {
        owner: *owner,
        start: *start,
        n: *n,
    })
}

impl<'a> RunRecord<'a> {
    /// Returns the parts that are held by shared hashes, with these hashes.
    fn shared(self) -> impl Iterator<Item = (HeldRange, &'a [EngineBlockHash])> {
        parts(self.shared_parts).map(move |part| (part, self.shared.get(part.range()).unwrap_or_default()))
    }

    /// Returns the parts that are held by private hashes, with these hashes.
    fn own(self) -> impl Iterator<Item = (HeldRange, &'a [EngineBlockHash])> {
        let mut rest = self.own;
        parts(self.own_parts).map(move |part| {
            let (hashes, after) = rest.split_at_checked(part.n as usize).unwrap_or_default();
            rest = after;
            (part, hashes)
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
#[derive(Debug, Clone, Copy, Default)]
struct ColumnOffsets {
    layout: usize,
    blocks: usize,
    shared: usize,
    own: usize,
    ancestors: usize,
}

impl Snapshot {
    /// Returns a run, and where the next one begins, or `None` if the columns do not agree.
    fn run_at(&self, at: ColumnOffsets) -> Option<(RunRecord<'_>, ColumnOffsets)> {
        let mut layout = self.layout.get(at.layout..)?;
        let [namespace_id, len, shared_len, shared_parts, own_parts, age] =
            *take(&mut layout, 6)?.first_chunk()?;
        let shared_parts = take(&mut layout, (shared_parts as usize).checked_mul(3)?)?;
        let own_parts = take(&mut layout, (own_parts as usize).checked_mul(3)?)?;
        let own = parts(own_parts).try_fold(0usize, |sum, part| sum.checked_add(part.n as usize))?;
        let next = ColumnOffsets {
            layout: self.layout.len() - layout.len(),
            blocks: at.blocks.checked_add(len as usize)?,
            shared: at.shared.checked_add(shared_len as usize)?,
            own: at.own.checked_add(own)?,
            ancestors: at.ancestors + Ancestors::COUNT,
        };
        let run = RunRecord {
            namespace_id,
            blocks: self.blocks.get(at.blocks..next.blocks)?,
            shared: self.shared.get(at.shared..next.shared)?,
            own: self.own.get(at.own..next.own)?,
            age,
            ancestors: Ancestors(*self.ancestors.get(at.ancestors..)?.first_chunk()?),
            shared_parts,
            own_parts,
        };
        Some((run, next))
    }

    /// Returns the runs in order. The last item is `None` if the columns do not agree.
    fn runs(&self) -> impl Iterator<Item = Option<RunRecord<'_>>> {
        let mut next = Some(ColumnOffsets::default());
        std::iter::from_fn(move || {
            let at = next.take()?;
            if at.layout == self.layout.len() {
                // Data that belongs to no run is damage too.
                let ends = (self.blocks.len(), self.shared.len(), self.own.len(), self.ancestors.len());
                return ((at.blocks, at.shared, at.own, at.ancestors) != ends).then_some(None);
            }
            let run = self.run_at(at);
            next = run.as_ref().map(|(_, next)| *next);
            Some(run.map(|(run, _)| run))
        })
    }
}
