//! Draws a fleet and a load from a seed.
//!
//! The seed gives the load as a share of the fleet's capacity, which is found by running peers. So
//! a `Draft` becomes a scenario only with a *level*: requests per second, or in a closed loop the
//! number of concurrent sessions.

pub(crate) mod clients;
pub(crate) mod dice;
pub(crate) mod fleet;
pub(crate) mod load;
pub(crate) mod transfers;
pub mod variation;

use std::ops::{Range, RangeInclusive};

use kvindex_emulator::model::{Stages, StepCost};

use crate::figures::{Figures, quantile, sorted};
use crate::scenario::{Member, Patience, Scenario};
use crate::setup::{Peer, Routing};
use crate::trace::Trace;
use crate::traffic::{MAX_PAUSE_S, Start, Traffic};
use clients::ClientMix;
use dice::Dice;
use fleet::{Fleet, MAX_STEPS_PER_TOKEN, MIN_SLOTS};
use load::{Kind, Load, Pacing, Session, SystemPrompts};
use variation::Variation;

/// The seeds on which the policy may be tuned.
pub const TUNING_SEEDS: RangeInclusive<u64> = 0..=999;
/// The seeds whose results are published. Nothing may be tuned on them.
pub const REPORT_SEEDS: RangeInclusive<u64> = 1000..=1199;

/// Of every nine seeds, six have a generated load and this many a trace.
const TRACE_SEEDS: usize = 3;
/// The loads, as shares of a fleet's capacity.
const LOAD_SHARES: Range<f64> = 0.2..1.1;
/// The most requests of a run, which then takes about a tenth of a second.
const MAX_REQUESTS: usize = 10_000;
/// A run has at least this share of the most requests, and this many for each engine.
const MIN_REQUESTS_SHARE: f64 = 0.35;
const MIN_REQUESTS_PER_ENGINE: usize = 250;
/// A run lasts as long as this many conversations, so that its fleet reaches a steady state.
const MIN_CONVERSATIONS: f64 = 5.0;
/// In a closed loop, the mean number of requests that each concurrent session sends at least.
const MIN_CLOSED_TURNS: f64 = 50.0;
/// A closed loop has this many times the requests that it will probably send, because its last
/// sessions stay unfinished.
const CLOSED_RESERVE: usize = 4;
/// Shares of a run's duration: a closed loop starts its sessions, measuring begins, and late
/// engines join.
const RAMP: f64 = 0.15;
const WARM_UP: f64 = 0.25;
pub(crate) const JOIN: f64 = 0.4;
/// A load with bursts has this many. They take a share of the time, and have a larger share of the
/// arrivals.
const BURSTS: f64 = 12.0;
const BURST_TIME: f64 = 0.2;
const BURST_ARRIVALS: f64 = 0.4;
/// Steps of the search for the capacity. They find it to within 5 %.
const BISECTIONS: usize = 6;

/// Draws scenarios.
#[derive(Clone, Copy)]
pub struct Generator<'a> {
    traces: &'a [Trace],
    engines: Option<usize>,
    max_requests: usize,
    variation: Option<Variation>,
    system_prompts: SystemPrompts,
}

/// A scenario without its level.
pub(crate) struct Draft {
    pub(crate) seed: u64,
    /// The kind of a generated load, or the name of a trace.
    pub(crate) kind: String,
    pub(crate) fleet: Fleet,
    pub(crate) load: Load,
    pub(crate) clients: ClientMix,
    pub(crate) has_bursts: bool,
    /// The load as a share of the capacity.
    pub(crate) load_share: f64,
    size: Size,
}

/// The size of a run, by a rough calculation.
struct Size {
    /// The level at the fleet's capacity.
    capacity: f64,
    requests: usize,
    /// In a closed loop: the mean seconds from one turn to the next.
    cycle_s: f64,
}

impl<'a> Generator<'a> {
    /// Creates a generator of fleets with 2 to 32 engines. Without traces, a third of the seeds has
    /// no scenario.
    #[must_use]
    pub fn new(traces: &'a [Trace]) -> Self {
        Self {
            traces,
            engines: None,
            max_requests: MAX_REQUESTS,
            variation: None,
            system_prompts: SystemPrompts::Drawn,
        }
    }

    /// Gives every fleet this many engines.
    #[must_use]
    pub fn with_engines(self, engines: usize) -> Self {
        Self {
            engines: Some(engines),
            max_requests: self.max_requests.max(MIN_REQUESTS_PER_ENGINE * engines),
            ..self
        }
    }

    /// Limits the requests of a run. Fleets become smaller with them.
    #[must_use]
    pub fn with_max_requests(self, max_requests: usize) -> Self {
        Self {
            max_requests,
            ..self
        }
    }

    pub(crate) fn with_variation(self, variation: Variation) -> Self {
        Self {
            variation: Some(variation),
            ..self
        }
    }

    pub(crate) fn with_system_prompts(self, system_prompts: SystemPrompts) -> Self {
        Self {
            system_prompts,
            ..self
        }
    }

    /// Returns `None` if the seed needs a trace and there is none.
    pub(crate) fn draw(&self, seed: u64) -> Option<Draft> {
        let dice = &mut Dice::new(seed);
        let slot = seed as usize % (Kind::ALL.len() + TRACE_SEEDS);
        let generated = Kind::ALL.get(slot).copied();
        let count = |pacing| match pacing {
            Pacing::Open => self.max_requests,
            Pacing::Closed => CLOSED_RESERVE * self.max_requests,
        };
        let (kind, mut load) = if let Some(kind) = generated {
            (
                kind.name(),
                Load::generate(
                    kind,
                    self.system_prompts,
                    count(kind.pacing()),
                    &mut dice.fork(),
                ),
            )
        } else {
            let trace = &self.traces[slot.checked_rem(self.traces.len())?];
            let pacing = Pacing::from_trace(&trace.requests);
            (
                trace.name.as_str(),
                Load::from_trace(&trace.requests, count(pacing), &mut dice.fork()),
            )
        };
        if let Some(variation) = self.variation {
            variation.change_load(&mut load, &mut Dice::new(!seed));
        }
        let needs_answers = matches!(generated, Some(Kind::LongAnswers | Kind::Groups));
        let stages = if dice.chance(0.15) && !needs_answers {
            Stages::Prefill
        } else {
            Stages::PrefillAndDecode
        };
        let mut fleet = Fleet::draw(&load, stages, &mut dice.fork());
        let clients = ClientMix::draw(&mut dice.fork());
        // The size depends on the choices, and the engines of direct requests depend on the size.
        clients.apply(&mut load.requests, 1);
        let size = self.fit(&mut fleet, &load);
        if dice.chance(0.2) {
            fleet.late_engines = fleet.engines.div_ceil(4);
        }
        if load.pacing == Pacing::Open {
            load.truncate(size.requests);
        }
        clients.apply(&mut load.requests, fleet.early_engines());
        if let Some(variation) = self.variation {
            variation.change_requests(&mut load.requests);
        }
        let has_bursts = dice.chance(0.3) && load.pacing == Pacing::Open;
        let load_share = dice.uniform(LOAD_SHARES);
        if dice.chance(0.5) {
            fleet.base.step_cost = StepCost::Roofline;
        }
        Some(Draft {
            seed,
            kind: kind.to_owned(),
            has_bursts,
            load_share,
            fleet,
            load,
            clients,
            size,
        })
    }

    /// Makes a fleet smaller until the most requests of a run suffice for a steady state.
    fn fit(&self, fleet: &mut Fleet, load: &Load) -> Size {
        fleet.engines = self.engines.unwrap_or(fleet.engines);
        let matches = load.ideal_matches();
        let pause_s = load.mean(|request| request.at_s.min(MAX_PAUSE_S));
        let context = load.mean(|request| request.tokens as f64);
        let most = match load.pacing {
            Pacing::Open => self.max_requests.min(load.requests.len()),
            Pacing::Closed => self.max_requests.min(load.requests.len() / CLOSED_RESERVE),
        };
        loop {
            let throughput = fleet.throughput(load, &matches);
            let cycle_s = pause_s + throughput.answer_s;
            let capacity_of_one = match load.pacing {
                Pacing::Open => throughput.requests_per_s,
                Pacing::Closed => (throughput.requests_per_s * cycle_s)
                    .min(fleet.base.cache_tokens() as f64 / context),
            };
            let capacity = capacity_of_one * fleet.engines as f64;
            let steady = match load.pacing {
                Pacing::Open => {
                    capacity
                        * MIN_CONVERSATIONS
                        * (load.turns * throughput.answer_s + load.pauses_s)
                }
                Pacing::Closed => capacity * MIN_CLOSED_TURNS,
            };
            let needed = (steady as usize).max(MIN_REQUESTS_PER_ENGINE * fleet.engines);
            let may_lose_engines = self.engines.is_none() && fleet.engines > 2;
            let may_lose_slots = fleet.base.slots > MIN_SLOTS;
            if needed <= most || !(may_lose_engines || may_lose_slots) {
                let least = (MIN_REQUESTS_SHARE * self.max_requests as f64) as usize;
                let requests = needed.max(least).min(most);
                return Size {
                    capacity,
                    requests,
                    cycle_s,
                };
            }
            if may_lose_engines && (fleet.engines > 4 || !may_lose_slots) {
                fleet.engines = fleet.engines * 4 / 5;
            } else {
                fleet.base.slots /= 2;
            }
        }
    }
}

impl Draft {
    pub(crate) fn scenario(&self, level: f64) -> Scenario<'_> {
        let traffic = match self.load.pacing {
            Pacing::Open => self.open_traffic(level),
            Pacing::Closed => self.closed_traffic(level),
        };
        let member = |engine| Member {
            joins_at_s: if engine < self.fleet.early_engines() {
                0.0
            } else {
                JOIN * traffic.measured.end
            },
            ..Member::from_start(self.fleet.spec(engine))
        };
        let fleet = (0..self.fleet.engines).map(member).collect();
        Scenario {
            seed: self.seed,
            ..Scenario::new(&self.load.requests, fleet, traffic)
        }
    }

    /// Returns the share of the engines that are there from the start. Until the others join, so is
    /// the load.
    fn early_share(&self) -> f64 {
        self.fleet.early_engines() as f64 / self.fleet.engines as f64
    }

    fn open_traffic(&self, requests_per_s: f64) -> Traffic {
        // The arrivals before the late engines join, and all of them, in durations of the run at
        // the full rate.
        let early = JOIN * self.early_share();
        let all = early + 1.0 - JOIN;
        let duration_s = self.load.requests.len() as f64 / requests_per_s / all;
        let last_start = self
            .load
            .sessions
            .last()
            .map_or(0.0, |session| session.start);
        let start = |session: &Session| {
            let mut progress = session.start / last_start.max(f64::MIN_POSITIVE);
            if self.has_bursts {
                progress = move_into_bursts(progress);
            }
            let arrived = progress * all;
            let time = if arrived < early {
                arrived / self.early_share()
            } else {
                JOIN + arrived - early
            };
            Start {
                at_s: time * duration_s,
                request: session.first_request,
            }
        };
        Traffic {
            starts: self.load.sessions.iter().map(start).collect(),
            spare_sessions: None,
            measured: WARM_UP * duration_s..duration_s,
        }
    }

    fn closed_traffic(&self, sessions: f64) -> Traffic {
        let count = (sessions.round() as usize)
            .min(self.load.sessions.len() / 2)
            .max(1);
        let duration_s = self.size.requests as f64 * self.size.cycle_s / count as f64;
        let dice = &mut Dice::new(self.seed);
        let (first, spare) = self.load.sessions.split_at(count);
        let start = |(position, session): (usize, &Session)| {
            let is_early = (position as f64) < self.early_share() * count as f64;
            let time = dice.uniform(0.0..RAMP) + if is_early { 0.0 } else { JOIN };
            Start {
                at_s: time * duration_s,
                request: session.first_request,
            }
        };
        Traffic {
            starts: first.iter().enumerate().map(start).collect(),
            spare_sessions: Some(
                spare
                    .iter()
                    .rev()
                    .map(|session| session.first_request)
                    .collect(),
            ),
            measured: WARM_UP * duration_s..duration_s,
        }
    }

    /// Returns the capacity by a calculation that may be wrong by a factor of a few.
    pub(crate) fn rough_capacity(&self) -> f64 {
        self.size.capacity
    }

    /// Returns the capacity with the best peer.
    pub(crate) fn find_capacity(&self) -> f64 {
        self.measure_capacity(&mut [Peer::Lmetric, Peer::LlmdSticky, Peer::Smg, Peer::Llmd])
    }

    /// Returns the highest level at which a peer is still fast. That means a p90 of the time to
    /// first token within 2 s plus three times that of an idle engine with a perfect cache, and
    /// [`MAX_STEPS_PER_TOKEN`].
    pub(crate) fn measure_capacity(&self, peers: &mut [Peer]) -> f64 {
        let slowest = self.fleet.spec(1);
        let matched = self.load.requests.iter().zip(self.load.ideal_matches());
        let idle = sorted(matched.map(|(request, cached)| {
            slowest.prefill_s(request.tokens) - slowest.prefill_s(cached)
        }));
        let max_p90 = 2.0 + 3.0 * slowest.slowness * quantile(&idle, 0.9);
        let context = self.load.mean(|request| request.tokens as f64);
        let idle_step_s = slowest.slowness * (slowest.step_s + slowest.context_s * context);
        let is_fast = |figures: Figures| {
            figures.p90 <= max_p90 && figures.per_token <= MAX_STEPS_PER_TOKEN * idle_step_s
        };
        let mut low = self.rough_capacity() / 8.0;
        let mut high = self.rough_capacity() * 2.5;
        for _ in 0..BISECTIONS {
            let level = f64::sqrt(low * high);
            let scenario = Scenario {
                // Twice the tenth that decides the p90, because the warm-up counts here.
                patience: Patience::Wait {
                    requests: self.size.requests / 5,
                    seconds: max_p90,
                },
                ..self.scenario(level)
            };
            let passes = |peer: &Peer| is_fast(scenario.figures(Routing::Peer(*peer)));
            if let Some(fast_peer) = peers.iter().position(passes) {
                // It will probably pass again, which saves the runs of the others.
                peers.swap(0, fast_peer);
                low = level;
            } else {
                high = level;
            }
        }
        low
    }

    /// Returns one line about the scenario.
    pub(crate) fn describe(&self) -> String {
        let mut parts = vec![
            format!("{} at {:.2} of the capacity", self.kind, self.load_share),
            self.load.description.clone(),
            format!(
                "{:.0} tokens in, {:.0} out",
                self.load.mean(|request| request.tokens as f64),
                self.load.mean(|request| request.output as f64)
            ),
        ];
        if self.has_bursts {
            parts.push("bursts".to_owned());
        }
        parts.extend(self.clients.describe());
        format!("{}; {}", parts.join(", "), self.fleet.describe())
    }

    /// Returns the scenario's name in files of figures. It changes with the description.
    pub(crate) fn key(&self) -> String {
        let mut checksum = flate2::Crc::new();
        checksum.update(self.describe().as_bytes());
        format!("seed {} {:08x}", self.seed, checksum.sum())
    }
}

/// Maps a time between 0 and 1 so that even arrivals form bursts.
fn move_into_bursts(time: f64) -> f64 {
    let period = (time * BURSTS).floor();
    let phase = (time * BURSTS).fract();
    let moved = if phase < BURST_ARRIVALS {
        phase / BURST_ARRIVALS * BURST_TIME
    } else {
        BURST_TIME + (phase - BURST_ARRIVALS) / (1.0 - BURST_ARRIVALS) * (1.0 - BURST_TIME)
    };
    (period + moved) / BURSTS
}
