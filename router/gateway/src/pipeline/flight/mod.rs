//! Follows a request from the choice of its engines to the end of its response.
//!
//! While the request is in flight, it counts as load on its engines, and its prompt counts as
//! cached. Its response shows whether the engines work, and determines what is reported to the
//! local scheduler and the node's. Nothing about a prompt is remembered unless an engine accepts
//! it.
//!
//! Every way of ending goes through [`InFlight::end_attempt`], with one [`RequestEnd`].

mod stage;
mod transfers;

use axum::http::StatusCode;
use kvindex_client::internal::into_attempt;
use kvindex_client::{Reservation, v1};
use kvindex_engines::Api;
use kvindex_resilience::{AttemptWork, Blame, Failure, Outcome};
use kvindex_scheduler::{Ending, FlowId, Placement, Plan, Request};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Pipeline;
use super::caller::Caller;
use super::conversations::{Affinity, Destination};
use super::conversations::{RankKnowledge, TurnAttempt};
use super::model_names::RequestedName;
use super::prompt::PreparedPrompt;
use super::rendering::{HistoryMatch, IdCheck, ServedPrompt};
use super::request::ClientRequest;
use super::route::{Reservations, Route, RouteTarget};
use crate::fleet::{
    Attempts, AwaitedParty, Effort, Engine, ResponseForm, ResponseKind, Supervisor, cached_tokens,
};
use crate::records::{RequestEnd, RequestRecord, StatusRules, TokenUsage};
use crate::refusal::Refusal;
use crate::response::{ErrorForm, ResponseEvent, ResponseReader, ResponseUsage};
use stage::Stage;
pub(crate) use transfers::PairHalf;
use transfers::PullProgress;

/// Interval between reports of a stream's token count to the local scheduler, whose lock all
/// requests share.
const OUTPUT_INTERVAL: Duration = Duration::from_secs(1);

/// A request at its engines. Dropping it releases their load.
#[derive(Debug)]
pub(crate) struct InFlight {
    pipeline: Arc<Pipeline>,
    record: RequestRecord,
    attempts: Arc<Attempts>,
    /// The engines that work on the request. The last one sends the response.
    stages: Vec<Stage>,
    caller: Option<Caller>,
    /// Hash of the request's API key.
    key: FlowId,
    status_rules: StatusRules,
    /// The request's API. `None` for other routes, which a healthy engine may lack.
    api: Option<Api>,
    /// The number of sequences that a stream must finish; `None` unless this process sees a stream
    /// of a known API.
    streamed_sequences: Option<u32>,
    /// The requested adapter, or a model name that no engine lists. Kept until the response status
    /// shows whether the engine serves it.
    requested_name: Option<RequestedName>,
    /// State to remember if an engine accepts the request. `None` once an engine has accepted or
    /// refused it.
    unconfirmed: Option<Unconfirmed>,
    /// The reservations in the local and the node's scheduler. `None` once the attempt has ended.
    reservations: Option<Reservations>,
    /// Whether the prompt is known to run on the reserved data-parallel rank. The hit statistics
    /// compare the expected and the reported cache hit only for such requests.
    is_rank_known: bool,
    response: ResponseReader,
    /// The token counts reported by the engine; `None` before its first token.
    usage: Option<ResponseUsage>,
    has_last_event: bool,
    /// Whether the request's [`RequestEnd`] is recorded.
    has_ended: bool,
    /// Number of stream events so far, each of which carries about one token.
    events: u64,
    /// When `events` was last reported to the local scheduler.
    events_recorded: Instant,
    has_output: bool,
    pull: PullProgress,
    /// The work of the engine that computes the prompt.
    prompt: AttemptWork,
    effort: Effort,
    /// The engine whose `cached_tokens` report this prompt's cache hit; `None` if no response
    /// provides a usable count.
    usage_source: Option<Arc<Engine>>,
    /// The usage from the prefill engine's response, once received. A decode engine may count all
    /// transferred tokens as cached.
    prefill_usage: Option<ResponseUsage>,
    /// Whether the response's id, which later requests may refer to, has yet to be seen.
    awaits_id: bool,
    turn: Option<TurnAttempt>,
    /// Receives the engine's token counts. `None` if they cannot be compared with the query.
    id_check: Option<Arc<IdCheck>>,
    /// The match of the conversation's earlier turns; `None` if another engine than the chosen one
    /// may compute the prompt.
    history: Option<HistoryMatch>,
}

/// Routing state that is remembered only if an engine accepts the request.
#[derive(Debug)]
struct Unconfirmed {
    affinity: Option<Affinity>,
    /// Where the prompt is computed.
    prefill: Destination,
}

impl ClientRequest {
    /// Registers the request with the circuit breakers. `route` is that of its first attempt.
    pub(crate) fn open_attempts(
        &self,
        supervisor: &Arc<Supervisor>,
        route: &Route,
    ) -> Arc<Attempts> {
        Attempts::new(supervisor, &route.plan.responder().engine, self.class.flow)
    }
}

impl InFlight {
    /// Records that a request is sent along `route`.
    pub(crate) fn begin(
        pipeline: &Arc<Pipeline>,
        request: &ClientRequest,
        matched: &PreparedPrompt,
        route: &Route,
        mut reservations: Reservations,
        attempts: Arc<Attempts>,
    ) -> Self {
        let plan = &route.plan;
        let first = plan.first();
        let is_direct = request.pair_caller.is_direct(plan);
        // The response shows the cache hit only for a direct call with one sequence. A sidecar or
        // proxy hides the prefill engine's response. With several prompts or choices, vLLM reports
        // the hit of only one, which may have reused the blocks of another.
        let reports_hit = is_direct && request.demand.sequences == 1;
        // Tokens to be pulled from another engine do not count as cached, because the engine
        // computes them if the pull fails.
        let cached_tokens = first.scheduled.cached_tokens.min(matched.tokens);
        let uncached_tokens = matched.tokens - cached_tokens;
        let effort = if request.computes {
            Effort::Computation
        } else {
            Effort::Lookup
        };
        let is_evidence = request.computes && is_direct;
        let prompt = AttemptWork {
            form: request.observed_form,
            uncached_tokens,
            cached_tokens,
            blame: if is_evidence {
                Blame::Own
            } else {
                Blame::Shared
            },
        };
        // The decode engine waits for the prompt, and does not compute it.
        let loaded = AttemptWork {
            uncached_tokens: 0,
            cached_tokens: matched.tokens,
            ..prompt
        };
        let stage = |(target, work): (&RouteTarget, AttemptWork)| Stage {
            // vLLM's pooling routes, for example, ignore the header that selects a rank.
            may_ignore_rank: request.api.is_err(),
            ..Stage::new(&target.engine, target.rank, work, effort, &attempts)
        };
        let mut stages: Vec<_> = plan.engines().zip([prompt, loaded]).map(stage).collect();
        let called = if is_direct { 1 } else { stages.len() };
        for stage in &mut stages[..called] {
            stage.begin(&attempts);
        }
        let mut pull = PullProgress::NotOpen;
        if plan.pull().is_some() {
            pull = PullProgress::Open;
            // Do not blame the engine for a lack of output while it pulls KV blocks: the engine
            // that it pulls from (the source) may be the one that hangs.
            stages[0].load.set_blame_for_silence(Blame::Shared);
        }
        // Use the status to verify the model name only if a 404 can have no other cause, such as an
        // unknown stored response or a route that the engine lacks.
        let status_verifies_name =
            request.api.is_ok() && request.computes && !request.names_stored_response();
        reservations
            .shared
            .iter_mut()
            .for_each(|shared| shared.set_arrival(request.arrived));
        let record = request.record.clone();
        record.set_pick(route.pick_record(request, matched));
        record.set_model(first.engine.model.indexed.clone());
        if request
            .requested_name
            .as_ref()
            .is_some_and(RequestedName::is_unlisted)
        {
            record.mark_unlisted_model();
        }
        record.add_attempt(plan.responder().address());
        record.set_worker(&plan.responder().engine.worker);
        let is_rank_known = !first.engine.has_ranks() || is_direct && first.rank.is_some();
        // The usage of several sequences may be their sum.
        let id_check = if request.computes && request.demand.sequences == 1 {
            matched.id_check()
        } else {
            None
        };
        let is_known_stream = request.api.is_ok() && request.shows_tokens();
        let history = if is_rank_known {
            matched.history_match(route)
        } else {
            None
        };
        Self {
            pipeline: Arc::clone(pipeline),
            record,
            attempts,
            stages,
            caller: matched.caller,
            key: request.key,
            status_rules: request.status_rules,
            api: request.api.ok(),
            streamed_sequences: is_known_stream.then_some(request.demand.sequences),
            requested_name: if status_verifies_name {
                request.requested_name.clone()
            } else {
                None
            },
            unconfirmed: Some(Unconfirmed {
                affinity: matched.affinity.clone(),
                prefill: (first.address().to_owned(), first.rank),
            }),
            reservations: Some(reservations),
            is_rank_known,
            response: ResponseReader::default(),
            usage: None,
            has_last_event: false,
            has_ended: false,
            events: 0,
            events_recorded: Instant::now(),
            has_output: false,
            pull,
            prompt,
            effort,
            usage_source: reports_hit.then(|| Arc::clone(&first.engine)),
            prefill_usage: None,
            awaits_id: request.api == Ok(Api::Responses),
            turn: TurnAttempt::along(route, matched),
            id_check,
            history,
        }
    }

    pub(crate) fn attempts(&self) -> &Attempts {
        &self.attempts
    }

    /// Records whether the response is waiting for the engine or the client.
    pub(crate) fn wait_for(&self, party: AwaitedParty) {
        self.attempts.signals.wait_for(party);
    }

    /// Records the response status. Returns false if the engine refused the request, in which case
    /// the client must learn nothing about the routing decision.
    pub(crate) fn on_status(&mut self, status: StatusCode) -> bool {
        self.record_key_status(status);
        self.record_name_status(status);
        let is_accepted = status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS;
        if is_accepted {
            self.confirm();
        } else if self.is_missing_route(status) {
            self.end(RequestEnd::EngineRefused(None));
        } else {
            self.end_with_error(status);
        }
        is_accepted
    }

    fn end_with_error(&mut self, status: StatusCode) {
        self.end(RequestEnd::from_engine_error(status, self.status_rules));
    }

    /// Learns from a status whether engines accept the request's API key.
    fn record_key_status(&self, status: StatusCode) {
        let callers = &self.pipeline.callers;
        if let Some(caller) = self.caller {
            callers.record_status(caller, status.as_u16());
        } else if status.is_success() && self.effort == Effort::Computation {
            callers.record_served(self.key);
        }
    }

    /// Returns true if the status may only mean that the engine lacks the request's route, which is
    /// no fault.
    fn is_missing_route(&self, status: StatusCode) -> bool {
        self.may_lack_route() && status == StatusCode::NOT_FOUND
    }

    /// Returns true if a healthy engine may lack the request's route.
    pub(crate) fn may_lack_route(&self) -> bool {
        self.api.is_none()
    }

    /// Learns from a response status whether the engine serves the requested model name.
    fn record_name_status(&mut self, status: StatusCode) {
        if let (Some(name), Some(stage)) = (self.requested_name.take(), self.stages.first()) {
            name.record_status(&stage.engine, status);
        }
    }

    /// Records that an engine accepted the prompt, and remembers its destination.
    pub(crate) fn confirm(&mut self) {
        let Some(unconfirmed) = self.unconfirmed.take() else {
            return;
        };
        if let Some(Reservations {
            shared: shared @ None,
            unannounced,
            ..
        }) = &mut self.reservations
        {
            *shared = unannounced
                .take()
                .map(|record| into_attempt(self.pipeline.client.announce(record)));
        }
        let conversations = &self.pipeline.conversations;
        conversations.record_prompt(
            unconfirmed.affinity.as_ref(),
            self.turn.as_mut(),
            unconfirmed.prefill,
        );
    }

    /// Reads a piece of an accepted response.
    pub(crate) fn on_piece(&mut self, piece: &[u8]) {
        self.response.read(piece);
        self.handle_events();
        if self.awaits_id
            && let (Some(id), Some(stage)) = (self.response.id(), self.stages.last())
        {
            self.pipeline
                .conversations
                .record_response(&id, stage.destination());
            self.awaits_id = false;
        }
    }

    pub(crate) fn response(&self) -> &ResponseReader {
        &self.response
    }

    /// Returns true if the stream's final event has arrived, after which the client expects no
    /// more.
    pub(crate) fn has_last_event(&self) -> bool {
        self.has_last_event
    }

    fn handle_events(&mut self) {
        while let Some(event) = self.response.next_event() {
            match event {
                ResponseEvent::FirstToken => self.on_first_token(),
                ResponseEvent::Output { tokens } => {
                    self.count_tokens(tokens);
                    self.on_output();
                }
                ResponseEvent::Usage(usage) => self.usage = Some(usage),
                ResponseEvent::End => self.has_last_event = true,
                ResponseEvent::Error(status) => self.end_with_error(status),
            }
        }
    }

    fn on_first_token(&mut self) {
        // On routes without an `Api`, only a usage object shows that the engine served a prompt.
        if self.api.is_some() {
            self.usage.get_or_insert_default();
        }
        if self.prompt.form == ResponseForm::Streamed
            && let Some(Reservations { local, shared, .. }) = &mut self.reservations
        {
            self.record.mark_first_token();
            local.end_prefill();
            shared.iter_mut().for_each(Reservation::first_token);
        }
    }

    /// Adds to the stream's token count, and reports the total to the schedulers.
    fn count_tokens(&mut self, tokens: u64) {
        let Some(Reservations { local, shared, .. }) = &self.reservations else {
            return;
        };
        self.events += tokens;
        if let Some(shared) = shared {
            shared.set_output_tokens(self.events);
        }
        if tokens > 0 && self.events_recorded.elapsed() >= OUTPUT_INTERVAL {
            local.record_output(self.events);
            self.events_recorded = Instant::now();
        }
    }

    /// Records that the engines have computed something for the request.
    pub(crate) fn on_output(&mut self) {
        if self.effort == Effort::Lookup {
            return;
        }
        if !self.has_output {
            self.has_output = true;
            self.release_prefill_stage();
            if let Some(stage) = self.stages.last() {
                stage.load.set_blame_for_silence(stage.work.blame);
                stage.load.record_first_output();
                self.attempts.record_first_output();
            }
        }
        if let Some(stage) = self.stages.last() {
            stage.engine.state.record_output();
            self.attempts.signals.record_output();
        }
    }

    /// Records the start of a response whose body bypasses this process, which will only see it
    /// end.
    pub(crate) fn begin_hidden_response(&mut self) {
        self.record.expect_no_response();
        // With a prefill/decode pair, the prefill has ended by now: the response headers come from
        // the decode engine, which is called only after the prefill.
        if self.stages.len() > 1 {
            self.end_prefill();
        }
        // Stop blaming the engine for a lack of output: it may have sent the whole response to a
        // client that reads slowly.
        for stage in &self.stages {
            stage.load.set_blame_for_silence(Blame::Shared);
        }
    }

    /// Records the end of a response whose body bypassed this process. It may be complete, or its
    /// client may have disconnected.
    ///
    /// The response counts as served, because a half-open breaker could not close otherwise. That
    /// does not apply to an ejected or avoided engine, because the clients of a hung engine
    /// disconnect too.
    pub(crate) fn end_hidden_response(&mut self) {
        if self.stages.last().is_some_and(Stage::is_in_service) {
            self.on_output();
        }
        self.end(RequestEnd::Unreported);
    }

    /// Records that the response's body has ended in order.
    ///
    /// # Errors
    /// If a stream has ended before its answer, and without an error event. A proxy in front of an
    /// engine may end it so when the engine dies.
    pub(crate) fn complete(&mut self) -> Result<(), Failure> {
        self.response.finish();
        self.handle_events();
        let is_cut = |sequences| self.response.is_cut(sequences);
        if !self.has_ended && self.streamed_sequences.is_some_and(is_cut) {
            self.end(RequestEnd::EngineFailed(Some(Failure::Broken)));
            return Err(Failure::Broken);
        }
        self.end(RequestEnd::Served);
        Ok(())
    }

    /// Returns the error event for a stream that [`Self::complete`] has found to be cut.
    pub(crate) fn cut_stream_event(&self) -> String {
        let form = ErrorForm::from_path(self.api.map_or("", Api::path));
        let body = Refusal::incomplete_answer(Failure::Broken).body();
        form.event(&body["error"], self.response.event_count())
    }

    /// Ends the request. Only the first call has an effect, so a stream with an error event does
    /// not count as served when it closes.
    pub(crate) fn end(&mut self, end: RequestEnd) {
        if self.has_ended {
            return;
        }
        self.has_ended = true;
        self.record_usage();
        self.record_loss();
        self.check_ids();
        self.record.end(end);
        self.end_attempt(end, false);
    }

    /// Ends the current attempt, and notifies the breakers and both schedulers. With `may_retry`,
    /// another attempt may follow.
    pub(crate) fn end_attempt(&mut self, end: RequestEnd, may_retry: bool) {
        let was_accepted = self.unconfirmed.take().is_none();
        let outcome = match end.for_breakers(may_retry) {
            // Only an engine that has sent output has proven that it works.
            Outcome::Served if !self.has_output => Outcome::Cancelled,
            outcome => outcome,
        };
        self.report_culprit(outcome);
        let breaker_outcomes = self.end_stages(outcome);
        // An engine that has accepted the prompt has it in its cache, even if the client leaves.
        let is_cached = was_accepted && !end.is_error();
        self.release(if is_cached {
            Ending::Served
        } else {
            breaker_outcomes
        });
    }

    /// Records the status with which an engine failed the attempt. A missing route counts towards
    /// the retry limits, but does not make the schedulers avoid the engine.
    pub(crate) fn on_failed_status(&mut self, status: StatusCode) {
        // A stream that fails with an error event has status 200. Do not record that as acceptance
        // of the API key.
        if !status.is_success() {
            self.record_key_status(status);
        }
        self.record_name_status(status);
        if self.is_missing_route(status) {
            self.effort = Effort::Lookup;
        }
    }

    /// Ends all stages. Returns [`Ending::Failed`] if the schedulers should count the outcome
    /// against the engines.
    fn end_stages(&mut self, mut outcome: Outcome) -> Ending {
        if self.may_be_failed_pull(outcome) {
            outcome = Outcome::Cancelled;
        }
        let mut ending = Ending::Cancelled;
        for stage in self.stages.drain(..) {
            let is_failed = stage.end(&self.attempts, outcome) == Ending::Failed;
            if is_failed && self.effort == Effort::Computation {
                ending = Ending::Failed;
            }
        }
        ending
    }

    /// Returns the engine that the request waits for.
    pub(crate) fn awaited_engine(&self) -> Option<&Arc<Engine>> {
        let called = self.stages.iter().find(|stage| stage.attempt.is_some());
        called.or(self.stages.first()).map(|stage| &stage.engine)
    }

    /// Returns the engine that sends the response.
    pub(crate) fn responder(&self) -> Option<&Arc<Engine>> {
        self.stages.last().map(|stage| &stage.engine)
    }

    /// Moves the request to the engine that the gateway used instead of the picked one. The
    /// previous attempt ends with `outcome`.
    pub(crate) fn move_to(&mut self, engine: &Arc<Engine>, outcome: Outcome) {
        let rank = self.stages.first().and_then(|stage| stage.rank);
        self.end_stages(outcome);
        let mut stage = Stage::new(engine, rank, self.prompt, self.effort, &self.attempts);
        stage.may_ignore_rank = true;
        stage.begin(&self.attempts);
        // The gateway sent the same body to the new engine, so that engine may wait for the pull's
        // source too.
        if self.pull == PullProgress::Open {
            stage.load.set_blame_for_silence(Blame::Shared);
        }
        self.is_rank_known = !engine.has_ranks();
        self.history = None;
        if let Some(source) = &mut self.usage_source {
            *source = Arc::clone(engine);
        }
        self.reserve_only(engine, rank);
        if let Some(unconfirmed) = &mut self.unconfirmed {
            unconfirmed.prefill = stage.destination();
        }
        self.record.add_attempt(&engine.address.authority);
        self.record.set_worker(&engine.worker);
        self.stages = vec![stage];
    }

    /// Moves the request's reservations in both schedulers to this engine alone.
    fn reserve_only(&mut self, engine: &Engine, rank: Option<u32>) {
        let fleet = self.pipeline.fleet.snapshot();
        let ranks = fleet.ranks_at(&engine.address.authority);
        let moved =
            ranks.min_by_key(|other| (other.engine.worker != engine.worker, other.header != rank));
        let (Some(Reservations { local, shared, .. }), Some(moved)) =
            (&mut self.reservations, moved)
        else {
            return;
        };
        local.place(Request::default(), Placement::new(Plan::serve(moved.id)));
        if let Some(shared) = shared {
            let step = v1::ReservedStep::new(v1::StepKind::Serve, &moved.name, moved.dp_rank);
            shared.update(|record| {
                record.plan = vec![step];
                record.cached_tokens = 0;
            });
        }
    }

    fn release(&mut self, ending: Ending) {
        let Some(Reservations {
            mut local, shared, ..
        }) = self.reservations.take()
        else {
            return;
        };
        local.ending = ending;
        let output_tokens = self
            .usage
            .and_then(|usage| usage.output)
            .unwrap_or(self.events);
        if output_tokens > 0 {
            local.record_output(output_tokens);
        }
        let Some(shared) = shared else {
            return;
        };
        match ending {
            Ending::Served | Ending::Expired => self.report_usage(shared, output_tokens),
            Ending::Cancelled => shared.cancel(),
            Ending::Failed => shared.fail(),
        }
    }

    /// Returns the prompt's cached tokens according to the response's usage.
    fn resolve_hit(&self, usage: ResponseUsage, form: ResponseForm) -> Option<u64> {
        let engine = self.usage_source.as_ref()?;
        let Some(api) = self.api else {
            return usage.cached;
        };
        cached_tokens(engine, ResponseKind { api, form }, usage)
    }

    /// Replaces the usage's `cached` with the prompt's hit, and adds the usage to the request's
    /// record.
    fn record_usage(&mut self) {
        let Some(mut usage) = self.usage else {
            return;
        };
        if let Some(prefill_usage) = self.prefill_usage {
            usage.tokens = usage.tokens.or(prefill_usage.tokens);
            usage.cached = prefill_usage.cached;
        } else {
            usage.cached = self.resolve_hit(usage, self.prompt.form);
        }
        self.usage = Some(usage);
        self.record.set_usage(TokenUsage {
            prompt: usage.tokens,
            cached: usage.cached,
            output: usage.output,
        });
    }

    /// Records how much of the previous turn's prompt was not reused. Must run after
    /// `record_usage`.
    fn record_loss(&mut self) {
        if !self.has_output {
            return;
        }
        let rank = if self.is_rank_known {
            RankKnowledge::Known
        } else {
            RankKnowledge::ChosenByEngine
        };
        let usage = self.record.usage();
        if let Some(loss) = self.turn.take().and_then(|turn| turn.end(usage, rank)) {
            self.record.set_loss(loss);
        }
    }

    /// Passes the engine's counts to the check of the prompt's ids. Must run after `record_usage`.
    fn check_ids(&mut self) {
        let (Some(check), Some(usage)) = (self.id_check.take(), self.usage) else {
            return;
        };
        if !usage.is_final {
            return;
        }
        check.record_served(ServedPrompt {
            history: self.history,
            // No prompt is empty, so 0 is a placeholder.
            prompt_tokens: usage.tokens.filter(|tokens| *tokens > 0),
            cached_tokens: usage.cached,
        });
    }

    /// Ends a served request's reservation, and reports its usage for the hit statistics.
    fn report_usage(&self, mut shared: Reservation, output_tokens: u64) {
        let usage = self.usage;
        if let Some(tokens) = usage.and_then(|usage| usage.tokens) {
            shared.set_prompt_tokens(tokens);
        }
        shared.update(|record| {
            record.unverified = usage.is_none() || !self.is_rank_known;
            if usage.is_none() {
                record.unmatched.clear();
            }
            // Leave the request out of the sampled check of cache hits: the client disconnected
            // before the first token, so the match saved nothing.
            if !self.has_output {
                record.sample_id = 0;
            }
            // The request ended during its pull. Do not report the pull, because an unfinished pull
            // shows neither whether its source works nor how long pulls take.
            if self.pull == PullProgress::Open {
                record.plan.retain(|step| step.kind() != v1::StepKind::Pull);
            }
        });
        let cached = usage.and_then(|usage| usage.cached);
        shared.end(cached, output_tokens);
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        if self.reservations.is_none() {
            return;
        }
        // Count the request as served if the stream's last event has arrived, because many clients
        // disconnect then, before the body ends.
        self.end(if self.has_last_event {
            RequestEnd::Served
        } else {
            RequestEnd::Cancelled
        });
    }
}
