//! The index holds exactly the engine's blocks if every batch was applied or if the coverage is
//! complete; otherwise a subset of them.

use kvindex_core::Coverage;

use super::{Applied, CheckResult, Invariant, Ledger, ShardReplica, held};
use crate::cache::Truth;

/// Interval of the checked entries.
const CHECK_INTERVAL: u64 = 4;

#[derive(Debug)]
pub(super) struct EqualToEngine;

fn check(replica: &ShardReplica<'_>, ledger: &Ledger) -> CheckResult {
    let node = replica.node;
    let shard = replica.shard;
    let index = replica.index;
    let mut all = held::by_stream(index);
    for (stream, state) in &ledger.stream_states {
        let Some((seq, runs)) = state.applied.zip(state.runs.as_ref()) else {
            continue;
        };
        if state.mixed
            || ledger.stream_shard(stream) != shard
            || index.worker(&stream.worker).is_none()
        {
            continue;
        }
        let held = all.remove(stream).unwrap_or_default();
        let claims = index
            .stream(stream)
            .is_some_and(|stamp| stamp.coverage == Coverage::Complete);
        let exact = state.complete || claims;
        let truths = || {
            runs.iter()
                .filter_map(|run| ledger.truth(stream, *run, seq))
        };
        let agrees = |truth: &Truth| match exact {
            true => held == *truth,
            false => held
                .iter()
                .all(|(block, copies)| truth.get(block).is_some_and(|most| copies <= most)),
        };
        // If the last batch was declared lost, the engine's content after it is unknown.
        if !truths().any(|truth| agrees(truth)) && (exact || truths().next().is_some()) {
            let counts = truths().map(|truth| truth.len()).collect::<Vec<_>>();
            let more = truths().next().and_then(|t| {
                held::unexpected(&held, |tier, n| t.contains_key(&(tier.clone(), n)))
            });
            return Err(format!(
                "node {node} holds {} blocks of {stream} at {state:?}{}, the engine {counts:?}; extra: {more:?}",
                held.len(),
                if claims {
                    " with complete coverage"
                } else {
                    ""
                }
            ));
        }
    }
    Ok(())
}

impl Invariant for EqualToEngine {
    fn name(&self) -> &'static str {
        "equal to the engine"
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
