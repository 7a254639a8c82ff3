//! Implementation of the calls, shared by gRPC, HTTP/JSON and the dialects: convert the request, query the node,
//! convert the answer.

use std::sync::Arc;

use futures_util::future::join_all;
use kvindex_core::{Query, WorkerId};
use kvindex_proto::{Encoded, v1};

use super::Api;
use super::arrived::Arrived;
use super::convert::{self, MatchAnswer, ValidatedQuery};
use super::error::{ApiError, ApiErrorKind};
use crate::access::{Caller, QuerySlot, Right, units};
use crate::net::Endpoint;
use crate::node::{
    ChangeAnswer, FindOptions, PublishError, Registered, WorkerChange, WorkerOrigin, in_place, unix_ms,
};
use crate::pool::PoolLookup;
use crate::workers::WorkerDefinition;

/// Request size in bytes above which parsing JSON, applying events, a batch of queries, or looking up engine hashes
/// moves the thread's other tasks to another thread.
pub(super) const LONG_BYTES: usize = 256 << 10;

/// The same threshold for queries whose tokens are hashed. Moving tasks wakes another thread, which can take as long as
/// the hashing: for a prompt of 100,000 tokens, hashed in 60 µs, it was a third of the p99 latency
/// (docs/benchmarks/questions.md).
const LONG_QUERY_BYTES: usize = 1 << 20;

/// Number of hot prefixes returned by default.
const DEFAULT_HOT_PREFIXES: usize = 20;

/// Maximum number of hot prefixes returned. As many are counted per tenant.
const MAX_HOT_PREFIXES: usize = 256;

impl Api {
    /// Answers one query.
    pub(crate) async fn find(
        &self,
        caller: &Caller,
        request: &v1::MatchRequest,
        arrived: Arrived,
    ) -> Result<v1::MatchResponse, ApiError> {
        Ok(self.answer(caller, request, arrived).await?.message())
    }

    /// Answers one query with an encoded message.
    pub(super) async fn find_encoded(
        &self,
        caller: &Caller,
        request: &v1::MatchRequest,
        arrived: Arrived,
    ) -> Result<Encoded, ApiError> {
        Ok(self.answer(caller, request, arrived).await?.encode(&self.descriptions))
    }

    async fn answer(
        &self,
        caller: &Caller,
        request: &v1::MatchRequest,
        arrived: Arrived,
    ) -> Result<MatchAnswer, ApiError> {
        let decode_us = arrived.micros();
        self.wait_fresh(&request.consistency).await?;
        let bytes = query_bytes(request.prompt.as_ref(), &request.candidates);
        let slot = self.query_slot(1, bytes, arrived).await?;
        let (answer, lookup) = self.find_now(caller, request, decode_us)?;
        drop(slot);
        match lookup {
            None => Ok(answer),
            // Boxed, so that its size does not add to the future of every query.
            Some(lookup) => Ok(Box::pin(with_pool(answer, lookup, arrived)).await),
        }
    }

    /// Answers a batch of queries. They share one query slot, because their caller waits for all of them.
    pub(super) async fn find_batch(
        &self,
        caller: &Caller,
        request: &v1::MatchBatchRequest,
        arrived: Arrived,
    ) -> Result<v1::MatchBatchResponse, ApiError> {
        let decode_us = arrived.micros();
        let (found, limit) = (request.requests.len(), self.limits.batch);
        if found > limit {
            return Err(ApiError::over_limit("requests", "queries", found, limit));
        }
        caller.require(Right::Read)?;
        self.charge(caller, found)?;
        self.wait_fresh_batch(request).await?;
        let bytes = request.requests.iter().map(|r| query_bytes(r.prompt.as_ref(), &r.candidates)).sum();
        let slot = self.query_slot(found, bytes, arrived).await?;
        let find = |request: &v1::MatchRequest| {
            super::cluster::parse_consistency(&request.consistency)?;
            self.find_now(caller, request, decode_us)
        };
        let result = |answer: &MatchAnswer| v1::MatchResult { response: Some(answer.message()), error: None };
        let (mut results, mut lookups) = (Vec::with_capacity(found), Vec::new());
        // Queries that are long by themselves move other tasks in `find_now`.
        run_maybe_blocking(bytes > LONG_BYTES, || {
            for (i, request) in request.requests.iter().enumerate() {
                results.push(match find(request) {
                    Ok((answer, None)) => result(&answer),
                    Ok((answer, Some(lookup))) => {
                        lookups.push(async move { (i, with_pool(answer, lookup, arrived).await) });
                        v1::MatchResult::default()
                    }
                    Err(error) => v1::MatchResult { response: None, error: Some(error.to_message()) },
                });
            }
        });
        drop(slot);
        for (i, answer) in join_all(lookups).await {
            results[i] = result(&answer);
        }
        Ok(v1::MatchBatchResponse { results })
    }

    /// Answers a query of a match stream. It is charged here, because the guard charges only a stream's call.
    pub(super) async fn find_streamed(
        &self,
        caller: &Caller,
        request: &v1::MatchStreamRequest,
    ) -> v1::MatchStreamResponse {
        let arrived = Arrived::streamed(request.timeout_ms);
        let answer = async {
            // Charged first, because receiving and decoding the query has already taken time.
            self.charge(caller, 1)?;
            let query = request.request.as_ref();
            let query = query.ok_or_else(|| ApiError::invalid("request", "is required"))?;
            super::cluster::require_local(&query.consistency)?;
            self.find(caller, query, arrived).await
        };
        let id = request.id;
        match answer.await {
            Ok(response) => v1::MatchStreamResponse { id, response: Some(response), error: None },
            Err(error) => v1::MatchStreamResponse { id, response: None, error: Some(error.to_message()) },
        }
    }

    /// Queries the index, and prepares the lookup in the pool if the request has one. The caller must hold a query slot.
    fn find_now(
        &self,
        caller: &Caller,
        request: &v1::MatchRequest,
        decode_us: u64,
    ) -> Result<(MatchAnswer, Option<PoolLookup>), ApiError> {
        let validated = ValidatedQuery::from_match(request, &self.limits, caller)?;
        self.charge_tenant(caller, validated.tenant, 1)?;
        if request.report_applied {
            caller.require_global(Right::Read, "report_applied")?;
        }
        let long = is_long(request.prompt.as_ref(), &request.candidates);
        // Read before the index is queried, so the answer is at least as fresh.
        let freshness = self.freshness(caller, request.report_applied);
        let options = FindOptions { group_rollup: validated.group_rollup, will_report: request.will_report };
        let found = run_maybe_blocking(long, || self.node.find(&validated.query(), options))?;
        let sample_id = found.sample.map_or(0, |sample| self.sample_id(sample));
        let lookup =
            if request.pool { self.prepare_pool(&validated.query(), found.prompt_tokens) } else { None };
        Ok((MatchAnswer { found, pool: None, freshness, decode_us, sample_id }, lookup))
    }

    fn prepare_pool(&self, query: &Query<'_>, tokens: usize) -> Option<PoolLookup> {
        run_maybe_blocking(tokens * 4 > LONG_BYTES, || self.pools.prepare(query))
    }

    pub(super) async fn explain(
        &self,
        caller: &Caller,
        request: &v1::ExplainRequest,
        arrived: Arrived,
    ) -> Result<v1::ExplainResponse, ApiError> {
        let decode_us = arrived.micros();
        self.wait_fresh(&request.consistency).await?;
        let bytes = query_bytes(request.prompt.as_ref(), &request.candidates);
        let slot = self.query_slot(1, bytes, arrived).await?;
        let validated = ValidatedQuery::from_explain(request, &self.limits, caller)?;
        self.charge_tenant(caller, validated.tenant, 1)?;
        let long = is_long(request.prompt.as_ref(), &request.candidates);
        let explained = run_maybe_blocking(long, || self.node.explain(&validated.query()))?;
        let lookup = self.prepare_pool(&validated.query(), explained.prompt_tokens);
        drop(slot);
        let mut pool = None;
        if let Some(lookup) = lookup {
            let workers = explained.workers.iter().map(|(worker, _)| &worker.matched).collect();
            pool = Some(Box::pin(lookup.run(workers, arrived.pool_wait_limit())).await);
        }
        Ok(convert::explain_response(explained, pool.as_ref(), decode_us))
    }

    pub(crate) async fn list_workers(
        &self,
        caller: &Caller,
        request: &v1::ListWorkersRequest,
        arrived: Arrived,
    ) -> Result<v1::ListWorkersResponse, ApiError> {
        caller.require(Right::Read)?;
        let tenant =
            request.tenant.as_deref().map(|tenant| caller.tenant(Right::Read, tenant)).transpose()?;
        let _slot = self.query_slot(1, 0, arrived).await?;
        let is_listed = |its_tenant: &str, its_model: &str| {
            request.model.as_ref().is_none_or(|model| model == its_model)
                && tenant.is_none_or(|tenant| tenant == its_tenant)
                && caller.can_access(its_tenant)
        };
        let workers = self.node.list_workers().into_iter();
        let workers =
            workers.filter(|listed| is_listed(&listed.definition.spec.tenant, &listed.definition.spec.model));
        let pools = self.pools.states().filter(|(pool, _)| is_listed(&pool.tenant, &pool.model));
        Ok(v1::ListWorkersResponse {
            workers: workers.map(convert::worker).collect(),
            pools: pools.map(convert::pool).collect(),
        })
    }

    pub(super) async fn hot_prefixes(
        &self,
        caller: &Caller,
        request: &v1::HotPrefixesRequest,
        arrived: Arrived,
    ) -> Result<v1::HotPrefixesResponse, ApiError> {
        caller.require(Right::Read)?;
        let named = request.tenant.as_deref().map(|tenant| caller.tenant(Right::Read, tenant)).transpose()?;
        let limit = match request.limit {
            None | Some(0) => DEFAULT_HOT_PREFIXES,
            Some(limit) if limit as usize <= MAX_HOT_PREFIXES => limit as usize,
            Some(limit) => {
                return Err(ApiError::over_limit("limit", "prefixes", limit as usize, MAX_HOT_PREFIXES));
            }
        };
        let _slot = self.query_slot(1, 0, arrived).await?;
        let tenants = self
            .node
            .hot_prefixes(|tenant| named.is_none_or(|named| named == tenant) && caller.can_access(tenant));
        Ok(convert::hot_response(&tenants, request, limit))
    }

    /// Waits for a query slot, at most as long as the caller waits for the answer.
    pub(crate) async fn query_slot(
        &self,
        queries: usize,
        bytes: usize,
        arrived: Arrived,
    ) -> Result<QuerySlot<'_>, ApiError> {
        let entered = self.admission.enter(units(queries, bytes), arrived.wait_limit()).await;
        entered.map_err(|refused| self.not_admitted(refused))
    }

    /// Registers a worker. Opening the sockets for its event streams can block, so this runs on a blocking thread.
    pub(crate) async fn register(
        self: &Arc<Self>,
        caller: &Caller,
        mut request: v1::RegisterRequest,
    ) -> Result<v1::RegisterResponse, ApiError> {
        let replace = request.replace;
        request.tenant = caller.tenant(Right::Admin, &request.tenant)?.to_owned();
        caller.check_worker_id(&request.worker_id, &request.tenant)?;
        let definition = convert::raw_worker(request).check(self.gap_policy)?;
        let _guard = caller.lock_registration(&definition.spec.tenant).await;
        self.check_registration(caller, &definition)?;
        let registered = match &self.cluster {
            Some(cluster) => cluster.register(definition, WorkerOrigin::Registered, replace).await?,
            None => {
                let api = Arc::clone(self);
                blocking(move || api.node.register(&definition, WorkerOrigin::Registered, replace)).await??
            }
        };
        let outcome = match registered {
            Registered::Created => "created",
            Registered::Unchanged => "unchanged",
            Registered::Replaced => "replaced",
        };
        Ok(v1::RegisterResponse { outcome: outcome.into() })
    }

    /// Checks that the caller may register this worker and that its tenant has fewer than `max_workers`.
    fn check_registration(&self, caller: &Caller, definition: &WorkerDefinition) -> Result<(), ApiError> {
        let spec = &definition.spec;
        let known = self.node.tenant_of(&spec.id);
        if known.as_ref().is_some_and(|tenant| !caller.can_access(tenant)) {
            // Only possible if an operator registered the worker under an id reserved for another tenant.
            return Err(ApiError::for_field(ApiErrorKind::Exists, "worker_id", "is in use"));
        }
        let endpoints =
            definition.streams.iter().flat_map(|s| [Some(&s.endpoint), s.replay_endpoint.as_ref()]);
        for endpoint in endpoints.flatten().filter(|_| !caller.has_all_tenants()) {
            match Endpoint::host_of(endpoint) {
                Some(host) => caller.check_engine_host(&spec.tenant, &host)?,
                // A port or path of this machine. Binding it would reveal whether it is in use, or take it from another
                // worker.
                None => caller.require_global(Right::Admin, "an endpoint on the node's own machine")?,
            }
        }
        let Some(limit) = caller.max_workers(&spec.tenant).filter(|_| known.is_none()) else { return Ok(()) };
        let found = self.node.tenant_worker_count(&spec.tenant);
        if found >= limit {
            let message =
                format!("tenant {:?} has {found} workers, the limit is {limit} (max_workers)", spec.tenant);
            return Err(ApiError::for_field(ApiErrorKind::Exhausted, "worker_id", message));
        }
        Ok(())
    }

    pub(crate) async fn unregister(
        self: &Arc<Self>,
        caller: &Caller,
        request: v1::UnregisterRequest,
    ) -> Result<v1::UnregisterResponse, ApiError> {
        caller.require(Right::Admin)?;
        let worker = WorkerId::new(request.worker_id)
            .map_err(|error| ApiError::invalid("worker_id", error.to_string()))?;
        if !self.is_visible_worker(caller, &worker).await? {
            // The same answer as for an unknown worker.
            return Ok(v1::UnregisterResponse { removed: false });
        }
        let removed = match &self.cluster {
            Some(cluster) => cluster.unregister(worker).await?,
            None => {
                let api = Arc::clone(self);
                blocking(move || api.node.unregister(&worker)).await?
            }
        };
        Ok(v1::UnregisterResponse { removed })
    }

    pub(super) async fn clear(
        self: &Arc<Self>,
        caller: &Caller,
        request: v1::ClearRequest,
    ) -> Result<v1::ClearResponse, ApiError> {
        caller.require(Right::Admin)?;
        let worker = WorkerId::new(request.worker_id)
            .map_err(|error| ApiError::invalid("worker_id", error.to_string()))?;
        if !self.is_visible_worker(caller, &worker).await? {
            return Err(PublishError::UnknownWorker(worker).into());
        }
        let change = WorkerChange::Clear { worker: worker.clone(), at_ms: unix_ms() };
        let answer = match &self.cluster {
            Some(cluster) => cluster.change(change).await?,
            None => {
                let api = Arc::clone(self);
                blocking(move || api.node.apply_unlogged(change)).await?
            }
        };
        let ChangeAnswer::Cleared(blocks) = answer else {
            return Err(PublishError::UnknownWorker(worker).into());
        };
        tracing::info!(%worker, blocks, "worker cleared on request");
        Ok(v1::ClearResponse { blocks })
    }

    /// Returns whether the worker is registered and visible to the caller. Takes the same time for another tenant's
    /// worker as for an unknown one.
    async fn is_visible_worker(&self, caller: &Caller, worker: &WorkerId) -> Result<bool, ApiError> {
        let is_visible = || self.node.tenant_of(worker).is_some_and(|tenant| caller.can_access(&tenant));
        if caller.has_all_tenants() || is_visible() {
            return Ok(true);
        }
        if let Some(cluster) = &self.cluster {
            // It may just have been registered through another node.
            self.catch_up_on(cluster, worker).await?;
        }
        Ok(is_visible())
    }

    pub(super) async fn publish(
        &self,
        caller: &Caller,
        request: v1::PublishRequest,
    ) -> Result<v1::PublishResponse, ApiError> {
        caller.require(Right::Publish)?;
        let long = events_bytes(&request) > LONG_BYTES;
        let publication = run_maybe_blocking(long, || convert::publication(request))?;
        let worker = &publication.stream.worker;
        if !self.is_visible_worker(caller, worker).await? {
            return Err(PublishError::UnknownWorker(worker.clone()).into());
        }
        let published = match &self.cluster {
            Some(cluster) => {
                if !self.node.is_registered(worker) {
                    // It may just have been registered through another node.
                    self.catch_up_on(cluster, worker).await?;
                }
                let events = run_maybe_blocking(long, || self.node.seal(publication))?;
                cluster.publish(events).await?
            }
            None => run_maybe_blocking(long, || self.node.publish(publication))?,
        };
        Ok(v1::PublishResponse { applied_seq: published.applied.0, duplicate: published.duplicate })
    }
}

/// Adds the pool's part to an answer. Waiting for the master needs no query slot.
async fn with_pool(answer: MatchAnswer, lookup: PoolLookup, arrived: Arrived) -> MatchAnswer {
    let of_groups = answer.found.groups.iter().flat_map(|group| group.prefill.iter().chain(&group.decode));
    let workers = answer.found.workers.iter().chain(of_groups).map(|worker| &worker.matched).collect();
    let pool = lookup.run(workers, arrived.pool_wait_limit()).await;
    MatchAnswer { pool: Some(Box::new(pool)), ..answer }
}

/// Returns the size of a query's input to hash or look up, in bytes.
fn query_bytes(prompt: Option<&v1::Prompt>, candidates: &[String]) -> usize {
    let tokens = |p: &v1::Prompt| p.token_ids_le.len() + p.token_ids.len().saturating_mul(4);
    let hashes = |p: &v1::Prompt| (p.sequence_hashes.len() + p.engine_block_hashes.len()).saturating_mul(8);
    let items = |p: &v1::Prompt| p.items.iter().map(|item| item.identifier.len() + 16).sum::<usize>();
    let prompt = prompt.map_or(0, |prompt| tokens(prompt) + hashes(prompt) + items(prompt));
    // A short name costs about as much as 16 bytes.
    prompt + candidates.iter().map(|name| name.len().max(16)).sum::<usize>()
}

/// Returns whether the query is long enough to move other tasks to another thread.
fn is_long(prompt: Option<&v1::Prompt>, candidates: &[String]) -> bool {
    // Engine hashes are looked up one by one for each worker.
    let is_looked_up = prompt.is_some_and(|prompt| !prompt.engine_block_hashes.is_empty());
    query_bytes(prompt, candidates) > if is_looked_up { LONG_BYTES } else { LONG_QUERY_BYTES }
}

/// Returns the size of a publish request's input to decode and hash, in bytes.
fn events_bytes(request: &v1::PublishRequest) -> usize {
    let tokens = |event: &v1::PublishEvent| event.token_ids_le.len() + event.token_ids.len() * 4;
    let rest = |event: &v1::PublishEvent| (event.block_hashes.len() + event.extra_keys.len()) * 8;
    request.payload.len() + request.events.iter().map(|event| tokens(event) + rest(event)).sum::<usize>()
}

/// Runs a call. If it is long, the runtime first moves this thread's other tasks to another thread, if it can.
pub(super) fn run_maybe_blocking<T>(long: bool, call: impl FnOnce() -> T) -> T {
    if long { in_place(call) } else { call() }
}

/// Runs a call on a blocking thread. It runs to its end even if the caller disconnects.
pub(crate) async fn blocking<T: Send + 'static>(
    call: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    let done = tokio::task::spawn_blocking(call).await;
    done.map_err(|error| ApiError::new(ApiErrorKind::Internal, format!("the call did not finish: {error}")))
}
