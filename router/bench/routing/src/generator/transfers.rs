//! What a seed adds to its scenario for the tables about pulls: host tiers, links, pairs and a
//! rolling update.
//!
//! These come from dice of their own, so a seed has the same fleet and load in all tables.

use kvindex_emulator::model::{ModelSpec, Stages};
use kvindex_scheduler::EngineRole;

use super::Draft;
use super::dice::Dice;
use crate::index::MAX_ENGINES;
use crate::scenario::{EngineChange, FleetChange, Member, Scenario, Usage};

/// Separates these dice from the others of a seed.
const DICE: u64 = 0x7075_6c6c << 32;
/// The speeds of links in Gbit/s. Pairs move every prompt, so they get only the fast ones.
const LINKS: [u32; 5] = [10, 25, 100, 200, 400];
const PAIR_LINKS: [u32; 3] = [100, 200, 400];
/// The share of a run's duration after which engines are replaced. The late engines have joined by
/// then.
const UPDATE: f64 = 0.6;
/// A rolling update replaces one of this many engines at once, as a Kubernetes Deployment does by
/// default.
const REPLACED_ONE_OF: usize = 4;
/// The least number of prefill engines for each decode engine.
const MIN_PREFILL_SHARE: f64 = 0.25;

/// The additions to one scenario.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Transfers {
    /// The size of each host tier ÷ that of its engine's KV cache.
    pub(crate) host_factor: f64,
    pub(crate) link_gbits: u32,
    /// These engines are added. If there are any, the seed's own engines are decode engines.
    pub(crate) prefill_engines: usize,
    /// If engines are replaced: the seconds for which the old ones run after their drain.
    pub(crate) grace_s: Option<f64>,
    pub(crate) usage: Usage,
}

impl Transfers {
    pub(crate) fn draw(draft: &Draft) -> Self {
        let dice = &mut Dice::new(draft.seed ^ DICE);
        let engines = draft.fleet.engines;
        // Pairs and an update each make a fleet up to twice as large.
        let may_grow = 4 * engines <= MAX_ENGINES;
        let decodes = draft.fleet.base.stages == Stages::PrefillAndDecode;
        let has_pairs = dice.chance(0.25) && may_grow && decodes;
        let is_updated = dice.chance(0.3) && may_grow;
        let links: &[u32] = if has_pairs { &PAIR_LINKS } else { &LINKS };
        Self {
            host_factor: dice.scale(1.5..8.0),
            link_gbits: dice.choose(links),
            prefill_engines: if has_pairs { prefill_engines(draft) } else { 0 },
            grace_s: is_updated.then(|| dice.scale(10.0..120.0)),
            usage: if dice.chance(0.3) {
                Usage::Missing
            } else {
                Usage::WithCachedTokens
            },
        }
    }

    /// Returns the scenario of a draft with these additions.
    pub(crate) fn scenario(self, draft: &Draft, level: f64) -> Scenario<'_> {
        let mut scenario = draft.scenario(level);
        scenario.link_gbits = self.link_gbits;
        scenario.conditions.usage = self.usage;
        self.add_pairs(draft, &mut scenario);
        for member in &mut scenario.fleet {
            member.spec = member.spec.with_host_tier(self.host_factor);
        }
        if let Some(grace_s) = self.grace_s {
            add_update(&mut scenario, grace_s);
        }
        scenario
    }

    fn add_pairs(self, draft: &Draft, scenario: &mut Scenario<'_>) {
        if self.prefill_engines == 0 {
            return;
        }
        for member in &mut scenario.fleet {
            member.role = EngineRole::Decode;
        }
        let prefill_engine = |number| Member {
            role: EngineRole::Prefill,
            ..Member::from_start(ModelSpec {
                stages: Stages::Prefill,
                ..draft.fleet.spec(number)
            })
        };
        let first_late = draft.fleet.early_engines();
        let added = (0..self.prefill_engines).map(prefill_engine);
        scenario.fleet.splice(first_late..first_late, added);
    }

    pub(crate) fn describe(self) -> String {
        let mut parts = vec![
            format!("host tiers of {:.1} × the cache", self.host_factor),
            format!("{} Gbit/s", self.link_gbits),
        ];
        if self.prefill_engines > 0 {
            parts.push(format!("{} prefill engines", self.prefill_engines));
        }
        if let Some(grace_s) = self.grace_s {
            parts.push(format!("an update with {grace_s:.0} s of grace"));
        }
        if self.usage == Usage::Missing {
            parts.push("no cached tokens in responses".to_owned());
        }
        parts.join(", ")
    }
}

/// Returns as many engines as the seed's own fleet would keep busy with prompts.
fn prefill_engines(draft: &Draft) -> usize {
    let share = draft.fleet.prefill_share(&draft.load);
    (share.max(MIN_PREFILL_SHARE) * draft.fleet.engines as f64).ceil() as usize
}

/// Drains the first engines of each role, and adds equal ones with empty caches at the same time.
fn add_update(scenario: &mut Scenario<'_>, grace_s: f64) {
    let at_s = UPDATE * scenario.traffic.measured.end;
    let mut replaced = Vec::new();
    for role in [
        EngineRole::Aggregate,
        EngineRole::Prefill,
        EngineRole::Decode,
    ] {
        let engines = 0..scenario.fleet.len();
        let engines: Vec<_> = engines
            .filter(|engine| scenario.fleet[*engine].role == role)
            .collect();
        // A waiting request knows only the engines of its arrival, so one of those must stay.
        if engines.len() > 1 {
            replaced.extend_from_slice(&engines[..engines.len().div_ceil(REPLACED_ONE_OF)]);
        }
    }
    for (at_s, change) in [
        (at_s, EngineChange::Drain),
        (at_s + grace_s, EngineChange::Leave),
    ] {
        let change_of = |engine: &usize| FleetChange {
            at_s,
            engine: *engine,
            change,
        };
        scenario.changes.extend(replaced.iter().map(change_of));
    }
    for engine in replaced {
        scenario.fleet.push(Member {
            joins_at_s: at_s,
            ..scenario.fleet[engine]
        });
    }
}
