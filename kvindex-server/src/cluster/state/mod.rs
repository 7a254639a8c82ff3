//! Where a node keeps its replicated state.
//!
//! [`machine`] passes the shards' logs to that state. [`storage`] is the data directory, with the
//! node's [`identity`].

pub(super) mod identity;
pub(super) mod machine;
pub(super) mod storage;

#[cfg(test)]
mod storage_test;
