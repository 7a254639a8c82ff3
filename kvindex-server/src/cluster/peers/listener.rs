//! Server side of a peer link. A call runs to completion even if the caller cancels it, because a
//! change to a shard must not stop halfway.

use axum::body::Body;
use axum::http;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvindex_net::{
    ConnectionInfo, ConnectionLimiter, NetMetrics, PeerTls, Remote, RequestHandler, Server,
    SocketUser, Timeouts, TlsMode,
};
use kvindex_proto::internal::peer::v1::peer_server::{Peer, PeerServer};
use kvindex_proto::internal::peer::v1::{PeerReply, PeerRequest};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tonic::{Request, Response, Status};
use tower::ServiceExt;

use super::link::{MAX_BODY, MAX_MESSAGE};
use crate::config::{Config, DescriptorBudget};

/// How long open calls may continue after shutdown begins.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

/// Maximum number of running calls. HTTP/2's stream limit is not enough, because it does not count
/// cancelled calls, which keep running.
const MAX_CALLS: usize = 8 * Remote::Peer.http2().max_streams as usize;

/// Handles calls from other nodes.
pub trait PeerHandler: Send + Sync + 'static {
    /// Handles one message and returns the reply. Calls run concurrently and in any order, and
    /// continue after the caller has cancelled them. A reply of more than 64 MiB fails the call,
    /// and so does a panic.
    fn handle(&self, request: Bytes) -> BoxFuture<'_, Bytes>;
}

/// Settings of a listener for peers.
#[derive(Debug, Clone)]
pub struct PeerListener {
    /// Encryption and authentication of connections; `None` for neither.
    pub tls: Option<PeerTls>,
    /// Whether only this machine's programs of the node's own user and of root may call.
    pub checks_user: bool,
    /// Metrics of the connections.
    pub metrics: NetMetrics,
    /// Maximum number of connections.
    pub max_connections: usize,
}

impl Default for PeerListener {
    fn default() -> Self {
        Self {
            tls: None,
            checks_user: false,
            metrics: NetMetrics::default(),
            max_connections: DescriptorBudget::from_config(&Config::defaults()).side_connections,
        }
    }
}

/// Serves peers on `listener` until `stopping` is true or its sender is dropped. Open calls then
/// have two seconds to end.
pub fn serve_peers(
    listener: TcpListener,
    options: PeerListener,
    handler: Arc<dyn PeerHandler>,
    mut stopping: watch::Receiver<bool>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let server = Server {
            listener,
            remote: Remote::Peer,
            limiter: ConnectionLimiter::new("peer", options.max_connections, options.metrics),
            overload: None,
            tls_mode: options.tls.map_or(TlsMode::Plaintext, TlsMode::Peer),
            timeouts: Timeouts::default(),
        };
        let (serving, ended) = watch::channel(());
        let permits = Arc::new(Semaphore::new(MAX_CALLS));
        let service = PeerServer::new(PeerService {
            handler,
            ended,
            permits: Arc::clone(&permits),
        })
        .max_decoding_message_size(MAX_MESSAGE)
        .max_encoding_message_size(MAX_MESSAGE);
        let routes = PeerRoutes {
            service,
            checks_user: options.checks_user,
        };
        let served = kvindex_net::serve(server, Arc::new(routes), stopping.clone());
        let grace = async {
            let _ = stopping.wait_for(|stop| *stop).await;
            tokio::time::sleep(SHUTDOWN_GRACE).await;
        };
        tokio::select! {
            () = served => {}
            () = grace => tracing::warn!("shutdown timeout reached; closed open peer calls"),
        }
        // Abort the remaining handlers, and wait for them, so that none runs once the shards stop.
        drop(serving);
        let _ = permits.acquire_many(MAX_CALLS as u32).await;
        permits.close();
    })
}

struct PeerRoutes {
    service: PeerServer<PeerService>,
    checks_user: bool,
}

impl RequestHandler for PeerRoutes {
    fn handle(&self, request: http::Request<Body>) -> BoxFuture<'_, http::Response<Body>> {
        Box::pin(async move {
            if self.checks_user && !has_trusted_user(request.extensions()) {
                let message = "this peer port has no TLS, so it accepts only its node's own user and root; set \
                    tls.peer_cert, or cluster.allow_plaintext if every user of the machine may join the cluster";
                return Status::permission_denied(message).into_http::<Body>();
            }
            kvindex_net::mark_authorized(request.extensions());
            let Ok(response) = self.service.clone().oneshot(request).await;
            response.map(Body::new)
        })
    }
}

fn has_trusted_user(request: &http::Extensions) -> bool {
    let connection = request.get::<ConnectionInfo>();
    connection.is_some_and(|connection| connection.user(request) == SocketUser::Trusted)
}

struct PeerService {
    handler: Arc<dyn PeerHandler>,
    permits: Arc<Semaphore>,
    /// Closed when the listener stops, which aborts the running calls. A call that outlived the
    /// listener would keep the log locked.
    ended: watch::Receiver<()>,
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn call(&self, request: Request<PeerRequest>) -> Result<Response<PeerReply>, Status> {
        let PeerRequest { body } = request.into_inner();
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let permit = permit.map_err(|_| Status::unavailable("stopping"))?;
        let handler = Arc::clone(&self.handler);
        let mut ended = self.ended.clone();
        #[allow(clippy::disallowed_methods, reason = "the caller sees a failure")]
        let task = tokio::spawn(async move {
            let _permit = permit;
            tokio::select! {
                biased;
                _ = ended.changed() => Err(Status::unavailable("stopping")),
                reply = handler.handle(body) => Ok(reply),
            }
        });
        let body = task.await.map_err(|error| {
            tracing::error!(%error, "handler of a peer call failed");
            Status::internal("the call failed, see the log of that node")
        })??;
        if body.len() > MAX_BODY {
            return Err(Status::internal(format!(
                "the answer has {} bytes, more than {MAX_BODY}",
                body.len()
            )));
        }
        Ok(Response::new(PeerReply { body }))
    }
}
