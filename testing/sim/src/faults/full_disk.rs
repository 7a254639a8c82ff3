//! Makes every write fail. The process must stop instead of acknowledging entries that it could not
//! store, and restarts when the disk has space again.

use super::ActiveFault;

pub(super) async fn inject(mut fault: ActiveFault) {
    let Some(node) = fault.any_node() else { return };
    fault.log(node.number, "disk full");
    node.disk.set_full(true);
    fault.wait().await;
    node.disk.set_full(false);
    node.start(&fault.world);
}
