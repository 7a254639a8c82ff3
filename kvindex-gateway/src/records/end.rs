//! How a request has ended, and who is to blame. This value is made once, and everything else follows from it:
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
//! An attempt that fails has such a value too. It becomes that of the request if no retry follows.

use axum::http::StatusCode;
use kvindex_resilience::{Failure, Outcome};

use crate::refusal::RefusalReason;

#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum RequestEnd {
    /// The whole answer has passed.
    Served,
    /// Picker or router has refused the request, or has ended it.
    Refused(RefusalReason),
    /// An engine has answered with an error that blames the request. With [`Failure::Rejected`], the engine may be the
    /// cause all the same.
    EngineRefused(Option<Failure>),
    /// An engine has answered with an error of its own, or has stopped answering. `None` if a proxy hides which one.
    EngineFailed(Option<Failure>),
    /// The client has left. A picker sees the same if the gateway loses the engine within a response.
    Cancelled,
    /// The gateway does not show the picker how responses end.
    Unreported,
}

/// Decides what a *rejection* means for one request: an error status that blames the request, such as 400, 401 or 422.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StatusRules {
    /// No other engine could serve the request, so a rejection says nothing about this one.
    Pinned,
    /// No engine has served the request's key. Anybody can send such requests, so their 401 or 403 gets no retry.
    UnknownKey,
    KnownKey,
}

impl StatusRules {
    /// Returns `None` for a success, and for an error that only the request can have caused.
    fn failure_of(self, status: StatusCode) -> Option<Failure> {
        let is_error = status.is_client_error() || status.is_server_error();
        let is_rejection = is_error && self != Self::Pinned;
        Failure::of_status(status.as_u16()).or(is_rejection.then_some(Failure::Rejected))
    }

    /// Returns the failure of a status after which the router may try another engine.
    pub(crate) fn retried_failure(self, status: StatusCode) -> Option<Failure> {
        if self == Self::UnknownKey && is_about_key(status) {
            return None;
        }
        self.failure_of(status)
    }
}

pub(crate) fn is_about_key(status: StatusCode) -> bool {
    matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
}

impl RequestEnd {
    /// Returns the end of a request whose engine has answered with an error.
    pub(crate) fn of_engine_error(status: StatusCode, rules: StatusRules) -> Self {
        match rules.failure_of(status) {
            None => Self::EngineRefused(None),
            failure => Self::of_failure(failure),
        }
    }

    /// Returns the end of a request whose attempt has failed.
    pub(crate) fn of_failure(failure: Option<Failure>) -> Self {
        match failure {
            Some(Failure::Rejected) => Self::EngineRefused(failure),
            _ => Self::EngineFailed(failure),
        }
    }

    /// Returns what the breakers learn.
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

    /// Returns why the client has got an error; `None` if it has got none.
    pub(super) fn error_reason(self) -> Option<&'static str> {
        match self {
            Self::Refused(reason) => Some(reason.name()),
            Self::EngineRefused(_) | Self::EngineFailed(_) => Some(self.name()),
            Self::Served | Self::Cancelled | Self::Unreported => None,
        }
    }
}
