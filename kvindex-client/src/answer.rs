//! The result of a routing call. It is never an error.

use std::fmt;
use std::time::Duration;

use kvindex_proto::v1;
use tonic::Code;

use crate::error::CallError;

/// The result of a routing call.
#[derive(Debug, Clone, PartialEq)]
pub enum Answer {
    /// The index answered.
    Known(v1::MatchResponse),
    /// The index did not answer. Route without it.
    Unknown {
        /// The cause, for logs and counters.
        reason: UnknownReason,
    },
}

/// Why an answer is unknown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UnknownReason {
    /// No answer within the routing timeout.
    TimedOut {
        /// The timeout.
        after: Duration,
    },
    /// No connection to the node, or the connection was lost during the call.
    Unreachable {
        /// The transport's error.
        reason: String,
    },
    /// The node rejected the query: it is invalid or exceeds a limit of the node.
    Refused {
        /// gRPC status code in snake case, such as `invalid_argument`.
        code: String,
        /// The node's error message. Starts with the invalid field, if there is one.
        message: String,
    },
}

impl Answer {
    /// Returns the response, or `None` if the index did not answer.
    ///
    /// ```
    /// use kvindex_client::{Answer, v1::MatchResponse};
    ///
    /// assert!(Answer::Known(MatchResponse::default()).known().is_some());
    /// ```
    #[must_use]
    pub fn known(self) -> Option<v1::MatchResponse> {
        match self {
            Self::Known(response) => Some(response),
            Self::Unknown { .. } => None,
        }
    }

    pub(crate) fn unknown(error: CallError) -> Self {
        let reason = match error {
            CallError::TimedOut { after } => UnknownReason::TimedOut { after },
            CallError::Unreachable { reason } => UnknownReason::Unreachable { reason },
            CallError::Refused { code, message } => UnknownReason::Refused { code: code_name(code), message },
        };
        // Only at debug level: this happens for every request while the index is down.
        tracing::debug!(%reason, "no answer from the index");
        Self::Unknown { reason }
    }

    /// Converts one result of a batch or stream.
    pub(crate) fn from_parts(response: Option<v1::MatchResponse>, error: Option<v1::Error>) -> Self {
        match (response, error) {
            (Some(response), _) => Self::Known(response),
            (None, error) => {
                let error = error.unwrap_or_default();
                let reason = UnknownReason::Refused { code: error.code, message: error.message };
                tracing::debug!(%reason, "no answer from the index");
                Self::Unknown { reason }
            }
        }
    }
}

impl fmt::Display for UnknownReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TimedOut { after } => write!(f, "no answer within {} ms", after.as_millis()),
            Self::Unreachable { reason } => write!(f, "cannot reach the server: {reason}"),
            Self::Refused { code, message } => write!(f, "refused ({code}): {message}"),
        }
    }
}

/// Returns the code's name in snake case, as in `v1::Error::code`.
fn code_name(code: Code) -> String {
    let mut word = String::new();
    for letter in format!("{code:?}").chars() {
        if letter.is_ascii_uppercase() && !word.is_empty() {
            word.push('_');
        }
        word.push(letter.to_ascii_lowercase());
    }
    word
}
