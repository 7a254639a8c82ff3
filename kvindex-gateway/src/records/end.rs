//! How a request has ended, and who is to blame. This value is made once, and everything else follows from it:
//!
//! | end | log | the client's result | breakers | schedulers |
//! |---|---|---|---|---|
//! | `Served` | `served` | served | a success | served |
//! | `Unreported` | `unreported` | served or unknown | a success, if the engine is in service | served |
//! | `Cancelled` | `cancelled` | cancelled | nothing | served if accepted, or else cancelled |
//! | `Refused` | `refused` | invalid or failed | nothing | cancelled |
//! | `EngineRefused` | `engine_refused` | invalid | nothing | cancelled |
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
    /// An engine has answered with an error that the request has caused.
    EngineRefused,
    /// An engine has answered with an error of its own, or has stopped answering. `None` if a proxy hides which one.
    EngineFailed(Option<Failure>),
    /// The client has left. A picker sees the same if the gateway loses the engine within a response.
    Cancelled,
    /// The gateway does not show the picker how responses end.
    Unreported,
}

impl RequestEnd {
    /// Returns the end of a request whose engine has answered with an error.
    pub(crate) fn of_engine_error(status: StatusCode) -> Self {
        match Failure::of_status(status.as_u16()) {
            Some(failure) => Self::EngineFailed(Some(failure)),
            None => Self::EngineRefused,
        }
    }

    /// Returns what the breakers learn.
    pub(crate) fn for_breakers(self, may_retry: bool) -> Outcome {
        match self {
            Self::Served | Self::Unreported => Outcome::Served,
            Self::EngineFailed(Some(failure)) => Outcome::Failed { failure, may_retry },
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
            Self::EngineRefused | Self::EngineFailed(_) => Some(self.name()),
            Self::Served | Self::Cancelled | Self::Unreported => None,
        }
    }
}
