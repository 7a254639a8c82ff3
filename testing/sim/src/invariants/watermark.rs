//! Within one run of a process, the applied position of a shard or stream never decreases.

use kvindex_core::replication::{LogPosition, ShardId};
use kvindex_core::state::StreamStamp;
use kvindex_core::{Command, StreamId};
use std::collections::BTreeMap;

use super::order::streams;
use super::{Answered, Applied, CheckResult, Invariant, Ledger, ShardReplica, StreamPosition};

#[derive(Debug, Default)]
pub(super) struct Watermark {
    shards: BTreeMap<(u64, u64, ShardId), u64>,
    streams: BTreeMap<(u64, u64, StreamId), StreamPosition>,
}

fn position(stamp: &StreamStamp) -> StreamPosition {
    (stamp.generation, stamp.applied)
}

impl Watermark {
    fn shard(&mut self, (node, run): (u64, u64), shard: ShardId, index: u64) -> CheckResult {
        let before = self.shards.insert((node, run, shard), index);
        match before.filter(|before| *before > index) {
            Some(before) => Err(format!(
                "node {node} went back from entry {before} of {shard} to {index}"
            )),
            None => Ok(()),
        }
    }

    fn stream(
        &mut self,
        (node, run): (u64, u64),
        stream: &StreamId,
        now: StreamPosition,
    ) -> CheckResult {
        let before = self.streams.insert((node, run, stream.clone()), now);
        match before.filter(|before| *before > now) {
            Some(before) => Err(format!(
                "node {node}: {stream} went back from {before:?} to {now:?}"
            )),
            None => Ok(()),
        }
    }
}

impl Invariant for Watermark {
    fn name(&self) -> &'static str {
        "watermark never falls"
    }

    fn process_started(&mut self, process: (u64, u64)) {
        self.shards
            .retain(|(node, run, _), _| (*node, *run) != process);
        self.streams
            .retain(|(node, run, _), _| (*node, *run) != process);
    }

    fn applied(&mut self, applied: &Applied<'_>, ledger: &Ledger) -> CheckResult {
        let replica = applied.replica;
        let process = applied.replica.process();
        for command in ledger.commands(replica.shard, applied.at.index) {
            if let Command::Unregister { worker } = command {
                self.streams.retain(|(node, run, stream), _| {
                    (*node, *run) != process || stream.worker != *worker
                });
            }
        }
        self.shard(process, replica.shard, applied.at.index)?;
        let mut stamps = streams(applied.commands)
            .into_iter()
            .filter_map(|s| Some((s, replica.index.stream(s)?)));
        stamps.try_for_each(|(stream, stamp)| self.stream(process, stream, position(&stamp)))
    }

    fn installed(
        &mut self,
        replica: &ShardReplica<'_>,
        _: LogPosition,
        ledger: &Ledger,
    ) -> CheckResult {
        let process = replica.process();
        // A stream that was unregistered may start again at a lower position.
        self.streams.retain(|(node, run, stream), _| {
            (*node, *run) != process || ledger.shard_of(stream) != replica.shard
        });
        replica
            .progress
            .at
            .map_or(Ok(()), |at| self.shard(process, replica.shard, at.index))
    }

    fn answered(&mut self, answered: &Answered<'_>, _: &Ledger) -> CheckResult {
        let process = (answered.node, answered.run);
        answered
            .answer
            .positions
            .iter()
            .try_for_each(|(shard, index)| self.shard(process, *shard, *index))?;
        let mut stamps = answered.answer.stamps.iter();
        stamps.try_for_each(|(stream, stamp)| self.stream(process, stream, position(stamp)))
    }
}
