//! Calls to other nodes: one connection to each address in use, kept by its [`PeerLink`].

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvindex_core::replication::{Transport, TransportError};
use kvindex_proto::peer::v1::PeerRequest;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tonic::{Code, Status};

use super::link::{LinkSettings, PeerLink, is_timeout, with_causes};
use super::link_limits::MAX_BODY;
use kvindex_net::{CallOutcome, NetMetrics, PeerTls};

/// Calls other nodes over gRPC. Clones share their connections.
#[derive(Debug, Clone, Default)]
pub struct GrpcTransport {
    links: Arc<Links>,
}

#[derive(Debug)]
struct Links {
    settings: LinkSettings,
    tls: Option<PeerTls>,
    metrics: NetMetrics,
    open: Mutex<HashMap<String, Arc<PeerLink>>>,
    /// Reference point of the times in the paths' states.
    origin: Instant,
}

impl Default for Links {
    fn default() -> Self {
        Self {
            settings: LinkSettings::default(),
            tls: None,
            metrics: NetMetrics::default(),
            open: Mutex::default(),
            origin: Instant::now(),
        }
    }
}

impl GrpcTransport {
    /// Creates a transport without connections. The first call to an address connects to it.
    #[must_use]
    pub fn new(settings: LinkSettings) -> Self {
        Self { links: Arc::new(Links { settings, ..Links::default() }) }
    }

    /// Creates a transport with metrics, and with TLS if `tls` is given.
    #[must_use]
    pub fn with(settings: LinkSettings, tls: Option<PeerTls>, metrics: NetMetrics) -> Self {
        Self { links: Arc::new(Links { settings, tls, metrics, ..Links::default() }) }
    }

    /// Returns the number of addresses that have a link, connected or not.
    #[must_use]
    pub fn links(&self) -> usize {
        self.links.open.lock().len()
    }

    async fn exchange_with(
        &self,
        address: &str,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, TransportError> {
        let unreachable = |reason| TransportError::Unreachable { address: address.to_owned(), reason };
        if body.len() > MAX_BODY {
            return Err(unreachable(format!("the message has {} bytes, more than {MAX_BODY}", body.len())));
        }
        let link = self.links.get(address);
        let started = Instant::now();
        let answer = tokio::time::timeout(timeout, exchange(&link, body)).await;
        let (signal, answer) = match answer {
            Ok(Ok(answer)) => (CallOutcome::Answered(started.elapsed()), Ok(answer)),
            Ok(Err(CallFailure { reason, path: None })) => {
                (CallOutcome::Answered(started.elapsed()), Err(unreachable(reason)))
            }
            Ok(Err(CallFailure { reason, path: Some(signal) })) => (signal, Err(unreachable(reason))),
            Err(_) => (
                CallOutcome::TimedOut,
                Err(TransportError::Timeout { address: address.to_owned(), after: timeout }),
            ),
        };
        self.links.record_signal(address, &link, signal);
        answer
    }
}

impl Transport for GrpcTransport {
    fn call<'a>(
        &'a self,
        address: &'a str,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Bytes, TransportError>> {
        Box::pin(self.exchange_with(address, request, timeout))
    }

    fn admits(&self, address: &str) -> bool {
        // An address that was not called recently has no state, and is admitted.
        let link = self.links.open.lock().get(address).cloned();
        link.is_none_or(|link| link.path.admits(self.links.now_ms()))
    }
}

/// A call that failed.
struct CallFailure {
    reason: String,
    /// Effect on the state of the path; `None` if the other node responded with an error.
    path: Option<CallOutcome>,
}

async fn exchange(link: &PeerLink, body: Bytes) -> Result<Bytes, CallFailure> {
    let signal = |silent| Some(if silent { CallOutcome::TimedOut } else { CallOutcome::Refused });
    let mut client = link.client().await.map_err(|failure| CallFailure {
        reason: failure.reason.to_string(),
        path: signal(failure.silent),
    })?;
    match client.call(PeerRequest { body }).await {
        Ok(answer) => Ok(answer.into_inner().body),
        Err(status) => {
            // Errors of the connection are the source of the status; errors from the other node have no source.
            let path = std::error::Error::source(&status).and_then(|error| signal(is_timeout(error)));
            Err(CallFailure { reason: describe_status(&status), path })
        }
    }
}

fn describe_status(status: &Status) -> String {
    match status.code() {
        Code::Unimplemented => {
            format!("the peer does not support the call and may run an older version: {}", status.message())
        }
        // The error of the connection; the status around it adds nothing.
        _ => std::error::Error::source(status).map_or_else(
            || status.message().to_owned(),
            |error| kvindex_net::explain_tls_error(error).unwrap_or_else(|| with_causes(error)),
        ),
    }
}

impl Links {
    fn get(self: &Arc<Self>, address: &str) -> Arc<PeerLink> {
        let mut open = self.open.lock();
        match open.get(address) {
            Some(link) if link.has_failed() => {
                tracing::error!(peer = address, "peer link panicked; opening it again");
            }
            Some(link) => {
                link.touch();
                return Arc::clone(link);
            }
            None => {}
        }
        let (links, name) = (Arc::downgrade(self), address.to_owned());
        let link = Arc::new(PeerLink::open(address, (self.settings, self.tls.clone()), move || {
            if let Some(links) = links.upgrade() {
                links.drop_if_idle(&name);
            }
        }));
        open.insert(address.to_owned(), Arc::clone(&link));
        self.metrics.add_path(address);
        link
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn record_signal(&self, address: &str, link: &PeerLink, signal: CallOutcome) {
        let Some(transition) = link.path.record(signal, self.now_ms()) else { return };
        self.metrics.record_path_transition(address, transition);
        let (from, to) = (transition.0.name(), transition.1.name());
        tracing::info!(peer = address, from, to, "peer path changed");
    }

    fn drop_if_idle(&self, address: &str) {
        let mut open = self.open.lock();
        // If only this map holds the link, no call is running, and none can start while the map is locked.
        let idle =
            |link: &Arc<PeerLink>| Arc::strong_count(link) == 1 && link.idle_for() >= self.settings.idle;
        if open.get(address).is_some_and(idle) {
            open.remove(address);
            self.metrics.remove_path(address);
        }
    }
}

/// Transport of a node without a peer port. Every call fails.
#[derive(Debug)]
pub(crate) struct NoPeers;

impl Transport for NoPeers {
    fn call<'a>(
        &'a self,
        address: &'a str,
        _: Bytes,
        _: Duration,
    ) -> BoxFuture<'a, Result<Bytes, TransportError>> {
        let reason = "cluster.listen is not set".into();
        Box::pin(std::future::ready(Err(TransportError::Unreachable { address: address.into(), reason })))
    }
}
