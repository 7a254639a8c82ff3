//! How calls reach a node: over a connection, or through a transport that the process supplies.

use futures_util::TryFutureExt;
use futures_util::future::{BoxFuture, Either, ErrInto};
use std::fmt::Debug;
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codegen::{Service, StdError};
use tonic::transport::Channel;
use tonic::transport::channel::ResponseFuture;

/// The response to a call through a [`Transport`].
pub type TransportResponse = BoxFuture<'static, Result<http::Response<Body>, StdError>>;

/// Delivers a client's calls to the nodes, replacing its HTTP/2 connections.
pub trait Transport: Debug + Send + Sync + 'static {
    /// Sends a request to the node with the URL `server`. Dropping the future cancels the call. The
    /// error is a [`tonic::ConnectError`] if the node did not receive the request.
    fn call(&self, server: &str, request: http::Request<Body>) -> TransportResponse;
}

/// A channel to one node: an HTTP/2 connection, or a supplied transport.
#[derive(Debug, Clone)]
pub(crate) enum NodeChannel {
    Connection(Channel),
    Supplied {
        transport: Arc<dyn Transport>,
        server: Arc<str>,
    },
}

impl Service<http::Request<Body>> for NodeChannel {
    type Response = http::Response<Body>;
    type Error = StdError;
    type Future = Either<ErrInto<ResponseFuture, StdError>, TransportResponse>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        match self {
            Self::Connection(channel) => channel.poll_ready(context).map_err(Into::into),
            Self::Supplied { .. } => Poll::Ready(Ok(())),
        }
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        match self {
            Self::Connection(channel) => Either::Left(channel.call(request).err_into()),
            Self::Supplied { transport, server } => Either::Right(transport.call(server, request)),
        }
    }
}
