//! Follows a request from the choice of its engines to the end of its response.
//!
//! The request counts as load, and its prompt as cached. Its response tells whether the engines work, and what the index
//! is told. Nothing of a prompt is remembered unless an engine accepts it.

use axum::http::{HeaderMap, StatusCode};
use kvindex_client::{Client, Routed, v1};
use kvindex_engines::Api;
use std::sync::Arc;

use super::Pipeline;
use super::affinity::{Affinity, Destination};
use super::caller::Caller;
use super::matching::MatchedPrompt;
use super::request::ClientRequest;
use super::route::{Route, RouteTarget};
use super::usage::{ResponseEnds, is_server_error_event};
use crate::fleet::{Backend, LoadGuard, Work, is_failure};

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
    response: ResponseEnds,
    /// Whether the response tells about the engines' health.
    is_work: bool,
    /// Whether the response's usage is that of a decode engine, which has loaded the prompt from its peer.
    is_pair: bool,
    /// Whether the response has an id that later requests may name, until that id is known.
    awaits_id: bool,
}

#[derive(Debug)]
struct Stage {
    engine: Arc<Backend>,
    load: LoadGuard,
}

/// What is remembered if an engine accepts the request.
#[derive(Debug)]
struct Unconfirmed {
    routed: RoutedPrompts,
    affinity: Option<Affinity>,
    destination: Destination,
    uncached_tokens: u64,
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
        let uncached_tokens = matched.tokens.saturating_sub(prefill.cached);
        let stage = |(target, queued): (&RouteTarget, u64)| {
            let watched_tokens = matched.caller.map(|_| matched.tokens);
            let work = Work { rank: target.rank, queued, watched_tokens, is_streamed: request.is_streamed() };
            Stage { engine: Arc::clone(&target.engine), load: target.engine.state.add_request(work) }
        };
        // A match is about one rank.
        let row_of = |target: &RouteTarget| {
            target.row.clone().filter(|_| !target.engine.has_ranks() || sends_rank && target.rank.is_some())
        };
        InFlight {
            pipeline: Arc::clone(self),
            stages: route.targets().zip([uncached_tokens, 0]).map(stage).collect(),
            caller: matched.caller,
            unconfirmed: Some(Unconfirmed {
                routed: self.count_as_cached(matched, route.targets().filter_map(row_of)),
                affinity: matched.affinity.clone(),
                destination: (prefill.engine.address.authority.clone(), prefill.rank),
                uncached_tokens,
                credentials: request.credentials.clone(),
            }),
            report: route_report(matched, prefill, row_of(prefill)).filter(|_| request.is_work),
            response: ResponseEnds::default(),
            is_work: request.is_work,
            is_pair,
            awaits_id: request.api == Ok(Api::Responses),
        }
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
            self.end(is_failure(status));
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
            self.pipeline.last_routes.record(affinity, &unconfirmed.destination);
            self.pipeline.fleet.record_accepted(unconfirmed.uncached_tokens);
        }
    }

    /// Reads a piece of an accepted response.
    pub(crate) fn on_piece(&mut self, piece: &[u8]) {
        let had_output = self.response.has_output();
        if !had_output && is_server_error_event(piece) {
            return self.end(true);
        }
        self.response.read(piece);
        if self.awaits_id
            && let (Some(id), Some(stage)) = (self.response.id(), self.stages.last())
        {
            self.pipeline.stored_responses.record(&id, &stage.engine);
            self.awaits_id = false;
        }
        if self.is_work && had_output {
            self.stages.iter().for_each(|stage| stage.load.record_work());
        } else if self.is_work && self.response.has_output() {
            self.end_prefill();
            self.stages.iter().for_each(|stage| stage.load.record_answer());
        }
    }

    /// Records that the prefill engine of a pair has computed the prompt.
    pub(crate) fn end_prefill(&mut self) {
        if self.stages.len() > 1 {
            self.stages.remove(0).load.record_answer();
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
    pub(crate) fn move_to(&mut self, engine: Option<Arc<Backend>>) {
        // A sample can only be reported for a known rank.
        match (
            &mut self.report,
            engine.as_ref().filter(|engine| !engine.has_ranks() && !engine.worker.is_empty()),
        ) {
            (Some(report), Some(engine)) => {
                report.worker_id.clone_from(&engine.worker);
                report.dp_rank = engine.ranks.first().map_or(0, |rank| rank.dp_rank);
            }
            (report, _) => *report = None,
        }
        self.unconfirmed = self.unconfirmed.take().zip(engine.as_ref()).map(|(before, engine)| Unconfirmed {
            routed: RoutedPrompts(self.pipeline.client.clone(), Vec::new()),
            destination: (engine.address.authority.clone(), before.destination.1),
            ..before
        });
        let stage = |engine: Arc<Backend>| Stage { load: engine.state.add_request(Work::default()), engine };
        self.stages = Vec::from_iter(engine.map(stage));
    }

    /// Ends the request without an answer. An error counts against all its engines; a probe clears a healthy one.
    pub(crate) fn end(&mut self, is_error: bool) {
        for stage in self.stages.drain(..) {
            if is_error && self.is_work {
                stage.engine.state.record_error();
            }
        }
        (self.unconfirmed, self.report) = (None, None);
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let (Some(mut report), Some(usage)) = (self.report.take(), self.response.usage()) else { return };
        let reporting_workers = &self.pipeline.reporting_workers;
        if usage.cached.is_some() && !self.is_pair {
            reporting_workers.insert(report.worker_id.clone(), ());
        }
        // Engines omit `cached_tokens` if it is disabled, and many also if it is 0.
        let is_zero =
            usage.is_final && usage.tokens.is_some() && reporting_workers.get(&report.worker_id).is_some();
        report.cached_tokens = usage.cached.or(is_zero.then_some(0)).filter(|_| !self.is_pair);
        report.prompt_tokens = usage.tokens.or(report.prompt_tokens);
        self.pipeline.client.report_route(report);
    }
}

impl Drop for RoutedPrompts {
    fn drop(&mut self) {
        self.1.drain(..).for_each(|routed| self.0.not_routed(routed));
    }
}
