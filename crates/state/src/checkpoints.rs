//! The digests (hashes of a shard's workers and blocks) that a node recorded at the checkpoint
//! entries of one shard. All nodes apply a checkpoint entry at the same log position, so their
//! digests at that position must be equal.

use std::collections::VecDeque;

/// Number of checkpoints to retain, for comparison with nodes that lag behind.
const KEPT: usize = 16;

/// A node's digest of a shard at a checkpoint entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Checkpoint {
    /// Log index of the checkpoint entry.
    pub index: u64,
    /// The digest.
    pub digest: u64,
}

/// The checkpoints of one shard on this node. They are not included in snapshots.
#[derive(Debug, Default)]
pub struct Checkpoints {
    /// The most recent checkpoints, oldest first.
    recent: VecDeque<Checkpoint>,
    /// Whether the shard has changed since the latest checkpoint.
    has_new_changes: bool,
}

impl Checkpoints {
    pub(super) fn record_change(&mut self) {
        self.has_new_changes = true;
    }

    pub(crate) fn record(&mut self, checkpoint: Checkpoint) {
        if self.recent.len() == KEPT {
            self.recent.pop_front();
        }
        self.recent.push_back(checkpoint);
        self.has_new_changes = false;
    }

    /// Forgets all checkpoints, because the state that they describe was replaced.
    pub fn forget(&mut self) {
        self.recent.clear();
    }

    /// Returns true if the shard has changed since the latest checkpoint.
    pub fn has_new_changes(&self) -> bool {
        self.has_new_changes
    }

    /// Returns the latest checkpoint, or `None` if none was recorded since the node started or
    /// imported a snapshot.
    pub fn latest(&self) -> Option<Checkpoint> {
        self.recent.back().copied()
    }

    /// Returns the digest at the checkpoint entry `index`, if it is still known.
    pub fn digest_at(&self, index: u64) -> Option<u64> {
        let mut recent = self.recent.iter();
        let checkpoint = recent.find(|checkpoint| checkpoint.index == index)?;
        Some(checkpoint.digest)
    }
}
