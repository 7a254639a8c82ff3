//! Within one run of a process, the applied position of a shard or stream never decreases.

use kvindex_core::internal::replication::LogPosition;
use kvindex_core::replication::ShardId;
use kvindex_core::state::StreamStamp;
use kvindex_core::{Command, StreamId};
use std::collections::BTreeMap;

use super::order::streams;
use super::{
    Answered, Applied, CheckResult, Invariant, Ledger, ProcessId, ShardReplica, StreamPosition,
};

#[derive(Debug, Default)]
pub(super) struct Watermark {
    shards: BTreeMap<(ProcessId, ShardId), u64>,
    streams: BTreeMap<(ProcessId, StreamId), StreamPosition>,
}

fn position(stamp: &StreamStamp) -> StreamPosition {
    (stamp.generation, stamp.applied)
}

impl Watermark {
    fn shard(&mut self, process: ProcessId, shard: ShardId, index: u64) -> CheckResult {
        let node = process.node;
        let before = self.shards.insert((process, shard), index);
        match before.filter(|before| *before > index) {
            Some(before) => Err(format!(
                "node {node} went back from entry {before} of {shard} to {index}"
            )),
            None => Ok(()),
        }
    }

    fn stream(
        &mut self,
        process: ProcessId,
        stream: &StreamId,
        now: StreamPosition,
    ) -> CheckResult {
        let node = process.node;
        let before = self.streams.insert((process, stream.clone()), now);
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

    fn process_started(&mut self, process: ProcessId) {
        self.shards.retain(|(known, _), _| *known != process);
        self.streams.retain(|(known, _), _| *known != process);
    }

    fn applied(&mut self, applied: &Applied<'_>, ledger: &Ledger) -> CheckResult {
        let replica = applied.replica;
        let process = applied.replica.process();
        for command in ledger.commands(replica.shard, applied.at.index) {
            if let Command::Unregister { worker } = command {
                self.streams
                    .retain(|(known, stream), _| *known != process || stream.worker != *worker);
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
        self.streams.retain(|(known, stream), _| {
            *known != process || ledger.stream_shard(stream) != replica.shard
        });
        replica
            .progress
            .at
            .map_or(Ok(()), |at| self.shard(process, replica.shard, at.index))
    }

    fn answered(&mut self, answered: &Answered<'_>, _: &Ledger) -> CheckResult {
        let process = ProcessId {
            node: answered.node,
            run: answered.run,
        };
        answered
            .answer
            .positions
            .iter()
            .try_for_each(|(shard, index)| self.shard(process, *shard, *index))?;
        let mut stamps = answered.answer.stamps.iter();
        stamps.try_for_each(|(stream, stamp)| self.stream(process, stream, position(stamp)))
    }
}
