//! Checks made before a stream is followed: invalid endpoints and addresses that cannot be bound. Each error names the
//! field.

use kvindex_core::StreamId;

use super::limits::MAX_ENDPOINT_BYTES;
use super::replay::open_dealer;
use super::service::Subscription;
use super::subscriber::EngineLink;
use super::supervisor::catch_panic;
use super::watchdog::MeteredContext;
use kvindex_net::Endpoint;

/// Errors of the ingest service.
#[derive(Debug, thiserror::Error)]
pub enum IngestError {
    /// An address that ZeroMQ cannot connect to.
    #[error("{field}: cannot connect to {endpoint:?}: {source}")]
    BadEndpoint {
        /// `endpoint` or `replay_endpoint`.
        field: &'static str,
        /// The address.
        endpoint: String,
        /// The error from ZeroMQ.
        source: zmq::Error,
    },
    /// An address in a form that kvindex does not support for engines.
    #[error("{field}: {message}")]
    UnsupportedEndpoint {
        /// `endpoint` or `replay_endpoint`.
        field: &'static str,
        /// Description of the problem, including the address.
        message: String,
    },
    /// An address that kvindex cannot bind.
    #[error("{field}: cannot bind {endpoint:?}: {}", bind_error_text(*.source))]
    NotBound {
        /// `endpoint`.
        field: &'static str,
        /// The address.
        endpoint: String,
        /// The error from ZeroMQ.
        source: zmq::Error,
    },
    /// A text that exceeds its length limit.
    #[error("{field}: {len} bytes, the limit is {limit}")]
    TooLong {
        /// Name of the field.
        field: &'static str,
        /// Length in bytes.
        len: usize,
        /// Maximum length in bytes.
        limit: usize,
    },
    /// The stream is already followed.
    #[error("kvindex already subscribes to {0}")]
    AlreadyFollowed(StreamId),
    /// An internal socket failed.
    #[error("ingest socket: {0}")]
    Socket(#[from] zmq::Error),
    /// The operating system refused a resource for a socket, usually file descriptors.
    #[error("ingest socket: {0}")]
    System(std::io::Error),
    /// The service was configured with 0 threads.
    #[error("threads: 0, at least 1 is needed")]
    NoThreads,
    /// A thread could not be started.
    #[error("cannot start an ingest thread: {0}")]
    Thread(#[from] std::io::Error),
    /// The service was shut down.
    #[error("ingest is shut down")]
    ShutDown,
}

/// Opens a stream's subscription. Also opens and closes its replay socket once, to validate that endpoint.
pub(super) fn open(
    context: &MeteredContext,
    source: &Subscription,
    endpoint: &Endpoint,
) -> Result<EngineLink, IngestError> {
    if let Some(replay) = &source.replay_endpoint {
        let opened = catch_panic(|| open_dealer(context, &source.stream, replay).map(drop))
            .map_err(IngestError::System)?;
        opened.map_err(|error| bad_endpoint("replay_endpoint", replay, error))?;
    }
    let opened = catch_panic(|| EngineLink::open(context, &source.stream, endpoint, &source.topic))
        .map_err(IngestError::System)?;
    opened.map_err(|error| match error {
        source if endpoint.binds() && !is_internal_error(source) => {
            IngestError::NotBound { field: "endpoint", endpoint: endpoint.to_string(), source }
        }
        error => bad_endpoint("endpoint", &source.endpoint, error),
    })
}

fn bad_endpoint(field: &'static str, endpoint: &str, source: zmq::Error) -> IngestError {
    match source {
        zmq::Error::EINVAL | zmq::Error::EPROTONOSUPPORT | zmq::Error::ENOCOMPATPROTO => {
            IngestError::BadEndpoint { field, endpoint: endpoint.into(), source }
        }
        other => IngestError::Socket(other),
    }
}

/// Returns true if a bind failed for a reason other than the address: no sockets are left, or the service is shutting
/// down.
fn is_internal_error(error: zmq::Error) -> bool {
    matches!(error, zmq::Error::EMFILE | zmq::Error::ETERM | zmq::Error::ENOTSOCK | zmq::Error::EMTHREAD)
}

fn bind_error_text(error: zmq::Error) -> String {
    match error {
        zmq::Error::EADDRINUSE => {
            "the address is in use, by another stream's endpoint or another program on this machine".into()
        }
        zmq::Error::EADDRNOTAVAIL | zmq::Error::ENODEV => "this machine has no such address".into(),
        zmq::Error::EACCES => "binding this port is not permitted".into(),
        other => other.to_string(),
    }
}

pub(super) fn check_text(field: &'static str, text: &str) -> Result<(), IngestError> {
    match text.len() {
        len if len > MAX_ENDPOINT_BYTES => {
            Err(IngestError::TooLong { field, len, limit: MAX_ENDPOINT_BYTES })
        }
        _ => Ok(()),
    }
}

/// Rejects endpoints that ZeroMQ accepts but that cannot belong to an engine (other transports), or whose errors ZeroMQ
/// would detect only later and not report (invalid ports).
pub(super) fn check_endpoint(
    field: &'static str,
    endpoint: &str,
    parse: impl Fn(&str) -> Result<Endpoint, String>,
) -> Result<Endpoint, IngestError> {
    check_text(field, endpoint)?;
    parse(endpoint).map_err(|message| IngestError::UnsupportedEndpoint { field, message })
}
