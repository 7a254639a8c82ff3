//! Errors of ingest, and panics as errors.

use std::io;

use kvindex_core::StreamId;

/// Why ingest cannot start, or cannot follow a stream.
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
    /// A thread could not be started.
    #[error("cannot start an ingest thread: {0}")]
    Thread(#[from] std::io::Error),
    /// Ingest was shut down.
    #[error("ingest is shut down")]
    ShutDown,
}

fn bind_error_text(error: zmq::Error) -> String {
    match error {
        zmq::Error::EADDRINUSE => {
            "the address is in use, by another stream's endpoint or another program on this machine"
                .into()
        }
        zmq::Error::EADDRNOTAVAIL | zmq::Error::ENODEV => "this machine has no such address".into(),
        zmq::Error::EACCES => "binding this port is not permitted".into(),
        other => other.to_string(),
    }
}

/// Runs `call` and converts a panic into an error. Needed because the `zmq` crate panics on libzmq error numbers that
/// it does not know, such as `ENFILE`.
pub(crate) fn catch_panic<T>(call: impl FnOnce() -> T) -> io::Result<T> {
    kvindex_net::catch_panic(call).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    #[test]
    fn error_unknown_to_the_zmq_crate_is_returned() {
        const ENFILE: i32 = 23;
        let error =
            super::catch_panic(|| zmq::Error::from_raw(ENFILE)).expect_err("the crate panics");
        assert!(error.to_string().contains("Too many open files"), "{error}");
    }
}
