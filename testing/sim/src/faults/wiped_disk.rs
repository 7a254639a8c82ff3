//! Deletes a node's data and restarts the node at the same address. It must get a new node id,
//! because the old id stands for votes and entries that are lost.

use std::sync::Arc;

use super::ActiveFault;

pub(super) async fn inject(mut fault: ActiveFault) {
    let world = Arc::clone(&fault.world);
    let _alone = world.operator.lock().await;
    // Data is safe only on a majority, so the cluster must be complete and large enough before it
    // loses a node.
    fault.wait_until_complete().await;
    if world.nodes().len() < 3 || world.incomplete().is_some() || world.engines_stopped() {
        return fault.log(0, "skipped: the cluster cannot spare a node");
    }
    let voters = world.members().first().map(|running| {
        let directory = running.cluster.directory();
        directory.voter_count()
    });
    let Some(node) = fault.any_node().filter(|_| voters >= Some(3)) else {
        return;
    };
    node.kill(&world);
    node.disk.wipe();
    fault.log(node.number, "disk wiped");
    fault.wait().await;
    node.start(&world);
    fault.wait_until_complete().await;
}
