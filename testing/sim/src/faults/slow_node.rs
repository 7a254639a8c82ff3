//! Delays one node's messages in one direction, and checks the others' progress while that lasts.

use kvindex_core::internal::replication::worker_shard;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

use super::ActiveFault;
use crate::rng::Latency;

/// Time for the other nodes to replace a slow leader.
const GRACE_PERIOD: Duration = Duration::from_secs(9);
/// Interval between two checks, and the age from which a node's answers are `suspect`.
const MAX_AGE: Duration = Duration::from_secs(3);

pub(super) async fn inject(mut fault: ActiveFault) {
    let Some(slow) = fault.any_node().map(|node| node.number) else {
        return;
    };
    let delays = [120..180, 290..310, 490..510, 200..900];
    let delay = delays.map(Latency::from_millis)[fault.rng.below(4)];
    let is_outgoing = fault.rng.percent(50);
    fault.log(slow, format!("late by {delay:?}; outgoing: {is_outgoing}"));
    for other in fault
        .world
        .nodes()
        .iter()
        .filter(|node| node.number != slow)
    {
        let (from, to) = if is_outgoing {
            (slow, other.number)
        } else {
            (other.number, slow)
        };
        // The run heals the network when this fault ends.
        fault
            .world
            .network
            .change(from, to, |link| link.delay = delay);
    }
    check_progress(&fault, slow).await;
}

/// Checks that each shard stays fresh on the healthy nodes, and applies entries if it has engines.
async fn check_progress(fault: &ActiveFault, slow: u64) {
    let world = &fault.world;
    let end = Instant::now() + fault.duration;
    let mut applied = BTreeMap::new();
    sleep(GRACE_PERIOD).await;
    while Instant::now() < end {
        for running in world
            .members()
            .iter()
            .filter(|running| running.process.node != slow)
        {
            let node = running.process.node;
            for status in running.cluster.status() {
                let shard = status.shard;
                let mut workers = world
                    .engines
                    .iter()
                    .map(|engine| &engine.plan.stream.worker);
                let has_engines =
                    workers.any(|worker| worker_shard(worker, world.plan.shards) == shard);
                let before = applied.insert((node, shard), status.lag.applied);
                let stands_still = has_engines && before == Some(status.lag.applied);
                if stands_still || status.lag.age.is_none_or(|age| age > MAX_AGE) {
                    let detail = format!(
                        "node {slow} is slow, and node {node} has {shard} at {:?}",
                        status.lag
                    );
                    world
                        .checker
                        .fail("a healthy majority makes progress", detail);
                }
            }
        }
        sleep(MAX_AGE).await;
    }
}
