//! Makes disk writes take as long as an election or longer.

use super::ActiveFault;
use crate::rng::Latency;

pub(super) async fn inject(mut fault: ActiveFault) {
    let nodes = fault.some_nodes();
    let latency = [10..60, 50..400, 300..1_500].map(Latency::from_millis)[fault.rng.below(3)];
    nodes
        .iter()
        .for_each(|node| node.disk.slow_down(Some(latency)));
    fault.wait().await;
    nodes.iter().for_each(|node| node.disk.slow_down(None));
}
