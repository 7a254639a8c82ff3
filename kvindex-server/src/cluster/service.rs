//! Server side of a peer link. A call runs to its end even if the caller has cancelled it: changes of a shard must not
//! stop half-way.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use kvindex_proto::peer::v1::{PeerReply, PeerRequest};
use kvindex_proto::servers::peer::peer_server::{Peer, PeerServer};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tonic::{Request, Response, Status};

use super::link::{LinkSettings, with_causes};
use super::link_limits::{
    CALLS_PER_CONNECTION, CONNECTION_WINDOW, MAX_BODY, MAX_FRAME, MAX_MESSAGE, PeerIo, STREAM_WINDOW,
};
use kvindex_net::{ClientProtocol, ConnectionLimiter, ConnectionPermit, NetMetrics, PeerTls};

/// How long open calls may continue after the node is told to stop.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

/// Time limit for the first bytes of a new connection, TLS handshake included. Peers send at once.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of peer connections: a few for each node, and those that are being replaced.
const MAX_CONNECTIONS: usize = 256;

/// Handles calls from other nodes.
pub trait PeerHandler: Send + Sync + 'static {
    /// Handles one message and returns the reply. Calls run concurrently and in any order, and continue after the
    /// caller has cancelled them. A reply of more than 64 MiB fails the call, and so does a panic.
    fn handle(&self, request: Bytes) -> BoxFuture<'_, Bytes>;
}

/// TLS and metrics of a listener for peers.
#[derive(Debug, Clone, Default)]
pub struct PeerListener {
    /// Encryption and authentication of connections; `None` for neither.
    pub tls: Option<PeerTls>,
    /// Metrics of the connections.
    pub metrics: NetMetrics,
}

/// Serves peers on `listener` until `stopping` is true or its sender is dropped. Open calls then have two seconds to
/// end.
pub async fn serve_peers(
    listener: TcpListener,
    options: PeerListener,
    handler: Arc<dyn PeerHandler>,
    mut stopping: watch::Receiver<bool>,
) {
    let limiter = ConnectionLimiter::new("peer", MAX_CONNECTIONS, options.metrics);
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            () = stopped(&mut stopping) => break,
            Some(_) = connections.join_next() => {}
            (stream, from, permit) = limiter.accept(&listener) => {
                let connection = PeerConnection { from, tls: options.tls.clone(), _permit: permit };
                connections.spawn(connection.serve(stream, Arc::clone(&handler), stopping.clone()));
            }
        }
    }
    drop(listener);
    let ended = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(SHUTDOWN_GRACE, ended).await.is_err() {
        tracing::warn!(connections = connections.len(), "shutdown timeout reached; closed open peer calls");
        connections.shutdown().await;
    }
}

async fn stopped(stopping: &mut watch::Receiver<bool>) {
    let _ = stopping.wait_for(|stop| *stop).await;
}

/// An accepted connection.
struct PeerConnection {
    from: SocketAddr,
    tls: Option<PeerTls>,
    _permit: ConnectionPermit,
}

impl PeerConnection {
    /// Serves the connection until it ends or the node stops.
    async fn serve(
        self,
        stream: TcpStream,
        handler: Arc<dyn PeerHandler>,
        mut stopping: watch::Receiver<bool>,
    ) {
        let from = self.from;
        let opened = tokio::select! {
            opened = tokio::time::timeout(HANDSHAKE_TIMEOUT, self.open(stream)) => opened,
            () = stopped(&mut stopping) => return,
        };
        let stream = match opened {
            Ok(Ok(stream)) => stream,
            Ok(Err(reason)) if self.tls.is_some() => {
                return tracing::info!(%from, reason, "refused connection to the peer port");
            }
            Ok(Err(reason)) => return tracing::debug!(%from, reason, "closed connection: not a peer"),
            Err(_) => {
                return tracing::debug!(%from, "closed connection: no data within {} s", HANDSHAKE_TIMEOUT.as_secs());
            }
        };
        let permits = Arc::new(Semaphore::new(CALLS_PER_CONNECTION as usize));
        let peer = PeerServer::new(PeerService { handler, permits })
            .max_decoding_message_size(MAX_MESSAGE)
            .max_encoding_message_size(MAX_MESSAGE);
        let connection = http().serve_connection(TokioIo::new(stream), TowerToHyperService::new(peer));
        tokio::pin!(connection);
        let ended = tokio::select! {
            ended = &mut connection => ended,
            () = stopped(&mut stopping) => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        if let Err(error) = ended {
            tracing::debug!(%from, error = %with_causes(&error), "peer connection failed");
        }
    }

    /// Prepares a peer's connection, with TLS if configured. The error is the reason why it is refused.
    async fn open(&self, stream: TcpStream) -> Result<Box<dyn PeerIo>, String> {
        kvindex_net::tune_peer(&(&stream).into()).map_err(|error| error.to_string())?;
        let first = kvindex_net::detect_protocol(&stream).await.map_err(|error| error.to_string())?;
        match (&self.tls, first) {
            (None, ClientProtocol::Tls) => {
                kvindex_net::reject_connection(stream, first, "this peer port does not use TLS").await;
                Err("TLS connection, but tls.peer_cert is not set".into())
            }
            (None, _) => Ok(Box::new(stream)),
            (Some(tls), ClientProtocol::Tls) => match tls.accept(stream).await {
                Ok(stream) => Ok(Box::new(stream)),
                Err(error) => {
                    Err(kvindex_net::explain_tls_error(&error).unwrap_or_else(|| error.to_string()))
                }
            },
            (Some(_), _) => {
                kvindex_net::reject_connection(
                    stream,
                    first,
                    "this peer port requires TLS: set tls.peer_cert",
                )
                .await;
                Err("no TLS, but tls.peer_cert is set".into())
            }
        }
    }
}

fn http() -> http2::Builder<TokioExecutor> {
    let settings = LinkSettings::default();
    let mut http = http2::Builder::new(TokioExecutor::new());
    http.timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(MAX_FRAME)
        .max_concurrent_streams(CALLS_PER_CONNECTION)
        // A node that was suspended finds many calls that were cancelled meanwhile. This is not an attack.
        .max_pending_accept_reset_streams(CALLS_PER_CONNECTION as usize)
        .keep_alive_interval(settings.keep_alive_interval)
        .keep_alive_timeout(settings.keep_alive_timeout);
    http
}

/// The calls of one connection.
struct PeerService {
    handler: Arc<dyn PeerHandler>,
    /// Limits the running calls. HTTP/2 limits only those that the caller has not cancelled.
    permits: Arc<Semaphore>,
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn call(&self, request: Request<PeerRequest>) -> Result<Response<PeerReply>, Status> {
        let PeerRequest { body } = request.into_inner();
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let permit = permit.map_err(|_| Status::unavailable("stopping"))?;
        let handler = Arc::clone(&self.handler);
        let task = tokio::spawn(async move {
            let _permit = permit;
            handler.handle(body).await
        });
        let body = task.await.map_err(|error| {
            tracing::error!(%error, "handler of a peer call failed");
            Status::internal("the call failed, see the log of that node")
        })?;
        if body.len() > MAX_BODY {
            return Err(Status::internal(format!(
                "the answer has {} bytes, more than {MAX_BODY}",
                body.len()
            )));
        }
        Ok(Response::new(PeerReply { body }))
    }
}
