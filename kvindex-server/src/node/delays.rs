//! Delays of an engine rank's event stream that the task receiving the stream cannot detect. The
//! cluster's tasks report them, so that they show in the trust stamps, which state how reliable
//! each match is.

use std::collections::BTreeSet;
use std::sync::Arc;

use arc_swap::ArcSwap;
use kvindex_core::ids::Generation;
use kvindex_core::internal::StreamRef;
use kvindex_core::internal::replication::worker_shard;
use kvindex_core::replication::ShardId;
use kvindex_core::state::StreamStamp;
use kvindex_core::{BatchSeq, StreamId, WorkerId};
use kvindex_ingest::internal::ClusterDelay;
use parking_lot::RwLock;

/// A gap in a pushed stream. Records the last applied batch at the time when a later batch was
/// refused because batches in between were missing. The gap stays open until the stream advances.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PushGap {
    generation: Generation,
    after: Option<BatchSeq>,
}

impl PushGap {
    fn after(stamp: &StreamStamp) -> Self {
        Self {
            generation: stamp.generation,
            after: stamp.applied,
        }
    }

    pub(super) fn is_open(self, stamp: &StreamStamp) -> bool {
        self == Self::after(stamp)
    }
}

/// The latest delays that the cluster's tasks reported.
#[derive(Debug, Default)]
pub(crate) struct Delays {
    stalled_shards: ArcSwap<BTreeSet<ShardId>>,
    missed_streams: ArcSwap<hashbrown::HashSet<StreamId>>,
    push_gaps: RwLock<hashbrown::HashMap<StreamId, PushGap>>,
}

impl Delays {
    /// Sets the shards with a log entry that has not been applied for
    /// [`MAX_DELAY`](super::MAX_DELAY).
    pub(crate) fn set_stalled_shards(&self, shards: BTreeSet<ShardId>) {
        self.stalled_shards.store(Arc::new(shards));
    }

    /// Sets the streams whose batches have reached other nodes, but not the leader of the stream's
    /// shard.
    pub(crate) fn set_missed_streams(&self, streams: Vec<StreamId>) {
        let streams = streams.into_iter().collect();
        self.missed_streams.store(Arc::new(streams));
    }

    /// Records that a pushed batch was refused because it does not follow the last applied batch,
    /// which `stamp` holds.
    pub(super) fn record_push_gap(&self, stream: StreamId, stamp: &StreamStamp) {
        // Skip a stream without an applied batch: it has no blocks, and might not count against any
        // limit yet, so `push_gaps` could grow without bound.
        if stamp.applied.is_some() {
            self.push_gaps.write().insert(stream, PushGap::after(stamp));
        }
    }

    /// Returns the last gap of a pushed stream, which may have closed since.
    pub(super) fn push_gap(&self, stream: StreamRef<'_>) -> Option<PushGap> {
        self.push_gaps.read().get(&stream).copied()
    }

    /// Forgets the gaps of a worker that is removed or replaced.
    pub(super) fn forget_push_gaps(&self, worker: &WorkerId) {
        self.push_gaps
            .write()
            .retain(|stream, _| stream.worker != *worker);
    }

    /// Returns a function that looks up the delay of a stream, on a node with `shards` shards.
    pub(super) fn lookup(
        &self,
        shards: u16,
    ) -> impl Fn(StreamRef<'_>) -> Option<ClusterDelay> + use<> {
        let stalled = self.stalled_shards.load();
        let missed = self.missed_streams.load();
        move |stream| {
            // This runs for every query, so skip the lookups in the usual case that the sets are
            // empty.
            if !stalled.is_empty() && stalled.contains(&worker_shard(stream.worker, shards)) {
                return Some(ClusterDelay::Log);
            }
            (!missed.is_empty() && missed.contains(&stream)).then_some(ClusterDelay::OtherNodes)
        }
    }
}
