//! The messages between nodes.
//!
//! Start with [`envelope`], which addresses every message. [`wire`] has those between the replicas
//! of a shard, and the host's [`transport`] carries the bytes.

pub(crate) mod envelope;
pub(super) mod transport;
pub(super) mod wire;
