//! Monitors the engines. Their metrics, which include the requests of other replicas, arrive from a
//! node along with the list of workers. This process scrapes only the engines for which no node has
//! a recent scrape.

use kvindex_client::v1;
use kvindex_engines::{EngineError, EngineMetrics, MetricsError, RankLoad};
use kvindex_resilience::{Presence, TICK};
use kvindex_scheduler::EngineScrape;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{sleep_until, timeout};

use super::closed_port::is_closed_port;
use super::health::{NodeScrape, SCRAPE_TIMEOUT, Scrape, ScrapeUse};
use super::{Engine, Fleet, ProbeKey};

impl Fleet {
    /// Checks once per `TICK` whether each engine needs a scrape, and advances the local scheduler
    /// and the circuit breakers. Never returns.
    pub(crate) async fn monitor_loop(self: Arc<Self>, key: ProbeKey) {
        let mut checks = JoinSet::new();
        loop {
            while let Some(ended) = checks.try_join_next() {
                if let Err(Ok(panic)) = ended.map_err(JoinError::try_into_panic) {
                    std::panic::resume_unwind(panic);
                }
            }
            self.scheduler.tick();
            self.supervisor.tick();
            let mut engines = self.all();
            let began = tokio::time::Instant::now();
            engines.sort_by(|one, other| one.address.authority.cmp(&other.address.authority));
            engines.dedup_by(|one, other| Arc::ptr_eq(&one.state, &other.state));
            // Spread the checks over the interval, so that no burst delays a request.
            let pause = TICK / engines.len().max(1) as u32;
            for (i, engine) in (0..).zip(engines) {
                sleep_until(began + pause * i).await;
                let fleet = Arc::clone(&self);
                let key = key.clone();
                checks.spawn(async move { fleet.scrape_if_needed(&engine, &key).await });
            }
            sleep_until(began + TICK).await;
        }
    }

    /// Records the scrapes that a node returned for a call made at `asked_at`.
    pub(super) fn record_engine_states(&self, states: &[v1::EngineState], asked_at: Instant) {
        let by_target: HashMap<_, _> = states
            .iter()
            .map(|state| ((state.model.as_str(), state.address.as_str()), state))
            .collect();
        let engines = self.all();
        for engine in &engines {
            let (Some(model), Some(address)) = (&engine.model.indexed, &engine.metrics_address)
            else {
                continue;
            };
            let state = by_target.get(&(model.as_str(), address.as_str()));
            let Some(scrape) = state.and_then(|state| node_scrape(state, asked_at)) else {
                continue;
            };
            let load = scrape.metrics.as_ref().map(|metrics| metrics.load.clone());
            let used = engine
                .state
                .health
                .lock()
                .record_node_scrape(scrape, Instant::now());
            self.supervisor.update_presence(&engine.state);
            match used {
                ScrapeUse::Newest => self
                    .scheduler
                    .record_load(engine, &load.unwrap_or_default()),
                ScrapeUse::ScrapeNow => engine.state.node_failed.notify_waiters(),
                ScrapeUse::Outdated => {}
            }
        }
    }

    /// Scrapes the engine if no node does, or if the node's scrape fails within one tick.
    async fn scrape_if_needed(&self, engine: &Engine, key: &ProbeKey) {
        let node_failed = engine.state.node_failed.notified();
        let is_needed = engine.state.health.lock().needs_scrape(Instant::now());
        if is_needed {
            self.scrape(engine, key).await;
        } else if timeout(TICK, node_failed).await.is_ok() {
            self.scrape(engine, key).await;
            self.check_model(engine, key).await;
        }
    }

    /// Scrapes the engine, unless the previous scrape is still in progress.
    async fn scrape(&self, engine: &Engine, key: &ProbeKey) {
        let Ok(_scraping) = engine.state.scraping.try_lock() else {
            return;
        };
        let asked = engine.next_reading().await;
        let began = Instant::now();
        let mut answer = self.reader.metrics(asked.clone(), SCRAPE_TIMEOUT).await;
        // Only the API's port shows whether the engine is reachable, so it is asked first.
        if let Some(port) = engine.metrics_port
            && answer.is_ok()
        {
            let at_own_port = self.reader.metrics(asked.at_port(port), TICK).await;
            answer = at_own_port.or(answer);
        }
        // An engine also builds a page that arrives too late.
        if !matches!(answer, Err(MetricsError::Call(_))) {
            let mut health = engine.state.health.lock();
            health.record_scrape_time(began, began.elapsed());
        }
        let mut scrape = match answer {
            Ok((status, mut metrics))
                if !status.is_server_error() || EngineMetrics::are_off(status) =>
            {
                if let Some(previous) = engine.state.health.lock().metrics() {
                    metrics.correct_lazy_gauges(previous);
                }
                self.scheduler.record_load(engine, &metrics.load);
                Scrape::Answered(metrics)
            }
            Err(MetricsError::Call(error)) if is_closed_port(&error) => Scrape::NotListening,
            Err(MetricsError::Call(EngineError::Unreachable(_))) => Scrape::Unreachable,
            Err(MetricsError::Timeout(_)) => Scrape::TimedOut,
            Ok(_) | Err(_) => Scrape::Failed,
        };
        let presence = engine.state.health.lock().presence();
        let has_returned = presence == Presence::Unreachable && !scrape.leaves_unreachable();
        if has_returned && !self.has_kept_model(engine, key).await {
            scrape = Scrape::OtherModel;
        }
        self.record_scrape(engine, scrape);
    }

    pub(super) fn record_scrape(&self, engine: &Engine, scrape: Scrape) {
        if matches!(scrape, Scrape::OtherModel) && !engine.state.has_other_model() {
            tracing::info!(
                engine = %engine.address.authority,
                "engine answers again, but has not listed its known model; it gets no requests until it does, or a node \
                 reports its model. If it needs a key, set --engine-key-file"
            );
        }
        let state = &engine.state;
        state.health.lock().record_scrape(scrape, Instant::now());
        self.supervisor.update_presence(state);
    }
}

/// Converts a node's report to a `NodeScrape`. Returns `None` if the scrape is too old to represent
/// as an `Instant`.
fn node_scrape(state: &v1::EngineState, asked_at: Instant) -> Option<NodeScrape> {
    let rank_load = |gauges: &v1::RankGauges| RankLoad {
        rank: gauges.rank,
        scrape: EngineScrape::default()
            .with_running(gauges.running)
            .with_waiting(gauges.waiting)
            .with_kv_usage(gauges.kv_usage),
        progress: gauges.progress,
    };
    let metrics = state.readable.then(|| EngineMetrics {
        waiting: state.waiting,
        running: state.running,
        load: state.ranks.iter().map(rank_load).collect(),
        is_asleep: state.asleep,
        progress: state.progress,
        ..EngineMetrics::default()
    });
    Some(NodeScrape {
        id: state.scrape_id,
        taken_at: asked_at.checked_sub(Duration::from_millis(state.age_ms))?,
        metrics,
        pause: Duration::from_millis(state.pause_ms),
    })
}
