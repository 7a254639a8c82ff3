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

/// Decides which statuses of an engine fail an attempt at one request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StatusRules {
    /// The statuses that blame the request, although another engine may serve it.
    rejections: &'static [u16],
}

impl StatusRules {
    /// For a request that no other engine could serve.
    pub(crate) const NO_REJECTIONS: Self = Self { rejections: &[] };
    /// For a key that no engine has accepted. Anybody can send such requests, so their 401 gets no retry.
    pub(crate) const UNKNOWN_KEY: Self = Self { rejections: &[400] };
    pub(crate) const KNOWN_KEY: Self = Self {
        rejections: &[400, 401, 403],
    };

    /// Returns `None` for a success, and for an error that only the request can have caused.
    pub(crate) fn failure_of(self, status: StatusCode) -> Option<Failure> {
        if self.rejections.contains(&status.as_u16()) {
            return Some(Failure::Rejected);
        }
        Failure::of_status(status.as_u16())
    }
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
