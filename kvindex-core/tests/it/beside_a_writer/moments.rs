//! The valid results of every query at every moment. Each single-block step of a command creates a
//! moment. The model is one set of blocks per worker.

use std::collections::{BTreeMap, BTreeSet};

use super::moves::{Block, RoundPlan, WORKERS, WriterStep};

/// Number of blocks that each worker holds of a path.
pub(super) type Depths = [u16; WORKERS.len()];

/// A result, and the writer's progress before and after the query.
#[derive(Debug, Clone, Copy)]
pub(super) struct Observation {
    pub(super) path: usize,
    /// Commands completed before the query.
    pub(super) ended: usize,
    /// Commands started when the query returned.
    pub(super) begun: usize,
    pub(super) depths: Depths,
}

/// State from one moment to the next.
#[derive(Debug, Clone, Copy)]
struct State {
    from: usize,
    depths: Depths,
    /// A worker that is being cleared. It may still hold any part of its blocks.
    clearing: Option<usize>,
}

/// All states of all paths.
#[derive(Debug)]
pub(super) struct Moments {
    /// States by path.
    states: Vec<Vec<State>>,
    /// Moment at which this many commands have completed.
    ends: Vec<usize>,
}

/// How much a reader's results prove.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Proof {
    pub(super) answers: usize,
    /// Results during which a command was running, or may have been.
    pub(super) beside: usize,
    /// Results that are only valid in the middle of a command.
    pub(super) amid: usize,
}

impl std::ops::AddAssign for Proof {
    fn add_assign(&mut self, other: Self) {
        self.answers += other.answers;
        self.beside += other.beside;
        self.amid += other.amid;
    }
}

impl State {
    fn allows(&self, depths: &Depths) -> bool {
        let mut workers = self.depths.iter().zip(depths).enumerate();
        workers.all(|(worker, (held, seen))| {
            held == seen || self.clearing == Some(worker) && seen <= held
        })
    }
}

impl Moments {
    pub(super) fn from_plan(plan: &RoundPlan) -> Self {
        let mut on: BTreeMap<Block, Vec<usize>> = BTreeMap::new();
        for (number, path) in plan.paths.iter().enumerate() {
            for end in 1..=path.len() {
                on.entry(path[..end].to_vec()).or_default().push(number);
            }
        }
        let first = State {
            from: 0,
            depths: Depths::default(),
            clearing: None,
        };
        let mut all = Self {
            states: vec![vec![first]; plan.paths.len()],
            ends: Vec::new(),
        };
        let mut held: Vec<BTreeSet<Block>> = vec![BTreeSet::new(); WORKERS.len()];
        let mut now = 0;
        for (number, step) in plan.before.iter().chain(&plan.moves).enumerate() {
            if number >= plan.before.len() {
                all.ends.push(now);
            }
            let worker = step.worker;
            let held = &mut held[step.worker];
            for step in &step.steps {
                now += 1;
                let block = match step {
                    WriterStep::Stored(block) => held.insert(block.clone()).then_some(block),
                    WriterStep::Removed(block) => held.remove(block).then_some(block),
                    WriterStep::Cleared => {
                        held.clear();
                        all.clear(worker, now);
                        now += 1;
                        continue;
                    }
                };
                for path in block.and_then(|block| on.get(block)).into_iter().flatten() {
                    let blocks = &plan.paths[*path];
                    let depth = (1..=blocks.len())
                        .take_while(|end| held.contains(&blocks[..*end]))
                        .count();
                    all.note(*path, worker, depth as u16, now);
                }
            }
        }
        all.ends.push(now);
        all
    }

    fn note(&mut self, path: usize, worker: usize, depth: u16, now: usize) {
        let states = &mut self.states[path];
        let mut depths = states[states.len() - 1].depths;
        if depths[worker] != depth {
            depths[worker] = depth;
            states.push(State {
                from: now,
                depths,
                clearing: None,
            });
        }
    }

    /// Adds a moment at which the blocks are being removed, and one at which they are gone.
    fn clear(&mut self, worker: usize, now: usize) {
        for states in &mut self.states {
            let mut last = states[states.len() - 1];
            if last.depths[worker] > 0 {
                states.push(State {
                    from: now,
                    clearing: Some(worker),
                    ..last
                });
                last.depths[worker] = 0;
                states.push(State {
                    from: now + 1,
                    ..last
                });
            }
        }
    }

    /// Returns the result for a path after this many commands, while none is running.
    pub(super) fn at_rest(&self, path: usize, ended: usize) -> Depths {
        let states = &self.states[path];
        states[self.state_at(path, self.ends[ended])].depths
    }

    fn state_at(&self, path: usize, moment: usize) -> usize {
        self.states[path].partition_point(|state| state.from <= moment) - 1
    }

    /// Finds a valid moment for each result of one reader: between the recorded commands, and not
    /// before the moment of the previous result. Takes the earliest one, which leaves the most
    /// choice for later results.
    pub(super) fn explain(&self, answers: &[Observation]) -> Result<Proof, String> {
        let mut proof = Proof::default();
        let mut last = 0;
        for answer in answers {
            let Observation {
                path,
                ended,
                begun,
                depths,
            } = *answer;
            let from = self.ends[ended].max(last);
            let to = self.ends[begun];
            let states = &self.states[path];
            let range = self.state_at(path, from)..=self.state_at(path, to);
            let Some(state) = states[range.clone()]
                .iter()
                .find(|state| state.allows(&depths))
            else {
                let allowed: Vec<_> = states[range]
                    .iter()
                    .map(|state| (state.depths, state.clearing))
                    .collect();
                return Err(format!(
                    "{answer:?} is never valid; valid since the previous one: {allowed:?}"
                ));
            };
            last = from.max(state.from);
            proof.answers += 1;
            proof.beside += usize::from(begun > ended);
            proof.amid +=
                usize::from((ended..=begun).all(|ended| self.at_rest(path, ended) != depths));
        }
        Ok(proof)
    }
}
