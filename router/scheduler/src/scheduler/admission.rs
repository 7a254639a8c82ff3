//! Applies [admission](crate::admission) to requests: *holds* a request in the queue if its
//! *context* (its conversation's tokens) fits into no engine's cache, and admits it when an engine
//! has free capacity.

use std::time::Duration;

use super::dispatch::{Decisions, FRONT_LENGTH};
use super::{NoEngine, Scheduler};
use crate::admission::ContinuedContext;
use crate::assignment::{Decision, Submission};
use crate::choice::{Choice, Usable};
use crate::engine_set::{EngineId, EngineSet};
use crate::estimate::duration;
use crate::matches::Matches;
use crate::policy::Policy;
use crate::pulls::HostPrefixes;
use crate::queue::{HeldRequest, Pending};
use crate::request::{Hint, Request, RequestId};
use crate::work::Work;

/// A request is *short*, and is never held, if the tokens that it shares with no other conversation
/// fill at most this share of a KV cache. Such a request evicts little.
const SHORT_SHARE: f64 = 0.01;
/// In a small cache, a request is also short if it needs at most `SHORT_TOKENS` and at most
/// `1 / SHORT_PARTS` of the capacity. Recomputing it takes about 0.1 s.
const SHORT_TOKENS: u64 = 2048;
const SHORT_PARTS: u64 = 16;
/// Minimum *time slice*. An engine that has admitted no held request for one time slice admits one
/// even if it does not fit, so that endless conversations cannot starve others. That evicts an
/// admitted conversation, which is then held in turn.
const MIN_TIME_SLICE: Duration = Duration::from_secs(60);
/// Minimum time slice as a multiple of the request's prefill time, so that swapping conversations
/// takes little of an engine's time.
const PREFILLS_PER_SLICE: u32 = 20;
/// How long a held request's matches stay valid. After that, other prompts have probably evicted
/// the blocks.
const MATCH_LIFETIME: Duration = Duration::from_secs(1);
/// Retry delay for a request that is not admitted. Short, because the retry keeps the queue
/// position.
const RETRY_AFTER: Duration = Duration::from_secs(1);

pub(super) const NOT_ADMITTED: Decision = Decision::Refused {
    retry_after: RETRY_AFTER,
};

/// The cache capacity that a request needs, and the context that it continues. Not used for short
/// requests.
#[derive(Debug)]
struct CapacityNeed {
    /// The request's tokens that no other conversation shares.
    own_tokens: u32,
    continued: Option<ContinuedContext>,
}

impl Scheduler {
    /// Holds a new request, or schedules it among the engines that can admit it. `choice` is the
    /// best choice without regard to admission.
    pub(super) fn admit_or_hold(
        &mut self,
        now: Duration,
        mut pending: Pending,
        choice: Choice,
    ) -> Result<Submission, NoEngine> {
        let request = &pending.request;
        let needs_room = request.needs_admission && request.policy == Policy::Cost;
        if needs_room {
            self.admission.record_use(now);
        }
        if !self.admission.is_in_use(now) {
            return Ok(self.assign_or_enqueue(now, pending, choice));
        }
        let Some(need) = self.take_need(now, request, &choice) else {
            return Ok(self.assign_or_enqueue(now, pending, choice));
        };
        if !needs_room {
            return Ok(self.admit(now, pending, choice, need));
        }
        let priority = request.precedence.priority;
        let computing = Usable::for_request(&pending, &self.ledger)?.computing();
        let home = need.continued.as_ref().and_then(ContinuedContext::home);
        let mut allowed = home
            .into_iter()
            .collect::<EngineSet>()
            .intersection(&computing)
            .difference(self.ledger.stalls.discredited());
        if !self.queue.holds_any_from(priority) {
            let room = |engine| {
                self.admission
                    .free_capacity(now, &self.ledger, engine, priority)
            };
            let has_capacity = |engine: &EngineId| room(*engine) >= need.own_tokens.into();
            allowed.extend(computing.iter().filter(has_capacity));
        }
        if allowed.is_empty() {
            if let Some(continued) = &need.continued {
                self.admission
                    .record_held(&self.estimator.speeds, continued);
            }
            return Ok(self.hold(now, pending, need.own_tokens));
        }
        let is_allowed = allowed.contains(choice.destination.engine);
        pending.admitted_to = Some(allowed);
        let choice = if is_allowed {
            choice
        } else {
            self.choose(now, &pending)?
        };
        Ok(self.admit(now, pending, choice, need))
    }

    /// Computes the capacity that a request needs, and removes the context that it continues.
    /// Returns `None` without side effects if the request is short.
    fn take_need(
        &mut self,
        now: Duration,
        request: &Request,
        choice: &Choice,
    ) -> Option<CapacityNeed> {
        let chosen = choice.assignment.plan.first();
        let hinted = match request.hint {
            Some(Hint::Sent(engine, _) | Hint::SentOnly(engine, _)) => Some(engine),
            _ => None,
        };
        let last_turn = self.ledger.last_turn(request).map(|turn| turn.engine);
        let engines = [hinted, last_turn, Some(chosen.engine)]
            .into_iter()
            .flatten();
        let mut previous = self.admission.find_previous(&self.ledger, request, engines);
        // A retry of a held request has no context of its own, and must not take over that of a
        // parallel run with the same conversation key.
        previous.take_if(|_| self.queue.has_held_before(request));

        // Deduct only the tokens shared with other conversations from the needed capacity.
        // Deducting the whole cached prefix would understate the need, because a conversation that
        // grows in small steps always finds its own earlier turns cached.
        let in_contexts = self
            .admission
            .shared_tokens(chosen.engine, &request.prefix, previous);
        // Subtract a popular prefix only if the request has a conversation key. Without one, a
        // conversation's own turns would make its prompt look popular.
        let popular = match request.conversation {
            Some(_) => self.estimator.popularity.shared_tokens(&request.prefix),
            None => 0,
        };
        let shared = in_contexts.max(popular.min(chosen.cached.all));
        let own_tokens = request.tokens.saturating_sub(shared);
        if self.is_short(chosen.engine, own_tokens) {
            return None;
        }
        let speeds = &self.estimator.speeds;
        let continued = previous.map(|previous| {
            self.admission
                .take_previous(now, &self.ledger, speeds, previous)
        });
        Some(CapacityNeed {
            own_tokens,
            continued,
        })
    }

    fn is_short(&self, engine: EngineId, own_tokens: u32) -> bool {
        let engine = self.ledger.engine(engine);
        let least = SHORT_TOKENS.min(engine.capacity().unwrap_or(u64::MAX) / SHORT_PARTS);
        let share = SHORT_SHARE * engine.cache_tokens.unwrap_or(0) as f64;
        u64::from(own_tokens) <= least.max(share as u64)
    }

    fn hold(&mut self, now: Duration, pending: Pending, own_tokens: u32) -> Submission {
        let id = pending.id;
        let fits = self.queue.has_memory_for(&pending);
        let may_wait = fits && !pending.request.queue_timeout.is_zero();
        if !fits {
            self.queue.count_overflow();
        }
        self.queue.hold(pending, own_tokens);
        if may_wait {
            return Submission::Waiting;
        }
        // Save the queue position of the refused request, so that a retry keeps it.
        self.queue.remove(now, id);
        Submission::Decided(NOT_ADMITTED)
    }

    /// Adds a request's context to its engine. The request may still wait there behind long
    /// prompts.
    fn admit(
        &mut self,
        now: Duration,
        pending: Pending,
        choice: Choice,
        need: CapacityNeed,
    ) -> Submission {
        let engine = choice.destination.engine;
        self.admission.begin(
            pending.id,
            &pending.request,
            engine,
            need.own_tokens,
            need.continued,
        );
        let id = pending.id;
        let submission = self.assign_or_enqueue(now, pending, choice);
        if matches!(submission, Submission::Decided(Decision::Refused { .. })) {
            self.admission.cancel(now, &self.ledger, id);
        }
        submission
    }

    /// Admits the held requests that fit into a cache, in queue order.
    ///
    /// If a request fits nowhere, later requests may not use the engine with the most free
    /// capacity. Smaller contexts would otherwise take all capacity as soon as it is freed.
    pub(super) fn admit_held(&mut self, now: Duration, decisions: &mut Decisions) {
        let mut unclaimed = self.ledger.available().clone();
        let mut free_capacities = FreeCapacities::default();
        for id in self.queue.held_front(FRONT_LENGTH) {
            let Some((pending, held)) = self.queue.get_held(id) else {
                continue;
            };
            let Ok(usable) = Usable::for_request(pending, &self.ledger) else {
                // Keep holding the request if its engines are merely asleep, for example to load
                // new weights.
                if Usable::new(&pending.offer, self.ledger.present(), false).is_err() {
                    self.queue.remove(now, id);
                    decisions.push((id, Err(NoEngine)));
                }
                continue;
            };
            let engines = usable.computing().intersection(&unclaimed);
            free_capacities.update(self, now, pending.request.precedence.priority);
            let allowed = self.engines_for(now, held, &engines, &free_capacities);
            if allowed.is_empty() {
                if let Some(roomiest) = engines
                    .iter()
                    .max_by_key(|engine| free_capacities.at(*engine))
                {
                    unclaimed.remove(roomiest);
                }
                continue;
            }
            match self.admit_one(now, id, held, allowed) {
                Ok(Submission::Waiting) => {}
                Ok(Submission::Decided(decision)) => decisions.push((id, Ok(decision))),
                Err(error) => decisions.push((id, Err(error))),
            }
            self.absorb_changes(now);
            free_capacities = FreeCapacities::default();
        }
    }

    /// Returns the `engines` with enough free capacity for a held request, or else those whose time
    /// slice has expired.
    fn engines_for(
        &self,
        now: Duration,
        held: HeldRequest,
        engines: &EngineSet,
        free_capacities: &FreeCapacities,
    ) -> EngineSet {
        let has_capacity =
            |engine: &EngineId| free_capacities.at(*engine) >= held.own_tokens.into();
        let with_capacity: EngineSet = engines.iter().filter(has_capacity).collect();
        if !with_capacity.is_empty() {
            return with_capacity;
        }
        let work = Work::for_range(0..held.own_tokens);
        let prefill_time = duration(self.estimator.speeds.usual_seconds(work));
        let time_slice = MIN_TIME_SLICE.max(PREFILLS_PER_SLICE * prefill_time);
        let is_due = |engine: &EngineId| {
            now >= held.since.max(self.admission.admitted_at(*engine)) + time_slice
        };
        engines.iter().filter(is_due).collect()
    }

    fn admit_one(
        &mut self,
        now: Duration,
        id: RequestId,
        held: HeldRequest,
        allowed: EngineSet,
    ) -> Result<Submission, NoEngine> {
        let mut pending = self.queue.take_admitted(id).ok_or(NoEngine)?;
        pending.admitted_to = Some(allowed);
        if now > pending.arrived + MATCH_LIFETIME {
            let shared = pending.request.tokens - held.own_tokens;
            let mut matches = Matches::default();
            for (cached, engines) in pending.offer.matches.groups() {
                matches.push(cached.map(|tokens| tokens.min(shared)), engines.clone());
            }
            pending.offer.matches = matches;
            pending.offer.host_prefixes = HostPrefixes::default();
        }
        let choice = self.choose(now, &pending)?;
        self.admission
            .record_admission(now, choice.destination.engine);
        let need = CapacityNeed {
            own_tokens: held.own_tokens,
            continued: None,
        };
        Ok(self.admit(now, pending, choice, need))
    }

    /// Adds the context of a request that another scheduler placed, or moves a known context. After
    /// a failover, this happens before any request asks for admission.
    pub(super) fn follow_announced(&mut self, now: Duration, id: RequestId) {
        let Some(flight) = self.ledger.flight(id) else {
            self.admission.cancel(now, &self.ledger, id);
            return;
        };
        let engine = flight.placement.first();
        if self.admission.has_context(id) {
            self.admission.move_to(id, engine);
        } else if flight.request.conversation.is_some()
            && !self.is_short(engine, flight.request.tokens)
        {
            let uncached = flight
                .request
                .tokens
                .saturating_sub(flight.placement.cached.all);
            self.admission
                .begin(id, &flight.request, engine, uncached, None);
        }
    }
}

/// Caches each engine's free capacity for one priority during a pass.
#[derive(Debug, Default)]
struct FreeCapacities {
    priority: Option<i32>,
    /// Free capacity in tokens, indexed by `EngineId`.
    tokens: Vec<u64>,
}

impl FreeCapacities {
    fn update(&mut self, scheduler: &Scheduler, now: Duration, priority: i32) {
        if self.priority.replace(priority) == Some(priority) {
            return;
        }
        let Scheduler {
            admission, ledger, ..
        } = scheduler;
        for engine in ledger.available().iter() {
            self.tokens
                .resize(self.tokens.len().max(engine.index() + 1), 0);
            self.tokens[engine.index()] = admission.free_capacity(now, ledger, engine, priority);
        }
    }

    fn at(&self, engine: EngineId) -> u64 {
        self.tokens[engine.index()]
    }
}
