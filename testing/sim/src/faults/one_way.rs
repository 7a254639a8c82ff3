//! Drops what a node sends, or what it receives, but not both.

use super::ActiveFault;

pub(super) async fn inject(mut fault: ActiveFault) {
    let Some(node) = fault.any_node().map(|node| node.number) else {
        return;
    };
    let inbound = fault.rng.percent(50);
    // Affects the links to all nodes or to a single one.
    let some = fault
        .rng
        .percent(50)
        .then(|| fault.any_node().map(|node| node.number))
        .flatten();
    fault.log(
        node,
        format!(
            "{}, peer {some:?}",
            if inbound {
                "receives nothing"
            } else {
                "sends are dropped"
            }
        ),
    );
    for cut in [true, false] {
        for other in fault
            .world
            .nodes()
            .iter()
            .map(|other| other.number)
            .filter(|other| *other != node)
        {
            if some.is_none_or(|some| some == other) {
                let (from, to) = if inbound {
                    (other, node)
                } else {
                    (node, other)
                };
                fault.world.network.change(from, to, |link| link.cut = cut);
            }
        }
        if cut {
            fault.wait().await;
        }
    }
}
