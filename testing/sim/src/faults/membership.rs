//! Transfers leadership, or lets an [operator](super::operator) change the members.

use std::sync::Arc;

use super::{ActiveFault, operator};

pub(super) async fn inject(mut fault: ActiveFault) {
    if fault.rng.percent(30) {
        transfer_leadership(&mut fault).await;
    } else {
        operator::work(fault).await;
    }
}

async fn transfer_leadership(fault: &mut ActiveFault) {
    for shard in fault.world.shards() {
        let members = fault.world.members();
        let target = fault.rng.pick(&members).cloned();
        let successor = fault.rng.pick(&members).cloned();
        let Some((target, to)) = target.zip(successor.and_then(|successor| successor.id())) else {
            continue;
        };
        fault.log(
            target.process.node,
            format!("transfers leadership of {shard} to {to}"),
        );
        let remote = Arc::clone(&target);
        // Transfers that make no sense are refused, which is fine.
        let _ = target
            .process
            .spawn(async move { remote.cluster.transfer_leadership(shard, to).await })
            .await;
    }
}
