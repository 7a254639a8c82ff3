//! All that a run needs, except its policy.

use kvindex_demo::model::{EngineSpec, Stages};

use crate::figures::{Figures, Run};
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
}

/// An engine of the fleet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Member {
    pub(crate) spec: EngineSpec,
    pub(crate) joins_at_s: f64,
}

impl Member {
    pub(crate) fn from_start(spec: EngineSpec) -> Self {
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
