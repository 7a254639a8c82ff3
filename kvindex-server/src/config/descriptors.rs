//! Divides the process's open file limit among the parts of a node, so that no part can starve
//! another of descriptors.
//!
//! | part | descriptors | with a limit of 65,536 |
//! |---|---|---|
//! | reserve: storage, calls to peers, threads, sockets that are being closed | about 200, and 1/32 of the limit | 2,240 |
//! | accepted connections | what the settings ask for, at most a quarter of the rest | 4,608 |
//! | connections to engines and pools | an eighth of the rest | 7,912 |
//! | event streams | all others | 50,776 |
//!
//! The limit is divided once, at start, and no part borrows from another.
//!
//! A stream counts its worst case, with its replay socket open, because all streams replay at once
//! after a restart of the node. So a node allows fewer streams than it could usually hold. A pool
//! of replay sockets would save descriptors, but one tenant's engines could then delay the recovery
//! of another's.
//!
//! Applying a log entry checks no limit, because nodes may have different limits.
//! `node/stream_budget.rs` checks before a change is proposed, and again when a node subscribes.

use kvindex_core::internal::replication::max_storage_files;
use rustix::process::{Resource, getrlimit};

use super::Config;

/// Descriptors of runtimes, listeners, links to peers, DNS lookups and files that are reloaded. An
/// idle node has about 35.
const BASE_DESCRIPTORS: usize = 96;
/// The open file limit divided by this number stays free for ZeroMQ's contexts, and for sockets
/// that are being opened or closed.
const LIMIT_PER_SPARE: usize = 32;
/// Number of shards to reserve files for if `cluster.shards` is not set. An existing cluster may
/// have more shards than a new one.
const ASSUMED_SHARDS: u16 = 8;
/// Number of members beyond `cluster.size` to allow for while nodes are being replaced.
const EXTRA_MEMBERS: usize = 2;
/// Maximum connections to the metrics port and to the peer port: a few for each scraper, probe and
/// node.
const MAX_SIDE_CONNECTIONS: usize = 256;
/// Minimum number of connections of each kind, even if the open file limit is too low for them.
const MIN_CONNECTIONS: usize = 8;
/// Linux's highest open file limit, used if the process has no limit.
const MAX_LIMIT: u64 = 1 << 30;

/// How many descriptors each part of a node may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DescriptorBudget {
    /// Connections to the public port.
    pub public_connections: usize,
    /// Connections to the metrics port. The peer port has a separate limit of the same size.
    pub side_connections: usize,
    /// HTTP connections to engines and pools.
    pub outgoing_connections: usize,
    /// Descriptors for the sockets of event streams.
    pub streams: usize,
}

impl DescriptorBudget {
    /// Divides the open file limit in `config`.
    #[must_use]
    pub fn from_config(config: &Config) -> Self {
        let limit = config.limits.open_files;
        let cluster = &config.cluster;
        let peers = match cluster.listen {
            Some(_) => usize::from(cluster.size) + EXTRA_MEMBERS - 1,
            None => 0,
        };
        let storage = max_storage_files(cluster.shards.unwrap_or(ASSUMED_SHARDS), peers);
        let reserve = BASE_DESCRIPTORS + storage + limit / LIMIT_PER_SPARE;
        let rest = limit.saturating_sub(reserve);
        let max_accepted = rest / 4;
        let side_connections = (max_accepted / 8).clamp(MIN_CONNECTIONS, MAX_SIDE_CONNECTIONS);
        let public_connections = max_accepted
            .saturating_sub(2 * side_connections)
            .max(MIN_CONNECTIONS)
            .min(config.net.max_connections);
        let outgoing_connections = (rest / 8).max(MIN_CONNECTIONS);
        let connections = public_connections + 2 * side_connections + outgoing_connections;
        Self {
            public_connections,
            side_connections,
            outgoing_connections,
            streams: rest.saturating_sub(connections),
        }
    }
}

/// Returns the soft limit of open files of this process.
pub(super) fn open_file_limit() -> usize {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(MAX_LIMIT);
    usize::try_from(limit.min(MAX_LIMIT)).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget(limit: usize) -> DescriptorBudget {
        let mut config = Config::defaults();
        config.cluster.listen = Some(([127, 0, 0, 1], 9591).into());
        config.limits.open_files = limit;
        DescriptorBudget::from_config(&config)
    }

    /// These numbers appear in docs/reference/limits.md.
    #[test]
    fn documented_examples_are_true() {
        let parts = |budget: DescriptorBudget| {
            [
                budget.public_connections,
                budget.side_connections,
                budget.outgoing_connections,
                budget.streams,
            ]
        };
        assert_eq!(parts(budget(1_024)), [150, 25, 100, 500]);
        assert_eq!(parts(budget(65_536)), [4_096, 256, 7_912, 50_776]);
        assert_eq!(parts(budget(524_288)), [4_096, 256, 63_464, 439_640]);
    }

    #[test]
    fn parts_leave_the_reserve_free() {
        for limit in (256..100_000).step_by(997) {
            let budget = budget(limit);
            let accepted = budget.public_connections + 2 * budget.side_connections;
            let used = accepted + budget.outgoing_connections + budget.streams;
            assert!(
                used + BASE_DESCRIPTORS + max_storage_files(ASSUMED_SHARDS, 2) <= limit,
                "{limit}"
            );
        }
    }
}
