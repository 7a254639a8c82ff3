//! Cuts the power of machines: the process ends and its unflushed writes are lost, except for a
//! random prefix.

use super::ActiveFault;

pub(super) async fn inject(mut fault: ActiveFault) {
    let nodes = fault.some_nodes();
    for node in &nodes {
        node.kill(&fault.world);
        let lost = node.disk.lose_power();
        fault.log(
            node.number,
            format!("power lost, {lost} unflushed writes lost"),
        );
    }
    fault.wait().await;
    nodes.iter().for_each(|node| node.start(&fault.world));
}
