//! Splits the nodes into two groups that cannot reach each other.

use super::ActiveFault;

/// State of the links between the two groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Crossing {
    Cut,
    Open,
}

pub(super) async fn inject(mut fault: ActiveFault) {
    let nodes = fault.world.nodes();
    let sides: Vec<bool> = nodes.iter().map(|_| fault.rng.percent(40)).collect();
    set_links(&fault, &sides, Crossing::Cut);
    fault.wait().await;
    set_links(&fault, &sides, Crossing::Open);
}

fn set_links(fault: &ActiveFault, side: &[bool], crossing: Crossing) {
    let cut = crossing == Crossing::Cut;
    let nodes = fault.world.nodes();
    for (from, left) in nodes.iter().zip(side) {
        for (to, right) in nodes.iter().zip(side) {
            if left != right {
                fault
                    .world
                    .network
                    .change(from.number, to.number, |link| link.cut = cut);
            }
        }
    }
    let here: Vec<u64> = nodes
        .iter()
        .zip(side)
        .filter(|(_, side)| **side)
        .map(|(n, _)| n.number)
        .collect();
    fault.log(
        0,
        format!(
            "{here:?} {}",
            if cut { "disconnected" } else { "reconnected" }
        ),
    );
}
