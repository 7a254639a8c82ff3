//! Error messages and exit codes.

use kvindex_client::{CallError, v1};
use std::fmt;
use std::io;
use std::process::ExitCode;
use std::time::Duration;
use tonic::Code;

use crate::printable;
use crate::wrong_server::Symptom;

/// The pause before a call is repeated, if the node has asked for none.
const DEFAULT_RETRY_PAUSE: Duration = Duration::from_millis(500);

/// An error that decides the exit code. All other errors exit with 1.
#[derive(Debug)]
pub(crate) enum Failure {
    /// Wrong usage: exit code 2, the same as for errors reported by clap.
    Usage(String),
    /// The server is unreachable or does not respond: exit code 3.
    Unreachable { server: String, reason: String },
    /// A different kind of server listens at the node's address: exit code 3. The lines after the
    /// first give the remedy.
    WrongServer(String),
    /// The server refused a call: exit code 1.
    Refused {
        server: String,
        code: Code,
        message: String,
        retry_after: Option<Duration>,
    },
    /// The node's engines did not tokenize a request: exit code 1.
    NotTokenized {
        message: String,
        retry_after: Option<Duration>,
    },
    /// The Kubernetes API server is unreachable: exit code 3.
    NoApiServer(String),
    /// The query cannot match: exit code 4.
    NoMatch(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Usage(message)
            | Self::WrongServer(message)
            | Self::NotTokenized { message, .. }
            | Self::NoApiServer(message)
            | Self::NoMatch(message) => f.write_str(message),
            Self::Unreachable { server, reason } => {
                write!(
                    f,
                    "{reason}\nis `kvindex serve` running at {server}? (--server, KVINDEX_SERVER)\n\
                     `kvindex router HOST:PORT` also starts a node"
                )
            }
            Self::Refused {
                server,
                code,
                message,
                ..
            } => {
                let next = next_step(*code);
                write!(f, "the server at {server} refused: {message}{next}")
            }
        }
    }
}

impl std::error::Error for Failure {}

impl Failure {
    /// Returns the symptom of a failed call if it suggests that the server may not be a kvindex
    /// node.
    pub(crate) fn symptom(&self) -> Option<Symptom> {
        match self {
            Self::Unreachable { .. } => Some(Symptom::NoAnswer),
            Self::Refused { code, message, .. } => Symptom::from_refusal(*code, message),
            Self::Usage(_)
            | Self::WrongServer(_)
            | Self::NotTokenized { .. }
            | Self::NoApiServer(_)
            | Self::NoMatch(_) => None,
        }
    }
}

/// Creates a usage error.
pub(crate) fn usage(message: impl Into<String>) -> anyhow::Error {
    Failure::Usage(message.into()).into()
}

/// Returns an error if the node reports that the query cannot match any worker, for example because
/// its model is unknown.
pub(crate) fn check_no_match(no_match: Option<v1::NoMatch>) -> anyhow::Result<ExitCode> {
    no_match.map_or(Ok(ExitCode::SUCCESS), |no_match| {
        Err(Failure::NoMatch(no_match.message).into())
    })
}

/// Converts a failed call to `server` into a CLI error.
#[deny(clippy::wildcard_enum_match_arm)]
pub(crate) fn from_call(server: &str, error: CallError) -> anyhow::Error {
    let is_retryable = error.is_retryable();
    match error {
        CallError::TimedOut { .. } | CallError::Unreachable { .. } => Failure::Unreachable {
            server: server.to_owned(),
            reason: error.to_string(),
        }
        .into(),
        CallError::Refused {
            code,
            message,
            retry_after,
        } => Failure::Refused {
            server: server.to_owned(),
            code,
            message,
            retry_after: retry_after.or(is_retryable.then_some(DEFAULT_RETRY_PAUSE)),
        }
        .into(),
        _ => anyhow::anyhow!("the call to {server} failed: {error}"),
    }
}

/// Returns how long to pause before repeating a failed call; `None` if it would fail again.
pub(crate) fn retry_pause(error: &anyhow::Error) -> Option<Duration> {
    match error.downcast_ref()? {
        Failure::Unreachable { .. } => Some(DEFAULT_RETRY_PAUSE),
        Failure::Refused { retry_after, .. } | Failure::NotTokenized { retry_after, .. } => {
            *retry_after
        }
        _ => None,
    }
}

/// Returns the suggested remedy for a rejected call's status code.
fn next_step(code: Code) -> &'static str {
    match code {
        Code::Unauthenticated => {
            "\nset a token with --token-file or KVINDEX_TOKEN; `kvindex token new` creates one"
        }
        Code::PermissionDenied => {
            "\n`kvindex token new` creates a token, and its entry for the node's access file"
        }
        Code::ResourceExhausted => {
            "\nsend a smaller request or retry later; `kvindex config show` lists the node's settings"
        }
        Code::Unavailable | Code::Aborted => "\nretry; `kvindex doctor` checks the node",
        Code::Unimplemented => {
            "\nthe node is older than this program; `kvindex --version` prints this version"
        }
        _ => "",
    }
}

/// Joins an error and its causes. Many errors already contain the text of their cause, which is not
/// repeated.
pub(crate) fn message(error: &anyhow::Error) -> String {
    let causes = error.chain().skip(1).map(ToString::to_string);
    causes.fold(error.to_string(), |text, cause| {
        if text.contains(&cause) {
            text
        } else {
            format!("{text}: {cause}")
        }
    })
}

/// Returns the first line of an error's message, without the remedy.
pub(crate) fn cause(error: &anyhow::Error) -> String {
    let message = message(error);
    message.lines().next().unwrap_or_default().to_owned()
}

/// Prints an error and returns its exit code.
pub(crate) fn report(error: &anyhow::Error) -> ExitCode {
    let is_closed_pipe = |cause: &io::Error| cause.kind() == io::ErrorKind::BrokenPipe;
    if error
        .chain()
        .filter_map(|cause| cause.downcast_ref())
        .any(is_closed_pipe)
    {
        // The reader closed the pipe, as in `kvindex watch | head`.
        return ExitCode::SUCCESS;
    }
    eprintln!("error: {}", printable::lines(&message(error)));
    exit_code(error)
}

/// Returns the exit code of an error.
pub(crate) fn exit_code(error: &anyhow::Error) -> ExitCode {
    match error.downcast_ref() {
        Some(Failure::Usage(_)) => ExitCode::from(2),
        Some(Failure::Unreachable { .. } | Failure::WrongServer(_) | Failure::NoApiServer(_)) => {
            ExitCode::from(3)
        }
        Some(Failure::NoMatch(_)) => ExitCode::from(4),
        Some(Failure::Refused { .. } | Failure::NotTokenized { .. }) | None => ExitCode::FAILURE,
    }
}
