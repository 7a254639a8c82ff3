//! Detects shards whose log entries are not being applied, for example because the disk hangs.
//! Subscriber tasks notice when their own events are delayed, but batches that engines push go
//! straight into the log and have no such task.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

use kvindex_core::replication::{ShardId, ShardStatus};

use crate::cluster::Cluster;
use crate::node::MAX_DELAY;

/// Interval between two checks.
const PERIOD: Duration = Duration::from_millis(250);

/// A shard's last log index at each recent check, oldest first.
#[derive(Debug, Default)]
struct LogEnds(VecDeque<(Instant, Option<u64>)>);

impl LogEnds {
    /// Records a check. Returns true if an entry that was in the log [`MAX_DELAY`] ago is still not
    /// applied.
    fn is_stalled(&mut self, status: &ShardStatus) -> bool {
        self.0.push_back((Instant::now(), status.last));
        let is_old = |(at, _): &(Instant, Option<u64>)| at.elapsed() >= MAX_DELAY;
        while self.0.get(1).is_some_and(is_old) {
            self.0.pop_front();
        }
        let Some((_, old_end)) = self.0.front().copied().filter(is_old) else {
            return false;
        };
        // Also compare with the current end of the log, because a new leader may have truncated the
        // log since the old check.
        status.lag.applied < old_end.min(status.last)
    }
}

/// Reports the stalled shards to the node, for as long as it runs.
pub(crate) async fn run(cluster: Arc<Cluster>) {
    let mut ends: BTreeMap<ShardId, LogEnds> = BTreeMap::new();
    loop {
        cluster.node.timer.next(PERIOD).await;
        let mut stalled = BTreeSet::new();
        for status in cluster.status() {
            if ends.entry(status.shard).or_default().is_stalled(&status) {
                stalled.insert(status.shard);
            }
        }
        cluster.node.delays().set_stalled_shards(stalled);
    }
}
