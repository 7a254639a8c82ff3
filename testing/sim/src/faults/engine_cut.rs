//! Breaks the connection between one node and one engine. The other nodes still receive the
//! engine's events.

use super::ActiveFault;

pub(super) async fn inject(mut fault: ActiveFault) {
    let Some(engine) = fault.rng.pick(&fault.world.engines).cloned() else {
        return;
    };
    let Some(node) = fault.any_node() else {
        return;
    };
    fault.log(node.number, format!("cut off from {}", engine.plan.stream));
    engine.disconnect(node.number);
    fault.wait().await;
    engine.reconnect(node.number);
}
