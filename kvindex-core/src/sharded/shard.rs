//! One shard: an index, its lock and its one writer.
//!
//! A query takes the shard's read lock, and no other lock at the same time. The writer takes the
//! write lock for a bounded amount of work, about a thousand blocks, across as many commands as
//! fit. A busy writer may reacquire the lock before a waiting query wakes up; `parking_lot` hands
//! the lock to such queries within about 1 ms.
//!
//! Other writers wait at a second lock, because a writer that waits at the index's lock blocks all
//! later queries. Long readers hold that second lock for the same reason: snapshots, digests and
//! the planning of evictions.
//!
//! A lock that lets queries run beside the writer would save their wait for a step. But it would
//! protect only the runs and their holders, and queries also read workers, streams and copies.
//!
//! Handing the lock to waiting queries after every step would shorten their wait, but a few busy
//! query threads would then take much of the writer's throughput.

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use super::placement::worker_shard;
use crate::command::Command;
use crate::event::StreamHasher;
use crate::hash::SequenceHash;
use crate::ids::{Generation, Registration, StreamId, WorkerId};
use crate::index::after_panic::{FailedCommand, after_panic};
use crate::index::apply::Progress;
use crate::index::apply::applier::{OnChange, STEP_BUDGET};
use crate::index::outcome::{ChangeEvent, Outcome};
use crate::index::snapshot::export::export;
use crate::index::snapshot::import::Import;
use crate::index::snapshot::pieces::StreamRange;
use crate::index::snapshot::{Snapshot, SnapshotError};
use crate::index::workers::stream::StreamStamp;
use crate::index::{Index, WorkerStreams};
use crate::tree::search::BlockSearch;
use crate::version::Version;
use crate::visits;
use crate::worker::WorkerSpec;

#[derive(Debug)]
// Even a read lock writes to the lock's state, so shards must not share a cache line.
#[repr(align(128))]
pub(super) struct IndexShard {
    index: RwLock<Index>,
    /// Mutex held by the writer and during long reads. Other writers wait on it rather than on
    /// `index`, where a waiting writer would block later queries.
    writer: Mutex<PreparedImports>,
    /// This shard's number, and the number of shards.
    number: u16,
    count: u16,
}

/// State for upcoming imports. An import must scan the shard for blocks that it already contains,
/// and prepared imports share one scan.
#[derive(Debug, Default)]
struct PreparedImports {
    /// The first block of each run to be imported.
    first_blocks: Vec<SequenceHash>,
}

/// The exclusive writer of a shard. It blocks the shard's queries from its first command until
/// [`unlock`](Self::unlock) or drop, but yields to them about every thousand blocks.
#[derive(Debug)]
pub struct ShardWriter<'a> {
    shard: &'a IndexShard,
    locked: Option<RwLockWriteGuard<'a, Index>>,
    /// Work done since the write lock was acquired, roughly in blocks. The lock is released once
    /// this reaches `STEP_BUDGET`.
    work_done: usize,
    /// Guard of the writer mutex, which excludes other writers.
    prepared: MutexGuard<'a, PreparedImports>,
}

/// The blocks that were lost because a command panicked.
#[derive(Debug)]
#[non_exhaustive]
pub struct Recovery {
    /// The workers whose blocks were dropped, in their state before the recovery.
    pub lost: Vec<WorkerStreams>,
    /// The error, if copying the unaffected workers' blocks into the rebuilt index failed. In that
    /// case, all workers of the shard lost their blocks.
    pub error: Option<String>,
}

impl IndexShard {
    pub(super) fn new(index: Index, number: u16, count: u16) -> Self {
        Self {
            index: RwLock::new(index),
            writer: Mutex::default(),
            number,
            count,
        }
    }

    /// Locks the shard for a short read. The reader may observe a partly applied command.
    #[inline]
    pub(super) fn read(&self) -> RwLockReadGuard<'_, Index> {
        self.index.read()
    }

    /// Calls `read` between two commands. Blocks the writer, but not queries.
    pub(super) fn between_commands<T>(&self, read: impl FnOnce(&Index) -> T) -> T {
        let _no_writer = self.writer.lock();
        read(&self.index.read())
    }

    pub(super) fn writer(&self) -> ShardWriter<'_> {
        ShardWriter {
            shard: self,
            locked: None,
            work_done: 0,
            prepared: self.writer.lock(),
        }
    }

    pub(super) fn try_writer(&self) -> Option<ShardWriter<'_>> {
        Some(ShardWriter {
            shard: self,
            locked: None,
            work_done: 0,
            prepared: self.writer.try_lock()?,
        })
    }
}

impl ShardWriter<'_> {
    /// Applies a command for a worker of this shard, and calls `on_change` for each change, in
    /// order. `on_change` must not use the index. O(blocks that the command lists, drops, or
    /// assigns a position in a prompt).
    ///
    /// `version` is the cluster version, which selects how the command is applied. Pass the version
    /// of the command's log entry, or [`Version::NEWEST`] if the index is not replicated.
    ///
    /// # Panics
    /// Panics if the command registers a worker of another shard, and otherwise only because of a
    /// bug. Catch the panic and call [`recover`](Self::recover) before the writer is dropped.
    pub fn apply(
        &mut self,
        command: &Command,
        version: Version,
        mut on_change: Option<&mut dyn FnMut(ChangeEvent<'_>)>,
    ) -> Outcome {
        if let Command::Register(spec, _) = command {
            let shard = worker_shard(&spec.id, self.shard.count);
            assert!(
                shard == self.shard.number,
                "worker {} needs the writer of shard {shard}",
                spec.id
            );
        }
        let mut progress = Progress::new(command, version);
        loop {
            let (index, work_done) = self.next_step();
            if progress.step(
                index,
                work_done,
                on_change.as_mut().map(|it| &mut **it as OnChange<'_>),
            ) {
                return progress.outcome();
            }
        }
    }

    /// Releases the write lock, so that queries can run until the next command.
    pub fn unlock(&mut self) {
        if let Some(locked) = self.locked.take() {
            visits::on_unlock();
            // Avoid `unlock_fair`: waiting for each woken query after every step halves ingest
            // throughput on a busy machine.
            drop(locked);
        }
    }

    /// Returns the description and the registration number of a worker of this shard.
    #[must_use]
    pub fn worker(&self, id: &WorkerId) -> Option<(Arc<WorkerSpec>, Registration)> {
        self.read(|index| {
            index
                .workers
                .get(id)
                .map(|worker| (Arc::clone(&worker.spec), worker.registration))
        })
    }

    /// Returns the state of a stream of this shard.
    #[must_use]
    pub fn stream(&self, id: &StreamId) -> Option<StreamStamp> {
        self.read(|index| index.workers.find_stream(id).map(|stream| stream.stamp))
    }

    /// See [`KvIndex::stream_hasher`](super::KvIndex::stream_hasher).
    pub(super) fn stream_hasher(
        &self,
        id: &StreamId,
        generation: Generation,
    ) -> Option<StreamHasher> {
        self.read(|index| index.workers.stream_hasher(id, generation))
    }

    /// Returns the number of entries of a stream of this shard. A block counts once for each tier
    /// and KV-cache group that holds it.
    #[must_use]
    pub fn stream_entry_count(&self, id: &StreamId) -> usize {
        self.read(|index| {
            index
                .workers
                .find_stream(id)
                .map_or(0, |stream| index.stream_entry_count(stream))
        })
    }

    /// Rebuilds the shard's index after `command` panicked, so that only that command's worker
    /// loses its blocks. Queries continue while the other workers' blocks are copied; until then,
    /// their matches are too short and marked as incomplete. O(shard).
    ///
    /// `version` is the version that `command` was applied with.
    ///
    /// After [`MAX_PANICS_PER_GENERATION`](crate::limits::MAX_PANICS_PER_GENERATION) panics, the
    /// blocks of the command's stream are refused until its next generation.
    ///
    /// # Panics
    /// Panics if not even the workers and stream positions can be read. The index must not be used
    /// then.
    pub fn recover(&mut self, command: &Command, version: Version) -> Recovery {
        let failed = FailedCommand { command, version };
        self.rebuild(Some(failed), |worker| worker == command.worker())
    }

    /// Replaces the shard's index after a panic in the command `failed`, or in an import. Copies
    /// the blocks of all workers for which `is_lost` returns false.
    fn rebuild(
        &mut self,
        failed: Option<FailedCommand<'_>>,
        is_lost: impl Fn(&WorkerId) -> bool,
    ) -> Recovery {
        let index = self.locked.get_or_insert_with(|| self.shard.index.write());
        let mut lost: Vec<WorkerStreams> = index.all_worker_streams().collect();
        let replacement = after_panic(index, failed);
        let fallback = after_panic(index, failed);
        let damaged = std::mem::replace(&mut **index, replacement);
        self.unlock();
        let others: Vec<&WorkerStreams> = lost
            .iter()
            .filter(|known| !is_lost(&known.worker.id))
            .collect();
        let copied = catch_unwind(AssertUnwindSafe(|| self.copy_blocks(damaged, &others)));
        let error = copied
            .unwrap_or_else(|_| Err("copying panicked".to_owned()))
            .err();
        match error {
            None => lost.retain(|known| is_lost(&known.worker.id)),
            Some(_) => **self.locked.get_or_insert_with(|| self.shard.index.write()) = fallback,
        }
        self.unlock();
        Recovery { lost, error }
    }

    fn copy_blocks(&mut self, damaged: Index, workers: &[&WorkerStreams]) -> Result<(), String> {
        let all_streams = StreamRange::default();
        let bytes = export(
            &damaged,
            workers.iter().map(|known| &known.worker.id),
            &all_streams,
        );
        // Free the old index and the export early, because each is about as large as the new index.
        drop(damaged);
        let snapshots = Snapshot::read_all(&bytes).map_err(|error| error.to_string())?;
        drop(bytes);
        self.import(&snapshots[0], &all_streams)
            .map_err(|error| error.to_string())?;
        // Compare the number of copied entries with the number that the workers had in the old
        // index. The two differ if the panic damaged a run that several workers share.
        let expected: usize = workers.iter().map(|worker| worker.entries()).sum();
        let found = self.read(|index| index.blocks.entry_count());
        if found == expected {
            Ok(())
        } else {
            Err(format!("copied {found} entries, expected {expected}"))
        }
    }

    /// Adds the first blocks of a snapshot's runs to the next import's search.
    pub(super) fn prepare_import(&mut self, snapshot: &Snapshot) {
        self.prepared.first_blocks.extend(snapshot.first_blocks());
    }

    /// Frees the data that [`prepare_import`](super::IndexInternals::prepare_import) collected for
    /// this shard.
    pub fn end_imports(&mut self) {
        *self.prepared = PreparedImports::default();
        self.track(None);
    }

    /// Like [`Self::import`]. After a panic, rebuilds the shard without the blocks of the snapshot's
    /// workers, because a running node keeps using it.
    pub(super) fn import_catching_panics(
        &mut self,
        snapshot: &Snapshot,
        range: &StreamRange,
    ) -> Result<(), SnapshotError> {
        let attempt = catch_unwind(AssertUnwindSafe(|| self.import(snapshot, range)));
        attempt.unwrap_or_else(|_| {
            let workers: BTreeSet<&WorkerId> = snapshot.worker_ids().collect();
            self.rebuild(None, |worker| workers.contains(worker));
            Err(SnapshotError::Invalid("the import panicked".to_owned()))
        })
    }

    /// Replaces the streams in `range` of the snapshot's workers that belong to this shard.
    pub(super) fn import(
        &mut self,
        snapshot: &Snapshot,
        range: &StreamRange,
    ) -> Result<(), SnapshotError> {
        self.track_first_blocks(snapshot);
        let shard = self.shard;
        let is_own = |worker: &WorkerId| worker_shard(worker, shard.count) == shard.number;
        let imported = self.run_import(Import::new(snapshot, range, is_own));
        if self.prepared.first_blocks.is_empty() {
            self.track(None);
        }
        imported
    }

    /// Searches the shard for the first blocks of the snapshot's runs, unless an earlier import's
    /// search covered them. The search does not block queries.
    fn track_first_blocks(&mut self, snapshot: &Snapshot) {
        let wanted = self
            .prepared
            .first_blocks
            .iter()
            .copied()
            .chain(snapshot.first_blocks());
        let search = self.read(|index| {
            let tree = index.blocks.tree();
            let is_needed = !snapshot.first_blocks().all(|block| tree.is_tracked(block));
            is_needed.then(|| tree.search(wanted))
        });
        if search.is_some() {
            self.track(search);
        }
    }

    fn track(&mut self, search: Option<Box<BlockSearch>>) {
        let _freed_without_lock = self.next_step().0.blocks.track(search);
        self.unlock();
    }

    fn run_import(&mut self, mut import: Import<'_>) -> Result<(), SnapshotError> {
        loop {
            let (index, work_done) = self.next_step();
            if import.step(index, work_done)? {
                return Ok(());
            }
        }
    }

    /// Adds a bug for mutation tests: repeated batches are applied again.
    #[cfg(kvindex_mutations)]
    pub fn apply_again(&mut self) {
        self.next_step().0.applies_again = true;
    }

    /// Returns the write-locked index and the work done under this lock. If the step budget is
    /// spent, first releases the lock so that waiting queries can run.
    #[inline]
    fn next_step(&mut self) -> (&mut Index, &mut usize) {
        if self.work_done >= STEP_BUDGET {
            self.unlock();
        }
        let locked = self.locked.get_or_insert_with(|| {
            self.work_done = 0;
            visits::on_lock();
            self.shard.index.write()
        });
        (locked, &mut self.work_done)
    }

    fn read<T>(&self, read: impl FnOnce(&Index) -> T) -> T {
        match &self.locked {
            Some(index) => read(index),
            None => read(&self.shard.read()),
        }
    }
}

impl Drop for ShardWriter<'_> {
    fn drop(&mut self) {
        self.unlock();
    }
}
