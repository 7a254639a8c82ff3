//! What a node replicates, and where it keeps that.
//!
//! Start with [`machine`], which applies the shards' logs, including the server's own [`command`]s.
//! Beside the index and the workers, it holds the [`directory`] of nodes, and the digests at
//! [`checkpoints`]. [`storage`] is the data directory, with the node's [`identity`].

pub(super) mod checkpoints;
pub(super) mod command;
pub(super) mod directory;
pub(super) mod identity;
pub(super) mod machine;
pub(super) mod storage;

#[cfg(test)]
mod storage_test;
