//! Lets hyper and tonic open TCP connections with the resolver of `lookup.rs`. Their own resolver
//! would hold a thread of the runtime for each lookup that hangs.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use std::io;
use std::net::SocketAddr;
use std::task::{Context, Poll};
use std::time::Duration;
use tower::Service;

use crate::lookup::{NameOwner, look_up};

/// Opens a TCP connection to the host and port of a URI, whatever its scheme.
pub type TcpConnector = HttpConnector<OwnerResolver>;

/// Returns a connector whose lookups count against the limits of `owner`. `timeout` applies to
/// connecting, and not to the lookup.
#[must_use]
pub fn tcp_connector(owner: NameOwner, timeout: Option<Duration>) -> TcpConnector {
    let mut connector = HttpConnector::new_with_resolver(OwnerResolver(owner));
    connector.set_connect_timeout(timeout);
    connector.set_nodelay(true);
    connector.enforce_http(false);
    connector
}

/// The resolver of a [`TcpConnector`].
#[derive(Debug, Clone)]
pub struct OwnerResolver(NameOwner);

impl Service<Name> for OwnerResolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let owner = self.0.clone();
        async move { look_up(name.as_str(), &owner).await.map(Vec::into_iter) }.boxed()
    }
}
