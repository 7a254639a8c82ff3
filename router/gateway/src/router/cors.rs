//! Controls which web pages may call the router (CORS).
//!
//! The router replaces the engines' CORS headers with its own, because a preflight names no model,
//! and the router's own responses need the headers too. It never allows cookies, because a client's
//! key is an ordinary header.
//!
//! Every request from a disallowed origin is refused, not only its preflight: a `text/plain` POST
//! needs no preflight, and would run inference. Desktop applications send origins that no ordinary
//! web page can have, and are always allowed.
//!
//! No other origin is allowed by default, because any page could otherwise use the engines in a
//! private network.

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use kvindex_net::{LogThrottle, has_foreign_origin};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use tower::{Layer, ServiceExt};
use tower_http::cors::{AllowHeaders, AllowOrigin, Any, CorsLayer};

use crate::refusal::{Refusal, RefusalReason};
use crate::server::AllowedPage;

/// How long a browser may cache a preflight response, as with vLLM and SGLang.
const MAX_AGE: Duration = Duration::from_secs(600);

/// The origins of the web pages that may call the router, besides its own. The default is none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AllowedOrigins {
    /// Every origin.
    Any,
    /// Only these origins, such as `https://chat.example.com`.
    Listed(Vec<String>),
}

impl Default for AllowedOrigins {
    fn default() -> Self {
        Self::Listed(Vec::new())
    }
}

/// The error returned when parsing [`AllowedOrigins`] fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("must be *, none, or origins without a path, such as https://chat.example.com")]
pub struct InvalidOrigins;

impl FromStr for AllowedOrigins {
    type Err = InvalidOrigins;

    /// Parses `*`, `none`, or a comma-separated list of origins.
    fn from_str(text: &str) -> Result<Self, InvalidOrigins> {
        match text {
            "*" => return Ok(Self::Any),
            "none" => return Ok(Self::Listed(Vec::new())),
            _ => {}
        }
        let origins: Vec<_> = text
            .split(',')
            .map(|origin| origin.trim().to_owned())
            .collect();
        let is_origin = |origin: &String| {
            let host = origin.split_once("://").map_or("", |(_, host)| host);
            !host.is_empty() && !host.contains(['/', '*'])
        };
        if !origins.iter().all(is_origin) {
            return Err(InvalidOrigins);
        }
        Ok(Self::Listed(origins))
    }
}

impl AllowedOrigins {
    fn contains(&self, origin: &HeaderValue) -> bool {
        let is_equal = |listed: &String| listed.as_bytes().eq_ignore_ascii_case(origin.as_bytes());
        match self {
            Self::Any => true,
            Self::Listed(origins) => origins.iter().any(is_equal),
        }
    }
}

/// The state of [`answer`].
#[derive(Debug)]
pub(super) struct OriginCheck {
    allowed: AllowedOrigins,
    /// Answers preflights and adds the headers, for requests that were not refused.
    cors: CorsLayer,
    refusals: LogThrottle,
}

impl OriginCheck {
    pub(super) fn new(allowed: AllowedOrigins) -> Self {
        let granted = match allowed {
            AllowedOrigins::Any => AllowOrigin::any(),
            AllowedOrigins::Listed(_) => AllowOrigin::mirror_request(),
        };
        let cors = CorsLayer::new()
            .allow_origin(granted)
            .allow_methods([Method::GET, Method::POST, Method::DELETE])
            // Repeat the requested header names, because `*` does not include `authorization`.
            .allow_headers(AllowHeaders::mirror_request())
            // Clients read `retry-after` and `x-request-id`.
            .expose_headers(Any)
            .max_age(MAX_AGE)
            .vary([header::ORIGIN]);
        Self {
            allowed,
            cors,
            refusals: LogThrottle::default(),
        }
    }

    fn refuse(&self, origin: &HeaderValue) -> Response {
        if self.refusals.is_due() {
            tracing::warn!(
                ?origin,
                "refused a request from a web page; if the page is yours, add its origin to --allow-origins"
            );
        }
        let message = format!(
            "origin: {origin:?} may not call the router; its operator can add it to --allow-origins"
        );
        let refusal = Refusal::new(RefusalReason::OtherOrigin, message);
        ([(header::VARY, "origin")], refusal).into_response()
    }
}

/// Returns true for the origin of a desktop application, such as `tauri://localhost` or
/// `http://tauri.localhost`.
fn is_application(origin: &HeaderValue) -> bool {
    let origin = origin.to_str().unwrap_or_default().to_ascii_lowercase();
    match origin.split_once("://") {
        Some(("http" | "https", authority)) => {
            let host = authority.split(':').next().unwrap_or_default();
            host.ends_with(".localhost")
        }
        Some(_) => true,
        // Do not treat the origin `null` as an application, because any page can send it from a
        // sandboxed frame.
        None => false,
    }
}

/// Middleware that answers preflights, refuses disallowed origins, and adds CORS headers to
/// responses for web pages.
pub(super) async fn answer(
    State(check): State<Arc<OriginCheck>>,
    mut request: Request,
    next: Next,
) -> Response {
    let Some(origin) = request.headers().get(header::ORIGIN).cloned() else {
        return next.run(request).await;
    };
    if check.allowed.contains(&origin) {
        request.extensions_mut().insert(AllowedPage);
    } else if !is_application(&origin) && has_foreign_origin(&request) {
        return check.refuse(&origin);
    }
    let routes = next.map_response(|mut response: Response| {
        remove_cors_headers(response.headers_mut());
        response
    });
    let Ok(response) = check.cors.layer(routes).oneshot(request).await;
    response
}

fn remove_cors_headers(headers: &mut HeaderMap) {
    let names = headers
        .keys()
        .filter(|name| name.as_str().starts_with("access-control-"));
    let names: Vec<_> = names.cloned().collect();
    for name in names {
        headers.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_that_no_browser_sends_is_no_origin() {
        assert_eq!("*".parse(), Ok(AllowedOrigins::Any));
        assert_eq!("none".parse(), Ok(AllowedOrigins::Listed(Vec::new())));
        for invalid in [
            "",
            "a.com",
            "https://a.com/",
            "https://*.a.com",
            "http://a,*",
        ] {
            assert!(invalid.parse::<AllowedOrigins>().is_err(), "{invalid}");
        }
    }
}
