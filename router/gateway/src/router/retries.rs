//! Sends a request to the best engine, and retries failures on other engines while the breakers
//! allow it.

use axum::http::header;
use axum::response::Response;
use futures_util::FutureExt;
use kvindex_engines::RequestBody;
use kvindex_resilience::Failure;
use std::pin::pin;
use std::sync::Arc;
use tokio::sync::oneshot;

use super::forward::{AttemptError, Forwarding, Writing, insert};
use super::keep_alive::{KeepAlive, event_stream_headers};
use super::relay::relay;
use super::{Downstream, KeptRequest, Router};
use crate::budget::Lease;
use crate::connectors::for_router;
use crate::fleet::{Attempts, Condition};
use crate::pipeline::{
    EligibleEngines, InFlight, MAX_SILENCE, PairCaller, Reservations, Retry, Route, RouteOptions,
    RouteTarget,
};
use crate::records::ServedBy;
use crate::records::{RequestEnd, RequestRecord, is_about_key};
use crate::refusal::Refusal;

/// A route and its reservations.
#[derive(Debug)]
struct ReservedRoute {
    route: Route,
    reservations: Reservations,
}

/// A failed attempt, and the route for its retry.
#[derive(Debug)]
struct FailedAttempt {
    error: AttemptError,
    /// The route for the retry; `None` if no retry follows.
    next: Option<Box<ReservedRoute>>,
}

impl Router {
    pub(super) async fn forward_with_retries(
        &self,
        mut kept: KeptRequest,
        downstream: Downstream<'_>,
    ) -> Result<Response, Refusal> {
        let mut next = self.route_first(&mut kept, downstream.keep_alive).await?;
        let status = &self.pipeline.status;
        status.record_pick(next.route.pick_record(&kept.request, &kept.matched));
        let attempts = kept
            .request
            .open_attempts(&self.fleet().supervisor, &next.route);
        let mut kept = Some(kept);
        let mut served_by = ServedBy::Pick;
        let mut rejection = None;
        loop {
            let failed = match self.attempt(&mut kept, next, &attempts, downstream).await {
                Ok(response) => {
                    status.count_served(served_by);
                    return Ok(response);
                }
                Err(failed) => failed,
            };
            let Some(reserved) = failed.next else {
                // If a retry fails for a reason unrelated to the request, return an earlier
                // engine's rejection (such as status 400), which is more informative.
                let is_invalid = failed.error.failure == Some(Failure::Rejected)
                    && !failed.error.engine_status.is_some_and(is_about_key);
                let error = match rejection {
                    Some(rejection) if !is_invalid => rejection,
                    _ => failed.error,
                };
                let is_unknown_model = error
                    .engine_status
                    .is_some_and(|status| downstream.record.is_unknown_model(status.as_u16()));
                if is_unknown_model && let Some(refusal) = self.fleet().refusal_while_loading() {
                    return Err(refusal);
                }
                downstream
                    .record
                    .end(RequestEnd::from_failure(error.failure));
                return Ok(*error.response);
            };
            if failed.error.failure == Some(Failure::Rejected) {
                rejection = Some(failed.error);
            }
            next = *reserved;
            served_by = ServedBy::Fallback;
        }
    }

    /// Chooses the engines of the first attempt. Keeps a stream open if it may wait for minutes.
    async fn route_first(
        &self,
        kept: &mut KeptRequest,
        keep_alive: &KeepAlive,
    ) -> Result<ReservedRoute, Refusal> {
        if !kept.request.needs_comments(&self.pipeline.options.queue) {
            return self.route(kept, None).await;
        }
        // Request an uncompressed stream: the router may send its own headers, which have no
        // `content-encoding`.
        kept.call.headers.remove(header::ACCEPT_ENCODING);
        let silent_until = (kept.request.arrived + MAX_SILENCE).into();
        let options = RouteOptions {
            sends_comments: true,
            ..RouteOptions::default()
        };
        // Boxed, because few requests need it.
        let routing = Box::pin(self.route_with(kept, None, options));
        keep_alive
            .during(routing, event_stream_headers(), silent_until)
            .await
    }

    async fn route(
        &self,
        kept: &mut KeptRequest,
        retry: Option<Retry>,
    ) -> Result<ReservedRoute, Refusal> {
        let options = RouteOptions {
            is_retry: retry.is_some(),
            ..RouteOptions::default()
        };
        self.route_with(kept, retry, options).await
    }

    async fn route_with(
        &self,
        kept: &mut KeptRequest,
        retry: Option<Retry>,
        options: RouteOptions,
    ) -> Result<ReservedRoute, Refusal> {
        let eligible = || EligibleEngines::find(&kept.request, self.fleet(), retry.clone());
        let (route, reservations) = self
            .pipeline
            .route(&kept.request, &mut kept.matched, eligible, options)
            .await?;
        Ok(ReservedRoute {
            route,
            reservations,
        })
    }

    /// Chooses engines that the router calls directly, after the P/D proxy has failed. No engine
    /// failed the request, so the retry budget is not charged. Returns `None` if only the proxy can
    /// reach the chosen engines.
    async fn route_without_proxy(&self, kept: &mut Option<KeptRequest>) -> Option<ReservedRoute> {
        let kept = kept.as_mut()?;
        kept.request.pair_caller = PairCaller::Router;
        let reserved = Box::pin(self.route(kept, None)).await.ok()?;
        let is_unreachable =
            |target: &RouteTarget| target.engine.state.condition() == Condition::Unreachable;
        if reserved.route.plan.engines().any(is_unreachable) {
            reserved.reservations.cancel();
            return None;
        }
        Some(reserved)
    }

    /// Chooses a route without a pull (a fetch of KV blocks from a peer), after an error that the
    /// pull may have caused. No engine has tried the request without the pull, so the retry budget
    /// is not charged.
    async fn route_without_pull(
        &self,
        kept: &mut Option<KeptRequest>,
        attempts: &Arc<Attempts>,
    ) -> Option<ReservedRoute> {
        kept.as_mut()?.request.forgo_pulls();
        self.route_retry(kept, attempts, Some(Failure::NotSent))
            .await
    }

    /// Chooses the engines for a retry, and charges the retry budget. Returns `None` if the request
    /// cannot be retried.
    async fn route_retry(
        &self,
        kept: &mut Option<KeptRequest>,
        attempts: &Arc<Attempts>,
        after: Option<Failure>,
    ) -> Option<ReservedRoute> {
        let retry = Retry {
            attempts: Arc::clone(attempts),
            after: after?,
        };
        // Boxed, because few requests need it.
        let reserved = Box::pin(self.route(kept.as_mut()?, Some(retry)))
            .await
            .ok()?;
        if let Some(targets) = &reserved.route.retry_targets {
            attempts.pay(targets);
        }
        Some(reserved)
    }

    /// Sends the request along one route. If that fails, chooses the route of the retry.
    async fn attempt(
        &self,
        kept: &mut Option<KeptRequest>,
        reserved: ReservedRoute,
        attempts: &Arc<Attempts>,
        downstream: Downstream<'_>,
    ) -> Result<Response, FailedAttempt> {
        let ReservedRoute {
            route,
            reservations,
        } = reserved;
        let route = &route;
        let Downstream {
            lease, keep_alive, ..
        } = downstream;
        let KeptRequest {
            request,
            matched,
            call,
        } = kept
            .as_mut()
            .expect("a request is retried only if it is kept");
        let mut flight = InFlight::begin(
            &self.pipeline,
            request,
            matched,
            route,
            reservations,
            Arc::clone(attempts),
        );
        let explanation = self.explanation(request, matched, route);
        let body = request.body.clone();
        let overhead = 2 * body.as_ref().map_or(0, RequestBody::overhead_bytes);
        let dispatch = for_router(&route.plan, request.pair_caller, request.api.ok(), body);
        let copies = 1 + dispatch.copies();
        lease.set_request_bytes(copies * call.body.len() + overhead + matched.memory_bytes());
        lease.wait_for_engine(&route.plan.responder().engine.state.progress);
        let call = call.clone();
        let attempt = Forwarding {
            router: self,
            route,
            response_form: request.response_form(),
            status_rules: request.status_rules,
            explanation: &explanation,
            keep_alive,
            silent_until: (request.arrived + MAX_SILENCE).into(),
        };
        let followed = &mut flight;
        let send = move |writing| attempt.run(followed, call, dispatch, writing);
        let mut failed = match self.run_attempt(send, route, kept, attempts, lease).await {
            Ok(mut response) => {
                if !flight.on_status(response.status()) {
                    return Ok(response);
                }
                for (name, value) in explanation {
                    insert(response.headers_mut(), name, &value);
                }
                return Ok(relay(response, flight, downstream.error_form, lease));
            }
            Err(failed) => failed,
        };
        end_failed_attempt(
            &mut flight,
            &failed.error,
            kept.is_some(),
            downstream.record,
        );
        keep_alive.record_failure();
        if failed.next.is_none() {
            let next = if failed.error.is_proxy_unusable {
                self.route_without_proxy(kept).await
            } else if flight.has_failed_pull() {
                self.route_without_pull(kept, attempts).await
            } else {
                self.route_retry(kept, attempts, failed.error.failure).await
            };
            failed.next = next.map(Box::new);
        }
        Err(failed)
    }

    /// Waits for an attempt's first output, or until its engine hangs and the request has another
    /// route. Drops the kept request once it is sent, if memory is scarce.
    async fn run_attempt<Sending: Future<Output = Result<Response, AttemptError>>>(
        &self,
        send: impl FnOnce(Writing) -> Sending,
        route: &Route,
        kept: &mut Option<KeptRequest>,
        attempts: &Arc<Attempts>,
        lease: &Lease,
    ) -> Result<Response, FailedAttempt> {
        // Abandon a hung engine only if the router calls it directly. Behind a proxy, a retry would
        // use the same proxy.
        let may_leave = kept
            .as_ref()
            .is_some_and(|kept| kept.request.pair_caller.is_direct(&route.plan));
        let (writing, written) = oneshot::channel::<()>();
        let running = pin!(send(Arc::new(writing)));
        let leaving = async {
            let mut written = pin!(written.fuse());
            let mut kept_bytes = None;
            loop {
                tokio::select! {
                    _ = &mut written => {
                        // The body is sent, so only a retry needs it. Drop it if other requests
                        // need the memory.
                        kept_bytes = lease.keep_request();
                        if kept_bytes.is_none() {
                            *kept = None;
                            lease.set_request_bytes(0);
                        }
                    }
                    () = attempts.signals.should_leave(), if may_leave => {
                        let retry = self.route_retry(kept, attempts, Some(Failure::Left));
                        if let Some(reserved) = retry.await {
                            drop(kept_bytes);
                            return Box::new(reserved);
                        }
                    }
                }
            }
        };
        tokio::select! {
            // Poll the attempt first. A failed connection also drops the body, which `leaving`
            // would mistake for the body having been sent.
            biased;
            result = running => result.map_err(|error| FailedAttempt { error, next: None }),
            reserved = leaving => Err(FailedAttempt {
                error: AttemptError::unanswered(Failure::Left, "the engine hangs".to_owned()),
                next: Some(reserved),
            }),
        }
    }
}

/// Logs and ends a failed attempt.
fn end_failed_attempt(
    flight: &mut InFlight,
    error: &AttemptError,
    is_body_kept: bool,
    record: &RequestRecord,
) {
    // Do not warn about a client's mistake: the access log has the request, and no operator needs
    // to act.
    let is_unknown_model = error
        .engine_status
        .is_some_and(|status| record.is_unknown_model(status.as_u16()));
    let is_client_error = is_unknown_model || error.failure == Some(Failure::Rejected);
    if !is_client_error && let Some(engine) = flight.awaited_engine() {
        let address = &engine.address.authority;
        tracing::warn!(engine = address, worker = engine.worker, is_body_kept, error = %error.cause, "forwarding failed");
    }
    if let (Some(Failure::Rejected), Some(engine)) = (error.failure, flight.awaited_engine()) {
        record.set_rejected_by(&engine.address.authority, &engine.worker);
    }
    if let Some(status) = error.engine_status {
        flight.on_failed_status(status);
    }
    flight.end_attempt(RequestEnd::from_failure(error.failure), is_body_kept);
}
