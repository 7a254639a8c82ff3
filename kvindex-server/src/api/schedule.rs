//! Implements the `Schedule`, `PollDecisions` and `ScheduleStatus` calls. This node checks the
//! caller and hashes the prompt; the model's scheduling node matches the prompt and chooses the
//! engines.

use futures_util::future::join_all;
use kvindex_core::Prompt;
use kvindex_core::internal::PreparedQuery;
use kvindex_proto::v1;
use prost::Message;
use std::collections::BTreeSet;
use std::sync::Arc;

use super::Api;
use super::arrived::Arrived;
use super::cluster::FreshnessDetail;
use super::convert::{ValidatedQuery, ValidatedSchedule};
use super::cost::Cost;
use super::error::{ApiError, ApiErrorKind};
use super::hits::capped;
use super::observe::CallName;
use super::reports::{check_reason, route_report};
use crate::access::{Caller, Resource, Right};
use crate::schedule::{
    CandidateError, ClientKey, DecisionPoll, ModelKey, ModelScheduler, SchedulerCall,
    SchedulerReply, SubmittedPrompt, SubmittedRequest,
};
use kvindex_hits::QueryContext;

/// Number of workers, those with the best matches in the index, for which a shared KV-cache pool is
/// asked whether it holds the blocks that follow the worker's match.
const POOL_ROWS: usize = 16;
/// Estimated cost of each candidate engine's name, in addition to its length, and of each excluded
/// candidate. Both are expressed as a number of bytes to hash (see `cost.rs`).
const CANDIDATE_WORK: usize = 64;
const EXCLUSION_WORK: usize = 8;

/// A checked `Schedule` call.
struct ScheduleCall<'a> {
    api: &'a Api,
    caller: &'a Caller,
    message: &'a v1::ScheduleRequest,
    validated: ValidatedSchedule<'a>,
    /// The index query; `None` if the request is `unmatched` because the caller has no token ids.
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
        let model_name = self.node.model_of_alias(tenant, name);
        Ok(ModelKey {
            tenant: tenant.into(),
            model: model_name.as_deref().unwrap_or(name).into(),
        })
    }

    pub(super) async fn schedule(
        &self,
        caller: &Caller,
        message: v1::ScheduleRequest,
        arrived: Arrived,
    ) -> Result<v1::ScheduleResponse, ApiError> {
        let (key, submission) = self.checked_submission(caller, &message, arrived).await?;
        let polls = message.client_id != 0;
        let prompt_bytes = message.prompt.as_ref().map_or(0, Message::encoded_len);
        let other_bytes = message.encoded_len() - prompt_bytes;
        // Free the token ids, which are no longer needed, because the request may wait for minutes.
        drop(message);
        let reply = if polls {
            let call = SchedulerCall::Submit(Box::new(submission));
            let (reply, _) = self
                .schedulers
                .call(&key, call, arrived.remote_wait_limit())
                .await;
            reply
        } else {
            let on_wait = || release_body(caller, other_bytes);
            // Box this future, which waits for the decision, so that it does not enlarge the future
            // of every call. Client libraries do not take this path; they poll for decisions.
            Box::pin(
                self.schedulers
                    .decide(&key, submission, arrived.deadline(), on_wait),
            )
            .await
        };
        self.schedule_response(caller, reply)
    }

    async fn checked_submission(
        &self,
        caller: &Caller,
        message: &v1::ScheduleRequest,
        arrived: Arrived,
    ) -> Result<(ModelKey, SubmittedRequest), ApiError> {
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
                .map(|query| query.resolve_alias(&self.node)),
        };
        self.node
            .hits()
            .record_schedule_call(&call.key.tenant, &call.key.model);
        let submission = call.submission(arrived).await?;
        Ok((call.key, submission))
    }

    /// Returns the response or the error for a scheduler's reply about one request.
    fn schedule_response(
        &self,
        caller: &Caller,
        reply: SchedulerReply,
    ) -> Result<v1::ScheduleResponse, ApiError> {
        let mut response = match reply {
            SchedulerReply::Decided(response) | SchedulerReply::Waiting(response) => *response,
            SchedulerReply::BadCandidates(CandidateError::UnknownList) => {
                return Ok(v1::ScheduleResponse {
                    unknown_candidates: true,
                    // Include the freshness (this node's replication lag), or the client would
                    // consider this node stale and avoid it.
                    freshness: Some(self.freshness(caller, FreshnessDetail::Summary)),
                    ..v1::ScheduleResponse::default()
                });
            }
            refusal => return Err(refused(&refusal)),
        };
        self.complete_response(caller, &mut response);
        Ok(response)
    }

    /// Removes data that the caller may not see, and records the chosen route in the hit
    /// statistics.
    fn complete_response(&self, caller: &Caller, response: &mut v1::ScheduleResponse) {
        // Hide how many entries of the replicated log this node has yet to apply, because the log
        // contains the changes of all tenants.
        if let Some(freshness) = &mut response.freshness
            && !caller.has_all_tenants()
        {
            freshness.entries_behind = 0;
        }
        // Record the route only if this node sampled the request. If another node did, that node
        // learns the route from the request's final report.
        if let Some(request) = &response.reservation
            && request.sample_id != 0
            && request.sample_id == self.sample_id(request.sample_id as u32)
            && let Some(route) = route_report(request, v1::RequestState::Sent)
            && self.may_report(caller, &route.worker)
        {
            self.node.hits().report_route(route);
        }
    }

    /// Returns the decisions for a client's waiting requests. A poll is exempt from the rate limit
    /// if it waits, or returns only new decisions. Any other poll could be repeated in a tight
    /// loop, so it is charged as a query.
    pub(super) async fn poll_decisions(
        &self,
        caller: &Caller,
        message: &v1::PollDecisionsRequest,
    ) -> Result<v1::PollDecisionsResponse, ApiError> {
        let key = self.model_key(caller, &message.tenant, &message.model)?;
        if message.client_id == 0 {
            return Err(ApiError::invalid("client_id", "is required"));
        }
        if message.wait_list_id == 0 {
            return Err(ApiError::invalid("wait_list_id", "is required"));
        }
        let poll = SchedulerCall::Poll(DecisionPoll {
            client: ClientKey::new(caller.name(), message.client_id),
            list_id: message.wait_list_id,
            acknowledged: message.acknowledged,
            left: Vec::new(),
        });
        let (reply, _) = match self.schedulers.get_or_create(&key) {
            Some(_) => self.schedulers.call(&key, poll, None).await,
            None => (SchedulerReply::Lost, None),
        };
        let SchedulerReply::Decisions(mut polled) = reply else {
            self.charge(caller, 1)?;
            if reply != SchedulerReply::Lost {
                let message = "the node that schedules the model does not answer; poll again";
                return Err(ApiError::new(ApiErrorKind::Unavailable, message));
            }
            return Ok(v1::PollDecisionsResponse {
                decisions: Vec::new(),
                lost: true,
            });
        };
        if polled.has_repeats {
            self.charge(caller, 1)?;
        }
        for decision in &mut polled.decisions {
            if let Some(response) = &mut decision.response {
                self.complete_response(caller, response);
            }
        }
        Ok(v1::PollDecisionsResponse {
            decisions: polled.decisions,
            lost: false,
        })
    }

    pub(super) async fn schedule_status(
        &self,
        caller: &Caller,
        message: &v1::ScheduleStatusRequest,
    ) -> Result<v1::ScheduleStatusResponse, ApiError> {
        caller.require(Right::Read)?;
        let tenant = message
            .tenant
            .as_deref()
            .map(|tenant| caller.tenant(Right::Read, tenant))
            .transpose()?;
        caller.budget().continue_long().await;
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
        let replies = join_all(
            keys.iter()
                .map(|key| self.schedulers.call(key, SchedulerCall::Status, None))
                .collect::<Vec<_>>(),
        )
        .await;
        let models = replies.into_iter().filter_map(|(reply, node)| {
            let SchedulerReply::Status(status) = reply else {
                return None;
            };
            Some(v1::ModelSchedule {
                node_id: node.map_or_else(|| self.node_id(), |node| node.0),
                ..*status
            })
        });
        Ok(v1::ScheduleStatusResponse {
            models: models.collect(),
        })
    }
}

impl ScheduleCall<'_> {
    /// Builds the request for the scheduler. Performs all work that scales with the prompt or the
    /// candidate names, and charges the caller for it.
    async fn submission(&self, arrived: Arrived) -> Result<SubmittedRequest, ApiError> {
        let Self {
            api, caller, key, ..
        } = self;
        let model = self.model()?;
        self.check_candidates()?;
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
        let mut cost = Cost::for_query(
            self.message.prompt.as_ref(),
            &[],
            in_index.transpose()?.unwrap_or_default(),
        );
        if uses_pool {
            cost.add_pool_lookup(self.message.prompt.as_ref());
        }
        cost.work += self.work_of_candidates();
        api.charge_cost(caller, &key.tenant, cost)?;
        let turn = api.query_turn(caller, cost.work, arrived).await?;
        let Some(query) = query else {
            return Ok(self.submission_with(None, 0));
        };

        let previous = self.message.previous.as_ref();
        let context = QueryContext {
            will_report: true,
            is_scheduled: true,
            total_tokens: capped(self.message.total_tokens),
            repeated_tokens: previous.map_or(0, |previous| previous.tokens),
        };
        let hash = || {
            api.node
                .hash_prompt(&query, || model.fleet().block_size, Some(context))
        };
        let hashed = api.with_memory(caller, cost, hash)??;
        let prompt = SubmittedPrompt {
            keys: hashed.keys,
            is_indexed: hashed.is_indexed,
            pool: None,
        };
        let sample_id = hashed.sample.map_or(0, |sample| api.sample_id(sample));
        let mut submission = self.submission_with(Some(prompt), sample_id);
        let lookup = if uses_pool {
            api.pools.prepare(&query)
        } else {
            None
        };
        drop(turn);

        if let (Some(lookup), Some(prompt)) = (lookup, &mut submission.prompt) {
            let answer = lookup.run(hashed.best.iter().collect(), arrived.remote_wait_limit());
            prompt.pool = Box::pin(answer).await.into_reach();
        }
        Ok(submission)
    }

    fn submission_with(&self, prompt: Option<SubmittedPrompt>, sample_id: u64) -> SubmittedRequest {
        let client = match self.message.client_id {
            0 => self.api.schedulers.own_client(),
            id => ClientKey::new(self.caller.name(), id),
        };
        self.validated
            .submission(&self.key, self.caller.claimant(), client, prompt, sample_id)
    }

    fn model(&self) -> Result<Arc<ModelScheduler>, ApiError> {
        self.api.schedulers.get_or_create(&self.key).ok_or_else(|| {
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

    fn check_candidates(&self) -> Result<(), ApiError> {
        let sets = &self.message.candidates;
        if sets.is_empty() && self.message.candidates_id.is_empty() && self.api.node.is_cut_off() {
            let message = "this node is cut off from its cluster, so its list of workers may be outdated; call \
                another node, or send candidates";
            return Err(ApiError::new(ApiErrorKind::Unavailable, message));
        }
        Ok(())
    }

    fn work_of_candidates(&self) -> usize {
        let names = self.message.candidates.iter().flat_map(|set| &set.names);
        let name_work: usize = names.map(|name| CANDIDATE_WORK + name.len()).sum();
        name_work + EXCLUSION_WORK * self.message.excluded.len()
    }
}

/// Returns the call's name in metrics. Calls whose request was queued use a separate name, because
/// their duration does not reflect the node's performance.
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

/// Releases all but `kept_bytes` of the request body from the call's budget. The memory itself is
/// already freed.
fn release_body(caller: &Caller, kept_bytes: usize) {
    let budget = caller.budget();
    let freed = budget
        .held(Resource::RequestBytes)
        .saturating_sub(kept_bytes);
    budget.release(Resource::RequestBytes, freed);
}
