//! This node's evidence for the self-check, whose rules are in `crates/hits/src/self_check/`.

use kvindex_core::internal::{EngineRole, StreamRef};
use kvindex_core::query::NoMatch;
use kvindex_core::state::StreamStamp;
use kvindex_core::{DpRank, Query, StreamId, WorkerId};
use kvindex_engines::workers::WorkerDefinition;
use kvindex_ingest::TrustState;
use kvindex_traffic::{MAX_MINUTES, TimeStep, TokenSums, Window};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::{EngineProblem, Node, TrafficKey, scrape_targets};
use kvindex_hits::{
    BlockEvidence, CheckSums, EngineEvidence, EventProgress, FailureSum, ModelHits, QueryFailure,
    StreamCounts,
};

/// The message of the problem of an engine that works, but has never announced a block.
pub const NEVER_ANNOUNCED: &str =
    "the engine has computed full blocks, but has never announced one";

/// The queries that one node has received lately.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct RecentQueries {
    pub(crate) models: Vec<ModelQueries>,
    /// The queries that cannot match.
    pub(crate) failed: Vec<(QueryFailure, FailureSum)>,
}

/// One node's answered queries for one model.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ModelQueries {
    pub(crate) key: TrafficKey,
    /// The number of `Match` queries in each step.
    pub(crate) matches: Vec<(TimeStep, u64)>,
    pub(crate) checks: Vec<(TimeStep, CheckSums)>,
    /// The time of the last `Schedule` call; 0 if there was none.
    pub(crate) last_scheduled_ms: u64,
}

impl Node {
    pub(crate) fn recent_queries(&self, window: Window) -> RecentQueries {
        let now_ms = self.unix_ms();
        let summarize = |hits: Arc<ModelHits>| {
            hits.expire_checks(now_ms, |stream| self.settled_state(stream));
            let key = TrafficKey::for_model(&hits.tenant, &hits.model);
            ModelQueries {
                matches: self.traffic().queries(&key, window),
                checks: hits.check_sums(window),
                last_scheduled_ms: hits.last_scheduled_ms(),
                key,
            }
        };
        RecentQueries {
            models: self.hits.all(now_ms).into_iter().map(summarize).collect(),
            failed: self.failed_queries.lock().recent(now_ms),
        }
    }

    /// Returns a stream's trust state; `None` if its worker is gone, or a batch is in flight.
    fn settled_state(&self, stream: StreamRef<'_>) -> Option<TrustState> {
        self.index().worker(stream.worker)?;
        let stamp = self.stream_stamp(&StreamId::new(stream.worker.clone(), stream.dp_rank));
        let health = self.health_lookup().get(stream);
        let is_settled = health.source.status().behind.is_none();
        is_settled.then(|| health.trust(&stamp.unwrap_or_default()).state)
    }

    /// Returns true if a router has queried a model at this node in the last minutes.
    pub(super) fn is_queried(&self, tenant: &str, model: &str) -> bool {
        let window = Window::ending_with(TimeStep::at(SystemTime::now()), MAX_MINUTES);
        let is_scheduled = |hits: Arc<ModelHits>| hits.last_scheduled_ms() >= window.start_ms();
        let key = TrafficKey::for_model(tenant, model);
        !self.traffic().queries(&key, window).is_empty()
            || self.hits.get(tenant, model).is_some_and(is_scheduled)
    }

    /// Counts a router's query that has no match, if that is the router's fault.
    pub(super) fn record_no_match(&self, query: &Query<'_>, reason: &NoMatch) {
        let tenant = query.tenant.to_owned();
        let model = query.model.to_owned();
        self.record_failed_query(match *reason {
            NoMatch::UnknownModel { .. } => QueryFailure::unknown_model(&tenant, &model),
            NoMatch::FilteredOut => QueryFailure::FilteredOut { tenant, model },
            NoMatch::OtherBlockSize { block_size } => QueryFailure::OtherBlockSize {
                tenant,
                model,
                block_size,
            },
            _ => return,
        });
    }

    pub(crate) fn record_failed_query(&self, failure: QueryFailure) {
        self.failed_queries.lock().record(failure, self.unix_ms());
    }

    /// Counts a query that a dialect answers without matches, and without asking the index.
    pub(crate) fn record_skipped_query(&self, tenant: &str, model: &str, tokens: u64) {
        if self.block_sizes(tenant, model).is_empty() {
            return self.record_failed_query(QueryFailure::unknown_model(tenant, model));
        }
        let query = Query::tokens(model, &[]).with_tenant(tenant);
        self.record_no_match(&query, &NoMatch::FilteredOut);
        let tokens = TokenSums {
            prompt: tokens,
            cached: 0,
        };
        self.traffic().add_query(&query, tokens, Duration::ZERO);
    }

    /// Returns the names of a tenant's models, in order.
    pub(crate) fn model_names(&self, tenant: &str) -> Vec<String> {
        self.state.registry().models(tenant).cloned().collect()
    }

    /// Returns the evidence about a model's engines; `None` if the model has no workers.
    pub(crate) fn engine_evidence(&self, tenant: &str, model: &str) -> Option<EngineEvidence> {
        if self.block_sizes(tenant, model).is_empty() {
            return None;
        }
        let hits = self.hits.get(tenant, model)?;
        Some(hits.evidence(self.count_streams(tenant, model), self.unix_ms()))
    }

    /// Counts the streams that may get a model's prompts, by their states. O(streams).
    fn count_streams(&self, tenant: &str, model: &str) -> StreamCounts {
        let unplaced = self.unplaced_streams(tenant, model).into_iter();
        let unplaced: HashSet<_> = unplaced.map(|(stream, _)| stream).collect();
        let mut counts = StreamCounts::default();
        for worker in self.workers_of_model(tenant, model) {
            let definition = &worker.definition;
            let role = EngineRole::from_label(definition.spec.role.as_deref());
            if worker.drained || definition.pod_unready || !role.computes_prompts() {
                continue;
            }
            let streams = self.followed_streams(definition);
            let unseen = definition.unseen_ranks.len();
            let unseen = unseen.max(usize::from(streams.is_empty()));
            counts.all += streams.len() + unseen;
            counts.unreliable += unseen;
            counts.has_hybrid |= self.is_hybrid_worker(&definition.spec);
            for stream in streams {
                let id = StreamId::new(definition.spec.id.clone(), stream.dp_rank);
                if stream.state == TrustState::Partial {
                    counts.partial += 1;
                    counts.unplaced += usize::from(unplaced.contains(&id));
                } else if !stream.is_followed || unplaced.contains(&id) {
                    counts.unreliable += 1;
                }
            }
        }
        counts
    }

    fn followed_streams(&self, worker: &WorkerDefinition) -> Vec<FollowedStream> {
        let id = &worker.spec.id;
        let subscribed = worker
            .streams
            .iter()
            .map(|source| (source.dp_rank, StreamStamp::default()));
        let mut stamps: BTreeMap<_, _> = subscribed.collect();
        let indexed = self
            .index()
            .worker_streams(id)
            .map(|indexed| indexed.streams);
        stamps.extend(
            indexed
                .into_iter()
                .flatten()
                .map(|(rank, stamp, _)| (rank, stamp)),
        );
        let health = self.health_lookup();
        let describe = |(dp_rank, stamp): (DpRank, StreamStamp)| {
            let health = health.get(StreamRef {
                worker: id,
                dp_rank,
            });
            let state = health.trust(&stamp).state;
            FollowedStream {
                dp_rank,
                state,
                is_followed: match state {
                    TrustState::Live | TrustState::Partial => true,
                    TrustState::Pending => health.is_connected(),
                    _ => false,
                },
                applied_at_ms: stamp.applied_at_ms,
            }
        };
        stamps.into_iter().map(describe).collect()
    }

    /// Returns the progress of the streams behind one address, which `workers` share. `None` if a
    /// worker is no longer registered.
    pub(crate) fn event_progress(
        &self,
        workers: &[WorkerId],
        address: &str,
    ) -> Option<EventProgress> {
        let mut progress = EventProgress {
            mark: 0,
            is_followed: true,
        };
        for worker in workers {
            let definition = self.registered_worker(worker)?.definition;
            let streams = self.followed_streams(&definition);
            progress.is_followed &= !streams.is_empty() && definition.unseen_ranks.is_empty();
            for stream in streams {
                let own_address = definition.rank_metrics_address(stream.dp_rank);
                if own_address.is_some_and(|own| own != address) {
                    continue;
                }
                progress.is_followed &= stream.is_followed;
                progress.mark = progress.mark.wrapping_add(stream.applied_at_ms);
            }
        }
        Some(progress)
    }

    /// Returns whether a worker's engine has had blocks to announce. It has had none if its prefix
    /// cache is off.
    pub(crate) fn block_evidence(&self, worker: &WorkerDefinition) -> BlockEvidence {
        let report = self.reports.get(&worker.spec.id);
        if report.and_then(|report| report.description.as_ref()?.caches_prefixes) == Some(false) {
            return BlockEvidence::NoFullBlock;
        }
        let Some(hits) = self.hits.get(&worker.spec.tenant, &worker.spec.model) else {
            return BlockEvidence::Unknown;
        };
        let now_ms = self.unix_ms();
        let addresses =
            scrape_targets(worker).map(|target| hits.block_evidence(&target.address, now_ms));
        addresses.max().unwrap_or(BlockEvidence::Unknown)
    }

    /// Returns a problem if all streams of a worker are connected and silent, although it works.
    pub(super) fn silence_problem(&self, worker: &WorkerDefinition) -> Option<EngineProblem> {
        let streams = self.followed_streams(worker);
        let is_silent =
            |stream: &FollowedStream| stream.is_followed && stream.state == TrustState::Pending;
        if streams.is_empty() || !streams.iter().all(is_silent) {
            return None;
        }
        (self.block_evidence(worker) == BlockEvidence::ComputedBlocks).then(|| {
            EngineProblem::warning(
                NEVER_ANNOUNCED,
                "check that the event endpoint belongs to this engine. If it does, update the engine: older versions \
                 of SGLang publish no events for Mamba and sliding-window models",
            )
        })
    }
}

struct FollowedStream {
    dp_rank: DpRank,
    state: TrustState,
    /// Whether the index would get the stream's next batch.
    is_followed: bool,
    applied_at_ms: u64,
}
