//! The calls `Schedule`, `ReportProgress` and `ScheduleStatus`. This node checks the caller and hashes the prompt; the
//! model's node matches it and chooses.

use futures_util::future::join_all;
use kvindex_core::Prompt;
use kvindex_core::internal::PreparedQuery;
use kvindex_proto::v1;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::Api;
use super::arrived::Arrived;
use super::cluster::FreshnessDetail;
use super::convert::{self, MAX_REPORTS, ValidatedQuery, ValidatedSchedule};
use super::cost::Cost;
use super::error::{ApiError, ApiErrorKind};
use super::hits::{capped, check_reason};
use super::observe::CallName;
use super::traffic::finished_request;
use super::waiting::{CallPatience, WaitingCall};
use crate::access::{Caller, Right};
use crate::hits::{CALL_REPEATED, QueryContext, RouteState};
use crate::schedule::{
    CandidateError, ModelKey, ModelScheduler, Report, SchedulerCall, SchedulerReply, Submission,
    SubmittedPrompt,
};

/// Number of best matches whose ends are looked up in a pool.
const POOL_ROWS: usize = 16;
/// Time for telling other nodes about their samples. A frozen one must not delay the caller's next reports.
const STATISTICS_TIMEOUT: Duration = Duration::from_millis(20);
/// Work of one candidate's name besides its bytes, of one exclusion and of one report, in the unit of `cost.rs`.
const CANDIDATE_WORK: usize = 64;
const EXCLUSION_WORK: usize = 8;
const REPORT_WORK: usize = 1 << 10;

/// A checked `Schedule` call.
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
    pub(super) fn model_key(
        &self,
        caller: &Caller,
        tenant: &str,
        name: &str,
    ) -> Result<ModelKey, ApiError> {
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
        message: v1::ScheduleRequest,
        arrived: Arrived,
    ) -> Result<v1::ScheduleResponse, ApiError> {
        let (key, submission) = self.checked_submission(caller, &message, arrived).await?;
        let call = WaitingCall {
            api: self,
            caller,
            key,
            arrived,
            patience: CallPatience::of(&message),
        };
        // The request may wait for minutes, and needs its token ids no longer.
        drop(message);
        let reply = call.run(submission).await;
        self.schedule_response(caller, reply).await
    }

    async fn checked_submission(
        &self,
        caller: &Caller,
        message: &v1::ScheduleRequest,
        arrived: Arrived,
    ) -> Result<(ModelKey, Submission), ApiError> {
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
        let submission = call.submission(arrived).await?;
        Ok((call.key, submission))
    }

    /// Returns the response or the error for a scheduler's reply about one request.
    async fn schedule_response(
        &self,
        caller: &Caller,
        reply: SchedulerReply,
    ) -> Result<v1::ScheduleResponse, ApiError> {
        let mut response = match reply {
            SchedulerReply::Decided(response) | SchedulerReply::Waiting(response) => *response,
            SchedulerReply::BadCandidates(CandidateError::UnknownList) => {
                return Ok(v1::ScheduleResponse {
                    unknown_candidates: true,
                    // Without it, a client would take this node for stale, and avoid it.
                    freshness: Some(self.freshness(caller, FreshnessDetail::Summary)),
                    ..v1::ScheduleResponse::default()
                });
            }
            refusal => return Err(refused(&refusal)),
        };
        self.complete_response(caller, &mut response).await;
        Ok(response)
    }

    /// Removes what the caller may not see, and tells the hit statistics about the choice.
    pub(super) async fn complete_response(
        &self,
        caller: &Caller,
        response: &mut v1::ScheduleResponse,
    ) {
        // The log has the changes of all tenants.
        if let Some(freshness) = &mut response.freshness
            && !caller.has_all_tenants()
        {
            freshness.entries_behind = 0;
        }
        // The end of the request tells another node about its sample.
        if let Some(reservation) = &response.reservation
            && !response.plan.is_empty()
            && reservation.sample_id != 0
            && reservation.sample_id == self.sample_id(reservation.sample_id as u32)
        {
            let route = route_of(reservation);
            // The sample is on this node, so this does not wait. An engine that is no worker has no statistics.
            let _ = Box::pin(self.record_route(caller, route, RouteState::Chosen, None)).await;
        }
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
            let mut report = convert::report(progress, reservation).map_err(within)?;
            if !message.skip_traffic {
                report.finished = finished_request(progress, reservation).map(Box::new);
            }
            by_name
                .entry((&reservation.tenant, &reservation.model))
                .or_default()
                .push(report);
            if let Some(state) = final_route_state(progress, reservation) {
                let route = v1::ReportRouteRequest {
                    cached_tokens: progress.cached_tokens,
                    ..route_of(reservation)
                };
                routes.push((route, state, reservation.request_id));
            }
        }
        let deliveries = by_name
            .into_iter()
            .map(|((tenant, model), reports)| async move {
                let key = self.model_key(caller, tenant, model)?;
                self.deliver_reports(caller, &key, reports).await
            });
        let delivered: Result<(), ApiError> = join_all(Vec::from_iter(deliveries))
            .await
            .into_iter()
            .collect();
        // An error means an engine that is no worker, which has no statistics.
        let counted =
            join_all(Vec::from_iter(routes.into_iter().map(
                |(route, state, id)| self.record_route(caller, route, state, Some(id)),
            )));
        let _ = tokio::time::timeout(STATISTICS_TIMEOUT, counted).await;
        delivered.map(|()| v1::ReportProgressResponse {})
    }

    async fn deliver_reports(
        &self,
        caller: &Caller,
        key: &ModelKey,
        reports: Vec<Report>,
    ) -> Result<(), ApiError> {
        if self.schedulers.of(key).is_none() {
            return Ok(());
        }
        let call = SchedulerCall::Report(caller.claimant(), reports);
        let (reply, _) = self.schedulers.call(key, call, None).await;
        let SchedulerReply::TooManyReports(ignored) = reply else {
            return Ok(());
        };
        self.access.metrics().record_refusal("rate_reports");
        // It has no time to retry, because a client would take that for overload, and keep its other reports back.
        Err(ApiError::for_field(
            ApiErrorKind::Exhausted,
            "requests",
            format!(
                "{ignored} reports exceed the rate limit of {} and were ignored, the others were recorded; report each \
                 state of a scheduled request once, and repeat it once a second",
                caller.claimant()
            ),
        ))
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
                self.schedulers.call(key, SchedulerCall::Status, None)
            })))
            .await;
        let models = replies.into_iter().filter_map(|(reply, node)| {
            let SchedulerReply::Status(status) = reply else {
                return None;
            };
            Some(v1::ModelSchedule {
                node_id: node.map_or_else(|| self.node_id(), |node| node.0),
                ..*status?
            })
        });
        Ok(v1::ScheduleStatusResponse {
            models: models.collect(),
        })
    }
}

impl ScheduleCall<'_> {
    /// Does all work that grows with the prompt or with the names in the call, and charges the caller for it.
    async fn submission(&self, arrived: Arrived) -> Result<Submission, ApiError> {
        let Self {
            api, caller, key, ..
        } = self;
        let model = self.model()?;
        let query = self.query.as_ref().map(ValidatedQuery::query);
        let has_tokens = query
            .as_ref()
            .is_some_and(|query| matches!(query.prompt, Prompt::Tokens { .. }));
        let uses_pool = has_tokens && api.pools.has_pool(&key.tenant, &key.model);
        let rows = if uses_pool { POOL_ROWS } else { 0 };
        let query = query.map(|query| query.with_top_k(rows));

        let in_index = query
            .as_ref()
            .map(|query| api.node.cost(query, PreparedQuery::new));
        let mut cost = Cost::of(
            self.message.prompt.as_ref(),
            &[],
            in_index.transpose()?.unwrap_or_default(),
        );
        if uses_pool {
            cost.add_pool_lookup(self.message.prompt.as_ref());
        }
        cost.work += self.work_of_candidates();
        api.charge_cost(caller, &key.tenant, cost)?;
        let slot = api.query_slot(caller, 1, cost.work, arrived).await?;
        let Some(query) = query else {
            return Ok(self.validated.submission(key, caller.claimant(), None, 0));
        };

        let previous = self.message.previous.as_ref();
        let counted = (!self.message.skip_hits).then_some(QueryContext {
            will_report: true,
            is_scheduled: true,
            total_tokens: capped(self.message.total_tokens),
            repeated_tokens: previous.map_or(0, |previous| previous.tokens),
        });
        let hash = || {
            api.node
                .hash_prompt(&query, || model.fleet().block_size, counted)
        };
        let hashed = api.with_memory(caller, cost, hash)??;
        let prompt = SubmittedPrompt {
            keys: hashed.keys,
            is_indexed: hashed.is_indexed,
            pool: None,
            is_counted: counted.is_some(),
        };
        let sample_id = hashed.sample.map_or(0, |sample| api.sample_id(sample));
        let mut submission =
            self.validated
                .submission(key, caller.claimant(), Some(prompt), sample_id);
        // The first call's sample never counts if the caller gets this reservation instead.
        if self.message.skip_hits {
            submission.reservation.unmatched = CALL_REPEATED.into();
        }
        let lookup = if uses_pool {
            api.pools.prepare(&query)
        } else {
            None
        };
        drop(slot);

        if let (Some(lookup), Some(prompt)) = (lookup, &mut submission.prompt) {
            let answer = lookup.run(hashed.best.iter().collect(), arrived.remote_wait_limit());
            prompt.pool = Box::pin(answer).await.into_reach();
        }
        Ok(submission)
    }

    fn model(&self) -> Result<Arc<ModelScheduler>, ApiError> {
        self.api.schedulers.of(&self.key).ok_or_else(|| {
            ApiError::for_field(
                ApiErrorKind::NotFound,
                "prompt.model",
                format!(
                    "no worker has the model {:?}; see /v1/workers",
                    self.key.model
                ),
            )
        })
    }

    fn work_of_candidates(&self) -> usize {
        let names = self.message.candidates.iter().flat_map(|set| &set.names);
        let of_names: usize = names.map(|name| CANDIDATE_WORK + name.len()).sum();
        of_names + EXCLUSION_WORK * self.message.excluded.len()
    }
}

/// Returns the call's name in metrics. A call that has waited has its own, because its time says nothing about the node.
pub(super) fn call_name(response: &v1::ScheduleResponse) -> CallName {
    let is_waiting = response.plan.is_empty() && response.reservation.is_some();
    CallName(if is_waiting || response.waited_ms > 0 {
        "schedule_waiting"
    } else {
        "schedule"
    })
}

fn refused(reply: &SchedulerReply) -> ApiError {
    match reply {
        SchedulerReply::NoEngine => ApiError::for_field(
            ApiErrorKind::Precondition,
            "candidates",
            "all are excluded, drained or asleep, or have the role prefill; see /v1/workers",
        ),
        SchedulerReply::Settled => ApiError::for_field(
            ApiErrorKind::Exists,
            "request_id",
            "was already reported; draw a new one for each request",
        ),
        SchedulerReply::BadCandidates(CandidateError::NoSuchPosition { position, names }) => {
            ApiError::invalid(
                "excluded",
                format!(
                    "has the position {position}, but the candidates have only {names} names, counted from 0"
                ),
            )
        }
        SchedulerReply::BadCandidates(CandidateError::TooManyOthers { limit }) => {
            ApiError::for_field(
                ApiErrorKind::Exhausted,
                "candidates",
                format!(
                    "this client uses {limit} names that are no workers, which is its limit; register the engines"
                ),
            )
        }
        other => ApiError::new(
            ApiErrorKind::Internal,
            format!("unexpected reply of the scheduler: {other:?}"),
        ),
    }
}

/// Returns how a request has ended, if that changes the hit statistics.
fn final_route_state(progress: &v1::Progress, reservation: &v1::Reservation) -> Option<RouteState> {
    let is_sampled = reservation.sample_id != 0;
    let is_unmatched = !reservation.unmatched.is_empty();
    if !is_sampled && !is_unmatched {
        return None;
    }
    let has_output = progress.first_token_ms.is_some();
    match progress.state() {
        v1::ProgressState::Ended if reservation.unverified => Some(RouteState::Unverified),
        v1::ProgressState::Ended => Some(RouteState::Served),
        v1::ProgressState::Cancelled | v1::ProgressState::Failed if has_output => {
            Some(RouteState::Unverified)
        }
        v1::ProgressState::Cancelled | v1::ProgressState::Failed if is_sampled => {
            Some(RouteState::Withdrawn)
        }
        _ => None,
    }
}

/// Returns what the hit statistics need to know about a reservation.
fn route_of(reservation: &v1::Reservation) -> v1::ReportRouteRequest {
    let step = reservation.prompt_step().cloned().unwrap_or_default();
    v1::ReportRouteRequest {
        sample_id: reservation.sample_id,
        worker_id: step.worker_id,
        dp_rank: step.dp_rank,
        prompt_tokens: Some(reservation.prompt_tokens),
        unmatched: reservation.unmatched.clone(),
        pull_tokens: reservation.pull_step().map_or(0, |pull| pull.pulled_tokens),
        ..v1::ReportRouteRequest::default()
    }
}
