//! What the scheduling node knows about pulls: which engines may pull from each other, their connections, and counts.

pub(super) mod connections;
pub(super) mod peers;
pub(super) mod statistics;
