//! Connects the hit statistics to the node's index, workers and metrics.

use kvindex_core::internal::{EngineRole, PreparedQuery};
use kvindex_core::{Prompt, Query, WorkerId, WorkerSpec};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use std::sync::Arc;

use super::{Node, RegisteredWorker};
use kvindex_hits::{
    EngineCounters, EventSupply, FleetMatches, HotPrefix, HotTenant, ModelHits, ModelTimeline,
    QueryContext, ReportedLoss, RouteReport, UnmatchedRequest,
};

/// The hit statistics of a node; see [`Node::hits`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct NodeHits<'a> {
    pub(super) node: &'a Node,
}

impl NodeHits<'_> {
    /// Starts collecting hit statistics for a worker and its model.
    pub(super) fn add_worker(self, worker: &RegisteredWorker) {
        let spec = &worker.definition.spec;
        let now_ms = self.node.unix_ms();
        self.node.hits.add(&spec.tenant, &spec.model, now_ms);
        // Count a worker's pushed events from the node's start instead of from now, because new
        // events may reach another node before this node has registered the worker. Old events are
        // replayed only from this node's own log, so they predate its start.
        let since_ms = if worker.definition.streams.is_empty() {
            self.node.started_ms
        } else {
            now_ms
        };
        let events = if worker.definition.lacks_events() {
            EventSupply::Absent
        } else {
            EventSupply::Expected
        };
        if let Some(hits) = self.node.hits.get(&spec.tenant, &spec.model) {
            hits.add_engine(&spec.id, since_ms, events);
        }
    }

    /// Stops counting for a worker that was removed or replaced, unless it still has the same
    /// model.
    pub(super) fn remove_worker(self, former: &WorkerSpec) {
        let has_same_model = |known: &RegisteredWorker| {
            known.definition.spec.tenant == former.tenant
                && known.definition.spec.model == former.model
        };
        let is_kept = self
            .node
            .state
            .registry()
            .get(&former.id)
            .is_some_and(has_same_model);
        if let Some(hits) = self
            .node
            .hits
            .get(&former.tenant, &former.model)
            .filter(|_| !is_kept)
        {
            hits.remove_engine(&former.id);
        }
    }

    /// Returns a worker with the statistics of its model.
    fn worker_with_hits(self, worker: &WorkerId) -> Option<(Arc<WorkerSpec>, Arc<ModelHits>)> {
        let worker = self.node.state.index().worker(worker)?;
        let hits = self.node.hits.get(&worker.tenant, &worker.model)?;
        Some((worker, hits))
    }

    /// Records a scrape of an engine's own counters.
    pub(crate) fn record_prompt_counters(
        self,
        worker: &WorkerId,
        address: &str,
        counters: EngineCounters,
    ) {
        if let Some((worker, hits)) = self.worker_with_hits(worker)
            && let Some(increase) =
                hits.read_counters(&worker, address, counters, self.node.unix_ms())
        {
            self.node.traffic().add_engine_tokens(&worker, increase);
        }
    }

    /// Records a router's report about a request that it sent to `worker` without a match.
    pub(crate) fn report_unmatched(
        self,
        worker: &WorkerId,
        request: &UnmatchedRequest,
        request_id: Option<u64>,
    ) {
        if let Some((_, hits)) = self.worker_with_hits(worker) {
            hits.record_unmatched(request, request_id, self.node.unix_ms());
        }
    }

    /// Records a gateway's report that a conversation turn did not reuse the cached prefix of the
    /// previous turn. Ignores a model without statistics.
    pub(crate) fn report_loss(self, tenant: &str, model: &str, loss: &ReportedLoss) {
        if let Some(hits) = self.node.hits.get(tenant, model) {
            hits.record_loss(loss, self.node.unix_ms());
        }
    }

    /// Records that a router has called `Schedule` for a model.
    pub(crate) fn record_schedule_call(self, tenant: &str, model: &str) {
        if let Some(hits) = self.node.hits.get(tenant, model) {
            hits.record_schedule_call(self.node.unix_ms());
        }
    }

    /// Counts an answered query. Returns its sample id if the query is sampled and the router will
    /// report where it sent the request.
    pub(super) fn count_query(
        self,
        query: &Query<'_>,
        prepared: &mut PreparedQuery<'_>,
        context: QueryContext,
    ) -> Option<u32> {
        let hits = self.node.hits.get(query.tenant, query.model)?;
        let weight = hits.sample(query, context)?;
        let index = self.node.state.index();
        let now_ms = self.node.unix_ms();
        hits.record_prefix(weight, query, prepared.held_prefix(&index), context, now_ms);
        hits.record(
            weight,
            query,
            &FleetMatches::find(&index, query).ok()?,
            context,
            now_ms,
        )
    }

    /// Returns the prefixes that this node's queries contain most often, for each tenant that
    /// `is_visible` accepts.
    pub(crate) fn hot_prefixes(self, is_visible: impl Fn(&str) -> bool) -> Vec<HotTenant> {
        self.node.hits.hot_prefixes(is_visible, self.node.unix_ms())
    }

    /// Records a router's report about a query that this node has sampled.
    pub(crate) fn report_route(self, report: RouteReport) {
        if let Some((worker, hits)) = self.worker_with_hits(&report.worker) {
            hits.report(report, &worker, self.node.unix_ms());
            hits.close_samples(self.node.unix_ms());
        }
    }

    /// Returns the tenant and the name of each counted model.
    pub(crate) fn counted_models(self) -> Vec<(String, String)> {
        self.node
            .hits
            .all(self.node.unix_ms())
            .iter()
            .map(|hits| (hits.tenant.clone(), hits.model.clone()))
            .collect()
    }

    /// Returns true if a model with hit statistics has a worker.
    pub(crate) fn has_workers(self, tenant: &str, model: &str) -> bool {
        self.node.hits.has_workers(tenant, model)
    }

    /// Returns this node's hit counts for the given (tenant, model) pairs.
    pub(crate) fn timelines(
        self,
        models: &[(String, String)],
        window_ms: u64,
    ) -> Vec<ModelTimeline> {
        let timeline = |hits: Arc<ModelHits>| {
            hits.close_samples(self.node.unix_ms());
            ModelTimeline {
                tenant: hits.tenant.clone(),
                model: hits.model.clone(),
                timeline: hits.timeline(window_ms, self.node.unix_ms()),
            }
        };
        models
            .iter()
            .filter_map(|(tenant, model)| self.node.hits.get(tenant, model))
            .map(timeline)
            .collect()
    }

    /// Returns the number of blocks in each cache of a model. Leaves out drained workers and decode
    /// workers.
    pub(crate) fn cached_blocks(self, tenant: &str, model: &str) -> Vec<usize> {
        let index = self.node.index();
        let mut blocks = Vec::new();
        for RegisteredWorker {
            definition,
            drained,
            ..
        } in self.node.workers_of_model(tenant, model)
        {
            if !drained
                && EngineRole::from_label(definition.spec.role.as_deref()).computes_prompts()
            {
                let streams = index
                    .worker_streams(&definition.spec.id)
                    .map(|it| it.streams)
                    .unwrap_or_default();
                blocks.extend(
                    streams
                        .iter()
                        .map(|(_, _, held)| *held)
                        .chain(streams.is_empty().then_some(0)),
                );
            }
        }
        blocks
    }

    /// Returns the counters of all models.
    pub(crate) fn metrics(self) -> Registry {
        type Counters = Family<Vec<(&'static str, String)>, Counter>;
        let bins = Counters::default();
        let checks = Counters::default();
        let computed = Counters::default();
        let recomputed = Counters::default();
        for hits in self.node.hits.all(self.node.unix_ms()) {
            hits.close_samples(self.node.unix_ms());
            let total = hits.total();
            let model = vec![
                ("tenant", hits.tenant.to_string()),
                ("model", hits.model.to_string()),
            ];
            let with = |label, value: &str| [&model[..], &[(label, value.into())]].concat();
            for bin in total.shown_bins() {
                bins.get_or_create(&with("bin", bin.name()))
                    .inc_by(total.tokens(bin));
            }
            for (result, count) in hits.check_results() {
                checks
                    .get_or_create(&with("result", result.into()))
                    .inc_by(count);
            }
            computed
                .get_or_create(&model)
                .inc_by(total.computed.all as u64);
            recomputed
                .get_or_create(&model)
                .inc_by(total.computed.recomputed as u64);
        }
        let mut registry = Registry::with_prefix("kvindex");
        for (name, help, family) in [
            (
                "prompt_tokens",
                "Tokens of this node's requests, by what became of them",
                bins,
            ),
            (
                "prompt_checks",
                "Sampled queries, by whether an engine stored their prompt: ok, missing, and with a report prompt_mismatch or stale_stream",
                checks,
            ),
            (
                "computed_tokens",
                "Tokens that engines computed; every node counts all engines",
                computed,
            ),
            (
                "recomputed_tokens",
                "Computed tokens that another engine had cached",
                recomputed,
            ),
        ] {
            registry.register(name, help, family);
        }
        registry
    }

    /// Returns how many streams hold a hot prefix now; `None` if its hashes were not kept. Costs
    /// one query.
    pub(crate) fn count_holders(self, tenant: &str, prefix: &HotPrefix) -> Option<u64> {
        let query = Query::new(
            &prefix.model,
            Prompt::SequenceHashes(prefix.hashes.as_deref()?),
        )
        .with_tenant(tenant)
        .with_lora(prefix.lora.as_deref())
        .with_block_size(Some(prefix.block_size))
        .with_min_blocks(prefix.blocks)
        .with_top_k(0);
        let matches = self.node.state.index().find(&query).ok()?;
        Some(matches.lengths.iter().count() as u64)
    }
}
