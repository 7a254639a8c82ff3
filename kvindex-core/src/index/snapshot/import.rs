//! Imports a snapshot into an index that may already hold other workers' blocks.
//!
//! The index finds a run only by its first block, and may divide the same blocks into other runs than the snapshot. But
//! a block that is not the first one of a run always follows its parent there. So only the first block of a snapshot's
//! run has to be searched for. Each further block is either the next one in the same run, the first one of another run,
//! or new. First blocks that start no run in the index may be in the middle of one; a single walk over all runs finds
//! them.
//!
//! The import trusts that consecutive blocks in the snapshot follow each other: only their tokens could prove it, and
//! snapshots come from our own nodes with a checksum.

use crate::hash::{EngineBlockHash, SequenceHash};
use crate::ids::{StreamId, WorkerId};
use crate::index::apply::steps::STEP_BUDGET;
use crate::index::outcome::Outcome;
use crate::index::snapshot::records::{OwnerRecord, WorkerRecord};
use crate::index::snapshot::{ColumnOffsets, HeldRange, RunRecord, Snapshot};
use crate::index::tree::namespaces::{NamespaceKey, NamespaceRef};
use crate::index::tree::search::BlockSearch;
use crate::index::tree::{NamespaceId, Position, Stretch};
use crate::index::{Coverage, Index, OwnerSlot, SnapshotError};

/// Number of blocks that one step compares with the first blocks of the snapshot's runs.
const COMPARED_PER_STEP: usize = 256 * STEP_BUDGET;

/// A snapshot that is being imported; see [`Index::import_step`].
#[derive(Debug)]
pub struct Import {
    snapshot: Snapshot,
    workers: Vec<WorkerId>,
    stage: ImportStage,
    /// The snapshot's namespaces, by their number in the snapshot.
    namespaces: Vec<NamespaceRef>,
    /// Slots of the snapshot's owners, by their number in the snapshot.
    slots: Vec<OwnerSlot>,
    /// By owner, whether a prefix may be served with missing blocks.
    with_holes: Vec<bool>,
    /// Coverage that each stream gets when all its blocks are imported.
    coverage: Vec<(u32, Coverage)>,
    /// First blocks of the snapshot's runs that start no run in the index.
    first_blocks: BlockSearch,
    /// Runs that may end in blocks without owner.
    runs_to_trim: Vec<u32>,
}

/// Progress of an import.
#[derive(Debug, Clone, Copy)]
enum ImportStage {
    /// Drops what the index holds of the snapshot's workers.
    Replace,
    /// Registers the workers, with their blocks that have no known position.
    Register,
    /// Searches the index's runs, from this one on, for first blocks of the snapshot's runs.
    Search(u32),
    /// Adds the snapshot's runs, from this one on.
    Runs(ColumnOffsets),
}

impl Import {
    /// Reads and checks a snapshot. This takes most of an import's time, and needs no access to the index.
    ///
    /// # Errors
    /// If the bytes are not a snapshot, have another format version, or are damaged.
    pub fn read(bytes: &[u8]) -> Result<Self, SnapshotError> {
        let mut snapshot = Snapshot::read(bytes)?;
        let workers = snapshot.workers.iter().map(|worker| worker.spec.id.clone()).collect();
        // `Importer::advance` takes them from the end.
        snapshot.workers.reverse();
        Ok(Self {
            workers,
            snapshot,
            stage: ImportStage::Replace,
            namespaces: Vec::new(),
            slots: Vec::new(),
            with_holes: Vec::new(),
            coverage: Vec::new(),
            first_blocks: BlockSearch::default(),
            runs_to_trim: Vec::new(),
        })
    }
}

impl Index {
    /// Imports bytes from [`IndexReader::export`](crate::IndexReader::export). They replace everything that the index
    /// holds of the snapshot's workers; other workers do not change. Returns the snapshot's workers.
    ///
    /// No change events are reported: subscribers that follow these workers must start again. O(entries imported or
    /// replaced).
    ///
    /// ```
    /// use kvindex_core::{Command, Index, WorkerId, WorkerSpec};
    /// let (mut source, mut target) = (Index::default(), Index::default());
    /// let worker = WorkerId::new("vllm-0")?;
    /// source.apply(&Command::register(WorkerSpec::new(worker.clone(), "llama")));
    /// target.import(&source.reader().export(&[worker]))?;
    /// assert_eq!(target.digest(), source.digest());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// Returns an error if the bytes are not a snapshot, have another format version, or are damaged; the index is
    /// unchanged then. Also returns an error if the blocks cannot be added; the index then holds nothing of the
    /// snapshot's workers.
    pub fn import(&mut self, bytes: &[u8]) -> Result<Vec<WorkerId>, SnapshotError> {
        let mut import = Import::read(bytes)?;
        while !self.import_step(&mut import)? {}
        Ok(import.workers)
    }

    /// Does the next part of an [`import`](Self::import). Returns true when the import is done. As with
    /// [`step`](Self::step), only queries may run between two steps. Until the import is done, the [`Coverage`] of its
    /// streams is incomplete.
    ///
    /// # Errors
    /// Returns an error if the blocks cannot be added; the index then holds nothing of the snapshot's workers.
    pub fn import_step(&mut self, import: &mut Import) -> Result<bool, SnapshotError> {
        self.has_listeners = false;
        self.work_done = 0;
        let mut outcome = Outcome::default();
        while self.work_done < STEP_BUDGET {
            if let Some(task) = self.tasks.pop() {
                self.run_task(task, &mut |_| {}, &mut outcome);
                continue;
            }
            let Some(next) = Importer { index: self, import }.advance() else {
                import.workers.iter().for_each(|id| self.unregister(id, &mut |_| {}, &mut outcome));
                self.drain_tasks();
                self.free_namespaces();
                return Err(SnapshotError::Damaged("an owner has too many blocks".to_owned()));
            };
            match next {
                Some(stage) => import.stage = stage,
                None => {
                    self.free_namespaces();
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

struct Importer<'a> {
    index: &'a mut Index,
    import: &'a mut Import,
}

impl Importer<'_> {
    /// Does a part of the current stage. Returns the next stage, `Some(None)` when the import is done, and `None` if it
    /// failed.
    fn advance(&mut self) -> Option<Option<ImportStage>> {
        match self.import.stage {
            ImportStage::Replace => {
                let mut outcome = Outcome::default();
                let workers = &self.import.workers;
                workers.iter().for_each(|id| self.index.unregister(id, &mut |_| {}, &mut outcome));
                Some(Some(ImportStage::Register))
            }
            ImportStage::Register => match self.import.snapshot.workers.pop() {
                Some(worker) => self.register(worker).map(|()| Some(ImportStage::Register)),
                None => Some(Some(self.begin_search())),
            },
            ImportStage::Search(from) => Some(Some(self.search(from))),
            ImportStage::Runs(at) => self.import_runs(at),
        }
    }

    /// Registers a worker with its streams, its owners, and their blocks without a known position.
    fn register(&mut self, worker: WorkerRecord) -> Option<()> {
        if self.import.namespaces.is_empty() {
            self.restore_namespaces()?;
        }
        let id = worker.spec.id.clone();
        self.index.registry.register(worker.spec, worker.registration);
        for mut stream in worker.streams {
            let stream_id = StreamId { worker: id.clone(), dp_rank: stream.dp_rank };
            let owners = std::mem::take(&mut stream.owners);
            let number = self.index.restore_stream(&stream_id, stream)?;
            let stamp = &mut self.index.registry.stream_mut(number)?.stamp;
            self.import.coverage.push((number, std::mem::replace(&mut stamp.coverage, Coverage::Incomplete)));
            for owner in owners {
                self.index.work_done += 1 + owner.hashes.len();
                self.add_owner(number, owner)?;
            }
        }
        Some(())
    }

    fn restore_namespaces(&mut self) -> Option<()> {
        for namespace in &self.import.snapshot.namespaces {
            let (tenant, model, lora) = (&*namespace.tenant, &*namespace.model, namespace.lora.as_deref());
            let key = NamespaceKey { tenant, model, lora };
            let namespace_id = self.index.restore_namespace(key, namespace.block_size, namespace.scheme);
            self.import.namespaces.push(self.index.namespace_ref(namespace_id)?);
        }
        Some(())
    }

    fn add_owner(&mut self, stream: u32, mut record: OwnerRecord) -> Option<()> {
        for namespace_id in record.namespaces() {
            *namespace_id = self.import.namespaces.get(*namespace_id as usize)?.id().0;
        }
        let state = self.index.registry.stream(stream)?;
        let with_holes = state.has_holes();
        let positions = record.contents.iter().flat_map(|(_, _, positions)| positions);
        for (namespace_id, _) in positions.filter(|_| with_holes) {
            self.index.allow_holes_in(NamespaceId(*namespace_id));
        }
        self.import.slots.push(self.index.restore_owner(stream, record)?);
        self.import.with_holes.push(with_holes);
        Some(())
    }

    /// Collects the first blocks that must be searched for in the middle of the index's runs.
    fn begin_search(&mut self) -> ImportStage {
        let (tree, import) = (&self.index.view.tree, &mut *self.import);
        let first = |run: RunRecord<'_>| {
            Some((import.namespaces.get(run.namespace_id as usize)?.id(), *run.blocks.first()?))
        };
        let firsts = import.snapshot.runs().flatten().filter_map(first);
        let has_runs = |namespace_id: NamespaceId| tree.sizes().of(namespace_id.0).runs > 0;
        let wanted = firsts.filter(|(namespace_id, first)| {
            has_runs(*namespace_id) && tree.head(*namespace_id, *first).is_none()
        });
        import.first_blocks = BlockSearch::new(wanted);
        ImportStage::Search(0)
    }

    fn search(&mut self, from: u32) -> ImportStage {
        let (tree, firsts) = (&self.index.view.tree, &mut self.import.first_blocks);
        if firsts.is_empty() {
            return ImportStage::Runs(ColumnOffsets::default());
        }
        let mut compared = 0;
        for number in from..tree.end() {
            if compared >= COMPARED_PER_STEP {
                self.index.work_done += STEP_BUDGET;
                return ImportStage::Search(number);
            }
            if let Some(run) = tree.run(number) {
                firsts.scan(number, run);
                compared += 8 + run.blocks.len();
            }
        }
        ImportStage::Runs(ColumnOffsets::default())
    }

    fn import_runs(&mut self, mut at: ColumnOffsets) -> Option<Option<ImportStage>> {
        let snapshot = std::mem::take(&mut self.import.snapshot);
        let mut result = Some(());
        while result.is_some() && at.layout < snapshot.layout.len() && self.index.work_done < STEP_BUDGET {
            result = snapshot.run_at(at).and_then(|(run, next)| {
                at = next;
                self.index.work_done += 1 + run.shared.len() + run.own.len();
                self.import_run(run)
            });
        }
        let is_last = at.layout == snapshot.layout.len();
        self.import.snapshot = snapshot;
        for run in std::mem::take(&mut self.import.runs_to_trim) {
            if self.index.view.tree.needs_trim(run) {
                self.index.trim(run);
            }
        }
        result?;
        if !is_last {
            return Some(Some(ImportStage::Runs(at)));
        }
        for (stream, coverage) in std::mem::take(&mut self.import.coverage) {
            self.index.registry.stream_mut(stream)?.stamp.coverage = coverage;
        }
        self.import.namespaces.clear();
        Some(None)
    }

    fn import_run(&mut self, run: RunRecord<'_>) -> Option<()> {
        let namespace_id = self.import.namespaces.get(run.namespace_id as usize)?.id();
        let stretches = self.ensure_chain(namespace_id, run.blocks)?;
        for (part, hashes) in run.shared().chain(run.own()) {
            let slot = *self.import.slots.get(part.owner as usize)?;
            if *self.import.with_holes.get(part.owner as usize)? {
                self.index.allow_holes_in(namespace_id);
            }
            self.import_part(slot, &stretches, part, hashes)?;
        }
        if let Some(first) = stretches.first().filter(|first| first.new) {
            self.index.ancestors.set(first.position.run, run.ancestors);
        }
        for Stretch { position, new, .. } in stretches {
            if new && position.offset == 0 || self.index.ages.age(position.run) > run.age {
                self.index.ages.set_age(position.run, run.age);
            }
        }
        Some(())
    }

    /// Finds or creates the blocks of a chain. Returns their positions.
    fn ensure_chain(&mut self, namespace_id: NamespaceId, blocks: &[SequenceHash]) -> Option<Vec<Stretch>> {
        let mut stretches: Vec<Stretch> = Vec::with_capacity(1);
        let (mut at, mut parent) = (0, None);
        while at < blocks.len() {
            let known =
                if at == 0 { self.import.first_blocks.position(namespace_id, blocks[0]) } else { None };
            let stretch = match known {
                Some(position) => {
                    let n = self.index.view.tree.match_len(position, blocks);
                    Stretch { position, n, new: false }
                }
                None => self.index.ensure_stretch(namespace_id, parent, &blocks[at..]),
            };
            if stretch.new {
                self.import.runs_to_trim.push(stretch.position.run);
            }
            let last = (stretch.n as u32).checked_sub(1)?;
            parent = Some(Position { run: stretch.position.run, offset: stretch.position.offset + last });
            at += stretch.n;
            stretches.push(stretch);
        }
        Some(stretches)
    }

    /// Makes an owner hold a part of a snapshot's run, whose blocks are in these stretches.
    fn import_part(
        &mut self,
        slot: OwnerSlot,
        stretches: &[Stretch],
        part: HeldRange,
        hashes: &[EngineBlockHash],
    ) -> Option<()> {
        let mut from = 0;
        for stretch in stretches {
            let to = from + stretch.n as u32;
            let (start, end) = (part.start.max(from), part.end().min(to));
            if start < end {
                let position =
                    Position { run: stretch.position.run, offset: stretch.position.offset + start - from };
                let hashes = hashes.get((start - part.start) as usize..(end - part.start) as usize)?;
                self.index.place_blocks(slot, position, hashes)?;
            }
            from = to;
        }
        Some(())
    }
}
