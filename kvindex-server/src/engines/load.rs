//! Reads the metrics of the engines that this node schedules, to notice the requests of other clients.

use futures_util::future::join_all;
use kvindex_core::WorkerId;
use kvindex_engines::{EngineAddress, EngineCall, EngineMetrics};
use kvindex_scheduler::EngineId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout};

use super::Engines;
use crate::cluster::Cluster;
use crate::cluster::schedule::scheduled_here;
use crate::node::Node;
use crate::schedule::ModelScheduler;

/// Time between two readings of an engine, and their time limit.
const INTERVAL: Duration = Duration::from_secs(1);
/// Least time between two readings of any engines. A larger fleet is read less often.
const MIN_PAUSE: Duration = Duration::from_millis(2);

/// The ranks behind one address, and one of their workers.
struct LoadSource {
    model: Arc<ModelScheduler>,
    worker: WorkerId,
    authority: String,
    ranks: Vec<EngineId>,
}

/// Never returns.
pub(crate) async fn read_loads(engines: Arc<Engines>, node: Arc<Node>, cluster: Arc<Cluster>) {
    loop {
        let sources = Vec::from_iter(
            scheduled_here(&cluster)
                .iter()
                .filter(|model| model.is_active())
                .flat_map(sources_of),
        );
        let began = Instant::now();
        let engines = &*engines;
        let node = &*node;
        let readings = sources
            .into_iter()
            .zip(0..)
            .map(|(source, position)| async move {
                sleep_until(began + MIN_PAUSE * position).await;
                // Without metrics, the engine counts as having no other clients.
                let _ = timeout(INTERVAL, source.read(engines, node)).await;
            });
        join_all(readings).await;
        sleep_until(began + INTERVAL).await;
    }
}

fn sources_of(model: &Arc<ModelScheduler>) -> Vec<LoadSource> {
    let fleet = model.fleet();
    let mut sources = BTreeMap::new();
    for engine in &fleet.engines {
        let Some(authority) = &engine.address else {
            continue;
        };
        let model = Arc::clone(model);
        let worker = engine.stream.worker.clone();
        let first = LoadSource {
            model,
            worker,
            authority: authority.clone(),
            ranks: Vec::new(),
        };
        sources
            .entry(authority)
            .or_insert(first)
            .ranks
            .push(engine.candidate.engine);
    }
    sources.into_values().collect()
}

impl LoadSource {
    async fn read(self, engines: &Engines, node: &Node) -> Option<()> {
        let worker = node.registered_worker(&self.worker)?.definition;
        let address = EngineAddress {
            authority: self.authority,
            ..worker.engine_address()?
        };
        let call = EngineCall::get(EngineMetrics::PATH).with_headers(engines.headers_for(&worker));
        let (_, page) = engines
            .client
            .fetch(&address, call, EngineMetrics::MAX_BYTES)
            .await
            .ok()?;
        let metrics = EngineMetrics::parse(std::str::from_utf8(&page).ok()?);
        self.model.record_metrics(
            &self.ranks,
            metrics.waiting.unwrap_or(0),
            metrics.running.unwrap_or(0),
        );
        Some(())
    }
}
