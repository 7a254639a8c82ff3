//! Link to one peer address. However many calls wait, its task keeps at most one connection and one connection attempt.
//! It connects only when there are calls, and ends when the link is dropped.

use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use kvindex_proto::peer::v1::peer_client::PeerClient;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};

use super::link_limits::{CONNECTION_WINDOW, MAX_FRAME, MAX_MESSAGE, PeerIo, STREAM_WINDOW};
use kvindex_net::{DialError, HostPort, PathHealth, PeerTls};

/// After a failed attempt, calls fail at once for this long. A peer that is down costs ten attempts a second, and a
/// recovered one is found well within a second.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// A connection that ends sooner than this does not count as a recovery.
const MIN_STABLE_UPTIME: Duration = Duration::from_secs(1);

/// Timeouts of links to other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkSettings {
    /// Time limit for connecting, including the DNS lookup.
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
            keep_alive_interval: Duration::from_secs(1),
            keep_alive_timeout: Duration::from_secs(3),
            idle: Duration::from_secs(60),
        }
    }
}

/// gRPC client of one connection.
pub(super) type LinkClient = PeerClient<Http2Sender>;

/// The sending half of one HTTP/2 connection.
#[derive(Debug, Clone)]
pub(super) struct Http2Sender(http2::SendRequest<Body>);

impl Service<http::Request<Body>> for Http2Sender {
    type Response = http::Response<Incoming>;
    type Error = hyper::Error;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(self.0.send_request(request))
    }
}

#[derive(Debug, Clone)]
enum PeerLinkState {
    /// A connection attempt is running.
    Connecting,
    /// Connected. A break may not be detected yet.
    Up { sender: Http2Sender, client: LinkClient },
    /// Not connected; calls before `retry_at` fail at once.
    Down { failure: PeerLinkError, retry_at: Instant },
}

/// Reason why there is no connection. `silent` is true if the peer did not respond at all.
#[derive(Debug, Clone)]
pub(super) struct PeerLinkError {
    pub(super) reason: Arc<str>,
    pub(super) silent: bool,
}

impl PeerLinkError {
    fn new(reason: impl Into<Arc<str>>) -> Self {
        Self { reason: reason.into(), silent: false }
    }

    /// Converts an error of the connection. TLS errors get their own explanation.
    fn from_error(error: &(dyn std::error::Error + 'static)) -> Self {
        let reason = kvindex_net::explain_tls_error(error).unwrap_or_else(|| with_causes(error));
        Self { reason: reason.into(), silent: is_timeout(error) }
    }
}

/// The link to one address. Dropping it closes the connection.
#[derive(Debug)]
pub(super) struct PeerLink {
    pub(super) path: PathHealth,
    state: watch::Receiver<PeerLinkState>,
    /// Requests a connection attempt. Capacity 1: if it is full, an attempt is already requested.
    connect_requests: mpsc::Sender<()>,
    last_used: Mutex<Instant>,
}

impl PeerLink {
    /// Starts connecting. `on_idle` is called at intervals to check whether the link has been idle for too long.
    pub(super) fn open(
        address: &str,
        (settings, tls): (LinkSettings, Option<PeerTls>),
        on_idle: impl Fn() + Send + Sync + 'static,
    ) -> Self {
        let (publish, state) = watch::channel(PeerLinkState::Connecting);
        let (connect_requests, calls) = mpsc::channel(1);
        let task = LinkTask {
            address: address.to_owned(),
            settings,
            tls,
            publish,
            calls,
            on_idle: Box::new(on_idle),
        };
        tokio::spawn(task.run());
        Self { path: PathHealth::default(), state, connect_requests, last_used: Mutex::new(Instant::now()) }
    }

    /// Returns true if the link's task has ended, which it does only by a panic while the link exists.
    pub(super) fn has_failed(&self) -> bool {
        self.connect_requests.is_closed()
    }

    /// Records that a call begins.
    pub(super) fn touch(&self) {
        *self.last_used.lock() = Instant::now();
    }

    /// Returns the time since the last call began.
    pub(super) fn idle_for(&self) -> Duration {
        self.last_used.lock().elapsed()
    }

    /// Waits for a connection, or returns the reason why there is none. Calls during an attempt share its result.
    pub(super) async fn client(&self) -> Result<LinkClient, PeerLinkError> {
        let mut state = self.state.clone();
        let mut requested = false;
        loop {
            match &*state.borrow_and_update() {
                PeerLinkState::Up { sender, client } if !sender.0.is_closed() => return Ok(client.clone()),
                // The task has not noticed the break yet, or is connecting.
                PeerLinkState::Up { .. } | PeerLinkState::Connecting => {}
                PeerLinkState::Down { failure, retry_at } => {
                    if requested || Instant::now() < *retry_at {
                        return Err(failure.clone());
                    }
                    requested = true;
                    let _ = self.connect_requests.try_send(());
                }
            }
            if state.changed().await.is_err() {
                return Err(PeerLinkError::new("this node is stopping"));
            }
        }
    }
}

/// The task that maintains a link's connection.
struct LinkTask {
    address: String,
    settings: LinkSettings,
    tls: Option<PeerTls>,
    publish: watch::Sender<PeerLinkState>,
    calls: mpsc::Receiver<()>,
    on_idle: Box<dyn Fn() + Send + Sync>,
}

type Http2Connection = http2::Connection<TokioIo<Box<dyn PeerIo>>, Body, TokioExecutor>;

impl LinkTask {
    async fn run(mut self) {
        // Repeated failures are logged once: a peer that stays unreachable, and one that closes every connection.
        let (mut unreachable, mut flapping) = (false, false);
        loop {
            match self.connect().await {
                Ok((up, connection)) => {
                    let since = Instant::now();
                    self.publish.send_replace(up);
                    if !flapping {
                        tracing::info!(peer = %self.address, "peer link up");
                    }
                    let Some(failure) = self.until_broken(connection).await else { return };
                    let brief = since.elapsed() < MIN_STABLE_UPTIME;
                    if !(brief && flapping) {
                        tracing::info!(peer = %self.address, reason = %failure.reason, "peer link lost");
                    }
                    (unreachable, flapping) = (false, brief);
                    self.publish.send_replace(PeerLinkState::Down { failure, retry_at: since + RETRY_AFTER });
                }
                Err(failure) => {
                    if !unreachable {
                        tracing::info!(peer = %self.address, reason = %failure.reason, "peer cannot be reached");
                    }
                    (unreachable, flapping) = (true, false);
                    // Calls that requested this attempt get its result, not another attempt.
                    let _ = self.calls.try_recv();
                    let retry_at = Instant::now() + RETRY_AFTER;
                    self.publish.send_replace(PeerLinkState::Down { failure, retry_at });
                }
            }
            if !self.next_call().await {
                return;
            }
            self.publish.send_replace(PeerLinkState::Connecting);
        }
    }

    async fn connect(&self) -> Result<(PeerLinkState, Http2Connection), PeerLinkError> {
        let timeout = self.settings.connect_timeout;
        let dialled = kvindex_net::dial(&self.address, timeout).await;
        let stream = dialled.map_err(|DialError { reason, timed_out: silent }| PeerLinkError {
            reason: reason.into(),
            silent,
        })?;
        let handshake = async {
            let stream: Box<dyn PeerIo> = match &self.tls {
                None => Box::new(stream),
                Some(tls) => {
                    let secured = tls.connect(&self.address, stream).await;
                    Box::new(secured.map_err(|error| PeerLinkError::from_error(&error))?)
                }
            };
            self.http()
                .handshake(TokioIo::new(stream))
                .await
                .map_err(|error| PeerLinkError::from_error(&error))
        };
        let Ok(handshake) = tokio::time::timeout(timeout, handshake).await else {
            let reason = format!("no handshake within {} ms", timeout.as_millis());
            return Err(PeerLinkError { reason: reason.into(), silent: true });
        };
        let (sender, connection) = handshake?;
        let sender = Http2Sender(sender);
        let client = self.client(sender.clone())?;
        Ok((PeerLinkState::Up { sender, client }, connection))
    }

    fn http(&self) -> http2::Builder<TokioExecutor> {
        let mut http = http2::Builder::new(TokioExecutor::new());
        http.timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_frame_size(MAX_FRAME)
            .keep_alive_interval(self.settings.keep_alive_interval)
            .keep_alive_timeout(self.settings.keep_alive_timeout)
            .keep_alive_while_idle(true);
        http
    }

    fn client(&self, sender: Http2Sender) -> Result<LinkClient, PeerLinkError> {
        // Only used as a header: the connection determines the target. The interface name of an IPv6 address must not
        // be in it.
        let authority = HostPort::parse(&self.address).map_or_else(
            |_| self.address.clone(),
            |address| {
                address.host.ip().map_or_else(
                    || address.to_string(),
                    |ip| HostPort::from(SocketAddr::new(ip, address.port)).to_string(),
                )
            },
        );
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let origin = http::Uri::builder().scheme(scheme).authority(authority).path_and_query("/").build();
        let origin = origin.map_err(|error| PeerLinkError::new(format!("not host:port: {error}")))?;
        Ok(PeerClient::with_origin(sender, origin)
            .max_decoding_message_size(MAX_MESSAGE)
            .max_encoding_message_size(MAX_MESSAGE))
    }

    /// Drives a connection until it ends and returns the reason; `None` if the link was dropped.
    async fn until_broken(&mut self, connection: Http2Connection) -> Option<PeerLinkError> {
        tokio::pin!(connection);
        loop {
            tokio::select! {
                ended = &mut connection => return Some(match ended {
                    Ok(()) => PeerLinkError::new("closed by the peer"),
                    Err(error) => PeerLinkError::from_error(&error),
                }),
                // A late request for this connection, which exists already.
                called = self.next_call() => if !called { return None },
            }
        }
    }

    /// Waits until a call requests a connection. Returns false if the link was dropped.
    async fn next_call(&mut self) -> bool {
        loop {
            tokio::select! {
                called = self.calls.recv() => return called.is_some(),
                () = tokio::time::sleep(self.settings.idle / 4) => (self.on_idle)(),
            }
        }
    }
}

/// Returns true if the connection broke because the peer stopped responding: a keep-alive probe or the kernel timed
/// out.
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

/// Formats an error and its causes in one line. The outermost error alone often gives no reason.
pub(super) fn with_causes(error: &dyn std::error::Error) -> String {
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
