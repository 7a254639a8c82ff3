//! Linearizability check of `find`: threads query while the index changes.
//!
//! One thread applies commands. Others query continuously, and record which commands had completed
//! before a query and which had started when it returned. Each result must equal the naive model's
//! at one moment in between, for all workers at once. Every single block stored or removed creates
//! a moment; a clear removes blocks in any order.
//!
//! A seed repeats the commands of a round. Thread timing varies, so a failure may need several runs
//! to reproduce.

mod moments;
mod moves;

use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use kvindex_core::{KvIndex, SequenceHash, WorkerId};

use crate::rig::{BLOCK, Feed, by_hashes};
use moments::{Depths, Moments, Observation, Proof};
use moves::{CHAINS, RoundPlan, WORKERS, chain, plan, registrations};

const READERS: usize = 2;
/// Commands per round.
const COMMANDS: usize = 300;
/// Minimum over all rounds for the test to be meaningful: results returned during a command.
const BESIDE: usize = 500;
/// Maximum number of additional rounds before the test gives up on a busy machine.
const EXTRA_ROUNDS: u64 = 3_950;

/// Progress of the writer.
#[derive(Debug, Default)]
struct Progress {
    begun: AtomicUsize,
    ended: AtomicUsize,
    over: AtomicBool,
}

/// State of a reader thread.
struct Reader<'a> {
    index: &'a KvIndex,
    paths: &'a [Vec<SequenceHash>],
}

impl Reader<'_> {
    fn ask(&self, path: usize) -> Result<Depths, String> {
        let query = by_hashes(&self.paths[path], BLOCK).with_min_blocks(1);
        let found = self.index.find(&query).map_err(|error| error.to_string())?;
        if !found
            .workers
            .is_sorted_by(|one, next| one.matched_blocks >= next.matched_blocks)
        {
            return Err(format!("out of order: {found:?}"));
        }
        let described = depths(
            found
                .workers
                .iter()
                .map(|it| (&it.worker.id, it.matched_tokens)),
        );
        let measured = depths(
            found
                .lengths
                .iter()
                .map(|(id, tokens)| (&id.worker, tokens)),
        );
        let depths = described.filter(|_| described == measured);
        depths.ok_or_else(|| format!("unknown or repeated worker, or other lengths: {found:?}"))
    }

    /// Queries all paths in turn until the writer has finished.
    fn ask_on(&self, progress: &Progress, first: usize) -> Result<Vec<Observation>, String> {
        let mut answers = Vec::new();
        for path in (0..self.paths.len()).cycle().skip(first) {
            let over = progress.over.load(Ordering::SeqCst);
            let ended = progress.ended.load(Ordering::SeqCst);
            let depths = self.ask(path)?;
            let begun = progress.begun.load(Ordering::SeqCst);
            answers.push(Observation {
                path,
                ended,
                begun,
                depths,
            });
            if over {
                break;
            }
        }
        Ok(answers)
    }
}

/// Returns the index as it is when the readers start.
fn begin(plan: &RoundPlan) -> KvIndex {
    let index = KvIndex::default();
    for command in registrations() {
        index.feed(&command);
    }
    for step in &plan.before {
        index.feed(&step.command);
    }
    assert!(
        index.stats().runs >= CHAINS,
        "each chain of the anchor needs its own run, so that paths cross several runs"
    );
    index
}

/// Converts matched tokens to depths. Returns `None` if a worker is unknown or repeated.
fn depths<'a>(matches: impl Iterator<Item = (&'a WorkerId, usize)>) -> Option<Depths> {
    let mut depths = Depths::default();
    for (id, tokens) in matches {
        let worker = WORKERS
            .iter()
            .position(|worker| *worker == id.as_str())
            .filter(|it| depths[*it] == 0)?;
        depths[worker] = (tokens / BLOCK as usize) as u16;
    }
    Some(depths)
}

/// Runs without concurrency: an error found here is not caused by locking.
fn alone(plan: &RoundPlan, moments: &Moments, paths: &[Vec<SequenceHash>]) -> Result<(), String> {
    let index = begin(plan);
    let asking = Reader {
        index: &index,
        paths,
    };
    for ended in 0..=plan.moves.len() {
        for path in 0..paths.len() {
            let seen = asking.ask(path)?;
            let held = moments.at_rest(path, ended);
            if seen != held {
                return Err(format!(
                    "without threads, {ended} commands: path {path}, {seen:?} not {held:?}"
                ));
            }
        }
        if let Some(next) = plan.moves.get(ended) {
            index.feed(&next.command);
        }
    }
    index
        .internal()
        .check_invariants()
        .map_err(|error| error.to_string())
}

/// Applies the commands of a seed while other threads query.
fn round(seed: u64) -> Result<Proof, String> {
    let plan = plan(seed, COMMANDS);
    let moments = Moments::from_plan(&plan);
    let paths: Vec<Vec<SequenceHash>> = plan.paths.iter().map(|path| chain(path)).collect();
    alone(&plan, &moments, &paths)?;
    let index = begin(&plan);
    let asking = Reader {
        index: &index,
        paths: &paths,
    };
    let progress = Progress::default();
    let start = Barrier::new(READERS + 1);
    let results = thread::scope(|scope| {
        let readers = [0, paths.len() / READERS].map(|first| {
            let asking = &asking;
            let progress = &progress;
            let start = &start;
            scope.spawn(move || {
                start.wait();
                asking.ask_on(progress, first)
            })
        });
        start.wait();
        for (number, step) in plan.moves.iter().enumerate() {
            progress.begun.store(number + 1, Ordering::SeqCst);
            index.feed(&step.command);
            progress.ended.store(number + 1, Ordering::SeqCst);
        }
        progress.over.store(true, Ordering::SeqCst);
        readers.map(|reader| {
            reader
                .join()
                .unwrap_or_else(|_| Err("a reader panicked, see above".into()))
        })
    });
    let mut proof = Proof::default();
    for answers in results {
        proof += moments.explain(&answers?)?;
    }
    index
        .internal()
        .check_invariants()
        .map_err(|error| error.to_string())?;
    Ok(proof)
}

#[test]
fn concurrent_queries_are_linearizable() {
    let wanted = kvindex_testkit::count(50, 20_000);
    let mut all = Proof::default();
    for (number, seed) in (1..=wanted + EXTRA_ROUNDS).zip(kvindex_testkit::seed()..) {
        all +=
            round(seed).unwrap_or_else(|error| panic!("{error}\nrun again with TEST_SEED={seed}"));
        if number >= wanted && all.beside >= BESIDE {
            break;
        }
    }
    println!("{all:?}");
    assert!(all.beside >= BESIDE, "too few concurrent queries: {all:?}");
}

#[test]
fn checker_refuses_impossible_and_outdated_results() {
    let plan = plan(1, COMMANDS);
    let moments = Moments::from_plan(&plan);
    let mut impossible = 0;
    let mut outdated = 0;
    for path in 0..plan.paths.len() {
        for ended in 1..=plan.moves.len() {
            let before = moments.at_rest(path, ended - 1);
            let now = moments.at_rest(path, ended);
            let answer = |depths| Observation {
                path,
                ended,
                begun: ended,
                depths,
            };
            assert!(moments.explain(&[answer(now)]).is_ok());
            let mut more = now;
            more[ended % WORKERS.len()] += 1;
            assert!(moments.explain(&[answer(more)]).is_err());
            impossible += 1;
            if before != now {
                assert!(
                    moments.explain(&[answer(before)]).is_err(),
                    "outdated before the query"
                );
                // Both results are valid while the command runs, but only in this order.
                let amid = |depths| Observation {
                    ended: ended - 1,
                    ..answer(depths)
                };
                assert!(moments.explain(&[amid(before), amid(now)]).is_ok());
                assert!(
                    moments.explain(&[answer(now), amid(before)]).is_err(),
                    "out of order"
                );
                outdated += 1;
            }
        }
    }
    assert!(
        impossible > 1000 && outdated > 100,
        "{impossible} {outdated}"
    );
}
