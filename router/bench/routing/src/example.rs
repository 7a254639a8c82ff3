//! The example router of `python/examples/policy.py`, on a fleet whose streams are all `live`.
//!
//! Every request waits for its token ids and for `Match`. The example's rule for a turn that has
//! ended in the last second is left out, because the simulated index has that turn by then.

use std::collections::BTreeSet;

use kvindex_scheduler::Plan;

use crate::prompt_memory::render_seconds;
use crate::router::{Progress, Response, Routed, Router, World};
use crate::scenario::Scenario;
use crate::trace::Request;

/// The constants of the example's cost.
const BASE_TOKENS: f64 = 100.0;
const JITTER: f64 = 0.25;
/// Seconds of a `Match` call.
const MATCH_S: f64 = 0.001;

pub(crate) struct ExampleRouter<'a> {
    scenario: &'a Scenario<'a>,
    /// By replica and engine.
    records: Vec<Vec<EngineRecord>>,
    /// The requests that wait for their matches, by the bits of the time at which they get them.
    waiting: BTreeSet<(u64, usize)>,
    random: fastrand::Rng,
    routed: Vec<Routed>,
}

/// What one replica knows about one engine.
#[derive(Clone, Copy, Default)]
struct EngineRecord {
    in_flight: u32,
    /// The requests that went to other engines since its last one.
    passed_over: u32,
}

impl<'a> ExampleRouter<'a> {
    pub(crate) fn new(scenario: &'a Scenario<'a>) -> Self {
        let engines = vec![EngineRecord::default(); scenario.fleet.len()];
        Self {
            scenario,
            records: vec![engines; scenario.replicas],
            waiting: BTreeSet::new(),
            random: fastrand::Rng::with_seed(!scenario.seed),
            routed: Vec::new(),
        }
    }

    fn choose(&mut self, world: &World, request: &Request) -> usize {
        let records = &mut self.records[self.scenario.replica_for(request)][..world.joined];
        let cost = |(engine, record): (usize, &EngineRecord)| {
            let on_device = world.index.prefix(engine, &request.blocks);
            let on_host = world.index.host_prefix(engine, &request.blocks);
            let cached = on_device.max(on_host) as u64 * self.scenario.block_tokens();
            let work = (request.tokens - cached) as f64 + BASE_TOKENS;
            let jitter = 1.0 + JITTER * self.random.f64();
            let missed_rounds = f64::from(record.passed_over) / world.joined as f64;
            let cost =
                work * f64::from(record.in_flight + 1) * jitter / (missed_rounds - 1.0).max(1.0);
            (engine, cost)
        };
        let costs = records.iter().enumerate().map(cost);
        let cheapest = costs.min_by(|one, other| one.1.total_cmp(&other.1));
        let chosen = cheapest.map_or(0, |(engine, _)| engine);
        for record in &mut *records {
            record.passed_over += 1;
        }
        records[chosen].passed_over = 0;
        records[chosen].in_flight += 1;
        chosen
    }
}

impl Router for ExampleRouter<'_> {
    fn arrive(&mut self, world: &World, _replica: usize, number: usize) {
        let wait_s = render_seconds(&self.scenario.requests[number]) + MATCH_S;
        self.waiting
            .insert(((world.now + wait_s).to_bits(), number));
    }

    fn respond(&mut self, _now: f64, response: Response) {
        if response.progress == Progress::End {
            self.records[response.replica][response.engine].in_flight -= 1;
        }
    }

    fn advance(&mut self, world: &World) {
        while self.next_time() <= world.now
            && let Some((_, number)) = self.waiting.pop_first()
        {
            let engine = self.choose(world, &self.scenario.requests[number]);
            self.routed.push(Routed {
                request: number,
                plan: Plan::serve(engine),
            });
        }
    }

    fn next_time(&self) -> f64 {
        let first = self.waiting.first();
        first.map_or(f64::INFINITY, |(time, _)| f64::from_bits(*time))
    }

    fn take_routed(&mut self) -> Vec<Routed> {
        std::mem::take(&mut self.routed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if the example's cost changes. Then change this port too, and run `capacity` again.
    #[test]
    fn example_still_has_this_cost() {
        let source = include_str!("../../../../python/examples/policy.py");
        for statement in [
            &format!("BASE_TOKENS = {BASE_TOKENS}\n"),
            "cost = (uncached + BASE_TOKENS) * (engine.in_flight + 1)\n",
            &format!("cost *= random.uniform(1, {})\n", 1.0 + JITTER),
            "cost /= max(missed_rounds - 1, 1)\n",
        ] {
            assert!(source.contains(statement), "{statement}");
        }
    }
}
