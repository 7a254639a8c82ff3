//! Linearizability check of `Scorer`: threads query while the index changes.
//!
//! One thread applies commands. Others query continuously, and record which commands had completed before a query and
//! which had started when it returned. Each result must equal the naive model's at one moment in between, for all
//! workers at once. Every single block stored or removed creates a moment; a clear removes blocks in any order.
//!
//! A seed repeats the commands of a round. Thread timing varies, so a failure may need several runs to reproduce.

mod moments;
mod moves;

use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use kvindex_core::{Index, Score, ScoreQuery, Scorer, Scratch, SequenceHash, score};

use crate::rig::{BLOCK, MODEL};
use moments::{Answer, Depths, Moments, Proof};
use moves::{CHAINS, Plan, WORKERS, chain, plan, registrations};

const READERS: usize = 2;
/// Commands per round.
const COMMANDS: usize = 300;
/// Minimum over all rounds for the test to be meaningful: results returned during a command, and results that are only
/// valid in the middle of one.
const BESIDE: usize = 500;
const AMID: usize = 20;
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
struct Asking<'a> {
    scorer: Scorer,
    /// Worker by stream number.
    workers: Vec<Option<usize>>,
    paths: &'a [Vec<SequenceHash>],
}

impl Asking<'_> {
    fn ask(&self, path: usize, scratch: &mut Scratch) -> Result<Depths, String> {
        let query = ScoreQuery::new(MODEL, BLOCK, &self.paths[path]);
        let scores = self.scorer.score(&query, scratch).map_err(|error| error.to_string())?;
        let scores = scores.ok_or("all streams are plain, but the scorer does not answer")?;
        if !scores.is_sorted_by(|one, next| one.blocks >= next.blocks) {
            return Err(format!("out of order: {scores:?}"));
        }
        let mut depths = Depths::default();
        for Score { stream, blocks } in scores {
            let worker = self.workers.get(stream.number() as usize).copied().flatten();
            let depth = worker.map(|worker| &mut depths[worker]).filter(|depth| **depth == 0);
            *depth.ok_or_else(|| format!("{scores:?} has an unknown or repeated worker"))? = *blocks as u16;
        }
        Ok(depths)
    }

    /// Queries all paths in turn until the writer has finished.
    fn ask_on(&self, progress: &Progress, first: usize) -> Result<Vec<Answer>, String> {
        let (mut answers, mut scratch) = (Vec::new(), Scratch::default());
        for path in (0..self.paths.len()).cycle().skip(first) {
            let over = progress.over.load(Ordering::SeqCst);
            let ended = progress.ended.load(Ordering::SeqCst);
            let depths = self.ask(path, &mut scratch)?;
            let begun = progress.begun.load(Ordering::SeqCst);
            answers.push(Answer { path, ended, begun, depths });
            if over {
                break;
            }
        }
        Ok(answers)
    }
}

/// Returns the index as it is when the readers start.
fn begin(plan: &Plan) -> Index {
    let mut index = Index::default();
    for command in registrations() {
        index.apply(&command);
    }
    for step in &plan.before {
        index.apply(&step.command);
    }
    assert!(
        index.stats().runs >= CHAINS,
        "each chain of the anchor needs its own run, so that paths cross several runs"
    );
    index
}

/// Returns the worker of each stream number. Every worker holds blocks when the readers start.
fn workers(index: &Index, paths: &[Vec<SequenceHash>]) -> Vec<Option<usize>> {
    let (reader, mut workers) = (index.reader(), vec![None; 2 * WORKERS.len()]);
    for path in paths {
        let query = ScoreQuery::new(MODEL, BLOCK, path);
        for found in score(&reader, &query, &mut Scratch::default()).unwrap() {
            let name = &reader.stream_of(found.stream).unwrap().worker;
            let worker = WORKERS.iter().position(|worker| *worker == name.as_str());
            workers[found.stream.number() as usize] = worker;
        }
    }
    assert_eq!(workers.iter().flatten().count(), WORKERS.len());
    workers
}

/// Runs without concurrency: an error found here is not caused by locking.
fn alone(plan: &Plan, moments: &Moments, paths: &[Vec<SequenceHash>]) -> Result<(), String> {
    let (mut index, mut scratch) = (begin(plan), Scratch::default());
    let asking = Asking { scorer: index.scorer(), workers: workers(&index, paths), paths };
    for ended in 0..=plan.moves.len() {
        for path in 0..paths.len() {
            let (seen, held) = (asking.ask(path, &mut scratch)?, moments.at_rest(path, ended));
            if seen != held {
                return Err(format!("without threads, {ended} commands: path {path}, {seen:?} not {held:?}"));
            }
        }
        if let Some(next) = plan.moves.get(ended) {
            index.apply(&next.command);
        }
    }
    index.check_invariants()
}

/// Applies the commands of a seed while other threads query.
fn round(seed: u64) -> Result<Proof, String> {
    let plan = plan(seed, COMMANDS);
    let moments = Moments::of(&plan);
    let paths: Vec<Vec<SequenceHash>> = plan.paths.iter().map(|path| chain(path)).collect();
    alone(&plan, &moments, &paths)?;
    let mut index = begin(&plan);
    let asking = Asking { scorer: index.scorer(), workers: workers(&index, &paths), paths: &paths };
    let (progress, start) = (Progress::default(), Barrier::new(READERS + 1));
    let results = thread::scope(|scope| {
        let readers = [0, paths.len() / READERS].map(|first| {
            let (asking, progress, start) = (&asking, &progress, &start);
            scope.spawn(move || {
                start.wait();
                asking.ask_on(progress, first)
            })
        });
        start.wait();
        for (number, step) in plan.moves.iter().enumerate() {
            progress.begun.store(number + 1, Ordering::SeqCst);
            index.apply(&step.command);
            progress.ended.store(number + 1, Ordering::SeqCst);
        }
        progress.over.store(true, Ordering::SeqCst);
        readers.map(|reader| reader.join().unwrap_or_else(|_| Err("a reader panicked, see above".into())))
    });
    let mut proof = Proof::default();
    for answers in results {
        proof += moments.explain(&answers?)?;
    }
    index.check_invariants()?;
    Ok(proof)
}

#[test]
fn concurrent_queries_are_linearizable() {
    let wanted = kvindex_tiers::count(50, 20_000);
    let mut all = Proof::default();
    for (number, seed) in (1..=wanted + EXTRA_ROUNDS).zip(kvindex_tiers::seed()..) {
        all += round(seed).unwrap_or_else(|error| panic!("{error}\nrun again with TEST_SEED={seed}"));
        if number >= wanted && all.beside >= BESIDE && all.amid >= AMID {
            break;
        }
    }
    println!("{all:?}");
    assert!(all.beside >= BESIDE && all.amid >= AMID, "too few concurrent queries: {all:?}");
}

#[test]
fn checker_refuses_impossible_and_outdated_results() {
    let plan = plan(1, COMMANDS);
    let moments = Moments::of(&plan);
    let (mut impossible, mut outdated) = (0, 0);
    for path in 0..plan.paths.len() {
        for ended in 1..=plan.moves.len() {
            let (before, now) = (moments.at_rest(path, ended - 1), moments.at_rest(path, ended));
            let answer = |depths| Answer { path, ended, begun: ended, depths };
            assert!(moments.explain(&[answer(now)]).is_ok());
            let mut more = now;
            more[ended % WORKERS.len()] += 1;
            assert!(moments.explain(&[answer(more)]).is_err());
            impossible += 1;
            if before != now {
                assert!(moments.explain(&[answer(before)]).is_err(), "outdated before the query");
                // Both results are valid while the command runs, but only in this order.
                let amid = |depths| Answer { ended: ended - 1, ..answer(depths) };
                assert!(moments.explain(&[amid(before), amid(now)]).is_ok());
                assert!(moments.explain(&[answer(now), amid(before)]).is_err(), "out of order");
                outdated += 1;
            }
        }
    }
    assert!(impossible > 1000 && outdated > 100, "{impossible} {outdated}");
}
