//! Checks the assumptions of replication on random histories. Workers are partitioned into shards.
//! An index that applies each shard's log in order has the same contents and matches, however the
//! logs are interleaved, and whether it applied all commands or imported some shards and continued
//! from there.

use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};

use kvindex_core::{Command, IndexLimits, KvIndex, Outcome, WorkerId};

use crate::against_naive;
use crate::histories::{self, Answers};
use crate::history::{self, ADAPTER, Dice, Plan, WORKERS, registration};
use crate::naive::history::FleetStep;
use crate::naive::{self, Naive, View, compare, hold};
use crate::rig::Feed;

/// The complete commands of a history, by shard.
struct Logs {
    limits: IndexLimits,
    /// Workers of each shard.
    workers: Vec<Vec<WorkerId>>,
    /// Commands of each shard, with their outcomes.
    logs: Vec<Vec<(Command, Outcome)>>,
}

impl Logs {
    /// Assigns the workers to shards at random.
    fn new(limits: IndexLimits, workers: &[WorkerId], dice: &mut Dice) -> Self {
        let shards = 1 + dice.below(workers.len());
        let mut logs = Self {
            limits,
            workers: vec![Vec::new(); shards],
            logs: Vec::new(),
        };
        logs.logs.resize_with(shards, Vec::new);
        for worker in workers {
            logs.workers[dice.below(shards)].push(worker.clone());
        }
        logs
    }

    /// Applies the next command and appends it to the log of its worker's shard.
    fn write(&mut self, index: &KvIndex, command: Command) {
        let worker = command.worker();
        let shard = self
            .workers
            .iter()
            .position(|workers| workers.contains(worker))
            .unwrap();
        let outcome = index.apply(&command);
        self.logs[shard].push((command, outcome));
    }

    /// Evicts from one shard, as its leader would.
    fn evict(&mut self, index: &KvIndex, entries: usize, dice: &mut Dice) -> Vec<Command> {
        let workers = self.workers[dice.below(self.workers.len())].clone();
        let of = |worker: &WorkerId| workers.contains(worker);
        let reader = index;
        // Limit the number of entries, or the size in bytes.
        let keep = reader.entry_count().saturating_sub(entries);
        let plan = match dice.below(2) {
            0 => reader.internal().plan_eviction(
                &reader.internal().eviction_to_entries(keep, of),
                8,
                of,
            ),
            _ => reader.internal().plan_eviction(
                &reader
                    .internal()
                    .eviction_to_bytes(reader.bytes() / 8 * 7, of),
                8,
                of,
            ),
        };
        plan.iter()
            .for_each(|command| self.write(index, command.clone()));
        plan
    }

    fn shard_digest(&self, index: &KvIndex, shard: usize) -> u64 {
        index
            .internal()
            .filtered_digest(|worker| self.workers[shard].contains(worker))
    }
}

/// An index that has applied a part of each log.
struct Replica<'a> {
    logs: &'a Logs,
    index: KvIndex,
    /// Number of commands applied from each log.
    applied: Vec<usize>,
}

impl<'a> Replica<'a> {
    fn new(logs: &'a Logs) -> Self {
        Self {
            logs,
            index: KvIndex::new(logs.limits),
            applied: vec![0; logs.logs.len()],
        }
    }

    /// Applies the shard's next command and checks that its outcome is the recorded one.
    fn advance(&mut self, shard: usize) -> Result<(), String> {
        let Some((command, expected)) = self.logs.logs[shard].get(self.applied[shard]) else {
            return Ok(());
        };
        self.applied[shard] += 1;
        let outcome = self.index.apply(command);
        hold(outcome == *expected, || {
            format!("outcome {outcome:?}, expected {expected:?} of {command:?}")
        })
    }

    /// Applies commands in random order until at least these numbers of commands are applied.
    fn advance_to(&mut self, lengths: &[usize], dice: &mut Dice) -> Result<(), String> {
        loop {
            let behind = (0..lengths.len()).filter(|shard| self.applied[*shard] < lengths[*shard]);
            let behind: Vec<usize> = behind.collect();
            if behind.is_empty() {
                return self
                    .index
                    .internal()
                    .check_invariants()
                    .map_err(|error| error.to_string());
            }
            self.advance(dice.pick(&behind))?;
        }
    }

    /// Imports a shard in pieces of a few workers, while the source continues to apply the other
    /// logs.
    fn take_over(
        &mut self,
        shard: usize,
        source: &mut Self,
        dice: &mut Dice,
    ) -> Result<(), String> {
        let workers = &self.logs.workers[shard];
        let others: Vec<usize> = (0..self.applied.len())
            .filter(|other| *other != shard)
            .collect();
        if dice.below(2) == 0 {
            for worker in workers {
                let share = source.index.export(std::slice::from_ref(worker));
                self.index
                    .internal()
                    .prepare_import(&share)
                    .map_err(|error| error.to_string())?;
            }
        }
        let mut rest = workers.as_slice();
        while !rest.is_empty() {
            let (piece, after) = rest.split_at(1 + dice.below(rest.len()));
            let share = source.index.export(piece);
            let known = piece
                .iter()
                .filter(|worker| source.index.worker(worker).is_some());
            let imported = self
                .index
                .import(&share)
                .map_err(|error| error.to_string())?;
            hold(imported.iter().eq(known), || {
                format!("imported {imported:?}")
            })?;
            self.index
                .internal()
                .check_invariants()
                .map_err(|error| error.to_string())?;
            for gone in piece.iter().filter(|worker| !imported.contains(worker)) {
                self.index.feed(&Command::Unregister {
                    worker: gone.clone(),
                });
            }
            rest = after;
            for _ in 0..dice.below(4).min(others.len() * 4) {
                source.advance(dice.pick(&others))?;
            }
        }
        self.applied[shard] = source.applied[shard];
        let here = self.logs.shard_digest(&self.index, shard);
        let there = self.logs.shard_digest(&source.index, shard);
        hold(here == there, || {
            format!("the source has another digest of shard {shard}")
        })
    }
}

/// Returns random positions in all logs. Half of them are at a start or an end.
fn points(logs: &Logs, dice: &mut Dice) -> Vec<usize> {
    let point = |log: &Vec<(Command, Outcome)>| match dice.below(4) {
        0 => 0,
        1 => log.len(),
        _ => dice.below(log.len() + 1),
    };
    logs.logs.iter().map(point).collect()
}

/// Runs everything that can happen to a replica. `agrees` checks the final index.
fn check_replicas(
    logs: &Logs,
    digest: u64,
    dice: &mut Dice,
    mut agrees: impl FnMut(&KvIndex) -> Result<(), String>,
) -> Result<(), String> {
    let ends: Vec<usize> = logs.logs.iter().map(Vec::len).collect();
    let mut finished = |replica: &Replica<'_>, how: &str| {
        let same = replica.index.internal().digest() == digest;
        hold(same, || format!("another digest {how}"))?;
        agrees(&replica.index).map_err(|error| format!("{error}, {how}"))
    };
    let mut interleaved = Replica::new(logs);
    interleaved.advance_to(&ends, dice)?;
    finished(&interleaved, "in another order")?;
    // A replica with old content, or an empty one, imports shard by shard from a newer one.
    let mut source = Replica::new(logs);
    let mut target = Replica::new(logs);
    source.advance_to(&points(logs, dice), dice)?;
    if dice.chance(70) {
        target.advance_to(&points(logs, dice), dice)?;
    }
    for _ in 0..1 + dice.below(2 * ends.len()) {
        let shard = dice.below(ends.len());
        if target.applied[shard] <= source.applied[shard] {
            target.take_over(shard, &mut source, dice)?;
        }
        if dice.chance(50) {
            target.advance(dice.below(ends.len()))?;
        }
    }
    target.advance_to(&ends, dice)?;
    finished(&target, "after imports")?;
    // Import over newer content too: an import replaces whatever the index has.
    let mut again = Replica::new(logs);
    let shard = dice.below(ends.len());
    again.advance_to(&points(logs, dice), dice)?;
    target.take_over(shard, &mut again, dice)?;
    target.advance_to(&ends, dice)?;
    finished(&target, "after importing older content")
}

/// Ordinary models, checked against the naive model.
fn ordinary(seed: u64) -> Result<(), String> {
    let history = naive::history::history(seed);
    let mut dice = Dice::new(seed ^ 77);
    let workers: Vec<WorkerId> = history
        .fleet
        .workers
        .iter()
        .map(|spec| spec.id.clone())
        .collect();
    let limits = against_naive::limits(&history.fleet);
    let mut logs = Logs::new(limits, &workers, &mut dice);
    let index = KvIndex::new(limits);
    let mut model = Naive::new(history.fleet.max_orphans);
    let specs = history
        .fleet
        .workers
        .iter()
        .map(|spec| Command::register(spec.clone()));
    for command in specs {
        model.apply(&command);
        logs.write(&index, command);
    }
    for step in &history.steps {
        if let FleetStep::Evict { percent } = step {
            let plan = logs.evict(&index, (model.entries() * percent).div_ceil(100), &mut dice);
            for command in &plan {
                model.apply(command);
            }
        } else if let Some(command) = step.command(&history.fleet, |id| model.progress(id)) {
            model.apply(&command);
            logs.write(&index, command);
        }
    }
    let view = View::new(&model);
    let agrees = |index: &KvIndex| compare(index, &view, &history);
    agrees(&index)?;
    check_replicas(&logs, index.internal().digest(), &mut dice, agrees)
}

/// Hybrid models and all other features, checked against the index that wrote the logs.
fn any_model(seed: u64, plan: Plan) -> Result<(), String> {
    let (steps, paths) = history::history(plan, seed);
    let mut dice = Dice::new(seed ^ 99);
    let workers = WORKERS.map(|worker| WorkerId::new(worker).unwrap());
    let limits = histories::limits();
    let mut logs = Logs::new(limits, &workers, &mut dice);
    let index = KvIndex::new(limits);
    WORKERS
        .iter()
        .for_each(|worker| logs.write(&index, registration(worker)));
    for step in &steps {
        match step.command(&index) {
            Some(command) => logs.write(&index, command),
            None => drop(logs.evict(&index, 1 + dice.below(9), &mut dice)),
        }
    }
    let answers = |index: &KvIndex| -> Vec<Answers> {
        let kinds = [(1, None), (2, None), (1, Some(ADAPTER))];
        let of = |path: &Vec<u8>| kinds.map(|(unit, lora)| Answers::query(index, path, unit, lora));
        paths.iter().flat_map(of).collect()
    };
    let expected = answers(&index);
    check_replicas(&logs, index.internal().digest(), &mut dice, |index| {
        same(&answers(index), &expected)
    })
}

fn same<T: PartialEq + Debug>(answers: &[T], expected: &[T]) -> Result<(), String> {
    let differs = answers
        .iter()
        .zip(expected)
        .find(|(answer, expected)| answer != expected);
    differs.map_or(Ok(()), |(answer, expected)| {
        Err(format!("answers {answer:?}, expected {expected:?}"))
    })
}

fn check(run: impl Fn(u64) -> Result<(), String>) {
    for seed in kvindex_testkit::seeds(100, 20_000) {
        let result = catch_unwind(AssertUnwindSafe(|| run(seed)));
        let result = result.unwrap_or_else(|_| Err("panicked, see above".into()));
        if let Err(error) = result {
            panic!("{error}\nrun again with TEST_SEED={seed}");
        }
    }
}

#[test]
fn replicas_of_ordinary_models_agree() {
    check(ordinary);
}

#[test]
fn replicas_of_hybrid_models_agree() {
    let plan = Plan {
        sparse: true,
        tiers: true,
        groups: true,
        sizes: true,
        ..Plan::default()
    };
    check(|seed| {
        any_model(
            seed,
            Plan {
                reregistered: seed % 2 == 0,
                ..plan
            },
        )
    });
}

#[test]
fn replicas_with_adapters_and_repeated_hits_agree() {
    let plan = Plan {
        sparse: true,
        tiers: true,
        adapters: true,
        ..Plan::default()
    };
    check(|seed| {
        any_model(
            seed,
            Plan {
                repeated: seed % 2 == 0,
                groups: seed % 3 == 0,
                ..plan
            },
        )
    });
}

#[test]
fn replicas_with_hostile_histories_agree() {
    let plan = Plan {
        hostile: true,
        sparse: true,
        tiers: true,
        adapters: true,
        ..Plan::default()
    };
    check(|seed| {
        any_model(
            seed,
            Plan {
                groups: seed % 2 == 0,
                reregistered: seed % 3 == 0,
                ..plan
            },
        )
    });
}
