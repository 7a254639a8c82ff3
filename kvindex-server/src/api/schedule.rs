//! The calls `Schedule`, `ReportProgress` and `ScheduleStatus`. This node checks the caller and matches the prompt; the
//! model's node chooses.

use futures_util::future::join_all;
use kvindex_core::Prompt;
use kvindex_core::sharded::PreparedQuery;
use kvindex_proto::v1;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Api;
use super::arrived::Arrived;
use super::cluster::FreshnessDetail;
use super::convert::{self, MAX_REPORTS, MatchedFleet, ValidatedQuery, ValidatedSchedule};
use super::cost::Cost;
use super::error::{ApiError, ApiErrorKind};
use super::hits::{capped, check_reason};
use super::observe::CallName;
use crate::access::{Caller, Right};
use crate::cluster::schedule::call_scheduler;
use crate::hits::QueryContext;
use crate::node::EngineMatches;
use crate::schedule::{ModelFleet, ModelKey, SchedulerCall, SchedulerReply, Submission};

/// Number of best matches whose ends are looked up in a pool.
const POOL_ROWS: usize = 16;
/// Time for telling other nodes about their samples. A frozen one must not delay the caller's next reports.
const STATISTICS_TIMEOUT: Duration = Duration::from_millis(20);
/// Work of one candidate and of one report, in the unit of `cost.rs`.
const CANDIDATE_WORK: usize = 64;
const REPORT_WORK: usize = 1 << 10;

/// A `Schedule` call. It has one round, and further ones while its request is held.
struct ScheduleCall<'a> {
    api: &'a Api,
    caller: &'a Caller,
    message: &'a v1::ScheduleRequest,
    validated: ValidatedSchedule<'a>,
    /// `None` if the caller has no tokens.
    query: Option<ValidatedQuery<'a>>,
    key: ModelKey,
}

impl Api {
    fn model_key(&self, caller: &Caller, tenant: &str, name: &str) -> Result<ModelKey, ApiError> {
        let tenant = caller.tenant(Right::Schedule, tenant)?;
        let first_name = self.node.model_of_second_name(tenant, name);
        Ok(ModelKey {
            tenant: tenant.into(),
            model: first_name.as_deref().unwrap_or(name).into(),
        })
    }

    pub(super) async fn schedule(
        &self,
        caller: &Caller,
        message: &v1::ScheduleRequest,
        arrived: Arrived,
    ) -> Result<v1::ScheduleResponse, ApiError> {
        let prompt = message
            .prompt
            .as_ref()
            .ok_or_else(|| ApiError::invalid("prompt", "is required"))?;
        check_reason(&message.unmatched)?;
        let query = message
            .unmatched
            .is_empty()
            .then(|| ValidatedQuery::from_prompt(prompt, &self.limits, caller));
        let call = ScheduleCall {
            api: self,
            caller,
            message,
            key: self.model_key(caller, &prompt.tenant, &prompt.model)?,
            validated: ValidatedSchedule::new(message, prompt, &self.limits)?,
            query: query
                .transpose()?
                .map(|query| query.with_first_name(&self.node)),
        };
        let mut response = call.round(arrived, None).await?;
        while response.engine.is_none() && message.wait_ms.is_none() {
            response = call
                .round(Arrived::without_timeout(), Some(arrived.elapsed()))
                .await?;
        }
        Ok(response)
    }

    pub(super) async fn report_progress(
        &self,
        caller: &Caller,
        message: &v1::ReportProgressRequest,
    ) -> Result<v1::ReportProgressResponse, ApiError> {
        if message.requests.len() > MAX_REPORTS {
            return Err(ApiError::over_limit(
                "requests",
                "reports",
                message.requests.len(),
                MAX_REPORTS,
            ));
        }
        caller
            .budget()
            .expect_work(message.requests.len() * REPORT_WORK)
            .await;
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        let mut routes = Vec::new();
        for (position, progress) in message.requests.iter().enumerate() {
            let within = |error: ApiError| error.within(&format!("requests[{position}]"));
            let reservation = progress
                .reservation
                .as_ref()
                .ok_or_else(|| within(ApiError::invalid("reservation", "is required")))?;
            let report = convert::report(progress, reservation).map_err(within)?;
            by_name
                .entry((&reservation.tenant, &reservation.model))
                .or_default()
                .push(report);
            if progress.state() == v1::ProgressState::Ended
                && (reservation.sample_id != 0 || !reservation.unmatched.is_empty())
            {
                routes.push(v1::ReportRouteRequest {
                    served: true,
                    cached_tokens: progress.cached_tokens,
                    ..route_of(reservation)
                });
            }
        }
        let deliveries = by_name
            .into_iter()
            .map(|((tenant, model), reports)| async move {
                let key = self.model_key(caller, tenant, model)?;
                if self.cluster.schedulers.of(&key).is_some() {
                    call_scheduler(&self.cluster, &key, SchedulerCall::Report(reports), None).await;
                }
                Ok(())
            });
        let delivered: Result<(), ApiError> = join_all(Vec::from_iter(deliveries))
            .await
            .into_iter()
            .collect();
        // An error means an engine that is no worker, which has no statistics.
        let counted = join_all(Vec::from_iter(
            routes
                .into_iter()
                .map(|route| self.report_route(caller, route)),
        ));
        let _ = tokio::time::timeout(STATISTICS_TIMEOUT, counted).await;
        delivered.map(|()| v1::ReportProgressResponse {})
    }

    pub(super) async fn schedule_status(
        &self,
        caller: &Caller,
        message: &v1::ScheduleStatusRequest,
        arrived: Arrived,
    ) -> Result<v1::ScheduleStatusResponse, ApiError> {
        caller.require(Right::Read)?;
        let tenant = message
            .tenant
            .as_deref()
            .map(|tenant| caller.tenant(Right::Read, tenant))
            .transpose()?;
        let slot = self.report_slot(caller, arrived).await?;
        let mut keys = BTreeSet::new();
        self.for_each_worker(caller, |worker| {
            let spec = &worker.spec;
            if tenant.is_none_or(|tenant| tenant == spec.tenant)
                && message.model.as_ref().is_none_or(|it| *it == spec.model)
            {
                keys.insert(ModelKey {
                    tenant: spec.tenant.clone(),
                    model: spec.model.clone(),
                });
            }
        });
        drop(slot);
        let replies =
            join_all(Vec::from_iter(keys.iter().map(|key| {
                call_scheduler(&self.cluster, key, SchedulerCall::Status, None)
            })))
            .await;
        let models = replies.into_iter().filter_map(|(reply, node)| {
            let SchedulerReply::Status(status) = reply else {
                return None;
            };
            Some(v1::ModelSchedule {
                node_id: node.map_or_else(|| self.node_id(), |node| node.0),
                ..status?
            })
        });
        Ok(v1::ScheduleStatusResponse {
            models: models.collect(),
        })
    }
}

impl ScheduleCall<'_> {
    /// Matches the prompt, and submits the request. `held_for` is `None` in the first round.
    async fn round(
        &self,
        arrived: Arrived,
        held_for: Option<Duration>,
    ) -> Result<v1::ScheduleResponse, ApiError> {
        let api = self.api;
        let key = &self.key;
        let validated = &self.validated;
        let unknown = || {
            ApiError::for_field(
                ApiErrorKind::NotFound,
                "prompt.model",
                format!("no worker has the model {:?}; see /v1/workers", key.model),
            )
        };
        let fleet = api.cluster.schedulers.of(key).ok_or_else(unknown)?.fleet();
        let freshness = Some(api.freshness(self.caller, FreshnessDetail::Summary));
        let mut known = self.match_engines(&fleet, arrived, held_for).await?;
        let candidates = validated.candidates(&known);
        let blind = validated
            .blind_reason(&known.matches, &candidates)
            .unwrap_or_default()
            .into();
        let sample_id = known
            .matches
            .sample
            .map_or(0, |sample| api.sample_id(sample));
        let submission = Submission {
            sample_id,
            ..validated.submission(&mut known, candidates, held_for.unwrap_or_default())
        };
        let call = SchedulerCall::Submit(Box::new(submission));
        let response = match call_scheduler(&api.cluster, key, call, arrived.remote_wait_limit())
            .await
            .0
        {
            SchedulerReply::Assigned(assignment, sample_id) => {
                validated.assigned_response(key, &known, &assignment, sample_id)
            }
            SchedulerReply::Held => validated.held_response(key, &known),
            refusal => return Err(refused(&refusal)),
        };
        let response = v1::ScheduleResponse {
            blind,
            freshness,
            ..response
        };
        if response
            .engine
            .iter()
            .chain(&response.decode)
            .any(|engine| engine.worker_id.is_empty())
        {
            return Err(ApiError::new(
                ApiErrorKind::Precondition,
                "the chosen worker has just left; call again with a new request_id",
            ));
        }
        if let Some(reservation) = response
            .reservation
            .as_ref()
            .filter(|it| sample_id != 0 && it.sample_id == sample_id)
        {
            // The sample is on this node, so this does not wait.
            let _ = Box::pin(api.report_route(self.caller, route_of(reservation))).await;
        }
        Ok(response)
    }

    async fn match_engines<'f>(
        &self,
        fleet: &'f ModelFleet,
        arrived: Arrived,
        held_for: Option<Duration>,
    ) -> Result<MatchedFleet<'f>, ApiError> {
        let is_first_round = held_for.is_none();
        let api = self.api;
        let caller = self.caller;
        let message = self.message;
        let query = self
            .query
            .as_ref()
            .map(|validated| validated.query().with_stamp_lengths(true));
        let has_tokens = query
            .as_ref()
            .is_some_and(|query| matches!(query.prompt, Prompt::Tokens { .. }));
        let uses_pool = has_tokens && api.pools.has_pool(&self.key.tenant, &self.key.model);
        let query =
            query.map(|query| query.with_top_k(Some(if uses_pool { POOL_ROWS } else { 0 })));
        let in_index = query
            .as_ref()
            .map(|query| api.node.cost(query, PreparedQuery::new))
            .transpose()?;
        let mut cost = Cost::of(message.prompt.as_ref(), &[], in_index.unwrap_or_default());
        if uses_pool {
            cost.add_pool_lookup(message.prompt.as_ref());
        }
        cost.work += CANDIDATE_WORK * self.validated.name_count.max(fleet.engines.len());
        if is_first_round {
            api.charge_cost(caller, &self.key.tenant, cost)?;
        }
        let slot = api.query_slot(caller, 1, cost.work, arrived).await?;
        let Some(query) = query else {
            return Ok(MatchedFleet {
                fleet,
                matches: EngineMatches::default(),
                pool: None,
            });
        };
        let context = QueryContext {
            will_report: true,
            total_tokens: capped(message.total_tokens),
        };
        let counted = (is_first_round && !message.skip_hits).then_some(context);
        let matches = api.with_memory(caller, cost, || {
            api.node.match_engines(&query, fleet.block_size, counted)
        })??;
        let lookup = if uses_pool {
            api.pools.prepare(&query)
        } else {
            None
        };
        drop(slot);
        let pool = match lookup {
            Some(lookup) => Some(
                Box::pin(lookup.run(matches.best.iter().collect(), arrived.remote_wait_limit()))
                    .await,
            ),
            None => None,
        };
        Ok(MatchedFleet {
            fleet,
            matches,
            pool,
        })
    }
}

/// Returns the call's name in metrics. A held call has its own, because its time says nothing about the node.
pub(super) fn call_name(response: &v1::ScheduleResponse) -> CallName {
    CallName(if response.engine.is_none() || response.held_ms > 0 {
        "schedule_held"
    } else {
        "schedule"
    })
}

fn refused(reply: &SchedulerReply) -> ApiError {
    match reply {
        SchedulerReply::NoEngine => ApiError::for_field(
            ApiErrorKind::Precondition,
            "candidates",
            "all are drained or have the role prefill; see /v1/workers",
        ),
        SchedulerReply::Settled => ApiError::for_field(
            ApiErrorKind::Exists,
            "request_id",
            "was already reported; draw a new one for each request",
        ),
        SchedulerReply::Full(limit) => {
            let message = format!(
                "the model has {limit} open requests or named engines, which is the limit; report the end of each request"
            );
            ApiError::new(ApiErrorKind::Exhausted, message)
        }
        other => ApiError::new(
            ApiErrorKind::Internal,
            format!("unexpected reply of the scheduler: {other:?}"),
        ),
    }
}

/// Returns what the hit statistics need to know about a reservation.
fn route_of(reservation: &v1::Reservation) -> v1::ReportRouteRequest {
    v1::ReportRouteRequest {
        sample_id: reservation.sample_id,
        worker_id: reservation.worker_id.clone(),
        dp_rank: reservation.dp_rank,
        prompt_tokens: Some(reservation.prompt_tokens),
        unmatched: reservation.unmatched.clone(),
        ..v1::ReportRouteRequest::default()
    }
}
