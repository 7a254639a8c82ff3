//! Groups workers into instances. Other indexers register each data-parallel rank separately and
//! answer by instance. Here each such rank is a worker with a label that names its instance.
//!
//! The best rank counts, not the union of all ranks that Mooncake's documentation describes. No
//! single rank could serve the combined prefix, so that match would be too long.

use kvindex_proto::v1;
use std::collections::BTreeMap;

use super::instances::parse_rank;
use kvindex_engines::workers::BLOCK_SIZE_LABEL;

/// Label with the name of a worker's instance.
pub(super) const INSTANCE_LABEL: &str = "kvindex.io/instance";

/// Cached tokens of a prompt on one rank of an instance.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct RankMatch {
    /// Length of the longest cached prefix on any storage medium (device, host, disk or external).
    pub(super) matched: u64,
    /// Tokens of that prefix on each medium, contiguous or not.
    pub(super) on_device: u64,
    pub(super) on_host: u64,
    pub(super) on_disk: u64,
    pub(super) on_external: u64,
    /// Length of the longest prefix on the device, and on device and host memory together.
    pub(super) device: u64,
    pub(super) host: u64,
}

/// Ranks of an instance by number.
pub(super) type RankMatches = BTreeMap<u32, RankMatch>;

/// Instances of an answer by name.
pub(super) type Instances = BTreeMap<String, RankMatches>;

impl RankMatch {
    /// Merges the matches of two workers with the same rank by taking the maximum of each field.
    fn merge_max(self, other: Self) -> Self {
        Self {
            matched: self.matched.max(other.matched),
            on_device: self.on_device.max(other.on_device),
            on_host: self.on_host.max(other.on_host),
            on_disk: self.on_disk.max(other.on_disk),
            on_external: self.on_external.max(other.on_external),
            device: self.device.max(other.device),
            host: self.host.max(other.host),
        }
    }
}

/// Groups an answer's workers by instance and rank.
pub(super) fn fold(workers: &[v1::WorkerMatch]) -> Instances {
    let mut instances = Instances::new();
    for worker in workers {
        let ranks = instances.entry(instance(worker).to_owned()).or_default();
        let entry = ranks.entry(rank_number(worker)).or_default();
        *entry = entry.merge_max(rank(worker));
    }
    instances
}

/// Returns the name of a worker's instance: its label, or else the worker's id.
pub(super) fn instance(worker: &v1::WorkerMatch) -> &str {
    worker
        .labels
        .get(INSTANCE_LABEL)
        .unwrap_or(&worker.worker_id)
}

/// Returns whether a worker's block size differs from `requested`. The size in its events takes
/// precedence over the registered one.
pub(super) fn has_other_block_size(worker: &v1::WorkerMatch, requested: u32) -> bool {
    let registered = || worker.labels.get(BLOCK_SIZE_LABEL)?.parse().ok();
    let size = if worker.block_size == 0 {
        registered().unwrap_or(0)
    } else {
        worker.block_size
    };
    size != 0 && size != requested
}

/// Returns a worker's data-parallel rank. An answer lists a worker that has sent no events as rank
/// 0, so its real rank is read from the worker id.
fn rank_number(worker: &v1::WorkerMatch) -> u32 {
    let has_rank_in_id = worker.block_size == 0 && worker.labels.contains_key(INSTANCE_LABEL);
    let rank_from_id = has_rank_in_id
        .then(|| parse_rank(&worker.worker_id))
        .flatten();
    rank_from_id.unwrap_or(worker.dp_rank)
}

fn rank(worker: &v1::WorkerMatch) -> RankMatch {
    let size = u64::from(worker.block_size);
    let mut rank = RankMatch {
        matched: worker.matched_tokens,
        ..RankMatch::default()
    };
    for tier in &worker.tiers {
        let prefix = tier.prefix_tokens.min(worker.matched_tokens);
        match tier.tier.as_str() {
            "device" => {
                rank.on_device = tier.blocks * size;
                rank.device = prefix;
            }
            "host" => {
                rank.on_host = tier.blocks * size;
                rank.host = prefix;
            }
            "disk" => rank.on_disk = tier.blocks * size,
            _ => rank.on_external += tier.blocks * size,
        }
    }
    rank.host = rank.host.max(rank.device);
    rank
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(dp_rank: u32, tokens: u64, tiers: &[(&str, u64)]) -> v1::WorkerMatch {
        let tier = |(tier, blocks): &(&str, u64)| v1::TierMatch {
            tier: (*tier).into(),
            blocks: *blocks,
            prefix_tokens: blocks * 4,
            ..v1::TierMatch::default()
        };
        v1::WorkerMatch {
            worker_id: format!("{tokens}"),
            dp_rank,
            block_size: 4,
            matched_tokens: tokens,
            tiers: tiers.iter().map(tier).collect(),
            labels: [(INSTANCE_LABEL.to_owned(), "i".to_owned())].into(),
            ..v1::WorkerMatch::default()
        }
    }

    #[test]
    fn workers_of_one_rank_are_merged_by_maximum() {
        // The longest prefix and the longest device prefix may come from different workers.
        for disk in [12, 8] {
            let workers = [
                held(0, 8, &[("device", 2)]),
                held(0, disk, &[("device", 1), ("disk", disk / 4)]),
            ];
            let expected = RankMatch {
                matched: disk,
                on_device: 8,
                on_disk: disk,
                device: 8,
                host: 8,
                ..RankMatch::default()
            };
            for workers in [workers.clone(), [workers[1].clone(), workers[0].clone()]] {
                let instances = fold(&workers);
                assert_eq!(instances["i"], RankMatches::from([(0, expected)]), "{disk}");
            }
        }
    }
}
