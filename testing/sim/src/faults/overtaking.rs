//! Reorders, duplicates and drops messages on every link.

use super::ActiveFault;
use crate::rng::Latency;

pub(super) async fn inject(mut fault: ActiveFault) {
    let lost = fault.rng.within(0..150);
    let duplicated = fault.rng.within(50..400);
    let spread = fault.rng.within(10..120);
    let lost = u32::try_from(lost).unwrap_or(0);
    let duplicated = u32::try_from(duplicated).unwrap_or(0);
    let usual = fault.world.plan.link;
    let nodes: Vec<u64> = fault.world.nodes().iter().map(|node| node.number).collect();
    let each = |change: &dyn Fn(&mut crate::network::Link)| {
        for (from, to) in nodes
            .iter()
            .flat_map(|from| nodes.iter().map(move |to| (*from, *to)))
        {
            fault.world.network.change(from, to, |link| change(link));
        }
    };
    each(&|link| {
        link.delay = Latency::from_millis(0..spread);
        link.lost = lost;
        link.duplicated = duplicated;
    });
    fault.wait().await;
    each(&|link| {
        link.delay = usual.delay;
        link.lost = usual.lost;
        link.duplicated = usual.duplicated;
    });
}
