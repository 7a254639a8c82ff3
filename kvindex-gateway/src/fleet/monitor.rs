//! Watches the engines: reads their metrics, which include the requests of other replicas, and probes doubtful ones.

use axum::http::{HeaderMap, StatusCode};
use kvindex_engines::{
    AskedEngine, EngineCall, EngineError, EngineFault, MetricsError, ResponsePiece, ResponseReader,
};
use serde_json::json;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{sleep_until, timeout};

use super::health::{Condition, PROBE_TIMEOUT, Probe, STALE_TIME, Scrape};
use super::{Backend, Fleet};

/// Time between two scrapes of an engine.
const SCRAPE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum size of the response to a probe.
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
            self.scheduler.tick();
            let mut engines = self.all();
            let began = tokio::time::Instant::now();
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
    async fn scrape(&self, engine: &Arc<Backend>) {
        let Ok(_scraping) = engine.state.scraping.try_lock() else {
            return;
        };
        let meter = Arc::clone(&engine.state.read_meter);
        meter.until_allowed().await;
        let asked = AskedEngine {
            address: engine.address.clone(),
            headers: HeaderMap::new(),
            owner: kvindex_net::NameOwner::Process,
            meter,
        };
        let scrape = match self.reader.metrics(asked, STALE_TIME).await {
            Ok((status, metrics)) if !status.is_server_error() => {
                let waiting = metrics.waiting.unwrap_or(0);
                let running = metrics.running.unwrap_or(0);
                let ranks = Vec::from_iter(engine.rank_refs().map(|rank| rank.id()));
                engine.state.set_waiting_requests(waiting);
                self.scheduler.record_metrics(&ranks, waiting, running);
                Scrape::Answered(metrics)
            }
            Err(MetricsError::Call(EngineError::Unreachable(_))) => Scrape::Unreachable,
            Err(MetricsError::Timeout(_)) => Scrape::TimedOut,
            Ok(_) | Err(_) => Scrape::Failed,
        };
        engine
            .state
            .health
            .lock()
            .record_scrape(scrape, Instant::now());
    }

    /// Asks a suspected or ejected engine for two tokens. Its health route would not tell whether it computes.
    async fn probe_if_due(&self, engine: &Backend) {
        let Ok(_probing) = engine.state.probing.try_lock() else {
            return;
        };
        if !engine.state.health.lock().needs_probe(Instant::now()) {
            return;
        }
        let mut body = json!({"prompt": "a", "max_tokens": 2, "stream": true});
        let served = engine
            .model
            .served
            .as_ref()
            .and_then(|served| served.names.first());
        if let Some(name) = served.or(engine.model.indexed.as_ref()) {
            body["model"] = name.as_str().into();
        }
        let call = EngineCall::post("/v1/completions", body.to_string());
        let call = call.with_headers(engine.state.credentials.lock().clone());
        let probe = match timeout(
            PROBE_TIMEOUT,
            self.http.fetch(&engine.address, call, MAX_PROBE_BYTES),
        )
        .await
        {
            Ok(Ok((status, body))) => judge_probe(status, &body),
            Ok(_) => Probe::Failed,
            Err(_) => Probe::TimedOut,
        };
        if engine
            .state
            .health
            .lock()
            .record_probe(probe, Instant::now())
        {
            engine.state.hangs.notify_waiters();
        }
    }

    fn log_change(&self, engine: &Backend) {
        let endpoint = &engine.address.authority;
        let worker = &engine.worker;
        let condition = engine.state.condition();
        let name = condition.name();
        let before = engine
            .state
            .logged_condition
            .lock()
            .replace(condition.name());
        match condition {
            _ if name == before.unwrap_or(Condition::Ready.name()) => {}
            Condition::Failing { .. } | Condition::Unreachable => {
                tracing::warn!(endpoint, worker, reason = name, "engine ejected");
                self.ejections.get_or_create(&[("reason", name)]).inc();
            }
            Condition::Asleep => {
                tracing::info!(endpoint, worker, "engine sleeps; it gets no requests");
            }
            Condition::OnTrial => {
                tracing::info!(endpoint, worker, "engine answered a probe; it is on trial");
            }
            Condition::Ready => tracing::info!(endpoint, worker, "engine is back"),
        }
    }
}

fn judge_probe(status: StatusCode, body: &[u8]) -> Probe {
    let fault = match ResponseReader::default().read(body) {
        _ if status == StatusCode::NOT_FOUND => None,
        _ if !status.is_success() => EngineFault::of_status(status),
        ResponsePiece::Output => return Probe::Served,
        ResponsePiece::Failure(fault) => fault,
        ResponsePiece::Filler => None,
    };
    match fault {
        Some(EngineFault::Error) => Probe::Failed,
        Some(EngineFault::Refusal) => Probe::Overloaded,
        None => Probe::Rejected,
    }
}
