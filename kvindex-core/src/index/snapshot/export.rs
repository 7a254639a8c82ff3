//! Writes a snapshot: lists the blocks of each owner, and sorts them by run.

use super::Snapshot;
use super::pieces::{StreamRange, exported_streams};
use super::records::{OwnerRecord, StreamRecord, WorkerRecord};
use crate::containers::Map;
use crate::hash::EngineBlockHash;
use crate::ids::WorkerId;
use crate::index::Index;
use crate::index::workers::stream::Owner;
use crate::tree::run::{NamespaceId, RunRange};

/// Consecutive blocks of one owner.
struct OwnerRange<'a> {
    range: RunRange,
    /// The owner's number in the snapshot.
    owner: u32,
    hashes: &'a [EngineBlockHash],
}

/// A snapshot that is being written.
struct Export<'a> {
    index: &'a Index,
    snapshot: Snapshot,
    /// The number of each namespace in the snapshot.
    numbers: Map<NamespaceId, u32>,
    owners: u32,
    ranges: Vec<OwnerRange<'a>>,
}

/// Exports a snapshot of `workers`, which must be distinct. It contains their registrations, and
/// their streams in `range`, each with its blocks and how far its events are applied. Skips unknown
/// workers. O(exported entries).
pub(crate) fn export<'w>(
    index: &Index,
    workers: impl IntoIterator<Item = &'w WorkerId>,
    range: &StreamRange,
) -> Vec<u8> {
    let mut export = Export {
        index,
        snapshot: Snapshot::empty(),
        numbers: Map::default(),
        owners: 0,
        ranges: Vec::new(),
    };
    for worker in workers.into_iter().filter_map(|id| index.workers.get(id)) {
        let streams = exported_streams(index, worker, range).map(|stream| {
            StreamRecord::from_stream(
                stream,
                stream
                    .owners
                    .iter()
                    .map(|owner| export.add_owner(owner))
                    .collect(),
            )
        });
        let spec = (*worker.spec).clone();
        let registration = worker.registration;
        let record = WorkerRecord {
            spec,
            streams: streams.collect(),
            registration,
        };
        export.snapshot.workers.push(record);
    }
    let mut ranges = std::mem::take(&mut export.ranges);
    ranges.sort_by_key(|held| held.range.start.run);
    ranges
        .chunk_by(|a, b| a.range.start.run == b.range.start.run)
        .for_each(|ranges| export.add_run(ranges));
    export.snapshot.encode()
}

impl Export<'_> {
    fn add_owner(&mut self, owner: &Owner) -> OwnerRecord {
        let blocks = &self.index.blocks;
        let number = self.owners;
        self.owners += 1;
        let ranges = blocks.ranges(owner.number, |_| true);
        self.ranges.extend(ranges.map(|(at, hashes)| OwnerRange {
            range: at.range(hashes.len()),
            owner: number,
            hashes,
        }));
        OwnerRecord::from_owner(owner, blocks.owner(owner.number), |namespace| {
            self.intern_namespace(namespace)
        })
    }

    fn intern_namespace(&mut self, namespace: NamespaceId) -> u32 {
        *self.numbers.entry(namespace).or_insert_with(|| {
            self.snapshot
                .namespaces
                .push(self.index.blocks.namespaces()[namespace].clone());
            self.snapshot.namespaces.len() as u32 - 1
        })
    }

    /// Adds a run to the snapshot, up to the last block that `ranges` cover.
    fn add_run(&mut self, ranges: &[OwnerRange<'_>]) {
        let tree = self.index.blocks.tree();
        let number = ranges[0].range.start.run;
        let majority = majority_hashes(ranges);
        let (common, own): (Vec<_>, Vec<_>) = ranges
            .iter()
            .partition(|it| *it.hashes == majority[it.range.indexes()]);
        let common_len = common
            .iter()
            .map(|held| held.range.indexes().end)
            .max()
            .unwrap_or(0);
        let namespace = self.intern_namespace(tree.run(number).namespace());
        let counts =
            [majority.len(), common_len, common.len(), own.len()].map(|count| count as u32);
        let snapshot = &mut self.snapshot;
        snapshot.layout.extend(
            [namespace]
                .into_iter()
                .chain(counts)
                .chain([tree.age(number)]),
        );
        for held in common.iter().chain(&own) {
            snapshot
                .layout
                .extend([held.owner, held.range.start.offset, held.range.len as u32]);
        }
        snapshot
            .blocks
            .extend(&tree.run(number).blocks()[..majority.len()]);
        snapshot.common.extend(&majority[..common_len]);
        snapshot.own.extend(own.iter().flat_map(|held| held.hashes));
        snapshot.ancestors.extend(tree.ancestors(number).0);
    }
}

/// Returns for each block of a run the engine hash that most owners use, or any one if there is no
/// majority (Boyer-Moore vote).
fn majority_hashes(ranges: &[OwnerRange<'_>]) -> Vec<EngineBlockHash> {
    let len = ranges
        .iter()
        .map(|held| held.range.indexes().end)
        .max()
        .unwrap_or(0);
    let mut leaders = vec![EngineBlockHash(0); len];
    let mut leads = vec![0; len];
    for held in ranges {
        for (offset, hash) in held.range.indexes().zip(held.hashes) {
            if leads[offset] == 0 {
                leaders[offset] = *hash;
            }
            leads[offset] += if leaders[offset] == *hash { 1 } else { -1 };
        }
    }
    leaders
}
