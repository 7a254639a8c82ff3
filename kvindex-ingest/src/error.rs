//! Ingest errors, and the conversion of panics into errors.

use std::io;

use kvindex_core::{StreamId, WorkerId};

/// Why an [`Ingest`](crate::Ingest) cannot be created, or cannot follow (subscribe to) a stream.
///
/// An engine that is down or sends bad messages causes no error. That shows in its
/// [`StreamStatus`](crate::StreamStatus).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum IngestError {
    /// The caller is not inside a tokio runtime.
    #[error(
        "ingest needs a tokio runtime; call this from async code, or pass a runtime to `Ingest::on_runtime`"
    )]
    NoRuntime,
    /// A setting of the [`IngestConfig`](crate::IngestConfig) is so small that no stream could
    /// work.
    #[error("{setting} must be at least {minimum}; raise it, or keep the default")]
    SettingTooSmall {
        /// Name of the field.
        setting: &'static str,
        /// The setting's minimum value, with its unit.
        minimum: &'static str,
    },
    /// The worker of the subscription is not registered in the index.
    #[error("worker {0} is not registered in the index; call `KvIndex::register` first")]
    UnknownWorker(WorkerId),
    /// The index describes the worker's engine differently than the subscription does, so the
    /// events would be misread.
    #[error(
        "worker {0} is registered with another engine, version, groups or clear policy; create the subscription from the registered `WorkerSpec`"
    )]
    WorkerDiffers(WorkerId),
    /// An address that ZeroMQ cannot connect to.
    #[error("{field}: cannot connect to {endpoint:?}: {reason}")]
    BadEndpoint {
        /// `endpoint` or `replay_endpoint`.
        field: &'static str,
        /// The address.
        endpoint: String,
        /// Description of the problem.
        reason: String,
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
    #[error("{field}: cannot bind {endpoint:?}: {reason}")]
    NotBound {
        /// `endpoint`.
        field: &'static str,
        /// The address.
        endpoint: String,
        /// Description of the problem.
        reason: String,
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
    /// A socket could not be opened, usually because the process has no file descriptors left.
    #[error("ingest socket: {0}")]
    System(std::io::Error),
    /// A thread could not be started.
    #[error("cannot start an ingest thread: {0}")]
    Thread(#[from] std::io::Error),
    /// Ingest was shut down.
    #[error("ingest is shut down")]
    ShutDown,
}

/// Describes why ZeroMQ could not bind an address.
pub(crate) fn bind_error_text(error: zmq::Error) -> String {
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

/// Runs `call` and converts a panic into an error. Needed because the `zmq` crate panics on libzmq
/// error numbers that it does not know, such as `ENFILE`.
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
