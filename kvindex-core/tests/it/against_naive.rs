//! Compares the index with the naive model on random histories: outcomes, contents, matches, and an
//! index restored from a snapshot with its original.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use kvindex_core::command::Change;
use kvindex_core::internal::ChangeEvent;
use kvindex_core::{Command, Coverage, EngineBlockHash, IndexLimits, KvIndex, StreamId, Tier};

use crate::naive::fleet::{Fleet, TenantModel};
use crate::naive::history::{FleetStep, History, history};
use crate::naive::{Followed, Naive, View, compare, hold};
use crate::rig::{BLOCK, by_hashes, hashes, state};

/// Time limit for shrinking a failing history.
const SHRINKING: Duration = Duration::from_secs(60);

struct NaiveWorld<'a> {
    history: &'a History,
    naive: Naive,
    index: KvIndex,
    /// The index before the last snapshot was restored. Must behave like `index`.
    original: Option<KvIndex>,
    /// Blocks known to a consumer of the index's change events.
    followed: Followed,
    /// An index with several shards that gets the same commands.
    sharded: KvIndex,
}

impl<'a> NaiveWorld<'a> {
    fn new(history: &'a History) -> Result<Self, String> {
        let limits = limits(&history.fleet);
        let naive = Naive::new(history.fleet.max_orphans);
        let index = KvIndex::new(limits);
        let followed = Followed::new();
        let sharded = KvIndex::with_shards(3, limits);
        let mut world = Self {
            history,
            naive,
            index,
            original: None,
            followed,
            sharded,
        };
        for spec in &history.fleet.workers {
            world.apply(&Command::register(spec.clone()))?;
        }
        Ok(world)
    }

    fn apply(&mut self, command: &Command) -> Result<(), String> {
        let expected = self.naive.apply(command);
        let followed = &mut self.followed;
        let outcome = self
            .index
            .internal()
            .apply_observed(command, &mut |notice| follow(followed, &notice));
        hold(outcome == expected, || {
            format!("outcome {outcome:?}, expected {expected:?}")
        })?;
        let sharded = self.sharded.apply(command);
        hold(sharded == expected, || {
            format!("outcome with shards {sharded:?}, expected {expected:?}")
        })?;
        if let Some(original) = &self.original {
            let same = original.apply(command);
            hold(same == outcome, || {
                format!("outcome {outcome:?}, of the original index {same:?}")
            })?;
        }
        Ok(())
    }

    fn step(&mut self, step: &FleetStep) -> Result<(), String> {
        match step {
            FleetStep::Fork => self.fork(),
            FleetStep::Evict { percent } => {
                self.evict((self.naive.entries() * percent).div_ceil(100))
            }
            _ => match step.command(&self.history.fleet, |id| self.naive.progress(id)) {
                Some(command) => self.apply(&command),
                None => Ok(()),
            },
        }
    }

    /// Evicts at least `entries` entries, selected by the index.
    fn evict(&mut self, entries: usize) -> Result<(), String> {
        let held = self.naive.entries();
        let before = self.naive.tenants();
        let budget = self
            .index
            .internal()
            .eviction_to_entries(held - entries, |_| true);
        let plan = |index: &KvIndex| index.internal().plan_eviction(&budget, 8, |_| true);
        let commands = plan(&self.index);
        let same = self
            .original
            .as_ref()
            .is_none_or(|original| named(&plan(original)) == named(&commands));
        hold(same, || {
            "restored and original index plan different evictions".into()
        })?;
        for command in &commands {
            let Command::Evict(blocks) = command else {
                return Err(format!("an eviction has the command {command:?}"));
            };
            let coverage =
                |index: &KvIndex| index.stream(&blocks.stream).map(|stamp| stamp.coverage);
            let before = coverage(&self.index);
            self.apply(command)?;
            let after = coverage(&self.index);
            let id = &blocks.stream;
            if blocks.tier == Tier::External {
                hold(after == before, || {
                    format!("{id} lost external blocks, and is now {after:?}")
                })?;
                continue;
            }
            hold(after != Some(Coverage::Complete), || {
                format!("{id} lost blocks, but its coverage is complete")
            })?;
            hold(!self.naive.tenant_has_external_blocks(&id.worker), || {
                format!(
                    "{id} lost blocks on {}, while external ones are left",
                    blocks.tier
                )
            })?;
        }
        let gone = held - self.naive.entries();
        hold(gone >= entries, || {
            format!("{gone} entries are gone, expected {entries} at least")
        })?;
        let after = self.naive.tenants();
        for (name, (held, at_one_place)) in before {
            let gone = held - after.get(&name).map_or(0, |(held, _)| *held);
            let gives = budget.get(&name).map_or(0, |gives| *gives.min(&held));
            // Blocks at the same position are evicted together.
            let most = if gives == 0 {
                0
            } else {
                gives + at_one_place.saturating_sub(1)
            };
            let fair = (gives..=most).contains(&gone);
            hold(fair, || {
                format!("{gone} entries of {name} are gone, expected {gives} to {most}")
            })?;
        }
        self.compare()
    }

    fn fork(&mut self) -> Result<(), String> {
        let bytes = self.index.snapshot();
        let restored = KvIndex::restore(&bytes, limits(&self.history.fleet));
        let restored = restored.map_err(|error| format!("restore: {error}"))?;
        hold(state(&restored) == state(&self.index), || {
            "a restored snapshot differs".into()
        })?;
        self.original = Some(std::mem::replace(&mut self.index, restored));
        let resharded = KvIndex::with_shards(
            self.sharded.shard_count() % 4 + 2,
            limits(&self.history.fleet),
        );
        resharded
            .import(&self.sharded.snapshot())
            .map_err(|error| format!("import with shards: {error}"))?;
        self.sharded = resharded;
        self.compare()
    }

    /// Compares everything visible of the index with the model.
    fn compare(&self) -> Result<(), String> {
        self.index
            .internal()
            .check_invariants()
            .map_err(|error| error.to_string())?;
        if let Some(original) = &self.original {
            original
                .internal()
                .check_invariants()
                .map_err(|error| format!("original index: {error}"))?;
            let now = self.index.internal().digest();
            let same = original.internal().digest();
            hold(now == same, || {
                "restored and original index have different digests".into()
            })?;
            let alike = state(&self.index) == state(original);
            hold(alike, || {
                "runs or their ages differ between restored and original index".into()
            })?;
        }
        let stats = self.index.stats();
        let entries = self.naive.entries();
        let orphans = self.naive.orphans();
        hold(stats.entries == entries, || {
            format!("{} entries, expected {entries}", stats.entries)
        })?;
        hold(stats.orphans == orphans, || {
            format!("{} orphans, expected {orphans}", stats.orphans)
        })?;
        for id in &self.history.fleet.streams {
            let stamp = self
                .index
                .stream(id)
                .map(|stamp| (stamp.generation, stamp.applied));
            hold(stamp == self.naive.progress(id), || {
                format!("{id} is at {stamp:?}")
            })?;
        }
        let view = View::new(&self.naive);
        view.followed(&self.followed)?;
        compare(&self.index, &view, self.history)?;
        self.compare_sharded(&view)
            .map_err(|error| format!("with shards: {error}"))
    }

    fn compare_sharded(&self, view: &View<'_>) -> Result<(), String> {
        self.sharded
            .internal()
            .check_invariants()
            .map_err(|error| error.to_string())?;
        hold(
            self.sharded.internal().digest() == self.index.internal().digest(),
            || "the digest differs".into(),
        )?;
        compare(&self.sharded, view, self.history)?;
        for TenantModel { tenant, model } in self.history.fleet.models.iter().copied() {
            for path in &self.history.paths {
                let hashes = hashes(path);
                let query = by_hashes(&hashes, BLOCK)
                    .with_tenant(tenant)
                    .with_model(model);
                let found = self.sharded.find(&query);
                let expected = self.index.find(&query);
                hold(found == expected, || {
                    format!("{found:?}, expected {expected:?}")
                })?;
            }
        }
        Ok(())
    }

    fn end(mut self) -> Result<(), String> {
        self.compare()?;
        for spec in &self.history.fleet.workers {
            self.apply(&Command::Unregister {
                worker: spec.id.clone(),
            })?;
            self.index
                .internal()
                .check_invariants()
                .map_err(|error| error.to_string())?;
        }
        let left = self.index.stats();
        let all = [
            left.entries,
            left.blocks,
            left.runs,
            left.orphans,
            left.namespaces,
        ];
        let nothing = all == [0; 5];
        hold(nothing, || format!("not empty without workers: {left:?}"))
    }
}

/// A block that an eviction lists.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ListedBlock<'a> {
    stream: &'a StreamId,
    tier: &'a Tier,
    hash: EngineBlockHash,
}

/// Returns the blocks that an eviction lists.
fn named(plan: &[Command]) -> BTreeSet<ListedBlock<'_>> {
    let blocks = plan.iter().filter_map(|command| match command {
        Command::Evict(blocks) => Some(blocks.hashes.iter().map(|hash| ListedBlock {
            stream: &blocks.stream,
            tier: &blocks.tier,
            hash: *hash,
        })),
        _ => None,
    });
    blocks.flatten().collect()
}

/// Applies a change event to the consumer's state.
fn follow(followed: &mut Followed, notice: &ChangeEvent<'_>) {
    match notice {
        ChangeEvent::Stored {
            stream,
            tier,
            namespace,
            blocks,
            ..
        } => {
            let held = followed
                .entry(((*stream).clone(), (*tier).clone()))
                .or_default();
            held.extend(blocks.iter().map(|block| ((*namespace).clone(), *block)));
        }
        ChangeEvent::Removed {
            stream,
            tier,
            namespace,
            block,
            ..
        } => {
            let held = followed
                .entry(((*stream).clone(), (*tier).clone()))
                .or_default();
            held.remove(&((*namespace).clone(), *block));
        }
        ChangeEvent::Cleared { stream, tier, .. } => {
            followed
                .retain(|(other, at), _| other != *stream || tier.is_some_and(|tier| at != tier));
        }
        _ => {}
    }
}

pub(crate) fn limits(fleet: &Fleet) -> IndexLimits {
    IndexLimits::default().with_max_orphans_per_owner(fleet.max_orphans)
}

fn run(history: &History) -> Result<(), String> {
    let all = || {
        let mut world = NaiveWorld::new(history)?;
        for (at, step) in history.steps.iter().enumerate() {
            world.step(step)?;
            if at % history.every == 0 {
                world.compare()?;
            }
        }
        world.end()
    };
    catch_unwind(AssertUnwindSafe(all)).unwrap_or_else(|_| Err("panicked, see above".into()))
}

/// Removes every step, batch, change and query without which the history still fails.
fn shrink(mut history: History) -> History {
    let until = Instant::now() + SHRINKING;
    let fails = |history: &History| Instant::now() < until && run(history).is_err();
    let at_once = History {
        every: 1,
        ..history.clone()
    };
    history = if fails(&at_once) { at_once } else { history };
    loop {
        let before = format!("{history:?}").len();
        shorten(&mut history, &fails, |history| Some(&mut history.steps));
        for step in 0..history.steps.len() {
            shorten(&mut history, &fails, |history| {
                batches(&mut history.steps[step])
            });
            for batch in 0..batches(&mut history.steps[step]).map_or(0, |batches| batches.len()) {
                shorten(&mut history, &fails, |history| {
                    batches(&mut history.steps[step])?.get_mut(batch)
                });
            }
        }
        shorten(&mut history, &fails, |history| Some(&mut history.paths));
        shorten(&mut history, &fails, |history| Some(&mut history.names));
        if format!("{history:?}").len() == before {
            return history;
        }
    }
}

fn batches(step: &mut FleetStep) -> Option<&mut Vec<Vec<Change>>> {
    if let FleetStep::Batches(_, batches) = step {
        Some(batches)
    } else {
        None
    }
}

/// Removes parts of a list, large ones first.
fn shorten<T: Clone>(
    history: &mut History,
    fails: &impl Fn(&History) -> bool,
    list: impl Fn(&mut History) -> Option<&mut Vec<T>>,
) {
    let Some(mut piece) = list(history).map(|list| list.len()) else {
        return;
    };
    while piece > 0 {
        let mut at = 0;
        while at < list(history).map_or(0, |list| list.len()) {
            let mut fewer = history.clone();
            if let Some(list) = list(&mut fewer) {
                list.drain(at..(at + piece).min(list.len()));
            }
            if fails(&fewer) {
                *history = fewer;
            } else {
                at += piece;
            }
        }
        piece /= 2;
    }
}

/// Runs every second history, so that two tests share the work.
fn check(odd: u64) {
    for seed in kvindex_testkit::seeds(1_000, 1_000_000).filter(|seed| seed % 2 == odd) {
        let whole = history(seed);
        let Err(error) = run(&whole) else { continue };
        let short = shrink(whole);
        let last = run(&short).err();
        let shown: String = short
            .steps
            .iter()
            .map(|step| format!("{step:?}\n"))
            .collect();
        let History {
            fleet,
            paths,
            names,
            ..
        } = &short;
        panic!(
            "{error}\nrun again with TEST_SEED={seed}; shortened: {last:?}, after\n{shown}\
             workers {:?}\nqueries {paths:?} and {names:?}",
            fleet
                .workers
                .iter()
                .map(|spec| (
                    &spec.id,
                    spec.engine,
                    spec.copies,
                    &spec.tenant,
                    &spec.model
                ))
                .collect::<Vec<_>>()
        );
    }
}

#[test]
fn odd_histories_equal_the_naive_model() {
    check(1);
}

#[test]
fn even_histories_equal_the_naive_model() {
    check(0);
}
