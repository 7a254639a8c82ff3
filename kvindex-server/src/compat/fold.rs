//! Groups workers into instances. Other indexers register each data-parallel rank separately and
//! answer by instance. Here each such rank is a worker with a label that names its instance.
//!
//! The best rank counts, not the union of all ranks that Mooncake's documentation describes. No
//! single rank could serve the combined prefix, so that match would be too long.

use kvindex_core::{Tier, WorkerMatch};

use super::instances::parse_rank;
use crate::node::TrustedMatch;
use kvindex_engines::workers::BLOCK_SIZE_LABEL;

/// Label with the name of a worker's instance.
pub(super) const INSTANCE_LABEL: &str = "kvindex.io/instance";

/// Cached tokens of a prompt on one rank of an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RankMatch<'a> {
    instance: &'a str,
    pub(super) number: u32,
    /// Length of the longest cached prefix on any storage medium (device, host, disk or external).
    pub(super) matched: u64,
    /// Length of the longest prefix on the device, and on device and host memory together.
    pub(super) device: u64,
    pub(super) host: u64,
}

impl<'a> RankMatch<'a> {
    fn new(worker: &'a WorkerMatch) -> Self {
        let prefix = |wanted: Tier| {
            let tier = worker.tiers.iter().find(|it| it.tier == wanted);
            let tokens = tier.map_or(0, |it| it.prefix_blocks * worker.block_size as usize);
            tokens.min(worker.matched_tokens) as u64
        };
        let device = prefix(Tier::Device);
        Self {
            instance: instance(worker),
            number: rank_number(worker),
            matched: worker.matched_tokens as u64,
            device,
            host: prefix(Tier::Host).max(device),
        }
    }
}

/// The ranks of an answer, sorted by instance and number.
#[derive(Debug)]
pub(super) struct Instances<'a>(Vec<RankMatch<'a>>);

impl<'a> Instances<'a> {
    /// Groups workers by instance and rank. Workers with the same rank get the maximum of each field.
    pub(super) fn new(workers: impl IntoIterator<Item = &'a TrustedMatch>) -> Self {
        let ranks = workers.into_iter().map(|it| RankMatch::new(&it.matched));
        let mut ranks: Vec<_> = ranks.collect();
        ranks.sort_unstable_by_key(|rank| (rank.instance, rank.number));
        ranks.dedup_by(|later, first| {
            let is_same = (later.instance, later.number) == (first.instance, first.number);
            if is_same {
                first.matched = first.matched.max(later.matched);
                first.device = first.device.max(later.device);
                first.host = first.host.max(later.host);
            }
            is_same
        });
        Self(ranks)
    }

    /// Leaves out the ranks without a match.
    pub(super) fn matching(mut self) -> Self {
        self.0.retain(|rank| rank.matched > 0);
        self
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the name and the ranks of each instance.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &[RankMatch<'_>])> + Clone {
        let instances = self.0.chunk_by(|a, b| a.instance == b.instance);
        instances.map(|ranks| (ranks[0].instance, ranks))
    }
}

/// Returns the largest of a value of an instance's ranks.
pub(super) fn max_of(ranks: &[RankMatch<'_>], tokens: fn(&RankMatch<'_>) -> u64) -> u64 {
    ranks.iter().map(tokens).max().unwrap_or(0)
}

/// Returns the name of a worker's instance: its label, or else the worker's id.
pub(super) fn instance(worker: &WorkerMatch) -> &str {
    let label = worker.worker.labels.get(INSTANCE_LABEL);
    label.map_or(worker.worker.id.as_str(), String::as_str)
}

/// Returns whether a worker's block size differs from `requested`. The size in its events takes
/// precedence over the registered one.
pub(super) fn has_other_block_size(worker: &WorkerMatch, requested: u32) -> bool {
    let registered = || worker.worker.labels.get(BLOCK_SIZE_LABEL)?.parse().ok();
    let size = if worker.block_size == 0 {
        registered().unwrap_or(0)
    } else {
        worker.block_size
    };
    size != 0 && size != requested
}

/// Returns a worker's data-parallel rank. An answer lists a worker that has sent no events as rank
/// 0, so its real rank is read from the worker id.
fn rank_number(worker: &WorkerMatch) -> u32 {
    let spec = &worker.worker;
    let has_rank_in_id = worker.block_size == 0 && spec.labels.contains_key(INSTANCE_LABEL);
    let rank_from_id = has_rank_in_id
        .then(|| parse_rank(spec.id.as_str()))
        .flatten();
    rank_from_id.unwrap_or(worker.dp_rank.0)
}

#[cfg(test)]
pub(super) mod tests {
    use kvindex_core::query::TierMatch;
    use kvindex_core::{DpRank, KvIndex, Query, WorkerId, WorkerSpec};
    use kvindex_ingest::internal::{EventSource, NodeConditions, evaluate_trust};

    use super::*;

    /// Returns the match of a worker with one label, and with these prefixes in blocks of 4 tokens.
    pub(in crate::compat) fn held(
        dp_rank: u32,
        (name, value): (&str, &str),
        tiers: &[(Tier, usize)],
    ) -> TrustedMatch {
        let mut worker = WorkerSpec::new(WorkerId::new(format!("w{dp_rank}")).unwrap(), "m");
        worker.labels = [(name.to_owned(), value.to_owned())].into();
        let index = KvIndex::default();
        index.register(worker).unwrap();
        let mut found = index.find(&Query::tokens("m", &[])).unwrap();
        let mut matched = found.workers.remove(0);
        matched.dp_rank = DpRank(dp_rank);
        matched.block_size = 4;
        for (tier, blocks) in tiers.iter().cloned() {
            matched.matched_tokens = matched.matched_tokens.max(4 * blocks);
            matched.tiers.push(TierMatch::new(tier, blocks, blocks));
        }
        let conditions = NodeConditions::default();
        TrustedMatch {
            trust: evaluate_trust(&matched.stream, &EventSource::Pushed, conditions),
            matched,
            drained: false,
            rank_address: None,
        }
    }

    #[test]
    fn workers_of_one_rank_are_merged_by_maximum() {
        // The longest prefix and the longest device prefix may come from different workers.
        for disk in [3, 2] {
            let workers = [
                held(0, (INSTANCE_LABEL, "i"), &[(Tier::Device, 2)]),
                held(0, (INSTANCE_LABEL, "other"), &[]),
                held(
                    0,
                    (INSTANCE_LABEL, "i"),
                    &[(Tier::Device, 1), (Tier::Disk, disk)],
                ),
            ];
            let expected = RankMatch {
                instance: "i",
                number: 0,
                matched: 4 * disk as u64,
                device: 8,
                host: 8,
            };
            for instances in [
                Instances::new(&workers),
                Instances::new(workers.iter().rev()),
            ] {
                assert_eq!(instances.matching().0, [expected], "{disk}");
            }
        }
    }
}
