//! Timing and size settings of shards.

use openraft::{Config, SnapshotPolicy};
use std::ops::Range;
use std::time::Duration;

use super::ids::ShardId;

/// openraft rejects the heartbeat interval or the election timeouts.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct InvalidTimeouts(String);

/// Timing and size settings, the same for all shards of a node.
///
/// The defaults suit nodes in one data centre. Give each node its own [seed](Self::with_seed).
///
/// ```
/// use std::time::Duration;
/// use kvindex_core::replication::RaftSettings;
///
/// // For a slow network.
/// let settings = RaftSettings::default()
///     .with_heartbeat(Duration::from_millis(500))
///     .with_election_timeout(Duration::from_secs(2)..Duration::from_secs(4))
///     .with_seed(2);
/// assert_eq!(settings.max_election_timeout, Duration::from_secs(4));
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct RaftSettings {
    /// Interval between a leader's heartbeats. A follower that has just acknowledged entries gets
    /// none.
    pub heartbeat: Duration,
    /// Minimum election timeout. A follower starts an election after a random time between the
    /// minimum and the maximum without a heartbeat.
    pub min_election_timeout: Duration,
    /// Maximum election timeout. Also the duration of a leader's lease.
    pub max_election_timeout: Duration,
    /// Minimum growth of the log since the last snapshot, in bytes, that triggers the next one.
    pub snapshot_after: u64,
    /// A snapshot is exported in pieces, each with this many entries of the KV-cache index. The
    /// shard applies no log entries while a piece is exported.
    pub piece_entries: usize,
    /// Number of entries kept in the log although a snapshot contains them, for followers that are
    /// only slightly behind.
    pub keep_entries: u64,
    /// Timeout for sending one part of a snapshot. The last part gets another second for each MB of
    /// the snapshot, for its installation. If a response is lost without an error, the follower
    /// does not catch up until this timeout has passed.
    pub install_timeout: Duration,
    /// Seed for the random election timeouts: random in production, fixed in a simulation.
    pub seed: u64,
}

impl Default for RaftSettings {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            min_election_timeout: Duration::from_millis(300),
            max_election_timeout: Duration::from_millis(600),
            snapshot_after: 64 << 20,
            piece_entries: 200_000,
            keep_entries: 1000,
            install_timeout: Duration::from_secs(30),
            seed: 0,
        }
    }
}

impl RaftSettings {
    /// Makes a leader send heartbeats at this interval, which must be below the election timeout.
    /// Default: 100 ms.
    #[must_use]
    pub fn with_heartbeat(mut self, interval: Duration) -> Self {
        self.heartbeat = interval;
        self
    }

    /// Makes a follower start an election after a random time in this range without a heartbeat. A
    /// shorter time speeds up failover, but causes needless elections on a slow network. Default:
    /// 300 to 600 ms.
    #[must_use]
    pub fn with_election_timeout(mut self, timeout: Range<Duration>) -> Self {
        self.min_election_timeout = timeout.start;
        self.max_election_timeout = timeout.end;
        self
    }

    /// Lets a shard's log grow by at least this many bytes between two snapshots. Default: 64 MiB.
    #[must_use]
    pub fn with_snapshot_after(mut self, bytes: u64) -> Self {
        self.snapshot_after = bytes;
        self
    }

    /// Asks the state machine for snapshot pieces of this many index entries. Default: 200,000.
    #[must_use]
    pub fn with_piece_entries(mut self, entries: usize) -> Self {
        self.piece_entries = entries;
        self
    }

    /// Keeps this many log entries that a snapshot already contains, so that a follower that is
    /// slightly behind needs no snapshot. Default: 1,000.
    #[must_use]
    pub fn with_keep_entries(mut self, entries: u64) -> Self {
        self.keep_entries = entries;
        self
    }

    /// Sets the timeout for sending one part of a snapshot. The time allowed for installing the
    /// snapshot is derived from its size. Default: 30 s.
    #[must_use]
    pub fn with_install_timeout(mut self, timeout: Duration) -> Self {
        self.install_timeout = timeout;
        self
    }

    /// Seeds the random election timeouts. Nodes with equal seeds draw equal timeouts and may split
    /// their votes, so use a random number or the node's id. Default: 0.
    #[must_use]
    pub fn with_seed(mut self, seed: u64) -> Self {
        self.seed = seed;
        self
    }

    pub(crate) fn raft_config(&self, shard: ShardId) -> Result<Config, InvalidTimeouts> {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let config = Config {
            cluster_name: shard.to_string(),
            heartbeat_interval: ms(self.heartbeat),
            heartbeat_min_interval: Some(ms(self.heartbeat_suppression())),
            election_timeout_min: ms(self.min_election_timeout),
            election_timeout_max: ms(self.max_election_timeout),
            // Disable openraft's own snapshot trigger, which counts log entries. Their sizes vary
            // widely, so the log's growth in bytes triggers snapshots instead (see
            // `snapshot_threshold`).
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: self.keep_entries,
            purge_batch_size: self.keep_entries.clamp(1, 256),
            max_payload_entries: 1024,
            install_snapshot_timeout: ms(self.install_timeout),
            enable_pre_vote: Some(true),
            // A restarted leader does not resume leadership, but waits like a follower. It has lost
            // the engine events that it had buffered, so another voter should lead.
            enable_leader_restore: Some(false),
            ..Config::default()
        };
        config.validate().map_err(|error| {
            InvalidTimeouts(format!("invalid heartbeat or election timeout: {error}"))
        })
    }

    /// Returns how long heartbeats to a follower are suppressed after it acknowledges an append.
    ///
    /// The result must be shorter than the heartbeat interval, or a late heartbeat would suppress
    /// the next one. openraft also requires the result plus the heartbeat interval to stay below
    /// the election timeout.
    fn heartbeat_suppression(&self) -> Duration {
        let slack = self.min_election_timeout.saturating_sub(self.heartbeat);
        self.heartbeat.min(slack) * 3 / 4
    }

    /// Returns the log growth in bytes that triggers a snapshot. The threshold is at least the size
    /// of the last snapshot, so that writing snapshots costs no more than writing the log. Each
    /// node and shard adds its own jitter of up to 25 %.
    pub(crate) fn snapshot_threshold(&self, shard: ShardId, last_snapshot: u64) -> u64 {
        let minimum = self.snapshot_after.max(last_snapshot);
        let random = xxhash_rust::xxh3::xxh3_64_with_seed(&shard.0.to_le_bytes(), self.seed);
        minimum.saturating_add(minimum / 1024 * (random % 256))
    }

    /// Returns a different seed for each shard, so that shards do not all hold elections at the
    /// same time.
    pub(crate) fn shard_seed(&self, shard: ShardId) -> u64 {
        self.seed.rotate_left(u32::from(shard.0) % 63) ^ (u64::from(shard.0) << 48)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suppressing_heartbeats_makes_no_valid_timing_invalid() {
        let ms = Duration::from_millis;
        for heartbeat in [1, 2, 5, 100, 1000] {
            for slack in [1, 2, heartbeat, 10 * heartbeat] {
                let timeout = ms(heartbeat + slack);
                let settings = RaftSettings::default()
                    .with_heartbeat(ms(heartbeat))
                    .with_election_timeout(timeout..2 * timeout);
                assert!(settings.raft_config(ShardId(0)).is_ok(), "{settings:?}");
            }
        }
    }

    #[test]
    fn snapshot_threshold_follows_the_last_snapshot_and_differs_by_node_and_shard() {
        let threshold = |seed, shard, last| {
            RaftSettings {
                seed,
                ..RaftSettings::default()
            }
            .snapshot_threshold(ShardId(shard), last)
        };
        let mut distinct = std::collections::BTreeSet::new();
        for (seed, shard) in (0..3).flat_map(|seed| (0..8).map(move |shard| (seed, shard))) {
            assert!((64 << 20..80 << 20).contains(&threshold(seed, shard, 1000)));
            assert!((4 << 30..5 << 30).contains(&threshold(seed, shard, 4 << 30)));
            distinct.insert(threshold(seed, shard, 0));
        }
        assert!(distinct.len() > 16, "{distinct:?}");
    }
}
