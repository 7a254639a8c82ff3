//! Replaces the index after a command has panicked, so that the panic costs only the blocks of that command's worker.
//! Otherwise it would end every replica, and again whenever one replays its log. See decision 0033.

use parking_lot::RwLockWriteGuard;

use kvindex_core::{ChangeEvent, Command, Import, Index, Outcome, StreamId, WorkerId, WorkerStreams};

use super::{Node, unix_ms};
use crate::tasks::catch_panic;

impl Node {
    /// Replaces the index in which `failed` has panicked. Call it with `changes` locked, and with the lock that was
    /// held during the panic, so that no query reads the damaged index. Queries continue while the blocks of other
    /// workers are copied; their matches are too short then, and marked as incomplete. O(index).
    pub(super) fn recover(
        &self,
        mut index: RwLockWriteGuard<'_, Index>,
        failed: &Command,
        panic: &str,
    ) -> Outcome {
        let worker = failed.worker();
        self.metrics.record_panic();
        tracing::error!(%worker, panic, "applying a command panicked; dropping the worker's blocks; report this bug");
        let prepared = catch_panic(|| {
            let workers: Vec<WorkerStreams> = index.reader().workers().collect();
            (workers, index.after_panic(failed), index.after_panic(failed))
        });
        let (mut lost, replacement, fallback) = prepared.unwrap_or_else(|panic| {
            // Without the streams' positions, this node could accept other batches than its peers.
            tracing::error!(%worker, panic, "recovery of workers and stream positions panicked; aborting the process");
            std::process::abort()
        });
        let damaged = std::mem::replace(&mut *index, replacement);
        RwLockWriteGuard::unlock_fair(index);
        let others = lost.iter().filter(|other| other.worker.id != *worker);
        match self.copy_blocks(damaged, &others.collect::<Vec<_>>(), fallback) {
            Ok(()) => lost.retain(|lost| lost.worker.id == *worker),
            Err(error) => {
                tracing::error!(
                    error,
                    "copying the other workers' blocks failed; dropping all blocks of this node"
                );
            }
        }
        lost.iter().for_each(|lost| self.report_lost_blocks(lost));
        let outcome =
            Outcome { dropped: lost.iter().map(entries).sum::<usize>() as u64, ..Outcome::default() };
        self.metrics.record_outcome(&outcome);
        outcome
    }

    /// Copies the blocks of `workers` into the node's index. If that fails, the index holds none of them.
    fn copy_blocks(&self, damaged: Index, workers: &[&WorkerStreams], fallback: Index) -> Result<(), String> {
        let ids: Vec<WorkerId> = workers.iter().map(|worker| worker.worker.id.clone()).collect();
        let expected: usize = workers.iter().copied().map(entries).sum();
        let bytes = catch_panic(|| damaged.reader().export(&ids))?;
        // Freed early, because each of them is about as large as the new index.
        drop(damaged);
        let mut import = catch_panic(|| Import::read(&bytes))?.map_err(|error| error.to_string())?;
        drop(bytes);
        let mut index = self.index.write();
        let imported = catch_panic(|| import_all(&mut index, &mut import, expected)).flatten();
        if imported.is_err() {
            *index = fallback;
        }
        imported
    }

    /// Tells watchers and the hit statistics that a worker's blocks are gone.
    fn report_lost_blocks(&self, lost: &WorkerStreams) {
        let spec = &lost.worker;
        if let Some(hits) = self.hits.get(&spec.tenant, &spec.model) {
            hits.reset_worker(&spec.id);
        }
        for (dp_rank, _, blocks) in &lost.streams {
            let stream = StreamId { worker: spec.id.clone(), dp_rank: *dp_rank };
            let clear = Command::Clear { stream: stream.clone(), at_ms: unix_ms() };
            let mut changes = self.feed.collector(&self.index.read(), &clear);
            changes.record(ChangeEvent::Cleared { stream: &stream, tier: None, blocks: *blocks as u64 });
            self.feed.send(changes);
        }
    }
}

/// Imports in steps, with queries in between. `expected` is the number of entries that the workers have counted
/// themselves; the export has another one if the panic has damaged a run that they share.
fn import_all(
    index: &mut RwLockWriteGuard<'_, Index>,
    import: &mut Import,
    expected: usize,
) -> Result<(), String> {
    while !index.import_step(import).map_err(|error| error.to_string())? {
        RwLockWriteGuard::bump(index);
    }
    let found = index.reader().entry_count();
    if found == expected { Ok(()) } else { Err(format!("copied {found} entries, expected {expected}")) }
}

fn entries(worker: &WorkerStreams) -> usize {
    worker.streams.iter().map(|(_, _, blocks)| blocks).sum()
}
