//! Reads the metrics of the engines that this node schedules, to notice the requests of other clients.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kvindex_core::WorkerId;
use kvindex_engines::EngineAddress;
use kvindex_scheduler::EngineId;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::Engines;
use super::turns::CallQueue;
use crate::cluster::Cluster;
use crate::cluster::schedule::scheduled_here;
use crate::node::Node;
use crate::schedule::ModelScheduler;

/// Time between two readings of an engine.
const INTERVAL: Duration = Duration::from_secs(1);
/// Least time between two readings of a tenant's engines. A larger fleet is read less often.
const MIN_PAUSE: Duration = Duration::from_millis(2);
/// Time limit for a page of metrics.
pub(super) const METRICS_TIMEOUT: Duration = Duration::from_secs(3);

/// The ranks behind one address, and one of their workers.
struct LoadSource {
    model: Arc<ModelScheduler>,
    worker: WorkerId,
    authority: String,
    ranks: Vec<EngineId>,
}

/// The last reading of a source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LastReading {
    Open,
    Succeeded,
    Failed,
}

/// Never returns. Each round starts a reading of every source that has none open, so none waits for a slow one.
pub(crate) async fn read_loads(engines: Arc<Engines>, node: Arc<Node>, cluster: Arc<Cluster>) {
    let engines = &*engines;
    let node = &*node;
    let mut readings = FuturesUnordered::new();
    let mut last_readings: HashMap<(WorkerId, String), LastReading> = HashMap::new();
    let mut next_starts: HashMap<String, Instant> = HashMap::new();
    loop {
        let began = Instant::now();
        next_starts.retain(|_, start| *start > began);
        let ended: HashMap<_, _> = last_readings
            .extract_if(|_, last| *last != LastReading::Open)
            .collect();
        let sources = Vec::from_iter(
            scheduled_here(&cluster)
                .iter()
                .filter(|model| model.is_active())
                .flat_map(sources_of),
        );
        for source in sources {
            let key = (source.worker.clone(), source.authority.clone());
            let Some(tenant) = node.tenant_of(&source.worker) else {
                continue;
            };
            if last_readings
                .insert(key.clone(), LastReading::Open)
                .is_some()
            {
                continue;
            }
            let queue = match ended.get(&key) {
                Some(LastReading::Failed) => CallQueue::Failing,
                _ => CallQueue::Healthy,
            };
            let next_start = next_starts.entry(tenant).or_insert(began);
            let start = *next_start;
            *next_start += MIN_PAUSE;
            readings.push(async move {
                sleep_until(start).await;
                // Without metrics, the engine counts as having no other clients.
                match source.read(engines, node, queue).await {
                    Some(()) => (key, LastReading::Succeeded),
                    None => (key, LastReading::Failed),
                }
            });
        }
        while let Ok(Some((key, outcome))) = timeout_at(began + INTERVAL, readings.next()).await {
            last_readings.insert(key, outcome);
        }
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
    async fn read(self, engines: &Engines, node: &Node, queue: CallQueue) -> Option<()> {
        // The poller tries such a page again, less often.
        let report = node.reports().get(&self.worker);
        if report.is_some_and(|report| report.metrics_problem.is_some()) {
            return None;
        }
        let turn = engines
            .turns
            .take(&node.tenant_of(&self.worker)?, queue)
            .await;
        let worker = node.registered_worker(&self.worker)?.definition;
        let address = EngineAddress {
            authority: self.authority,
            ..worker.engine_address()?
        };
        let asked = engines.asked(&worker, &address, &turn);
        let (_, metrics) = engines.reader.metrics(asked, METRICS_TIMEOUT).await.ok()?;
        self.model.record_metrics(
            &self.ranks,
            metrics.waiting.unwrap_or(0),
            metrics.running.unwrap_or(0),
        );
        Some(())
    }
}
