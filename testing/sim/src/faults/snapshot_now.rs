//! Takes snapshots at once, so that followers that are behind need them.

use super::ActiveFault;

pub(super) async fn inject(mut fault: ActiveFault) {
    for shard in fault.world.shards() {
        for running in fault.world.members() {
            if let Some(replica) = running.replica().filter(|_| fault.rng.percent(70)) {
                // Fails if the node stops meanwhile, which is fine.
                let _ = replica.internal().snapshot(shard).await;
            }
        }
    }
}
