//! The state machine of a host that replicates only an index.

use bytes::Bytes;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use super::command::ShardCommand;
use super::entry::Entry;
use super::ids::ShardId;
use super::machine::{LogPosition, Piece, StateMachine};
use crate::command::Command;
use crate::ids::{StreamId, WorkerId};
use crate::index::snapshot::pieces::StreamRange;
use crate::sharded::KvIndex;
use crate::version::Version;

/// The [`StateMachine`] that applies the log to a [`KvIndex`]. The [module's page](super) has an example.
///
/// The answer to a [proposal](super::Replica::propose_as_leader) is empty if all went well. Otherwise it is a text
/// that says why the first command failed: its worker is not registered, belongs to another shard or has an
/// unsupported engine, its blocks exceed a [limit](crate::limits), it is a [`Host`](ShardCommand::Host) command, or it
/// has panicked. The entry's other commands are applied all the same.
///
/// A snapshot of a shard is one piece, so that shard applies no entries while it is exported, about 40 ns for each
/// block that a worker holds. Queries continue. More shards make this pause shorter.
#[derive(Debug)]
pub struct IndexMachine {
    index: Arc<KvIndex>,
}

impl IndexMachine {
    /// Creates the state machine for `index`. The index must be empty, and have as many
    /// [shards](KvIndex::with_shards) as the [cluster](super::NodeIdentity::shards). Its limits must be the same on
    /// all nodes.
    #[must_use]
    pub fn new(index: Arc<KvIndex>) -> Self {
        Self { index }
    }

    fn apply_command(
        &self,
        shard: ShardId,
        command: &Command,
        version: Version,
    ) -> Result<(), String> {
        let worker = command.worker();
        let own_shard = ShardId(self.index.internal().shard_of(worker));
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
        if outcome.unknown_worker > 0 {
            return Err(format!(
                "worker {worker} is not registered; register it first"
            ));
        }
        if outcome.unsupported_engine > 0 {
            return Err(format!(
                "the engine of worker {worker} is too old; upgrade it"
            ));
        }
        if outcome.refused > 0 {
            return Err(format!(
                "{} blocks of worker {worker} were not stored; check the limits of the index",
                outcome.refused
            ));
        }
        Ok(())
    }

    fn workers_of(&self, shard: ShardId) -> Vec<WorkerId> {
        let all = self.index.workers().into_iter();
        all.map(|known| known.worker.id.clone())
            .filter(|worker| self.index.internal().shard_of(worker) == shard.0)
            .collect()
    }
}

impl StateMachine for IndexMachine {
    fn apply(&self, shard: ShardId, _: LogPosition, entry: Entry) -> Result<Bytes, String> {
        // A mistake of the proposer is an answer. As an error, it would stop the shard on every node for good.
        let mut first_failure = None;
        for command in &entry.commands {
            let applied = match command {
                ShardCommand::Index(command) => self.apply_command(shard, command, entry.version),
                ShardCommand::Host(_) => Err(
                    "IndexMachine applies no host commands; wrap it in a state machine that does"
                        .to_owned(),
                ),
            };
            first_failure = first_failure.or(applied.err());
        }
        Ok(first_failure.map(Bytes::from).unwrap_or_default())
    }

    fn shard_count(&self) -> Option<u16> {
        Some(self.index.shard_count())
    }

    fn export(&self, shard: ShardId, _: Option<&StreamId>, _: usize) -> Piece {
        Piece {
            last: None,
            bytes: self.index.export(&self.workers_of(shard)).into(),
        }
    }

    fn import(&self, shard: ShardId, _: &StreamRange, piece: &Bytes) -> Result<(), String> {
        let imported = self
            .index
            .import(piece)
            .map_err(|error| error.to_string())?;
        let imported = BTreeSet::from_iter(imported);
        for worker in self.workers_of(shard) {
            if !imported.contains(&worker) {
                self.apply_command(shard, &Command::Unregister { worker }, Version::NEWEST)?;
            }
        }
        Ok(())
    }

    fn replay(&self, _: ShardId, _: LogPosition, _: Entry, _: &StreamId) -> Result<(), String> {
        Err(
            "the snapshot has several pieces, so another kind of state machine has written it"
                .into(),
        )
    }

    fn imported(&self, _: ShardId, _: LogPosition) {}
}
