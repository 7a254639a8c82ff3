//! Chooses the engines of a request. A node does that for all replicas; without one, this replica's own scheduler does.

use kvindex_client::{CallError, Reservation, v1};
use kvindex_core::EngineKind;
use kvindex_scheduler::{
    Cached, Candidate, EngineId, Placement, Policy, Reason, Request, Role, Target,
};
use prost::Message;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::Pipeline;
use super::prompt::{Outcome, PreparedPrompt};
use super::request::ClientRequest;
use crate::fleet::{Backend, LocalReservation, RankRef};
use crate::refusal::Refusal;

/// The most fallbacks that a node returns.
const MAX_FALLBACKS: usize = 16;

/// The engines for one request.
#[derive(Debug)]
pub(crate) struct Route {
    /// The engine that computes the prompt.
    pub(crate) prefill: RouteTarget,
    /// The engine that decodes, if it is another one.
    pub(crate) decode: Option<RouteTarget>,
    /// The engine of each next best rank.
    pub(crate) fallbacks: Vec<Arc<Backend>>,
    /// The longest match of any engine, in tokens.
    pub(crate) best_match: u64,
    pub(crate) reason: Reason,
    pub(crate) held: Duration,
    /// Whether more than one engine could serve the request.
    pub(crate) has_alternatives: bool,
}

/// A chosen engine.
#[derive(Debug)]
pub(crate) struct RouteTarget {
    pub(crate) engine: Arc<Backend>,
    /// The value of the rank header; `None` if the engine has one rank, or may choose.
    pub(crate) rank: Option<u32>,
    /// Its match and its backlog at the time of the choice.
    pub(crate) scheduled: v1::ScheduledEngine,
}

/// A request's entries in both schedulers.
#[derive(Debug)]
pub(crate) struct Reservations {
    pub(super) local: LocalReservation,
    /// `None` if the request is no load for a model of the index.
    pub(super) shared: Option<Reservation>,
    /// The request of an unverified caller, which a node learns only if an engine accepts it.
    pub(super) unannounced: Option<v1::Reservation>,
}

impl Reservations {
    pub(crate) fn cancel(self) {
        self.shared.into_iter().for_each(Reservation::cancel);
    }
}

/// What a front asks of a choice.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RouteOptions {
    pub(crate) has_fallbacks: bool,
    /// Whether an earlier choice for this request has failed. It is neither held nor counted again.
    pub(crate) is_retry: bool,
}

impl Route {
    pub(super) fn targets(&self) -> impl Iterator<Item = &RouteTarget> {
        [&self.prefill].into_iter().chain(&self.decode)
    }

    /// Returns the engine that sends the response.
    pub(crate) fn responder(&self) -> &RouteTarget {
        self.decode.as_ref().unwrap_or(&self.prefill)
    }

    fn placement(&self) -> Placement {
        let id = |target: &RouteTarget| {
            EngineId::new(&target.scheduled.worker_id, target.scheduled.dp_rank)
        };
        let cached = Cached::on_device(self.prefill.scheduled.cached_tokens as u32);
        Placement {
            prefill: id(&self.prefill),
            decode: self.decode.as_ref().map(id),
            cached,
        }
    }
}

/// One request with its candidates.
struct Routing<'a> {
    pipeline: &'a Pipeline,
    request: &'a ClientRequest,
    prompt: &'a mut PreparedPrompt,
    ranks: Vec<RankRef<'a>>,
    options: RouteOptions,
}

impl Pipeline {
    /// Chooses and reserves engines, and waits while the request is held. Corrects the prompt's outcome if the index
    /// has not helped. `candidates` returns the engines that can serve the request at that moment. O(ranks).
    pub(crate) async fn route(
        &self,
        request: &ClientRequest,
        prompt: &mut PreparedPrompt,
        candidates: impl Fn() -> Result<Vec<Arc<Backend>>, Refusal>,
        options: RouteOptions,
    ) -> Result<(Route, Reservations), Refusal> {
        let (mut route, reservations) = self
            .route_among(request, prompt, &candidates()?, options)
            .await?;
        // An engine may have left while the request was held.
        let engines = candidates();
        let is_candidate = |engine: &Arc<Backend>| {
            engines
                .iter()
                .flatten()
                .any(|it| it.address == engine.address)
        };
        if route.targets().all(|target| is_candidate(&target.engine)) {
            route.fallbacks.retain(is_candidate);
            return Ok((route, reservations));
        }
        reservations.cancel();
        self.route_among(
            request,
            prompt,
            &engines?,
            RouteOptions {
                is_retry: true,
                ..options
            },
        )
        .await
    }

    async fn route_among(
        &self,
        request: &ClientRequest,
        prompt: &mut PreparedPrompt,
        engines: &[Arc<Backend>],
        options: RouteOptions,
    ) -> Result<(Route, Reservations), Refusal> {
        let ranks = engines.iter().flat_map(Backend::rank_refs).collect();
        let mut routing = Routing {
            pipeline: self,
            request,
            prompt,
            ranks,
            options,
        };
        let local = self.fleet.scheduler.open();
        if let Some(message) = routing.message() {
            match routing.choose_at_node(message).await {
                Ok((route, shared)) => {
                    local.place(routing.local_request(), route.placement());
                    return Ok((
                        route,
                        Reservations {
                            local,
                            shared: Some(shared),
                            unannounced: None,
                        },
                    ));
                }
                Err(reason) => routing.prompt.set_blind(reason),
            }
        }
        let route = routing.choose_locally(&local)?;
        if matches!(route.reason, Reason::BestMatchBusy | Reason::LeastLoaded) {
            // Other replicas do not learn of this detour, so the next turn returns to where they expect it.
            routing.prompt.affinity = None;
        }
        let mut unannounced = routing.record(&route);
        let shared = unannounced
            .take_if(|_| !routing.is_unverified())
            .map(|record| self.client.announce(record));
        Ok((
            route,
            Reservations {
                local,
                shared,
                unannounced,
            },
        ))
    }
}

impl Routing<'_> {
    fn is_unverified(&self) -> bool {
        self.prompt.outcome == Outcome::Blind("new_credential")
    }

    fn has_alternatives(&self) -> bool {
        self.ranks
            .windows(2)
            .any(|pair| !Arc::ptr_eq(pair[0].engine, pair[1].engine))
    }

    fn local_request(&self) -> Request {
        let has_sglang = self
            .ranks
            .iter()
            .any(|rank| rank.engine.model.kind == EngineKind::Sglang);
        Request {
            tokens: self.prompt.tokens as u32,
            is_streamed: self.request.is_streamed(),
            // SGLang's decode engines cannot compute a prompt.
            always_split: self.pipeline.options.always_split || has_sglang,
            fallbacks: if self.options.has_fallbacks {
                MAX_FALLBACKS
            } else {
                0
            },
            policy: self.pipeline.options.policy,
            ..Request::default()
        }
    }

    /// Returns the call for a node; `None` if the request must not cost a node anything, or has no chance there.
    fn message(&self) -> Option<v1::ScheduleRequest> {
        let prompt = &*self.prompt;
        let pipeline = self.pipeline;
        let local = self.local_request();
        let can_decode = self
            .ranks
            .iter()
            .any(|rank| rank.engine.role != Role::Prefill);
        let query = prompt
            .query
            .as_ref()
            .filter(|_| self.request.computes && can_decode && !self.is_unverified())?;
        // A held request keeps its body and its token ids in memory.
        let budgets = [&pipeline.budget, &pipeline.rendering.budget];
        let may_hold = !self.options.is_retry
            && budgets
                .iter()
                .all(|it| it.held_bytes() <= it.max_bytes() / 4);
        let previous = prompt
            .affinity
            .as_ref()
            .and_then(|affinity| affinity.last_rank(&self.ranks));
        Some(v1::ScheduleRequest {
            prompt: Some(query.clone()),
            candidates: self.candidate_sets(),
            total_tokens: if prompt.outcome == Outcome::Matched {
                0
            } else {
                prompt.tokens
            },
            conversation: prompt
                .affinity
                .as_ref()
                .map(|it| it.conversation.to_string())
                .unwrap_or_default(),
            streamed: local.is_streamed,
            max_hold_ms: Some(if may_hold {
                pipeline.options.max_hold.as_millis() as u32
            } else {
                0
            }),
            policy: schedule_policy(local.policy).into(),
            fallbacks: local.fallbacks as u32,
            always_split: local.always_split,
            scope: prompt.caller.map_or(0, |caller| caller.scope),
            previous: previous.map(|(rank, tokens)| v1::PreviousTurn {
                worker_id: rank.name.into(),
                dp_rank: rank.dp_rank,
                tokens,
            }),
            unmatched: prompt
                .outcome
                .reason()
                .filter(|_| !prompt.has_tokens())
                .unwrap_or_default()
                .into(),
            skip_hits: self.options.is_retry,
            ..v1::ScheduleRequest::default()
        })
    }

    fn candidate_sets(&self) -> Vec<v1::CandidateSet> {
        let mut sets = BTreeMap::<_, Vec<_>>::new();
        for RankRef {
            engine,
            name,
            dp_rank,
            ..
        } in &self.ranks
        {
            sets.entry((*dp_rank, engine.role.name(), engine.group.as_deref()))
                .or_default()
                .push((*name).to_owned());
        }
        Vec::from_iter(
            sets.into_iter()
                .map(|((dp_rank, role, group), names)| v1::CandidateSet {
                    names,
                    dp_rank: Some(dp_rank),
                    role: Some(role.into()),
                    pd_group: group.map(str::to_owned),
                }),
        )
    }

    /// An error is the reason for [`Outcome::Blind`].
    async fn choose_at_node(
        &mut self,
        message: v1::ScheduleRequest,
    ) -> Result<(Route, Reservation), &'static str> {
        let lease = self
            .pipeline
            .rendering
            .budget
            .lease(2 * message.encoded_len());
        let call = self
            .pipeline
            .client
            .schedule_with_headers(message, kvindex_net::trace::headers_of(&self.request.span));
        let (response, reservation) = match lease.run(call).await.map_err(|_| "displaced")? {
            Ok(scheduled) => scheduled,
            Err(CallError::Refused {
                code: tonic::Code::NotFound,
                ..
            }) => return Err("not_indexed"),
            Err(error @ CallError::Refused { .. }) if self.pipeline.refused_calls.is_due() => {
                tracing::warn!(%error, "a node refused to schedule the request; choosing locally");
                return Err("index_unavailable");
            }
            Err(error) => {
                tracing::debug!(%error, "no node has scheduled the request; choosing locally");
                return Err("index_unavailable");
            }
        };
        match response.blind() {
            v1::BlindReason::Unspecified => {}
            v1::BlindReason::NotIndexed => self.prompt.set_blind("not_indexed"),
            v1::BlindReason::Suspect => self.prompt.set_blind("suspect"),
        }
        let Some(route) = self.route_of(response) else {
            reservation.cancel();
            return Err("index_unavailable");
        };
        Ok((route, reservation))
    }

    fn choose_locally(&self, local: &LocalReservation) -> Result<Route, Refusal> {
        let candidate = |rank: &RankRef<'_>| Candidate {
            role: rank.engine.role,
            group: rank.engine.group.clone(),
            ..Candidate::new(rank.id())
        };
        let hint = self
            .prompt
            .affinity
            .as_ref()
            .and_then(|affinity| affinity.hint(&self.ranks, self.prompt.tokens));
        let assignment = local.choose(
            Request {
                hint,
                ..self.local_request()
            },
            self.ranks.iter().map(candidate).collect(),
        );
        let assignment = assignment.map_err(|_| {
            Refusal::no_endpoints("none of the engines for this request can decode")
        })?;
        let rank_of = |id| {
            self.ranks
                .iter()
                .find(|rank| rank.id() == id)
                .expect("the scheduler chooses a candidate")
        };
        let target = |Target {
                          engine,
                          cached,
                          backlog_tokens,
                      }| {
            let rank = rank_of(engine);
            let cached_tokens = cached.all.into();
            self.target(
                rank,
                v1::ScheduledEngine {
                    worker_id: rank.name.into(),
                    dp_rank: rank.dp_rank,
                    cached_tokens,
                    backlog_tokens,
                    ..Default::default()
                },
            )
        };
        Ok(Route {
            prefill: target(assignment.prefill),
            decode: assignment.decode.map(target),
            fallbacks: assignment
                .fallbacks
                .iter()
                .map(|id| Arc::clone(rank_of(*id).engine))
                .collect(),
            best_match: assignment.best_match.into(),
            reason: assignment.reason,
            held: Duration::ZERO,
            has_alternatives: self.has_alternatives(),
        })
    }

    /// Returns `None` if a node has chosen an engine that is no candidate.
    fn route_of(&self, response: v1::ScheduleResponse) -> Option<Route> {
        let rank_of = |chosen: &v1::ScheduledEngine| {
            // The node may know the worker at an address before this replica does.
            let has_name = |name| name == chosen.worker_id || name == chosen.address();
            self.ranks
                .iter()
                .find(|rank| rank.dp_rank == chosen.dp_rank && has_name(rank.name))
        };
        let reason = scheduler_reason(response.reason());
        let target = |chosen| Some(self.target(rank_of(&chosen)?, chosen));
        Some(Route {
            prefill: target(response.engine?)?,
            decode: match response.decode {
                Some(decode) => Some(target(decode)?),
                None => None,
            },
            fallbacks: response
                .fallbacks
                .iter()
                .filter_map(|it| Some(Arc::clone(rank_of(it)?.engine)))
                .collect(),
            best_match: response.best_match_tokens,
            reason,
            held: Duration::from_millis(response.held_ms.into()),
            has_alternatives: self.has_alternatives(),
        })
    }

    fn target(&self, rank: &RankRef<'_>, scheduled: v1::ScheduledEngine) -> RouteTarget {
        // Without a prompt, the engine knows better which rank is free.
        RouteTarget {
            engine: Arc::clone(rank.engine),
            rank: rank.header.filter(|_| self.prompt.caller.is_some()),
            scheduled,
        }
    }

    /// Returns what a node must know about a local choice.
    fn record(&self, route: &Route) -> Option<v1::Reservation> {
        let query = self
            .prompt
            .query
            .as_ref()
            .filter(|_| self.request.computes)?;
        let prefill = &route.prefill.scheduled;
        let decode = route.decode.as_ref().map(|decode| &decode.scheduled);
        Some(v1::Reservation {
            model: query.model.clone(),
            worker_id: prefill.worker_id.clone(),
            dp_rank: prefill.dp_rank,
            decode_worker_id: decode
                .map(|decode| decode.worker_id.clone())
                .unwrap_or_default(),
            decode_dp_rank: decode.map_or(0, |decode| decode.dp_rank),
            prompt_tokens: self.prompt.tokens,
            cached_tokens: prefill.cached_tokens,
            unmatched: self.prompt.outcome.reason().unwrap_or_default().into(),
            ..v1::Reservation::default()
        })
    }
}

fn schedule_policy(policy: Policy) -> v1::SchedulePolicy {
    match policy {
        Policy::Cost => v1::SchedulePolicy::Cost,
        Policy::Random => v1::SchedulePolicy::Random,
        Policy::LengthBuckets => v1::SchedulePolicy::LengthBuckets,
    }
}

fn scheduler_reason(reason: v1::ScheduleReason) -> Reason {
    match reason {
        v1::ScheduleReason::BestMatch => Reason::BestMatch,
        v1::ScheduleReason::BestMatchBusy => Reason::BestMatchBusy,
        v1::ScheduleReason::SameConversation => Reason::SameConversation,
        v1::ScheduleReason::Random => Reason::Random,
        v1::ScheduleReason::LengthBucket => Reason::LengthBucket,
        v1::ScheduleReason::LeastLoaded | v1::ScheduleReason::Unspecified => Reason::LeastLoaded,
    }
}
