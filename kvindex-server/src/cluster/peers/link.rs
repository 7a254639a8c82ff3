//! Link to one peer address: a gRPC channel that connects on demand. A link has at most one
//! connection and one connection attempt, however many calls are waiting.

use hyper_util::rt::TokioIo;
use kvindex_net::{HostPort, PeerTls, Remote};
use kvindex_proto::internal::peer::v1::peer_client::PeerClient;
use parking_lot::Mutex;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout_at};
use tonic::transport::{Channel, Endpoint};

/// Maximum size of a body in bytes. Snapshots are sent in much smaller parts, and log entries are
/// smaller still.
pub(super) const MAX_BODY: usize = 64 << 20;

/// Maximum size of a message in bytes: a body and its framing.
pub(super) const MAX_MESSAGE: usize = MAX_BODY + 64;

/// Minimum delay between connection attempts, during which calls without a connection fail at once.
/// A peer that is down costs ten attempts a second, and a recovered peer is detected well within a
/// second.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// If no connection was attempted for this long, the next attempt's result is logged even if it is
/// unchanged.
const LOG_AFTER_QUIET: Duration = Duration::from_secs(10);

/// Timeouts of links to other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkSettings {
    /// Time limit for connecting, including the DNS lookup and the TLS handshake.
    pub connect_timeout: Duration,
    /// Interval between two keep-alive probes of a silent connection.
    pub keep_alive_interval: Duration,
    /// Time limit for the reply to a probe. The connection is then closed.
    pub keep_alive_timeout: Duration,
    /// A link without calls for this long is dropped.
    pub idle: Duration,
}

impl Default for LinkSettings {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(2),
            keep_alive_interval: Remote::Peer.http2().ping_interval,
            keep_alive_timeout: Remote::Peer.http2().ping_timeout,
            idle: Duration::from_secs(60),
        }
    }
}

/// Returns a client that is not connected yet. Dropping its last clone closes the connection.
pub(crate) fn open(
    address: &str,
    settings: LinkSettings,
    tls: Option<PeerTls>,
) -> PeerClient<Channel> {
    let http2 = Remote::Peer.http2();
    let endpoint = endpoint(address)
        .initial_stream_window_size(http2.stream_window)
        .initial_connection_window_size(http2.connection_window)
        .max_frame_size(http2.max_frame)
        .http2_keep_alive_interval(settings.keep_alive_interval)
        .keep_alive_timeout(settings.keep_alive_timeout)
        .keep_alive_while_idle(true);
    let address = address.to_owned();
    let timeout = settings.connect_timeout;
    let connector = Arc::new(Connector {
        address,
        timeout,
        tls,
        last: Mutex::default(),
    });
    let channel = endpoint
        .connect_with_connector_lazy(tower::service_fn(move |_| Arc::clone(&connector).connect()));
    PeerClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE)
        .max_encoding_message_size(MAX_MESSAGE)
}

/// Builds the channel's endpoint. Its URI only sets the `:authority` header, which must not contain
/// the interface name of an IPv6 address. The connector determines the target, and reports an
/// invalid address.
fn endpoint(address: &str) -> Endpoint {
    let without_interface = |address: HostPort| match address.host.ip() {
        Some(ip) => HostPort::from(SocketAddr::new(ip, address.port)),
        None => address,
    };
    let authority = HostPort::parse(address).ok().map(without_interface);
    let endpoint =
        authority.and_then(|authority| Endpoint::from_shared(format!("http://{authority}")).ok());
    endpoint.unwrap_or_else(|| Endpoint::from_static("http://peer"))
}

/// A connection with or without TLS.
trait PeerIo: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> PeerIo for S {}

/// Opens the connections of one channel.
struct Connector {
    address: String,
    timeout: Duration,
    tls: Option<PeerTls>,
    last: Mutex<Option<Attempt>>,
}

struct Attempt {
    ended: Instant,
    failure: Option<(io::ErrorKind, String)>,
}

impl Connector {
    async fn connect(self: Arc<Self>) -> io::Result<TokioIo<Box<dyn PeerIo>>> {
        if let Some(recent) = self
            .last
            .lock()
            .as_ref()
            .filter(|last| last.ended.elapsed() < RETRY_AFTER)
        {
            let closed = (
                io::ErrorKind::ConnectionReset,
                "connection closed by the peer".into(),
            );
            let (kind, reason) = recent.failure.clone().unwrap_or(closed);
            return Err(io::Error::new(kind, reason));
        }
        loop {
            let began = Instant::now();
            let result = self.dial().await;
            // The channel polls this future only while a call waits, so the result may be stale. In
            // that case, dial again.
            if began.elapsed() <= self.timeout + RETRY_AFTER {
                self.record(result.as_ref().err());
                return result.map(TokioIo::new);
            }
        }
    }

    async fn dial(&self) -> io::Result<Box<dyn PeerIo>> {
        let deadline = Instant::now() + self.timeout;
        let stream = kvindex_net::dial(&self.address, self.timeout)
            .await
            .map_err(|error| {
                let kind = if error.timed_out {
                    io::ErrorKind::TimedOut
                } else {
                    io::ErrorKind::Other
                };
                io::Error::new(kind, error)
            })?;
        let Some(tls) = &self.tls else {
            return Ok(Box::new(stream));
        };
        let Ok(secured) = timeout_at(deadline, tls.connect(&self.address, stream)).await else {
            let reason = format!("no handshake within {} ms", self.timeout.as_millis());
            return Err(io::Error::new(io::ErrorKind::TimedOut, reason));
        };
        Ok(Box::new(secured?))
    }

    /// Records the result of a connection attempt. Repeated results are logged only once, for
    /// example if a peer stays unreachable or closes every connection.
    fn record(&self, error: Option<&io::Error>) {
        let failure = error.map(|error| (error.kind(), describe(error)));
        let mut last = self.last.lock();
        let is_repeated = last.as_ref().is_some_and(|last| {
            last.failure.is_some() == failure.is_some() && last.ended.elapsed() < LOG_AFTER_QUIET
        });
        match &failure {
            _ if is_repeated => {}
            None => tracing::info!(peer = %self.address, "peer link up"),
            Some((_, reason)) => {
                tracing::info!(peer = %self.address, reason, "peer cannot be reached");
            }
        }
        *last = Some(Attempt {
            ended: Instant::now(),
            failure,
        });
    }
}

/// Formats a connection error, with a specific explanation for TLS errors.
pub(super) fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    match error.source() {
        // Skip tonic's wrapper, whose message is only "transport error".
        Some(cause) if error.is::<tonic::transport::Error>() => describe(cause),
        _ => kvindex_net::explain_tls_error(error).unwrap_or_else(|| with_causes(error)),
    }
}

/// Returns true if the connection broke because the peer stopped responding: a keep-alive probe or
/// the kernel timed out.
pub(super) fn is_timeout(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut next = Some(error);
    while let Some(error) = next {
        let timed_out = |error: &std::io::Error| error.kind() == std::io::ErrorKind::TimedOut;
        if error.downcast_ref().is_some_and(timed_out)
            || error.downcast_ref().is_some_and(hyper::Error::is_timeout)
        {
            return true;
        }
        next = error.source();
    }
    false
}

/// Returns true if a call has failed while its connection was being opened.
pub(super) fn is_connect_error(error: &(dyn std::error::Error + 'static)) -> bool {
    std::iter::successors(Some(error), |error| error.source())
        .any(<dyn std::error::Error>::is::<tonic::ConnectError>)
}

/// Formats an error and its causes in one line. The outermost error alone often gives no reason.
fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        let message = inner.to_string();
        if !text.contains(&message) {
            text.push_str(": ");
            text.push_str(&message);
        }
        cause = inner.source();
    }
    text
}
