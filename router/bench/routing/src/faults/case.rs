//! Adds two faults and some invalid requests to a generated scenario.
//!
//! The scenario first runs without a fault. Its requests then arrive at the times of that run,
//! whatever becomes of earlier ones, so every balancer gets the same requests.

use std::ops::Range;

use kvindex_emulator::model::ModelSpec;

use super::server::{State, Transition};
use crate::client::{Delivery, Path};
use crate::figures::Served;
use crate::generator::Draft;
use crate::generator::dice::Dice;
use crate::setup::{Peer, Routing};
use crate::trace::{Request, block_count};

/// A shorter run is stretched to this many seconds, so that it outlasts the gateway's deadlines.
const MIN_DURATION_S: f64 = 150.0;
/// The gateway's default memory budget.
const MEMORY_BYTES: usize = 256 << 20;
/// The memory of a request: its connection, and two copies of a body with four bytes for each
/// token.
const REQUEST_BYTES: usize = 64 << 10;
const TOKEN_BYTES: usize = 8;
/// A client waits as long as OpenAI's library does, and longer if it expects a long answer. In
/// seconds.
const PATIENCE_S: f64 = 600.0;
const PATIENCE_PER_TOKEN_S: f64 = 0.5;
/// The load in [`Fault::Overload`], in capacities.
pub(crate) const OVERLOAD: usize = 3;
/// The length of a very long answer, if the engines' memory allows it.
const LONG_ANSWER_TOKENS: u64 = 100_000;

/// A class of faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    Death,
    Hang,
    HungRank,
    Pause,
    UnevenResume,
    FailingMetrics,
    Refusals,
    Errors,
    OddEngine,
    Crash,
    BadClient,
    LongAnswers,
    Overload,
    None,
}

impl Fault {
    pub(crate) const ALL: [Self; 14] = [
        Self::Death,
        Self::Hang,
        Self::HungRank,
        Self::Pause,
        Self::UnevenResume,
        Self::FailingMetrics,
        Self::Refusals,
        Self::Errors,
        Self::OddEngine,
        Self::Crash,
        Self::BadClient,
        Self::LongAnswers,
        Self::Overload,
        Self::None,
    ];

    /// Returns the first fault of a seed. The rotation combines each fault with each kind of load.
    pub(crate) fn from_seed(seed: u64) -> Self {
        let rotation = seed as usize / Self::ALL.len();
        Self::ALL[(seed as usize + rotation) % Self::ALL.len()]
    }

    /// Draws the second fault of a scenario. Overload is only a first fault, because it decides the
    /// load.
    fn draw_second(self, dice: &mut Dice) -> Self {
        let mut others = Self::ALL.to_vec();
        others.retain(|other| ![self, Self::Overload, Self::None].contains(other));
        dice.choose(&others)
    }

    /// Returns true if the fault takes no capacity away for good, so that its backlog can be
    /// compared.
    pub(crate) fn leaves_backlog(self) -> bool {
        matches!(
            self,
            Self::Pause | Self::UnevenResume | Self::FailingMetrics
        )
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Death => "engines die",
            Self::Hang => "engines hang",
            Self::HungRank => "one rank hangs",
            Self::Pause => "all engines pause",
            Self::UnevenResume => "one engine resumes early",
            Self::FailingMetrics => "metrics fail",
            Self::Refusals => "engines refuse when full",
            Self::Errors => "engines answer with errors",
            Self::OddEngine => "an engine rejects what others serve",
            Self::Crash => "a request crashes engines",
            Self::BadClient => "a client's requests always fail",
            Self::LongAnswers => "very long answers",
            Self::Overload => "three times the capacity",
            Self::None => "none",
        }
    }
}

/// What a request does to any engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    Harmless,
    Error,
    /// Engines reject it with status 400.
    Rejection,
    Crash,
}

/// A request and its time.
#[derive(Debug, Clone)]
pub(super) struct Order {
    pub(super) at_s: f64,
    pub(super) request: Request,
    pub(super) effect: Effect,
}

impl Order {
    pub(super) fn bytes(&self) -> usize {
        REQUEST_BYTES + TOKEN_BYTES * self.request.tokens as usize
    }

    /// A third of the conversations has tools.
    pub(super) fn has_tools(&self) -> bool {
        self.request.conversation.is_multiple_of(3)
    }

    /// A quarter of the conversations is interactive.
    pub(super) fn is_interactive(&self) -> bool {
        self.request.conversation.is_multiple_of(4)
    }

    pub(super) fn is_streamed(&self) -> bool {
        self.request.client.delivery == Delivery::Streamed
    }

    /// Returns the time at which the client leaves.
    pub(super) fn deadline_s(&self) -> f64 {
        self.at_s + PATIENCE_S + PATIENCE_PER_TOKEN_S * self.request.output as f64
    }
}

/// A rank changes its state.
#[derive(Debug, Clone, Copy)]
pub(super) struct Change {
    pub(super) at_s: f64,
    pub(super) rank: usize,
    pub(super) transition: Transition,
}

/// The two cases of a seed. A gain under the second fault could hide a loss under the first, so
/// that also runs alone.
pub(crate) struct Cases {
    pub(crate) alone: Case,
    pub(crate) combined: Case,
}

/// A scenario with faults.
#[derive(Clone)]
pub(crate) struct Case {
    pub(crate) seed: u64,
    pub(crate) faults: Vec<Fault>,
    pub(crate) description: String,
    /// One entry for each data-parallel rank. An engine has consecutive ranks, and one address.
    pub(super) fleet: Vec<ModelSpec>,
    ranks_per_engine: usize,
    /// Whether the operator has set `--admission`.
    pub(super) has_admission: bool,
    /// Whether the operator has given [some conversations](Order::is_interactive) a higher
    /// priority.
    pub(super) has_priorities: bool,
    /// In the order of their times.
    pub(super) orders: Vec<Order>,
    pub(super) changes: Vec<Change>,
    /// The time from which every engine answers a scrape with an error.
    pub(super) metrics_fail_s: f64,
    /// The requests that have arrived by this time are the *backlog*: when an engine first resumes
    /// from a pause, or else at the end of the load.
    pub(super) backlog_at_s: f64,
    /// The balancer's memory limit.
    pub(super) memory_bytes: usize,
    /// Whether the engines reject probes, because they need an API key that the gateway lacks.
    pub(super) needs_key: bool,
    /// Whether the engines' metrics count their steps.
    pub(super) counts_steps: bool,
    /// Whether the operator has set `--stall-timeout 30s`, which is shorter than many pauses.
    pub(super) has_short_stall_timeout: bool,
}

impl Case {
    pub(crate) fn draw(mut draft: Draft) -> Cases {
        let fault = Fault::from_seed(draft.seed);
        let dice = &mut Dice::new(draft.seed.rotate_left(32) + 1);
        simplify_clients(&mut draft, dice);
        draft.fleet.late_engines = 0;
        draft.load_share = match fault {
            Fault::Overload => 1.0,
            _ => dice.uniform(0.3..0.8),
        };
        let level = draft.load_share * draft.measure_capacity(&mut [Peer::LeastRequests]);
        let scenario = draft.scenario(level);
        let healthy = scenario.run(Routing::Peer(Peer::LeastRequests)).served;
        let order_of = |served: &Served| Order {
            at_s: served.came_s,
            request: scenario.requests[served.request].clone(),
            effect: Effect::Harmless,
        };
        let second_fault = fault.draw_second(dice);
        // A fleet keeps at least two engines, so that a retry has another one.
        let has_ranks = scenario.fleet.len() >= 4
            && ([fault, second_fault].contains(&Fault::HungRank) || dice.chance(0.3));
        let mut case = Self {
            seed: draft.seed,
            faults: Vec::new(),
            description: draft.describe(),
            fleet: scenario.fleet.iter().map(|member| member.spec).collect(),
            ranks_per_engine: if has_ranks { 2 } else { 1 },
            has_admission: dice.chance(0.3),
            has_priorities: dice.chance(0.3),
            orders: healthy.iter().map(order_of).collect(),
            changes: Vec::new(),
            metrics_fail_s: f64::INFINITY,
            backlog_at_s: f64::INFINITY,
            memory_bytes: MEMORY_BYTES,
            needs_key: dice.chance(0.3),
            counts_steps: dice.chance(0.8),
            has_short_stall_timeout: dice.chance(0.5),
        };
        let mut duration_s = scenario.traffic.measured.end;
        if fault != Fault::Overload && duration_s < MIN_DURATION_S {
            for order in &mut case.orders {
                order.at_s *= MIN_DURATION_S / duration_s;
            }
            duration_s = MIN_DURATION_S;
        }
        let busy_s = healthy
            .iter()
            .map(|served| served.finished_s - served.came_s);
        let open_requests = busy_s.sum::<f64>() / duration_s;
        if fault == Fault::Overload {
            case.memory_bytes = peak_bytes(&healthy, &case.orders);
            case.add_overload(block_count(scenario.requests) as u64, dice);
        }
        for (applies, feature) in [
            (case.needs_key, "; probes are rejected"),
            (!case.counts_steps, "; no step counters"),
            (has_ranks, "; two ranks at each address"),
            (case.has_admission, "; admission"),
            (case.has_priorities, "; priorities"),
        ] {
            if applies {
                case.description += feature;
            }
        }
        case.add_invalid_requests(dice);
        let with_fault = |mut case: Self, fault, dice: &mut Dice| {
            let begins_s = duration_s * dice.uniform(0.2..0.5);
            case.add_fault(fault, begins_s, open_requests, dice);
            case
        };
        let alone = with_fault(case, fault, dice);
        let combined = with_fault(alone.clone(), second_fault, dice);
        Cases {
            alone: alone.finish(duration_s),
            combined: combined.finish(duration_s),
        }
    }

    /// Orders the events by their times.
    fn finish(mut self, duration_s: f64) -> Self {
        self.orders
            .sort_by(|one, other| one.at_s.total_cmp(&other.at_s));
        self.changes
            .sort_by(|one, other| one.at_s.total_cmp(&other.at_s));
        if self.backlog_at_s.is_infinite() {
            self.backlog_at_s = duration_s;
        }
        self
    }

    pub(super) fn engine_count(&self) -> usize {
        self.fleet.len().div_ceil(self.ranks_per_engine)
    }

    pub(super) fn engine(&self, rank: usize) -> usize {
        rank / self.ranks_per_engine
    }

    pub(super) fn ranks(&self, engine: usize) -> Range<usize> {
        let first = engine * self.ranks_per_engine;
        first..self.fleet.len().min(first + self.ranks_per_engine)
    }

    /// Returns the number of requests of well-behaved clients.
    pub(crate) fn good_requests(&self) -> usize {
        let is_good = |order: &&Order| order.effect == Effect::Harmless;
        self.orders.iter().filter(is_good).count()
    }

    /// `open_requests` is the mean number of open requests without any fault.
    fn add_fault(&mut self, fault: Fault, begins_s: f64, open_requests: f64, dice: &mut Dice) {
        self.faults.push(fault);
        match fault {
            Fault::Death => self.add_outages(State::Dead, begins_s, dice),
            Fault::Hang => self.add_outages(State::Hanging, begins_s, dice),
            Fault::HungRank => {
                self.description += "; 1 rank hangs";
                self.changes.push(Change {
                    at_s: begins_s,
                    rank: dice.below(self.fleet.len()),
                    transition: Transition::To(State::Hanging),
                });
            }
            Fault::Errors => {
                let state = dice.choose(&[State::Failing, State::FailingRequests]);
                self.add_outages(state, begins_s, dice);
            }
            Fault::OddEngine => {
                let state = dice.choose(&[State::WithOtherKey, State::WithoutToolParser]);
                self.description += &format!("; 1 {state:?}");
                let engine = dice.below(self.engine_count());
                self.change(begins_s, engine, state);
            }
            Fault::Pause => self.add_pause(begins_s, dice),
            Fault::UnevenResume => self.add_uneven_resume(begins_s, dice),
            Fault::FailingMetrics => {
                self.description += "; metrics fail";
                self.metrics_fail_s = begins_s;
            }
            Fault::Refusals => self.add_limits(open_requests, dice),
            Fault::Crash => self.add_crash(begins_s),
            Fault::BadClient => self.add_bad_client(begins_s, dice),
            Fault::LongAnswers => self.add_long_answers(dice),
            Fault::Overload | Fault::None => {}
        }
    }

    fn change(&mut self, at_s: f64, engine: usize, state: State) {
        self.add_transition(at_s, engine, Transition::To(state));
    }

    fn add_transition(&mut self, at_s: f64, engine: usize, transition: Transition) {
        for rank in self.ranks(engine) {
            self.changes.push(Change {
                at_s,
                rank,
                transition,
            });
        }
    }

    /// Returns one engine, two, or half of them, but never all.
    fn some_engines(&self, dice: &mut Dice) -> Vec<usize> {
        let mut engines: Vec<_> = (0..self.engine_count()).collect();
        dice.shuffle(&mut engines);
        let count = dice.choose(&[1, 1, 2, engines.len() / 2]);
        engines.truncate(count.min(engines.len() - 1));
        engines
    }

    /// Puts some engines into a state. Half of them are restarted later.
    fn add_outages(&mut self, state: State, begins_s: f64, dice: &mut Dice) {
        let engines = self.some_engines(dice);
        self.description += &format!("; {} {state:?}", engines.len());
        for engine in engines {
            let at_s = begins_s + dice.uniform(0.0..5.0);
            self.change(at_s, engine, state);
            if dice.chance(0.5) {
                let restart_s = at_s + dice.uniform(10.0..60.0);
                self.change(restart_s, engine, State::Dead);
                self.change(restart_s + 10.0, engine, State::Running);
            }
        }
    }

    /// Pauses all engines, as for new weights. They do not stop and resume at quite the same time.
    fn add_pause(&mut self, begins_s: f64, dice: &mut Dice) {
        let spread_s = dice.choose(&[0.0, 2.0, 20.0]);
        let pause_s = spread_s + dice.scale(5.0..120.0);
        self.description += &format!("; paused for {pause_s:.0} s, within {spread_s} s");
        for engine in 0..self.engine_count() {
            let stops_s = begins_s + dice.uniform(0.0..spread_s);
            let resumes_s = begins_s + pause_s + dice.uniform(0.0..spread_s);
            self.add_transition(stops_s, engine, Transition::Pause);
            self.resume(resumes_s, engine);
        }
    }

    /// Pauses all engines at once. One resumes several seconds before the others.
    fn add_uneven_resume(&mut self, begins_s: f64, dice: &mut Dice) {
        let pause_s = dice.uniform(20.0..120.0);
        let lead_s = dice.uniform(8.0..20.0);
        self.description +=
            &format!("; paused for {pause_s:.0} s, one resumes {lead_s:.0} s early");
        let early = dice.below(self.engine_count());
        for engine in 0..self.engine_count() {
            self.add_transition(begins_s, engine, Transition::Pause);
            let delay_s = if engine == early {
                0.0
            } else {
                lead_s + dice.uniform(0.0..5.0)
            };
            self.resume(begins_s + pause_s + delay_s, engine);
        }
    }

    fn resume(&mut self, at_s: f64, engine: usize) {
        self.add_transition(at_s, engine, Transition::Resume);
        self.backlog_at_s = self.backlog_at_s.min(at_s);
    }

    /// Gives some engines a limit below their share of the mean open requests, or all a limit above
    /// it.
    fn add_limits(&mut self, open_requests: f64, dice: &mut Dice) {
        let mut engines: Vec<_> = (0..self.engine_count()).collect();
        let mut factor = dice.uniform(1.0..2.0);
        if dice.chance(0.5) {
            engines = self.some_engines(dice);
            factor = dice.choose(&[0.0, 0.3, 0.7]);
        }
        let limit = (factor * open_requests / self.fleet.len() as f64).ceil() as u64;
        self.description += &format!("; {} full with {limit} requests", engines.len());
        for engine in engines {
            self.change(0.0, engine, State::Limited(limit));
        }
    }

    fn add_crash(&mut self, at_s: f64) {
        self.description += "; a request crashes engines";
        self.orders.push(Order {
            at_s,
            request: self.orders[0].request.clone(),
            effect: Effect::Crash,
        });
    }

    /// Adds failing requests, up to as many as the others. Their client has its own key, or none.
    fn add_bad_client(&mut self, begins_s: f64, dice: &mut Dice) {
        let share = dice.scale(0.05..1.0);
        let flow = dice.choose(&[0, u64::MAX]);
        let effect = dice.choose(&[Effect::Error, Effect::Rejection]);
        self.description += &format!("; a client gets only {effect:?}");
        for number in 0..self.orders.len() {
            if self.orders[number].at_s < begins_s || !dice.chance(share) {
                continue;
            }
            let mut order = self.orders[number].clone();
            order.at_s += dice.uniform(0.0..1.0);
            order.request.client.flow = flow;
            order.effect = effect;
            self.orders.push(order);
        }
    }

    /// Makes well-behaved clients send some requests that every engine rejects, such as prompts
    /// that are too long.
    fn add_invalid_requests(&mut self, dice: &mut Dice) {
        let share = dice.scale(0.01..0.1);
        for number in 0..self.orders.len() {
            if dice.chance(share) {
                let mut order = self.orders[number].clone();
                order.at_s += dice.uniform(0.0..1.0);
                order.effect = Effect::Rejection;
                self.orders.push(order);
            }
        }
    }

    /// Makes three answers very long. They are not streamed.
    fn add_long_answers(&mut self, dice: &mut Dice) {
        self.description += "; very long answers";
        let cache_tokens = self.fleet.iter().map(ModelSpec::cache_tokens).min();
        let tokens = LONG_ANSWER_TOKENS.min(cache_tokens.unwrap_or(0) / 3);
        for _ in 0..3 {
            let number = dice.below(self.orders.len());
            let request = &mut self.orders[number].request;
            request.output = tokens;
            request.client.delivery = Delivery::Whole;
        }
    }

    /// Adds copies of the load with other prompts. `blocks` is the number of distinct blocks in the
    /// load.
    fn add_overload(&mut self, blocks: u64, dice: &mut Dice) {
        let originals = self.orders.clone();
        for copy in 1..OVERLOAD as u64 {
            for mut order in originals.iter().cloned() {
                order.at_s += dice.uniform(0.0..1.0);
                order.request.conversation ^= copy.rotate_right(2);
                for block in &mut order.request.blocks {
                    *block += copy * blocks;
                }
                self.orders.push(order);
            }
        }
    }
}

/// Sends every request through the balancer, with one choice. In half of the scenarios, the clients
/// have several keys.
fn simplify_clients(draft: &mut Draft, dice: &mut Dice) {
    let flows = dice.choose(&[1, 20]);
    draft.clients.direct_share = 0.0;
    draft.clients.choices_share = 0.0;
    for request in &mut draft.load.requests {
        request.client.path = Path::Router;
        request.client.choices = 1;
        if request.client.flow == 0 {
            request.client.flow = request.conversation % flows;
        }
    }
}

/// Returns the most memory that the open requests of a run have needed. Both slices have the same
/// order.
fn peak_bytes(run: &[Served], orders: &[Order]) -> usize {
    let bytes_at = |time: f64| {
        let requests = run.iter().zip(orders);
        let open =
            requests.filter(|(served, _)| (served.came_s..served.finished_s).contains(&time));
        open.map(|(_, order)| order.bytes()).sum()
    };
    run.iter()
        .map(|served| bytes_at(served.came_s))
        .max()
        .unwrap_or(0)
}
