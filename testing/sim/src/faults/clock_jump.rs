//! Moves a node's wall clock back or ahead. The index treats time as data only, so only timestamps
//! may differ.

use super::ActiveFault;

pub(super) async fn inject(mut fault: ActiveFault) {
    let nodes = fault.some_nodes();
    for node in &nodes {
        let offset = i64::try_from(fault.rng.within(0..7_200_000)).unwrap_or(0) - 3_600_000;
        fault.log(node.number, format!("wall clock shifted by {offset} ms"));
        node.set_clock(offset);
    }
    fault.wait().await;
    nodes.iter().for_each(|node| node.set_clock(0));
}
