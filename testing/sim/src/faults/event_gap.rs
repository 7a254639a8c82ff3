//! Drops batches between an engine and its subscribers, as a PUB socket does.

use super::ActiveFault;

pub(super) async fn inject(mut fault: ActiveFault) {
    let Some(engine) = fault.rng.pick(&fault.world.engines).cloned() else {
        return;
    };
    let lost = [200, 600, 1_000][fault.rng.below(3)];
    // Affects one node or all.
    let node = fault
        .any_node()
        .map(|node| node.number)
        .filter(|_| fault.rng.percent(50));
    fault.log(
        0,
        format!(
            "dropping {lost}‰ of the batches of {} to node {node:?}",
            engine.plan.stream
        ),
    );
    engine.set_loss(node, lost);
    fault.wait().await;
    engine.set_loss(node, 0);
}
