//! All that a run needs, except its policy.

use kvindex_demo::model::{ModelSpec, Stages};

use crate::figures::{Figures, Run};
use crate::index::EVENT_LAG_S;
use crate::replay;
use crate::setup::Routing;
use crate::trace::Request;
use crate::traffic::Traffic;

/// A fleet, its routers and its requests.
pub(crate) struct Scenario<'a> {
    pub(crate) requests: &'a [Request],
    /// In the order in which they join. All have the same stages and size of a block.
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
    pub(crate) speed_changes: Vec<SpeedChange>,
}

/// What the scheduler is told, and how late.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Conditions {
    /// Whether callers name the conversation of a request.
    pub(crate) has_keys: bool,
    pub(crate) telemetry: Telemetry,
    /// The size that an engine tells for its cache ÷ the tokens that fit into it.
    pub(crate) told_cache: Option<f64>,
    /// Age of a reading in seconds, when the scheduler gets it.
    pub(crate) reading_age_s: f64,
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
            telemetry: Telemetry::RequestsAndMemory,
            told_cache: Some(1.0),
            reading_age_s: 0.1,
            event_lag_s: EVENT_LAG_S,
            report_s: 0.001,
            hop_token_s: 1e-6,
        }
    }
}

/// What the engines' metrics show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Telemetry {
    None,
    Requests,
    RequestsAndMemory,
}

/// From this time on, an engine takes `slowness` times as long as its specification says.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SpeedChange {
    pub(crate) at_s: f64,
    pub(crate) engine: usize,
    pub(crate) slowness: f64,
}

/// An engine of the fleet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Member {
    pub(crate) spec: ModelSpec,
    pub(crate) joins_at_s: f64,
}

impl Member {
    pub(crate) fn from_start(spec: ModelSpec) -> Self {
        Self {
            spec,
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
            speed_changes: Vec::new(),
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

    pub(crate) fn replica_of(&self, request: &Request) -> usize {
        match self.balancing {
            Balancing::Random => fastrand::Rng::with_seed(self.seed << 32 | request.number as u64)
                .usize(..self.replicas),
            Balancing::ByFlow => request.client.flow as usize % self.replicas,
        }
    }

    /// Returns the number that a choice has in its engine. That of the first choice is the request's own.
    pub(crate) fn job_number(&self, request: &Request, choice: u32) -> usize {
        request.number + choice as usize * self.requests.len()
    }

    pub(crate) fn request_of(&self, job_number: usize) -> &'a Request {
        &self.requests[job_number % self.requests.len()]
    }
}
