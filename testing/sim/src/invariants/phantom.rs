//! The index holds only blocks that the engine stored in the run that the generation stands for.

use super::{Applied, CheckResult, Invariant, Ledger, ShardReplica, held};

/// Interval of the checked entries.
const CHECK_INTERVAL: u64 = 4;

#[derive(Debug)]
pub(super) struct NoPhantom;

fn check(replica: &ShardReplica<'_>, ledger: &Ledger) -> CheckResult {
    let node = replica.node;
    let shard = replica.shard;
    let index = replica.index;
    for (stream, held) in held::by_stream(index) {
        if ledger.stream_shard(&stream) != shard || ledger.is_mixed(&stream) {
            continue;
        }
        let runs = ledger
            .stream_states
            .get(&stream)
            .and_then(|state| state.runs.clone());
        let runs = runs.unwrap_or_default();
        if let Some(block) = held::unexpected(&held, |tier, name| {
            ledger.ever_stored(&stream, &runs, tier, name)
        }) {
            return Err(format!(
                "node {node} has {block:?} of {stream}, which was never stored in runs {runs:?}"
            ));
        }
    }
    Ok(())
}

impl Invariant for NoPhantom {
    fn name(&self) -> &'static str {
        "no phantom block"
    }

    fn applied(&mut self, applied: &Applied<'_>, ledger: &Ledger) -> CheckResult {
        let replica = applied.replica;
        let at = applied.at.index;
        if at.is_multiple_of(CHECK_INTERVAL) && ledger.is_latest(replica.shard, at) {
            return check(replica, ledger);
        }
        Ok(())
    }

    fn settled(&mut self, replica: &ShardReplica<'_>, ledger: &Ledger) -> CheckResult {
        check(replica, ledger)
    }
}
