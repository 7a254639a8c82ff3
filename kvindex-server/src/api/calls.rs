//! Implementation of the calls, shared by gRPC, HTTP/JSON and the dialects (other projects' APIs):
//! convert the request, query the node, convert the answer. A turn is a permit of the node's
//! concurrency limit. A pool is an external KV-cache store that engines share.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::sync::Arc;

use futures_util::future::join_all;
use kvindex_core::WorkerId;
use kvindex_core::internal::PreparedQuery;
use kvindex_proto::internal::Encoded;
use kvindex_proto::v1;
use tokio::task::JoinError;
use tokio::time::Instant;

use super::Api;
use super::arrived::Arrived;
use super::cluster::FreshnessDetail;
use super::convert::{self, MatchAnswer, ValidatedQuery};
use super::cost::{Cost, SLOW_BYTE_WORK, expect_encoding};
use super::error::{ApiError, ApiErrorKind};
use crate::access::{Caller, Right};
use crate::node::{
    ChangeAnswer, FindOptions, IfDifferent, ListedWorker, PublishError, Registered, TrustedMatch,
    WorkerChange, WorkerOrigin, check_pushed_stream, query_for_rollup, unix_ms,
};
use crate::pool::PoolLookup;
use kvindex_engines::workers::WorkerDefinition;
use kvindex_net::{Endpoint, Host};

/// Batch size, in queries, above which a call moves off the runtime's threads even before its cost
/// is known.
const LONG_BATCH: usize = 32;

/// Number of hot prefixes returned by default.
const DEFAULT_HOT_PREFIXES: usize = 20;

/// Maximum number of hot prefixes returned, which is also the number tracked per model.
const MAX_HOT_PREFIXES: usize = 256;

/// A query that is validated and charged to the rate limits.
struct ChargedQuery<'a> {
    request: &'a v1::MatchRequest,
    validated: ValidatedQuery<'a>,
    cost: Cost,
}

impl Api {
    /// Answers one query.
    pub(super) async fn find(
        &self,
        caller: &Caller,
        request: &v1::MatchRequest,
        arrived: Arrived,
    ) -> Result<v1::MatchResponse, ApiError> {
        Ok(self.answer(caller, request, arrived).await?.message())
    }

    /// Returns the matches of a query, and samples its engine hashes for prefix recovery. The
    /// caller can thereby add invented blocks to its tenant's index, so only SGLang's dialect,
    /// whose router has nothing but hashes, may use this. Such blocks get no position, so they
    /// never lengthen a match by tokens.
    ///
    /// The query's block size is replaced by the engines', if that is known.
    pub(crate) async fn find_and_sample_hashes(
        &self,
        caller: &Caller,
        mut request: v1::MatchRequest,
        arrived: Arrived,
    ) -> Result<Vec<TrustedMatch>, ApiError> {
        let block_size = {
            let validated = ValidatedQuery::from_match(&request, &self.limits, caller)?;
            self.node
                .infer_block_size(&validated.resolve_model(&self.node).query())
        };
        if let Some((prompt, block_size)) = request.prompt.as_mut().zip(block_size) {
            prompt.block_size = block_size;
        }
        let request = &request;
        let found = self.answer(caller, request, arrived).await?.found.workers;
        let longest = found.first().map_or(0, |best| best.matched.matched_tokens);
        let validated =
            ValidatedQuery::from_match(request, &self.limits, caller)?.resolve_model(&self.node);
        self.node.offer_engine_hashes(&validated.query(), longest);
        Ok(found)
    }

    /// Answers one query with an encoded message.
    pub(super) async fn find_encoded(
        &self,
        caller: &Caller,
        request: &v1::MatchRequest,
        arrived: Arrived,
    ) -> Result<Encoded, ApiError> {
        let answer = self.answer(caller, request, arrived).await;
        if answer.as_ref().is_err_and(ApiError::is_invalid) && !request.skip_hits {
            self.record_invalid_query(caller, "match");
        }
        Ok(answer?.encode(&self.descriptions))
    }

    /// Answers one query. Each API encodes the result in its own format.
    pub(crate) async fn answer(
        &self,
        caller: &Caller,
        request: &v1::MatchRequest,
        arrived: Arrived,
    ) -> Result<MatchAnswer, ApiError> {
        let decode_us = arrived.micros();
        self.wait_fresh(caller, request.consistency).await?;
        let query = self.charge_query(caller, request)?;
        let turn = self.query_turn(caller, query.cost.work, arrived).await?;
        let (answer, lookup) = self.find_now(caller, &query, decode_us)?;
        expect_encoding(caller).await;
        drop(turn);
        match lookup {
            None => Ok(answer),
            // Box the pool lookup, so that it does not enlarge the future of every query.
            Some(lookup) => Ok(Box::pin(with_pool(answer, lookup, arrived)).await),
        }
    }

    /// Answers a batch of queries. The concurrency limit treats the batch as one query.
    pub(super) async fn find_batch(
        &self,
        caller: &Caller,
        request: &v1::MatchBatchRequest,
        arrived: Arrived,
    ) -> Result<v1::MatchBatchResponse, ApiError> {
        let decode_us = arrived.micros();
        let found = request.requests.len();
        let limit = self.limits.batch;
        if found > limit {
            return Err(ApiError::over_limit("requests", "queries", found, limit));
        }
        caller.require(Right::Read)?;
        self.charge(caller, found)?;
        self.wait_fresh_batch(caller, request).await?;
        if found > LONG_BATCH {
            caller.budget().continue_long().await;
        }
        let charge = |request| -> Result<_, ApiError> {
            let query = self.charge_query(caller, request)?;
            super::cluster::parse_consistency(request.consistency)?;
            Ok(query)
        };
        let queries: Vec<_> = request.requests.iter().map(charge).collect();
        let work = queries.iter().flatten().map(|query| query.cost.work).sum();
        let turn = self.query_turn(caller, work, arrived).await?;
        let mut answers = Vec::with_capacity(found);
        for query in queries {
            answers.push(match query {
                // If the answers exceed the caller's share of the node's memory for answers, the
                // whole batch fails.
                Ok(query) => Ok(self.find_now(caller, &query, decode_us)?),
                Err(error) => Err(error),
            });
        }
        expect_encoding(caller).await;
        drop(turn);
        let result = async |answered: Result<(MatchAnswer, Option<PoolLookup>), ApiError>| {
            let answer = match answered {
                Ok((answer, None)) => answer,
                Ok((answer, Some(lookup))) => Box::pin(with_pool(answer, lookup, arrived)).await,
                Err(error) => {
                    if error.is_invalid() {
                        self.record_invalid_query(caller, "match_batch");
                    }
                    return v1::MatchResult {
                        response: None,
                        error: Some(error.to_message()),
                    };
                }
            };
            v1::MatchResult {
                response: Some(answer.message()),
                error: None,
            }
        };
        Ok(v1::MatchBatchResponse {
            results: join_all(answers.into_iter().map(result)).await,
        })
    }

    fn charge_query<'a>(
        &self,
        caller: &'a Caller,
        request: &'a v1::MatchRequest,
    ) -> Result<ChargedQuery<'a>, ApiError> {
        let validated =
            ValidatedQuery::from_match(request, &self.limits, caller)?.resolve_model(&self.node);
        let in_index = {
            let mut query = validated.query();
            if validated.group_rollup {
                query = query_for_rollup(query);
            }
            self.node.cost(&query, PreparedQuery::new)?
        };
        let mut cost = Cost::for_query(request.prompt.as_ref(), &request.candidates, in_index);
        if request.pool {
            cost.add_pool_lookup(request.prompt.as_ref());
        }
        self.charge_cost(caller, validated.tenant, cost)?;
        if request.report_applied {
            caller.require_global(Right::Read, "report_applied")?;
        }
        Ok(ChargedQuery {
            request,
            validated,
            cost,
        })
    }

    /// Queries the index, and prepares the pool lookup if the request asks for one. The caller must
    /// hold a turn.
    fn find_now(
        &self,
        caller: &Caller,
        ChargedQuery {
            request,
            validated,
            cost,
        }: &ChargedQuery<'_>,
        decode_us: u64,
    ) -> Result<(MatchAnswer, Option<PoolLookup>), ApiError> {
        let detail = if request.report_applied {
            FreshnessDetail::WithApplied
        } else {
            FreshnessDetail::Summary
        };
        // Read the freshness (this node's replication lag) before querying the index, so that the
        // answer is at least as fresh as reported.
        let freshness = self.freshness(caller, detail);
        let options = FindOptions {
            group_rollup: validated.group_rollup,
            counted: super::hits::query_context(request),
            with_prefix_hash: request.with_prefix_hash,
        };
        let mut found = self.with_memory(caller, *cost, || {
            self.node.find(&validated.query(), options)
        })??;
        self.reserve_rows(caller, found.rows().map(|row| &*row.worker))?;
        self.reserve_lengths(caller, &found.lengths)?;
        let sample_id = found.sample.map_or(0, |sample| self.sample_id(sample));
        found
            .lengths
            .iter_mut()
            .for_each(|length| length.sample_id = sample_id);
        let lookup = if request.pool {
            self.pools.prepare(&validated.query())
        } else {
            None
        };
        Ok((
            MatchAnswer {
                found,
                pool: None,
                freshness,
                decode_us,
                sample_id,
            },
            lookup,
        ))
    }

    pub(super) async fn explain(
        &self,
        caller: &Caller,
        request: &v1::ExplainRequest,
        arrived: Arrived,
    ) -> Result<v1::ExplainResponse, ApiError> {
        let decode_us = arrived.micros();
        self.wait_fresh(caller, request.consistency).await?;
        // Move off the runtime's threads, because explaining is slow: it searches the index's
        // journal of recent removals and all namespaces.
        caller.budget().continue_long().await;
        let validated =
            ValidatedQuery::from_explain(request, &self.limits, caller)?.resolve_model(&self.node);
        let in_index = self
            .node
            .cost(&validated.query(), PreparedQuery::for_explain)?;
        let mut cost = Cost::for_query(request.prompt.as_ref(), &request.candidates, in_index);
        cost.add_pool_lookup(request.prompt.as_ref());
        self.charge_cost(caller, validated.tenant, cost)?;
        let turn = self.query_turn(caller, cost.work, arrived).await?;
        let freshness = self.freshness(caller, FreshnessDetail::Summary);
        let explained =
            self.with_memory(caller, cost, || self.node.explain(&validated.query()))??;
        self.reserve_rows(
            caller,
            explained
                .workers
                .iter()
                .map(|row| &*row.explanation.matched.worker),
        )?;
        let mut rows = explained.workers.iter();
        let hybrid_model =
            rows.any(|row| self.node.is_hybrid_worker(&row.explanation.matched.worker));
        let lookup = self.pools.prepare(&validated.query());
        drop(turn);
        let mut pool = None;
        if let Some(lookup) = lookup {
            let workers = explained
                .workers
                .iter()
                .map(|row| &row.explanation.matched)
                .collect();
            pool = Some(Box::pin(lookup.run(workers, arrived.remote_wait_limit())).await);
        }
        Ok(convert::explain_response(
            explained,
            hybrid_model,
            pool.as_ref(),
            decode_us,
            freshness,
        ))
    }

    pub(crate) async fn list_workers(
        &self,
        caller: &Caller,
        request: &v1::ListWorkersRequest,
    ) -> Result<v1::ListWorkersResponse, ApiError> {
        caller.require(Right::Read)?;
        let tenant = request
            .tenant
            .as_deref()
            .map(|tenant| caller.tenant(Right::Read, tenant))
            .transpose()?;
        caller.budget().continue_long().await;
        let is_listed = |its_tenant: &str, its_model: &str| {
            request
                .model
                .as_ref()
                .is_none_or(|model| model == its_model)
                && tenant.is_none_or(|tenant| tenant == its_tenant)
                && caller.can_access(its_tenant)
        };
        // Read the worker list's version before the list itself, so that the list is at least as
        // new as the version reported with it.
        let list_version = self.list_version();
        // Read the workers that await registration before the registered ones, so that a worker
        // that registers concurrently is not missing from both lists.
        let mut awaited = self.node.awaited_workers();
        awaited.retain(|worker| is_listed(&worker.spec.tenant, &worker.spec.model));
        let awaited = awaited.into_iter().map(|worker| v1::AwaitedWorker {
            worker_id: worker.spec.id.to_string(),
            reason: worker.reason,
            model: worker.spec.model,
        });
        // Read the times before the names, so that no list looks newer than it is.
        let mut listed_at = HashMap::new();
        if request.with_engine_states {
            listed_at = self.node.reports().listing_times();
        }
        let with_age = |listed: ListedWorker| {
            let age = listed_at
                .get(&listed.definition.spec.id)
                .map(Instant::elapsed);
            let mut worker = convert::worker(listed);
            if let Some(served) = &mut worker.served {
                served.age_ms = age.map(|age| age.as_millis() as u64 + 1);
            }
            worker
        };
        let workers = self.node.list_workers().into_iter();
        let workers = workers.filter(|listed| {
            is_listed(
                &listed.definition.spec.tenant,
                &listed.definition.spec.model,
            )
        });
        let pools = self
            .pools
            .states()
            .filter(|(pool, _)| is_listed(&pool.tenant, &pool.model));
        let namespaces = self.node.base_namespaces().into_iter();
        let namespaces =
            namespaces.filter(|namespace| is_listed(&namespace.tenant, &namespace.model));
        let mut scrapes = Vec::new();
        if request.with_engine_states {
            let all = self.node.scrapes();
            scrapes = all.list(|page| is_listed(&page.tenant, &page.model));
        }
        Ok(v1::ListWorkersResponse {
            engine_states: scrapes.iter().map(convert::engine_state).collect(),
            hashings: namespaces
                .map(|namespace| convert::block_hashing(&namespace))
                .collect(),
            workers: workers.map(with_age).collect(),
            pools: pools
                .map(|(config, state)| convert::pool(config, &state))
                .collect(),
            list_version: Some(list_version),
            awaited_workers: awaited.collect(),
            max_index_bytes: self.node.index_cap() as u64,
            open_queries: self.access.has_open_queries(),
        })
    }

    pub(super) async fn hot_prefixes(
        &self,
        caller: &Caller,
        request: &v1::HotPrefixesRequest,
    ) -> Result<v1::HotPrefixesResponse, ApiError> {
        caller.require(Right::Read)?;
        let named = request
            .tenant
            .as_deref()
            .map(|tenant| caller.tenant(Right::Read, tenant))
            .transpose()?;
        let limit = match request.limit {
            None | Some(0) => DEFAULT_HOT_PREFIXES,
            Some(limit) if limit as usize <= MAX_HOT_PREFIXES => limit as usize,
            Some(limit) => {
                return Err(ApiError::over_limit(
                    "limit",
                    "prefixes",
                    limit as usize,
                    MAX_HOT_PREFIXES,
                ));
            }
        };
        caller.budget().continue_long().await;
        let is_listed =
            |tenant: &str| named.is_none_or(|named| named == tenant) && caller.can_access(tenant);
        let tenants = self.node.hits().hot_prefixes(is_listed);
        let mut response = convert::hot_response(&tenants, request, limit, |tenant, prefix| {
            self.node.hits().count_holders(tenant, prefix)
        });
        if request.with_duplication {
            let model = request.model.as_deref();
            let counts = self.node.cache_duplication(&|namespace| {
                is_listed(&namespace.tenant) && model.is_none_or(|model| *model == *namespace.model)
            });
            response.duplication = Some(v1::CacheDuplication {
                cached_tokens: counts.cached_tokens,
                distinct_tokens: counts.distinct_tokens,
            });
        }
        Ok(response)
    }

    /// Registers a worker.
    pub(crate) async fn register(
        &self,
        caller: &Caller,
        mut request: v1::RegisterRequest,
    ) -> Result<v1::RegisterResponse, ApiError> {
        self.cluster.check_not_frozen()?;
        let if_different = IfDifferent::from(request.replace);
        request.tenant = caller.tenant(Right::Admin, &request.tenant)?.to_owned();
        request.by_tenant |= !caller.has_all_tenants();
        let mut definition = convert::raw_worker(request).check(self.gap_policy)?;
        let worker_id = definition.spec.id.to_string();
        caller.check_worker_id(&worker_id, &definition.spec.tenant)?;
        if !definition.from_engine.is_empty() {
            // Check permissions first, so that the node never contacts a host that the caller may
            // not register.
            self.check_registration(caller, &definition)?;
            let registered = self
                .node
                .registered_worker(&definition.spec.id)
                .map(|known| known.definition);
            // Ask the engine for the missing fields. Do not report a failure as `Unavailable`,
            // which would make clients avoid this node.
            definition = Box::pin(self.engines.complete(&definition, registered.as_ref()))
                .await
                .map_err(|error| {
                    ApiError::for_field(ApiErrorKind::Precondition, error.field, error.message)
                })?;
            definition = self
                .node
                .endpoint_users()
                .without_shared_streams(definition);
        }
        let guard = caller.lock_registration(&definition.spec.tenant).await;
        self.check_registration(caller, &definition)?;
        self.check_bound_endpoints(&definition)?;
        if self.node.would_restore_other_label(&definition) {
            let rule = "differs from this worker's label in the node's configuration, on the router's command line or on \
                its pod, which a restart would bring back; change the label there";
            return Err(ApiError::for_field(
                ApiErrorKind::Precondition,
                "weights",
                rule,
            ));
        }
        let without_events = definition.lacks_events();
        let pair_problem = self.node.pair_problem(&definition);
        let cluster = Arc::clone(&self.cluster);
        // Register in a separate task, because the tenant's registration lock must be held until
        // the worker counts toward `max_workers`, even if the caller disconnects.
        #[allow(clippy::disallowed_methods, reason = "the caller sees a failure")]
        let registered = tokio::spawn(async move {
            let _guard = guard;
            cluster
                .register(definition, WorkerOrigin::Registered, if_different)
                .await
        });
        let registered = registered.await.map_err(|error| unfinished(&error))??;
        let outcome = match registered {
            Registered::Created => v1::RegisterOutcome::Created,
            Registered::Unchanged => v1::RegisterOutcome::Unchanged,
            Registered::Replaced => v1::RegisterOutcome::Replaced,
        };
        Ok(v1::RegisterResponse {
            outcome: outcome.into(),
            worker_id,
            without_events,
            problems: pair_problem.iter().map(convert::engine_problem).collect(),
        })
    }

    /// Checks that the caller may register this worker and that its tenant has fewer than
    /// `max_workers`.
    fn check_registration(
        &self,
        caller: &Caller,
        definition: &WorkerDefinition,
    ) -> Result<(), ApiError> {
        let spec = &definition.spec;
        let known = self.node.worker_tenant(&spec.id);
        if known
            .as_ref()
            .is_some_and(|tenant| !caller.can_access(tenant))
        {
            // The id belongs to a worker of a tenant that the caller may not access. This is only
            // possible if an operator registered that worker under an id reserved for the caller's
            // tenant.
            return Err(ApiError::for_field(
                ApiErrorKind::Exists,
                "worker_id",
                "is in use",
            ));
        }
        let endpoints = definition.streams.iter().flat_map(|s| {
            [
                Some(&s.endpoint),
                s.replay_endpoint.as_ref(),
                s.snapshot_endpoint.as_ref(),
            ]
        });
        for endpoint in endpoints.flatten().filter(|_| !caller.has_all_tenants()) {
            match Endpoint::remote_host(endpoint) {
                Some(host) => caller.check_engine_host(&spec.tenant, &host)?,
                // The endpoint is a local port or path, so require admin rights on all tenants.
                // Binding it would reveal whether it is in use, or take it from another worker.
                None => {
                    caller.require_global(Right::Admin, "an endpoint on the node's own machine")?;
                }
            }
        }
        if let Some(address) = definition.address() {
            caller.check_engine_host(&spec.tenant, &address.host)?;
        }
        // Check `peer_host` too, because other engines connect to it to transfer KV blocks.
        if let Some(stated) = &definition.transfer.stated
            && let Some(Ok(host)) = stated.peer_host.as_deref().map(Host::parse)
        {
            caller.check_engine_host(&spec.tenant, &host)?;
        }
        let Some(limit) = caller.max_workers(&spec.tenant).filter(|_| known.is_none()) else {
            return Ok(());
        };
        let found = self.node.tenant_worker_count(&spec.tenant);
        if found >= limit {
            let message = format!(
                "tenant {:?} has {found} workers, the limit is {limit} (max_workers)",
                spec.tenant
            );
            return Err(ApiError::for_field(
                ApiErrorKind::Exhausted,
                "worker_id",
                message,
            ));
        }
        Ok(())
    }

    /// Checks that this node can bind each new endpoint on which it must listen for the worker's
    /// engine.
    fn check_bound_endpoints(&self, definition: &WorkerDefinition) -> Result<(), ApiError> {
        let known = self.node.registered_worker(&definition.spec.id);
        let held = known.iter().flat_map(|known| &known.definition.streams);
        let held: Vec<u16> = held
            .filter_map(|it| Some(Endpoint::bound_address(&it.endpoint)?.port()))
            .collect();
        for endpoint in definition.streams.iter().map(|stream| &stream.endpoint) {
            let address =
                Endpoint::bound_address(endpoint).filter(|address| !held.contains(&address.port()));
            let Some(Err(error)) = address.map(kvindex_net::listen) else {
                continue;
            };
            let cause = match error.kind() {
                ErrorKind::AddrInUse => {
                    "the address is in use, by another stream's endpoint or another program on this machine"
                        .into()
                }
                ErrorKind::AddrNotAvailable => "this machine has no such address".into(),
                _ => error.to_string(),
            };
            return Err(ApiError::invalid(
                "endpoint",
                format!("cannot bind {endpoint:?}: {cause}"),
            ));
        }
        Ok(())
    }

    pub(crate) async fn unregister(
        &self,
        caller: &Caller,
        request: v1::UnregisterRequest,
    ) -> Result<v1::UnregisterResponse, ApiError> {
        caller.require(Right::Admin)?;
        let worker = WorkerId::new(request.worker_id)
            .map_err(|error| ApiError::invalid("worker_id", error.to_string()))?;
        if !self.is_visible_worker(caller, &worker).await? {
            // Respond as for an unknown worker, so that the caller cannot detect another tenant's
            // workers.
            return Ok(v1::UnregisterResponse { removed: false });
        }
        Ok(v1::UnregisterResponse {
            removed: self.cluster.unregister(worker).await?,
        })
    }

    pub(super) async fn clear(
        &self,
        caller: &Caller,
        request: v1::ClearRequest,
    ) -> Result<v1::ClearResponse, ApiError> {
        caller.require(Right::Admin)?;
        let worker = WorkerId::new(request.worker_id)
            .map_err(|error| ApiError::invalid("worker_id", error.to_string()))?;
        if !self.is_visible_worker(caller, &worker).await? {
            return Err(PublishError::UnknownWorker(worker).into());
        }
        let change = WorkerChange::Clear {
            worker: worker.clone(),
            at_ms: unix_ms(),
        };
        let answer = self.cluster.change(change).await?;
        let ChangeAnswer::Cleared(blocks) = answer else {
            return Err(PublishError::UnknownWorker(worker).into());
        };
        tracing::info!(%worker, blocks, "worker cleared on request");
        Ok(v1::ClearResponse { blocks })
    }

    pub(super) async fn drain(
        &self,
        caller: &Caller,
        request: v1::DrainRequest,
    ) -> Result<v1::DrainResponse, ApiError> {
        caller.require(Right::Admin)?;
        let worker = WorkerId::new(request.worker_id)
            .map_err(|error| ApiError::invalid("worker_id", error.to_string()))?;
        if !self.is_visible_worker(caller, &worker).await? {
            return Err(PublishError::UnknownWorker(worker).into());
        }
        let id = worker.clone();
        let drained = !request.undrain;
        let answer = self
            .cluster
            .change(WorkerChange::Drain {
                worker: id,
                drained,
            })
            .await?;
        let ChangeAnswer::Drained(changed) = answer else {
            return Err(PublishError::UnknownWorker(worker).into());
        };
        if changed {
            tracing::info!(%worker, "worker {} on request", if drained { "drained" } else { "undrained" });
        }
        Ok(v1::DrainResponse { changed })
    }

    /// Returns whether the worker is registered and visible to the caller; always true for a caller
    /// with access to all tenants. Takes the same time for another tenant's worker as for an
    /// unknown one.
    async fn is_visible_worker(
        &self,
        caller: &Caller,
        worker: &WorkerId,
    ) -> Result<bool, ApiError> {
        let is_visible = || {
            self.node
                .worker_tenant(worker)
                .is_some_and(|tenant| caller.can_access(&tenant))
        };
        if caller.has_all_tenants() || is_visible() {
            return Ok(true);
        }
        // The worker may have just been registered through another node.
        self.catch_up_on(worker).await?;
        Ok(is_visible())
    }

    pub(super) async fn publish(
        &self,
        caller: &Caller,
        request: v1::PublishRequest,
    ) -> Result<v1::PublishResponse, ApiError> {
        caller.require(Right::Publish)?;
        caller
            .budget()
            .expect_work(events_bytes(&request) * SLOW_BYTE_WORK)
            .await;
        let publication = convert::publication(request)?;
        let worker = &publication.stream.worker;
        if !self.is_visible_worker(caller, worker).await? {
            return Err(PublishError::UnknownWorker(worker.clone()).into());
        }
        if !self.node.is_registered(worker) {
            // The worker may have just been registered through another node.
            self.catch_up_on(worker).await?;
        }
        check_pushed_stream(&self.node, &publication.stream).map_err(|error| {
            ApiError::for_field(ApiErrorKind::Exhausted, "dp_rank", error.to_string())
        })?;
        let published = self.cluster.publish(publication.hash(&self.node)?).await?;
        Ok(v1::PublishResponse {
            applied_seq: published.applied.0,
            duplicate: published.duplicate,
        })
    }
}

/// Adds the result of the pool lookup to an answer. Waiting for the pool's metadata server (its
/// master) needs no turn.
async fn with_pool(answer: MatchAnswer, lookup: PoolLookup, arrived: Arrived) -> MatchAnswer {
    let workers = answer.found.rows().collect();
    let pool = lookup.run(workers, arrived.remote_wait_limit()).await;
    MatchAnswer {
        pool: Some(Box::new(pool)),
        ..answer
    }
}

/// Returns the size of a publish request's input to decode and hash, in bytes.
fn events_bytes(request: &v1::PublishRequest) -> usize {
    let tokens = |event: &v1::PublishEvent| event.token_ids_le.len() + event.token_ids.len() * 4;
    let rest = |event: &v1::PublishEvent| (event.block_hashes.len() + event.extra_keys.len()) * 8;
    request.payload.len()
        + request
            .events
            .iter()
            .map(|event| tokens(event) + rest(event))
            .sum::<usize>()
}

fn unfinished(error: &JoinError) -> ApiError {
    ApiError::new(
        ApiErrorKind::Internal,
        format!("the call did not finish: {error}"),
    )
}
