//! Validates and opens ZeroMQ links to engines. Each validation error names the invalid field.

mod connection;
mod contexts;
mod link;
mod name_check;
mod peers;
mod readiness;
mod replay;
mod request;
mod resolver;
mod sequence_frame;
mod snapshot;
mod watchdog;

use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::future::BoxFuture;
use kvindex_net::{Endpoint, Host, InvalidEndpoint};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::counters::IngestCounters;
use crate::error::{IngestError, bind_error_text, catch_panic};
use crate::limits::{
    BUDGET_PER_LONG_QUEUE, LONG_QUEUE_MESSAGES, MAX_ENDPOINT_BYTES, QUEUED_MESSAGES,
};
use crate::link::{EngineLink, Environment};
use crate::subscription::Subscription;
use contexts::ContextPool;
use link::ZeroMqLink;
use readiness::AsyncSocket;
use request::open_dealer;
use watchdog::Watchdog;

/// The production environment: real sockets, a tokio runtime and the system clock.
pub(crate) struct ZeroMq {
    runtime: Handle,
    contexts: Mutex<ContextPool>,
    /// Number of streams that get a long queue.
    long_queues: usize,
}

impl ZeroMq {
    /// Starts the watchdog thread, which limits libzmq's memory to the part of `budget` (in bytes)
    /// that buffered event batches do not use.
    pub(crate) fn start(
        runtime: Handle,
        budget: usize,
        counters: Arc<IngestCounters>,
    ) -> io::Result<Self> {
        require_timers(&runtime);
        Ok(Self {
            runtime,
            contexts: Mutex::new(ContextPool::new(Watchdog::start(budget, counters)?)),
            long_queues: budget / BUDGET_PER_LONG_QUEUE,
        })
    }

    /// Returns the capacity of the receive queue of the stream that has just got its context.
    fn queue_capacity(&self) -> usize {
        if self.contexts.lock().streams() <= self.long_queues {
            LONG_QUEUE_MESSAGES
        } else {
            QUEUED_MESSAGES
        }
    }
}

impl Environment for ZeroMq {
    fn open(&self, source: &Subscription) -> Result<Box<dyn EngineLink>, IngestError> {
        check_text("topic", &source.topic)?;
        let endpoint = check_endpoint("endpoint", &source.endpoint, Endpoint::parse)?;
        let context = self
            .contexts
            .lock()
            .acquire()
            .map_err(IngestError::System)?;
        let requested = [
            ("replay_endpoint", &source.replay_endpoint),
            ("snapshot_endpoint", &source.snapshot_endpoint),
        ];
        for (field, endpoint) in requested {
            if let Some(endpoint) = endpoint
                && check_endpoint(field, endpoint, Endpoint::parse_replay)?
                    .dns_address()
                    .is_none()
            {
                // Open a socket once to validate the endpoint. Host names are skipped, because
                // libzmq would resolve them.
                let label = format!("{field} of {}", source.stream);
                let opened = catch_panic(|| open_dealer(&context, label, 1, endpoint).map(drop));
                opened
                    .map_err(IngestError::System)?
                    .map_err(|error| bad_endpoint(field, endpoint, error))?;
            }
        }
        let capacity = self.queue_capacity();
        let socket = catch_panic(|| link::open_subscriber(&context, source, &endpoint, capacity));
        let socket = socket.map_err(IngestError::System)?.map_err(socket_error)?;
        let _runtime = self.runtime.enter();
        let socket = AsyncSocket::new(socket).map_err(IngestError::System)?;
        let opened = catch_panic(|| ZeroMqLink::open(context, socket, source, &endpoint));
        match opened.map_err(IngestError::System)? {
            Ok(link) => Ok(Box::new(link)),
            Err(source) if endpoint.binds() && !is_internal_error(source) => {
                Err(IngestError::NotBound {
                    field: "endpoint",
                    endpoint: endpoint.to_string(),
                    reason: bind_error_text(source),
                })
            }
            Err(error) => Err(bad_endpoint("endpoint", &source.endpoint, error)),
        }
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.runtime.spawn(task);
    }

    fn unix_ms(&self) -> u64 {
        let since = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }
}

/// Panics if the runtime has no timers. Otherwise each stream's task would panic later, where the
/// caller cannot see it.
fn require_timers(runtime: &Handle) {
    let _runtime = runtime.enter();
    drop(tokio::time::sleep(Duration::ZERO));
}

fn bad_endpoint(field: &'static str, endpoint: &str, source: zmq::Error) -> IngestError {
    match source {
        zmq::Error::EINVAL | zmq::Error::EPROTONOSUPPORT | zmq::Error::ENOCOMPATPROTO => {
            IngestError::BadEndpoint {
                field,
                endpoint: endpoint.into(),
                reason: source.to_string(),
            }
        }
        other => socket_error(other),
    }
}

fn socket_error(error: zmq::Error) -> IngestError {
    IngestError::System(error.into())
}

/// Returns true if a bind failed for a reason other than the address: no sockets are left, or the
/// service is shutting down.
fn is_internal_error(error: zmq::Error) -> bool {
    matches!(
        error,
        zmq::Error::EMFILE | zmq::Error::ETERM | zmq::Error::ENOTSOCK | zmq::Error::EMTHREAD
    )
}

fn check_text(field: &'static str, text: &str) -> Result<(), IngestError> {
    match text.len() {
        len if len > MAX_ENDPOINT_BYTES => Err(IngestError::TooLong {
            field,
            len,
            limit: MAX_ENDPOINT_BYTES,
        }),
        _ => Ok(()),
    }
}

/// Rejects endpoints that ZeroMQ accepts but that cannot belong to an engine (other transports), or
/// whose errors ZeroMQ would detect only later and not report (invalid ports and host names).
fn check_endpoint(
    field: &'static str,
    endpoint: &str,
    parse: impl Fn(&str) -> Result<Endpoint, InvalidEndpoint>,
) -> Result<Endpoint, IngestError> {
    check_text(field, endpoint)?;
    let parsed = parse(endpoint).map_err(|error| IngestError::UnsupportedEndpoint {
        field,
        message: error.to_string(),
    })?;
    match &parsed {
        Endpoint::Tcp { host, .. } if Host::parse(host).is_err() => {
            Err(bad_endpoint(field, endpoint, zmq::Error::EINVAL))
        }
        _ => Ok(parsed),
    }
}
