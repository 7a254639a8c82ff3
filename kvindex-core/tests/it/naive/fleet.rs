//! The fleet of a random history: a few workers with their streams, and how each stream hashes its
//! blocks.

use kvindex_core::worker::{CopyPolicy, DEFAULT_TENANT};
use kvindex_core::{DpRank, EngineBlockHash, EngineKind, StreamId, Tier, WorkerSpec};
use xxhash_rust::xxh3::xxh3_64;

use crate::history::Dice;
use crate::rig::{MODEL, spec};

pub(crate) const ADAPTER: &str = "adapter";

/// A tenant and a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TenantModel<'a> {
    pub(crate) tenant: &'a str,
    pub(crate) model: &'a str,
}

const MODELS: [TenantModel<'static>; 3] = [
    TenantModel {
        tenant: DEFAULT_TENANT,
        model: MODEL,
    },
    TenantModel {
        tenant: DEFAULT_TENANT,
        model: "n",
    },
    TenantModel {
        tenant: "t",
        model: MODEL,
    },
];

/// How a stream assigns engine hashes to prefixes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Naming {
    /// Like most streams of the fleet.
    Shared,
    /// With its own salt.
    Salted(u8),
    /// With the hashes that other streams use for different content.
    Twisted,
    /// With the hashes that other streams use for the prefix without its first block.
    Shifted,
    /// With so few different hashes that they are reused for other blocks. Includes 0 and the
    /// maximum.
    Few,
}

impl Naming {
    /// Returns the engine hashes of all prefixes of a path.
    pub(crate) fn names(self, path: &[u8]) -> Vec<EngineBlockHash> {
        let letter = |letter: u8| {
            if self == Self::Twisted {
                letter ^ 1
            } else {
                letter
            }
        };
        let mut before = if let Self::Salted(salt) = self {
            u64::from(salt) + 1
        } else {
            0
        };
        let path = path
            .get(usize::from(self == Self::Shifted)..)
            .unwrap_or(path);
        let mut names: Vec<EngineBlockHash> = Vec::new();
        for unit in path {
            let mut bytes = [letter(*unit); 9];
            bytes[..8].copy_from_slice(&before.to_le_bytes());
            before = xxh3_64(&bytes);
            let few = (before % 14).wrapping_sub(1);
            names.push(EngineBlockHash(if self == Self::Few {
                few
            } else {
                before
            }));
        }
        if self == Self::Shifted {
            names.push(EngineBlockHash(before ^ 1));
        }
        names
    }
}

/// The workers and streams of a history.
#[derive(Debug, Clone)]
pub(crate) struct Fleet {
    pub(crate) workers: Vec<WorkerSpec>,
    pub(crate) streams: Vec<StreamId>,
    /// Hash methods that each stream uses.
    pub(super) habits: Vec<Vec<Naming>>,
    /// Probability in percent that a stream uses another hash method.
    pub(super) lapses: usize,
    pub(crate) adapters: bool,
    /// Whether engine hashes cover the adapter, as in real engines.
    pub(super) apart: bool,
    /// Tenants and models that the workers serve, one at a time.
    pub(crate) models: Vec<TenantModel<'static>>,
    pub(crate) max_orphans: usize,
    /// The tiers to which blocks are offloaded.
    pub(crate) tiers: Vec<Tier>,
    pub(super) schemes: bool,
}

impl Fleet {
    pub(super) fn random(dice: &mut Dice) -> Self {
        let count = 2 + dice.below(5);
        let set = dice.chance(10);
        let sglang = dice.chance(25);
        let ranks = dice.chance(25);
        let models = match dice.below(10) {
            0 => MODELS[..2].to_vec(),
            1 => vec![MODELS[0], MODELS[2]],
            _ => MODELS[..1].to_vec(),
        };
        let tiers = match dice.below(10) {
            0..=2 => vec![Tier::Host],
            3 => vec![Tier::External],
            4 => vec![Tier::Host, Tier::External, Tier::External],
            _ => Vec::new(),
        };
        let mut workers: Vec<WorkerSpec> = Vec::new();
        let mut streams = Vec::new();
        for number in 0..count {
            if number == 0 || !ranks || dice.chance(50) {
                let mut spec = spec(&format!("w{}", workers.len()));
                spec.copies = if set {
                    dice.pick(&[CopyPolicy::Count, CopyPolicy::Set])
                } else {
                    spec.copies
                };
                assign(&mut spec, dice.pick(&models));
                spec.shared_store = random_store(dice, &tiers);
                spec.engine = if sglang {
                    EngineKind::Sglang
                } else {
                    EngineKind::Vllm
                };
                workers.push(spec);
                streams.extend(workers.last().map(|spec| id(spec, 0)));
            } else {
                streams.extend(workers.last().map(|spec| id(spec, number as u32)));
            }
        }
        let kind = dice.below(10);
        let habit = |number: usize| {
            let own = Naming::Salted(number as u8);
            match kind {
                0 => vec![own],
                1 => vec![Naming::Shared, own],
                2 => vec![Naming::Few],
                3 => vec![Naming::Shared, Naming::Few],
                _ if number > 0 => vec![Naming::Shared],
                4 => vec![own],
                5 => vec![Naming::Twisted],
                6 => vec![Naming::Shifted],
                7 => vec![Naming::Shared, Naming::Shared, own, Naming::Twisted],
                _ => vec![Naming::Shared],
            }
        };
        Self {
            habits: (0..count).map(habit).collect(),
            lapses: dice.pick(&[0, 0, 3, 10]),
            workers,
            streams,
            adapters: dice.chance(30),
            apart: dice.chance(50),
            models,
            max_orphans: if dice.chance(10) { 4 } else { 65_536 },
            tiers,
            schemes: dice.chance(10),
        }
    }
}

/// Returns the shared store of a worker in a fleet with these offload tiers.
pub(super) fn random_store(dice: &mut Dice, tiers: &[Tier]) -> Option<String> {
    if !tiers.contains(&Tier::External) {
        return None;
    }
    let name = dice.pick(&[None, Some("s"), Some("s"), Some("s"), Some("t")]);
    name.map(str::to_owned)
}

/// Assigns a worker to a tenant and a model.
pub(super) fn assign(spec: &mut WorkerSpec, served: TenantModel<'_>) {
    spec.tenant = served.tenant.into();
    spec.model = served.model.into();
}

fn id(spec: &WorkerSpec, rank: u32) -> StreamId {
    StreamId {
        worker: spec.id.clone(),
        dp_rank: DpRank(rank),
    }
}
