//! Applies commands to the index, and reports their changes.
//!
//! If a command panics, the panic is caught, and only the blocks of that command's worker are
//! dropped. An uncaught panic would crash every replica, and again on each replay of the log.
//!
//! If not even the workers and their stream positions can be kept, the process aborts. A panic in
//! the observer is caught too, and changes no state. Other panics outside the index, for example
//! while a log entry is decoded, end the node.

use kvindex_core::internal::replication::run_blocking;
use kvindex_core::internal::{ChangeEvent, Recovery, ShardWriter, Version};
use kvindex_core::state::WorkerStreams;
use kvindex_core::{Command, KvIndex, Outcome};
use kvindex_net::catch_panic;

use super::observer::{Event, Observer, report};
use super::store::State;

/// Maximum number of commands between two [`Event::Unlocked`]. Bounds the memory of the changes
/// that an observer collects.
const MAX_PENDING: usize = 256;

impl State {
    /// Applies a log entry's commands, preserving their order within each shard. The cluster
    /// version, `version`, selects the rules for applying them. Unlocks the shard after every
    /// thousand blocks or so, so that queries can run.
    pub(super) fn apply(
        &self,
        commands: &[Command],
        version: Version,
        observer: &mut dyn Observer,
    ) -> Outcome {
        let index = self.index();
        let mut total = Outcome::default();
        let mut by_shard: Vec<_> = commands
            .iter()
            .map(|command| (index.internal().worker_shard(command.worker()), command))
            .collect();
        by_shard.sort_by_key(|(shard, _)| *shard);
        for commands in by_shard.chunk_by(|one, next| one.0 == next.0) {
            let mut writer = ObservedWriter::new(&index, commands[0].0, observer);
            commands
                .iter()
                .for_each(|(_, command)| total += writer.apply(command, version));
            writer.finish();
        }
        total
    }
}

/// The writer of one shard. Call [`finish`](Self::finish) after the last command.
pub(super) struct ObservedWriter<'a> {
    pub(super) shard: ShardWriter<'a>,
    pub(super) observer: &'a mut dyn Observer,
    /// Commands since the last [`Event::Unlocked`].
    pending: usize,
}

impl<'a> ObservedWriter<'a> {
    /// Acquires the shard's writer, blocking until any other writer finishes.
    pub(super) fn new(index: &'a KvIndex, shard: u16, observer: &'a mut dyn Observer) -> Self {
        let shard = index
            .internal()
            .try_writer(shard)
            .unwrap_or_else(|| run_blocking(|| index.internal().writer(shard)));
        Self {
            shard,
            observer,
            pending: 0,
        }
    }

    /// Applies a command for a worker of the shard. `version` is the cluster version, which selects
    /// the rules for applying a log entry.
    pub(super) fn apply(&mut self, command: &Command, version: Version) -> Outcome {
        if self.pending >= MAX_PENDING {
            self.unlock();
        }
        self.pending += 1;
        report(self.observer, Event::Applying(command, &self.shard));
        let mut on_change = |change: ChangeEvent<'_>| report(self.observer, Event::Changed(change));
        let applied = catch_panic(|| self.shard.apply(command, version, Some(&mut on_change)));
        let outcome = match applied {
            Ok(outcome) => outcome,
            Err(panic) => {
                return run_blocking(|| self.recover(command, version, &panic.to_string()));
            }
        };
        if outcome.jumps > 0 {
            tracing::warn!(worker = %command.worker(), "batch numbers jumped without a gap; dropped the stream's blocks");
        }
        report(
            self.observer,
            Event::Applied(command, &self.shard, &outcome),
        );
        outcome
    }

    /// Releases the shard to the next writer.
    pub(super) fn finish(mut self) {
        self.unlock();
    }

    /// Unlocks the shard for readers. Other writers still wait, so events stay in order.
    fn unlock(&mut self) {
        self.shard.unlock();
        self.pending = 0;
        report(self.observer, Event::Unlocked);
    }

    /// Rebuilds the shard after the command `failed` panicked. O(shard).
    fn recover(&mut self, failed: &Command, version: Version, panic: &str) -> Outcome {
        let worker = failed.worker();
        tracing::error!(%worker, panic, "applying a command panicked; dropping the worker's blocks; report this bug");
        let recovered = catch_panic(|| self.shard.recover(failed, version));
        let Recovery { lost, error, .. } = recovered.unwrap_or_else(|panic| {
            // Abort: without the last applied batch of each event stream, this node could accept
            // different batches than its peers.
            tracing::error!(%worker, %panic, "recovery of workers and stream positions panicked; aborting the process");
            std::process::abort()
        });
        if let Some(error) = error {
            tracing::error!(
                error,
                "copying the other workers' blocks failed; dropping all blocks of the shard"
            );
        }
        self.unlock();
        report(self.observer, Event::Panicked(&self.shard, &lost));
        let mut outcome = Outcome::default();
        outcome.dropped = lost.iter().map(WorkerStreams::entries).sum::<usize>() as u64;
        outcome
    }
}
