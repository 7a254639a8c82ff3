//! Timing and size settings of shards.

use openraft::{Config, SnapshotPolicy};
use std::time::Duration;

use super::ids::ShardId;

/// Timing and size settings, the same for all shards of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftSettings {
    /// Interval between a leader's heartbeats.
    pub heartbeat: Duration,
    /// Minimum and maximum election timeout. A follower starts an election after a random time between them without a
    /// heartbeat. The maximum is also the duration of a leader's lease.
    pub election: (Duration, Duration),
    /// Growth of the log since the last snapshot, in bytes, that triggers the next one.
    pub snapshot_after: u64,
    /// Number of entries kept in the log although a snapshot contains them, for followers that are only slightly
    /// behind.
    pub keep_entries: u64,
    /// Timeout for sending one part of a snapshot. For the last part this includes its installation by the follower. If
    /// a response is lost without an error, the follower does not catch up until this timeout has passed.
    pub install_timeout: Duration,
    /// Seed for the random election timeouts: random in production, fixed in a simulation.
    pub seed: u64,
}

impl Default for RaftSettings {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election: (Duration::from_millis(300), Duration::from_millis(600)),
            snapshot_after: 64 << 20,
            keep_entries: 1000,
            install_timeout: Duration::from_secs(30),
            seed: 0,
        }
    }
}

impl RaftSettings {
    pub(crate) fn raft_config(&self, shard: ShardId) -> Result<Config, String> {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let config = Config {
            cluster_name: shard.to_string(),
            heartbeat_interval: ms(self.heartbeat),
            election_timeout_min: ms(self.election.0),
            election_timeout_max: ms(self.election.1),
            // Snapshots are triggered by bytes instead of entries, because the size of entries varies widely.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: self.keep_entries,
            purge_batch_size: 256,
            max_payload_entries: 1024,
            install_snapshot_timeout: ms(self.install_timeout),
            enable_pre_vote: Some(true),
            // A leader restored after a restart could serve older data than clients have already read.
            enable_leader_restore: Some(false),
            ..Config::default()
        };
        config.validate().map_err(|error| format!("invalid heartbeat or election timeout: {error}"))
    }

    /// Returns a different seed for each shard, so that shards do not all hold elections at the same time.
    pub(crate) fn seed_of(&self, shard: ShardId) -> u64 {
        self.seed.rotate_left(u32::from(shard.0) % 63) ^ (u64::from(shard.0) << 48)
    }
}
