//! An acknowledged write is applied at the acknowledged position and stays applied. A write that
//! failed or has an unknown outcome may be present or absent.

use kvindex_core::replication::ShardId;
use std::collections::BTreeMap;

use super::{Acknowledged, CheckResult, Invariant, Ledger, ShardReplica};

#[derive(Debug, Default)]
pub(super) struct NothingAcknowledgedLost {
    /// Last acknowledged entry of each shard.
    last: BTreeMap<ShardId, u64>,
}

impl Invariant for NothingAcknowledgedLost {
    fn name(&self) -> &'static str {
        "nothing acknowledged lost"
    }

    fn acknowledged(&mut self, acknowledged: &Acknowledged, ledger: &Ledger) -> CheckResult {
        let shard = acknowledged.shard;
        let node = acknowledged.node;
        let Some(at) = ledger.entry_position(shard, acknowledged.entry) else {
            return Err(format!(
                "node {node} acknowledged an entry of {shard} that no node has applied"
            ));
        };
        let last = self.last.entry(shard).or_default();
        *last = at.max(*last);
        Ok(())
    }

    fn settled(&mut self, replica: &ShardReplica<'_>, _: &Ledger) -> CheckResult {
        let shard = replica.shard;
        let node = replica.node;
        let applied = replica.progress.at.map(|at| at.index);
        match self.last.get(&shard).filter(|last| applied < Some(**last)) {
            Some(last) => Err(format!(
                "{shard} entry {last} was acknowledged, but node {node} has applied only {applied:?}"
            )),
            None => Ok(()),
        }
    }
}
