//! Restarts an engine: empty cache, batch numbers from 0, and no message that announces the
//! restart.

use tokio::time::sleep;

use super::ActiveFault;

pub(super) async fn inject(mut fault: ActiveFault) {
    // Sometimes the engine fails again soon after its start.
    let times = if fault.rng.percent(25) { 3 } else { 1 };
    let Some(engine) = fault.rng.pick(&fault.world.engines).cloned() else {
        return;
    };
    for _ in 0..times {
        let run = engine.restart();
        fault.log(0, format!("{} restarts as run {run}", engine.plan.stream));
        sleep(fault.duration / 4).await;
    }
}
