//! Keeps all engines' metrics current. The node that schedules a model scrapes that model's
//! engines, and the other nodes fetch the results from it. While a model has no known scheduling
//! node, every node scrapes its engines.
//!
//! A target (an engine's metrics endpoint) is scraped whether or not its model has requests,
//! because even the first request must avoid a sleeping engine. Each new scrape is passed to the
//! model's scheduler and to the hit statistics.
//!
//! With one reader, an engine serves one page a second, however many nodes and gateways there are,
//! and all of them agree on its state. Gateways get the scrapes with the list of workers, which
//! they request once a second anyway. A stream to each gateway would save about a second, but would
//! need a protocol to resume. Scrapes are not in the log, because they are worthless after seconds,
//! and would be most of an idle cluster's entries.
//!
//! More frequent scrapes would gain little, because a scheduler knows its callers' requests without
//! them.
//!
//! A scrape travels with its age, which counts from the start of the call. So a delayed reply
//! cannot look newer than it is.
//!
//! A page that the node cannot read is no evidence against its engine, because a firewall between
//! the two may be the cause. `Schedule` still uses that engine, and each gateway scrapes it itself.
//!
//! Only complete and current gauges reach a scheduler, because it discounts reservations by them. A
//! page without the running or the waiting requests is no reading of 0. SGLang can show its last
//! batch for 30 s after that has ended, so its requests count only while its step counters move.

use arc_swap::ArcSwap;
use axum::http::StatusCode;
use futures_util::StreamExt;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;
use kvindex_core::WorkerId;
use kvindex_core::replication::NodeId;
use kvindex_engines::{EngineAddress, EngineMetrics, MetricsError, ScrapeCost, ScrapedLoad};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout};

use super::Engines;
use super::frozen::{FreezeWatch, SignsOfWork};
use super::turns::{CallQueue, CallTurn};
use crate::cluster::Cluster;
use crate::config::PoolConfig;
use crate::exchange::statistics::fetch_scrapes;
use crate::node::{Node, READ_INTERVAL, ScrapeOutcome, ScrapeTarget, TargetScrape, scrape_targets};
use crate::schedule::{ModelKey, Schedulers};
use kvindex_hits::{EngineCounters, EventProgress};

/// The interval doubles up to this value while scrapes are too large or too slow, because each
/// attempt is costly for the node.
const MAX_READ_INTERVAL: Duration = Duration::from_secs(8);
/// Time limit for a scrape.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for the call that tells an engine with slow metrics from a frozen one.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval for fetching another node's scrapes. A scrape can be this much older by the time it
/// reaches a gateway.
const FETCH_INTERVAL: Duration = Duration::from_millis(250);
/// Interval for checking whether the workers changed. Short, so that a new engine is scraped before
/// its first requests.
pub(super) const CHANGE_INTERVAL: Duration = Duration::from_millis(50);

/// Scrapes the metrics of all engines, or fetches the scrapes from other nodes.
#[derive(Debug)]
pub(crate) struct MetricsReader {
    engines: Arc<Engines>,
    node: Arc<Node>,
    cluster: Arc<Cluster>,
    schedulers: Arc<Schedulers>,
    pools: Vec<PoolConfig>,
    /// The workers at each target, as of the last worker change.
    targets: ArcSwap<BTreeMap<ScrapeTarget, TargetWorkers>>,
}

/// The workers at a target's address.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct TargetWorkers {
    /// The first worker at the address. Its definition determines how the engine is called.
    worker: WorkerId,
    all: Vec<WorkerId>,
    ranks: usize,
}

/// A recurring job: scraping a target, or fetching another node's scrapes. Duties change only when
/// the workers or the scheduling nodes do.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Duty {
    Read(ScrapeTarget, TargetWorkers),
    Fetch(NodeId),
}

impl MetricsReader {
    pub(crate) fn new(
        engines: Arc<Engines>,
        node: Arc<Node>,
        cluster: Arc<Cluster>,
        schedulers: Arc<Schedulers>,
        pools: Vec<PoolConfig>,
    ) -> Self {
        Self {
            engines,
            node,
            cluster,
            schedulers,
            pools,
            targets: ArcSwap::default(),
        }
    }

    /// Runs all duties, and never returns. They run concurrently, so a slow engine or node does not
    /// delay the others.
    pub(crate) async fn run(self) {
        let mut handles: HashMap<Duty, AbortHandle> = HashMap::new();
        let mut running = FuturesUnordered::new();
        loop {
            let version = self.node.registry_version();
            let sources = self.sources();
            let scrapes = self.node.scrapes();
            for target in scrapes.expire(|target| sources.contains_key(target)) {
                self.update_scheduler(&target, None);
                self.node.unseen_tiers().forget(&target);
            }
            self.targets.store(Arc::new(sources.clone()));
            let duties = self.duties(sources);
            for (_, handle) in handles.extract_if(|duty, _| !duties.contains(duty)) {
                handle.abort();
            }
            for duty in duties {
                handles.entry(duty).or_insert_with_key(|duty| {
                    let (future, handle) = abortable(self.perform(duty.clone()));
                    running.push(future);
                    handle
                });
            }
            let performing = async {
                while running.next().await.is_some() {}
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = self.until_duties_may_change(version) => {}
                () = performing => {}
            }
        }
    }

    /// Waits until the workers change, but for at most one scrape interval, because the scheduling
    /// nodes may change too.
    async fn until_duties_may_change(&self, version: u64) {
        let began = Instant::now();
        loop {
            self.node.timer.next(CHANGE_INTERVAL).await;
            if self.node.registry_version() != version || began.elapsed() >= READ_INTERVAL {
                return;
            }
        }
    }

    /// Returns the scrape targets of all workers. O(ranks).
    fn sources(&self) -> BTreeMap<ScrapeTarget, TargetWorkers> {
        let mut sources: BTreeMap<ScrapeTarget, TargetWorkers> = BTreeMap::new();
        let mut pushing = Vec::new();
        self.node.for_each_worker(|worker| {
            let spec = &worker.spec;
            let Some(address) = &spec.address else {
                return;
            };
            let ranks = worker.ranks();
            if ranks.is_empty() {
                pushing.push((ScrapeTarget::new(spec, address.clone()), spec.id.clone()));
            }
            for rank in ranks {
                let own_port = worker.rank_metrics_address(rank);
                let target = ScrapeTarget::new(spec, own_port.unwrap_or_else(|| address.clone()));
                add_ranks(&mut sources, target, &spec.id, 1);
            }
        });
        // Only the index knows the ranks of a worker that pushes its events.
        let index = self.node.index();
        for (target, worker) in pushing {
            let indexed = index.worker_streams(&worker);
            let ranks = indexed.map_or(0, |indexed| indexed.streams.len());
            add_ranks(&mut sources, target, &worker, ranks.max(1));
        }
        sources
    }

    fn duties(&self, sources: BTreeMap<ScrapeTarget, TargetWorkers>) -> HashSet<Duty> {
        let mut readers: BTreeMap<ModelKey, Option<NodeId>> = BTreeMap::new();
        let mut duties = HashSet::new();
        for (target, source) in sources {
            let reader = readers
                .entry(target_model(&target))
                .or_insert_with_key(|model| self.schedulers.other_scheduling_node(model));
            duties.insert(match *reader {
                Some(node) => Duty::Fetch(node),
                None => Duty::Read(target, source),
            });
        }
        duties
    }

    async fn perform(&self, duty: Duty) {
        match duty {
            Duty::Read(target, source) => self.read_forever(&target, &source).await,
            Duty::Fetch(node) => self.fetch_forever(node).await,
        }
    }

    async fn read_forever(&self, target: &ScrapeTarget, source: &TargetWorkers) {
        let mut queue = CallQueue::Healthy;
        let mut interval = READ_INTERVAL;
        let mut watch = FreezeWatch::default();
        let mut cost = ScrapeCost::default();
        loop {
            let turn = self
                .engines
                .turns
                .take_for_scrape(&target.tenant, queue)
                .await;
            let began = Instant::now();
            let mut outcome = self.read(target, source, &turn).await;
            drop(turn);
            match outcome {
                ScrapeOutcome::Read(_) | ScrapeOutcome::OverLimit(_) => {
                    cost.record(began.elapsed());
                }
                // The engine may be frozen, or behind a firewall, so the time says nothing.
                ScrapeOutcome::TimedOut(_) => {}
                ScrapeOutcome::NoResponse | ScrapeOutcome::Refused(_) => {
                    cost = ScrapeCost::default();
                }
            }
            if let ScrapeOutcome::Read(metrics) = &mut outcome {
                let was_frozen = watch.is_frozen();
                watch.record(SignsOfWork {
                    progress: metrics.progress,
                    events: self.event_progress(target).map_or(0, |events| events.mark),
                });
                if watch.is_frozen() {
                    metrics.load = ScrapedLoad::default();
                }
                if watch.is_frozen() && !was_frozen {
                    tracing::info!(
                        worker = %source.worker,
                        address = %target.address,
                        "the engine sends events, but its metrics stand still, so its load is ignored; if that \
                         lasts, check that no proxy caches /metrics"
                    );
                }
            }
            queue = match outcome {
                ScrapeOutcome::Read(_) => CallQueue::Healthy,
                _ => CallQueue::Failing,
            };
            interval = match outcome {
                ScrapeOutcome::OverLimit(_) | ScrapeOutcome::TimedOut(_) => {
                    MAX_READ_INTERVAL.min(interval * 2)
                }
                _ => READ_INTERVAL,
            };
            let scrape =
                self.node
                    .scrapes()
                    .store_own(target, &source.worker, outcome, cost.estimate());
            self.apply(&scrape);
            sleep_until(began + interval.max(scrape.pause())).await;
        }
    }

    fn event_progress(&self, target: &ScrapeTarget) -> Option<EventProgress> {
        let targets = self.targets.load();
        self.node
            .event_progress(&targets.get(target)?.all, &target.address)
    }

    async fn read(
        &self,
        target: &ScrapeTarget,
        source: &TargetWorkers,
        turn: &CallTurn,
    ) -> ScrapeOutcome {
        let Some(worker) = self.node.registered_worker(&source.worker) else {
            return ScrapeOutcome::NoResponse;
        };
        let worker = worker.definition;
        // The worker id may now refer to another engine, whose API key must not be sent to this
        // address.
        if !scrape_targets(&worker).any(|own| own == *target) {
            return ScrapeOutcome::NoResponse;
        }
        let address = EngineAddress {
            authority: target.address.clone(),
            is_https: worker.https,
        };
        let mut asked = self.engines.asked(&worker, &address, turn);
        let report = self.node.reports().get(&source.worker);
        if let Some(port) = report.and_then(|report| report.metrics_port()) {
            asked = asked.at_port(port);
        }
        match self.engines.reader.metrics(asked, SCRAPE_TIMEOUT).await {
            Ok((status, mut metrics))
                if status == StatusCode::OK || EngineMetrics::are_off(status) =>
            {
                metrics.load.limit_to(source.ranks);
                let previous = self.node.scrapes().get(target);
                if let Some(previous) = previous.as_deref().and_then(TargetScrape::metrics) {
                    metrics.correct_lazy_gauges(previous);
                }
                ScrapeOutcome::Read(metrics)
            }
            Ok((status, _)) => ScrapeOutcome::Refused(status.as_u16()),
            Err(MetricsError::Call(_)) => ScrapeOutcome::NoResponse,
            Err(error @ MetricsError::Timeout(_)) => {
                let asked = self.engines.asked(&worker, &address, turn);
                match timeout(LIVENESS_TIMEOUT, self.engines.reader.list_models(asked)).await {
                    Ok(Ok(_)) => ScrapeOutcome::OverLimit(error.to_string()),
                    _ => ScrapeOutcome::TimedOut(error.to_string()),
                }
            }
            Err(error) => ScrapeOutcome::OverLimit(error.to_string()),
        }
    }

    async fn fetch_forever(&self, reader: NodeId) {
        let mut last_id = None;
        loop {
            let asked_at = Instant::now();
            let fetched = fetch_scrapes(&self.cluster, reader, last_id).await;
            let newest = fetched.iter().map(|aged| aged.scrape.id).max();
            last_id = newest.or(last_id);
            for aged in fetched {
                if let Some(scrape) = self.node.scrapes().store_fetched(aged, asked_at) {
                    self.apply(&scrape);
                }
                tokio::task::coop::consume_budget().await;
            }
            sleep_until(asked_at + FETCH_INTERVAL).await;
        }
    }

    /// Passes a new scrape to this node's scheduler and hit statistics.
    fn apply(&self, scrape: &TargetScrape) {
        self.update_scheduler(&scrape.target, Some(scrape));
        let Some(metrics) = scrape.metrics() else {
            return;
        };
        let Some(prompts) = metrics.prompts else {
            return;
        };
        self.watch_for_unseen_tiers(&scrape.target, metrics);
        let report = self.node.reports().get(&scrape.worker);
        let description = report
            .as_ref()
            .and_then(|report| report.description.as_deref());
        let counters = EngineCounters {
            block_size: description.and_then(|engine| engine.block_size),
            lacks_prefix_cache: description
                .is_some_and(|engine| engine.caches_prefixes == Some(false)),
            prompts,
            waiting: metrics.load.total().waiting,
            pulls: metrics.pulls.unwrap_or_default(),
            events: self
                .event_progress(&scrape.target)
                .filter(|events| events.is_followed),
        };
        let hits = self.node.hits();
        hits.record_prompt_counters(&scrape.worker, &scrape.target.address, counters);
    }

    /// Skips a model with a pool, whose blocks are looked up and need no events.
    fn watch_for_unseen_tiers(&self, target: &ScrapeTarget, metrics: &EngineMetrics) {
        let is_of_model =
            |pool: &PoolConfig| pool.tenant == target.tenant && pool.model == target.model;
        if !self.pools.iter().any(is_of_model)
            && let Some(workers) = self.targets.load().get(target)
        {
            self.node
                .watch_for_unseen_tiers(target, &workers.all, metrics);
        }
    }

    /// Passes a scrape to the model's scheduler, if this node has one. A node that does not
    /// schedule the model may keep a scheduler as a fallback or for failover.
    fn update_scheduler(&self, target: &ScrapeTarget, scrape: Option<&TargetScrape>) {
        if let Some(model) = self.schedulers.existing(&target_model(target)) {
            if !self.schedulers.is_scheduling_node(&model.key) {
                model.stand_by();
            }
            model.record_scrape(&target.address, scrape.and_then(TargetScrape::metrics));
        }
    }
}

fn add_ranks(
    sources: &mut BTreeMap<ScrapeTarget, TargetWorkers>,
    target: ScrapeTarget,
    worker: &WorkerId,
    ranks: usize,
) {
    let source = sources.entry(target).or_insert_with(|| TargetWorkers {
        worker: worker.clone(),
        all: Vec::new(),
        ranks: 0,
    });
    if source.all.last() != Some(worker) {
        source.all.push(worker.clone());
    }
    source.ranks += ranks;
}

fn target_model(target: &ScrapeTarget) -> ModelKey {
    ModelKey {
        tenant: target.tenant.clone(),
        model: target.model.clone(),
    }
}
