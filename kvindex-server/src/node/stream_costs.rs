//! The file descriptor cost of registered workers' event streams.

use serde::{Deserialize, Serialize};

use kvindex_engines::workers::{StreamSource, WorkerDefinition};
use kvindex_ingest::internal::{DESCRIPTORS_PER_SOCKET, MAX_PEERS_OF_BOUND_SOCKET};

use kvindex_state::StreamCounts;

/// File descriptors of a stream with two sockets: one for live events, and one for requesting a
/// replay of missed events.
pub(crate) const USUAL_STREAM_DESCRIPTORS: usize = 2 * DESCRIPTORS_PER_SOCKET;

/// A number of event streams, and the maximum number of file descriptors that they use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StreamCost {
    pub(crate) streams: usize,
    pub(crate) descriptors: usize,
}

impl From<StreamCounts> for StreamCost {
    fn from(counts: StreamCounts) -> Self {
        let sockets = counts.streams + counts.replays;
        Self {
            streams: counts.streams,
            descriptors: sockets * DESCRIPTORS_PER_SOCKET
                + counts.bound * MAX_PEERS_OF_BOUND_SOCKET,
        }
    }
}

impl StreamCost {
    pub(super) fn for_stream(source: &StreamSource) -> Self {
        StreamCounts::for_stream(source).into()
    }

    pub(crate) fn for_worker(worker: &WorkerDefinition) -> Self {
        StreamCounts::for_worker(worker).into()
    }

    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            streams: self.streams.saturating_add(other.streams),
            descriptors: self.descriptors.saturating_add(other.descriptors),
        }
    }

    /// Subtracts `other` field by field, saturating at zero.
    pub(super) fn beyond(self, other: Self) -> Self {
        Self {
            streams: self.streams.saturating_sub(other.streams),
            descriptors: self.descriptors.saturating_sub(other.descriptors),
        }
    }
}
