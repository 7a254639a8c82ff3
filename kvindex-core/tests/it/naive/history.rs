//! Random histories of a few workers for the naive model: engines that hash alike, with a salt, or
//! with two; engine hashes that are reassigned or identify different blocks on other workers. There
//! are few different blocks and hashes, so that they often coincide. Everything is derived from a
//! seed.
//!
//! Two cases are excluded. The index detects repeated announcements of cache hits (vLLM's report
//! mode) by a heuristic, so no batch extends a chain that it stores from the start, which would
//! trigger it. Every worker registers offload tiers with single blocks, so that no chunk size is
//! guessed.

use std::sync::Arc;

use kvindex_core::command::{Change, Column, StoredChain};
use kvindex_core::hash::HashScheme;
use kvindex_core::ids::Group;
use kvindex_core::{EngineBlockHash, Tier, WorkerId, WorkerSpec};

use super::fleet::{ADAPTER, Fleet, Naming, assign, random_store};
use crate::history::{Dice, local};
use crate::rig::BLOCK;

/// One step. Stream and worker numbers are indexes into the fleet's lists.
#[derive(Debug, Clone)]
pub(crate) enum FleetStep {
    /// The next batches of a stream, in one command.
    Batches(usize, Vec<Vec<Change>>),
    /// A repeated batch, `back` batches before the last applied one.
    Again {
        stream: usize,
        back: u64,
        changes: Vec<Change>,
    },
    /// A batch of the previous generation.
    Stale {
        stream: usize,
        changes: Vec<Change>,
    },
    /// A new generation, started by a command or by its first batch.
    Restart {
        stream: usize,
        first: Option<Vec<Change>>,
    },
    /// This many batches are lost; 0 reports the last applied one as lost.
    Gap {
        stream: usize,
        lost: u64,
        purge: bool,
    },
    /// Registers a worker, or changes its registration.
    Register(Box<WorkerSpec>),
    Unregister(WorkerId),
    /// Clears a stream without an event.
    Clear(usize),
    /// Evicts this share of all entries.
    Evict {
        percent: usize,
    },
    /// Takes a snapshot and restores it. From here on, the copy is queried, and the original
    /// continues in parallel.
    Fork,
}

/// A history, and the queries after its steps.
#[derive(Debug, Clone)]
pub(crate) struct History {
    pub(crate) fleet: Fleet,
    pub(crate) steps: Vec<FleetStep>,
    pub(crate) paths: Vec<Vec<u8>>,
    pub(crate) names: Vec<Vec<EngineBlockHash>>,
    /// Number of steps between two comparisons.
    pub(crate) every: usize,
}

/// A path that a stream stored recently.
#[derive(Debug, Clone)]
struct RecentPath {
    path: Vec<u8>,
    naming: Naming,
    tier: Tier,
    lora: Option<Arc<str>>,
    scheme: HashScheme,
}

struct FleetGenerator {
    dice: Dice,
    fleet: Fleet,
    kept: Vec<Vec<RecentPath>>,
    /// Whether the history contains long chains.
    long: bool,
    stems: [Vec<u8>; 2],
}

/// Returns the history of a seed.
pub(crate) fn history(seed: u64) -> History {
    let mut dice = Dice::new(seed);
    let fleet = Fleet::random(&mut dice);
    let long = dice.chance(10);
    let kept = vec![Vec::new(); fleet.streams.len()];
    let stems = [220, 140].map(|length| (0..length).map(|_| b'x' ^ dice.below(2) as u8).collect());
    let mut generator = FleetGenerator {
        dice,
        fleet,
        kept,
        long,
        stems,
    };
    let length = if generator.dice.chance(5) {
        150
    } else {
        6 + generator.dice.below(50)
    };
    let steps = (0..length).map(|_| generator.step()).collect();
    let paths: Vec<Vec<u8>> = (0..5).map(|_| generator.asked()).collect();
    let names = paths
        .iter()
        .map(|path| generator.asked_names(path))
        .collect();
    let every = generator.dice.pick(&[2, 5, 9]);
    History {
        fleet: generator.fleet,
        steps,
        paths,
        names,
        every,
    }
}

impl FleetGenerator {
    fn step(&mut self) -> FleetStep {
        let stream = self.dice.below(self.fleet.streams.len());
        let worker = self.dice.below(self.fleet.workers.len());
        match self.dice.below(200) {
            199 => FleetStep::Clear(stream),
            0..=1 => FleetStep::Unregister(self.fleet.workers[worker].id.clone()),
            2..=5 => {
                let mut spec = self.fleet.workers[worker].clone();
                assign(&mut spec, self.dice.pick(&self.fleet.models));
                spec.shared_store = random_store(&mut self.dice, &self.fleet.tiers);
                FleetStep::Register(Box::new(spec))
            }
            6 => FleetStep::Restart {
                stream,
                first: None,
            },
            7 => FleetStep::Restart {
                stream,
                first: self.batches(stream).pop(),
            },
            8..=9 => FleetStep::Gap {
                stream,
                lost: self.dice.below(3) as u64,
                purge: self.dice.chance(50),
            },
            10..=11 => FleetStep::Again {
                stream,
                back: self.dice.below(3) as u64,
                changes: self.batches(stream).pop().unwrap_or_default(),
            },
            12 => FleetStep::Stale {
                stream,
                changes: self.batches(stream).pop().unwrap_or_default(),
            },
            13..=16 => FleetStep::Fork,
            17..=18 => FleetStep::Evict {
                percent: self.dice.pick(&[1, 10, 40, 100]),
            },
            _ => FleetStep::Batches(stream, self.batches(stream)),
        }
    }

    /// Returns a path to query: a stored one, a stored one with another end, or a random one.
    fn asked(&mut self) -> Vec<u8> {
        let stream = self.dice.below(self.fleet.streams.len());
        let mut path = match self.recent(stream) {
            Some(kept) if self.dice.chance(80) => kept.path,
            _ => self.dice.path(),
        };
        if self.dice.chance(30) {
            path.truncate(1 + self.dice.below(path.len()));
            path.extend(self.dice.path());
        }
        path
    }

    /// Returns engine hashes to query: those of a stored path, or those that some stream could have
    /// for `path`.
    fn asked_names(&mut self, path: &[u8]) -> Vec<EngineBlockHash> {
        let stream = self.dice.below(self.fleet.streams.len());
        match self.recent(stream) {
            Some(kept) if self.dice.chance(50) => kept.naming.names(&kept.path),
            _ => self.naming(stream).names(path),
        }
    }

    fn naming(&mut self, stream: usize) -> Naming {
        if self.dice.chance(self.fleet.lapses) {
            let salted = Naming::Salted(stream as u8 + 10);
            return self
                .dice
                .pick(&[salted, Naming::Twisted, Naming::Shifted, Naming::Few]);
        }
        self.dice.pick(&self.fleet.habits[stream])
    }

    fn recent(&mut self, stream: usize) -> Option<RecentPath> {
        // Sometimes a path of another stream, so that several streams hold and remove the same
        // blocks.
        let from = if self.dice.chance(30) {
            self.dice.below(self.kept.len())
        } else {
            stream
        };
        (!self.kept[from].is_empty()).then(|| self.dice.pick(&self.kept[from]))
    }

    fn keep(&mut self, stream: usize, kept: RecentPath) {
        let list = &mut self.kept[stream];
        if list.len() >= 10 {
            list.remove(self.dice.below(10));
        }
        list.push(kept);
    }

    /// Returns one or a few batches. Starts a new one before a chain that extends another chain
    /// stored from the start.
    fn batches(&mut self, stream: usize) -> Vec<Vec<Change>> {
        let mut batches = vec![Vec::new()];
        let mut from_start: Vec<EngineBlockHash> = Vec::new();
        for _ in 0..1 + self.dice.below(3) {
            for change in self.changes(stream) {
                let mut cut = self.dice.chance(10);
                if let Change::Stored(run) = &change {
                    let sign = run
                        .parent
                        .is_some_and(|parent| from_start.contains(&parent));
                    cut |= sign && run.tier == Tier::Device;
                }
                if cut && batches.last().is_some_and(|batch| !batch.is_empty()) {
                    batches.push(Vec::new());
                    from_start.clear();
                }
                if let Change::Stored(StoredChain {
                    parent: None,
                    engine_hashes,
                    ..
                }) = &change
                {
                    from_start.extend(engine_hashes.last());
                }
                batches.last_mut().unwrap().push(change);
            }
        }
        batches
    }

    /// Returns the next changes of a stream.
    fn changes(&mut self, stream: usize) -> Vec<Change> {
        let kept = self.recent(stream);
        match (self.dice.below(100), kept) {
            (0, _) => vec![Change::cleared(self.dice.chance(70).then(|| self.tier()))],
            (1..=36, Some(kept)) => self.removals(kept),
            (37..=50, Some(kept)) => self.appends(stream, kept),
            (51..=60, Some(kept)) => {
                // Another copy with other engine hashes, or the same ones.
                let naming = if self.dice.chance(70) {
                    kept.naming
                } else {
                    self.naming(stream)
                };
                let path = kept.path.clone();
                self.stored(stream, RecentPath { naming, ..kept }, &path)
            }
            (61..=64, Some(kept)) => self.moved(stream, &kept),
            (65..=67, Some(kept)) => vec![self.by_name(&kept)],
            (68..=72, _) if self.long => self.long_chain(stream),
            _ => {
                let path = self.dice.path();
                let kept = self.fresh(stream, &path);
                self.stored(stream, kept, &path)
            }
        }
    }

    fn tier(&mut self) -> Tier {
        if !self.fleet.tiers.is_empty() && self.dice.chance(50) {
            self.dice.pick(&self.fleet.tiers)
        } else {
            Tier::Device
        }
    }

    fn fresh(&mut self, stream: usize, path: &[u8]) -> RecentPath {
        let mut naming = self.naming(stream);
        let tier = self.tier();
        let lora = (self.fleet.adapters && self.dice.chance(40)).then(|| self.adapter());
        if lora.is_some() && self.fleet.apart && naming == Naming::Shared {
            naming = Naming::Salted(100);
        }
        let salt = self.fleet.schemes && self.dice.chance(40);
        let scheme = HashScheme::default().with_salt(salt);
        RecentPath {
            path: path.to_vec(),
            naming,
            tier,
            lora,
            scheme,
        }
    }

    /// Returns the adapter that is queried, or one of many temporary ones.
    fn adapter(&mut self) -> Arc<str> {
        if self.dice.chance(60) {
            ADAPTER.into()
        } else {
            format!("{ADAPTER}-{}", self.dice.below(100)).into()
        }
    }

    /// Stores a path as a whole, from the middle on, or its end first.
    fn stored(&mut self, stream: usize, kept: RecentPath, path: &[u8]) -> Vec<Change> {
        let cut = self.dice.below(path.len());
        let run = |from, to| Change::Stored(kept.run(path, from, to));
        let changes = match self.dice.below(10) {
            0..=4 => vec![run(0, path.len())],
            5 => vec![
                Change::Stored(kept.run(path, 0, cut).with_is_recovered(true)),
                run(cut, path.len()),
            ],
            6..=7 => vec![run(cut, path.len())],
            8 => vec![run(cut, path.len()), run(0, cut)],
            _ => (0..path.len()).rev().map(|at| run(at, at + 1)).collect(),
        };
        self.keep(
            stream,
            RecentPath {
                path: path.to_vec(),
                ..kept
            },
        );
        changes
    }

    /// Extends a path block by block, as decoding does.
    fn appends(&mut self, stream: usize, mut kept: RecentPath) -> Vec<Change> {
        let from = kept.path.len();
        kept.path.extend(self.dice.path());
        let changes =
            (from..kept.path.len()).map(|at| Change::Stored(kept.run(&kept.path, at, at + 1)));
        let changes = changes.collect();
        self.keep(stream, kept);
        changes
    }

    /// Removes the end, the start, the middle or all of a path, in one event or block by block.
    fn removals(&mut self, kept: RecentPath) -> Vec<Change> {
        let mut names = kept.naming.names(&kept.path);
        let from = self.dice.below(names.len());
        let to = 1 + self.dice.below(names.len());
        match self.dice.below(8) {
            0..=2 => names.drain(..from).for_each(drop),
            3 => names.truncate(to),
            4..=5 => names = names[from.min(to - 1)..to.max(from + 1)].to_vec(),
            _ => {}
        }
        if self.dice.chance(60) {
            names.reverse();
        }
        let tier = if self.dice.chance(90) {
            kept.tier
        } else {
            self.tier()
        };
        let group = Group(0);
        if self.dice.chance(50) {
            return vec![Change::removed(tier, group, names.into())];
        }
        let one = |name| Change::removed(tier.clone(), group, vec![name].into());
        names.into_iter().map(one).collect()
    }

    /// Removes a path's engine hashes, and reuses some of them for another path.
    fn moved(&mut self, stream: usize, kept: &RecentPath) -> Vec<Change> {
        let names = kept.naming.names(&kept.path);
        let removed = Change::removed(kept.tier.clone(), Group(0), names.clone().into());
        let mut path = self.dice.path();
        let from = self.dice.below(3);
        path.resize(kept.path.len(), b'y');
        let other = RecentPath {
            path,
            ..kept.clone()
        };
        let mut run = other.run(&other.path, from.min(names.len() - 1), names.len());
        run.engine_hashes = names[names.len() - run.engine_hashes.len()..]
            .to_vec()
            .into();
        if self.dice.chance(50) {
            run.parent = kept
                .run(&kept.path, from.min(names.len() - 1), names.len())
                .parent;
        }
        self.keep(stream, other);
        let whole = self.dice.chance(70);
        [removed]
            .into_iter()
            .filter(|_| whole)
            .chain([Change::Stored(run)])
            .collect()
    }

    /// Returns a placeholder event: engine hashes without tokens, mostly of an offload tier.
    fn by_name(&mut self, kept: &RecentPath) -> Change {
        let mut run = kept.run(
            &kept.path,
            self.dice.below(kept.path.len()),
            kept.path.len(),
        );
        run.local_hashes = Column::new();
        run.parent = None;
        run.block_size = self.dice.pick(&[0, 0, BLOCK]);
        run.tier = if !self.fleet.tiers.is_empty() && self.dice.chance(80) {
            self.dice.pick(&self.fleet.tiers)
        } else {
            Tier::Device
        };
        Change::Stored(run)
    }

    /// Stores a chain of up to 300 blocks that branches off a common stem, at once, in pieces or
    /// block by block.
    fn long_chain(&mut self, stream: usize) -> Vec<Change> {
        let stem = self.stems[self.dice.below(2)].clone();
        let mut path = stem[..1 + self.dice.below(stem.len())].to_vec();
        for _ in 0..self.dice.pick(&[0, 1, 2, 20]) {
            path.extend(self.dice.path());
        }
        let kept = self.fresh(stream, &path);
        let piece = self.dice.pick(&[1, 7, 64, 300]);
        let from = if self.dice.chance(70) {
            0
        } else {
            self.dice.below(path.len())
        };
        let starts = (from..path.len()).step_by(piece);
        let runs =
            starts.map(|at| Change::Stored(kept.run(&path, at, (at + piece).min(path.len()))));
        let runs = runs.collect();
        self.keep(stream, kept);
        runs
    }
}

impl RecentPath {
    /// Returns the blocks `from..to` of a path, with this entry's hash method and tier.
    fn run(&self, path: &[u8], from: usize, to: usize) -> StoredChain {
        let names = self.naming.names(path);
        StoredChain::new(
            BLOCK,
            names[from..to].to_vec().into(),
            path[from..to].iter().map(|unit| local(&[*unit])).collect(),
        )
        .with_lora(self.lora.clone())
        .with_scheme(self.scheme)
        .with_tier(self.tier.clone())
        .with_parent(from.checked_sub(1).map(|before| names[before]))
    }
}
