//! Tracks the engines that have left a prompt uncomputed, and have shown no progress since.
//!
//! A router's circuit breaker judges an address, so the healthy ranks behind it hide a hung one.
//! The hung rank still has the best match for its conversations, and would get all their retries.
//! So a *stalled* engine gets no credit for its cache or for a conversation.
//!
//! A hung rank also looks idle, because its gauges are frozen and its clients leave. So it is
//! avoided too, except for one trial request every 10 to 30 s. Its first token ends the stall.
//!
//! A fleet-wide pause is no evidence against one engine. Stalled engines therefore keep their
//! credit while no other engine works, and are avoided only while at least as many others work.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::engine_set::{EngineId, EngineSet};

/// Bounds of the time between two trial requests. Within them, it is the stall's length so far.
const MIN_TRIAL_INTERVAL: Duration = Duration::from_secs(10);
const MAX_TRIAL_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct Stalls {
    stalls: BTreeMap<EngineId, Stall>,
    discredited: EngineSet,
    avoided: EngineSet,
}

#[derive(Debug, Clone, Copy)]
struct Stall {
    since: Duration,
    next_trial: Duration,
}

impl Stalls {
    /// Returns the engines whose matches do not count.
    pub(crate) fn discredited(&self) -> &EngineSet {
        &self.discredited
    }

    /// Returns the engines that get only the requests which have no other engine.
    pub(crate) fn avoided(&self) -> &EngineSet {
        &self.avoided
    }

    /// Returns when an engine's stall begins; `None` if the engine is not stalled.
    pub(crate) fn since(&self, engine: EngineId) -> Option<Duration> {
        Some(self.stalls.get(&engine)?.since)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.stalls.is_empty()
    }

    /// Marks an engine as stalled from `since` on, unless it shows progress before that.
    pub(super) fn begin(&mut self, since: Duration, engine: EngineId) {
        self.stalls.entry(engine).or_insert(Stall {
            since,
            next_trial: since + MIN_TRIAL_INTERVAL,
        });
    }

    pub(super) fn end(&mut self, engine: EngineId) {
        if self.stalls.remove(&engine).is_some() {
            self.discredited.remove(engine);
            self.avoided.remove(engine);
        }
    }

    /// Records that an engine gets a request, which is a trial if the engine is stalled.
    pub(super) fn record_request(&mut self, now: Duration, engine: EngineId) {
        if let Some(stall) = self.stalls.get_mut(&engine) {
            let length = now.saturating_sub(stall.since);
            stall.next_trial = now + length.clamp(MIN_TRIAL_INTERVAL, MAX_TRIAL_INTERVAL);
        }
    }

    /// Recomputes both sets, given the number of other engines that work.
    pub(super) fn update(&mut self, now: Duration, working_engines: usize) {
        self.discredited = EngineSet::default();
        self.avoided = EngineSet::default();
        if working_engines == 0 {
            return;
        }
        for (&engine, stall) in self.stalls.iter().filter(|(_, stall)| stall.since <= now) {
            self.discredited.insert(engine);
            if working_engines >= self.stalls.len() && now < stall.next_trial {
                self.avoided.insert(engine);
            }
        }
    }
}
