//! Makes disk writes take as long as an election or longer.

use super::ActiveFault;

pub(super) async fn inject(mut fault: ActiveFault) {
    let nodes = fault.some_nodes();
    let takes = [(10, 60), (50, 400), (300, 1_500)][fault.rng.below(3)];
    nodes
        .iter()
        .for_each(|node| node.disk.slow_down(Some(takes)));
    fault.wait().await;
    nodes.iter().for_each(|node| node.disk.slow_down(None));
}
