//! Splits the nodes into two groups that cannot reach each other.

use super::ActiveFault;

pub(super) async fn inject(mut fault: ActiveFault) {
    let nodes = fault.world.nodes();
    let cut: Vec<bool> = nodes.iter().map(|_| fault.rng.percent(40)).collect();
    set(&fault, &cut, true);
    fault.wait().await;
    set(&fault, &cut, false);
}

fn set(fault: &ActiveFault, side: &[bool], cut: bool) {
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
