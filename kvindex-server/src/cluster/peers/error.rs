//! The error of a call to another node.

use kvindex_core::replication::TransportError;

/// A call to another node got no readable response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(in crate::cluster) enum PeerCallError {
    /// The other node has not received the request.
    #[error("{0}")]
    NotSent(String),
    /// The other node may or may not have processed the request.
    #[error("{0}")]
    Unanswered(String),
}

impl From<TransportError> for PeerCallError {
    fn from(error: TransportError) -> Self {
        match error {
            TransportError::NotSent { .. } => Self::NotSent(error.to_string()),
            _ => Self::Unanswered(error.to_string()),
        }
    }
}
