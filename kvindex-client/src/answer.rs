//! The result of a routing call. It is never an error.

use std::fmt;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use kvindex_proto::{code_name, parse_code, v1};
use tonic::Code;

use crate::error::CallError;

/// Minimum time between two warnings of one kind. While the index is down, every request would
/// cause one.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The result of a query. A query *fails open*: if the index is down, it returns `Unknown` instead
/// of an error.
///
/// ```
/// use kvindex_client::{Answer, Client, ClientConfig, PromptTokens};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), kvindex_client::ConnectError> {
/// // No node listens on this port.
/// let client = Client::connect(ClientConfig::new("127.0.0.1:1"))?;
/// let answer = client.match_tokens(&PromptTokens::new("llama", &[1, 2, 3])).await;
/// assert!(matches!(answer, Answer::Unknown { .. }));
/// assert!(answer.workers().is_empty());
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::large_enum_variant)] // the large variant is the usual one
#[must_use = "the answer may be `Unknown`"]
pub enum Answer {
    /// The index answered. If the query cannot match, `no_match` says why.
    Known(v1::MatchResponse),
    /// The index did not answer. Route without it. The first such answer is logged as a warning,
    /// later ones at most once a minute.
    Unknown {
        /// The cause, for logs and counters.
        reason: UnknownReason,
    },
}

/// Why an answer is unknown.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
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
        /// The gRPC status code.
        code: Code,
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

    /// Returns the matches of all workers in short form, longest first; none if the index did not
    /// answer, or if the query did not ask for them.
    pub fn lengths(&self) -> impl Iterator<Item = v1::StreamLength<'_>> {
        let lengths = match self {
            Self::Known(response) => &response.lengths[..],
            Self::Unknown { .. } => &[],
        };
        lengths.iter().flat_map(v1::MatchLength::streams)
    }

    /// Returns the best workers, best first; none if the index did not answer.
    #[must_use]
    pub fn workers(&self) -> &[v1::WorkerMatch] {
        match self {
            Self::Known(response) => &response.workers,
            Self::Unknown { .. } => &[],
        }
    }

    pub(crate) fn unknown(error: CallError) -> Self {
        let reason = match error {
            CallError::TimedOut { after } => UnknownReason::TimedOut { after },
            CallError::Unreachable { reason } => UnknownReason::Unreachable { reason },
            CallError::Refused { code, message } => UnknownReason::Refused { code, message },
        };
        Self::logged(reason)
    }

    /// Converts the result of one query.
    pub(crate) fn from_parts(
        response: Option<v1::MatchResponse>,
        error: Option<v1::Error>,
    ) -> Self {
        static LAST_WARNING: Mutex<Option<Instant>> = Mutex::new(None);
        let Some(response) = response else {
            let error = error.unwrap_or_default();
            return Self::logged(UnknownReason::Refused {
                code: parse_code(&error.code),
                message: error.message,
            });
        };
        // Do not warn about short prompts or unknown LoRA adapters, which are part of normal
        // traffic.
        if let Some(no_match) = &response.no_match
            && !matches!(
                no_match.reason(),
                v1::NoMatchReason::ShortPrompt | v1::NoMatchReason::UnknownAdapter
            )
            && is_due(&LAST_WARNING, Instant::now())
        {
            tracing::warn!(reason = no_match.message, "query to kvindex cannot match");
        }
        Self::Known(response)
    }

    fn logged(reason: UnknownReason) -> Self {
        static LAST_WARNING: Mutex<Option<Instant>> = Mutex::new(None);
        if is_due(&LAST_WARNING, Instant::now()) {
            tracing::warn!(%reason, "no answer from kvindex; routing without it");
        } else {
            tracing::debug!(%reason, "no answer from kvindex; routing without it");
        }
        Self::Unknown { reason }
    }
}

/// Returns true if a warning is due, and records its time in `last`.
fn is_due(last: &Mutex<Option<Instant>>, now: Instant) -> bool {
    let Ok(mut last) = last.try_lock() else {
        return false;
    };
    let is_due = last.is_none_or(|last| now.saturating_duration_since(last) >= WARNING_INTERVAL);
    if is_due {
        *last = Some(now);
    }
    is_due
}

impl fmt::Display for UnknownReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TimedOut { after } => write!(f, "no answer within {} ms", after.as_millis()),
            Self::Unreachable { reason } => write!(f, "cannot reach the server: {reason}"),
            Self::Refused { code, message } => {
                write!(f, "refused ({}): {message}", code_name(*code))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_warning_is_logged_then_one_per_minute() {
        let last = Mutex::new(None);
        let start = Instant::now();
        let logged =
            [0, 1, 59, 60, 61].map(|seconds| is_due(&last, start + Duration::from_secs(seconds)));
        assert_eq!(logged, [true, false, false, true, false]);
    }
}
