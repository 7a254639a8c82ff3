//! Follows a request from the choice of its engines to the end of its response.
//!
//! The request counts as load, and its prompt as cached. Its response tells whether the engines work, and what the
//! schedulers are told. Nothing of a prompt is remembered unless an engine accepts it.

use axum::http::StatusCode;
use kvindex_client::Reservation;
use kvindex_engines::{Api, EngineFault, PromptUsage, RequestBody, ResponsePiece, ResponseReader};
use kvindex_resilience::{Attempt, Blame, Failure, Outcome, Work};
use kvindex_scheduler::{Ending, Placement, Request};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Pipeline;
use super::affinity::{Affinity, Destination};
use super::caller::Caller;
use super::model_names::RequestedName;
use super::prompt::PreparedPrompt;
use super::request::ClientRequest;
use super::route::{Reservations, Route, RouteTarget};
use super::turns::{RankKnowledge, TurnAttempt};
use crate::access_log::{RequestEnd, RequestRecord, TokenUsage};
use crate::fleet::{
    Attempts, AwaitedParty, Condition, Effort, Engine, LoadGuard, ResponseForm, ResponseKind,
    Supervisor, cached_tokens,
};
use crate::status::PickRecord;

/// Time between two reports of a stream's tokens to the local scheduler, whose lock all requests share.
const OUTPUT_INTERVAL: Duration = Duration::from_secs(1);

/// Whether the engines of a route get their rank header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RankHeader {
    Sent,
    /// A sidecar or proxy calls the pair, and each engine chooses its rank itself.
    Omitted,
}

/// A request at its engines. Dropping it releases their load.
#[derive(Debug)]
pub(crate) struct InFlight {
    pipeline: Arc<Pipeline>,
    record: RequestRecord,
    attempts: Arc<Attempts>,
    /// The engines that work on the request. The last one sends the response.
    stages: Vec<Stage>,
    caller: Option<Caller>,
    /// `None` at other routes, which a healthy engine may lack.
    api: Option<Api>,
    /// The request's adapter or unlisted name, until the response's status has told whether the engine serves it.
    requested_name: Option<RequestedName>,
    /// `None` once an engine has accepted or refused the request.
    unconfirmed: Option<Unconfirmed>,
    /// `None` once the request has failed.
    reservations: Option<Reservations>,
    /// Whether the prompt is at the reserved rank. The hit statistics check only such requests.
    is_rank_known: bool,
    response: ResponseReader,
    /// The response's usage, in which `cached` is the prompt's hit. Only known after [`Self::record_response`].
    usage: Option<PromptUsage>,
    /// Events of a stream, each of which has about one token.
    events: u64,
    /// When the local scheduler was last told their number.
    events_recorded: Instant,
    has_output: bool,
    /// What the engine that computes the prompt has to do.
    prompt: Work,
    effort: Effort,
    /// The engine whose `cached_tokens` tell this prompt's hit; `None` if the response has no such number.
    usage_source: Option<Arc<Engine>>,
    /// Whether the response has an id that later requests may name, until that id is known.
    awaits_id: bool,
    turn: Option<TurnAttempt>,
}

#[derive(Debug)]
struct Stage {
    engine: Arc<Engine>,
    rank: Option<u32>,
    load: LoadGuard,
    work: Work,
    /// `None` until the engine is called.
    attempt: Option<Attempt>,
}

/// What is remembered if an engine accepts the request.
#[derive(Debug)]
struct Unconfirmed {
    affinity: Option<Affinity>,
    /// Where the prompt is computed.
    prefill: Destination,
}

impl ClientRequest {
    /// Opens the request's account with the breakers. `route` is that of its first attempt.
    pub(crate) fn open_attempts(
        &self,
        supervisor: &Arc<Supervisor>,
        route: &Route,
    ) -> Arc<Attempts> {
        Attempts::new(supervisor, &route.responder().engine, self.class.flow)
    }
}

impl Stage {
    fn new(
        engine: &Arc<Engine>,
        rank: Option<u32>,
        work: Work,
        effort: Effort,
        attempts: &Attempts,
    ) -> Self {
        Self {
            engine: Arc::clone(engine),
            rank,
            load: engine.state.add_request(effort, &attempts.signals),
            work,
            attempt: None,
        }
    }

    /// Records that the engine is called, unless that is known already.
    fn begin(&mut self, attempts: &Attempts) {
        if self.attempt.is_none() {
            self.attempt = attempts.begin(&self.load, self.work);
        }
    }

    /// Returns what the schedulers are to be told.
    fn end(self, attempts: &Attempts, outcome: Outcome) -> Ending {
        self.attempt
            .map_or(Ending::Cancelled, |attempt| attempts.end(attempt, outcome))
    }

    fn destination(&self) -> Destination {
        (self.engine.address.authority.clone(), self.rank)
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
        rank_header: RankHeader,
        attempts: Arc<Attempts>,
    ) -> Self {
        let prefill = &route.prefill;
        // A decode engine has loaded the prompt from its peer. Of several prompts or choices, vLLM tells the hit of
        // only one, which may have found the blocks of another.
        let tells_hit = route.decode.is_none() && request.demand.sequences == 1;
        let cached_tokens = prefill.scheduled.cached_tokens.min(matched.tokens);
        let uncached_tokens = matched.tokens - cached_tokens;
        let effort = if request.computes {
            Effort::Computation
        } else {
            Effort::Lookup
        };
        let is_evidence = request.computes && rank_header == RankHeader::Sent;
        let prompt = Work {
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
        let loaded = Work {
            uncached_tokens: 0,
            cached_tokens: matched.tokens,
            ..prompt
        };
        let stage = |(target, work): (&RouteTarget, Work)| {
            Stage::new(&target.engine, target.rank, work, effort, &attempts)
        };
        let mut stages = Vec::from_iter(route.targets().zip([prompt, loaded]).map(stage));
        let called = match rank_header {
            RankHeader::Sent => 1,
            RankHeader::Omitted => stages.len(),
        };
        for stage in &mut stages[..called] {
            stage.begin(&attempts);
        }
        // Status 404 may also be about a stored response, or about a route that the engine lacks.
        let tells_about_name =
            request.api.is_ok() && request.computes && !request.names_stored_response();
        reservations
            .shared
            .iter_mut()
            .for_each(|shared| shared.set_arrival(request.arrived));
        let record = request.record.clone();
        record.set_pick(PickRecord::new(request, matched, route));
        record.set_model(prefill.engine.model.indexed.clone());
        if request
            .requested_name
            .as_ref()
            .is_some_and(RequestedName::is_unlisted)
        {
            record.mark_unlisted_model();
        }
        record.add_attempt(&route.responder().engine.address.authority);
        record.set_worker(&route.responder().engine.worker);
        Self {
            pipeline: Arc::clone(pipeline),
            record,
            attempts,
            stages,
            caller: matched.caller,
            api: request.api.ok(),
            requested_name: if tells_about_name {
                request.requested_name.clone()
            } else {
                None
            },
            unconfirmed: Some(Unconfirmed {
                affinity: matched.affinity.clone(),
                prefill: (prefill.engine.address.authority.clone(), prefill.rank),
            }),
            reservations: Some(reservations),
            is_rank_known: !prefill.engine.has_ranks()
                || rank_header == RankHeader::Sent && prefill.rank.is_some(),
            response: ResponseReader::default(),
            usage: None,
            events: 0,
            events_recorded: Instant::now(),
            has_output: false,
            prompt,
            effort,
            usage_source: tells_hit.then(|| Arc::clone(&prefill.engine)),
            awaits_id: request.api == Ok(Api::Responses),
            turn: TurnAttempt::along(route, matched),
        }
    }

    /// Returns the request's fields for the engines of `route`.
    pub(crate) fn body_for(
        &self,
        request: &ClientRequest,
        matched: &PreparedPrompt,
        route: &Route,
    ) -> Option<RequestBody> {
        let mut body = request.body.clone()?;
        if self.pipeline.unknown_prefixes.needs_report(matched, route) {
            body.request_report();
            self.pipeline.status.count_report();
        }
        if let (Ok(Api::SglangGenerate), Some(rank), None) =
            (request.api, route.prefill.rank, &route.decode)
        {
            body.set_rank(rank);
        }
        Some(body)
    }

    /// Returns the request's record for the access log.
    pub(crate) fn record(&self) -> &RequestRecord {
        &self.record
    }

    pub(crate) fn attempts(&self) -> &Attempts {
        &self.attempts
    }

    /// Records whom the response waits for.
    pub(crate) fn wait_for(&self, party: AwaitedParty) {
        self.attempts.signals.wait_for(party);
    }

    /// Records the status of the response. Returns false if the engine has refused the request; the client must learn
    /// nothing about the choice then.
    pub(crate) fn on_status(&mut self, status: StatusCode) -> bool {
        if let Some(caller) = self.caller {
            self.pipeline.callers.record_status(caller, status.as_u16());
        }
        self.record_name_status(status);
        let is_accepted = status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS;
        if is_accepted {
            self.confirm();
        } else {
            let fault = EngineFault::of_status(status).filter(|_| !self.is_missing_route(status));
            self.on_engine_error(fault);
        }
        is_accepted
    }

    /// Returns true if the status may only mean that the engine lacks the request's route, which is no fault.
    fn is_missing_route(&self, status: StatusCode) -> bool {
        self.may_lack_route() && status == StatusCode::NOT_FOUND
    }

    /// Returns true if a healthy engine may lack the request's route.
    pub(crate) fn may_lack_route(&self) -> bool {
        self.api.is_none()
    }

    /// Records that the client gets an engine's error, as a status or as an event.
    fn on_engine_error(&mut self, fault: Option<EngineFault>) {
        self.record.end(RequestEnd::of_engine_error(fault));
        self.fail(fault.map_or(Outcome::Cancelled, |fault| Outcome::Failed {
            failure: failure_of(fault),
            may_retry: false,
        }));
    }

    /// Learns from a status whether the engine that has sent it serves the request's name.
    fn record_name_status(&mut self, status: StatusCode) {
        if let (Some(name), Some(stage)) = (self.requested_name.take(), self.stages.first()) {
            name.record_status(&stage.engine, status);
        }
    }

    /// Remembers where the prompt went.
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
                .map(|record| self.pipeline.client.announce(record));
        }
        if let Some(affinity) = &unconfirmed.affinity {
            self.pipeline
                .last_routes
                .record(affinity, &unconfirmed.prefill);
        }
        if let Some(turn) = &mut self.turn {
            self.pipeline.turns.accept(turn, unconfirmed.prefill);
        }
    }

    /// Reads a piece of an accepted response.
    pub(crate) fn on_piece(&mut self, piece: &[u8]) {
        match self.response.read(piece) {
            ResponsePiece::Filler => {}
            ResponsePiece::Output => {
                self.count_events(piece);
                self.on_output();
            }
            ResponsePiece::Failure(fault) => self.on_engine_error(fault),
        }
        if self.awaits_id
            && let (Some(id), Some(stage)) = (self.response.id(), self.stages.last())
        {
            self.pipeline
                .stored_responses
                .record(&id, stage.destination());
            self.awaits_id = false;
        }
    }

    /// Counts the events of a stream, and reports the first one and their number.
    fn count_events(&mut self, piece: &[u8]) {
        let Some(Reservations { local, shared, .. }) = self
            .reservations
            .as_mut()
            .filter(|_| self.prompt.form == ResponseForm::Streamed)
        else {
            return;
        };
        if !self.has_output {
            self.record.mark_first_token();
            local.end_prefill();
            shared.iter_mut().for_each(Reservation::first_token);
        }
        self.events += piece.windows(2).filter(|pair| pair == b"\n\n").count() as u64;
        if let Some(shared) = shared {
            shared.set_output_tokens(self.events);
        }
        if self.events_recorded.elapsed() >= OUTPUT_INTERVAL {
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
                stage.load.record_first_output();
                self.attempts.record_first_output();
            }
        }
        if let Some(stage) = self.stages.last() {
            stage.engine.state.record_output();
        }
    }

    /// Records that a response has begun of which this process will see only that it ends.
    pub(crate) fn begin_hidden_response(&mut self) {
        self.record.expect_no_response();
        // The headers come from the decode engine, which is called after the prefill.
        if self.stages.len() > 1 {
            self.end_prefill();
        }
        for stage in &self.stages {
            stage.load.record_hidden_response();
        }
    }

    /// Records that such a response is over. It may be complete, or its client may have left.
    ///
    /// It counts as served, because an engine on trial could not return otherwise. An ejected or avoided engine gets no
    /// such credit: the clients of an engine that hangs leave too.
    pub(crate) fn end_hidden_response(&mut self) {
        let condition = self.stages.last().map(|last| last.engine.state.condition());
        if matches!(condition, Some(Condition::Ready | Condition::OnTrial)) {
            self.on_output();
            self.complete();
        }
    }

    /// Records that the whole response has arrived. A client that leaves earlier proves nothing about the engine.
    pub(crate) fn complete(&mut self) {
        if self.has_output {
            self.end_stages(Outcome::Served);
        }
    }

    /// Returns [`Ending::Failed`] if the schedulers are to count the outcome against the engines.
    fn end_stages(&mut self, outcome: Outcome) -> Ending {
        let mut ending = Ending::Cancelled;
        for stage in self.stages.drain(..) {
            let is_failed = stage.end(&self.attempts, outcome) == Ending::Failed;
            if is_failed && self.effort == Effort::Computation {
                ending = Ending::Failed;
            }
        }
        ending
    }

    /// Records that the prefill engine of a pair has just computed the prompt.
    pub(crate) fn end_prefill(&mut self) {
        if let Some(Reservations { local, shared, .. }) = &mut self.reservations {
            local.end_prefill();
            shared.iter_mut().for_each(Reservation::prefilled);
        }
        self.release_prefill_stage();
    }

    fn release_prefill_stage(&mut self) {
        if self.stages.len() > 1 {
            self.stages.remove(0).end(&self.attempts, Outcome::Served);
            self.stages[0].begin(&self.attempts);
        }
    }

    /// Returns the engine that the request waits for.
    pub(crate) fn first_engine(&self) -> Option<&Arc<Engine>> {
        self.stages.first().map(|stage| &stage.engine)
    }

    /// Returns the engine that sends the response.
    pub(crate) fn responder(&self) -> Option<&Arc<Engine>> {
        self.stages.last().map(|stage| &stage.engine)
    }

    /// Moves the request to the engine that a gateway has used in place of the last one, which ends with `outcome`.
    pub(crate) fn move_to(&mut self, engine: &Arc<Engine>, outcome: Outcome) {
        let rank = self.stages.first().and_then(|stage| stage.rank);
        self.end_stages(outcome);
        let mut stage = Stage::new(engine, rank, self.prompt, self.effort, &self.attempts);
        stage.begin(&self.attempts);
        self.is_rank_known = !engine.has_ranks();
        if let Some(source) = &mut self.usage_source {
            *source = Arc::clone(engine);
        }
        let fleet = self.pipeline.fleet.snapshot();
        let ranks = fleet.ranks_at(&engine.address.authority);
        let moved =
            ranks.min_by_key(|other| (other.engine.worker != engine.worker, other.header != rank));
        if let (Some(Reservations { local, shared, .. }), Some(moved)) =
            (&mut self.reservations, moved)
        {
            local.place(Request::default(), Placement::new(moved.id));
            if let Some(shared) = shared {
                shared.update(|record| {
                    record.worker_id.clone_from(&moved.name);
                    record.dp_rank = moved.dp_rank;
                    record.cached_tokens = 0;
                    record.decode_worker_id.clear();
                });
            }
        }
        if let Some(unconfirmed) = &mut self.unconfirmed {
            unconfirmed.prefill = stage.destination();
        }
        self.record.add_attempt(&engine.address.authority);
        self.record.set_worker(&engine.worker);
        self.stages = vec![stage];
    }

    /// Ends the request at these engines without a complete answer.
    pub(crate) fn fail(&mut self, outcome: Outcome) {
        let ending = self.end_stages(outcome);
        self.release(ending);
        self.unconfirmed = None;
    }

    /// Like [`fail`](Self::fail), after an engine has answered with `status`. A missing route counts for the limits on
    /// retries, but does not make the schedulers avoid the engine.
    pub(crate) fn fail_with_status(&mut self, outcome: Outcome, status: StatusCode) {
        self.record_name_status(status);
        if self.is_missing_route(status) {
            self.release(Ending::Cancelled);
        }
        self.fail(outcome);
    }

    #[deny(clippy::wildcard_enum_match_arm)]
    fn release(&mut self, ending: Ending) {
        let Some(Reservations {
            mut local, shared, ..
        }) = self.reservations.take()
        else {
            return;
        };
        local.ending = ending;
        let output_tokens = self.response.output_tokens().unwrap_or(self.events);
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
            // Ends the reservation, and blames no engine.
            _ => drop(shared),
        }
    }

    /// Returns the prompt's hit according to the response's usage.
    fn resolve_hit(&self, usage: PromptUsage) -> Option<u64> {
        let engine = self.usage_source.as_ref()?;
        let Some(api) = self.api else {
            return usage.cached;
        };
        let form = self.prompt.form;
        cached_tokens(engine, ResponseKind { api, form }, usage)
    }

    /// Adds what the response has shown to the request's record.
    fn record_response(&mut self) {
        let Some(mut usage) = self.response.usage() else {
            return;
        };
        usage.cached = self.resolve_hit(usage);
        self.usage = Some(usage);
        self.record.set_usage(TokenUsage {
            prompt: usage.tokens,
            cached: usage.cached,
            output: self.response.output_tokens(),
        });
        // Many clients leave after the last event, before the body ends.
        if self.events > 0 && usage.is_final {
            self.record.end(RequestEnd::Served);
            self.complete();
        }
    }

    /// Adds to the request's record what it has lost of its previous turn. Needs the record's usage.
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

    /// Ends a served request, with what the hit statistics can learn from its response.
    fn report_usage(&self, mut shared: Reservation, output_tokens: u64) {
        let usage = self.usage;
        shared.update(|record| {
            record.unverified = usage.is_none() || !self.is_rank_known;
            match usage {
                Some(usage) => record.prompt_tokens = usage.tokens.unwrap_or(record.prompt_tokens),
                None => record.unmatched.clear(),
            }
            // The client has left before the first token, so the match has saved nothing.
            if !self.has_output {
                record.sample_id = 0;
            }
        });
        let cached = usage.and_then(|usage| usage.cached);
        shared.end(cached, output_tokens);
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.record_response();
        self.record_loss();
        self.end_stages(Outcome::Cancelled);
        self.release(if self.unconfirmed.is_none() {
            Ending::Served
        } else {
            Ending::Cancelled
        });
    }
}

/// Returns what an engine's fault means for the breakers.
pub(crate) fn failure_of(fault: EngineFault) -> Failure {
    match fault {
        EngineFault::Error => Failure::Error,
        EngineFault::Refusal => Failure::Refused,
    }
}
