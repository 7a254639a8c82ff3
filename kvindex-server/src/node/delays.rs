//! Delayed events that a stream's own task cannot see. The cluster's tasks report them for the trust stamps.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use kvindex_core::StreamId;
use kvindex_core::ids::StreamRef;
use kvindex_core::replication::{ShardId, shard_of};

/// Longest time for which a batch may wait before its stream is suspect. A change of leaders takes less.
pub(crate) const MAX_DELAY: Duration = Duration::from_secs(3);

/// Where batches have waited for more than [`MAX_DELAY`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Delay {
    /// In this node's ingest.
    Ingest,
    /// In the log of the stream's shard.
    Log,
    /// On other nodes, because they have not reached this leader.
    OtherNodes,
}

/// The latest reports of the cluster's tasks.
#[derive(Debug, Default)]
pub(crate) struct Delays {
    stalled_shards: ArcSwap<BTreeSet<ShardId>>,
    missed_streams: ArcSwap<hashbrown::HashSet<StreamId>>,
}

impl Delays {
    /// Sets the shards with a log entry that has not been applied for [`MAX_DELAY`].
    pub(crate) fn set_stalled_shards(&self, shards: BTreeSet<ShardId>) {
        self.stalled_shards.store(Arc::new(shards));
    }

    /// Sets the led streams whose batches have reached only other nodes.
    pub(crate) fn set_missed_streams(&self, streams: Vec<StreamId>) {
        let streams = streams.into_iter().collect();
        self.missed_streams.store(Arc::new(streams));
    }

    /// Returns a function that looks up the delay of a stream, on a node with `shards` shards.
    pub(super) fn lookup(&self, shards: u16) -> impl Fn(StreamRef<'_>) -> Option<Delay> + use<> {
        let stalled = self.stalled_shards.load();
        let missed = self.missed_streams.load();
        move |stream| {
            // Every query comes here, and both sets are usually empty.
            if !stalled.is_empty() && stalled.contains(&shard_of(stream.worker, shards)) {
                return Some(Delay::Log);
            }
            (!missed.is_empty() && missed.contains(&stream)).then_some(Delay::OtherNodes)
        }
    }
}
