//! The state machine of a [`ReplicatedIndex`](crate::replication::ReplicatedIndex).

use bytes::Bytes;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use crate::command::Command;
use crate::ids::{StreamId, WorkerId};
use crate::index::outcome::Outcome;
use crate::index::snapshot::pieces::StreamRange;
use crate::replication::ids::ShardId;
use crate::replication::machine::command::ShardCommand;
use crate::replication::machine::entry::Entry;
use crate::replication::machine::{LogPosition, MachineError, Piece, StateMachine};
use crate::sharded::KvIndex;
use crate::version::Version;

/// The result of a proposal: the sum of its commands' outcomes, or the error of the first command
/// that failed.
pub(super) type MachineAnswer = Result<Outcome, String>;

/// Applies the log to a [`KvIndex`]. Answers each entry with a [`MachineAnswer`] in msgpack.
///
/// A shard's snapshot is exported in a single call, so the shard applies no entries during the
/// export.
#[derive(Debug)]
pub(crate) struct IndexMachine {
    index: Arc<KvIndex>,
}

impl IndexMachine {
    /// Creates the state machine for an empty index.
    pub(crate) fn new(index: Arc<KvIndex>) -> Self {
        Self { index }
    }

    fn apply_command(&self, shard: ShardId, command: &Command, version: Version) -> MachineAnswer {
        let worker = command.worker();
        let own_shard = ShardId(self.index.internal().worker_shard(worker));
        if own_shard != shard {
            return Err(format!(
                "worker {worker} belongs to {own_shard} of the index, not to {shard}; propose the command there"
            ));
        }
        let mut writer = self.index.internal().writer(shard.0);
        let applied = catch_unwind(AssertUnwindSafe(|| writer.apply(command, version, None)));
        let Ok(outcome) = applied else {
            let recovery = writer.recover(command, version);
            let workers = recovery.lost.len();
            tracing::error!(%worker, workers, "a command panicked; dropped the blocks of the affected workers");
            return Err(format!(
                "a command of worker {worker} panicked; this is a bug, report it"
            ));
        };
        Ok(outcome)
    }

    fn shard_workers(&self, shard: ShardId) -> Vec<WorkerId> {
        let all = self.index.workers().into_iter();
        all.map(|known| known.worker.id.clone())
            .filter(|worker| self.index.internal().worker_shard(worker) == shard.0)
            .collect()
    }
}

impl StateMachine for IndexMachine {
    fn apply(&self, shard: ShardId, _: LogPosition, entry: Entry) -> Result<Bytes, MachineError> {
        // Report an invalid command in the answer to its proposer. Returning an error would
        // permanently stop the shard on every node.
        let mut total = Outcome::default();
        let mut first_failure = None;
        for command in &entry.commands {
            let applied = match command {
                ShardCommand::Index(command) => self.apply_command(shard, command, entry.version),
                ShardCommand::Host(_) => Err("a replicated index applies no host commands".into()),
            };
            match applied {
                Ok(outcome) => total += outcome,
                Err(reason) => first_failure = first_failure.or(Some(reason)),
            }
        }
        let answer: MachineAnswer = first_failure.map_or(Ok(total), Err);
        let encoded = rmp_serde::to_vec(&answer).map_err(|error| error.to_string())?;
        Ok(encoded.into())
    }

    fn shard_count(&self) -> Option<u16> {
        Some(self.index.shard_count())
    }

    fn export(&self, shard: ShardId, _: Option<&StreamId>, _: usize) -> Piece {
        Piece {
            last: None,
            bytes: self.index.export(&self.shard_workers(shard)).into(),
        }
    }

    fn import(&self, shard: ShardId, _: &StreamRange, piece: &Bytes) -> Result<(), MachineError> {
        let imported = self
            .index
            .import(piece)
            .map_err(|error| error.to_string())?;
        let imported: BTreeSet<_> = imported.into_iter().collect();
        for worker in self.shard_workers(shard) {
            if !imported.contains(&worker) {
                self.apply_command(shard, &Command::Unregister { worker }, Version::NEWEST)?;
            }
        }
        Ok(())
    }

    fn replay(
        &self,
        _: ShardId,
        _: LogPosition,
        _: Entry,
        _: &StreamId,
    ) -> Result<(), MachineError> {
        Err(
            "the snapshot has several pieces, so another kind of state machine has written it"
                .into(),
        )
    }

    fn imported(&self, _: ShardId, _: LogPosition) {}
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{IndexLimits, WorkerSpec};

    fn empty_index() -> Arc<KvIndex> {
        Arc::new(KvIndex::with_shards(2, IndexLimits::default()))
    }

    fn register(number: usize) -> Command {
        let worker = WorkerId::new(format!("w-{number}")).unwrap();
        Command::register(WorkerSpec::new(worker, "m"))
    }

    #[test]
    fn mistakes_of_the_proposer_are_answers_and_not_errors() {
        let index = empty_index();
        let machine = IndexMachine::new(Arc::clone(&index));
        let apply = |shard: u16, commands: Vec<ShardCommand>| {
            let version = Version::NEWEST;
            let entry = Entry { version, commands };
            let answer = machine.apply(ShardId(shard), LogPosition::default(), entry);
            rmp_serde::from_slice::<MachineAnswer>(&answer.unwrap()).unwrap()
        };
        let own = index.internal().worker_shard(register(0).worker());

        let reason = apply(1 - own, vec![register(0).into()]).unwrap_err();
        assert!(reason.contains("belongs to"), "{reason}");
        assert!(index.workers().is_empty());

        let host_command = ShardCommand::Host(Bytes::new());
        let reason = apply(own, vec![host_command, register(0).into()]).unwrap_err();
        assert!(reason.contains("no host commands"), "{reason}");
        assert_eq!(index.workers().len(), 1);
    }

    #[test]
    fn import_replaces_the_workers_of_its_shard_and_no_others() {
        let source = empty_index();
        let target = empty_index();
        for number in 0..16 {
            let _ = source.apply(&register(number));
            let _ = target.apply(&register(number + 8));
        }
        let exporter = IndexMachine::new(Arc::clone(&source));
        let importer = IndexMachine::new(Arc::clone(&target));
        for shard in [ShardId(0), ShardId(1)] {
            assert_ne!(target.internal().digest(), source.internal().digest());
            let piece = exporter.export(shard, None, 1);
            importer
                .import(shard, &StreamRange::default(), &piece.bytes)
                .unwrap();
        }
        assert_eq!(target.internal().digest(), source.internal().digest());
    }
}
