//! Keeps the readings of all engines' metrics current. The node that schedules a model reads the pages of its engines,
//! and the other nodes fetch the results from it. While no node is known to schedule a model, each one reads.
//!
//! A page is read whether or not its model has requests, because the first request must already avoid an engine that
//! sleeps. Each new reading goes to the model's scheduler and to the hit statistics.

use axum::http::StatusCode;
use futures_util::StreamExt;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;
use kvindex_core::WorkerId;
use kvindex_core::replication::NodeId;
use kvindex_engines::workers::WorkerDefinition;
use kvindex_engines::{EngineAddress, EngineMetrics, MetricsError, PageLoad};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

use super::Engines;
use super::frozen::{FreezeWatch, SignsOfWork};
use super::turns::{CallQueue, CallTurn};
use crate::cluster::Cluster;
use crate::cluster::hits::fetch_readings;
use crate::hits::EngineCounters;
use crate::node::{Node, PageKey, PageOutcome, PageReading};
use crate::schedule::{ModelKey, Schedulers};

/// Time between two readings of a page.
pub(super) const READ_INTERVAL: Duration = Duration::from_secs(1);
/// The interval doubles up to this while a page is too large or too slow, because each attempt is costly.
const MAX_READ_INTERVAL: Duration = Duration::from_secs(8);
/// Time limit for a page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between two calls for another node's readings. It adds to their age at a gateway.
const FETCH_INTERVAL: Duration = Duration::from_millis(250);
/// Time between two looks for a change of the workers, so that a new engine is read before its first requests.
pub(super) const CHANGE_INTERVAL: Duration = Duration::from_millis(50);

/// Reads or fetches the metrics of all engines.
#[derive(Debug)]
pub(crate) struct MetricsReader {
    engines: Arc<Engines>,
    node: Arc<Node>,
    cluster: Arc<Cluster>,
    schedulers: Arc<Schedulers>,
}

/// The workers at a page's address.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct PageSource {
    /// The first of them. Its definition tells how to call the engine.
    worker: WorkerId,
    ranks: usize,
}

/// Something that this node repeats for as long as the workers and the scheduling nodes stay the same.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Duty {
    Read(PageKey, PageSource),
    Fetch(NodeId),
}

impl MetricsReader {
    pub(crate) fn new(
        engines: Arc<Engines>,
        node: Arc<Node>,
        cluster: Arc<Cluster>,
        schedulers: Arc<Schedulers>,
    ) -> Self {
        Self {
            engines,
            node,
            cluster,
            schedulers,
        }
    }

    /// Never returns. Each duty has a future of its own, so none waits for a slow engine or node.
    pub(crate) async fn run(self) {
        let mut handles: HashMap<Duty, AbortHandle> = HashMap::new();
        let mut running = FuturesUnordered::new();
        loop {
            let version = self.node.registry_version();
            let sources = self.sources();
            let readings = self.node.readings();
            for page in readings.expire(|page| sources.contains_key(page)) {
                self.update_scheduler(&page, None);
            }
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

    /// Waits for a change of the workers, but only for one interval, because the scheduling nodes change too.
    async fn until_duties_may_change(&self, version: u64) {
        let began = Instant::now();
        loop {
            sleep(CHANGE_INTERVAL).await;
            if self.node.registry_version() != version || began.elapsed() >= READ_INTERVAL {
                return;
            }
        }
    }

    /// Returns the pages of all workers. O(ranks).
    fn sources(&self) -> BTreeMap<PageKey, PageSource> {
        let mut sources: BTreeMap<PageKey, PageSource> = BTreeMap::new();
        let mut pushing = Vec::new();
        self.node.for_each_worker(|worker| {
            let spec = &worker.spec;
            let Some(address) = &spec.address else {
                return;
            };
            let ranks = worker.ranks();
            if ranks.is_empty() {
                pushing.push((PageKey::new(spec, address.clone()), spec.id.clone()));
            }
            for rank in ranks {
                let own_port = worker.rank_address(rank);
                let page = PageKey::new(spec, own_port.unwrap_or_else(|| address.clone()));
                add_ranks(&mut sources, page, &spec.id, 1);
            }
        });
        // Only the index knows the ranks of a worker that pushes its events.
        let index = self.node.index();
        for (page, worker) in pushing {
            let indexed = index.worker_streams(&worker);
            let ranks = indexed.map_or(0, |indexed| indexed.streams.len());
            add_ranks(&mut sources, page, &worker, ranks.max(1));
        }
        sources
    }

    fn duties(&self, sources: BTreeMap<PageKey, PageSource>) -> HashSet<Duty> {
        let mut readers: BTreeMap<ModelKey, Option<NodeId>> = BTreeMap::new();
        let mut duties = HashSet::new();
        for (page, source) in sources {
            let reader = readers
                .entry(model_of(&page))
                .or_insert_with_key(|model| self.schedulers.other_scheduling_node(model));
            duties.insert(match *reader {
                Some(node) => Duty::Fetch(node),
                None => Duty::Read(page, source),
            });
        }
        duties
    }

    async fn perform(&self, duty: Duty) {
        match duty {
            Duty::Read(page, source) => self.read_forever(&page, &source).await,
            Duty::Fetch(node) => self.fetch_forever(node).await,
        }
    }

    async fn read_forever(&self, page: &PageKey, source: &PageSource) {
        let mut queue = CallQueue::Healthy;
        let mut interval = READ_INTERVAL;
        let mut watch = FreezeWatch::default();
        loop {
            let turn = self.engines.turns.take_for_page(&page.tenant, queue).await;
            let began = Instant::now();
            let mut outcome = self.read(page, source, &turn).await;
            drop(turn);
            if let PageOutcome::Read(metrics) = &mut outcome {
                let was_frozen = watch.is_frozen();
                watch.record(SignsOfWork {
                    progress: metrics.progress,
                    events: self.event_mark(page, source),
                });
                if watch.is_frozen() {
                    metrics.load = PageLoad::default();
                }
                if watch.is_frozen() && !was_frozen {
                    tracing::info!(
                        worker = %source.worker,
                        address = %page.address,
                        "the engine sends events, but its metrics stand still, so its load is ignored; if that \
                         lasts, check that no proxy caches /metrics"
                    );
                }
            }
            queue = match outcome {
                PageOutcome::Read(_) => CallQueue::Healthy,
                _ => CallQueue::Failing,
            };
            interval = match outcome {
                PageOutcome::OverLimit(_) => MAX_READ_INTERVAL.min(interval * 2),
                _ => READ_INTERVAL,
            };
            let reading = self
                .node
                .readings()
                .store_own(page, &source.worker, outcome);
            self.apply(&reading);
            sleep_until(began + interval).await;
        }
    }

    /// Returns a value that changes with each batch of events from the ranks behind a page.
    fn event_mark(&self, page: &PageKey, source: &PageSource) -> u64 {
        let Some(worker) = self.node.registered_worker(&source.worker) else {
            return 0;
        };
        let Some(indexed) = self.node.index().worker_streams(&source.worker) else {
            return 0;
        };
        let mut mark = 0_u64;
        for (rank, stamp, _) in &indexed.streams {
            let own_port = worker.definition.rank_address(*rank);
            if own_port.is_none_or(|address| address == page.address) {
                mark = mark.wrapping_add(stamp.applied_at_ms);
            }
        }
        mark
    }

    async fn read(&self, page: &PageKey, source: &PageSource, turn: &CallTurn) -> PageOutcome {
        let Some(worker) = self.node.registered_worker(&source.worker) else {
            return PageOutcome::NoResponse;
        };
        let worker = worker.definition;
        // The id may belong to another engine by now, whose API key must not go to this address.
        if !pages_of(&worker).any(|own| own == *page) {
            return PageOutcome::NoResponse;
        }
        let address = EngineAddress {
            authority: page.address.clone(),
            is_https: worker.https,
        };
        let asked = self.engines.asked(&worker, &address, turn);
        match self.engines.reader.metrics(asked, PAGE_TIMEOUT).await {
            Ok((status, mut metrics))
                if status == StatusCode::OK || EngineMetrics::are_off(status) =>
            {
                metrics.load.limit_to(source.ranks);
                let previous = self.node.readings().get(page);
                if let Some(previous) = previous.as_deref().and_then(PageReading::metrics) {
                    metrics.correct_lazy_gauges(previous);
                }
                PageOutcome::Read(metrics)
            }
            Ok((status, _)) => PageOutcome::Refused(status.as_u16()),
            Err(MetricsError::Call(_)) => PageOutcome::NoResponse,
            Err(error) => PageOutcome::OverLimit(error.to_string()),
        }
    }

    async fn fetch_forever(&self, reader: NodeId) {
        let mut last_id = None;
        loop {
            let asked_at = Instant::now();
            let fetched = fetch_readings(&self.cluster, reader, last_id).await;
            let newest = fetched.iter().map(|aged| aged.reading.id).max();
            last_id = newest.or(last_id);
            for aged in fetched {
                if let Some(reading) = self.node.readings().store_fetched(aged, asked_at) {
                    self.apply(&reading);
                }
                tokio::task::coop::consume_budget().await;
            }
            sleep_until(asked_at + FETCH_INTERVAL).await;
        }
    }

    /// Passes a new reading to its users on this node.
    fn apply(&self, reading: &PageReading) {
        self.update_scheduler(&reading.page, Some(reading));
        let Some(metrics) = reading.metrics() else {
            return;
        };
        let Some(prompts) = metrics.prompts else {
            return;
        };
        let counters = EngineCounters {
            prompts,
            pulls: metrics.pulls.unwrap_or_default(),
        };
        let hits = self.node.hits();
        hits.record_prompt_counters(&reading.worker, &reading.page.address, counters);
    }

    /// A node that does not schedule the model may have a scheduler too, to stand in or to take over.
    fn update_scheduler(&self, page: &PageKey, reading: Option<&PageReading>) {
        if let Some(model) = self.schedulers.existing(&model_of(page)) {
            if !self.schedulers.is_scheduling_node(&model.key) {
                model.stand_by();
            }
            model.record_page(&page.address, reading.and_then(PageReading::metrics));
        }
    }
}

/// Returns the pages of a worker: that at its address, and one for each rank with a port of its own.
pub(crate) fn pages_of(worker: &WorkerDefinition) -> impl Iterator<Item = PageKey> {
    let ranks = worker.ranks().into_iter();
    let of_ranks = ranks.filter_map(|rank| worker.rank_address(rank));
    let addresses = worker.spec.address.clone().into_iter().chain(of_ranks);
    addresses.map(|address| PageKey::new(&worker.spec, address))
}

fn add_ranks(
    sources: &mut BTreeMap<PageKey, PageSource>,
    page: PageKey,
    worker: &WorkerId,
    ranks: usize,
) {
    let source = sources.entry(page).or_insert_with(|| PageSource {
        worker: worker.clone(),
        ranks: 0,
    });
    source.ranks += ranks;
}

fn model_of(page: &PageKey) -> ModelKey {
    ModelKey {
        tenant: page.tenant.clone(),
        model: page.model.clone(),
    }
}
