//! Delays a node's messages in one direction or both.

use super::ActiveFault;

pub(super) async fn inject(mut fault: ActiveFault) {
    let Some(node) = fault.any_node().map(|node| node.number) else {
        return;
    };
    let (out, back) = [(true, true), (true, false), (false, true)][fault.rng.below(3)];
    let slow = [(20, 80), (80, 300), (200, 900)][fault.rng.below(3)];
    let usual = fault.world.plan.link.delay_ms;
    for delay in [slow, usual] {
        for other in fault
            .world
            .nodes()
            .iter()
            .map(|other| other.number)
            .filter(|other| *other != node)
        {
            if out {
                fault
                    .world
                    .network
                    .change(node, other, |link| link.delay_ms = delay);
            }
            if back {
                fault
                    .world
                    .network
                    .change(other, node, |link| link.delay_ms = delay);
            }
        }
        if delay == slow {
            fault.wait().await;
        }
    }
}
