//! Unregisters a worker, which removes its blocks, and registers it again.

use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

use super::ActiveFault;
use crate::engine::EnginePlan;
use crate::workers;

pub(super) async fn inject(mut fault: ActiveFault) {
    let engines: Vec<EnginePlan> = fault
        .world
        .engines
        .iter()
        .map(|engine| engine.plan.clone())
        .collect();
    let Some(worker) = fault.rng.pick(&workers::all(&engines)).cloned() else {
        return;
    };
    let id = worker.spec.id.clone();
    fault.log(0, format!("{id} is unregistered"));
    if let Some(target) = fault.rng.pick(&fault.world.members()).cloned() {
        let remote = Arc::clone(&target);
        let id = id.clone();
        let gone = target
            .process
            .spawn(async move { remote.cluster.unregister(id).await })
            .await;
        fault.log(target.process.node, format!("replies {gone:?}"));
    }
    fault.wait().await;
    fault.log(0, format!("{id} is registered"));
    // Retry until the registration is confirmed.
    loop {
        if let Some(target) = fault.rng.pick(&fault.world.members()).cloned()
            && fault.world.register(&target, worker.clone()).await
        {
            return;
        }
        sleep(Duration::from_millis(100)).await;
    }
}
