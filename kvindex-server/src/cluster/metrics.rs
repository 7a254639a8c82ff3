//! Metrics of the cluster as this node sees it: nodes, shards, proposals and the log. They are
//! computed at each scrape. The number of shards is fixed when the cluster is created.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use std::sync::atomic::Ordering::Relaxed;

use kvindex_core::internal::Version;
use kvindex_core::internal::replication::Versions;
use kvindex_core::internal::replication::log_store::DiskFault;
use kvindex_core::replication::{Replica, Role, ShardStatus};

use super::Cluster;
use crate::node::metrics::HistogramSnapshot;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ShardLabels {
    shard: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct VoteLabels {
    vote: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FaultLabels {
    fault: &'static str,
}

type ByShard = Family<ShardLabels, Gauge>;

/// Returns the cluster's metrics as this node sees them now.
pub(crate) fn registry(cluster: &Cluster) -> Registry {
    let mut registry = Registry::with_prefix("kvindex");
    nodes(&mut registry, cluster);
    shards(&mut registry, cluster);
    let copies = Counter::<u64>::default();
    copies.inc_by(cluster.shard_copies.load(Relaxed));
    let help = "Shards that this node has copied from another node because their digests differed";
    registry.register("shard_copies", help, copies);
    if let Some(replica) = cluster.replica() {
        disk(&mut registry, replica);
        let proposals = replica.internal().proposals();
        let log = replica.internal().log_counters();
        let help = "Time from proposing a log entry on this node until it is applied here";
        registry.register(
            "proposal_seconds",
            help,
            HistogramSnapshot(proposals.applied.counts()),
        );
        let failed = Counter::<u64>::default();
        failed.inc_by(proposals.failed());
        registry.register(
            "proposals_failed",
            "Log entries proposed by this node that failed or have an unknown outcome",
            failed,
        );
        let help = "Time of a commit to this node's log, including the flush if there was one";
        registry.register(
            "log_commit_seconds",
            help,
            HistogramSnapshot(log.commits.counts()),
        );
        let bytes = Counter::<u64>::default();
        bytes.inc_by(log.bytes());
        registry.register(
            "log_written_bytes",
            "Approximate number of bytes written to this node's log",
            bytes,
        );
    }
    registry
}

/// Registers disk metrics from the Raft log store's last check of the disk. A scrape must not
/// access the disk, which may hang.
fn disk(registry: &mut Registry, replica: &Replica) {
    let fault = replica.internal().disk_fault();
    let faults = Family::<FaultLabels, Gauge>::default();
    let hangs = matches!(fault, Some(DiskFault::Hangs { .. }));
    let is_gone = matches!(fault, Some(DiskFault::Gone { .. }));
    for (fault, is_present) in [("hangs", hangs), ("gone", is_gone)] {
        let labels = FaultLabels { fault };
        faults.get_or_create(&labels).set(i64::from(is_present));
    }
    let help = "1 while writes wait because the disk hangs or the data directory has gone";
    registry.register("data_dir_fault", help, faults);
    let torn_writes = Counter::<u64>::default();
    torn_writes.inc_by(replica.internal().log_counters().torn_writes);
    let help = "Incomplete commits that were dropped from the end of the log at the start";
    registry.register("log_torn_writes", help, torn_writes);
    if let Some(space) = replica.internal().disk_space() {
        registry.register(
            "data_dir_free_bytes",
            "Free space on the disk of the data directory",
            ConstGauge::new(gauge_value(space.free_bytes)),
        );
        registry.register(
            "data_dir_total_bytes",
            "Size of the disk of the data directory",
            ConstGauge::new(gauge_value(space.total_bytes)),
        );
    }
}

fn nodes(registry: &mut Registry, cluster: &Cluster) {
    let nodes = Family::<VoteLabels, Gauge>::default();
    for (label, vote) in [("yes", true), ("no", false)] {
        let count = cluster
            .directory()
            .nodes()
            .filter(|(_, node)| node.voter == vote)
            .count();
        nodes
            .get_or_create(&VoteLabels { vote: label })
            .set(gauge_value(count as u64));
    }
    registry.register(
        "cluster_nodes",
        "Nodes of the cluster by whether they vote",
        nodes,
    );
    let wanted = Gauge::<i64>::default();
    wanted.set(gauge_value(cluster.settings().size.into()));
    registry.register("cluster_size", "Configured number of voting nodes", wanted);
    let gauge = |version: Option<Version>| {
        ConstGauge::new(version.map_or(0, |version| i64::from(version.0)))
    };
    let help = "Version of formats and rules that the cluster uses; 0 until this node knows it";
    registry.register(
        "cluster_version",
        help,
        gauge(cluster.directory().version()),
    );
    registry.register(
        "newest_version",
        "Newest cluster version that this node speaks",
        gauge(Some(Versions::OWN.newest)),
    );
}

fn shards(registry: &mut Registry, cluster: &Cluster) {
    let status = &cluster.status();
    let mut put = |name: &str, help: &str, value: &dyn Fn(&ShardStatus) -> Option<u64>| {
        let family = ByShard::default();
        for shard in status {
            if let Some(value) = value(shard) {
                family
                    .get_or_create(&ShardLabels {
                        shard: shard.shard.0,
                    })
                    .set(gauge_value(value));
            }
        }
        registry.register(name, help, family);
    };
    put("shard_led", "1 for shards that this node leads", &|shard| {
        Some((shard.role == Role::Leader).into())
    });
    put(
        "shard_has_leader",
        "1 for shards whose leader this node knows",
        &|shard| Some(shard.leader.is_some().into()),
    );
    put(
        "shard_term",
        "Raft term of the shard, which increases with each election",
        &|shard| Some(shard.term),
    );
    put(
        "shard_diverged",
        "1 for shards whose digest differs from a voter's and has no majority; their streams are suspect",
        &|shard| Some(cluster.has_diverged(shard.shard).into()),
    );
    put(
        "shard_applied",
        "Index of the last log entry applied on this node",
        &|shard| shard.lag.applied,
    );
    put(
        "shard_behind_entries",
        "Committed log entries not yet applied on this node",
        &|shard| Some(shard.lag.entries),
    );
    put(
        "shard_age_ms",
        "Time since all committed log entries were last applied on this node",
        &|shard| {
            shard
                .lag
                .age
                .map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX))
        },
    );
    put(
        "shard_log_entries",
        "Entries in this node's log after its snapshot",
        &|shard| Some(shard.last?.saturating_sub(shard.snapshot.unwrap_or(0))),
    );
}

fn gauge_value(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}
