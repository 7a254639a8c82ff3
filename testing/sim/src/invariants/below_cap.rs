//! With a memory cap, every node is below its cap at the end of the run, and evictions do not
//! remove much more than needed.

use kvindex_core::Command;

use super::{Applied, CheckResult, Invariant, Ledger, ShardReplica};
use crate::plan::Caps;

#[derive(Debug)]
pub(super) struct BelowCap {
    caps: Caps,
}

impl BelowCap {
    pub(super) fn new(caps: Caps) -> Self {
        Self { caps }
    }
}

impl Invariant for BelowCap {
    fn name(&self) -> &'static str {
        "below the memory cap"
    }

    /// Evictions aim at 5 % below the lowest cap. Entry sizes are estimates and tables shrink by
    /// half, so only an index below half of the lowest cap counts as over-evicted. A node that
    /// joins or restarts is small for another reason: it lacks entries of other shards. The shards'
    /// leaders evict independently, so this checks their sum.
    fn applied(&mut self, applied: &Applied<'_>, ledger: &Ledger) -> CheckResult {
        let replica = applied.replica;
        let at = applied.at.index;
        let Some(lowest) = self.caps.lowest() else {
            return Ok(());
        };
        let evicts = |command: &Command| matches!(command, Command::Evict(_));
        let left = replica.index.bytes();
        let is_current = |shard| {
            applied
                .positions
                .get(shard)
                .is_some_and(|at| ledger.is_latest(*shard, *at))
        };
        if left < lowest / 2
            && ledger.logs.keys().all(is_current)
            && ledger.commands(replica.shard, at).iter().any(evicts)
        {
            let node = replica.node;
            return Err(format!(
                "node {node} has {left} bytes left after an eviction, the lowest cap is {lowest}"
            ));
        }
        Ok(())
    }

    fn settled(&mut self, replica: &ShardReplica<'_>, _: &Ledger) -> CheckResult {
        let node = replica.node;
        let bytes = replica.index.bytes();
        match self.caps.for_node(node) {
            Some(cap) if bytes > cap && replica.index.entry_count() > 0 => Err(format!(
                "node {node} has {bytes} bytes at rest, its cap is {cap}"
            )),
            _ => Ok(()),
        }
    }
}
