//! Chooses the engines for a request. A node schedules for all replicas; if none is available, this
//! replica's local scheduler decides.

use kvindex_client::internal::into_attempt;
use kvindex_client::{CallError, Reservation, ScheduleError, ScheduleOptions, v1};
use kvindex_core::EngineKind;
use kvindex_engines::workers::PeerAddress;
use kvindex_resilience::RetryTargets;
use kvindex_scheduler::{
    Cached, Decision, EngineId, EngineRole, Placement, Plan, Policy, Precedence, Pull, Reason,
    Request, Step, Target,
};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Pipeline;
use super::candidates::EligibleEngines;
use super::prompt::PreparedPrompt;
use super::queueing::WaitTerms;
use super::request::ClientRequest;
use super::waking::wait_until_awake;
use crate::fleet::{Engine, LocalReservation, Rank, ResponseForm};
use crate::records::{BlindReason, Coverage, PickRecord};
use crate::refusal::Refusal;

/// Maximum number of fallbacks that a node returns.
const MAX_FALLBACKS: usize = 16;

/// The engines for one request.
#[derive(Debug)]
pub(crate) struct Route {
    /// The step that each engine performs.
    pub(crate) plan: Plan<RouteTarget>,
    /// The plan for the local scheduler, which does not track pulls (fetches of a cached prefix
    /// from another engine).
    local_plan: Plan<EngineId>,
    /// The engines of the next-best ranks.
    pub(crate) fallbacks: Vec<Arc<Engine>>,
    /// The longest match of any engine, in tokens.
    pub(crate) best_match: u64,
    pub(crate) reason: Reason,
    /// The time that the request has spent in the queue.
    pub(crate) waited: Duration,
    /// Set on retries. The retry budget is charged only if the retry goes ahead.
    pub(crate) retry_targets: Option<RetryTargets>,
}

/// An engine of a plan. The engine from which a prefix is pulled gets no request and may have left
/// the fleet, so its `engine` is [unlisted](Engine::unlisted).
#[derive(Debug)]
pub(crate) struct RouteTarget {
    pub(crate) engine: Arc<Engine>,
    /// The value of the rank header; `None` if the engine has one rank, or may choose the rank
    /// itself.
    pub(crate) rank: Option<u32>,
    /// The engine's match and prefill backlog when it was chosen.
    pub(crate) scheduled: v1::ScheduledEngine,
}

/// A request's reservations in the local scheduler and in the node's.
#[derive(Debug)]
pub(crate) struct Reservations {
    pub(super) local: LocalReservation,
    /// The node's reservation; `None` if the request does not count as load for an indexed model.
    pub(super) shared: Option<Reservation>,
    /// The pending report of a request whose API key no engine has accepted yet. It is sent to a
    /// node only if an engine accepts the request.
    pub(super) unannounced: Option<v1::RoutedRequest>,
}

impl Reservations {
    pub(crate) fn cancel(self) {
        self.shared.into_iter().for_each(Reservation::cancel);
    }
}

/// Options for routing one request.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RouteOptions {
    pub(crate) has_fallbacks: bool,
    /// Whether an earlier attempt failed. A retry is neither queued nor shed.
    pub(crate) is_retry: bool,
    /// Whether the client receives SSE keep-alive comments while the request is queued.
    pub(crate) sends_comments: bool,
}

impl Route {
    /// Returns a record of the routing decision, for the log, the metrics and the explanation
    /// headers.
    pub(crate) fn pick_record(
        &self,
        request: &ClientRequest,
        prompt: &PreparedPrompt,
    ) -> PickRecord {
        let first = self.plan.first();
        PickRecord {
            at: Instant::now(),
            took: request.arrived.elapsed().saturating_sub(self.waited),
            waited: self.waited,
            plan: self.plan.as_ref().map(|target| target.address().to_owned()),
            worker: first.engine.worker.clone(),
            reason: self.reason.name(),
            outcome: prompt.outcome,
            tokens: prompt.tokens,
            matched: first.scheduled.cached_tokens,
            best_match: self.best_match,
            queued: first.scheduled.backlog_tokens,
        }
    }

    /// Returns the expected cache hit at the first engine, in tokens, including pulled tokens.
    pub(super) fn expected_hit(&self) -> u64 {
        self.plan.first().scheduled.cached_tokens + u64::from(self.plan.pulled_tokens())
    }

    fn placement(&self) -> Placement {
        Placement {
            cached: Cached::on_device(self.expected_hit() as u32),
            ..Placement::new(self.local_plan)
        }
    }
}

impl RouteTarget {
    /// Returns the `host:port` at which the engine serves HTTP.
    pub(crate) fn address(&self) -> &str {
        &self.engine.address.authority
    }

    /// Returns the address at which other engines pull KV blocks from this rank, if that is known.
    pub(crate) fn peer_address(&self) -> Option<&PeerAddress> {
        self.engine.peer_address(self.scheduled.dp_rank)
    }
}

/// The state of one routing decision.
struct Routing<'a> {
    pipeline: &'a Pipeline,
    request: &'a ClientRequest,
    prompt: &'a mut PreparedPrompt,
    engines: EligibleEngines,
    options: RouteOptions,
    terms: WaitTerms,
    /// Time already spent waiting for engines that then became ineligible.
    age: Duration,
}

/// Returns the engines that can serve a request at the moment.
type FindEngines<'a> = &'a (dyn Fn() -> Result<EligibleEngines, Refusal> + Sync);

/// The reason why a node returned no usable route.
enum NoRoute {
    Refused(Refusal),
    /// The node chose an engine that is no longer eligible.
    EngineLeft,
    /// The local scheduler must choose instead.
    Blind(BlindReason),
}

impl Pipeline {
    /// Chooses and reserves engines, and waits while the request is queued. Updates
    /// `prompt.outcome` if the index provided no reliable match. `eligible` returns the engines
    /// that can currently serve the request.
    pub(crate) async fn route(
        &self,
        request: &ClientRequest,
        prompt: &mut PreparedPrompt,
        eligible: impl Fn() -> Result<EligibleEngines, Refusal> + Sync,
        options: RouteOptions,
    ) -> Result<(Route, Reservations), Refusal> {
        // The engines may have gone to sleep while the prompt was rendered, or during an earlier
        // attempt.
        wait_until_awake(self, request, request.arrived).await;
        let length = prompt.length;
        let eligible = || eligible()?.for_length(request, length);
        let mut routing = Routing {
            pipeline: self,
            request,
            engines: eligible()?,
            options,
            terms: self.wait_terms(request, prompt, options),
            prompt,
            age: Duration::ZERO,
        };
        let (mut route, reservations) = routing.choose(&eligible).await?;
        route.retry_targets = routing.engines.retry_targets;
        Ok((route, reservations))
    }

    fn wait_terms(
        &self,
        request: &ClientRequest,
        prompt: &PreparedPrompt,
        options: RouteOptions,
    ) -> WaitTerms {
        // Do not queue a prompt that is too long: it is sent only to obtain the engine's own error.
        let is_too_long = prompt.outcome == Coverage::Blind(BlindReason::TooLong);
        if options.is_retry || is_too_long || !request.computes {
            return WaitTerms::IMMEDIATE;
        }
        // Most streams receive no keep-alive comments while queued. Comments require sending status
        // 200 before any engine sees the request, which would hide an error status from the client.
        let is_silent =
            request.response_form() == ResponseForm::Streamed && !options.sends_comments;
        let silent_for = is_silent.then(|| request.arrived.elapsed());
        let mut terms = self.options.queue.wait_terms(request.class, silent_for);

        // Skip the queue when memory is low: queued requests keep their bodies in memory, and a
        // full budget causes load shedding. Never skip it with admission, where shedding does less
        // harm than sending a conversation that does not fit into the KV cache.
        let max_bytes = self.budget.max_bytes();
        let may_skip = !terms.needs_admission && !terms.timeout.is_zero();
        if may_skip && self.budget.accepted_bytes() > max_bytes / 2 {
            terms.timeout = Duration::ZERO;
            self.status.count_skipped_queue();
            if self.skipped_queue.is_due() {
                tracing::warn!(
                    max_bytes,
                    "half of the memory for requests is in use; new requests skip the queue; raise --memory-budget"
                );
            }
        }
        terms
    }
}

impl Routing<'_> {
    async fn choose(
        &mut self,
        eligible: FindEngines<'_>,
    ) -> Result<(Route, Reservations), Refusal> {
        let local = self.pipeline.fleet.scheduler.open();
        let began = Instant::now();
        while let Some(message) = self.message() {
            match self.choose_at_node(message, eligible).await {
                Ok((route, shared)) => {
                    self.prompt
                        .record_match(&route, &self.pipeline.rendering.token_queries);
                    local.place(self.local_request(), route.placement());
                    let reservations = Reservations {
                        local,
                        shared: Some(shared),
                        unannounced: None,
                    };
                    return Ok((route, reservations));
                }
                Err(NoRoute::Refused(refusal)) => return Err(refusal),
                // Requeue the request. An ejected engine looks idle to the node, and would
                // otherwise drain the whole queue.
                Err(NoRoute::EngineLeft) => self.age = began.elapsed(),
                Err(NoRoute::Blind(reason)) => {
                    self.prompt.set_blind(reason);
                    break;
                }
            }
        }
        let route = self.choose_locally(&local)?;
        if matches!(route.reason, Reason::BestMatchBusy | Reason::LeastLoaded) {
            // Do not remember an engine that was chosen by load. Other replicas do not learn of
            // this choice, so the next turn should return to the engine where they expect the
            // conversation.
            self.prompt.affinity = None;
        }
        let mut reservations = Reservations {
            local,
            shared: None,
            unannounced: self.record(&route),
        };
        if !self.is_from_stranger() {
            let record = reservations.unannounced.take();
            reservations.shared =
                record.map(|record| into_attempt(self.pipeline.client.announce(record)));
        }
        Ok((route, reservations))
    }

    /// Returns true if the caller may lack a valid API key. Such requests must not put load on a
    /// node.
    fn is_from_stranger(&self) -> bool {
        let has_accepted_key = |caller| self.pipeline.callers.has_accepted_key(caller);
        self.prompt.outcome == Coverage::Blind(BlindReason::NewCredential)
            && !self.prompt.caller.is_some_and(has_accepted_key)
    }

    fn shed(&self, retry_after: Duration) -> Refusal {
        let api = self.request.api.ok();
        if self.terms.needs_admission && !self.terms.is_sheddable {
            return Refusal::not_admitted(retry_after, api);
        }
        Refusal::saturated(retry_after, api)
    }

    fn precedence(&self) -> Precedence {
        let class = self.request.class;
        Precedence {
            priority: class.priority,
            flow: class.flow,
            request_priority: self.request.demand.priority_at(self.engines.kind()),
            crosses_flows: self.pipeline.options.queue.trusts_body_priority,
            is_sheddable: self.terms.is_sheddable,
            is_outranked: class.is_outranked,
        }
    }

    fn local_request(&self) -> Request {
        // SGLang's decode engines cannot prefill, and engines behind a proxy may be reachable only
        // through it.
        let needs_pair = |engine: &Arc<Engine>| {
            engine.model.kind == EngineKind::Sglang || engine.proxy.is_some()
        };
        let always_split =
            self.pipeline.options.always_split || self.engines.engines().any(needs_pair);
        let fallbacks = if self.options.has_fallbacks {
            MAX_FALLBACKS
        } else {
            0
        };
        Request {
            sequences: self.request.demand.sequences,
            max_output_tokens: self.request.demand.max_output_tokens,
            precedence: self.precedence(),
            is_streamed: self.request.shows_tokens(),
            always_split,
            fallbacks,
            policy: self.pipeline.options.policy,
            ..Request::unmatched(self.prompt.reserved_tokens() as u32)
        }
    }

    /// Builds the `Schedule` request; `None` if the request must not put load on a node, or a node
    /// could not schedule it.
    fn message(&self) -> Option<v1::ScheduleRequest> {
        let can_decode = self.engines.engines().any(|engine| engine.role.responds());
        if !self.request.computes || !can_decode || self.is_from_stranger() {
            return None;
        }
        let prompt = &*self.prompt;
        let query = prompt.query.as_ref()?;
        let local = self.local_request();
        let affinity = prompt.affinity.as_ref();
        let conversation = affinity.map(|affinity| affinity.conversation.to_string());
        let previous = affinity.and_then(|affinity| affinity.last_rank(&self.engines));
        let unmatched = if prompt.has_tokens() {
            None
        } else {
            prompt.outcome.reason()
        };
        Some(v1::ScheduleRequest {
            prompt: Some(query.clone()),
            total_tokens: if prompt.outcome == Coverage::Matched {
                0
            } else {
                prompt.reserved_tokens()
            },
            conversation: conversation.unwrap_or_default(),
            streamed: local.is_streamed,
            queue_timeout_ms: Some(saturating_millis(self.terms.timeout)),
            at_deadline: self.terms.at_deadline.into(),
            age_ms: saturating_millis(self.age),
            policy: schedule_policy(local.policy).into(),
            fallbacks: local.fallbacks as u32,
            always_split: local.always_split,
            scope: prompt.caller.map_or(0, |caller| caller.scope),
            previous: previous.map(|(rank, tokens)| v1::PreviousTurn {
                worker_id: rank.name.clone(),
                dp_rank: rank.dp_rank,
                tokens,
                is_latest: affinity.is_some_and(|affinity| affinity.outranks_node),
            }),
            unmatched: unmatched.unwrap_or_default().into(),
            priority: local.precedence.priority,
            flow: format!("{:016x}", local.precedence.flow.0),
            request_priority: local.precedence.request_priority,
            request_priority_crosses_flows: local.precedence.crosses_flows,
            sheddable: local.precedence.is_sheddable,
            outranked: local.precedence.is_outranked,
            admission: self.terms.needs_admission,
            sequences: local.sequences,
            adapter_on_demand: self.request.has_adapter_on_demand(),
            accepts_pulls: self.request.may_pull
                && !prompt.has_linked_media
                && self.request.pair_caller.can_pull(&self.engines),
            max_output_tokens: local.max_output_tokens.unwrap_or(0),
            ..v1::ScheduleRequest::default()
        })
    }

    /// Waits for a node's decision, and updates `self.engines`, which may change in that time.
    async fn choose_at_node(
        &mut self,
        message: v1::ScheduleRequest,
        eligible: FindEngines<'_>,
    ) -> Result<(Route, Reservation), NoRoute> {
        let pipeline = self.pipeline;
        let engines = self.engines.for_node();
        let engines = engines.ok_or(NoRoute::Blind(BlindReason::NotIndexed))?;
        // The token ids stay in memory in case the call to the node is repeated. The request's
        // lease on the memory budget covers them up to the size of its body, so lease only the
        // excess.
        let further_bytes = self
            .prompt
            .memory_bytes()
            .saturating_sub(self.request.body_bytes);
        let _lease = (further_bytes > 0).then(|| {
            pipeline
                .budget
                .accepted_lease(self.request.class.flow, further_bytes)
        });
        let headers = self.request.record.trace_headers();
        let mut has_changed = false;
        let offered = &mut self.engines;
        let new_engines = || {
            let current = eligible().ok()?;
            if current.ranks.difference(&offered.ranks).is_empty() {
                return None;
            }
            has_changed = true;
            *offered = current;
            offered.for_node()
        };
        let options = ScheduleOptions::default()
            .with_engines(engines)
            .with_headers(headers)
            .with_engine_updates(new_engines);
        let call = pipeline.client.schedule_with(message, options);
        // The reservation covers only this attempt. The request's record reports the final result
        // to a node after the last attempt.
        let scheduled = call
            .await
            .map(|(response, reservation)| (response, into_attempt(reservation)));
        if self.terms.needs_admission && self.terms.at_deadline == v1::DeadlineAction::Send {
            // Wait until this replica sees an engine awake. The engines may sleep while a request
            // waits for admission, and the node sees them wake first.
            wait_until_awake(pipeline, self.request, Instant::now()).await;
        }
        let current = match eligible() {
            Ok(current) => current,
            Err(refusal) => {
                if let Ok((_, reservation)) = scheduled {
                    reservation.cancel();
                }
                return Err(NoRoute::Refused(refusal));
            }
        };
        has_changed |= current.ranks != self.engines.ranks;
        self.engines = current;
        let (response, reservation) = scheduled.map_err(|error| self.no_route(&error))?;
        match response.blind() {
            // These prompts are not looked up, so the state of the index does not matter.
            _ if matches!(
                self.prompt.outcome,
                Coverage::TooShort | Coverage::SkipsCache
            ) => {}
            v1::BlindReason::Unspecified => {}
            v1::BlindReason::NotIndexed => self.prompt.set_blind(BlindReason::NotIndexed),
            v1::BlindReason::Suspect => self.prompt.set_blind(BlindReason::Suspect),
        }
        let Some(route) = self.resolve_route(response) else {
            reservation.cancel();
            if has_changed {
                return Err(NoRoute::EngineLeft);
            }
            return Err(NoRoute::Blind(BlindReason::IndexUnavailable));
        };
        Ok((route, reservation))
    }

    fn no_route(&self, error: &ScheduleError) -> NoRoute {
        match error {
            ScheduleError::Shed { retry_after } => NoRoute::Refused(self.shed(*retry_after)),
            ScheduleError::Call(error) => NoRoute::Blind(self.explain(error)),
            _ => {
                tracing::warn!(%error, "no node has scheduled the request; choosing locally");
                NoRoute::Blind(BlindReason::IndexUnavailable)
            }
        }
    }

    /// Logs a failed call to a node, and converts the error to a `BlindReason`.
    fn explain(&self, error: &CallError) -> BlindReason {
        match error {
            CallError::Refused {
                code: tonic::Code::NotFound,
                ..
            } => return BlindReason::NotIndexed,
            CallError::Refused { .. } if self.pipeline.refused_calls.is_due() => {
                tracing::warn!(%error, "a node refused to schedule the request; choosing locally");
            }
            _ => tracing::debug!(%error, "no node has scheduled the request; choosing locally"),
        }
        BlindReason::IndexUnavailable
    }

    fn choose_locally(&self, local: &LocalReservation) -> Result<Route, Refusal> {
        let affinity = self.prompt.affinity.as_ref();
        let hint = affinity.and_then(|affinity| affinity.hint(&self.engines, self.prompt.tokens));
        let request = Request {
            hint,
            ..self.local_request()
        };
        let Some(decision) = local.choose(request, self.engines.offer()) else {
            return Err(Refusal::nothing_decodes());
        };
        let assignment = match decision {
            Decision::Assigned(assignment) => assignment,
            Decision::Refused { retry_after, .. } => return Err(self.shed(retry_after)),
        };
        let rank_of = |id| {
            let rank = self.engines.rank(id);
            rank.expect("the scheduler chooses an engine of the offer")
        };
        let target = |chosen: Target| {
            let rank = rank_of(chosen.engine);
            let scheduled = v1::ScheduledEngine {
                worker_id: rank.name.clone(),
                dp_rank: rank.dp_rank,
                cached_tokens: chosen.cached.all.into(),
                backlog_tokens: chosen.backlog_tokens,
                ..Default::default()
            };
            self.target(rank, scheduled)
        };
        let fallbacks = assignment
            .fallbacks
            .iter()
            .filter_map(|id| self.engines.rank(*id));
        Ok(Route {
            plan: assignment.plan.map(target),
            local_plan: assignment.plan.map(|chosen| chosen.engine),
            fallbacks: fallbacks.map(|rank| Arc::clone(&rank.engine)).collect(),
            best_match: assignment.best_match.into(),
            reason: assignment.reason,
            waited: self.age,
            retry_targets: None,
        })
    }

    /// Returns the rank that a node chose, if it is eligible.
    fn find_rank(&self, chosen: &v1::ScheduledEngine) -> Option<&Rank> {
        let fleet = &self.engines.fleet;
        // Also search by address: the node may learn which worker is at an address before this
        // replica does.
        let by_address = fleet.ranks_named(chosen.address());
        let mut named = fleet.ranks_named(&chosen.worker_id).chain(by_address);
        named.find(|rank| rank.dp_rank == chosen.dp_rank && self.engines.ranks.contains(rank.id))
    }

    /// Converts a node's response to a route; `None` if the plan is invalid, includes an
    /// ineligible engine, or pairs engines that conflict.
    fn resolve_route(&self, response: v1::ScheduleResponse) -> Option<Route> {
        let reason = scheduler_reason(response.reason());
        let steps = response
            .plan
            .into_iter()
            .map(|step| self.resolve_step(step));
        let plan = Plan::from_steps(steps.collect::<Option<Vec<_>>>()?).ok()?;
        // An engine may have restarted with other weights while the request was queued, and a node
        // of an earlier release pairs any engines of a group.
        if let Some(decode) = plan.decoder() {
            let prefill = &plan.first().engine.pair_profile;
            if prefill.conflict(&decode.engine.pair_profile).is_some() {
                return None;
            }
        }
        let id_of = |target: &RouteTarget| Some(self.find_rank(&target.scheduled)?.id);
        let local_plan = plan.as_ref().without_pull().filter_map(id_of)?;
        let fallbacks = response
            .fallbacks
            .iter()
            .filter_map(|next| self.find_rank(next));
        Some(Route {
            plan,
            local_plan,
            fallbacks: fallbacks.map(|rank| Arc::clone(&rank.engine)).collect(),
            best_match: response.best_match_tokens,
            reason,
            waited: Duration::from_millis(response.waited_ms.into()),
            retry_targets: None,
        })
    }

    fn resolve_step(&self, step: v1::PlanStep) -> Option<Step<RouteTarget>> {
        let kind = step.kind();
        let scheduled = step.engine?;
        let step_at = match kind {
            v1::StepKind::Pull => return self.resolve_pull(scheduled, step.pull?).map(Step::Pull),
            v1::StepKind::Prefill => Step::Prefill,
            v1::StepKind::Decode => Step::Decode,
            v1::StepKind::Serve => Step::Serve,
            v1::StepKind::Unspecified => return None,
        };
        Some(step_at(self.target(self.find_rank(&scheduled)?, scheduled)))
    }

    fn resolve_pull(
        &self,
        scheduled: v1::ScheduledEngine,
        pull: v1::PullSource,
    ) -> Option<Pull<RouteTarget>> {
        let peer = PeerAddress {
            host: pull.host,
            port: pull.port.try_into().ok()?,
        };
        let mut ranks = self.engines.fleet.ranks_named(&scheduled.worker_id);
        let listed = ranks.find(|rank| rank.dp_rank == scheduled.dp_rank);
        // Prefer this replica's address for the source engine to the node's. In an `InferencePool`,
        // it is the address of that engine's sidecar.
        let address = listed.map_or(scheduled.address(), |rank| {
            rank.engine.address.authority.as_str()
        });
        let rank = match listed {
            Some(rank) => rank.header,
            None => (scheduled.dp_rank > 0).then_some(scheduled.dp_rank),
        };
        let engine = Arc::new(Engine::unlisted(address.to_owned(), Some(peer)));
        Some(Pull {
            source: RouteTarget {
                engine,
                rank,
                scheduled,
            },
            tokens: pull.tokens.try_into().ok()?,
        })
    }

    fn target(&self, rank: &Rank, scheduled: v1::ScheduledEngine) -> RouteTarget {
        // Omit the rank for a request without a prompt, because the engine knows better which of
        // its ranks is free. Always set a prefill engine's rank, because the decode engine needs
        // it.
        let needs_rank = self.prompt.caller.is_some() || rank.engine.role == EngineRole::Prefill;
        RouteTarget {
            engine: Arc::clone(&rank.engine),
            rank: if needs_rank { rank.header } else { None },
            scheduled,
        }
    }

    /// Builds the report that notifies a node of a local routing decision.
    fn record(&self, route: &Route) -> Option<v1::RoutedRequest> {
        if !self.request.computes {
            return None;
        }
        let query = self.prompt.query.as_ref()?;
        Some(v1::RoutedRequest {
            model: query.model.clone(),
            plan: route
                .plan
                .steps()
                .map(|step| reserved_step(&step))
                .collect(),
            prompt_tokens: self.prompt.reserved_tokens(),
            cached_tokens: route.plan.first().scheduled.cached_tokens,
            unmatched: self.prompt.outcome.reason().unwrap_or_default().into(),
            sequences: self.request.demand.sequences,
            ..v1::RoutedRequest::default()
        })
    }
}

fn saturating_millis(time: Duration) -> u32 {
    time.as_millis().try_into().unwrap_or(u32::MAX)
}

fn reserved_step(step: &Step<&RouteTarget>) -> v1::ReservedStep {
    let kind = match step {
        Step::Pull(_) => v1::StepKind::Pull,
        Step::Prefill(_) => v1::StepKind::Prefill,
        Step::Decode(_) => v1::StepKind::Decode,
        Step::Serve(_) => v1::StepKind::Serve,
    };
    let scheduled = &step.engine().scheduled;
    v1::ReservedStep::new(kind, &scheduled.worker_id, scheduled.dp_rank)
}

fn schedule_policy(policy: Policy) -> v1::SchedulePolicy {
    match policy {
        Policy::Cost => v1::SchedulePolicy::Cost,
        Policy::Random => v1::SchedulePolicy::Random,
        Policy::RoundRobin => v1::SchedulePolicy::RoundRobin,
        Policy::LengthBuckets => v1::SchedulePolicy::LengthBuckets,
    }
}

fn scheduler_reason(reason: v1::ScheduleReason) -> Reason {
    match reason {
        v1::ScheduleReason::BestMatch => Reason::BestMatch,
        v1::ScheduleReason::BestMatchBusy => Reason::BestMatchBusy,
        v1::ScheduleReason::SameConversation => Reason::SameConversation,
        v1::ScheduleReason::Pull => Reason::Pull,
        v1::ScheduleReason::Random => Reason::Random,
        v1::ScheduleReason::RoundRobin => Reason::RoundRobin,
        v1::ScheduleReason::LengthBucket => Reason::LengthBucket,
        v1::ScheduleReason::LeastLoaded | v1::ScheduleReason::Unspecified => Reason::LeastLoaded,
    }
}
