//! The scheduler with pulls against the same scheduler without them. Both have the same host tiers.

pub mod drains;
pub mod scenarios;
pub mod traces;

use crate::figures::{Figures, Run, mean};
use crate::replay;
use crate::scenario::Scenario;
use crate::setup::Routing;

/// The speeds of links in Gbit/s that the tables about traces compare.
pub const LINKS: [u32; 3] = [400, 100, 25];
/// In those tables, the size of a host tier ÷ that of its engine's KV cache.
const HOST_FACTOR: f64 = 3.0;

/// The means of some runs of one policy.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Outcome {
    pub(crate) figures: Figures,
    /// The share of the requests whose plan has a pull.
    pub(crate) pull_share: f64,
}

impl Outcome {
    fn measure<'a>(scenarios: impl Iterator<Item = Scenario<'a>>, routing: Routing) -> Self {
        let run = |scenario| replay::run(&scenario, routing, &mut ());
        let runs: Option<Vec<Run>> = scenarios.map(run).collect();
        let Some(runs) = runs else {
            return Self {
                figures: Figures::OVERLOADED,
                pull_share: f64::NAN,
            };
        };
        let requests = runs.iter().flat_map(Run::measured);
        Self {
            figures: Figures::average(&runs.iter().map(Run::figures).collect::<Vec<_>>()),
            pull_share: mean(requests.map(|served| f64::from(served.has_pull))),
        }
    }
}

fn add_host_tiers(scenario: &mut Scenario<'_>, link_gbits: u32) {
    scenario.link_gbits = link_gbits;
    for member in &mut scenario.fleet {
        member.spec = member.spec.with_host_tier(HOST_FACTOR);
    }
}

#[cfg(test)]
#[path = "pulls_test.rs"]
mod tests;
