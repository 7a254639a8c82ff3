//! Every answer names the log entries that it is based on. Replaying the log up to them in the
//! naive model must give the same answer.

use kvindex_core::StreamId;
use kvindex_core::replication::ShardId;
use kvindex_core::worker::DEFAULT_TENANT;
use std::collections::BTreeMap;

use super::{Answered, CheckResult, Invariant, Ledger};
use crate::naive::answers::Served;
use crate::naive::fleet::TenantModel;
use crate::naive::{Naive, View};
use crate::query::{MODEL, sequence_hashes};

/// The index's default limit.
const MAX_ORPHANS: usize = 65_536;

#[derive(Debug)]
struct RecordedAnswer {
    positions: BTreeMap<ShardId, u64>,
    path: Vec<u8>,
    served: BTreeMap<StreamId, Served>,
    by: u64,
}

#[derive(Debug)]
pub(super) struct IndexOracle {
    shards: u16,
    answers: Vec<RecordedAnswer>,
}

impl IndexOracle {
    pub(super) fn new(shards: u16) -> Self {
        Self {
            shards,
            answers: Vec::new(),
        }
    }

    fn replay(&self, shard: ShardId, ledger: &Ledger) -> CheckResult {
        let mut answers: Vec<_> = self
            .answers
            .iter()
            .map(|recorded| (recorded.positions.get(&shard), recorded))
            .collect();
        answers.sort_by_key(|(position, _)| *position);
        let mut naive = Naive::new(MAX_ORPHANS);
        let empty = BTreeMap::new();
        let mut entries = ledger.logs.get(&shard).unwrap_or(&empty).iter().peekable();
        for (position, recorded) in answers {
            while let Some((_, entry)) = entries.next_if(|(index, _)| Some(*index) <= position) {
                for command in &entry.commands {
                    naive.apply(command);
                }
            }
            compare(&naive, shard, recorded, ledger)?;
        }
        Ok(())
    }
}

fn compare(
    naive: &Naive,
    shard: ShardId,
    recorded: &RecordedAnswer,
    ledger: &Ledger,
) -> CheckResult {
    let expected = View::new(naive).by_hashes(
        TenantModel {
            tenant: DEFAULT_TENANT,
            model: MODEL,
        },
        None,
        &sequence_hashes(&recorded.path),
    );
    let mut served = recorded.served.clone();
    served.retain(|stream, _| ledger.stream_shard(stream) == shard);
    for ((worker, dp_rank), choices) in expected {
        let stream = StreamId { worker, dp_rank };
        let found = served.remove(&stream).unwrap_or_default();
        let nothing = found.blocks == 0 && choices.iter().all(|choice| choice.blocks == 0);
        if !nothing && !choices.contains(&found) {
            let position = recorded.positions.get(&shard);
            return Err(format!(
                "node {} with {shard} at {position:?} reports {found:?} for {stream}, the log gives {choices:?}",
                recorded.by
            ));
        }
    }
    match served.pop_first() {
        None => Ok(()),
        Some((stream, _)) => Err(format!(
            "node {} returned a match for {stream}, which is not in the log",
            recorded.by
        )),
    }
}

impl Invariant for IndexOracle {
    fn name(&self) -> &'static str {
        "index oracle"
    }

    fn answered(&mut self, answered: &Answered<'_>, _: &Ledger) -> CheckResult {
        self.answers.push(RecordedAnswer {
            positions: answered.answer.positions.clone(),
            path: answered.path.to_vec(),
            served: answered.answer.matches.clone(),
            by: answered.node,
        });
        Ok(())
    }

    fn finish(&mut self, ledger: &Ledger) -> CheckResult {
        (0..self.shards).try_for_each(|shard| self.replay(ShardId(shard), ledger))
    }
}
