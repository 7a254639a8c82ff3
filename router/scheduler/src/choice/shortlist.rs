//! Finds the few engines of a large fleet that are worth an exact price.
//!
//! The cost of sending a request to an engine is nearly linear in the prompt's work (its prefill
//! time on a typical engine). So each engine has a *rough cost*, `fixed + per_work × work`, which
//! is recomputed only when the engine's state changes. Scanning the rough costs takes a few
//! nanoseconds per engine.
//!
//! The rough cost ignores prompts in flight and LoRA adapters. A separate table maps adapters and
//! *anchors* (hashes of a prompt's prefixes at selected lengths) to the engine that received them
//! last.
//!
//! An index of the engines by cost would avoid the scan, but it would need an update whenever one
//! of the fleet's means changes.

use foldhash::HashMap;
use std::cmp::Ordering;

use crate::engine_set::{EngineId, EngineSet};
use crate::estimate::{AnswerJob, Batch, CostModel, Estimator, FleetMeans, PromptJob};
use crate::ledger::Ledger;
use crate::matches::{Cached, Matches};
use crate::prefix::Prefix;
use crate::request::Request;

/// Length of a shortlist. With at most this many engines, all are priced exactly.
pub(super) const SHORTLIST: usize = 32;
/// Capacity of each of the anchor table's two generations (recent and older), in entries: enough
/// for about 2,000 prompts.
const TABLE_ENTRIES: usize = 50_000;
/// Number of engines that a prompt's longest known anchors add to a shortlist.
const ENGINES_BY_ANCHOR: usize = 4;

#[derive(Debug, Default)]
pub(crate) struct Shortlister {
    /// Rough costs, indexed by `EngineId`.
    rough_costs: Vec<RoughCost>,
    /// The engines whose rough cost is out of date.
    stale: EngineSet,
    /// Maps the hash of an anchor or adapter to the engine that received it last.
    recent_anchors: HashMap<u64, EngineId>,
    older_anchors: HashMap<u64, EngineId>,
}

/// Linear approximation of an engine's cost, in seconds.
#[derive(Debug, Clone, Copy, Default)]
struct RoughCost {
    fixed: f32,
    per_work: f32,
    last_chosen: u64,
}

/// An engine and its cost during a scan. The least recently chosen engine wins a tie.
#[derive(Debug, Clone, Copy)]
struct Ranked {
    cost: f32,
    last_chosen: u64,
    engine: EngineId,
}

impl Ranked {
    fn compare(&self, other: &Self) -> Ordering {
        let age = |ranked: &Self| (ranked.last_chosen, ranked.engine);
        self.cost
            .total_cmp(&other.cost)
            .then_with(|| age(self).cmp(&age(other)))
    }
}

/// The best engines of a scan so far.
struct BestEngines {
    count: usize,
    /// Unsorted candidates, at most `2 * count`.
    found: Vec<Ranked>,
    /// The cutoff: engines that rank no better than this one are discarded.
    bar: Ranked,
}

impl BestEngines {
    fn new(count: usize) -> Self {
        Self {
            count,
            found: Vec::with_capacity(2 * count),
            bar: Ranked {
                cost: f32::INFINITY,
                last_chosen: u64::MAX,
                engine: EngineId(u32::MAX),
            },
        }
    }

    #[inline]
    fn offer(&mut self, ranked: Ranked) {
        let bar = &self.bar;
        if ranked.cost > bar.cost
            || (ranked.cost == bar.cost && ranked.last_chosen >= bar.last_chosen)
        {
            return;
        }
        self.found.push(ranked);
        if self.found.len() == 2 * self.count {
            self.drop_worse();
        }
    }

    fn drop_worse(&mut self) {
        if self.found.len() > self.count {
            self.bar = *self
                .found
                .select_nth_unstable_by(self.count, Ranked::compare)
                .1;
            self.found.truncate(self.count);
        }
    }

    fn into_engines(mut self) -> Vec<EngineId> {
        self.drop_worse();
        self.found.iter().map(|ranked| ranked.engine).collect()
    }
}

impl Shortlister {
    /// Computes the rough costs that are out of date, if the fleet is large enough to need them.
    pub(crate) fn update(&mut self, ledger: &Ledger, estimator: &Estimator, changed: &EngineSet) {
        if changed.is_empty() {
            return;
        }
        self.stale = self.stale.union(changed);
        if !is_large(ledger) {
            return;
        }
        let means = FleetMeans::new(ledger, &sample_engines(ledger.available()));
        let model = CostModel::new(ledger, estimator, means);
        let usual_answer = AnswerJob {
            prompt_tokens: estimator.traffic.computed_tokens.get() as u32,
            prefix: &Prefix::default(),
            sequences: 1.0,
            answer_tokens: estimator.traffic.usual_answer(),
            queued_ahead: Batch::default(),
        };
        let prompt_of = |usual_work| PromptJob {
            usual_work,
            own_context: Some(0.0),
            ..PromptJob::default()
        };
        for engine in std::mem::take(&mut self.stale).iter() {
            let no_work = model.prompt_cost(engine, prompt_of(0.0));
            let one_second = model.prompt_cost(engine, prompt_of(1.0));
            let fixed =
                no_work + model.answer_cost(engine, usual_answer) + model.engine_cost(engine, None);
            let count = self.rough_costs.len().max(engine.index() + 1);
            self.rough_costs.resize(count, RoughCost::default());
            self.rough_costs[engine.index()] = RoughCost {
                fixed: fixed.total as f32,
                per_work: (one_second.total - no_work.total) as f32,
                last_chosen: ledger.engine(engine).last_chosen,
            };
        }
    }

    /// Records that a prompt is sent to `engine`.
    pub(crate) fn record_prompt(&mut self, ledger: &Ledger, request: &Request, engine: EngineId) {
        if !is_large(ledger) {
            return;
        }
        if self.recent_anchors.len() >= TABLE_ENTRIES {
            std::mem::swap(&mut self.recent_anchors, &mut self.older_anchors);
            self.recent_anchors.clear();
        }
        let anchors = request.prefix.anchors().map(|anchor| anchor.hash);
        let hashes = anchors.chain(request.adapter);
        self.recent_anchors
            .extend(hashes.map(|hash| (hash, engine)));
    }

    /// Returns the engines that most recently received the prompt's longest prefixes or its
    /// adapter.
    pub(super) fn recent_engines(&self, request: &Request) -> Vec<EngineId> {
        let engine_of = |hash| {
            self.recent_anchors
                .get(&hash)
                .or_else(|| self.older_anchors.get(&hash))
        };
        let mut engines: Vec<_> = request
            .prefix
            .anchors()
            .map_while(|anchor| engine_of(anchor.hash).copied())
            .collect();
        engines.dedup();
        let mut engines = engines.split_off(engines.len().saturating_sub(ENGINES_BY_ANCHOR));
        engines.extend(request.adapter.and_then(engine_of));
        engines
    }

    /// Returns the `count` engines with the lowest rough cost. `work_of` maps a match to seconds of
    /// work on a typical engine.
    pub(super) fn cheapest(
        &self,
        engines: &EngineSet,
        count: usize,
        matches: &Matches,
        work_of: impl Fn(Cached) -> f64,
    ) -> Vec<EngineId> {
        let mut best = BestEngines::new(count);
        let mut unmatched = engines.clone();
        for (cached, group) in matches.groups() {
            self.scan(&unmatched.intersection(group), work_of(cached), &mut best);
            unmatched = unmatched.difference(group);
        }
        self.scan(&unmatched, work_of(Cached::default()), &mut best);
        best.into_engines()
    }

    fn scan(&self, engines: &EngineSet, work: f64, best: &mut BestEngines) {
        let work = work as f32;
        engines.iter().for_each(|engine| {
            let rough = self.rough_costs[engine.index()];
            best.offer(Ranked {
                cost: rough.fixed + rough.per_work * work,
                last_chosen: rough.last_chosen,
                engine,
            });
        });
    }
}

fn is_large(ledger: &Ledger) -> bool {
    ledger.available().len() > SHORTLIST
}

/// Returns all engines of a small set, and an evenly spaced sample of a large one.
pub(super) fn sample_engines(engines: &EngineSet) -> Vec<EngineId> {
    // Each data-parallel rank has its own `EngineId`. Use an odd step, to avoid always sampling the
    // same rank of servers with 2, 4 or 8 ranks.
    let step = match engines.len().div_ceil(SHORTLIST) {
        0 | 1 => 1,
        step => step | 1,
    };
    engines.every(step)
}
