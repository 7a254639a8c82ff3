//! Converts the messages of `Schedule` and `Report` for the scheduler, and back.

use kvindex_core::limits::{MAX_NAME_BYTES, MAX_PROMPT_TOKENS};
use kvindex_proto::v1;
use kvindex_scheduler::{DEFAULT_QUEUE_TIMEOUT, DeadlineAction, RequestId};
use std::sync::Arc;
use std::time::Duration;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::access::Claimant;
use crate::api::error::ApiError;
use crate::config::ApiLimits;
use crate::schedule::{
    CandidateList, CandidateSource, ClientKey, EngineName, ListId, ModelKey, NamedPlacement,
    PreviousPlacement, Report, RequestTerms, SubmittedPrompt, SubmittedRequest, reserved_plan,
};

/// Maximum number of reports in one call.
pub(crate) const MAX_REPORTS: usize = 1024;
/// Maximum number of steps in a request's routing plan: pulling a cached prefix from another
/// engine, prefill, and decode.
pub(crate) const MAX_PLAN_STEPS: usize = 3;
const MAX_FALLBACKS: u32 = 16;
/// Maximum number of sequences per request. Equals vLLM's default limit on a request's choices.
const MAX_SEQUENCES: u32 = 16_384;
const DEFAULT_LEASE_MS: u32 = 60_000;
const MAX_LEASE_MS: u32 = 600_000;

/// A `Schedule` request that is validated except for its prompt.
pub(crate) struct ValidatedSchedule<'a> {
    message: &'a v1::ScheduleRequest,
    prompt: &'a v1::Prompt,
    id: RequestId,
    policy: v1::SchedulePolicy,
    candidates_id: Option<ListId>,
}

fn at_most(field: &str, value: u32, limit: u32) -> Result<(), ApiError> {
    if value <= limit {
        Ok(())
    } else {
        Err(ApiError::invalid(
            field,
            format!("is {value}, the limit is {limit}"),
        ))
    }
}

fn lease(lease_ms: u32) -> Duration {
    Duration::from_millis(
        if lease_ms == 0 {
            DEFAULT_LEASE_MS
        } else {
            lease_ms
        }
        .into(),
    )
}

fn capped(tokens: u64) -> u32 {
    tokens.min(MAX_PROMPT_TOKENS as u64) as u32
}

fn check_candidates(message: &v1::ScheduleRequest, limits: &ApiLimits) -> Result<(), ApiError> {
    let sets = &message.candidates;
    let names = sets.iter().map(|set| set.names.len()).sum();
    if names > limits.candidates {
        return Err(ApiError::over_limit(
            "candidates",
            "names",
            names,
            limits.candidates,
        ));
    }
    let excluded = message.excluded.len();
    if excluded > limits.candidates {
        return Err(ApiError::over_limit(
            "excluded",
            "positions",
            excluded,
            limits.candidates,
        ));
    }
    let is_valid = |set: &v1::CandidateSet| {
        !set.names.is_empty()
            && set
                .names
                .iter()
                .all(|name| (1..=MAX_NAME_BYTES).contains(&name.len()))
            && set.pd_group().len() <= MAX_NAME_BYTES
    };
    if let Some(position) = sets.iter().position(|set| !is_valid(set)) {
        let rule =
            format!("needs names of 1 to {MAX_NAME_BYTES} bytes; pd_group has the same limit");
        return Err(ApiError::invalid(format!("candidates[{position}]"), rule));
    }
    let has_id = !message.candidates_id.is_empty();
    if has_id && !sets.is_empty() {
        return Err(ApiError::invalid(
            "candidates_id",
            "replaces candidates; give only one of them",
        ));
    }
    if message.keep_candidates && sets.is_empty() {
        return Err(ApiError::invalid("keep_candidates", "needs candidates"));
    }
    if excluded > 0 && sets.is_empty() && !has_id {
        return Err(ApiError::invalid(
            "excluded",
            "needs candidates or candidates_id",
        ));
    }
    Ok(())
}

fn candidates_id(text: &str) -> Result<Option<ListId>, ApiError> {
    if text.is_empty() {
        return Ok(None);
    }
    let rule = "is no id of a node; send candidates with keep_candidates to get one";
    let id = ListId::parse(text).ok_or_else(|| ApiError::invalid("candidates_id", rule))?;
    Ok(Some(id))
}

/// Creates an `EngineName`, or returns `None` if `name` is empty or too long.
fn engine_name(name: &str, dp_rank: u32) -> Option<EngineName> {
    (1..=MAX_NAME_BYTES)
        .contains(&name.len())
        .then(|| EngineName {
            name: name.to_owned(),
            dp_rank,
        })
}

impl<'a> ValidatedSchedule<'a> {
    pub(crate) fn new(
        message: &'a v1::ScheduleRequest,
        prompt: &'a v1::Prompt,
        limits: &ApiLimits,
    ) -> Result<Self, ApiError> {
        v1::DeadlineAction::checked(message.at_deadline)
            .map_err(|rule| ApiError::invalid("at_deadline", rule.to_string()))?;
        at_most("lease_ms", message.lease_ms, MAX_LEASE_MS)?;
        at_most("fallbacks", message.fallbacks, MAX_FALLBACKS)?;
        at_most("sequences", message.sequences, MAX_SEQUENCES)?;
        for (field, name) in [
            ("flow", message.flow.as_str()),
            ("prompt.lora_name", prompt.lora_name()),
        ] {
            if name.len() > MAX_NAME_BYTES {
                let rule = format!("has {} bytes, the limit is {MAX_NAME_BYTES}", name.len());
                return Err(ApiError::invalid(field, rule));
            }
        }
        check_candidates(message, limits)?;
        let id = RequestId(if message.request_id == 0 {
            fastrand::u64(1..)
        } else {
            message.request_id
        });
        Ok(Self {
            message,
            prompt,
            id,
            policy: v1::SchedulePolicy::checked(message.policy)
                .map_err(|rule| ApiError::invalid("policy", rule.to_string()))?,
            candidates_id: candidates_id(&message.candidates_id)?,
        })
    }

    /// Builds the request to submit to the model's scheduler. `sample_id` identifies the prompt's
    /// sample in the hit statistics; 0 if it is not sampled.
    pub(crate) fn submission(
        &self,
        key: &ModelKey,
        claimant: Claimant,
        client: ClientKey,
        prompt: Option<SubmittedPrompt>,
        sample_id: u64,
    ) -> SubmittedRequest {
        let message = self.message;
        let known_tokens = prompt
            .as_ref()
            .map_or(0, |prompt| prompt.keys.prompt_tokens());
        let terms = self.terms(capped(message.total_tokens.max(known_tokens as u64)));
        let reservation = v1::RoutedRequest {
            request_id: self.id.0,
            model: key.model.clone(),
            tenant: key.tenant.clone(),
            prompt_tokens: terms.tokens.into(),
            conversation: terms.conversation.unwrap_or(0),
            lease_ms: message.lease_ms,
            sample_id,
            unmatched: message.unmatched.clone(),
            sequences: message.sequences,
            ..v1::RoutedRequest::default()
        };
        SubmittedRequest {
            id: self.id,
            client,
            claimant,
            terms,
            candidates: self.candidates(),
            excluded: message.excluded.clone(),
            prompt,
            reservation,
            lease: lease(message.lease_ms),
        }
    }

    fn terms(&self, tokens: u32) -> RequestTerms {
        let message = self.message;
        let conversation = (!message.conversation.is_empty())
            .then(|| xxh3_64_with_seed(message.conversation.as_bytes(), message.scope));
        let previous = message.previous.as_ref().and_then(|previous| {
            Some(PreviousPlacement {
                engine: engine_name(&previous.worker_id, previous.dp_rank)?,
                tokens: capped(previous.tokens),
                is_latest: previous.is_latest,
            })
        });
        let max_output_tokens = capped(message.max_output_tokens.into());
        let queue_timeout = message
            .queue_timeout_ms
            .map(|ms| Duration::from_millis(ms.into()));
        RequestTerms {
            tokens,
            sequences: message.sequences.max(1),
            max_output_tokens: (max_output_tokens > 0).then_some(max_output_tokens),
            conversation,
            adapter: self
                .prompt
                .lora_name
                .clone()
                .filter(|name| !name.is_empty()),
            is_adapter_on_demand: message.adapter_on_demand,
            scope: message.scope,
            previous,
            priority: message.priority,
            flow: self.flow(),
            request_priority: message.request_priority,
            request_priority_crosses_flows: message.request_priority_crosses_flows,
            is_sheddable: message.sheddable,
            is_outranked: message.outranked,
            needs_admission: message.admission,
            queue_timeout: queue_timeout.unwrap_or(DEFAULT_QUEUE_TIMEOUT),
            age: Duration::from_millis(message.age_ms.into()),
            at_deadline: match message.at_deadline() {
                v1::DeadlineAction::Unspecified | v1::DeadlineAction::Send => DeadlineAction::Send,
                v1::DeadlineAction::Refuse => DeadlineAction::Refuse,
            },
            is_streamed: message.streamed,
            always_split: message.always_split,
            fallbacks: message.fallbacks as usize,
            policy: self.policy,
            accepts_pulls: message.accepts_pulls,
        }
    }

    fn flow(&self) -> u64 {
        if self.message.flow.is_empty() {
            self.message.scope
        } else {
            xxh3_64(self.message.flow.as_bytes())
        }
    }

    /// Returns the source of the request's candidate engines. O(names in the call).
    fn candidates(&self) -> CandidateSource {
        if let Some(id) = self.candidates_id {
            return CandidateSource::Kept(id);
        }
        if self.message.candidates.is_empty() {
            return CandidateSource::Workers;
        }
        let list = CandidateList::new(&self.message.candidates);
        if self.message.keep_candidates {
            CandidateSource::ToKeep {
                id: list.id(),
                list: Arc::new(list),
            }
        } else {
            CandidateSource::Listed(list)
        }
    }
}

/// Validates a request's plan (the engines chosen for it, as a list of steps) and converts it to
/// the scheduler's `NamedPlacement`. Returns `None` if the request is still waiting for a plan.
fn placement(request: &v1::RoutedRequest) -> Result<Option<NamedPlacement>, ApiError> {
    if request.plan.is_empty() {
        return Ok(None);
    }
    if reserved_plan(&request.plan).is_none() {
        return Err(ApiError::invalid(
            "request.plan",
            "must be one serve step, or a prefill and a decode step; a pull step may come first",
        ));
    }
    Ok(Some(NamedPlacement {
        steps: request.plan.clone(),
        cached_tokens: capped(request.cached_tokens),
    }))
}

/// Validates a caller's report on the progress of one scheduled request, and converts it for the
/// scheduler.
pub(crate) fn report(
    report: &v1::RequestReport,
    request: &v1::RoutedRequest,
) -> Result<Report, ApiError> {
    at_most("request.lease_ms", request.lease_ms, MAX_LEASE_MS)?;
    let time = |field, ms: Option<f64>| {
        let time = ms
            .map(|ms| Duration::try_from_secs_f64(ms / 1e3))
            .transpose();
        time.map_err(|_| ApiError::invalid(field, "must be a finite number, 0 or greater"))
    };
    Ok(Report {
        id: RequestId(request.request_id),
        state: report.state(),
        placement: placement(request)?,
        tokens: capped(request.prompt_tokens),
        sequences: request.sequences.clamp(1, MAX_SEQUENCES),
        output_tokens: u32::try_from(report.output_tokens).unwrap_or(u32::MAX),
        conversation: Some(request.conversation).filter(|key| *key != 0),
        lease: lease(request.lease_ms),
        ttft: time("ttft_ms", report.ttft_ms)?,
        per_token: time("token_ms", report.token_ms)?,
        cached_tokens: report.cached_tokens.map(capped),
    })
}
