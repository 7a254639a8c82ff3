//! Tells a node whose `Schedule` calls wait which of them should ask for their decisions.

use kvindex_scheduler::RequestId;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use tokio::sync::watch;

/// Number of remembered ends. A node that misses one learns of it when it next names its requests.
const RECENT_ENDS: usize = 1024;

/// Asks whose waits have ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WaitWatch {
    /// The `count` of the previous reply; 0 at first.
    pub(crate) after: u64,
    /// Requests whose callers are still there. They keep their places, or appear in the reply.
    pub(crate) waiting: Vec<RequestId>,
}

/// The answer to a [`WaitWatch`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EndedWaits {
    /// The number of requests that have left the queue so far.
    pub(crate) count: u64,
    /// They may include those of other callers.
    pub(crate) requests: Vec<RequestId>,
}

/// The last requests that have left a model's queue.
#[derive(Debug, Default)]
pub(crate) struct WaitEnds {
    /// Newest first.
    recent: VecDeque<RequestId>,
    count: u64,
    changes: watch::Sender<()>,
}

impl WaitEnds {
    pub(crate) fn record(&mut self, request: RequestId) {
        self.recent.truncate(RECENT_ENDS - 1);
        self.recent.push_front(request);
        self.count += 1;
        self.changes.send_replace(());
    }

    pub(crate) fn after(&self, count: u64) -> EndedWaits {
        // A higher count is that of the previous scheduling node.
        let new = self.count.checked_sub(count).unwrap_or(self.count);
        EndedWaits {
            count: self.count,
            requests: self.recent.iter().take(new as usize).copied().collect(),
        }
    }

    pub(crate) fn next_end(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }
}
