//! Interface for calls between nodes: request bytes in, response bytes out. The host application
//! implements it, with gRPC in production and a simulated network in tests.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use std::fmt::Debug;
use std::time::Duration;

/// Why a call returned no response. Except after `NotSent`, the other node may have processed the
/// request anyway.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TransportError {
    /// No connection could be opened, so the node has not received the request.
    #[error("{address} cannot be reached: {reason}")]
    NotSent {
        /// Address of the node.
        address: String,
        /// Cause of the failure.
        reason: String,
    },
    /// The connection has failed, perhaps after the request was sent.
    #[error("{address} cannot be reached: {reason}")]
    Unreachable {
        /// Address of the node.
        address: String,
        /// Cause of the failure.
        reason: String,
    },
    /// The response did not arrive in time.
    #[error("{address} did not answer within {} ms", .after.as_millis())]
    Timeout {
        /// Address of the node.
        address: String,
        /// Timeout of the call.
        after: Duration,
    },
}

/// Sends requests to other nodes.
pub trait Transport: Debug + Send + Sync + 'static {
    /// Sends `request` to the node at `address` (`host:port`) and waits up to `timeout` for the
    /// response. Requests may arrive out of order.
    fn call<'a>(
        &'a self,
        address: &'a str,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Bytes, TransportError>>;

    /// Returns whether a call to `address` should be made now. Checked only for calls that could be
    /// postponed or sent to another node, not for Raft's own messages.
    fn allows_call(&self, _address: &str) -> bool {
        true
    }
}
