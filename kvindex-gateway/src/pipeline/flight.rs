//! Follows a request from the choice of its engines to the end of its response.
//!
//! The request counts as load, and its prompt as cached. Its response tells whether the engines work, and what the index
//! is told. Nothing of a prompt is remembered unless an engine accepts it.

use axum::http::{HeaderMap, StatusCode};
use kvindex_client::{Client, Routed, v1};
use kvindex_engines::{Api, EngineFault, PromptUsage, RequestBody, ResponsePiece, ResponseReader};
use quick_cache::sync::Cache;
use std::sync::Arc;

use super::Pipeline;
use super::affinity::{Affinity, Destination};
use super::caller::Caller;
use super::matching::MatchedPrompt;
use super::request::ClientRequest;
use super::route::{Route, RouteTarget};
use crate::fleet::{Backend, LoadGuard, OpenRequest};

/// A request at its engines. Dropping it releases their load, and reports the request to the index.
#[derive(Debug)]
pub(crate) struct InFlight {
    pipeline: Arc<Pipeline>,
    /// The engines that work on the request. The last one sends the response.
    stages: Vec<Stage>,
    caller: Option<Caller>,
    /// `None` once an engine has accepted or refused the request.
    unconfirmed: Option<Unconfirmed>,
    report: Option<v1::ReportRouteRequest>,
    response: ResponseReader,
    has_output: bool,
    /// What the engine that computes the prompt has to do.
    prompt: OpenRequest,
    /// Whether the response tells about the engines' health.
    computes: bool,
    /// Whether the response's usage is that of a decode engine, which has loaded the prompt from its peer.
    is_pair: bool,
    /// Whether the response has an id that later requests may name, until that id is known.
    awaits_id: bool,
}

#[derive(Debug)]
struct Stage {
    engine: Arc<Backend>,
    rank: Option<u32>,
    load: LoadGuard,
}

/// What is remembered if an engine accepts the request.
#[derive(Debug)]
struct Unconfirmed {
    routed: RoutedPrompts,
    affinity: Option<Affinity>,
    /// Where the prompt is computed.
    prefill: Destination,
    credentials: HeaderMap,
}

/// Records of the client library, which are withdrawn on drop.
#[derive(Debug)]
struct RoutedPrompts(Client, Vec<Routed>);

impl Pipeline {
    /// Records that a request is sent along `route`. `sends_rank` says whether the engines get their rank header.
    /// Without it, an engine chooses the rank itself.
    pub(crate) fn dispatch(
        self: &Arc<Self>,
        request: &ClientRequest,
        matched: &MatchedPrompt,
        route: &Route,
        sends_rank: bool,
    ) -> InFlight {
        let (prefill, is_pair) = (&route.prefill, route.decode.is_some());
        let cached_tokens = prefill.cached.min(matched.tokens);
        let uncached_tokens = matched.tokens - cached_tokens;
        let prompt = OpenRequest { is_streamed: request.is_streamed(), uncached_tokens, cached_tokens };
        // The decode engine waits for the prompt, and does not compute it.
        let loaded = OpenRequest { uncached_tokens: 0, cached_tokens: matched.tokens, ..prompt };
        let stage = |(target, work): (&RouteTarget, _)| {
            Stage::new(&target.engine, target.rank, work, request.computes)
        };
        // A match is about one rank.
        let row_of = |target: &RouteTarget| {
            target.row.clone().filter(|_| !target.engine.has_ranks() || sends_rank && target.rank.is_some())
        };
        InFlight {
            pipeline: Arc::clone(self),
            stages: route.targets().zip([prompt, loaded]).map(stage).collect(),
            caller: matched.caller,
            unconfirmed: Some(Unconfirmed {
                routed: self.count_as_cached(matched, route.targets().filter_map(row_of)),
                affinity: matched.affinity.clone(),
                prefill: (prefill.engine.address.authority.clone(), prefill.rank),
                credentials: request.credentials.clone(),
            }),
            report: route_report(matched, prefill, row_of(prefill)).filter(|_| request.computes),
            response: ResponseReader::default(),
            has_output: false,
            prompt,
            computes: request.computes,
            is_pair,
            awaits_id: request.api == Ok(Api::Responses),
        }
    }

    /// Returns the request's fields for the engines of `route`.
    pub(crate) fn body_for(
        &self,
        request: &ClientRequest,
        matched: &MatchedPrompt,
        route: &Route,
    ) -> Option<RequestBody> {
        let mut body = request.body.clone()?;
        if self.needs_report(matched, route) {
            body.request_report();
        }
        if let (Ok(Api::SglangGenerate), Some(rank), None) = (request.api, route.prefill.rank, &route.decode)
        {
            body.set_rank(rank);
        }
        Some(body)
    }

    /// Counts the prompt as cached at these streams until they announce it.
    fn count_as_cached(
        &self,
        matched: &MatchedPrompt,
        rows: impl Iterator<Item = v1::WorkerMatch>,
    ) -> RoutedPrompts {
        let (client, mut routed) =
            (self.client.scoped(matched.caller.map_or(0, |caller| caller.scope)), Vec::new());
        for mut row in rows {
            for prompt in &matched.forms {
                routed.push(client.routed(prompt, &row));
                // The index gets one report.
                row.sample_id = 0;
            }
        }
        RoutedPrompts(client, routed)
    }
}

/// Returns the report about a request that the index has sampled, or has not answered at all.
fn route_report(
    matched: &MatchedPrompt,
    target: &RouteTarget,
    row: Option<v1::WorkerMatch>,
) -> Option<v1::ReportRouteRequest> {
    let mut report =
        v1::ReportRouteRequest { served: true, prompt_tokens: Some(matched.tokens), ..Default::default() };
    if matched.forms.is_empty() {
        (report.worker_id, report.unmatched) =
            (target.engine.worker.clone(), matched.outcome.reason()?.into());
        report.dp_rank = target.engine.ranks.first().map_or(0, |rank| rank.dp_rank);
    } else {
        let row = row.filter(|row| row.sample_id != 0)?;
        (report.worker_id, report.dp_rank, report.sample_id) = (row.worker_id, row.dp_rank, row.sample_id);
    }
    Some(report).filter(|report| !report.worker_id.is_empty())
}

impl Stage {
    fn new(engine: &Arc<Backend>, rank: Option<u32>, request: OpenRequest, computes: bool) -> Self {
        Self { engine: Arc::clone(engine), rank, load: engine.state.add_request(request, rank, computes) }
    }

    fn destination(&self) -> Destination {
        (self.engine.address.authority.clone(), self.rank)
    }
}

impl InFlight {
    /// Records the status of the response. Returns false if the engine has refused the request; the client must learn
    /// nothing about the choice then.
    pub(crate) fn on_status(&mut self, status: StatusCode) -> bool {
        if let Some(caller) = self.caller {
            self.pipeline.callers.record_status(caller, status.as_u16());
        }
        let is_accepted = status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS;
        if is_accepted {
            self.confirm();
        } else {
            self.fail(EngineFault::of_status(status));
        }
        is_accepted
    }

    /// Remembers where the prompt went.
    pub(crate) fn confirm(&mut self) {
        let Some(mut unconfirmed) = self.unconfirmed.take() else { return };
        unconfirmed.routed.1.clear();
        // Engines may serve other routes without a credential.
        for stage in self.stages.iter().filter(|_| self.caller.is_some()) {
            stage.engine.state.credentials.lock().clone_from(&unconfirmed.credentials);
        }
        if let Some(affinity) = &unconfirmed.affinity {
            self.pipeline.last_routes.record(affinity, &unconfirmed.prefill);
            self.pipeline.fleet.record_accepted(self.prompt.uncached_tokens);
        }
    }

    /// Reads a piece of an accepted response.
    pub(crate) fn on_piece(&mut self, piece: &[u8]) {
        match self.response.read(piece) {
            ResponsePiece::Filler => {}
            ResponsePiece::Output => self.on_output(),
            ResponsePiece::Failure(fault) => self.fail(fault),
        }
        if self.awaits_id
            && let (Some(id), Some(stage)) = (self.response.id(), self.stages.last())
        {
            self.pipeline.stored_responses.record(&id, stage.destination());
            self.awaits_id = false;
        }
    }

    /// Records that the engines have computed something for the request.
    pub(crate) fn on_output(&mut self) {
        if self.computes {
            self.has_output = true;
            self.end_prefill();
            self.stages.iter().for_each(|stage| stage.load.record_output());
        }
    }

    /// Records that the prefill engine of a pair has computed the prompt.
    pub(crate) fn end_prefill(&mut self) {
        if self.stages.len() > 1 {
            let prefill = self.stages.remove(0);
            prefill.load.record_output();
            prefill.engine.state.record_success();
        }
    }

    /// Returns the engine that the request waits for.
    pub(crate) fn first_engine(&self) -> Option<&Arc<Backend>> {
        self.stages.first().map(|stage| &stage.engine)
    }

    /// Releases the decode engine of a pair, which has not been called because the prefill has failed.
    pub(crate) fn cancel_decode(&mut self) {
        self.stages.truncate(1);
    }

    /// Moves the request to the engine that a gateway has used in place of the chosen one.
    pub(crate) fn move_to(&mut self, engine: &Arc<Backend>) {
        let rank = self.stages.first().and_then(|stage| stage.rank);
        let stage = Stage::new(engine, rank, self.prompt, self.computes);
        // A report is about one stream.
        self.report.take_if(|_| engine.has_ranks() || engine.worker.is_empty());
        if let Some(report) = &mut self.report {
            report.worker_id.clone_from(&engine.worker);
            report.dp_rank = engine.ranks.first().map_or(0, |rank| rank.dp_rank);
        }
        if let Some(unconfirmed) = &mut self.unconfirmed {
            unconfirmed.routed.withdraw();
            unconfirmed.prefill = stage.destination();
        }
        self.stages = vec![stage];
    }

    /// Ends a request that an unknown engine serves.
    pub(crate) fn abandon(&mut self) {
        self.fail(None);
        self.report = None;
    }

    /// Ends the request without a complete answer. A fault counts against all its engines; a probe clears a healthy one.
    pub(crate) fn fail(&mut self, fault: Option<EngineFault>) {
        for stage in self.stages.drain(..) {
            if let Some(fault) = fault.filter(|_| self.computes) {
                stage.engine.state.record_fault(fault);
            }
        }
        self.unconfirmed = None;
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        if self.has_output {
            self.stages.iter().for_each(|stage| stage.engine.state.record_success());
        }
        let (Some(mut report), Some(usage)) = (self.report.take(), self.response.usage()) else { return };
        if !self.is_pair {
            report.cached_tokens = cached_tokens(usage, &report.worker_id, &self.pipeline.reporting_workers);
        }
        report.prompt_tokens = usage.tokens.or(report.prompt_tokens);
        self.pipeline.client.report_route(report);
    }
}

/// Engines omit `cached_tokens` if it is disabled, and many also if it is 0. So a final usage without it means 0 once the
/// worker has returned the field.
fn cached_tokens(usage: PromptUsage, worker: &str, reporting_workers: &Cache<String, ()>) -> Option<u64> {
    if usage.cached.is_some() {
        reporting_workers.insert(worker.to_owned(), ());
        return usage.cached;
    }
    (usage.is_final && usage.tokens.is_some() && reporting_workers.get(worker).is_some()).then_some(0)
}

impl RoutedPrompts {
    fn withdraw(&mut self) {
        self.1.drain(..).for_each(|routed| self.0.not_routed(routed));
    }
}

impl Drop for RoutedPrompts {
    fn drop(&mut self) {
        self.withdraw();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_field_means_zero_only_in_the_final_usage_of_an_engine_that_has_sent_it() {
        let (known, without) =
            (Cache::new(100), PromptUsage { tokens: Some(90), cached: None, is_final: true });
        for (worker, usage, expected) in [
            ("a", without, None),
            ("a", PromptUsage { cached: Some(64), ..without }, Some(64)),
            ("a", without, Some(0)),
            ("a", PromptUsage { is_final: false, ..without }, None),
            ("a", PromptUsage { tokens: None, ..without }, None),
            ("b", without, None),
        ] {
            assert_eq!(cached_tokens(usage, worker, &known), expected, "{worker}: {usage:?}");
        }
    }
}
