//! An in-process transport that carries the router's calls to its embedded node without a socket.
//!
//! The calls use the same encoded messages, and pass through the same access checks and handlers as
//! those of other clients. They run in the caller's task, which takes less CPU time than the
//! loopback port or a task in the node's runtime.

use futures_util::FutureExt;
use kvindex_client::http::{Request, Version};
use kvindex_client::internal::{Transport, TransportResponse, connect_through};
use kvindex_client::tonic::body::Body;
use kvindex_client::{Client, ClientConfig};
use kvindex_net::{ConnectionInfo, RequestHandler, panic_message};
use std::fmt;
use std::net::Ipv4Addr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use super::GatewayArgs;
use crate::connect;

/// Placeholder URL, used only to identify the node in logs and errors.
const NODE_URL: &str = "http://127.0.0.1";

/// The connection details attached to each call, so that the node treats the router as a client of
/// its own user.
const CONNECTION: ConnectionInfo = ConnectionInfo {
    client: std::net::IpAddr::V4(Ipv4Addr::LOCALHOST),
    is_loopback: true,
    sockets: None,
    is_tls: false,
    age: std::time::Duration::ZERO,
};

/// Returns a client whose calls go to `node`. Needs a tokio runtime.
pub(super) fn connect(
    gateway: &GatewayArgs,
    node: Arc<dyn RequestHandler>,
) -> anyhow::Result<Client> {
    let mut config =
        ClientConfig::from_servers([NODE_URL]).with_admin_timeout(gateway.server.timeout);
    if let Some(token) = connect::token(gateway.server.token_file.as_deref())? {
        config = config.with_token(token);
    }
    let transport: Arc<dyn Transport> = Arc::new(InProcess(node));
    Ok(connect_through(
        gateway.for_routing(config),
        &transport,
        None,
    )?)
}

struct InProcess(Arc<dyn RequestHandler>);

impl Transport for InProcess {
    fn call(&self, _server: &str, request: Request<Body>) -> TransportResponse {
        let mut request = request.map(axum::body::Body::new);
        *request.version_mut() = Version::HTTP_2;
        request.extensions_mut().insert(CONNECTION);
        let node = Arc::clone(&self.0);
        Box::pin(async move {
            // A panic must fail only this call, as it does over a socket. The router then falls
            // back to its local scheduler.
            match AssertUnwindSafe(node.handle(request)).catch_unwind().await {
                Ok(response) => Ok(response.map(Body::new)),
                Err(panic) => Err(panic_message(&*panic).into()),
            }
        })
    }
}

impl fmt::Debug for InProcess {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("InProcess")
    }
}
