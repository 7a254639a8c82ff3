//! Entries that followers have acknowledged to this node as leader. Used to detect a follower that
//! has lost part of its log.
//!
//! If a follower lacks an entry that it acknowledged in the same term, it is running on an old copy
//! of its data, or has lost unflushed entries in a power failure. Its acknowledgement counted
//! towards commits that it no longer has, and it could vote for a leader that lacks them. It must
//! therefore not continue under its id. openraft treats such a follower as a bug of its own: in
//! builds with debug assertions, the healthy leader panics.
//!
//! Allowing a follower's log to become shorter would hide the loss of acknowledged entries.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::replication::ids::NodeId;
use crate::replication::raft::{LogId, Vote};

/// The last entry that each follower has acknowledged, and the vote (term and leader) under which
/// it did. Clones share their state.
#[derive(Debug, Clone, Default)]
pub(crate) struct AckedEntries(Arc<Mutex<BTreeMap<NodeId, (Vote, LogId)>>>);

impl AckedEntries {
    /// Returns the last entry that the follower has acknowledged under this vote.
    pub(crate) fn get(&self, follower: NodeId, vote: &Vote) -> Option<LogId> {
        self.0
            .lock()
            .get(&follower)
            .filter(|(under, _)| under == vote)
            .map(|(_, last)| *last)
    }

    /// Records that the follower has all entries up to `last`.
    pub(crate) fn record(&self, follower: NodeId, vote: &Vote, last: Option<LogId>) {
        let Some(last) = last else { return };
        let mut acked_entries = self.0.lock();
        let acked = acked_entries.entry(follower).or_insert((*vote, last));
        // Responses on different connections may arrive out of order, so never replace a newer
        // acknowledgement with an older one.
        let later_term = acked.0 < *vote;
        if later_term || acked.0 == *vote && acked.1 < last {
            *acked = (*vote, last);
        }
    }
}
