//! A node: the replicated state, and all that this process knows beside it. It observes that state
//! (`state_observer.rs`), and answers queries (`query.rs`).

mod awaited;
mod caches;
#[cfg(test)]
mod change_test;
mod delays;
mod engines;
mod feed;
mod freezes;
mod groups;
mod health;
mod hits;
mod lengths;
mod matches;
pub(crate) mod metrics;
mod observer;
mod placement;
mod prefix_recovery;
mod publish;
mod pushed_streams;
mod query;
mod scrapes;
mod self_check;
mod served;
mod state_observer;
mod stream_budget;
mod stream_costs;
mod timer;
mod traffic;
mod transfers;
mod trust;
mod unseen_tiers;

use arc_swap::ArcSwap;
use kvindex_engines::NameListing;
use kvindex_engines::workers::{AllowedPairs, EndpointUsers};
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::sync::Notify;

use kvindex_core::engine::GroupKind;
use kvindex_core::internal::replication::{ShardLags, run_blocking};
use kvindex_core::internal::{CacheDuplication, Namespace, Usage};
use kvindex_core::state::{IndexStats, StreamStamp};
use kvindex_core::{KvIndex, StreamId, WorkerId, WorkerSpec};
use kvindex_ingest::Subscription;
use kvindex_ingest::internal::{PrefixRecovery, StreamStatuses};

use crate::config::{Config, DEFAULT_SHARDS, DescriptorBudget};
pub(crate) use awaited::AwaitedWorker;
use awaited::AwaitedWorkers;
#[cfg(test)]
pub(crate) use engines::CUT_OFF_AFTER;
pub(crate) use engines::is_cut_off;
pub use feed::{FeedEvent, FeedKind, Watcher};
pub use groups::GroupBest;
use kvindex_engines::workers::WorkerDefinition;
use kvindex_hits::{FailedQueries, HitTracker};
pub(crate) use kvindex_ingest::internal::MAX_DELAY;
pub use kvindex_ingest::{Trust, TrustState};
#[cfg(test)]
pub(crate) use kvindex_state::AppliedEntry;
use kvindex_state::State;
pub use kvindex_state::{
    ChangeAnswer, IfDifferent, Registered, RegisteredWorker, WorkerChange, WorkerOrigin,
};
pub(crate) use matches::StreamCondition;
pub use metrics::Metrics;
pub(crate) use publish::publish_result;
pub use publish::{PublishError, Published, PushedBatch, PushedContent};
pub(crate) use pushed_streams::check_pushed_stream;
pub(crate) use query::query_for_rollup;
pub use query::{
    ExplainResult, ExplainedWorker, FindOptions, FindResult, ListedStream, ListedWorker,
    TrustedMatch,
};
pub(crate) use scrapes::{
    AgedScrape, READ_INTERVAL, ScrapeOutcome, ScrapeTarget, Scrapes, TargetScrape, scrape_targets,
};
pub use self_check::NEVER_ANNOUNCED;
use served::NamedModel;
pub use served::{EngineProblem, EngineReport, EngineReports};
pub(crate) use stream_budget::{RAISE_OPEN_FILES, StreamClaim, TenantStreamLimits};
pub use stream_budget::{RegisterError, StreamLimitError};
pub(crate) use stream_costs::{StreamCost, USUAL_STREAM_DESCRIPTORS};
pub(crate) use traffic::{TrafficCounts, TrafficKey, TrafficSelection};
pub use transfers::ConfirmedTransfer;
pub(crate) use trust::{TrustCounts, api_doubt, api_doubts, api_trust_state, lag_ms};
pub(crate) use unseen_tiers::UNSEEN_TIER_REMEDY;

use caches::CacheAges;
pub use caches::ListedCache;
use delays::Delays;
use feed::Feed;
use freezes::AwakeLease;
use hits::NodeHits;
pub(crate) use self_check::RecentQueries;
use state_observer::NodeObserver;
use stream_budget::StreamBudget;
use traffic::{NodeTraffic, TrafficTable};

/// A node. Shared by reference between the API, ingest and timers.
#[derive(Debug)]
pub struct Node {
    state: Arc<State>,
    /// Notified after a change of the registry.
    registry_changed: Notify,
    awaited: AwaitedWorkers,
    /// Maps each worker in the configuration to the label that identifies its model weights.
    configured_labels: RwLock<BTreeMap<WorkerId, Option<String>>>,
    reports: EngineReports,
    /// The P/D pairs, and the [`Self::fleet_version`] for which they were computed.
    allowed_pairs: parking_lot::Mutex<Option<(u64, Arc<AllowedPairs>)>>,
    scrapes: Scrapes,
    unseen_tiers: unseen_tiers::UnseenTiers,
    feed: Feed,
    metrics: Metrics,
    streams: Arc<StreamStatuses>,
    prefix_recovery: Arc<PrefixRecovery>,
    hits: HitTracker,
    cache_ages: CacheAges,
    failed_queries: parking_lot::Mutex<FailedQueries>,
    traffic: TrafficTable,
    /// Returns milliseconds since the Unix epoch, for hit statistics and for the log entries that
    /// record a time.
    clock: fn() -> u64,
    /// When this node was created, in milliseconds since the Unix epoch.
    started_ms: u64,
    max_workers: usize,
    stream_budget: StreamBudget,
    /// Memory cap of the index in bytes; 0 for none.
    index_cap: usize,
    /// Replication lag of each shard; empty until the shards have started.
    lags: ArcSwap<ShardLags>,
    delays: Delays,
    freezes: AwakeLease,
    pub(crate) timer: timer::SharedTimer,
}

impl Node {
    /// Creates a node with an empty index.
    #[must_use]
    pub fn new(config: &Config, metrics: Metrics) -> Self {
        Self::with_clock(config, metrics, unix_ms)
    }

    /// Like [`Self::new`], for a simulation. `clock` returns milliseconds since the Unix epoch.
    #[must_use]
    pub fn with_clock(config: &Config, metrics: Metrics, clock: fn() -> u64) -> Self {
        let stream_budget = StreamBudget::new(DescriptorBudget::from_config(config).streams);
        metrics.register_module(|registry| stream_budget.register_metrics(registry));
        let prefix_recovery = Arc::default();
        metrics.register_module(|registry| {
            prefix_recovery::register_metrics(&prefix_recovery, registry);
        });
        let index_limits = config
            .index
            .with_journal_bytes(config.limits.journal_bytes());
        Self {
            state: Arc::new(State::new(DEFAULT_SHARDS, index_limits)),
            registry_changed: Notify::new(),
            timer: timer::SharedTimer::new(),
            awaited: AwaitedWorkers::default(),
            configured_labels: RwLock::default(),
            reports: EngineReports::default(),
            allowed_pairs: parking_lot::Mutex::default(),
            scrapes: Scrapes::default(),
            unseen_tiers: unseen_tiers::UnseenTiers::default(),
            feed: Feed::new(config.limits.watch_buffer),
            metrics,
            streams: Arc::default(),
            prefix_recovery,
            hits: HitTracker::default(),
            cache_ages: CacheAges::default(),
            failed_queries: Default::default(),
            traffic: TrafficTable::default(),
            clock,
            started_ms: clock(),
            max_workers: config.limits.workers,
            stream_budget,
            index_cap: config.limits.index_bytes,
            lags: ArcSwap::default(),
            delays: Delays::default(),
            freezes: AwakeLease::default(),
        }
    }

    /// Returns the time of the node's clock, in milliseconds since the Unix epoch.
    pub(crate) fn unix_ms(&self) -> u64 {
        (self.clock)()
    }

    /// Returns the workers and their blocks. Changes must go through the cluster's log.
    pub(crate) fn state(&self) -> &Arc<State> {
        &self.state
    }

    /// Returns an observer for a change of the state.
    pub(crate) fn observer(&self) -> NodeObserver<'_> {
        NodeObserver::new(self)
    }

    /// Applies a change as its log entry would.
    #[cfg(test)]
    pub(crate) fn apply_change(&self, change: WorkerChange, at: AppliedEntry) -> ChangeAnswer {
        self.state.apply_change(change, at, &mut self.observer())
    }

    /// Applies a pushed batch as its log entry would.
    #[cfg(test)]
    pub(crate) fn publish(&self, batch: PushedBatch) -> Result<Published, PublishError> {
        let events = Box::new(batch.hash(self)?);
        let change = WorkerChange::Publish {
            events: events.clone(),
        };
        publish_result(&self.apply_change(change, AppliedEntry::at(0)), &events)
    }

    /// Returns the last scrapes of the engines' metrics.
    pub(crate) fn scrapes(&self) -> &Scrapes {
        &self.scrapes
    }

    /// Returns the index, for reading. Changes must go through the cluster's log.
    #[must_use]
    pub fn index(&self) -> Arc<KvIndex> {
        Arc::clone(&self.state.index())
    }

    /// Returns how far the index has applied a stream; `None` if nothing was ever applied for it.
    #[must_use]
    pub fn stream_stamp(&self, stream: &StreamId) -> Option<StreamStamp> {
        self.state.index().stream(stream)
    }

    /// Returns the number of (block, owner) entries in the index.
    #[must_use]
    pub fn entry_count(&self) -> usize {
        self.state.index().entry_count()
    }

    /// Returns the sizes of the index.
    #[must_use]
    pub fn stats(&self) -> IndexStats {
        self.state.index().stats()
    }

    /// Returns the memory use of the index, by tenant.
    #[must_use]
    pub fn usage(&self) -> Usage {
        run_blocking(|| self.state.index().internal().usage())
    }

    /// Returns how much of the device caches in the selected namespaces is duplicated. O(blocks).
    pub(crate) fn cache_duplication(
        &self,
        is_selected: &dyn Fn(&Namespace) -> bool,
    ) -> CacheDuplication {
        run_blocking(|| self.state.index().internal().cache_duplication(is_selected))
    }

    /// Returns a digest of the index's content.
    #[must_use]
    pub fn digest(&self) -> u64 {
        run_blocking(|| self.state.index().internal().digest())
    }

    /// Returns a digest of one shard's index and registered workers. Equal on nodes that applied
    /// the same entries of that shard's log. O(the shard's streams + all workers).
    #[must_use]
    pub fn shard_digest(&self, shard: u16) -> u64 {
        self.state.shard_digest(shard)
    }

    /// Subscribes to all changes from now on. The watcher ends when the node is dropped.
    #[must_use]
    pub fn watch(&self) -> Watcher {
        self.feed.watch()
    }

    /// Subscribes to the changes of some tenants; `None` for all.
    pub(crate) fn watch_tenants<'a>(
        &self,
        tenants: Option<impl Iterator<Item = &'a str>>,
    ) -> Watcher {
        match tenants {
            None => self.feed.watch(),
            Some(tenants) => self.feed.watch_tenants(tenants),
        }
    }

    /// Returns the node's metrics.
    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Returns the memory cap of the index in bytes; 0 for none.
    #[must_use]
    pub fn index_cap(&self) -> usize {
        self.index_cap
    }

    /// Returns the hit statistics and the hot prefixes.
    pub(crate) fn hits(&self) -> NodeHits<'_> {
        NodeHits { node: self }
    }

    /// Returns the recent traffic statistics of each model.
    pub(crate) fn traffic(&self) -> NodeTraffic<'_> {
        NodeTraffic { node: self }
    }

    /// Returns the information that the engines reported to this node.
    #[must_use]
    pub fn reports(&self) -> &EngineReports {
        &self.reports
    }

    /// Replaces the [candidates](EngineReports::candidates): discovered workers whose engines are
    /// polled even before they are registered.
    pub(crate) fn set_candidates(&self, candidates: BTreeMap<WorkerId, WorkerDefinition>) {
        if *self.reports.candidates() != candidates {
            self.reports.set_candidates(candidates);
            self.registry_changed.notify_one();
        }
    }

    /// Resolves an alias or the name of a LoRA adapter as the engines do. Returns `None` if `name`
    /// is itself a worker's model, or belongs to several models.
    pub(crate) fn resolve_name(&self, tenant: &str, name: &str) -> Option<NamedModel> {
        let named = self.reports.resolve_name(tenant, name)?;
        self.block_sizes(tenant, name).is_empty().then_some(named)
    }

    /// Like [`Self::resolve_name`], but only for an alias of a base model.
    pub(crate) fn model_of_alias(&self, tenant: &str, name: &str) -> Option<Arc<str>> {
        let named = self.resolve_name(tenant, name)?;
        (named.listing == NameListing::Model).then_some(named.model)
    }

    /// Returns the table to which ingest must report the status of each event stream. It feeds the
    /// trust stamps, which state how reliable each match is.
    #[must_use]
    pub fn stream_statuses(&self) -> &Arc<StreamStatuses> {
        &self.streams
    }

    /// Returns the table to which the cluster reports event delays, for the trust stamps.
    pub(crate) fn delays(&self) -> &Delays {
        &self.delays
    }

    /// Returns whether this node's process was frozen.
    pub(crate) fn freezes(&self) -> &AwakeLease {
        &self.freezes
    }

    /// Connects the shards' replication lags to the trust stamps, once the shards have started.
    pub(crate) fn set_lags(&self, lags: ShardLags) {
        self.lags.store(Arc::new(lags));
    }

    /// Returns the event subscriptions that fit in this node's file descriptor budget, each with
    /// its worker's [`RegisteredWorker::since`]. Reports those that do not fit in the log and the
    /// metrics.
    pub(crate) fn subscriptions(&self) -> Vec<(Subscription, u64)> {
        let registry = self.state.registry();
        self.stream_budget.report(&registry);
        let over_budget = self
            .stream_budget
            .over_budget(&registry)
            .unwrap_or_default();
        registry
            .all()
            .flat_map(|known| engines::subscriptions(known).map(|source| (source, known.since)))
            .filter(|(source, _)| !over_budget.contains(&source.stream))
            .collect()
    }

    /// Returns the node's file descriptor budget for event streams.
    pub(crate) fn stream_budget(&self) -> &StreamBudget {
        &self.stream_budget
    }

    /// Returns true if the claim's worker would have more streams or file descriptors than now. A
    /// claim states what a worker's new definition needs.
    pub(crate) fn adds_streams(&self, claim: &StreamClaim) -> bool {
        !claim.adds_nothing(&self.state.registry())
    }

    /// Checks that the streams of a worker's new definition (`claim`) are within the limits, also
    /// counting the `pending` claims of registrations in progress.
    ///
    /// # Errors
    /// Returns an error with the limit that the claim exceeds.
    pub(crate) fn check_stream_limits<'a>(
        &self,
        claim: &'a StreamClaim,
        pending: impl Iterator<Item = &'a StreamClaim>,
    ) -> Result<(), StreamLimitError> {
        claim.check(&self.state.registry(), pending)
    }

    /// Returns true if the worker is drained, or its pod is terminating.
    pub(crate) fn is_drained(&self, worker: &WorkerId) -> bool {
        self.state.registry().is_drained(worker)
    }

    /// Returns a registered worker.
    #[must_use]
    pub fn registered_worker(&self, worker: &WorkerId) -> Option<RegisteredWorker> {
        self.state.registry().get(worker).cloned()
    }

    /// Returns true if the node does not receive the log of some shard, or has not caught up
    /// after a freeze.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.freezes.is_recovering() || self.lags.load().iter().any(is_cut_off)
    }

    /// Replaces the configured workers whose registration is pending.
    pub(crate) fn set_awaited_workers(&self, workers: Vec<AwaitedWorker>) {
        self.awaited.replace(workers);
    }

    /// Returns the configured workers that are not registered, sorted by id.
    pub(crate) fn awaited_workers(&self) -> Vec<AwaitedWorker> {
        let awaited = self.awaited.all();
        let registry = self.state.registry();
        let is_missing = |worker: &&AwaitedWorker| registry.get(&worker.spec.id).is_none();
        awaited.iter().filter(is_missing).cloned().collect()
    }

    /// Returns every registered worker, sorted by id.
    #[must_use]
    pub fn registered_workers(&self) -> Vec<RegisteredWorker> {
        self.state.registry().all().cloned().collect()
    }

    /// Returns the workers of a model, sorted by id. O(workers).
    pub(crate) fn workers_of_model(&self, tenant: &str, model: &str) -> Vec<RegisteredWorker> {
        let has_model = |it: &&RegisteredWorker| {
            it.definition.spec.model == model && it.definition.spec.tenant == tenant
        };
        self.state
            .registry()
            .all()
            .filter(has_model)
            .cloned()
            .collect()
    }

    /// Returns true if an engine of the model has a KV-cache group without full attention, by its
    /// registration, its report or its events. O(streams).
    pub(crate) fn is_hybrid_model(&self, tenant: &str, model: &str) -> bool {
        let workers = self.workers_of_model(tenant, model);
        workers
            .iter()
            .any(|worker| self.is_hybrid_worker(&worker.definition.spec))
    }

    /// Like [`Self::is_hybrid_model`], for one worker.
    pub(crate) fn is_hybrid_worker(&self, worker: &WorkerSpec) -> bool {
        let index = self.index();
        let Some(indexed) = index.worker_streams(&worker.id) else {
            return false;
        };
        let mut groups = indexed.worker.groups.iter();
        groups.any(|group| group.kind != GroupKind::Full)
            || indexed.streams.iter().any(|(rank, ..)| {
                let stream = StreamId::new(worker.id.clone(), *rank);
                index.internal().has_other_attention(&stream)
            })
    }

    /// Returns a number that changes with every change of a worker.
    pub(crate) fn registry_version(&self) -> u64 {
        self.state.registry().version()
    }

    pub(crate) fn worker_count(&self) -> usize {
        self.state.registry().all().len()
    }

    /// Returns true if the worker is registered.
    pub(crate) fn is_registered(&self, worker: &WorkerId) -> bool {
        self.state.registry().get(worker).is_some()
    }

    /// Returns the tenant of a registered worker.
    pub(crate) fn worker_tenant(&self, worker: &WorkerId) -> Option<String> {
        self.state
            .registry()
            .get(worker)
            .map(|known| known.definition.spec.tenant.clone())
    }

    /// Returns the number of ranks that a tenant's workers are defined with. O(1).
    pub(crate) fn tenant_rank_count(&self, tenant: &str) -> usize {
        self.state.registry().tenant_stream_counts(tenant).ranks
    }

    /// Returns the registered workers by their event endpoints. O(ranks).
    pub(crate) fn endpoint_users(&self) -> EndpointUsers {
        let mut users = EndpointUsers::default();
        self.for_each_worker(|worker| users.add(worker));
        users
    }

    /// Returns the number of registered workers of a tenant.
    pub(crate) fn tenant_worker_count(&self, tenant: &str) -> usize {
        self.state
            .registry()
            .all()
            .filter(|known| known.definition.spec.tenant == tenant)
            .count()
    }

    /// Calls `visit` for every registered worker, without copying. `visit` must not access the
    /// locked registry.
    pub(crate) fn for_each_worker(&self, mut visit: impl FnMut(&WorkerDefinition)) {
        self.state
            .registry()
            .all()
            .for_each(|known| visit(&known.definition));
    }

    /// Returns the distinct block sizes with which a tenant's workers of a model were registered;
    /// `None` for workers without one. Empty if there is no worker.
    pub(crate) fn block_sizes(&self, tenant: &str, model: &str) -> Vec<Option<u32>> {
        self.state.registry().block_sizes(tenant, model)
    }

    /// Checks the limit of workers for a registration while `pending` other workers are being
    /// registered.
    ///
    /// # Errors
    /// Returns an error if the limit is reached.
    pub(crate) fn check_worker_limit(
        &self,
        worker: &WorkerId,
        pending: usize,
    ) -> Result<(), RegisterError> {
        let registry = self.state.registry();
        if registry.get(worker).is_none() && registry.all().len() + pending >= self.max_workers {
            return Err(RegisterError::TooMany {
                limit: self.max_workers,
            });
        }
        Ok(())
    }

    /// Resolves when a worker has been registered, changed or removed since the last call. Supports
    /// only one caller.
    pub(crate) async fn workers_changed(&self) {
        self.registry_changed.notified().await;
    }
}

/// Returns milliseconds since the Unix epoch.
pub(crate) fn unix_ms() -> u64 {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
