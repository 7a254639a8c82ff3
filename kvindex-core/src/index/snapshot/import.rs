//! Imports a snapshot into an index that may already hold other workers' blocks.
//!
//! The index looks up a run only by its first block, and its run boundaries may differ from the
//! snapshot's. Within a run, however, each block directly follows its parent, so only the first
//! block of a snapshot run needs a search. Each later block is the next one in the same run, the
//! first one of another run, or new. A snapshot run may begin in the middle of an index run, so the
//! tree must [track](crate::tree::PrefixTree::track) those first blocks during the import.
//!
//! The first block of a snapshot run is merged into the middle of an index run only if it follows
//! the same parent there as in the snapshot. If its hash follows a different block, that is a
//! collision, and queries for the block would not reach that position.
//!
//! The import trusts that consecutive blocks in the snapshot form a chain. Only their tokens could
//! prove it, and snapshots come from our own nodes with a checksum.

use super::pieces::StreamRange;
use super::records::WorkerRecord;
use super::{ColumnOffsets, HeldRange, RunRecord, Snapshot, SnapshotError};
use crate::hash::{EngineBlockHash, SequenceHash};
use crate::ids::WorkerId;
use crate::index::Index;
use crate::index::apply::applier::{Applier, CarryOver};
use crate::index::apply::{run_task, streams};
use crate::index::blocks::Blocks;
use crate::index::engine_hashes::HeldBefore;
use crate::index::namespaces::NamespaceKey;
use crate::index::workers::stream::{Coverage, Stream};
use crate::tree::owner_set::{OwnerNumber, StreamNumber};
use crate::tree::run::{NamespaceId, RunRange};
use crate::version::Version;

/// A snapshot that is being imported.
pub(crate) struct Import<'a> {
    carry_over: CarryOver,
    importer: Importer<'a>,
}

struct Importer<'a> {
    snapshot: &'a Snapshot,
    /// The imported workers' existing streams in this range are dropped even if the snapshot does
    /// not contain them. Streams that the snapshot contains are always replaced.
    range: &'a StreamRange,
    /// For each worker of the snapshot, whether it is imported.
    selected: Vec<bool>,
    stage: ImportStage,
    /// Maps the snapshot's namespace numbers to ids in the index.
    namespaces: Vec<NamespaceId>,
    /// Maps the snapshot's owner numbers to owner numbers in the tree; `None` for owners that are
    /// not imported.
    owner_numbers: Vec<Option<OwnerNumber>>,
    /// Each stream's coverage (whether it has lost batches or blocks) as recorded in the snapshot,
    /// to restore once all its blocks are imported.
    coverage: Vec<(StreamNumber, Coverage)>,
}

/// Progress of an import.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ImportStage {
    /// Dropping the streams to be replaced. Holds the index of the next worker.
    Replace(usize),
    /// Registering workers and their blocks without a known position. Holds the index of the next
    /// worker.
    Register(usize),
    /// Adding the snapshot's runs. Holds the offsets of the next run.
    Runs(ColumnOffsets),
    Done,
    /// The import failed, and the imported streams were dropped.
    Failed,
}

impl<'a> Import<'a> {
    /// Prepares to replace the streams in `range` of the selected workers of a snapshot.
    pub(crate) fn new(
        snapshot: &'a Snapshot,
        range: &'a StreamRange,
        select: impl Fn(&WorkerId) -> bool,
    ) -> Self {
        let importer = Importer {
            snapshot,
            range,
            selected: snapshot.worker_ids().map(select).collect(),
            stage: ImportStage::Replace(0),
            namespaces: Vec::new(),
            owner_numbers: Vec::new(),
            coverage: Vec::new(),
        };
        Self {
            // The cluster version selects the rules for applying commands. Any version works here,
            // because an import replaces its workers completely.
            carry_over: CarryOver::new(Version::NEWEST),
            importer,
        }
    }

    /// Runs the import until it is done or `work_done` reaches the step budget. Returns true if it
    /// is done. Only queries may run between steps. Until the import is done, the [`Coverage`] of
    /// its streams is incomplete.
    ///
    /// # Errors
    /// Returns an error if the blocks cannot be added; the index then holds none of the replaced
    /// streams.
    pub(crate) fn step(
        &mut self,
        index: &mut Index,
        work_done: &mut usize,
    ) -> Result<bool, SnapshotError> {
        let mut applier = Applier::new(index, &mut self.carry_over, work_done, None);
        let mut is_done = false;
        while !is_done && applier.has_budget() {
            is_done = !run_task(&mut applier) && !self.importer.advance(&mut applier);
        }
        index.workers.update_masks();
        if is_done {
            // Free namespaces only at the end: the snapshot's namespaces have no user until their
            // first block is imported.
            index.free_namespaces();
        }
        match self.importer.stage {
            ImportStage::Failed if is_done => Err(SnapshotError::Invalid(
                "an owner holds a block twice".to_owned(),
            )),
            _ => Ok(is_done),
        }
    }
}

impl Importer<'_> {
    /// Processes the next worker or run. Returns false if there was nothing left to do.
    fn advance(&mut self, applier: &mut Applier<'_>) -> bool {
        let workers = &self.snapshot.workers;
        *applier.work_done += 1;
        self.stage = match self.stage {
            ImportStage::Replace(next) if next < workers.len() => {
                self.drop_streams(applier, next);
                ImportStage::Replace(next + 1)
            }
            ImportStage::Replace(_) => {
                let namespaces = applier.index.blocks.namespaces_mut();
                let all = self.snapshot.namespaces.iter();
                self.namespaces = all
                    .map(|it| {
                        namespaces.intern(
                            NamespaceKey::from_namespace(it),
                            it.block_size,
                            it.scheme,
                        )
                    })
                    .collect();
                ImportStage::Register(0)
            }
            ImportStage::Register(next) if next < workers.len() => {
                if self.selected[next] {
                    self.register(applier, &workers[next]);
                } else {
                    self.skip(&workers[next]);
                }
                ImportStage::Register(next + 1)
            }
            ImportStage::Register(_) => ImportStage::Runs(ColumnOffsets::default()),
            ImportStage::Runs(at) => self.import_next_run(applier, at),
            ImportStage::Done | ImportStage::Failed => return false,
        };
        true
    }

    /// Drops the worker's streams that the snapshot replaces, or all its streams if the
    /// registration differs.
    fn drop_streams(&self, applier: &mut Applier<'_>, number: usize) {
        let record = &self.snapshot.workers[number];
        let workers = &applier.index.workers;
        if !self.selected[number] {
            return;
        }
        let Some(known) = workers.get(&record.spec.id) else {
            return;
        };
        let is_same_registration = known.registration == record.registration
            && known.spec.tenant == record.spec.tenant
            && known.spec.model == record.spec.model;
        let is_replaced = |stream: &&Stream| {
            let mut ranks = record.streams.iter().map(|imported| imported.dp_rank);
            self.range.contains(&stream.id) || ranks.any(|rank| rank == stream.id.dp_rank)
        };
        let replaced = workers.streams_for(known).filter(is_replaced);
        let replaced: Vec<StreamNumber> = replaced.map(|stream| stream.number).collect();
        if !is_same_registration || replaced.len() == known.streams.len() {
            return streams::unregister(applier, &record.spec.id);
        }
        for stream_number in replaced {
            streams::close(applier, stream_number);
        }
    }

    /// Records that the owners of a worker are not imported.
    fn skip(&mut self, worker: &WorkerRecord) {
        let owners = worker.streams.iter().flat_map(|stream| &stream.owners);
        self.owner_numbers.extend(owners.map(|_| None));
    }

    /// Registers a worker with its streams, its owners, and their blocks without a known position.
    fn register(&mut self, applier: &mut Applier<'_>, worker: &WorkerRecord) {
        applier
            .index
            .workers
            .register(worker.spec.clone(), worker.registration);
        for stream in &worker.streams {
            let stream_number = stream.restore(applier.index, &worker.spec.id);
            let coverage = &mut applier.index.workers[stream_number].stamp.coverage;
            self.coverage.push((stream_number, *coverage));
            if *coverage == Coverage::Complete {
                *coverage = Coverage::Incomplete;
            }
            for owner in &stream.owners {
                *applier.work_done += 1 + owner.hashes.len();
                self.owner_numbers.push(Some(owner.restore(
                    applier.index,
                    stream_number,
                    &self.namespaces,
                )));
            }
        }
    }

    fn import_next_run(&self, applier: &mut Applier<'_>, at: ColumnOffsets) -> ImportStage {
        let Some((run, next)) = self.snapshot.run_at(at) else {
            for (stream_number, coverage) in &self.coverage {
                applier.index.workers[*stream_number].stamp.coverage = *coverage;
            }
            return ImportStage::Done;
        };
        *applier.work_done += run.common.len() + run.own.len() + run.common_ranges.len();
        if self.import_run(&mut applier.index.blocks, run).is_some() {
            return ImportStage::Runs(next);
        }
        (0..self.selected.len()).for_each(|number| self.drop_streams(applier, number));
        ImportStage::Failed
    }

    fn import_run(&self, blocks: &mut Blocks, run: RunRecord<'_>) -> Option<()> {
        let held = || {
            let all = run.common().chain(run.own());
            all.filter_map(|(range, hashes)| {
                Some((self.owner_numbers[range.owner as usize]?, range, hashes))
            })
        };
        let len = held()
            .map(|(_, range, _)| range.end() as usize)
            .max()
            .unwrap_or(0);
        let located = extend_chain(
            blocks,
            self.namespaces[run.namespace_number as usize],
            run.ancestors.get(0),
            &run.blocks[..len],
        );
        if let Some((first, false)) = located.first() {
            blocks.change_ancestors(first.start.run, |_| run.ancestors);
        }
        for (RunRange { start, .. }, existed) in &located {
            if !existed && start.offset == 0 || blocks.tree().age(start.run) > run.age {
                blocks.set_age(start.run, run.age);
            }
        }
        let result = held().try_for_each(|(owner_number, range, hashes)| {
            import_range(blocks, owner_number, &located, range, hashes)
        });
        located
            .iter()
            .for_each(|(range, _)| blocks.trim(range.start.run));
        result
    }
}

/// Finds or creates the blocks of a chain below `parent`. Returns their ranges, each with whether
/// it already existed.
fn extend_chain(
    blocks: &mut Blocks,
    namespace: NamespaceId,
    parent: Option<SequenceHash>,
    chain: &[SequenceHash],
) -> Vec<(RunRange, bool)> {
    let found = chain
        .first()
        .and_then(|first| blocks.tree().tracked_position(namespace, parent?, *first));
    let mut located: Vec<_> = found
        .map(|at| (blocks.tree().equal_range(at, chain), true))
        .into_iter()
        .collect();
    let mut from = located.first().map_or(0, |(range, _)| range.len);
    while from < chain.len() {
        let previous = located.last().map(|(range, _)| range.last());
        let location = blocks.extend_chain(namespace, previous, &chain[from..]);
        located.push((location.range, location.exists));
        from += location.range.len;
    }
    located
}

/// Adds the range `held` of a snapshot run to an owner. `located` lists where the run's blocks are
/// in the index.
fn import_range(
    blocks: &mut Blocks,
    owner_number: OwnerNumber,
    located: &[(RunRange, bool)],
    held: HeldRange,
    mut hashes: &[EngineBlockHash],
) -> Option<()> {
    let mut skipped = held.start as usize;
    for (range, _) in located {
        while skipped < range.len && !hashes.is_empty() {
            let len = hashes.len().min(range.len - skipped);
            let stored = blocks.store_at(owner_number, range.start.plus(skipped), &hashes[..len]);
            let (RunRange { len, .. }, _) =
                stored.filter(|(_, before)| *before != HeldBefore::ByTheseHashes)?;
            skipped += len;
            hashes = &hashes[len..];
        }
        skipped = skipped.saturating_sub(range.len);
    }
    Some(())
}
