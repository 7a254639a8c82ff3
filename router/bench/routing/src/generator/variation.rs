//! Loads and conditions that no seed draws. Each can be laid over any seed.

use super::dice::Dice;
use super::load::Load;
use crate::client::{Delivery, Lookup};
use crate::scenario::{Conditions, EngineChange, FleetChange, Publishers, Scenario, Telemetry};
use crate::trace::{Request, block_count};

/// A difference from the scenario of a seed.
#[derive(Debug, Clone, Copy)]
pub struct Variation {
    /// Its name in tables and on the command line.
    pub name: &'static str,
    changes: &'static [Change],
}

#[derive(Debug, Clone, Copy)]
enum Change {
    /// Before the fleet is drawn and its capacity is found.
    Load(fn(&mut Load, &mut Dice)),
    /// Of each request, after its client is drawn.
    Request(fn(&mut Request)),
    /// A factor on the level.
    Level(f64),
    Scenario(fn(&mut Scenario<'_>)),
    Conditions(fn(&mut Conditions)),
}

impl Variation {
    /// All variations.
    pub const ALL: [Self; 27] = [
        Self::new("none", &[]),
        Self::new("low load", &[Change::Level(0.1)]),
        Self::new("tiny prompts", &[Change::Load(shorten)]),
        Self::new("some huge prompts", &[Change::Load(add_huge_prompts)]),
        Self::new("uneven answers", &[Change::Load(make_answers_uneven)]),
        Self::new("load changes", &[Change::Load(trade_prompts_for_answers)]),
        Self::new("embeddings", &[Change::Load(add_embeddings)]),
        Self::new("neither streams nor matches", &[UNSTREAMED, UNMATCHED]),
        Self::new("one key without matches", &[ONE_KEY, UNMATCHED]),
        Self::new("no keys", &[NO_KEYS]),
        Self::new("no metrics", &[NO_METRICS]),
        Self::new("no KV usage", &[NO_USAGE]),
        Self::new("old metrics", &[OLD_METRICS]),
        Self::new("no cache size", &[NO_CACHE_SIZE]),
        Self::new("cache larger than reported", &[LARGER_CACHE]),
        Self::new("cache smaller than reported", &[SMALLER_CACHE]),
        Self::new("slow reports", &[SLOW_REPORTS]),
        Self::new("slow tokenizer", &[SLOW_TOKENIZER]),
        Self::new("late events without streams", &[LATE_EVENTS, UNSTREAMED]),
        Self::new("no events", &[NO_EVENTS]),
        Self::new("no events without streams", &[NO_EVENTS, UNSTREAMED]),
        Self::new("cold start", &[Change::Scenario(measure_warm_up)]),
        Self::new("an engine slows down", &[SLOWDOWN]),
        Self::new("slowdown without streams", &[SLOWDOWN, UNSTREAMED]),
        Self::new("an engine recovers", &[Change::Scenario(start_slowly)]),
        Self::new(
            "an engine crawls",
            &[Change::Level(0.5), Change::Scenario(crawl)],
        ),
        Self::new("noisy speeds", &[Change::Scenario(add_noise)]),
    ];

    const fn new(name: &'static str, changes: &'static [Change]) -> Self {
        Self { name, changes }
    }

    pub(super) fn change_load(self, load: &mut Load, dice: &mut Dice) {
        for change in self.changes {
            if let Change::Load(change) = change {
                change(load, dice);
            }
        }
    }

    pub(super) fn change_requests(self, requests: &mut [Request]) {
        for change in self.changes {
            if let Change::Request(change) = change {
                requests.iter_mut().for_each(change);
            }
        }
    }

    pub(crate) fn level_factor(self) -> f64 {
        let factor_of = |change: &Change| match change {
            Change::Level(factor) => *factor,
            _ => 1.0,
        };
        self.changes.iter().map(factor_of).product()
    }

    pub(crate) fn change_scenario(self, scenario: &mut Scenario<'_>) {
        for change in self.changes {
            match change {
                Change::Scenario(change) => change(scenario),
                Change::Conditions(change) => change(&mut scenario.conditions),
                Change::Load(_) | Change::Request(_) | Change::Level(_) => {}
            }
        }
    }
}

const UNSTREAMED: Change = Change::Request(|request| request.client.delivery = Delivery::Whole);
const UNMATCHED: Change = Change::Request(|request| request.client.lookup = Lookup::Missing);
const ONE_KEY: Change = Change::Request(|request| request.conversation = 0);
const SLOWDOWN: Change = Change::Scenario(|scenario| change_speed(scenario, 0.3, 4.0));
const NO_KEYS: Change = Change::Conditions(|conditions| conditions.has_keys = false);
const NO_METRICS: Change = Change::Conditions(|conditions| conditions.telemetry = Telemetry::None);
const NO_USAGE: Change =
    Change::Conditions(|conditions| conditions.telemetry = Telemetry::Requests);
const OLD_METRICS: Change = Change::Conditions(|conditions| conditions.scrape_age_s = 3.0);
const NO_CACHE_SIZE: Change = Change::Conditions(|conditions| conditions.reported_cache = None);
const LARGER_CACHE: Change =
    Change::Conditions(|conditions| conditions.reported_cache = Some(0.125));
const SMALLER_CACHE: Change =
    Change::Conditions(|conditions| conditions.reported_cache = Some(4.0));
const SLOW_REPORTS: Change = Change::Conditions(|conditions| conditions.report_s = 0.2);
const SLOW_TOKENIZER: Change = Change::Conditions(|conditions| conditions.hop_token_s = 10e-6);
const LATE_EVENTS: Change = Change::Conditions(|conditions| conditions.event_lag_s = 1.0);
const NO_EVENTS: Change = Change::Conditions(|conditions| conditions.publishers = Publishers::None);

fn cut_prompt(request: &mut Request, tokens: u64, block_tokens: u64) {
    request.tokens = request.tokens.min(tokens);
    request
        .blocks
        .truncate((request.tokens / block_tokens) as usize);
}

/// Classification or completion of code.
fn shorten(load: &mut Load, dice: &mut Dice) {
    let prompt = dice.scale(20.0..300.0);
    let answer = dice.scale(2.0..50.0);
    for request in &mut load.requests {
        cut_prompt(request, dice.length(prompt, 0.5), load.block_tokens);
        request.output = dice.length(answer, 0.8);
    }
}

fn add_huge_prompts(load: &mut Load, dice: &mut Dice) {
    let share = dice.scale(0.01..0.1);
    let mut next_block = block_count(&load.requests) as u64;
    for request in &mut load.requests {
        if dice.chance(share) {
            request.tokens = dice.scale(30e3..100e3) as u64;
            let blocks = next_block..next_block + request.tokens / load.block_tokens;
            next_block = blocks.end;
            request.blocks = blocks.collect();
        }
    }
}

fn make_answers_uneven(load: &mut Load, dice: &mut Dice) {
    for request in &mut load.requests {
        let factor = if dice.chance(0.1) { 8.0 } else { 0.1 };
        request.output = (factor * request.output.min(4000) as f64).ceil() as u64;
    }
}

/// Phases of prompts with short answers alternate with phases of answers to short prompts.
fn trade_prompts_for_answers(load: &mut Load, dice: &mut Dice) {
    let phase_requests = dice.scale(300.0..2000.0) as usize;
    for request in &mut load.requests {
        if (request.number / phase_requests).is_multiple_of(2) {
            request.output = request.output.div_ceil(30);
        } else {
            cut_prompt(request, 200, load.block_tokens);
        }
    }
}

fn add_embeddings(load: &mut Load, dice: &mut Dice) {
    for request in &mut load.requests {
        if dice.chance(0.7) {
            cut_prompt(request, dice.length(100.0, 0.5), load.block_tokens);
            request.output = 1;
        }
    }
}

/// Changes the first engine, at a share of the run's duration.
fn change_speed(scenario: &mut Scenario<'_>, at: f64, slowness: f64) {
    scenario.changes.push(FleetChange {
        at_s: at * scenario.traffic.measured.end,
        engine: 0,
        change: EngineChange::Slowness(slowness),
    });
}

fn measure_warm_up(scenario: &mut Scenario<'_>) {
    scenario.traffic.measured = 0.0..scenario.traffic.measured.start;
}

fn start_slowly(scenario: &mut Scenario<'_>) {
    change_speed(scenario, 0.0, 4.0);
    change_speed(scenario, 0.2, 1.0);
}

fn crawl(scenario: &mut Scenario<'_>) {
    change_speed(scenario, 0.4, 30.0);
    change_speed(scenario, 0.6, 1.0);
}

/// About every second, one engine gets another speed.
fn add_noise(scenario: &mut Scenario<'_>) {
    let dice = &mut Dice::new(scenario.seed);
    let mut at_s = 0.0;
    while at_s < scenario.traffic.measured.end {
        at_s += dice.exponential(1.0);
        scenario.changes.push(FleetChange {
            at_s,
            engine: dice.below(scenario.fleet.len()),
            change: EngineChange::Slowness(dice.scale(0.6..1.6)),
        });
    }
}
