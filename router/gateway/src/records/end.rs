//! How a request ended, and which party is at fault. The end is determined once, and all other
//! results derive from it:
//!
//! | end | log | the client's result | breakers | schedulers |
//! |---|---|---|---|---|
//! | `Served` | `served` | served | a success | served |
//! | `Unreported` | `unreported` | served or unknown | a success, if the engine is in service | served |
//! | `Cancelled` | `cancelled` | cancelled | nothing | served if accepted, or else cancelled |
//! | `Refused` | `refused` | invalid or failed | nothing | cancelled |
//! | `EngineRefused` | `engine_refused` | invalid | a rejection, if another engine may serve the request | as `EngineFailed` |
//! | `EngineFailed` | `engine_failed` | failed | the failure | failed, if the breakers blame the engine |
//!
//! A failed attempt has an end too, which becomes the request's end if no retry follows.

use axum::http::StatusCode;
use kvindex_resilience::{Failure, Outcome};

use crate::refusal::RefusalReason;

#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum RequestEnd {
    /// The whole response was forwarded.
    Served,
    /// The picker or router refused or aborted the request.
    Refused(RefusalReason),
    /// An engine returned an error that blames the request. With [`Failure::Rejected`], the engine
    /// may still be the cause.
    EngineRefused(Option<Failure>),
    /// An engine returned an error of its own, or stopped responding. `None` if a proxy hides which
    /// engine failed.
    EngineFailed(Option<Failure>),
    /// The client disconnected. A picker cannot distinguish this from the gateway losing its
    /// connection to the engine during the response.
    Cancelled,
    /// The gateway does not report to the picker how responses end.
    Unreported,
}

/// How to handle a *rejection* of one request: an error status that blames the request, such as
/// 400, 401 or 422.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StatusRules {
    /// No other engine could serve the request, so a rejection is no evidence against the engine
    /// that sent it.
    Pinned,
    /// No engine has served the request's API key. Any client can send such a request without a
    /// valid key, so a 401 or 403 is not retried.
    UnknownKey,
    KnownKey,
}

impl StatusRules {
    /// Classifies a status; `None` for a success, or for an error that only the request can have
    /// caused.
    fn classify(self, status: StatusCode) -> Option<Failure> {
        let is_error = status.is_client_error() || status.is_server_error();
        let is_rejection = is_error && self != Self::Pinned;
        Failure::from_status(status.as_u16()).or(is_rejection.then_some(Failure::Rejected))
    }

    /// Returns the failure for `status` if the router may retry on another engine.
    pub(crate) fn retried_failure(self, status: StatusCode) -> Option<Failure> {
        if self == Self::UnknownKey && is_about_key(status) {
            return None;
        }
        self.classify(status)
    }
}

pub(crate) fn is_about_key(status: StatusCode) -> bool {
    matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
}

impl RequestEnd {
    /// Classifies an engine's error status.
    pub(crate) fn from_engine_error(status: StatusCode, rules: StatusRules) -> Self {
        match rules.classify(status) {
            None => Self::EngineRefused(None),
            failure => Self::from_failure(failure),
        }
    }

    /// Classifies a failed attempt.
    pub(crate) fn from_failure(failure: Option<Failure>) -> Self {
        match failure {
            Some(Failure::Rejected) => Self::EngineRefused(failure),
            _ => Self::EngineFailed(failure),
        }
    }

    /// Returns the outcome to report to the circuit breakers.
    pub(crate) fn for_breakers(self, may_retry: bool) -> Outcome {
        match self {
            Self::Served | Self::Unreported => Outcome::Served,
            Self::EngineFailed(Some(failure)) | Self::EngineRefused(Some(failure)) => {
                Outcome::Failed { failure, may_retry }
            }
            _ => Outcome::Cancelled,
        }
    }

    pub(crate) fn is_error(self) -> bool {
        self.error_reason().is_some()
    }

    pub(super) fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the reason for the error that the client received, if any.
    pub(super) fn error_reason(self) -> Option<&'static str> {
        match self {
            Self::Refused(reason) => Some(reason.name()),
            Self::EngineRefused(_) | Self::EngineFailed(_) => Some(self.name()),
            Self::Served | Self::Cancelled | Self::Unreported => None,
        }
    }
}
