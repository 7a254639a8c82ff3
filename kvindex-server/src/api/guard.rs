//! Middleware that checks every call before its body is read: authentication, rights, rate limits and overload.

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use std::sync::Arc;
use tonic::Status;

use super::Api;
use super::arrived::Arrived;
use super::body_limits::{BodyLimiter, CallBudget};
use super::error::{ApiError, ApiErrorKind};
use super::observe::Method;
use crate::access::{Caller, NotAdmitted, RateLimited, units};

/// Adds the caller to the request and passes it on, or refuses the call.
pub(super) async fn guard<F: Future<Output = Response>>(
    api: &Api,
    method: Method,
    mut request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    let grpc = method.is_grpc();
    let refuse = |error: ApiError| {
        if grpc { Status::from(error).into_http::<Body>() } else { error.into_response() }
    };
    // tonic accepts any method, but only POST calls are recognized as queries and charged.
    if grpc && request.method() != axum::http::Method::POST {
        return ApiError::new(ApiErrorKind::MethodNotAllowed, "gRPC calls must use POST").into_response();
    }
    // Health checks are answered without a token and under any load.
    if method.is_health() {
        return next(request).await;
    }
    if method.is_page() {
        let budget = api.admit_page();
        return match budget {
            Ok(budget) => budget.wrap_response(next(request).await).unwrap_or_else(refuse),
            Err(full) => refuse(full),
        };
    }
    let caller = if method.is_metrics() && api.access.has_open_metrics() {
        Caller::unrestricted()
    } else {
        match api.access.authenticate(authorization(request.headers())) {
            Ok(caller) => caller,
            Err(auth_error) => {
                api.access.metrics().record_refusal("unauthenticated");
                return refuse(auth_error.into());
            }
        }
    };
    let admitted = api.admit(&caller, method, Arrived::of(&request));
    let budget = match admitted {
        Ok(budget) => budget,
        Err(error) => {
            let outcome = if error.is_denied() { "denied" } else { "limited" };
            if error.is_denied() {
                api.access.metrics().record_refusal("denied");
            } else {
                // The caller is authorized, even though this call is refused for now.
                crate::net::mark_authorized(request.extensions());
            }
            if let Some(name) = caller.name() {
                api.access.metrics().record_call(name, outcome);
            }
            api.body_limits.discard(request.into_body());
            return refuse(error);
        }
    };
    crate::net::mark_authorized(request.extensions());
    request.extensions_mut().insert(caller.clone());
    let limiter = BodyLimiter::new(Arc::clone(&budget), method.is_stream(), &api.body_limits);
    let request = request.map(|body| limiter.wrap(body));
    let response = next(request).await;
    let response = if method.is_stream() {
        // Streams have their own limit, and their buffered bytes belong to the request's body.
        response
    } else {
        budget.wrap_response(response).unwrap_or_else(|full| {
            api.access.metrics().record_refusal("overload");
            refuse(full)
        })
    };
    api.record_outcome(&caller, &response);
    response
}

fn authorization(headers: &HeaderMap) -> Option<&[u8]> {
    headers.get(header::AUTHORIZATION).map(|value| value.as_bytes())
}

impl Api {
    /// Checks rights, rate limits, overload and the number of open calls.
    fn admit(&self, caller: &Caller, method: Method, arrived: Arrived) -> Result<Arc<CallBudget>, ApiError> {
        if let Some(right) = method.right() {
            caller.require(right)?;
        }
        if method.is_query() {
            if !method.is_batch() {
                self.charge(caller, 1)?;
            }
            self.admission.check(arrived.wait_limit()).map_err(|refused| self.not_admitted(refused))?;
        }
        let open = self.access.metrics().in_flight().clone();
        let budget = CallBudget::new(open, &self.body_limits, caller.name());
        budget.inspect_err(|_| self.access.metrics().record_refusal("overload"))
    }

    /// Counts a request for the status page as an open call. The page needs no token, so it does not mark the
    /// connection as authorized.
    fn admit_page(&self) -> Result<Arc<CallBudget>, ApiError> {
        let budget = CallBudget::new(self.access.metrics().in_flight().clone(), &self.body_limits, None);
        budget.inspect_err(|_| self.access.metrics().record_refusal("overload"))
    }

    /// Charges queries to the rate limit of the caller's token.
    pub(super) fn charge(&self, caller: &Caller, queries: usize) -> Result<(), ApiError> {
        caller.charge(queries).map_err(|limited| self.rate_limited(limited))
    }

    /// Charges queries to the tenant's rate limit.
    pub(super) fn charge_tenant(
        &self,
        caller: &Caller,
        tenant: &str,
        queries: usize,
    ) -> Result<(), ApiError> {
        caller.charge_tenant(tenant, queries).map_err(|limited| self.rate_limited(limited))
    }

    /// Charges the cost of tokenizing a text, before that is done: one query for each unit of work in the admission
    /// queue. The query with the resulting token ids is charged separately.
    pub(crate) fn charge_text(&self, caller: &Caller, tenant: &str, bytes: usize) -> Result<(), ApiError> {
        let queries = usize::try_from(units(1, bytes)).unwrap_or(usize::MAX);
        self.charge_tenant(caller, tenant, queries)?;
        self.charge(caller, queries)
    }

    /// Counts a call that was refused because of overload.
    pub(crate) fn record_overload(&self) {
        self.access.metrics().record_refusal("overload");
    }

    /// Counts a query that got no slot, and returns the error for its caller.
    pub(super) fn not_admitted(&self, refused: NotAdmitted) -> ApiError {
        self.access.metrics().record_refusal(match refused {
            NotAdmitted::Overloaded => "overload",
            NotAdmitted::DeadlinePassed => "deadline",
        });
        refused.into()
    }

    fn rate_limited(&self, limited: RateLimited) -> ApiError {
        self.access.metrics().record_refusal(limited.metric_label());
        limited.into()
    }

    fn record_outcome(&self, caller: &Caller, response: &Response) {
        let code =
            response.headers().get("grpc-status").map(|value| tonic::Code::from_bytes(value.as_bytes()));
        let is = |grpc: tonic::Code, http: u16| code == Some(grpc) || response.status().as_u16() == http;
        let outcome = if is(tonic::Code::PermissionDenied, 403) {
            self.access.metrics().record_refusal("denied");
            "denied"
        } else if response.headers().contains_key(header::RETRY_AFTER) {
            "limited"
        } else {
            "answered"
        };
        if let Some(name) = caller.name() {
            self.access.metrics().record_call(name, outcome);
        }
    }
}
