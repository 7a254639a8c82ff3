//! Refuses requests from web pages whose host name resolves to this machine (DNS rebinding). See
//! [`HostCheck`].

use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use kvindex_net::HostCheck;
use std::sync::Arc;
use tokio::net::TcpListener;

use super::Server;
use crate::refusal::{Refusal, RefusalReason};

/// Marks a request from an origin that the operator allowed. Such requests skip the host check.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AllowedPage;

#[derive(Debug)]
struct Listener {
    is_loopback: bool,
    is_tls: bool,
    known_hosts: Vec<String>,
}

impl Server {
    /// Returns a server that checks the `host` header of requests on `listener`.
    pub(crate) fn with_host_check(
        mut self,
        listener: &TcpListener,
        known_hosts: &[String],
    ) -> Self {
        let address = listener.local_addr();
        let listener = Listener {
            is_loopback: address.is_ok_and(|address| address.ip().is_loopback()),
            is_tls: self.tls.is_some(),
            known_hosts: known_hosts.to_vec(),
        };
        self.routes = self
            .routes
            .layer(from_fn_with_state(Arc::new(listener), check_host));
        self
    }
}

async fn check_host(
    State(listener): State<Arc<Listener>>,
    request: Request,
    next: Next,
) -> Response {
    let check = HostCheck {
        is_loopback: listener.is_loopback,
        is_tls: listener.is_tls,
        known_hosts: &listener.known_hosts,
    };
    let is_allowed = request.extensions().get::<AllowedPage>().is_some();
    if is_allowed || check.unknown_host(&request).is_none() {
        return next.run(request).await;
    }
    let message = "host: a web page could control this name; use an IP address or localhost. \
        Only a router can accept further names, with `kvindex router --allow-hosts`";
    Refusal::new(RefusalReason::OtherOrigin, message).into_response()
}
