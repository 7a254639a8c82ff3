//! Implements the `Traffic` call, which reports recent request statistics per model and engine,
//! summed over all nodes.

use kvindex_engines::workers::WorkerDefinition;
use kvindex_proto::v1::{self, EngineStatus};
use kvindex_traffic::{
    EngineSums, MAX_MINUTES, STEP_MS, TimeStep, TrafficSum, Window, sum_of_known,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use super::Api;
use super::error::ApiError;
use crate::access::{Caller, Right};
use crate::exchange::statistics::traffic_of_peers;
use crate::node::scrape_targets;
use crate::node::{Node, ScrapeOutcome, TrafficCounts, TrafficKey, TrafficSelection};

impl Api {
    pub(super) async fn traffic(
        &self,
        caller: &Caller,
        request: &v1::TrafficRequest,
    ) -> Result<v1::TrafficResponse, ApiError> {
        let minutes = checked_minutes(request.minutes)?;
        let window = Window::ending_with(TimeStep::at(SystemTime::now()), minutes);
        let selection = TrafficSelection {
            tenants: selected_tenants(caller, request.tenant.as_deref())?,
            model: request.model.clone(),
            window,
        };
        let peer_traffic = traffic_of_peers(&self.cluster, selection.clone()).await;
        caller.budget().continue_long().await;
        let mut counts: BTreeMap<_, _> =
            self.node.traffic().counts(&selection).into_iter().collect();
        let mut missing_nodes = Vec::new();
        for answer in peer_traffic {
            missing_nodes.extend(answer.as_ref().err().map(|node| node.0));
            for (key, theirs) in answer.unwrap_or_default() {
                counts.entry(key).or_default().add_node(theirs, window);
            }
        }
        let mut engines = self.engines_by_model(&selection, &mut counts);
        let mut total = TrafficSum::new(window);
        let mut models = Vec::new();
        for (key, model_counts) in counts {
            total.add(&model_counts.log);
            let engines = engines.remove(&key).unwrap_or_default();
            if let Some(model) = key.model
                && (!engines.is_empty() || model_counts.log.has_requests(window))
            {
                models.push(v1::ModelTraffic {
                    tenant: key.tenant,
                    model,
                    series: Some(model_counts.log.compact_series(window)),
                    engines,
                });
            }
        }
        Ok(v1::TrafficResponse {
            total: Some(total.series()),
            models,
            minutes,
            step_ms: STEP_MS,
            start_ms: window.start_ms(),
            missing_nodes,
        })
    }

    /// Returns the traffic of the selected workers, grouped by model, and adds any missing model to
    /// `counts`. O(workers).
    fn engines_by_model(
        &self,
        selection: &TrafficSelection,
        counts: &mut BTreeMap<TrafficKey, TrafficCounts>,
    ) -> BTreeMap<TrafficKey, Vec<v1::EngineTraffic>> {
        let mut engines = BTreeMap::<_, Vec<_>>::new();
        for worker in self.node.registered_workers() {
            let spec = &worker.definition.spec;
            let key = TrafficKey::for_model(&spec.tenant, &spec.model);
            if !selection.contains(&key) {
                continue;
            }
            let model_counts = counts.entry(key.clone()).or_default();
            let sums = model_counts.engines.get(spec.id.as_str()).copied();
            let mut engine =
                engine_traffic(&self.node, &worker.definition, sums.unwrap_or_default());
            if worker.drained {
                engine.set_status(EngineStatus::Drained);
            }
            engines.entry(key).or_default().push(engine);
        }
        engines
    }
}

fn checked_minutes(minutes: u32) -> Result<u32, ApiError> {
    match minutes {
        0 => Ok(MAX_MINUTES),
        1..=MAX_MINUTES => Ok(minutes),
        _ => {
            let rule = format!("is {minutes}, but nodes keep only {MAX_MINUTES}");
            Err(ApiError::invalid("minutes", rule))
        }
    }
}

/// Returns the tenant that the caller named, or else the tenants that it may read; `None` means
/// all.
fn selected_tenants(caller: &Caller, named: Option<&str>) -> Result<Option<Vec<String>>, ApiError> {
    caller.require(Right::Read)?;
    if let Some(named) = named {
        let tenant = caller.tenant(Right::Read, named)?;
        return Ok(Some(vec![tenant.to_owned()]));
    }
    let allowed = caller.tenants();
    Ok(allowed.map(|tenants| tenants.map(str::to_owned).collect()))
}

/// Builds a worker's traffic row from its request counts and the latest scrapes of its metrics
/// endpoints.
fn engine_traffic(node: &Node, worker: &WorkerDefinition, sums: EngineSums) -> v1::EngineTraffic {
    let mut engine = v1::EngineTraffic {
        worker_id: worker.spec.id.to_string(),
        status: EngineStatus::Unknown.into(),
        hit_rate: sums.tokens.hit_rate(),
        requests: sums.requests,
        errors: sums.errors,
        rejected: sums.rejected,
        ttft_mean_ms: sums.ttft_mean_ms(),
        ..v1::EngineTraffic::default()
    };
    for target in scrape_targets(worker).collect::<BTreeSet<_>>() {
        let Some(scrape) = node.scrapes().get(&target) else {
            continue;
        };
        // Report the worker as asleep or unreachable if any one of its ranks is.
        if matches!(engine.status(), EngineStatus::Unknown | EngineStatus::Up) {
            engine.set_status(engine_status(&scrape.outcome));
        }
        let Some(metrics) = scrape.metrics() else {
            continue;
        };
        engine.running = sum_of_known(engine.running, metrics.running);
        engine.waiting = sum_of_known(engine.waiting, metrics.waiting);
        let rank_metrics = metrics
            .load
            .ranks()
            .iter()
            .filter_map(|rank| rank.scrape.kv_usage);
        engine.cache_use = rank_metrics.chain(engine.cache_use).reduce(f64::max);
    }
    engine
}

fn engine_status(outcome: &ScrapeOutcome) -> EngineStatus {
    match outcome {
        ScrapeOutcome::Read(metrics) if metrics.is_asleep => EngineStatus::Asleep,
        ScrapeOutcome::Read(_) => EngineStatus::Up,
        ScrapeOutcome::NoResponse | ScrapeOutcome::TimedOut(_) => EngineStatus::Unreachable,
        ScrapeOutcome::Refused(_) | ScrapeOutcome::OverLimit(_) => EngineStatus::Unknown,
    }
}
