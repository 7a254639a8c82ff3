//! The error of a replica's start, which distinguishes damaged data from passing faults.

use super::log_store::LogError;

/// Why a [`Replica`](super::Replica) cannot start.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// Stored data are damaged, or acknowledged entries may be missing. This is permanent: the node
    /// must rejoin under a new id.
    #[error("{0}")]
    Damaged(String),
    /// Any other error; a later attempt may succeed.
    #[error("{0}")]
    Other(String),
}

impl StartError {
    pub(crate) fn from_log_error(error: &LogError) -> Self {
        if error.is_damage() {
            Self::Damaged(error.to_string())
        } else {
            Self::Other(error.to_string())
        }
    }
}
