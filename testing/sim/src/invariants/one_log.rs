//! All nodes apply the same entries at the same positions, in order, and applied entries never
//! change.

use kvindex_core::internal::replication::LogPosition;

use super::{Applied, CheckResult, Invariant, Ledger, ShardReplica};

#[derive(Debug)]
pub(super) struct OneLog;

impl Invariant for OneLog {
    fn name(&self) -> &'static str {
        "one log"
    }

    fn applied(&mut self, applied: &Applied<'_>, ledger: &Ledger) -> CheckResult {
        let node = applied.replica.node;
        let shard = applied.replica.shard;
        let index = applied.at.index;
        if applied.before.is_some_and(|before| before.index >= index) {
            return Err(format!(
                "node {node} applies {shard} entry {index} after {:?}",
                applied.before
            ));
        }
        let Some(committed) = ledger.entry(shard, index) else {
            return Err(format!(
                "node {node} applies {shard} entry {index}, which has no commands on other nodes"
            ));
        };
        if committed.at != applied.at || committed.chain != applied.replica.progress.chain {
            let theirs = committed.at;
            let ours = applied.at;
            return Err(format!(
                "node {node} applies {shard} entry {index} at {ours:?}, another node applied it at {theirs:?}; this \
                 entry or an earlier one differs"
            ));
        }
        Ok(())
    }

    fn installed(
        &mut self,
        replica: &ShardReplica<'_>,
        at: LogPosition,
        ledger: &Ledger,
    ) -> CheckResult {
        let node = replica.node;
        let shard = replica.shard;
        match ledger
            .entry(shard, at.index)
            .filter(|committed| committed.at != at)
        {
            Some(committed) => Err(format!(
                "node {node} installs a snapshot of {shard} that ends at {at:?}, but the log has {:?}",
                committed.at
            )),
            None => Ok(()),
        }
    }
}
