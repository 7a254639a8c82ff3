//! What the simulation needs from a router.

use std::time::Duration;

use crate::index::LaggingIndex;
use crate::scenario::FleetChange;
use kvindex_emulator::model::EngineModel;
use kvindex_scheduler::Plan;

/// The state of the fleet at one moment.
pub(crate) struct World {
    pub(crate) now: f64,
    pub(crate) index: LaggingIndex,
    /// Routers may read only their metrics.
    pub(crate) engines: Vec<EngineModel>,
    /// The number of engines that have joined the fleet. They are the first ones.
    pub(crate) joined: usize,
}

impl World {
    /// Returns `now` for a scheduler.
    pub(crate) fn time(&self) -> Duration {
        Duration::from_secs_f64(self.now)
    }
}

/// What a replica sees of a response.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Response {
    pub(crate) replica: usize,
    pub(crate) engine: usize,
    pub(crate) request: usize,
    pub(crate) progress: Progress,
    /// The prompt tokens that the plan's first engine has not computed, if this part of the
    /// response tells.
    pub(crate) cached_tokens: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    /// The prefill engine of a pair has responded.
    Prefilled,
    FirstToken,
    End,
}

/// A request with its engines.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Routed {
    pub(crate) request: usize,
    pub(crate) plan: Plan<usize>,
}

/// A request of the node, which names a source only to open the connection. They are numbered
/// from 0.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Opening {
    pub(crate) number: usize,
    pub(crate) engine: usize,
    pub(crate) source: usize,
}

/// All replicas of a router. Requests and engines are numbers.
pub(crate) trait Router {
    fn arrive(&mut self, world: &World, replica: usize, request: usize);

    /// Shows a replica the first token or the end of one of its requests.
    fn respond(&mut self, now: f64, response: Response);

    /// Called before each change of the world, and at [`next_time`](Self::next_time).
    fn advance(&mut self, world: &World);

    fn next_time(&self) -> f64 {
        f64::INFINITY
    }

    /// Returns the requests that were routed since the last call.
    fn take_routed(&mut self) -> Vec<Routed>;

    /// Called after [`advance`](Self::advance) when an engine changes. A router may act only on
    /// what it would be told.
    fn change_fleet(&mut self, _world: &World, _change: FleetChange) {}

    /// Returns the requests that should open connections, since the last call.
    fn take_openings(&mut self) -> Vec<Opening> {
        Vec::new()
    }

    /// Shows the response to one of those.
    fn end_opening(&mut self, _now: f64, _number: usize) {}
}

/// Fires at the multiples of an interval.
pub(crate) struct Timer {
    interval: f64,
    pub(crate) next: f64,
}

impl Timer {
    pub(crate) fn new(interval: f64) -> Self {
        Self {
            interval,
            next: 0.0,
        }
    }

    /// Returns true if it has fired since the last call.
    pub(crate) fn has_fired(&mut self, now: f64) -> bool {
        let has_fired = now >= self.next;
        if has_fired {
            self.next += (((now - self.next) / self.interval).floor() + 1.0) * self.interval;
        }
        has_fired
    }
}
