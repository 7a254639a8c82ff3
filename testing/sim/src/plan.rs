//! Derives the parameters of a run from its seed: cluster size, engines, quality of network and
//! disks, and the faults with their times.

use kvindex_core::replication::RaftSettings;
use kvindex_core::{DpRank, StreamId, WorkerId};
use std::fmt;
use std::ops::Range;
use std::time::Duration;
use strum::VariantArray;

use crate::engine::EnginePlan;
use crate::faults::Kind;
use crate::network::{Link, address};
use crate::rng::{Latency, Rng};

/// Time of the first fault. The cluster needs some content before it.
const FIRST_FAULT_MS: u64 = 1_500;

/// Share of the runs in which operators are the only faults. Some of their steps are safe only
/// then.
const OPERATOR_RUNS_PERCENT: u32 = 15;

/// Share of the runs in which a slow node is the only fault.
const SLOW_NODE_RUNS_PERCENT: u32 = 10;
/// Duration of that fault. Load balancing has time to return a shard to the node twice.
const SLOW_NODE_MS: u64 = 25_000;

/// Maximum number of nodes in a run.
pub(crate) const MAX_NODES: u64 = 7;
/// Range of the lowest memory cap in bytes. Workers alone take about 10 KiB, the engines' blocks as
/// much again.
const CAP_BYTES: Range<usize> = 12 * 1024..40 * 1024;
/// The longest delay of a message on a slow link.
const LONGEST_DELAY_MS: u64 = 1_000;
/// Timeout of worker and membership changes.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// A fault with its time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PlannedFault {
    /// Kind of fault.
    pub kind: Kind,
    /// Start in virtual milliseconds.
    pub at_ms: u64,
    /// Duration in milliseconds.
    pub duration_ms: u64,
    /// Seed for the fault's random choices.
    pub seed: u64,
}

/// Parameters of a run.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    /// Seed that all parameters are derived from.
    pub seed: u64,
    /// Number of nodes at the start.
    pub nodes: u64,
    /// Number of shards.
    pub shards: u16,
    /// Engines, one per stream.
    pub engines: Vec<EnginePlan>,
    /// Prompts that engines serve and clients query; each byte is a block.
    pub prompts: Vec<Vec<u8>>,
    /// Usual properties of the network's links.
    pub link: Link,
    /// Duration of a disk write.
    pub disk_latency: Latency,
    /// True if faults start during the cluster's bootstrap.
    pub faults_during_bootstrap: bool,
    /// Number of clients.
    pub clients: u64,
    /// Number of routers that have their requests scheduled.
    pub callers: u64,
    /// Log size in bytes that triggers a snapshot.
    pub snapshot_after: u64,
    /// Log entries kept behind a snapshot.
    pub keep_entries: u64,
    /// Memory caps of the nodes' indexes.
    pub caps: Caps,
    /// Planned faults.
    pub faults: Vec<PlannedFault>,
    /// End of the last fault in virtual milliseconds.
    pub faults_end_ms: u64,
}

/// The lowest memory cap of the nodes' indexes in bytes, or `None` without caps. Low enough for the
/// engines to reach it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Caps(Option<usize>);

impl Caps {
    /// Draws caps for half of all runs, with a separate generator so that the rest of the plan does
    /// not depend on them.
    fn from_seed(seed: u64) -> Self {
        let mut rng = Rng::from_seed(seed, "caps");
        let lowest = CAP_BYTES.start + rng.below(CAP_BYTES.len());
        Self(rng.percent(50).then_some(lowest))
    }

    /// Returns the cap of one node. Caps differ between nodes, as they can in production.
    pub(crate) fn for_node(self, node: u64) -> Option<usize> {
        let more = usize::try_from(node % 3).unwrap_or(0);
        self.0.map(|lowest| lowest + lowest / 5 * more)
    }

    /// Returns the lowest cap of all nodes.
    pub(crate) fn lowest(self) -> Option<usize> {
        self.0
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes = self.nodes;
        let shards = self.shards;
        let streams = self.engines.len();
        write!(f, "{nodes} nodes, {shards} shards, {streams} streams")?;
        let options = [
            (self.faults_during_bootstrap, ", faults during bootstrap"),
            (self.caps.0.is_some(), ", memory cap"),
        ];
        options
            .iter()
            .filter(|(so, _)| *so)
            .try_for_each(|(_, text)| f.write_str(text))?;
        self.faults
            .iter()
            .try_for_each(|fault| write!(f, ", {}", fault.kind.name()))
    }
}

impl Plan {
    /// Derives the plan of a seed. If `only` is not empty, the plan has only faults of these kinds.
    #[must_use]
    pub(crate) fn from_seed(seed: u64, only: &[Kind]) -> Self {
        let mut rng = Rng::from_seed(seed, "plan");
        let nodes = [3, 3, 3, 3, 3, 3, 3, 5, 5, 1][rng.below(10)];
        let shards = u16::try_from(1 + rng.below(3)).unwrap_or(1);
        let prompts = prompts(&mut rng);
        let engines = engines(&mut rng);
        let lossy = rng.percent(30);
        let link = Link {
            delay: [0..2, 0..5, 1..12].map(Latency::from_millis)[rng.below(3)],
            lost: if lossy { 10 } else { 0 },
            duplicated: if lossy { 20 } else { 0 },
            cut: false,
        };
        let snapshot_after = [2 << 10, 8 << 10, 64 << 10][rng.below(3)];
        let keep_entries = rng.within(0..20);
        let clients = rng.within(1..4);
        let disk_latency = [0..1, 0..3, 1..8].map(Latency::from_millis)[rng.below(3)];
        let has_slow_node = only == [Kind::SlowNode]
            || ((only.is_empty() || only.contains(&Kind::SlowNode))
                && Rng::from_seed(seed, "slow node").percent(SLOW_NODE_RUNS_PERCENT));
        let faults_during_bootstrap = rng.percent(20) && !has_slow_node;
        let first_fault_ms = if faults_during_bootstrap {
            0
        } else {
            FIRST_FAULT_MS
        };
        let is_for_operators = Rng::from_seed(seed, "operators").percent(OPERATOR_RUNS_PERCENT);
        let only = if only.is_empty() && is_for_operators {
            &[Kind::Membership][..]
        } else {
            only
        };
        let faults = if has_slow_node {
            vec![PlannedFault {
                kind: Kind::SlowNode,
                at_ms: first_fault_ms + rng.within(0..10_000),
                duration_ms: SLOW_NODE_MS,
                seed: rng.next(),
            }]
        } else {
            faults(&mut rng, only, first_fault_ms)
        };
        let faults_end_ms = faults
            .iter()
            .map(|fault| fault.at_ms + fault.duration_ms)
            .max()
            .unwrap_or(FIRST_FAULT_MS)
            .max(FIRST_FAULT_MS);
        Self {
            seed,
            nodes,
            shards,
            engines,
            prompts,
            link,
            disk_latency,
            faults_during_bootstrap,
            clients,
            callers: Rng::from_seed(seed, "callers").within(1..4),
            snapshot_after,
            keep_entries,
            caps: Caps::from_seed(seed),
            faults,
            faults_end_ms,
        }
    }

    /// Returns the addresses that nodes use to find each other.
    #[must_use]
    pub(crate) fn peers(&self) -> Vec<String> {
        (1..=MAX_NODES).map(|node| address(node).peer).collect()
    }

    /// Returns the time until which the faults that have begun by `now_ms` may hold a message back.
    pub(crate) fn delays_end_ms(&self, now_ms: u64) -> u64 {
        let delays = |kind| {
            matches!(
                kind,
                Kind::Pause | Kind::SlowLink | Kind::SlowNode | Kind::Overtaking
            )
        };
        let faults = self.faults.iter();
        let begun = faults.filter(|fault| delays(fault.kind) && fault.at_ms <= now_ms);
        let ends = begun.map(|fault| fault.at_ms + fault.duration_ms + LONGEST_DELAY_MS);
        ends.max().unwrap_or(0)
    }

    /// Returns true if only operators disturb the cluster, and the network loses no messages.
    pub(crate) fn has_only_operators(&self) -> bool {
        self.link.lost == 0
            && self
                .faults
                .iter()
                .all(|fault| fault.kind == Kind::Membership)
    }

    /// Returns the cluster size that a starting node is configured with. Once a cluster of one has
    /// grown, the size is larger, so that an empty node does not bootstrap a second cluster while
    /// the first is unreachable.
    #[must_use]
    pub(crate) fn size_with(&self, nodes_created: u64) -> u16 {
        let size = if self.nodes == 1 && nodes_created > 1 {
            MAX_NODES
        } else {
            self.nodes
        };
        u16::try_from(size).unwrap_or(u16::MAX)
    }

    /// Returns the replication settings of one process.
    #[must_use]
    pub(crate) fn settings(&self, node: u64, run: u64) -> RaftSettings {
        let seed = Rng::from_seed(
            self.seed,
            &format!("elections of node {node} in life {run}"),
        )
        .next();
        RaftSettings::default()
            .with_heartbeat(Duration::from_millis(100))
            .with_election_timeout(Duration::from_millis(300)..Duration::from_millis(600))
            .with_snapshot_after(self.snapshot_after)
            // One worker in each piece, so that entries are applied between pieces.
            .with_piece_entries(1)
            .with_keep_entries(self.keep_entries)
            .with_install_timeout(Duration::from_secs(3))
            .with_seed(seed)
    }
}

/// Returns prompts with common prefixes.
fn prompts(rng: &mut Rng) -> Vec<Vec<u8>> {
    let mut all: Vec<Vec<u8>> = Vec::new();
    for _ in 0..8 + rng.below(12) {
        let mut prompt = match rng.pick(&all) {
            Some(other) if rng.percent(70) => other[..rng.below(other.len())].to_vec(),
            _ => Vec::new(),
        };
        for _ in 0..=rng.below(5) {
            prompt.push(b'a' + u8::try_from(rng.below(4)).unwrap_or(0));
        }
        all.push(prompt);
    }
    all
}

fn engines(rng: &mut Rng) -> Vec<EnginePlan> {
    let salted = rng.percent(50);
    let mut engines = Vec::new();
    for worker in 0..2 + rng.below(3) {
        let Ok(id) = WorkerId::new(format!("engine-{worker}")) else {
            continue;
        };
        let ranks = if rng.percent(20) { 2 } else { 1 };
        for rank in 0..ranks {
            engines.push(EnginePlan {
                stream: StreamId {
                    worker: id.clone(),
                    dp_rank: DpRank(rank),
                },
                capacity: 10 + rng.below(30),
                buffer: [0, 40, 400, 10_000, 10_000][rng.below(5)],
                step_interval: [5..20, 10..60, 40..200].map(Latency::from_millis)[rng.below(3)],
                salted,
            });
        }
    }
    engines
}

fn faults(rng: &mut Rng, only: &[Kind], first_fault_ms: u64) -> Vec<PlannedFault> {
    let mut kinds: Vec<Kind> = match only {
        [] => Kind::VARIANTS.to_vec(),
        only => only.to_vec(),
    };
    kinds.retain(|kind| *kind != Kind::SlowNode);
    let mut faults = Vec::new();
    for _ in 0..1 + rng.below(8) {
        let Some(kind) = rng.pick(&kinds).copied() else {
            break;
        };
        let at_ms = first_fault_ms + rng.within(0..6_000);
        let duration_ms = [
            rng.within(20..300),
            rng.within(300..1_500),
            rng.within(1_500..4_000),
        ][rng.below(3)];
        // Nodes react to a cut only after some seconds, so it lasts longer.
        let duration_ms = match kind {
            Kind::EngineCut => 3 * duration_ms,
            _ => duration_ms,
        };
        faults.push(PlannedFault {
            kind,
            at_ms,
            duration_ms,
            seed: rng.next(),
        });
    }
    faults.sort_by_key(|fault| fault.at_ms);
    faults
}
