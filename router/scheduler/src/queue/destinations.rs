//! Where the waiting requests would go now. Later requests count them as load of those engines.

use foldhash::HashMap;

use crate::engine_set::EngineId;
use crate::work::Work;

/// The load of one or more waiting requests.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PlannedLoad {
    pub(crate) requests: usize,
    pub(crate) sequences: u64,
    /// Prompt tokens to compute.
    pub(crate) tokens: u64,
    pub(crate) work: Work,
}

/// A waiting request's current best engine, and the load that the request would add to it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Destination {
    pub(crate) engine: EngineId,
    pub(crate) load: PlannedLoad,
}

#[derive(Debug, Default)]
pub(crate) struct Destinations {
    by_engine: HashMap<EngineId, PlannedLoad>,
    /// Prompt tokens to compute, at all engines.
    pub(super) tokens: u64,
}

impl Destinations {
    pub(crate) fn at(&self, engine: EngineId) -> PlannedLoad {
        self.by_engine.get(&engine).copied().unwrap_or_default()
    }

    pub(crate) fn add(&mut self, Destination { engine, load }: Destination) {
        let sum = self.by_engine.entry(engine).or_default();
        sum.requests += load.requests;
        sum.sequences += load.sequences;
        sum.tokens += load.tokens;
        sum.work = sum.work + load.work;
        self.tokens += load.tokens;
    }

    pub(super) fn remove(&mut self, Destination { engine, load }: Destination) {
        let sum = self.by_engine.entry(engine).or_default();
        sum.requests -= load.requests;
        sum.sequences -= load.sequences;
        sum.tokens -= load.tokens;
        sum.work = sum.work - load.work;
        self.tokens -= load.tokens;
        if sum.requests == 0 {
            self.by_engine.remove(&engine);
        }
    }
}
