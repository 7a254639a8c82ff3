//! Reads a process's state for clients and for the checks at the end of a run.

use kvindex_core::replication::ShardId;
use kvindex_core::state::StreamStamp;
use kvindex_core::{Coverage, StreamId};
use std::collections::BTreeMap;

use crate::cache::Truth;
use crate::engine::{EnginePlan, EngineProgress};
use crate::invariants::{Checker, stream_blocks};
use crate::naive::answers::Served;
use crate::node::Running;
use crate::query::find_matches;
use crate::workers::{REGISTERS, register_id, value};

/// State of one process, read at one moment.
#[derive(Debug, Clone, Default)]
pub(crate) struct Answer {
    /// Index of the last applied entry of each shard.
    pub positions: BTreeMap<ShardId, u64>,
    /// Stamp of each stream.
    pub stamps: BTreeMap<StreamId, StreamStamp>,
    /// Blocks of the queried prompt that each stream holds.
    pub matches: BTreeMap<StreamId, Served>,
    /// Values of the shard's registers.
    pub registers: BTreeMap<u64, u64>,
}

impl Running {
    /// Returns the matches for `path`, the stamps of all streams and the registers of `shard`.
    pub(crate) fn answer(&self, shard: ShardId, path: &[u8], shards: u16) -> Answer {
        let registers = (0..REGISTERS).filter_map(|register| {
            let id = register_id(shard, register, shards)?;
            Some((register, value(&self.server, &id)?))
        });
        Answer {
            positions: self.recorder.positions(),
            stamps: self.stamps(),
            matches: find_matches(&self.server, path),
            registers: registers.collect(),
        }
    }

    fn stamps(&self) -> BTreeMap<StreamId, StreamStamp> {
        let streams = self
            .server
            .index()
            .workers()
            .into_iter()
            .flat_map(|worker| {
                let id = worker.worker.id.clone();
                let stream = move |(dp_rank, stamp, _)| {
                    (
                        StreamId {
                            worker: id.clone(),
                            dp_rank,
                        },
                        stamp,
                    )
                };
                worker.streams.into_iter().map(stream)
            });
        streams.collect()
    }

    /// Returns true if the index holds exactly what the engine holds.
    ///
    /// If batches were declared lost and the coverage is not complete, a subset is enough. Without
    /// a replay socket the loss of the last batch cannot be detected, so a stream that is behind is
    /// accepted.
    pub(crate) fn matches_engine(
        &self,
        checker: &Checker,
        engine: &EnginePlan,
        progress: &EngineProgress,
    ) -> bool {
        let truth = &progress.truth;
        let stream = &engine.stream;
        if self.server.registered_worker(&stream.worker).is_none() || checker.is_mixed(stream) {
            return true;
        }
        let stamp = self.server.stream_stamp(stream).unwrap_or_default();
        if stamp.applied.map_or(0, |seq| seq.0 + 1) != progress.next_batch {
            return engine.buffer == 0;
        }
        let held = stream_blocks(&self.server.index(), stream);
        if !checker.is_complete(stream) && stamp.coverage != Coverage::Complete {
            return held
                .iter()
                .all(|(block, copies)| truth.get(block).is_some_and(|most| copies <= most));
        }
        held == *truth
    }

    /// Returns the blocks whose number of copies differs from the engine's, with the indexed
    /// number.
    pub(crate) fn difference(&self, stream: &StreamId, truth: &Truth) -> Truth {
        let held = stream_blocks(&self.server.index(), stream);
        let all = held.iter().chain(truth);
        let differs = all.filter(|(block, _)| held.get(*block) != truth.get(*block));
        differs
            .map(|(block, _)| (block.clone(), held.get(block).copied().unwrap_or(0)))
            .collect()
    }
}
