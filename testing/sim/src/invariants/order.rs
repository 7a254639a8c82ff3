//! Batches of a worker are applied in order, each once. A batch is only skipped after a gap was
//! declared.

use kvindex_core::internal::replication::ShardCommand;
use kvindex_core::{Command, StreamId};

use super::ledger::Effect;
use super::{Applied, CheckResult, Invariant, Ledger};

#[derive(Debug)]
pub(super) struct WorkerOrder;

impl Invariant for WorkerOrder {
    fn name(&self) -> &'static str {
        "per-worker order"
    }

    fn applied(&mut self, applied: &Applied<'_>, ledger: &Ledger) -> CheckResult {
        if !ledger.is_latest(applied.replica.shard, applied.at.index) {
            return Ok(());
        }
        let effects = ledger
            .entry(applied.replica.shard, applied.at.index)
            .map(|entry| &entry.effects[..]);
        for effect in effects.unwrap_or_default() {
            if let Effect::Hole {
                stream,
                generation,
                expected,
                found,
            } = effect
            {
                return Err(format!(
                    "{stream} generation {generation}: batch {found} was applied, expected {expected}"
                ));
            }
        }
        streams(applied.commands)
            .into_iter()
            .try_for_each(|stream| {
                let stamp = applied.replica.index.stream(stream);
                let found = stamp.map(|stamp| (stamp.generation, stamp.applied.map(|seq| seq.0)));
                let due = ledger
                    .stream_states
                    .get(stream)
                    .map(|state| (state.generation, state.applied));
                let registered = applied.replica.index.worker(&stream.worker).is_some();
                if registered && found != due {
                    return Err(format!("{stream} is at {found:?}, the log gives {due:?}"));
                }
                Ok(())
            })
    }
}

/// Returns the streams that the commands refer to.
pub(super) fn streams(commands: &[ShardCommand]) -> Vec<&StreamId> {
    let stream = |command| match command {
        &ShardCommand::Index(Command::Events(ref events)) => Some(&events.stream),
        ShardCommand::Index(
            Command::NewGeneration { stream, .. } | Command::Gap { stream, .. },
        ) => Some(stream),
        _ => None,
    };
    commands.iter().filter_map(stream).collect()
}
