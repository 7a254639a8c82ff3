//! Tracks whether each discovered engine is loading, sends events, or is ready but silent. Logs
//! every change of state.

use kvindex_core::internal::EngineRole;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kvindex_core::WorkerId;

use super::definition::FoundEngine;
use super::probe::PortState;

/// Time after which a ready engine without events is logged. It may simply have had no requests
/// yet.
const SILENT_AFTER: Duration = Duration::from_secs(60);

/// State of a discovered engine.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr, strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum EngineState {
    /// The pod is not ready, or has been ready for less than `SILENT_AFTER`.
    Loading,
    /// The index has applied KV events from the engine.
    Emitting,
    /// The pod is ready, but no events have arrived.
    Silent,
    /// No events are expected: the engine has no known event endpoint, has had no block to announce,
    /// or is a decode engine, whose prefix cache is usually off.
    WithoutEvents,
    /// A decode engine that reports blocks: its prefix cache is on, so it will appear in query
    /// results.
    EmittingDecode,
}

impl EngineState {
    /// Returns the label in metrics.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// States of all discovered engines.
#[derive(Debug, Default)]
pub struct EngineStates {
    engines: BTreeMap<WorkerId, TrackedEngine>,
}

#[derive(Debug)]
struct TrackedEngine {
    state: EngineState,
    /// When the pod became ready; `None` if it is not ready.
    ready: Option<Instant>,
}

impl EngineStates {
    /// Updates the state of every engine. `has_events` returns whether any event of the engine has
    /// been applied, `has_no_blocks` whether it is known to have had none to announce, and `port` the
    /// state of its event port.
    pub fn update(
        &mut self,
        found: &BTreeMap<WorkerId, FoundEngine>,
        has_events: impl Fn(&FoundEngine) -> bool,
        has_no_blocks: impl Fn(&FoundEngine) -> bool,
        port: impl Fn(&WorkerId) -> Option<PortState>,
        now: Instant,
    ) {
        self.engines.retain(|worker, _| found.contains_key(worker));
        for (worker, engine) in found {
            let known = self.engines.get(worker);
            let ready = engine
                .ready
                .then(|| known.and_then(|tracked| tracked.ready).unwrap_or(now));
            let state = if has_events(engine) {
                state_with_events(engine)
            } else if engine.ready && has_no_blocks(engine) {
                EngineState::WithoutEvents
            } else {
                state_without_events(engine, ready.map(|since| now.duration_since(since)))
            };
            if known.map(|tracked| tracked.state) != Some(state) {
                log_state(worker, state, port(worker));
            }
            self.engines
                .insert(worker.clone(), TrackedEngine { state, ready });
        }
    }

    /// Returns the number of engines in a state.
    pub fn count(&self, state: EngineState) -> usize {
        self.engines
            .values()
            .filter(|tracked| tracked.state == state)
            .count()
    }

    /// Forgets all engines.
    pub fn clear(&mut self) {
        self.engines = BTreeMap::new();
    }
}

fn decodes(engine: &FoundEngine) -> bool {
    EngineRole::from_label(engine.definition.spec.role.as_deref()) == EngineRole::Decode
}

fn state_with_events(engine: &FoundEngine) -> EngineState {
    if decodes(engine) {
        EngineState::EmittingDecode
    } else {
        EngineState::Emitting
    }
}

/// Returns the state of an engine that has sent no events. `ready` is how long its pod has been
/// ready.
fn state_without_events(engine: &FoundEngine, ready: Option<Duration>) -> EngineState {
    match ready {
        Some(_) if decodes(engine) || engine.definition.lacks_events() => {
            EngineState::WithoutEvents
        }
        Some(ready) if ready >= SILENT_AFTER => EngineState::Silent,
        _ => EngineState::Loading,
    }
}

fn log_state(worker: &WorkerId, state: EngineState, port: Option<PortState>) {
    let name = state.name();
    match state {
        EngineState::Loading | EngineState::Emitting | EngineState::WithoutEvents => {
            tracing::info!(%worker, state = name, "engine state changed");
        }
        EngineState::Silent => tracing::warn!(
            %worker,
            state = name,
            advice = match port {
                Some(PortState::Closed) => {
                    "no ZeroMQ publisher on the event port: enable KV events, or correct the port"
                }
                Some(PortState::Unreachable) => {
                    "the event port does not respond: allow the connection (NetworkPolicy, firewall)"
                }
                Some(PortState::Publishes) | None => "no action needed if the engine has had no requests yet",
            },
            "engine has been ready for a minute but has sent no KV events"
        ),
        EngineState::EmittingDecode => tracing::warn!(
            %worker,
            state = name,
            "decode engine reports blocks; disable its prefix cache in prefill-decode mode"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engines::tests::engine;

    /// Returns the state after each of `steps`, given as (seconds, ready, events applied).
    fn states(role: &str, steps: &[(u64, bool, bool)]) -> Vec<EngineState> {
        let mut states = EngineStates::default();
        let start = Instant::now();
        let mut reached = Vec::new();
        for (seconds, ready, applied) in steps {
            let (id, mut engine) = engine("p", role);
            engine.ready = *ready;
            let found = BTreeMap::from([(id, engine)]);
            states.update(
                &found,
                |_| *applied,
                |_| false,
                |_| None,
                start + Duration::from_secs(*seconds),
            );
            reached.push(states.engines.values().next().unwrap().state);
        }
        reached
    }

    #[test]
    fn engine_is_loading_then_emitting_or_silent() {
        use EngineState::{Emitting, Loading, Silent};
        let steps = [
            (0, false, false),
            (500, false, false),
            (501, true, false),
            (560, true, false),
        ];
        assert_eq!(
            states("prefill", &steps),
            [Loading; 4],
            "counted from when it became ready"
        );
        let steps = [
            (0, true, false),
            (60, true, false),
            (61, true, true),
            (62, false, true),
        ];
        assert_eq!(
            states("prefill", &steps),
            [Loading, Silent, Emitting, Emitting]
        );
        let steps = [
            (0, true, false),
            (30, false, false),
            (60, true, false),
            (100, true, false),
        ];
        assert_eq!(
            states("prefill", &steps),
            [Loading; 4],
            "it was not ready in between"
        );
    }

    #[test]
    fn silent_decode_engine_has_its_own_state() {
        use EngineState::{EmittingDecode, WithoutEvents};
        let steps = [(0, true, false), (600, true, false), (601, true, true)];
        assert_eq!(
            states("decode", &steps),
            [WithoutEvents, WithoutEvents, EmittingDecode]
        );
    }

    #[test]
    fn removed_engines_are_not_counted() {
        let mut states = EngineStates::default();
        let found = BTreeMap::from([engine("p", "prefill")]);
        states.update(&found, |_| true, |_| false, |_| None, Instant::now());
        assert_eq!(states.count(EngineState::Emitting), 1);
        states.update(
            &BTreeMap::new(),
            |_| true,
            |_| false,
            |_| None,
            Instant::now(),
        );
        assert_eq!(states.count(EngineState::Emitting), 0);
    }
}
