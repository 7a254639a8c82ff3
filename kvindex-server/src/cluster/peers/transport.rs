//! Transport for calls to other nodes. Keeps one [link](super::link) per address in use, and tracks
//! the health of the network path to it.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvindex_core::internal::replication::is_refusal;
use kvindex_core::replication::{Transport, TransportError};
use kvindex_net::{CallOutcome, NetMetrics, PathHealth, PeerTls};
use kvindex_proto::internal::peer::v1::PeerRequest;
use kvindex_proto::internal::peer::v1::peer_client::PeerClient;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::link::{self, LinkSettings, MAX_BODY};

/// Minimum age of a connection that is replaced after a refusal. A peer may refuse every call.
const MIN_CONNECTION_AGE: Duration = Duration::from_secs(1);

/// Calls other nodes over gRPC.
#[derive(Debug)]
pub struct GrpcTransport {
    settings: LinkSettings,
    tls: Option<PeerTls>,
    metrics: NetMetrics,
    /// Maps each address to its link and the start time of its last call.
    links: Mutex<HashMap<String, (Arc<PeerChannel>, Instant)>>,
    /// Epoch of the timestamps in `PathHealth`.
    origin: Instant,
    /// The runtime of the connections. A query may be the first to call a peer, and heartbeats must
    /// not then depend on the queries' runtime.
    runtime: Option<Handle>,
}

#[derive(Debug)]
struct PeerChannel {
    connection: Mutex<PeerConnection>,
    path: PathHealth,
}

#[derive(Debug)]
struct PeerConnection {
    client: PeerClient<Channel>,
    opened_at: Instant,
}

impl Default for GrpcTransport {
    fn default() -> Self {
        Self::new(LinkSettings::default())
    }
}

impl GrpcTransport {
    /// Creates a transport without connections. The first call to an address connects to it.
    #[must_use]
    pub fn new(settings: LinkSettings) -> Self {
        Self::with(settings, None, NetMetrics::default())
    }

    /// Creates a transport with metrics, and with TLS if `tls` is given. Its connections run on the
    /// current runtime.
    #[must_use]
    pub fn with(settings: LinkSettings, tls: Option<PeerTls>, metrics: NetMetrics) -> Self {
        Self {
            settings,
            tls,
            metrics,
            links: Mutex::default(),
            origin: Instant::now(),
            runtime: Handle::try_current().ok(),
        }
    }

    /// Returns the number of addresses that have a link, connected or not.
    #[must_use]
    pub fn links(&self) -> usize {
        self.links.lock().len()
    }

    /// Drops the links that have had no calls for [`LinkSettings::idle`], with their metrics. Never
    /// returns.
    pub async fn drop_idle_links(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.settings.idle / 4).await;
            // If only this map holds a link, no call is running, and none can start while the map
            // is locked.
            let is_idle = |_: &String, (link, used): &mut (Arc<PeerChannel>, Instant)| {
                Arc::strong_count(link) == 1 && used.elapsed() >= self.settings.idle
            };
            self.links
                .lock()
                .extract_if(is_idle)
                .for_each(|(address, _)| self.metrics.remove_path(&address));
        }
    }

    fn link_to(&self, address: &str) -> Arc<PeerChannel> {
        let mut links = self.links.lock();
        let (link, used) = links.entry(address.to_owned()).or_insert_with(|| {
            self.metrics.add_path(address);
            (
                Arc::new(PeerChannel {
                    connection: Mutex::new(self.open(address)),
                    path: PathHealth::default(),
                }),
                self.origin,
            )
        });
        *used = Instant::now();
        Arc::clone(link)
    }

    fn open(&self, address: &str) -> PeerConnection {
        let _context = self.runtime.as_ref().map(Handle::enter);
        PeerConnection {
            client: link::open(address, self.settings, self.tls.clone()),
            opened_at: Instant::now(),
        }
    }

    /// Replaces a connection whose peer has refused a call. The peer may be another node, to which
    /// an outdated DNS answer led, and a new connection resolves the name again.
    fn reconnect(&self, link: &PeerChannel, address: &str) {
        let mut connection = link.connection.lock();
        if connection.opened_at.elapsed() >= MIN_CONNECTION_AGE {
            *connection = self.open(address);
        }
    }

    async fn exchange_with(
        &self,
        address: &str,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, TransportError> {
        let unreachable = |reason| TransportError::Unreachable {
            address: address.to_owned(),
            reason,
        };
        if body.len() > MAX_BODY {
            return Err(unreachable(format!(
                "the message has {} bytes, more than {MAX_BODY}",
                body.len()
            )));
        }
        let link = self.link_to(address);
        let mut client = link.connection.lock().client.clone();
        let started = Instant::now();
        let answer = tokio::time::timeout(timeout, client.call(PeerRequest { body })).await;
        // A connection error is attached as the status's `source`; an error returned by the other
        // node has none.
        let outcome = match answer
            .as_ref()
            .map(|answer| answer.as_ref().err().and_then(Error::source))
        {
            Ok(None) => CallOutcome::Answered(started.elapsed()),
            Ok(Some(error)) if !link::is_timeout(error) => CallOutcome::Refused,
            _ => CallOutcome::TimedOut,
        };
        if let Some((from, to)) = link.path.record(outcome, self.now_ms()) {
            self.metrics.record_path_transition(address, from, to);
            tracing::info!(
                peer = address,
                from = from.name(),
                to = to.name(),
                "peer path changed"
            );
        }
        let answer = answer.map_err(|_| TransportError::Timeout {
            address: address.to_owned(),
            after: timeout,
        })?;
        let reply = answer.map_err(|status| {
            let reason = describe_status(&status);
            if link::is_connect_error(&status) {
                let address = address.to_owned();
                TransportError::NotSent { address, reason }
            } else {
                unreachable(reason)
            }
        })?;
        let body = reply.into_inner().body;
        if is_refusal(&body) {
            self.reconnect(&link, address);
        }
        Ok(body)
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_millis()).unwrap_or(u64::MAX)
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

    fn allows_call(&self, address: &str) -> bool {
        // An address that was not called recently has no path state, so calls to it are allowed.
        self.links
            .lock()
            .get(address)
            .is_none_or(|(link, _)| link.path.allows_call(self.now_ms()))
    }
}

fn describe_status(status: &Status) -> String {
    match (status.code(), status.source()) {
        (Code::Unimplemented, _) => {
            "this is not the peer port of a kvindex node; check the address".into()
        }
        (_, Some(error)) => link::describe(error),
        (_, None) => status.message().to_owned(),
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
        Box::pin(std::future::ready(Err(TransportError::Unreachable {
            address: address.into(),
            reason,
        })))
    }
}
