//! Tracks *missed streams*: the engines' event streams whose batches do not reach their shard's
//! leader. The leader detects them by periodically asking the other voters what they have received
//! (a *survey*), and sends the list with its next survey. Without the list, a voter that misses the
//! same batches could not see that the index is behind.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kvindex_core::StreamId;
use kvindex_core::replication::ShardId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Time after which a shard's set of missed streams expires unless it is replaced. Long enough to
/// outlast a survey that times out.
const LIFETIME: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct MissedInShard {
    streams: BTreeSet<StreamId>,
    found_at: Instant,
}

/// The missed streams that each shard's leader last reported.
#[derive(Debug, Default)]
pub(super) struct MissedStreams(Mutex<BTreeMap<ShardId, MissedInShard>>);

impl MissedStreams {
    /// Replaces the missed streams of a shard.
    pub(crate) fn set(&self, shard: ShardId, streams: BTreeSet<StreamId>) {
        let found_at = Instant::now();
        let missed = MissedInShard { streams, found_at };
        self.0.lock().insert(shard, missed);
    }

    /// Returns the missed streams of a shard.
    pub(crate) fn get(&self, shard: ShardId) -> BTreeSet<StreamId> {
        match self.0.lock().get(&shard) {
            Some(missed) if missed.found_at.elapsed() < LIFETIME => missed.streams.clone(),
            _ => BTreeSet::new(),
        }
    }

    /// Returns the missed streams of all shards.
    pub(crate) fn all(&self) -> Vec<StreamId> {
        let mut shards = self.0.lock();
        shards.retain(|_, missed| missed.found_at.elapsed() < LIFETIME);
        let streams = shards.values().flat_map(|missed| &missed.streams);
        streams.cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use kvindex_core::{DpRank, WorkerId};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn finding_holds_until_it_is_replaced_or_old() {
        let stream = StreamId {
            worker: WorkerId::new("w".to_owned()).unwrap(),
            dp_rank: DpRank(0),
        };
        let missed = MissedStreams::default();
        missed.set(ShardId(0), [stream.clone()].into());
        missed.set(ShardId(1), BTreeSet::new());
        tokio::time::advance(LIFETIME / 2).await;
        assert_eq!(missed.get(ShardId(0)).len(), 1);
        assert_eq!(missed.all().len(), 1);
        missed.set(ShardId(0), BTreeSet::new());
        assert_eq!(missed.all().len(), 0);
        missed.set(ShardId(0), [stream].into());
        tokio::time::advance(LIFETIME).await;
        assert_eq!(missed.get(ShardId(0)).len(), 0);
        assert_eq!(missed.all().len(), 0);
    }
}
