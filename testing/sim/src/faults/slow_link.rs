//! Delays a node's messages in one direction or both.

use super::ActiveFault;
use crate::rng::Latency;

/// The messages of a node that are delayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    Both,
    Outgoing,
    Incoming,
}

pub(super) async fn inject(mut fault: ActiveFault) {
    let Some(node) = fault.any_node().map(|node| node.number) else {
        return;
    };
    let direction = [Direction::Both, Direction::Outgoing, Direction::Incoming][fault.rng.below(3)];
    let slow = [20..80, 80..300, 200..900].map(Latency::from_millis)[fault.rng.below(3)];
    let usual = fault.world.plan.link.delay;
    for delay in [slow, usual] {
        for other in fault
            .world
            .nodes()
            .iter()
            .map(|other| other.number)
            .filter(|other| *other != node)
        {
            if direction != Direction::Incoming {
                fault
                    .world
                    .network
                    .change(node, other, |link| link.delay = delay);
            }
            if direction != Direction::Outgoing {
                fault
                    .world
                    .network
                    .change(other, node, |link| link.delay = delay);
            }
        }
        if delay == slow {
            fault.wait().await;
        }
    }
}
