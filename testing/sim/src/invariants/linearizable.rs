//! A linearizable read sees everything that was acknowledged, or seen by such a read, before it
//! began. The same holds for lease reads while clocks run at the same rate.
//!
//! Log positions and batch numbers only grow, so this check is complete and takes linear time.
//! Registers can take any value and are checked by a search in `registers`.

use kvindex_core::internal::replication::ReadLevel;
use kvindex_core::replication::ShardId;
use kvindex_core::{Command, StreamId, WorkerId};
use std::collections::{BTreeMap, BTreeSet};

use super::{
    Acknowledged, Answered, Applied, CheckResult, ClientQuery, Invariant, Ledger, StreamPosition,
};

/// Minimum state that a read starting now must see.
#[derive(Debug, Clone, Default)]
struct Floor {
    shards: BTreeMap<ShardId, u64>,
    streams: BTreeMap<StreamId, StreamPosition>,
}

impl Floor {
    fn raise_shard(&mut self, shard: ShardId, index: u64) {
        let floor = self.shards.entry(shard).or_default();
        *floor = index.max(*floor);
    }

    fn raise_stream(&mut self, stream: &StreamId, position: StreamPosition) {
        let floor = self.streams.entry(stream.clone()).or_insert(position);
        *floor = position.max(*floor);
    }
}

#[derive(Debug, Default)]
pub(super) struct Linearizable {
    floor: Floor,
    /// Workers that were unregistered. Their batch numbers may have restarted, so only log
    /// positions are compared.
    unregistered: BTreeSet<WorkerId>,
    pending: BTreeMap<u64, Floor>,
}

impl Invariant for Linearizable {
    fn name(&self) -> &'static str {
        "linearizable reads"
    }

    fn applied(&mut self, applied: &Applied<'_>, ledger: &Ledger) -> CheckResult {
        for command in ledger.commands(applied.replica.shard, applied.at.index) {
            if let Command::Unregister { worker } = command {
                self.unregistered.insert(worker.clone());
            }
        }
        Ok(())
    }

    fn acknowledged(&mut self, acknowledged: &Acknowledged, ledger: &Ledger) -> CheckResult {
        if let Some(at) = ledger.entry_position(acknowledged.shard, acknowledged.entry) {
            self.floor.raise_shard(acknowledged.shard, at);
        }
        acknowledged
            .progress
            .iter()
            .for_each(|(stream, position)| self.floor.raise_stream(stream, *position));
        Ok(())
    }

    fn query_sent(&mut self, query: &ClientQuery) {
        if query.level != ReadLevel::Local {
            self.pending.insert(query.number, self.floor.clone());
        }
    }

    fn answered(&mut self, answered: &Answered<'_>, _: &Ledger) -> CheckResult {
        let Some(floor) = self.pending.remove(&answered.query.number) else {
            return Ok(());
        };
        let query = answered.query;
        let node = answered.node;
        for (shard, due) in floor.shards {
            let seen = answered.answer.positions.get(&shard).copied();
            if seen < Some(due) {
                return Err(format!(
                    "a {:?} read of node {node} saw {shard} at {seen:?}, but {due:?} was acknowledged or read before",
                    query.level
                ));
            }
        }
        answered
            .answer
            .positions
            .iter()
            .for_each(|(shard, index)| self.floor.raise_shard(*shard, *index));
        for (stream, stamp) in &answered.answer.stamps {
            if self.unregistered.contains(&stream.worker) {
                continue;
            }
            let seen = (stamp.generation, stamp.applied);
            let due = floor.streams.get(stream);
            if due.is_some_and(|due| seen < *due) {
                let level = query.level;
                return Err(format!(
                    "a {level:?} read of node {node} saw {stream} at {seen:?}, expected at least {due:?}"
                ));
            }
            self.floor.raise_stream(stream, seen);
        }
        Ok(())
    }
}
