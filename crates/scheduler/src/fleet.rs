//! The record of all engines, and of the requests in flight at them.

use foldhash::HashMap;
use foldhash::fast::FixedState;
use serde::{Deserialize, Serialize};

use crate::assignment::Placement;
use crate::conversations::{Conversations, Turn};
use crate::engine::Engine;
use crate::request::{EngineId, Request, RequestId};
use crate::speed::usual_speed;

/// Seconds per work until an engine's speed is known: that of a slow engine.
const DEFAULT_SECONDS_PER_WORK: f64 = 200e-6;
/// Seconds between two updates of contexts and speeds.
const AGEING_INTERVAL: f64 = 1.0;
/// Weight of a new request in the mean of uncached tokens.
const MEAN_WEIGHT: f64 = 1.0 / 32.0;

/// How a request has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ending {
    /// The engine has accepted the prompt.
    Served,
    /// The request was not sent, or was refused for its own fault. Nothing of it is remembered.
    Cancelled,
    /// Like `Cancelled`, but the engine is to blame. It is avoided for a few seconds.
    Failed,
}

#[derive(Debug, Default)]
pub(crate) struct Fleet {
    /// With a fixed seed, so that sums over all engines are equal in every run.
    engines: std::collections::HashMap<EngineId, Engine, FixedState>,
    /// Stands for all engines that are not in `engines`.
    idle: Engine,
    flights: HashMap<RequestId, Flight>,
    conversations: Conversations,
    reservations: u64,
    /// Mean uncached tokens of served requests. A waiting request of another client counts as many.
    mean_tokens: Option<f64>,
    seconds_per_work: Option<f64>,
    /// The time that contexts refer to.
    pub(crate) aged_at: f64,
    /// Capacity of one engine's cache in tokens; 0 if unknown.
    pub(crate) cache_tokens: u64,
    pub(crate) stalled_prefills: u64,
}

#[derive(Debug)]
struct Flight {
    request: Request,
    placement: Placement,
    /// What it has added to its engine's context, and the turn that it has replaced.
    turn: Turn,
    previous: Option<Turn>,
}

impl Fleet {
    pub(crate) fn engine(&self, id: EngineId) -> &Engine {
        self.engines.get(&id).unwrap_or(&self.idle)
    }

    pub(crate) fn engine_mut(&mut self, id: EngineId) -> &mut Engine {
        self.engines.entry(id).or_default()
    }

    pub(crate) fn engine_count(&self) -> usize {
        self.engines.len()
    }

    pub(crate) fn retain_engines(&mut self, keep: impl Fn(EngineId) -> bool) {
        self.engines
            .retain(|id, engine| engine.request_count() > 0 || keep(*id));
    }

    pub(crate) fn last_turn(&self, request: &Request) -> Option<Turn> {
        self.conversations.get(request.conversation?)
    }

    pub(crate) fn placement(&self, id: RequestId) -> Option<Placement> {
        Some(self.flights.get(&id)?.placement)
    }

    pub(crate) fn reserve(
        &mut self,
        now: f64,
        id: RequestId,
        request: Request,
        placement: Placement,
    ) {
        self.reservations += 1;
        for engine in engines_of(placement) {
            let engine = self.engines.entry(engine).or_default();
            engine.add_request(id, &request);
            engine.last_chosen = self.reservations;
        }
        self.engine_mut(placement.prefill)
            .begin_prefill(now, id, &request, placement);
        // Without a key, the cached part stands for the previous turn.
        let counted = if request.conversation.is_some() {
            0
        } else {
            placement.cached.all
        };
        let turn = Turn {
            engine: placement.prefill,
            tokens: request.tokens.saturating_sub(counted),
            at: self.aged_at,
        };
        let previous = request
            .conversation
            .and_then(|key| self.conversations.replace(key, Some(turn)));
        self.move_context(previous, Some(turn));
        self.flights.insert(
            id,
            Flight {
                request,
                placement,
                turn,
                previous,
            },
        );
    }

    fn move_context(&mut self, from: Option<Turn>, to: Option<Turn>) {
        for (turn, sign) in from.zip(Some(-1.0)).into_iter().chain(to.zip(Some(1.0))) {
            if let Some(engine) = self.engines.get_mut(&turn.engine) {
                engine.context = (engine.context + sign * turn.context(self.aged_at)).max(0.0);
            }
        }
    }

    pub(crate) fn end_prefill(&mut self, now: f64, id: RequestId) {
        let Some(placement) = self.placement(id) else {
            return;
        };
        engines_of(placement).for_each(|engine| self.engine_mut(engine).end_prefill(now, id));
        if placement.decode.is_some() {
            self.engine_mut(placement.prefill).remove_request(now, id);
        }
    }

    /// Ends a request, and returns it.
    pub(crate) fn release(&mut self, now: f64, id: RequestId, ending: Ending) -> Option<Request> {
        let Flight {
            request,
            placement,
            turn,
            previous,
        } = self.flights.remove(&id)?;
        for engine in engines_of(placement) {
            let engine = self.engine_mut(engine);
            engine.remove_request(now, id);
            if ending != Ending::Served {
                engine.forget_expected(id);
            }
            engine.faults += f64::from(ending == Ending::Failed);
        }
        if ending == Ending::Served {
            let tokens = f64::from(request.tokens.saturating_sub(placement.cached.all));
            self.mean_tokens = Some(
                self.mean_tokens
                    .map_or(tokens, |mean| mean + (tokens - mean) * MEAN_WEIGHT),
            );
        } else if self.last_turn(&request).is_none_or(|last| last == turn) {
            self.move_context(Some(turn), previous);
            if let Some(key) = request.conversation {
                self.conversations.replace(key, previous);
            }
        }
        Some(request)
    }

    pub(crate) fn record_metrics(
        &mut self,
        now: f64,
        ranks: &[EngineId],
        waiting: u64,
        running: u64,
    ) {
        // The peak, because the metrics may be older than the end of a request.
        let own: usize = ranks
            .iter()
            .map(|rank| self.engine_mut(*rank).take_peak_requests())
            .sum();
        let all = waiting.saturating_add(running);
        let requests = all.saturating_sub(own as u64) as f64 / ranks.len() as f64;
        let backlog =
            requests * waiting as f64 / all.max(1) as f64 * self.mean_tokens.unwrap_or(0.0);
        ranks.iter().for_each(|rank| {
            self.engine_mut(*rank)
                .set_other_clients(now, requests, backlog);
        });
    }

    pub(crate) fn tick(&mut self, now: f64) {
        let seconds_per_work = self.seconds_per_work.unwrap_or(DEFAULT_SECONDS_PER_WORK);
        for engine in self.engines.values_mut() {
            self.stalled_prefills += engine.expire(now, seconds_per_work);
        }
        let elapsed = now - self.aged_at;
        if elapsed < AGEING_INTERVAL {
            return;
        }
        self.aged_at = now;
        self.engines.retain(|_, engine| engine.age(now, elapsed));
        self.seconds_per_work = usual_speed(self.engines.values().map(|engine| engine.speed));
        for engine in self.engines.values_mut() {
            engine.slowness = self
                .seconds_per_work
                .map(|usual| engine.speed.slowness(usual));
        }
    }
}

fn engines_of(placement: Placement) -> impl Iterator<Item = EngineId> {
    [placement.prefill].into_iter().chain(placement.decode)
}
