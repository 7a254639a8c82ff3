//! The scheduling node's state for pulls, in which an engine fetches cached KV blocks from another:
//! which engines may pull from each other, their connections, and statistics.

pub(super) mod connections;
pub(super) mod peers;
pub(super) mod statistics;
