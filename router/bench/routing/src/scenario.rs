//! All that a run needs, except its policy.

use kvindex_emulator::model::{ModelSpec, Stages};
use kvindex_scheduler::EngineRole;

use crate::figures::{Figures, Run};
use crate::index::EVENT_LAG_S;
use crate::replay;
use crate::setup::Routing;
use crate::trace::Request;
use crate::traffic::Traffic;

/// One InfiniBand NDR port for each engine.
const DEFAULT_LINK_GBITS: u32 = 400;

/// A fleet, its routers and its requests.
pub(crate) struct Scenario<'a> {
    pub(crate) requests: &'a [Request],
    /// In the order in which they join. All have the same size of a block. Only prefill engines of
    /// pairs have other stages than the first.
    pub(crate) fleet: Vec<Member>,
    pub(crate) traffic: Traffic,
    /// Number of routers.
    pub(crate) replicas: usize,
    pub(crate) balancing: Balancing,
    pub(crate) patience: Patience,
    /// Seed of ties, and of the choice of a replica.
    pub(crate) seed: u64,
    pub(crate) conditions: Conditions,
    /// In the order of their times.
    pub(crate) changes: Vec<FleetChange>,
    /// The speed of each engine's link to the others, in each direction.
    pub(crate) link_gbits: u32,
}

/// The information that the scheduler receives, and its delay.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Conditions {
    /// Whether callers name the conversation of a request.
    pub(crate) has_keys: bool,
    pub(crate) publishers: Publishers,
    /// The number of engines that are ranks behind one address, and report only the sum of their
    /// loads.
    pub(crate) ranks_per_address: usize,
    pub(crate) telemetry: Telemetry,
    pub(crate) usage: Usage,
    /// The cache size that an engine reports ÷ the tokens that fit into it.
    pub(crate) reported_cache: Option<f64>,
    /// Whether an engine with a host tier reports its size.
    pub(crate) reports_host_size: bool,
    /// Age of a scrape in seconds, when the scheduler gets it.
    pub(crate) scrape_age_s: f64,
    /// Seconds from an event to the index.
    pub(crate) event_lag_s: f64,
    /// Seconds that a report takes.
    pub(crate) report_s: f64,
    /// Seconds for each token of a prompt, from a router to an engine's queue.
    pub(crate) hop_token_s: f64,
}

impl Default for Conditions {
    fn default() -> Self {
        Self {
            has_keys: true,
            publishers: Publishers::All,
            ranks_per_address: 1,
            telemetry: Telemetry::RequestsAndMemory,
            usage: Usage::WithCachedTokens,
            reported_cache: Some(1.0),
            reports_host_size: true,
            scrape_age_s: 0.1,
            event_lag_s: EVENT_LAG_S,
            report_s: 0.001,
            hop_token_s: 1e-6,
        }
    }
}

/// The engines that publish KV events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Publishers {
    All,
    FirstHalf,
    None,
}

/// What the engines' metrics show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Telemetry {
    None,
    Requests,
    RequestsAndMemory,
}

/// The usage that the end of a response reports for its prompt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Usage {
    Missing,
    WithCachedTokens,
}

/// Something that happens to an engine.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FleetChange {
    pub(crate) at_s: f64,
    pub(crate) engine: usize,
    pub(crate) change: EngineChange,
}

/// Only kvindex's scheduler learns of drains and leaving engines.
#[derive(Debug, Clone, Copy)]
pub(crate) enum EngineChange {
    /// From now on, it takes this many times as long as its specification says.
    Slowness(f64),
    /// It gets no more requests, but stays a source.
    Drain,
    /// It is no longer a candidate or a source. It still finishes the requests that it has.
    Leave,
    /// It answers no peer for this long. It serves its own requests, so only pulls show the fault.
    Freeze { seconds: f64 },
}

/// An engine of the fleet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Member {
    pub(crate) spec: ModelSpec,
    pub(crate) role: EngineRole,
    pub(crate) joins_at_s: f64,
}

impl Member {
    pub(crate) fn from_start(spec: ModelSpec) -> Self {
        Self {
            spec,
            role: EngineRole::Aggregate,
            joins_at_s: 0.0,
        }
    }
}

/// Which replica gets a request.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Balancing {
    Random,
    ByFlow,
}

/// When a run is given up as overloaded.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Patience {
    Endless,
    /// Never, but the run ends with its measured time. Of its figures, only `completed` is valid.
    MeasuredTime,
    /// When more requests than this are open.
    OpenRequests(usize),
    /// When more than `requests` have waited longer than `seconds` for their first token.
    Wait {
        requests: usize,
        seconds: f64,
    },
}

impl<'a> Scenario<'a> {
    /// Creates a scenario with one router that is never given up.
    pub(crate) fn new(requests: &'a [Request], fleet: Vec<Member>, traffic: Traffic) -> Self {
        Self {
            requests,
            fleet,
            traffic,
            replicas: 1,
            balancing: Balancing::Random,
            patience: Patience::Endless,
            seed: 1,
            conditions: Conditions::default(),
            changes: Vec::new(),
            link_gbits: DEFAULT_LINK_GBITS,
        }
    }

    /// # Panics
    /// Panics if the run is given up.
    pub(crate) fn run(&self, routing: Routing) -> Run {
        replay::run(self, routing, &mut ()).expect("the scenario's patience is endless")
    }

    /// Returns the figures of a run, or [`Figures::OVERLOADED`].
    pub(crate) fn figures(&self, routing: Routing) -> Figures {
        replay::run(self, routing, &mut ()).map_or(Figures::OVERLOADED, |run| run.figures())
    }

    pub(crate) fn stages(&self) -> Stages {
        self.fleet[0].spec.stages
    }

    pub(crate) fn block_tokens(&self) -> u64 {
        self.fleet[0].spec.block_tokens
    }

    pub(crate) fn has_events(&self, engine: usize) -> bool {
        match self.conditions.publishers {
            Publishers::All => true,
            Publishers::FirstHalf => engine < self.fleet.len() / 2,
            Publishers::None => false,
        }
    }

    pub(crate) fn has_host_tiers(&self) -> bool {
        self.fleet[0].spec.host_tier.is_some()
    }

    /// Returns the seconds that a link takes for the KV of one token.
    pub(crate) fn link_token_s(&self) -> f64 {
        8.0 * self.fleet[0].spec.token_bytes() / (1e9 * f64::from(self.link_gbits))
    }

    pub(crate) fn replica_for(&self, request: &Request) -> usize {
        match self.balancing {
            Balancing::Random => fastrand::Rng::with_seed(self.seed << 32 | request.number as u64)
                .usize(..self.replicas),
            Balancing::ByFlow => request.client.flow as usize % self.replicas,
        }
    }

    /// Returns the number that a choice has in its engine. That of the first choice is the
    /// request's own.
    pub(crate) fn job_number(&self, request: &Request, choice: u32) -> usize {
        request.number + choice as usize * self.requests.len()
    }

    pub(crate) fn job_request(&self, job_number: usize) -> &'a Request {
        &self.requests[job_number % self.requests.len()]
    }
}
