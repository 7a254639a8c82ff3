//! Serves HTTP/1 and HTTP/2 on a listener. Limits the number of connections, the time until the first request, and the
//! time that clients take to read a response.

use axum::body::Body;
use axum::http::{Extensions, Request, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use std::convert::Infallible;
use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use super::coalescing::coalesce_writes;
use super::eager::EagerExecutor;
use super::limiter::{ConnectionLimiter, ConnectionPermit, counted_address};
use super::protocol_detection::{self, ClientProtocol};
use super::response_body::{ResponseBody, StallDetector};
use super::socket;
use super::tls::{PublicTls, explain_tls_error};

/// Time limit for detecting the protocol, including the TLS handshake; on HTTP/1 also for the first request. Slower
/// clients would occupy connections that others could use.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Time limit for the next request of an HTTP/1 connection, and for reading its head.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// Time limit for a client to read the next piece of a response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Idle time before an HTTP/2 ping, and the time limit for its reply.
const PING: (Duration, Duration) = (Duration::from_secs(20), Duration::from_secs(10));

/// Maximum number of concurrent calls per HTTP/2 connection, and of calls that may be cancelled before they are
/// processed: a deadline may end all of them at once, and this must not close the connection.
const MAX_STREAMS: u32 = 200;

/// Maximum size of an HTTP/2 frame from a client. A prompt of 100,000 tokens takes 7 such frames instead of 25 of the
/// default 16 KiB, and each frame has a fixed cost. Larger frames gain nothing (docs/benchmarks/questions.md). An
/// unauthenticated client can make the server buffer up to six frames: the current one, and five of an unfinished
/// header. HTTP/1 buffers about as much.
const MAX_FRAME_BYTES: u32 = 64 << 10;

/// Whether a request on this connection was authenticated; an extension of every request.
#[derive(Debug, Clone, Default)]
struct Authorized(Arc<AtomicBool>);

/// Marks the connection of a request as authenticated, so that it is not closed when [`Timeouts::idle`] is over.
pub fn mark_authorized(request: &Extensions) {
    if let Some(authorized) = request.get::<Authorized>() {
        authorized.0.store(true, Ordering::Relaxed);
    }
}

/// The connection on which a request arrived; an extension of every request.
#[derive(Debug, Clone, Copy)]
pub struct ConnectionInfo {
    /// Address by which the client is counted; for IPv6 usually a network.
    pub client: IpAddr,
    /// Whether both ends are loopback addresses. Sidecar proxies connect from loopback to the pod's address.
    pub is_loopback: bool,
    /// Whether the connection is encrypted.
    pub is_tls: bool,
}

impl ConnectionInfo {
    /// Describes a connection from a client to a local address.
    pub fn new(from: SocketAddr, to: SocketAddr, is_tls: bool) -> Self {
        let [from, to] = [from, to].map(|address| address.ip().to_canonical());
        Self { client: counted_address(from), is_loopback: from.is_loopback() && to.is_loopback(), is_tls }
    }
}

/// Handler for the requests that a listener receives.
pub trait RequestHandler: Send + Sync + 'static {
    /// Answers one request.
    fn handle(&self, request: Request<Body>) -> impl Future<Output = Response<Body>> + Send;
}

/// A listener with its limits.
#[derive(Debug)]
pub struct Server {
    /// The bound socket.
    pub listener: TcpListener,
    /// Limit on open connections.
    pub limiter: ConnectionLimiter,
    /// Whether connections use TLS.
    pub tls_mode: TlsMode,
    /// Time limits for clients.
    pub timeouts: Timeouts,
}

/// Time limits for clients.
#[derive(Debug, Clone, Copy)]
pub struct Timeouts {
    /// Until the first request, see [`HANDSHAKE_TIMEOUT`].
    pub handshake: Duration,
    /// On HTTP/1, between requests; on HTTP/2, until the first authenticated call.
    pub idle: Duration,
    /// For reading the next piece of a response.
    pub write: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self { handshake: HANDSHAKE_TIMEOUT, idle: IDLE_TIMEOUT, write: WRITE_TIMEOUT }
    }
}

/// Encryption of a listener.
#[derive(Debug, Clone)]
pub enum TlsMode {
    /// No encryption.
    Plaintext,
    /// TLS of the public listener.
    Public(PublicTls),
    /// TLS of the metrics listener.
    Metrics(PublicTls),
}

impl TlsMode {
    fn acceptor(&self) -> Option<TlsAcceptor> {
        match self {
            Self::Plaintext => None,
            Self::Public(tls) => Some(tls.public()),
            Self::Metrics(tls) => Some(tls.metrics()),
        }
    }
}

/// Serves requests until `stopping` is true or its sender is dropped, then waits until open calls have ended. Dropping
/// the future aborts them.
pub async fn serve(server: Server, handler: impl RequestHandler, mut stopping: watch::Receiver<bool>) {
    let handler = Arc::new(handler);
    let Server { listener, limiter, tls_mode, timeouts } = server;
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            () = stopped(&mut stopping) => break,
            Some(ended) = connections.join_next() => log_panic(ended),
            (stream, from, permit) = limiter.accept(&listener) => {
                // Fails if the connection is already closed.
                let Ok(to) = stream.local_addr() else { continue };
                let info = ConnectionInfo::new(from, to, !matches!(tls_mode, TlsMode::Plaintext));
                let client = ClientConnection { from, info, handler: Arc::clone(&handler), timeouts, _permit: permit };
                connections.spawn(client.serve(stream, tls_mode.clone(), stopping.clone()));
            }
        }
    }
    drop(listener);
    while let Some(ended) = connections.join_next().await {
        log_panic(ended);
    }
}

fn log_panic(ended: Result<(), tokio::task::JoinError>) {
    if let Err(error) = ended {
        tracing::error!(%error, "connection task failed");
    }
}

async fn stopped(stopping: &mut watch::Receiver<bool>) {
    let _ = stopping.wait_for(|stop| *stop).await;
}

/// One connection.
struct ClientConnection<H> {
    from: SocketAddr,
    info: ConnectionInfo,
    handler: Arc<H>,
    timeouts: Timeouts,
    _permit: ConnectionPermit,
}

impl<H: RequestHandler> ClientConnection<H> {
    async fn serve(self, stream: TcpStream, tls_mode: TlsMode, mut stopping: watch::Receiver<bool>) {
        if socket::tune_client(&stream).is_err() {
            return; // already closed
        }
        let from = self.from;
        let detected = tokio::select! {
            detected = tokio::time::timeout(self.timeouts.handshake, protocol_detection::detect_protocol(&stream)) => detected,
            () = stopped(&mut stopping) => return,
        };
        let protocol = match detected {
            Ok(Ok(protocol)) => protocol,
            Ok(Err(_)) => return, // closed without data, for example by a load balancer's probe
            Err(_) => return tracing::debug!(%from, "closed connection: no data received"),
        };
        match (tls_mode.acceptor(), protocol) {
            (None, ClientProtocol::Tls) => {
                tracing::debug!(%from, "rejected TLS client: tls.cert is not set");
                protocol_detection::reject_connection(
                    stream,
                    protocol,
                    "this port does not use TLS: use http://",
                )
                .await;
            }
            (None, _) => {
                self.drive(stream, protocol == ClientProtocol::Http2, stopping).await;
            }
            (Some(acceptor), ClientProtocol::Tls) => self.handshake(acceptor, stream, stopping).await,
            (Some(_), _) => {
                tracing::debug!(%from, "rejected unencrypted client: this port requires TLS");
                protocol_detection::reject_connection(
                    stream,
                    protocol,
                    "this port requires TLS: use https://",
                )
                .await;
            }
        }
    }

    async fn handshake(self, acceptor: TlsAcceptor, stream: TcpStream, mut stopping: watch::Receiver<bool>) {
        let from = self.from;
        let accepted = tokio::select! {
            accepted = tokio::time::timeout(self.timeouts.handshake, acceptor.accept(stream)) => accepted,
            () = stopped(&mut stopping) => return,
        };
        let stream = match accepted {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => {
                let reason = explain_tls_error(&error).unwrap_or_else(|| error.to_string());
                return tracing::debug!(%from, reason, "TLS handshake failed");
            }
            Err(_) => return tracing::debug!(%from, "TLS handshake timed out"),
        };
        let session = stream.get_ref().1;
        let http2 = session.alpn_protocol() == Some(b"h2");
        self.drive(stream, http2, stopping).await;
    }

    async fn drive<S>(self, stream: S, http2: bool, mut stopping: watch::Receiver<bool>)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let (from, info) = (self.from, self.info);
        let has_request = Arc::new(AtomicBool::new(http2));
        let (authorized, stalls) = (Authorized::default(), Arc::new(StallDetector::default()));
        let (handler, service_has_request, service_authorized, service_stalls) =
            (Arc::clone(&self.handler), Arc::clone(&has_request), authorized.clone(), Arc::clone(&stalls));
        let service = service_fn(move |mut request: Request<Incoming>| {
            service_has_request.store(true, Ordering::Relaxed);
            request.extensions_mut().insert(service_authorized.clone());
            request.extensions_mut().insert(info);
            let (handler, stalls) = (Arc::clone(&handler), Arc::clone(&service_stalls));
            // Boxed, because hyper and tokio move the future several times.
            Box::pin(async move {
                let is_head = request.method() == axum::http::Method::HEAD;
                let mut response = handler.handle(request.map(Body::new)).await;
                if is_head && http2 {
                    // hyper drops the body only on HTTP/1.
                    *response.body_mut() = Body::empty();
                }
                Ok::<_, Infallible>(response.map(|body| ResponseBody::new(body, http2, stalls)))
            })
        });
        let executor = EagerExecutor::default();
        let http = http(executor.clone(), http2, self.timeouts.idle);
        let (stream, mut flusher) = coalesce_writes(stream);
        let connection = http.serve_connection(TokioIo::new(stream), service);
        tokio::pin!(connection);
        let (request_deadline, stalled) =
            (tokio::time::sleep(self.timeouts.handshake), stalls.stalled(self.timeouts.write));
        let auth_deadline = tokio::time::sleep(self.timeouts.idle);
        tokio::pin!(request_deadline, stalled, auth_deadline);
        let (mut draining, mut awaits_request, mut awaits_auth) = (false, true, http2);
        let ended = loop {
            tokio::select! {
                ended = poll_fn(|cx| {
                    executor.begin_poll();
                    flusher.poll(connection.as_mut(), || executor.has_tasks(), cx)
                }) => break ended,
                () = stopped(&mut stopping), if !draining => {
                    draining = true;
                    connection.as_mut().graceful_shutdown();
                }
                () = &mut request_deadline, if awaits_request => {
                    awaits_request = false;
                    if !has_request.load(Ordering::Relaxed) {
                        return tracing::debug!(%from, "closed connection: no request received");
                    }
                }
                () = &mut auth_deadline, if awaits_auth => {
                    awaits_auth = false;
                    if !authorized.0.load(Ordering::Relaxed) {
                        return tracing::debug!(%from, "closed idle unauthenticated connection");
                    }
                }
                () = &mut stalled => {
                    return tracing::debug!(%from, "closed connection: client does not read its responses");
                }
            }
        };
        let _ = tokio::time::timeout(self.timeouts.write, flusher.finish()).await;
        if let Err(error) = ended {
            tracing::debug!(%from, %error, "client connection failed");
        }
    }
}

/// Returns the HTTP settings for one version, which is already known from the first bytes or the TLS handshake.
fn http(executor: EagerExecutor, http2: bool, idle: Duration) -> auto::Builder<EagerExecutor> {
    let mut http = auto::Builder::new(executor);
    http.http1().timer(TokioTimer::new()).header_read_timeout(idle);
    http.http2().timer(TokioTimer::new()).keep_alive_interval(PING.0).keep_alive_timeout(PING.1);
    http.http2().max_frame_size(MAX_FRAME_BYTES);
    http.http2().max_concurrent_streams(MAX_STREAMS).max_pending_accept_reset_streams(MAX_STREAMS as usize);
    if http2 { http.http2_only() } else { http.http1_only() }
}

#[cfg(test)]
#[path = "server_test.rs"]
mod tests;
