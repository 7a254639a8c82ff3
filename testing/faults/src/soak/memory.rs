//! Checks that the memory of processes and indexes stays flat.
//!
//! The time after the warm-up is divided into parts, and each part's median is compared with the
//! first one's. A mean over the whole time would hide steady growth, and medians ignore the
//! temporary memory of snapshots. The comparison is valid only if the index has the same size in
//! all parts.

use std::time::Duration;

use anyhow::Context;
use comfy_table::{Table, presets};
use kvindex_faults::cluster::Cluster;

/// Interval of the samples.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum deviation of resident memory from the first part's median, and the number of parts.
const MAX_RSS_DRIFT: f64 = 0.05;
const PARTS: usize = 5;
/// Maximum deviation of the index size between compared parts.
const MAX_INDEX_DRIFT: f64 = 0.05;
/// Minimum number of samples per part, so that a single one cannot decide.
const MIN_PART_SAMPLES: usize = 8;
/// Maximum ratio of index size to cap. An index may exceed its cap until the eviction is committed.
const MAX_CAP_RATIO: f64 = 1.10;
const MIB: f64 = 1_048_576.0;

#[derive(Debug, Clone, Copy)]
struct Sample {
    at: Duration,
    resident: u64,
    index: u64,
}

/// Samples of each node.
pub(crate) struct Memory {
    pids: Vec<u32>,
    looks: Vec<Vec<Sample>>,
}

/// Result of the check.
pub(crate) struct MemoryCheck {
    pub(crate) table: String,
    pub(crate) good: bool,
}

/// Returns the resident memory of a process in bytes.
fn resident(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(line.split_ascii_whitespace().next()?.parse::<u64>().ok()? << 10)
}

fn median(looks: &[Sample], of: fn(&Sample) -> u64) -> f64 {
    let mut values: Vec<u64> = looks.iter().map(of).collect();
    values.sort_unstable();
    values
        .get(values.len() / 2)
        .map_or(f64::NAN, |value| *value as f64)
}

/// Returns the largest relative deviation from the first median.
fn drift(medians: &[f64]) -> f64 {
    let first = medians.first().copied().unwrap_or(f64::NAN);
    medians
        .iter()
        .map(|median| (median / first - 1.0).abs())
        .fold(0.0, f64::max)
}

/// Samples of one node after the warm-up, divided into parts.
struct Parts {
    resident: Vec<f64>,
    index: Vec<f64>,
    /// Time between the middle of the first and of the last part.
    time: Duration,
    enough: bool,
}

impl Parts {
    fn from_samples(warm: &[Sample]) -> Self {
        let size = warm.len() / PARTS;
        let parts = || warm.chunks_exact(size.max(1)).take(PARTS);
        let time = |number| {
            parts()
                .nth(number)
                .and_then(|part| part.get(part.len() / 2))
                .map(|look| look.at)
        };
        Self {
            resident: parts()
                .map(|part| median(part, |look| look.resident))
                .collect(),
            index: parts()
                .map(|part| median(part, |look| look.index))
                .collect(),
            time: time(PARTS - 1)
                .unwrap_or_default()
                .saturating_sub(time(0).unwrap_or_default()),
            enough: size >= MIN_PART_SAMPLES,
        }
    }

    fn is_good(&self) -> bool {
        self.enough
            && drift(&self.resident) <= MAX_RSS_DRIFT
            && drift(&self.index) <= MAX_INDEX_DRIFT
    }

    /// Returns the growth of resident memory in MiB per hour.
    fn growth_per_hour(&self) -> f64 {
        let first = self.resident.first();
        let last = self.resident.last();
        let grown = last.copied().unwrap_or_default() - first.copied().unwrap_or_default();
        grown / MIB / self.time.as_secs_f64().max(1.0) * 3600.0
    }
}

impl Memory {
    pub(crate) fn new(cluster: &Cluster) -> anyhow::Result<Self> {
        let pids = cluster
            .all()
            .map(|number| cluster.pid(number))
            .collect::<anyhow::Result<Vec<_>>>();
        let pids = pids.context("the nodes")?;
        Ok(Self {
            looks: vec![Vec::new(); pids.len()],
            pids,
        })
    }

    pub(crate) async fn sample(&mut self, at: Duration, cluster: &Cluster) {
        for (number, (pid, looks)) in self.pids.iter().zip(&mut self.looks).enumerate() {
            let index = cluster.metric(number, "kvindex_index_bytes").await;
            looks.extend(resident(*pid).zip(index).map(|(resident, index)| Sample {
                at,
                resident,
                index,
            }));
        }
    }

    /// Returns the time when the first node's index reaches 90 % of its cap, but at least
    /// `warm_up`. From then on all nodes evict the same blocks; their index sizes differ, so some
    /// may never reach their cap.
    fn warm(&self, warm_up: Duration, cap: u64) -> Option<Duration> {
        let full = |look: &&Sample| look.index >= cap / 10 * 9;
        let first = self
            .looks
            .iter()
            .filter_map(|looks| looks.iter().find(full))
            .map(|look| look.at)
            .min();
        first.map(|at| at.max(warm_up))
    }

    pub(crate) fn evaluate(&self, warm_up: Duration, cap: u64) -> MemoryCheck {
        let mut table = Table::new();
        table.load_style(presets::ASCII_MARKDOWN);
        table.set_header([
            "node",
            "warmed up after, s",
            "resident per part, MiB",
            "max deviation, %",
            "growth, MiB/h",
            "index per part, MiB",
            "max deviation, %",
            "index max, MiB",
        ]);
        let mut good = true;
        let from = self.warm(warm_up, cap).unwrap_or(Duration::MAX);
        for (number, looks) in self.looks.iter().enumerate() {
            let warm = looks
                .get(looks.partition_point(|look| look.at < from)..)
                .unwrap_or_default();
            let parts = Parts::from_samples(warm);
            let most = looks.iter().map(|look| look.index).max().unwrap_or(0) as f64;
            good &= parts.is_good() && most <= cap as f64 * MAX_CAP_RATIO;
            let row = |medians: &[f64], digits: usize| {
                let texts: Vec<String> = medians
                    .iter()
                    .map(|b| format!("{:.digits$}", b / MIB))
                    .collect();
                texts.join(" ")
            };
            table.add_row([
                (number + 1).to_string(),
                warm.first()
                    .map_or_else(|| "never".to_owned(), |look| look.at.as_secs().to_string()),
                row(&parts.resident, 0),
                format!("{:.1}", drift(&parts.resident) * 100.0),
                format!("{:+.0}", parts.growth_per_hour()),
                row(&parts.index, 1),
                format!("{:.1}", drift(&parts.index) * 100.0),
                format!("{:.1}", most / MIB),
            ]);
        }
        MemoryCheck {
            table: table.to_string(),
            good: good && !self.looks.is_empty(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAP: u64 = 16 << 20;

    /// Judges a node that is sampled every second for ten minutes.
    fn judged(resident: impl Fn(f64) -> f64, index: impl Fn(f64) -> f64, warm_up: u64) -> bool {
        let look = |second: u64| Sample {
            at: Duration::from_secs(second),
            resident: (resident(second as f64) * MIB) as u64,
            index: (index(second as f64) * MIB) as u64,
        };
        let memory = Memory {
            pids: vec![1],
            looks: vec![(0..600).map(look).collect()],
        };
        memory.evaluate(Duration::from_secs(warm_up), CAP).good
    }

    #[test]
    fn memory_must_be_constant_after_the_warm_up() {
        let full = |_: f64| 15.5;
        assert!(judged(|_| 200.0, full, 180));
        assert!(
            judged(
                |second| if second % 30.0 < 5.0 { 300.0 } else { 200.0 },
                full,
                180
            ),
            "peaks"
        );
        assert!(
            judged(|second| 200.0 + second.min(150.0), full, 180),
            "growth during the warm-up is allowed"
        );
        // 8 % in total, but never more than 5 % from the mean.
        assert!(
            !judged(|second| 200.0 + second / 600.0 * 24.0, full, 180),
            "growth"
        );
        assert!(
            !judged(|second| 200.0 - second / 600.0 * 24.0, full, 180),
            "shrinking"
        );
    }

    #[test]
    fn memory_is_judged_only_with_a_full_constant_index() {
        assert!(
            !judged(|_| 200.0, |second| 14.5 + second / 300.0, 180),
            "it grows"
        );
        assert!(!judged(|_| 200.0, |_| 10.0, 180), "never full");
        assert!(!judged(|_| 200.0, |_| 18.0, 180), "above its cap");
        assert!(!judged(|_| 200.0, |_| 15.5, 570), "too little time");
    }
}
