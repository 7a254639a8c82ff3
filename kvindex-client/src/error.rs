//! Errors of calls, and what they mean for the endpoint.

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use tonic::{Code, Status};

use crate::stats::CallOutcome;

/// Why a call to a node failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// No answer within the call's timeout. The call may have taken effect.
    #[error("no answer within {} ms", after.as_millis())]
    TimedOut {
        /// The timeout.
        after: Duration,
    },
    /// No connection to the node, or the connection was lost during the call.
    #[error("cannot reach the server: {reason}")]
    Unreachable {
        /// The transport's error.
        reason: String,
    },
    /// The node rejected the call.
    #[error("{message}")]
    Refused {
        /// gRPC status code.
        code: Code,
        /// The node's error message. Starts with the invalid field, if there is one.
        message: String,
        /// How long to pause before repeating the call. Set if the cause may pass: a rate limit,
        /// overload, or an engine that failed to tokenize.
        retry_after: Option<Duration>,
    },
}

impl CallError {
    /// Returns true if the same call may succeed later: the node was unreachable, unavailable or
    /// too slow.
    ///
    /// ```
    /// use kvindex_client::CallError;
    ///
    /// let away = CallError::Unreachable { reason: "connection refused".into() };
    /// assert!(away.is_retryable());
    /// ```
    ///
    /// Overload (`ResourceExhausted`) does not count, because an immediate retry would add to it.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::TimedOut { .. } | Self::Unreachable { .. } => true,
            Self::Refused { code, .. } => {
                matches!(
                    code,
                    Code::Unavailable | Code::Aborted | Code::DeadlineExceeded
                )
            }
        }
    }

    pub(crate) fn from_status(status: &Status) -> Self {
        // These codes indicate a transport failure if the status has an underlying error
        // (`source()`). Errors that the node itself returns have none.
        let broken = matches!(
            status.code(),
            Code::Unavailable | Code::Unknown | Code::Cancelled
        );
        match status.source() {
            Some(source) => match crate::tls::describe_error(source) {
                Some(reason) => Self::Unreachable { reason },
                None if broken => Self::Unreachable {
                    reason: root_cause(source),
                },
                None => Self::refused(status),
            },
            None => Self::refused(status),
        }
    }

    fn refused(status: &Status) -> Self {
        let pushback = status.metadata().get(PUSHBACK);
        let millis = pushback.and_then(|value| value.to_str().ok()?.parse().ok());
        Self::Refused {
            code: status.code(),
            message: status.message().to_owned(),
            retry_after: millis.map(Duration::from_millis),
        }
    }
}

/// Returns the innermost cause. Transports wrap "connection refused" in several layers of
/// "transport error".
pub(crate) fn root_cause(error: &(dyn Error + 'static)) -> String {
    let mut innermost = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    innermost.to_string()
}

/// The outcome of a call, as recorded for its endpoint.
#[derive(Debug, Clone)]
pub(crate) struct CallVerdict {
    pub(crate) outcome: CallOutcome,
    /// The error message.
    pub(crate) text: String,
    /// True if the call was never sent and so had no effect.
    pub(crate) unsent: bool,
    /// Minimum latency to record if an overloaded node refused the call, so that its quick refusals
    /// do not make it look fast.
    pub(crate) penalty: Duration,
    /// Grace period: a timeout counts against the endpoint only if it has answered nothing for this
    /// long.
    pub(crate) tolerated_pause: Duration,
}

impl CallVerdict {
    pub(crate) fn answered() -> Self {
        Self {
            outcome: CallOutcome::Answered,
            text: String::new(),
            unsent: false,
            penalty: Duration::ZERO,
            tolerated_pause: Duration::ZERO,
        }
    }

    pub(crate) fn cancelled() -> Self {
        Self {
            outcome: CallOutcome::Cancelled,
            ..Self::answered()
        }
    }

    pub(crate) fn stale() -> Self {
        Self {
            outcome: CallOutcome::Stale,
            ..Self::answered()
        }
    }

    pub(crate) fn timed_out() -> Self {
        Self {
            outcome: CallOutcome::TimedOut,
            text: "no answer in time".into(),
            ..Self::answered()
        }
    }

    /// Classifies a failed call that had the given timeout.
    pub(crate) fn from_status(status: &Status, error: &CallError, timeout: Duration) -> Self {
        let code = status.code();
        // An overloaded node sends a pushback time; a node that rejects an oversized query does
        // not.
        let is_overloaded =
            code == Code::ResourceExhausted && status.metadata().contains_key(PUSHBACK);
        let outcome = match error {
            CallError::TimedOut { .. } => CallOutcome::TimedOut,
            CallError::Unreachable { .. } => CallOutcome::Unavailable,
            CallError::Refused { .. } if is_overloaded => CallOutcome::Overloaded,
            CallError::Refused { code, .. } => match code {
                Code::Unavailable
                | Code::Aborted
                | Code::Internal
                | Code::Unknown
                | Code::DataLoss => CallOutcome::Unavailable,
                _ => CallOutcome::Refused,
            },
        };
        Self {
            outcome,
            text: error.to_string(),
            unsent: has_cause::<tonic::ConnectError>(status),
            penalty: timeout,
            tolerated_pause: Duration::ZERO,
        }
    }

    /// Returns true if the endpoint caused the failure, so that another one may succeed.
    pub(crate) fn is_endpoint_failure(&self) -> bool {
        matches!(
            self.outcome,
            CallOutcome::Unavailable | CallOutcome::Overloaded | CallOutcome::TimedOut
        )
    }
}

/// Header in which a node sends the time to wait before a retry.
const PUSHBACK: &str = "grpc-retry-pushback-ms";

/// Returns true if an error of type `E` is among the status's causes.
fn has_cause<E: Error + 'static>(status: &Status) -> bool {
    std::iter::successors(status.source(), |&error| error.source()).any(|error| error.is::<E>())
}

/// Runs a call with a timeout that includes connecting.
pub(crate) async fn with_timeout<T>(
    after: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, (CallError, CallVerdict)> {
    match tokio::time::timeout(after, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        // The transport has the same timeout and may fire first.
        Ok(Err(status)) if has_cause::<tonic::TimeoutExpired>(&status) => {
            Err((CallError::TimedOut { after }, CallVerdict::timed_out()))
        }
        Ok(Err(status)) => {
            let error = CallError::from_status(&status);
            let verdict = CallVerdict::from_status(&status, &error, after);
            Err((error, verdict))
        }
        Err(_) => Err((CallError::TimedOut { after }, CallVerdict::timed_out())),
    }
}

/// Why a client cannot be created. An unreachable node is not such an error: the client connects at
/// the first call, and reconnects when a connection is lost.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// No address was given.
    #[error("servers is empty: give at least one address, such as http://127.0.0.1:9590")]
    NoServer,
    /// An address is invalid.
    #[error("server address {server:?}: {reason}; it must look like http://127.0.0.1:9590")]
    Address {
        /// The address as given.
        server: String,
        /// The problem with it.
        reason: String,
    },
    /// The token contains characters that an HTTP header cannot carry.
    #[error("the token contains a line break or a control character: give the token alone")]
    Token,
    /// The token's file cannot be used.
    #[error("token file {path:?} {reason}")]
    TokenFile {
        /// The file as given.
        path: PathBuf,
        /// The problem with it.
        reason: String,
    },
    /// The CA, the client certificate or its key cannot be used.
    #[error("certificates: {reason}")]
    Certificates {
        /// The problem with them.
        reason: String,
    },
    /// A timeout, an interval or a size is zero. No call could succeed, or probes would never
    /// pause.
    #[error("{setting} is zero: give a larger value, or keep the default")]
    Zero {
        /// The name of the setting in [`ClientConfig`](crate::ClientConfig).
        setting: &'static str,
    },
    /// There is no tokio runtime to drive the connection.
    #[error("Client::connect must be called inside a tokio runtime")]
    NoRuntime,
}
