//! How far a shard is applied on this node, and how stale reads can be.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// How far a node's applied entries are behind the committed ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardLag {
    /// Index of the last applied entry; `None` before the first.
    pub applied: Option<u64>,
    /// Number of entries known to be committed but not applied yet.
    pub entries: u64,
    /// Upper bound on the staleness of reads on this node: the time since every committed entry was last known to be
    /// applied here. `None` if that has not happened since the start.
    pub age: Option<Duration>,
}

#[derive(Debug, Default)]
pub(crate) struct LagTracker {
    state: Mutex<ProgressState>,
}

#[derive(Debug, Default)]
struct ProgressState {
    applied: Option<u64>,
    committed: Option<u64>,
    /// When the leader's commit index was last received.
    commit_received_at: Option<Instant>,
    /// The latest value of `commit_received_at` for which all committed entries have been applied.
    caught_up_at: Option<Instant>,
}

impl ProgressState {
    fn update_caught_up(&mut self) {
        if self.commit_received_at > self.caught_up_at && self.applied >= self.committed {
            self.caught_up_at = self.commit_received_at;
        }
    }
}

impl LagTracker {
    pub(crate) fn record_applied(&self, index: u64) {
        let mut state = self.state.lock();
        state.applied = Some(index);
        state.update_caught_up();
    }

    /// Records the leader's commit index.
    pub(crate) fn record_commit(&self, committed: Option<u64>) {
        let mut state = self.state.lock();
        state.committed = state.committed.max(committed);
        state.commit_received_at = Some(Instant::now());
        state.update_caught_up();
    }

    /// Returns the lag. On a leader, `quorum` is the time since a quorum last confirmed its leadership; everything
    /// committed by then is applied.
    pub(crate) fn lag(&self, quorum: Option<Duration>) -> ShardLag {
        let state = self.state.lock();
        let behind = match (state.committed, state.applied) {
            (Some(committed), Some(applied)) => committed.saturating_sub(applied),
            (Some(committed), None) => committed + 1,
            (None, _) => 0,
        };
        let age = quorum.or_else(|| state.caught_up_at.map(|at| at.elapsed()));
        ShardLag { applied: state.applied, entries: if quorum.is_some() { 0 } else { behind }, age }
    }
}
