//! Where a node keeps its replicated state.
//!
//! [`machine`] passes the shards' logs to that state. [`storage`] is the data directory, with the
//! node's [`identity`]. [`copy`] lets a command read that directory without changing it.

pub(super) mod copy;
pub(super) mod identity;
pub(super) mod machine;
pub(super) mod storage;

#[cfg(test)]
mod storage_test;
