//! Tracks the engines that failed to compute a prompt and have shown no progress since.
//!
//! Each data-parallel rank counts as an engine here. A router's circuit breaker covers all ranks at
//! one address, so healthy ranks mask a hung one. The hung rank still has the best match (longest
//! cached prefix) for its conversations, and would receive all their retries. The routing cost of a
//! *stalled* engine therefore ignores its cache and its conversations.
//!
//! A hung rank also looks idle, because its gauges are frozen and its clients leave. So it is also
//! avoided, except for one trial request every 10 to 30 s. The trial's first token ends the stall.
//!
//! A fleet-wide pause does not indicate a fault in one engine. The matches of stalled engines
//! therefore still count while no other engine works, and stalled engines are avoided only while
//! they do not outnumber the working ones.
//!
//! A stall is suspected if a request that was reported as sent has a prefill that expires, never
//! appears in the engine's metrics, or is a stream that waits for `FIRST_STEP_TIME` beside frozen
//! gauges. It begins once the engine has shown no progress for `WORKING_TIME`. A token, a new block
//! of a prompt, a change of the KV usage or a restart ends it.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::engine_set::{EngineId, EngineSet};

/// Bounds on the interval between trial requests, which otherwise equals the stall's duration so
/// far.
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

    /// Returns the engines that are used only if a request has no alternative.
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

    /// Records that a request is sent to an engine. If the engine is stalled, the request counts as
    /// a trial.
    pub(super) fn record_request(&mut self, now: Duration, engine: EngineId) {
        if let Some(stall) = self.stalls.get_mut(&engine) {
            let length = now.saturating_sub(stall.since);
            stall.next_trial = now + length.clamp(MIN_TRIAL_INTERVAL, MAX_TRIAL_INTERVAL);
        }
    }

    /// Recomputes `discredited` and `avoided`, given the number of working engines.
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
