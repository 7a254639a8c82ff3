//! Changes the cluster's membership as an operator does: adds a node, promotes it to voter, removes a node, or
//! transfers leadership.

use kvindex_core::replication::NodeId;
use kvindex_server::cluster::{DirectoryAnswer, DirectoryChange};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

use super::ActiveFault;
use crate::node::Running;
use crate::plan::MAX_NODES;

const TRIES: usize = 30;

pub(super) async fn inject(mut fault: ActiveFault) {
    match fault.rng.below(4) {
        0 | 1 => transfer_leadership(&mut fault).await,
        2 => join(&mut fault).await,
        _ => {
            join(&mut fault).await;
            sleep(fault.duration).await;
            leave(&mut fault).await;
        }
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

/// Adds a node with an empty disk. Sometimes promotes it to voter beyond the cluster's configured size.
async fn join(fault: &mut ActiveFault) {
    if fault.world.nodes_created() >= MAX_NODES {
        return;
    }
    let number = fault.world.add_node();
    fault.log(number, "starts empty");
    sleep(fault.duration / 2).await;
    let id = fault
        .world
        .network
        .running(number)
        .and_then(|running| running.id());
    if let Some(node) = id.filter(|_| fault.rng.percent(70)) {
        fault.log(number, "is promoted to voter");
        change(fault, DirectoryChange::Vote { node, voter: true }).await;
    }
}

/// Removes a node that the cluster can spare, then stops it for good.
async fn leave(fault: &mut ActiveFault) {
    let world = Arc::clone(&fault.world);
    let _alone = world.operator.lock().await;
    let members = world.members();
    // Waiting for the lock takes time; the cluster may have changed meanwhile.
    if members.len() < 4 || world.engines_stopped() || world.incomplete().is_some() {
        return;
    }
    let Some(target) = fault.rng.pick(&members).cloned() else {
        return;
    };
    let Some(leaving) = fault.rng.pick(&members).cloned() else {
        return;
    };
    let Some(node) = leaving.id() else { return };
    if !can_lose(&target, node).await {
        return;
    }
    fault.log(leaving.process.node, "is removed");
    world.mark_removed(leaving.process.node);
    // Retry until the removal is confirmed. A removal that was started must be finished.
    while !change(fault, DirectoryChange::Remove(node)).await {}
    world.remove(leaving.process.node);
    fault.wait_until_complete().await;
}

async fn can_lose(target: &Arc<Running>, node: NodeId) -> bool {
    let remote = Arc::clone(target);
    let can = target
        .process
        .spawn(async move { remote.cluster.check_quorum_without(node).await.is_ok() });
    can.await.unwrap_or(false)
}

/// Sends the change to random nodes until one confirms it. Returns false after [`TRIES`] attempts.
async fn change(fault: &mut ActiveFault, change: DirectoryChange) -> bool {
    for _ in 0..TRIES {
        if let Some(target) = fault.rng.pick(&fault.world.members()).cloned() {
            let remote = Arc::clone(&target);
            let change = change.clone();
            let changed = target
                .process
                .spawn(async move { remote.cluster.change_directory(change).await })
                .await;
            fault.log(target.process.node, format!("replies {changed:?}"));
            if matches!(
                changed,
                Ok(Ok(DirectoryAnswer::Done | DirectoryAnswer::Unknown))
            ) {
                return true;
            }
        }
        sleep(Duration::from_millis(150)).await;
    }
    false
}
