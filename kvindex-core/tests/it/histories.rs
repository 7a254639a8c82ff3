//! Random histories, consistent and hostile ones. Invariants of the index always hold, a restored
//! index behaves exactly like the original, and matches by tokens never exceed those by engine
//! hashes.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use kvindex_core::ids::Group;
use kvindex_core::internal::{ChangeEvent, Namespace};
use kvindex_core::{
    Command, Doubt, EngineBlockHash, IndexLimits, KvIndex, Outcome, Prompt, Query, SequenceHash,
    StreamId, Tier, WorkerMatch,
};

use crate::history::{ADAPTER, Plan, Step, WORKERS, history, local, registration};
use crate::rig::{BLOCK, Feed, MODEL, engine_hash, find_checked, placed, state, stream};

/// A small number of orphans, so that the limit is reached.
pub(crate) fn limits() -> IndexLimits {
    IndexLimits::default().with_max_orphans_per_owner(6)
}

/// A block as a consumer of change events knows it.
type Seen = (StreamId, Tier, Group, Namespace, SequenceHash);

/// Comparisons that are only valid for some histories.
#[derive(Debug, Clone, Copy, Default)]
struct Claims {
    /// Engine hashes identify prefixes, so matches by tokens and by engine hashes must agree.
    names_are_prefixes: bool,
    /// Each engine hash has one position, so a consumer of change events knows all held blocks.
    followed: bool,
}

struct World {
    index: KvIndex,
    twin: Option<KvIndex>,
    followed: BTreeSet<Seen>,
}

impl World {
    fn new() -> Self {
        let index = KvIndex::new(limits());
        for worker in WORKERS {
            index.feed(&registration(worker));
        }
        Self {
            index,
            twin: None,
            followed: BTreeSet::new(),
        }
    }

    fn apply(&mut self, command: &Command) -> Outcome {
        let seen = &mut self.followed;
        self.index
            .internal()
            .apply_observed(command, &mut |notice| match notice {
                ChangeEvent::Stored {
                    stream,
                    tier,
                    group,
                    namespace,
                    blocks,
                    ..
                } => {
                    let block = |hash: &SequenceHash| {
                        (
                            stream.clone(),
                            tier.clone(),
                            group,
                            namespace.clone(),
                            *hash,
                        )
                    };
                    seen.extend(blocks.iter().map(block));
                }
                ChangeEvent::Removed {
                    stream,
                    tier,
                    group,
                    namespace,
                    block,
                    ..
                } => {
                    seen.remove(&(
                        stream.clone(),
                        tier.clone(),
                        group,
                        namespace.clone(),
                        block,
                    ));
                }
                ChangeEvent::Cleared { stream, tier, .. } => {
                    seen.retain(|block| {
                        block.0 != *stream || tier.is_some_and(|tier| block.1 != *tier)
                    });
                }
                _ => {}
            })
    }

    fn step(&mut self, step: &Step) -> Result<(), String> {
        let Some(command) = step.command(&self.index) else {
            let bytes = self.index.snapshot();
            let twin =
                KvIndex::restore(&bytes, limits()).map_err(|error| format!("restore: {error}"))?;
            hold(
                state(&twin) == state(&self.index),
                "a restored snapshot differs",
            )?;
            self.twin = Some(twin);
            return Ok(());
        };
        let outcome = self.apply(&command);
        self.index
            .internal()
            .check_invariants()
            .map_err(|error| error.to_string())?;
        if let Some(twin) = &mut self.twin {
            let same = twin.apply(&command);
            twin.internal()
                .check_invariants()
                .map_err(|error| format!("twin: {error}"))?;
            hold(
                same == outcome,
                &format!("outcomes differ: {outcome:?}, of the twin {same:?}"),
            )?;
            hold(
                twin.internal().digest() == self.index.internal().digest(),
                "digests differ",
            )?;
            hold(
                state(twin) == state(&self.index),
                "runs or their ages differ",
            )?;
        }
        Ok(())
    }

    fn check_followed(&self) -> Result<(), String> {
        let held = placed(&self.index).map(|block| {
            (
                block.stream,
                block.tier,
                block.group,
                block.namespace,
                block.hash,
            )
        });
        let held: BTreeSet<Seen> = held.collect();
        let wrong = held.symmetric_difference(&self.followed).next();
        wrong.map_or(Ok(()), |block| {
            Err(format!("change events and index differ in {block:?}"))
        })
    }

    /// Compares the matches of the restored index, and those by tokens with those by engine hashes.
    fn answer(&self, path: &[u8], plan: Plan, claims: Claims) -> Result<(), String> {
        let shown = String::from_utf8_lossy(path);
        let two_units = (plan.sizes || plan.hostile).then_some((2, None));
        let adapter = plan.adapters.then_some((1, Some(ADAPTER)));
        for (unit, lora) in [(1, None)].into_iter().chain(two_units).chain(adapter) {
            let answers = Answers::query(&self.index, path, unit, lora);
            if let Some(twin) = &self.twin {
                let same = Answers::query(twin, path, unit, lora);
                let differ =
                    || format!("the twin returns other matches on {shown}: {answers:?}, {same:?}");
                hold(same == answers, &differ())?;
            }
            if claims.names_are_prefixes && lora.is_none() {
                answers
                    .agree(unit)
                    .map_err(|error| format!("{error} on {shown} by {unit}"))?;
            }
        }
        Ok(())
    }

    fn end(&mut self) -> Result<(), String> {
        for worker in WORKERS {
            self.index.feed(&Command::Unregister {
                worker: stream(worker).worker,
            });
        }
        self.index
            .internal()
            .check_invariants()
            .map_err(|error| error.to_string())?;
        let left = self.index.stats();
        let nothing = (left.entries, left.blocks, left.runs, left.orphans) == (0, 0, 0, 0);
        hold(nothing, &format!("not empty without workers: {left:?}"))
    }
}

fn hold(rule: bool, otherwise: &str) -> Result<(), String> {
    if rule {
        Ok(())
    } else {
        Err(otherwise.to_owned())
    }
}

/// Returns the matches of one path, by tokens and by each worker's engine hashes.
#[derive(Debug, PartialEq)]
pub(crate) struct Answers {
    by_tokens: Vec<WorkerMatch>,
    by_names: Vec<WorkerMatch>,
}

impl Answers {
    pub(crate) fn query(index: &KvIndex, path: &[u8], unit: usize, lora: Option<&str>) -> Self {
        let ask = |prompt: Prompt<'_>| {
            let size = BLOCK * unit as u32;
            let query = Query::new(MODEL, prompt)
                .with_lora(lora)
                .with_block_size(Some(size));
            index.explain(&query).unwrap();
            find_checked(index, &query).workers
        };
        let mut before = None;
        let chain = path.chunks_exact(unit).map(|block| {
            before = Some(SequenceHash::chain(before, local(block)));
            before.unwrap()
        });
        let chain: Vec<SequenceHash> = chain.collect();
        let by_names = WORKERS.iter().flat_map(|worker| {
            let ends = (1..=chain.len()).map(|end| engine_hash(worker, &path[..end * unit]));
            let names: Vec<EngineBlockHash> = ends.collect();
            let mut found = ask(Prompt::EngineHashes(&names));
            found.retain(|found| found.worker.id.as_str() == *worker);
            found
        });
        Self {
            by_tokens: ask(Prompt::SequenceHashes(&chain)),
            by_names: by_names.collect(),
        }
    }

    /// Matches by tokens must not be longer than those by engine hashes, and shorter only with a
    /// matching doubt.
    fn agree(&self, unit: usize) -> Result<(), String> {
        for by_tokens in &self.by_tokens {
            let same = |found: &&WorkerMatch| found.worker.id == by_tokens.worker.id;
            let Some(by_names) = self.by_names.iter().find(same) else {
                continue;
            };
            if by_names.block_size != BLOCK * unit as u32 {
                continue;
            }
            let tokens = by_tokens.matched_tokens;
            let names = by_names.matched_tokens;
            hold(
                tokens <= names,
                &format!("by tokens {tokens}, by names only {names}"),
            )?;
            let marked = [Doubt::UnplacedBlocks, Doubt::OtherBlockSize];
            let marked = marked.iter().any(|doubt| by_tokens.doubts.contains(*doubt));
            hold(
                tokens == names || marked,
                &format!("by tokens {tokens}, by names {names}, no doubt"),
            )?;
        }
        Ok(())
    }
}

fn run(steps: &[Step], paths: &[Vec<u8>], plan: Plan, claims: Claims) -> Result<(), String> {
    let all = || {
        let mut world = World::new();
        for step in steps {
            world.step(step)?;
            if claims.followed {
                world.check_followed()?;
            }
            paths
                .iter()
                .try_for_each(|path| world.answer(path, plan, claims))?;
        }
        world.end()
    };
    catch_unwind(AssertUnwindSafe(all)).unwrap_or_else(|_| Err("panicked, see above".into()))
}

/// Removes every step and change without which the history still fails.
fn shrink(mut steps: Vec<Step>, fails: impl Fn(&[Step]) -> bool) -> Vec<Step> {
    let mut at = 0;
    while at < steps.len() {
        let step = steps.remove(at);
        if fails(&steps) {
            continue;
        }
        steps.insert(at, step);
        let mut change = 0;
        while let Step::Batch(worker, changes) = &steps[at]
            && change < changes.len()
        {
            let mut fewer = changes.clone();
            let whole = steps[at].clone();
            fewer.remove(change);
            steps[at] = Step::Batch(*worker, fewer);
            if !fails(&steps) {
                steps[at] = whole;
                change += 1;
            }
        }
        at += 1;
    }
    steps
}

fn check(plan: Plan, claims: Claims) {
    for seed in kvindex_testkit::seeds(15, 4_000) {
        let (steps, paths) = history(plan, seed);
        let Err(error) = run(&steps, &paths, plan, claims) else {
            continue;
        };
        let steps = shrink(steps, |steps| run(steps, &paths, plan, claims).is_err());
        let last = run(&steps, &paths, plan, claims).unwrap_err();
        let shown: String = steps.iter().map(|step| format!("{step:?}\n")).collect();
        panic!("{error}\nrun again with TEST_SEED={seed}; shortened: {last}, after\n{shown}");
    }
}

const EXACT: Claims = Claims {
    names_are_prefixes: true,
    followed: true,
};

#[test]
fn ordinary_models_agree_with_their_engines() {
    check(
        Plan {
            sparse: true,
            ..Plan::default()
        },
        EXACT,
    );
}

#[test]
fn tiers_agree_with_their_engines() {
    check(
        Plan {
            sparse: true,
            tiers: true,
            ..Plan::default()
        },
        EXACT,
    );
}

#[test]
fn hybrid_models_agree_with_their_engines() {
    check(
        Plan {
            sparse: true,
            tiers: true,
            groups: true,
            ..Plan::default()
        },
        EXACT,
    );
}

#[test]
fn blocks_of_several_sizes_agree_with_their_engines() {
    check(
        Plan {
            sparse: true,
            tiers: true,
            groups: true,
            sizes: true,
            ..Plan::default()
        },
        EXACT,
    );
}

#[test]
fn repeated_hits_agree_with_their_engines() {
    check(
        Plan {
            sparse: true,
            tiers: true,
            repeated: true,
            ..Plan::default()
        },
        EXACT,
    );
}

#[test]
fn reregistered_workers_agree_with_their_engines() {
    check(
        Plan {
            sparse: true,
            tiers: true,
            groups: true,
            reregistered: true,
            ..Plan::default()
        },
        EXACT,
    );
}

#[test]
fn adapters_and_repeated_hits_keep_the_invariants() {
    let plan = Plan {
        sparse: true,
        tiers: true,
        adapters: true,
        repeated: true,
        ..Plan::default()
    };
    check(plan, Claims::default());
    check(
        Plan {
            groups: true,
            sizes: true,
            reregistered: true,
            ..plan
        },
        Claims::default(),
    );
}

#[test]
fn hostile_histories_keep_the_invariants() {
    let plan = Plan {
        hostile: true,
        sparse: true,
        tiers: true,
        adapters: true,
        ..Plan::default()
    };
    check(plan, Claims::default());
    check(
        Plan {
            groups: true,
            reregistered: true,
            ..plan
        },
        Claims::default(),
    );
}
