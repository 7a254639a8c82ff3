//! Maps workers to Raft shards. The log of each Raft shard is applied to the shard of the index
//! that has the same number.

use super::ids::ShardId;
use crate::ids::WorkerId;
use crate::sharded::placement;

/// Returns the shard of `worker` in a cluster with `shards` shards: the one with the highest hash
/// of (worker, shard). O(shards).
///
/// ```
/// use kvindex_core::WorkerId;
/// use kvindex_core::internal::replication::worker_shard;
/// use kvindex_core::replication::ShardId;
/// let worker = WorkerId::new("vllm-0")?;
/// assert_eq!(worker_shard(&worker, 1), ShardId(0));
/// assert_eq!(worker_shard(&worker, 8), worker_shard(&worker, 8));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use]
pub fn worker_shard(worker: &WorkerId, shards: u16) -> ShardId {
    ShardId(placement::worker_shard(worker, shards))
}
