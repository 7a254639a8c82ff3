//! Looks up a stream without cloning its id.

use crate::ids::{DpRank, StreamId, WorkerId};
use crate::query::WorkerMatch;

/// A borrowed [`StreamId`] with the same hash. Looks up a stream in a `hashbrown` table without
/// cloning the worker's id.
#[derive(Debug, Clone, Copy, Hash)]
pub struct StreamRef<'a> {
    /// Worker that publishes the stream.
    pub worker: &'a WorkerId,
    /// Data-parallel rank of the worker.
    pub dp_rank: DpRank,
}

impl<'a> From<&'a StreamId> for StreamRef<'a> {
    fn from(id: &'a StreamId) -> Self {
        Self {
            worker: &id.worker,
            dp_rank: id.dp_rank,
        }
    }
}

impl<'a> From<&'a WorkerMatch> for StreamRef<'a> {
    fn from(matched: &'a WorkerMatch) -> Self {
        Self {
            worker: &matched.worker.id,
            dp_rank: matched.dp_rank,
        }
    }
}

impl hashbrown::Equivalent<StreamId> for StreamRef<'_> {
    fn equivalent(&self, id: &StreamId) -> bool {
        self.dp_rank == id.dp_rank && *self.worker == id.worker
    }
}
