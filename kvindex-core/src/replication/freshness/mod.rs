//! How far a replica's answers can be trusted.
//!
//! Start with [`lags`], which every query reads. It combines each shard's [`lag_tracker`] with its
//! [`agreement`]: whether it holds the same state as the other replicas.

pub(crate) mod agreement;
pub(super) mod lag_tracker;
pub(crate) mod lags;
mod quorum_loss;
