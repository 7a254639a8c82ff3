//! Watches the engines: reads their metrics, which include the requests of other replicas, and probes ejected ones.

use axum::http::StatusCode;
use kvindex_engines::{EngineCall, EngineError, EngineMetrics};
use serde_json::json;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{sleep_until, timeout};

use super::health::{Condition, Probe, STALE_TIME, Scrape};
use super::{Backend, Fleet};

/// Time between two scrapes of an engine.
pub const SCRAPE_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit of a probe, and maximum size of its response.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_PROBE_BYTES: usize = 1 << 20;

impl Fleet {
    /// Checks each engine once in each interval, without end.
    pub(crate) async fn monitor_loop(self: Arc<Self>) {
        let mut checks = JoinSet::new();
        loop {
            while let Some(ended) = checks.try_join_next() {
                if let Err(Ok(panic)) = ended.map_err(JoinError::try_into_panic) {
                    std::panic::resume_unwind(panic);
                }
            }
            let (mut engines, began) = (self.all(), tokio::time::Instant::now());
            engines.sort_by(|one, other| one.address.authority.cmp(&other.address.authority));
            engines.dedup_by(|one, other| Arc::ptr_eq(&one.state, &other.state));
            // Spread over the interval, so that no burst delays a request.
            let pause = SCRAPE_INTERVAL / engines.len().max(1) as u32;
            for (i, engine) in (0..).zip(engines) {
                sleep_until(began + pause * i).await;
                checks.spawn(Arc::clone(&self).check(engine));
            }
            sleep_until(began + SCRAPE_INTERVAL).await;
        }
    }

    async fn check(self: Arc<Self>, engine: Arc<Backend>) {
        engine.state.tick(SCRAPE_INTERVAL);
        self.log_change(&engine);
        tokio::join!(self.scrape(&engine), self.probe_if_due(&engine));
    }

    /// Reads the engine's metrics, unless the last call is still open. Without them it keeps its last numbers.
    async fn scrape(&self, engine: &Backend) {
        let Ok(_scraping) = engine.state.scraping.try_lock() else { return };
        let call =
            self.http.fetch(&engine.address, EngineCall::get(EngineMetrics::PATH), EngineMetrics::MAX_BYTES);
        let scrape = match timeout(STALE_TIME, call).await {
            Ok(Ok((status, page))) if !is_failure(status) => {
                let metrics = EngineMetrics::parse(std::str::from_utf8(&page).unwrap_or_default());
                engine.state.set_reported_load(metrics, self.mean_tokens());
                Scrape::Answered(metrics)
            }
            Ok(Err(EngineError::Unreachable(_))) => Scrape::Unreachable,
            Ok(_) => Scrape::Failed,
            Err(_) => Scrape::TimedOut,
        };
        engine.state.health.lock().record_scrape(scrape, Instant::now());
    }

    /// Asks an ejected engine for one token. Its health route would not tell whether it computes.
    async fn probe_if_due(&self, engine: &Backend) {
        if !engine.state.health.lock().begin_probe(Instant::now()) {
            return;
        }
        let mut body = json!({"prompt": "a", "max_tokens": 1});
        let served = engine.model.served.as_ref().and_then(|served| served.names.first());
        if let Some(name) = served.or(engine.model.indexed.as_ref()) {
            body["model"] = name.as_str().into();
        }
        let call = EngineCall::post("/v1/completions", body.to_string());
        let call = call.with_headers(engine.state.credentials.lock().clone());
        let probe =
            match timeout(PROBE_TIMEOUT, self.http.fetch(&engine.address, call, MAX_PROBE_BYTES)).await {
                Ok(Ok((status, _))) if !is_failure(status) => Probe::Answered,
                Ok(_) => Probe::Failed,
                Err(_) => Probe::TimedOut,
            };
        if engine.state.health.lock().record_probe(probe, Instant::now()) {
            engine.state.hangs.notify_waiters();
        }
    }

    fn log_change(&self, engine: &Backend) {
        let (endpoint, worker) = (&engine.address.authority, &engine.worker);
        let condition = engine.state.condition();
        let (name, before) =
            (condition.name(), engine.state.logged_condition.lock().replace(condition.name()));
        match condition {
            _ if name == before.unwrap_or(Condition::Ready.name()) => {}
            Condition::Failing { .. } | Condition::Unreachable => {
                tracing::warn!(endpoint, worker, reason = name, "engine ejected");
                self.ejections.get_or_create(&[("reason", name)]).inc();
            }
            Condition::Asleep => tracing::info!(endpoint, worker, "engine sleeps; it gets no requests"),
            Condition::OnTrial => tracing::info!(endpoint, worker, "engine answered a probe; it is on trial"),
            Condition::Ready => tracing::info!(endpoint, worker, "engine is back"),
        }
    }
}

/// Returns true for a status that shows a fault of the engine. 501 only says that it lacks a feature.
pub(crate) fn is_failure(status: StatusCode) -> bool {
    status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED
}
