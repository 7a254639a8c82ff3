//! The queue. An engine computes one long prompt at a time; the others wait here, where they can still go to any engine
//! and short prompts can pass them.

use std::collections::BTreeSet;
use std::fmt;

use crate::assignment::{Assignment, Placement, Reason};
use crate::choice::Choice;
use crate::cost::{is_long, work};
use crate::engine::EngineLoad;
use crate::filters::{LengthBuckets, keep_complete_groups, keep_random};
use crate::fleet::{Ending, Fleet};
use crate::policy::Policy;
use crate::request::{Candidate, EngineId, Request, RequestId, Role};

/// Seconds for which a request may be held, unless its caller decides otherwise.
pub const DEFAULT_MAX_HOLD: f64 = 30.0;
/// Maximum number of held requests. Further ones go to their engines at once.
pub const MAX_HELD: usize = 512;
/// Number of routes that a held request keeps until its next refresh. Bounds the time of a pass.
const KEPT_ROUTES: usize = 32;
/// A request's place in the queue is its arrival plus this many seconds per work, up to a limit. Only requests that
/// arrive within that time can pass it.
const DELAY_PER_WORK: f64 = 0.0005;
const MAX_DELAY: f64 = 60.0;

/// None of a request's candidates can generate a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NoEngine;

impl fmt::Display for NoEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("none of the engines for this request can decode")
    }
}

impl std::error::Error for NoEngine {}

/// The requests in flight and the held requests of a fleet. Calls about unknown requests do nothing.
#[derive(Debug, Default)]
pub struct Scheduler {
    fleet: Fleet,
    /// Sorted by `place` at the start of each pass.
    queue: Vec<Waiting>,
    buckets: LengthBuckets,
}

#[derive(Debug)]
struct Waiting {
    id: RequestId,
    request: Request,
    candidates: Vec<Candidate>,
    arrived: f64,
    place: f64,
    /// Its best engine in the last pass, and the tokens to compute there.
    planned: Option<(EngineId, u32)>,
}

impl Waiting {
    fn set_candidates(&mut self, candidates: Vec<Candidate>) {
        let best = candidates
            .iter()
            .map(|it| it.cached)
            .max_by_key(|cached| cached.all)
            .unwrap_or_default();
        self.place = self.arrived + MAX_DELAY.min(DELAY_PER_WORK * work(self.request.tokens, best));
        self.candidates = candidates;
    }

    fn may_wait(&self, now: f64) -> bool {
        let request = &self.request;
        request.policy == Policy::Cost
            && request.known_tokens > 0
            && now < self.arrived + request.max_hold
    }

    fn best_assignment(&mut self, fleet: &Fleet) -> Assignment {
        let choice = Choice::new(fleet, &self.request, &mut self.candidates);
        let routes = choice.best_routes(self.request.fallbacks.saturating_add(1));
        let (best, others) = routes
            .split_first()
            .expect("an engine that can decode is on a route");
        let assignment = choice.assignment(*best, others);
        match self.request.policy {
            Policy::Cost => assignment,
            Policy::Random => Assignment {
                reason: Reason::Random,
                ..assignment
            },
            Policy::LengthBuckets => Assignment {
                reason: Reason::LengthBucket,
                ..assignment
            },
        }
    }

    fn keep_best_candidates(&mut self, fleet: &Fleet) {
        if self.candidates.len() > 2 * KEPT_ROUTES {
            let routes =
                Choice::new(fleet, &self.request, &mut self.candidates).best_routes(KEPT_ROUTES);
            let kept = BTreeSet::from_iter(
                routes
                    .iter()
                    .flat_map(|it| it.decode.into_iter().chain([it.prefill])),
            );
            self.candidates = kept
                .into_iter()
                .map(|position| self.candidates[position].clone())
                .collect();
        }
    }
}

fn can_decode(candidates: &[Candidate]) -> bool {
    candidates
        .iter()
        .any(|candidate| candidate.role != Role::Prefill)
}

/// Choosing.
impl Scheduler {
    /// Adds a request to the queue; call [`dispatch`](Self::dispatch) next. Cancels a request with the same id.
    ///
    /// # Errors
    /// Returns an error if there is no candidate, or only prefill engines.
    pub fn submit(
        &mut self,
        now: f64,
        id: RequestId,
        mut request: Request,
        mut candidates: Vec<Candidate>,
    ) -> Result<(), NoEngine> {
        if !can_decode(&candidates) {
            return Err(NoEngine);
        }
        self.finish(now, id, Ending::Cancelled);
        if request.always_split {
            keep_complete_groups(&mut candidates);
        }
        match request.policy {
            Policy::Cost => {}
            Policy::Random => keep_random(id, &mut candidates),
            Policy::LengthBuckets => {
                self.buckets
                    .keep_group(&self.fleet, request.tokens, &mut candidates);
            }
        }
        if self.queue.len() >= MAX_HELD {
            request.max_hold = 0.0;
        }
        let mut waiting = Waiting {
            id,
            request,
            candidates: Vec::new(),
            arrived: now,
            place: now,
            planned: None,
        };
        waiting.set_candidates(candidates);
        self.queue.push(waiting);
        Ok(())
    }

    /// Gives a held request new matches. Call it a few times a second. Ignores candidates of which none can decode.
    pub fn refresh(&mut self, id: RequestId, mut candidates: Vec<Candidate>) {
        if let Some(waiting) = self.queue.iter_mut().find(|waiting| waiting.id == id)
            && can_decode(&candidates)
        {
            if waiting.request.always_split {
                keep_complete_groups(&mut candidates);
            }
            waiting.set_candidates(candidates);
            waiting.keep_best_candidates(&self.fleet);
        }
    }

    /// Reserves engines for the requests that need not wait, and returns them. Call it after all other changes.
    /// O(candidates of new requests + held requests).
    pub fn dispatch(&mut self, now: f64) -> Vec<(RequestId, Assignment)> {
        self.queue
            .sort_by(|one, other| one.place.total_cmp(&other.place));
        let mut assigned = Vec::new();
        for mut waiting in std::mem::take(&mut self.queue) {
            let assignment = waiting.best_assignment(&self.fleet);
            let tokens = waiting.request.tokens;
            let target = assignment.prefill;
            let engine = self.fleet.engine_mut(target.engine);
            if waiting.may_wait(now) && is_long(tokens, target.cached) && engine.is_busy(now) {
                engine.planned += work(tokens, target.cached);
                waiting.planned = Some((target.engine, tokens - target.cached.all));
                waiting.keep_best_candidates(&self.fleet);
                self.queue.push(waiting);
            } else {
                self.fleet
                    .reserve(now, waiting.id, waiting.request, assignment.placement());
                assigned.push((
                    waiting.id,
                    Assignment {
                        held: now - waiting.arrived,
                        ..assignment
                    },
                ));
            }
        }
        for (engine, _) in self.queue.iter().filter_map(|waiting| waiting.planned) {
            self.fleet.engine_mut(engine).planned = 0.0;
        }
        assigned
    }
}

/// Reports.
impl Scheduler {
    /// Records a request that was placed without this scheduler, or moves a known one to other engines.
    pub fn announce(&mut self, now: f64, id: RequestId, request: Request, placement: Placement) {
        let engines = |placement: Placement| (placement.prefill, placement.decode);
        if self.fleet.placement(id).map(engines) != Some(engines(placement)) {
            self.queue.retain(|waiting| waiting.id != id);
            let request = self
                .fleet
                .release(now, id, Ending::Cancelled)
                .unwrap_or(request);
            self.fleet.reserve(now, id, request, placement);
        }
    }

    /// Records how many tokens of a prompt the index shows on its engine's device. The prefill ends with the last block.
    /// Returns false when further calls are of no use.
    pub fn record_cached(
        &mut self,
        now: f64,
        id: RequestId,
        engine: EngineId,
        tokens: u32,
    ) -> bool {
        self.fleet.engine_mut(engine).record_cached(now, id, tokens)
    }

    /// Records that a prompt has just been computed. Releases the prefill engine of a pair.
    pub fn end_prefill(&mut self, now: f64, id: RequestId) {
        self.fleet.end_prefill(now, id);
    }

    /// Ends a request that is held or in flight.
    pub fn finish(&mut self, now: f64, id: RequestId, ending: Ending) {
        if self.fleet.release(now, id, ending).is_none() {
            self.queue.retain(|waiting| waiting.id != id);
        }
    }

    /// Records the numbers of requests in the metrics of an engine with these ranks. Those that the scheduler does not
    /// know count as load, and turn holding off for that engine.
    pub fn record_metrics(&mut self, now: f64, ranks: &[EngineId], waiting: u64, running: u64) {
        self.fleet.record_metrics(now, ranks, waiting, running);
    }

    /// Sets the capacity of one engine's cache. Contexts far below it then hardly count.
    pub fn set_cache_tokens(&mut self, tokens: u64) {
        self.fleet.cache_tokens = tokens;
    }

    /// Forgets the history of the engines that have no request, unless `keep` returns true. O(engines).
    pub fn retain_engines(&mut self, keep: impl Fn(EngineId) -> bool) {
        self.fleet.retain_engines(keep);
    }

    /// Lets time pass: ends prefills that make no progress, and ages contexts. Call it at least once a second.
    /// O(engines).
    pub fn tick(&mut self, now: f64) {
        self.fleet.tick(now);
    }
}

/// State.
impl Scheduler {
    /// Returns where a request in flight is.
    #[must_use]
    pub fn placement(&self, id: RequestId) -> Option<Placement> {
        self.fleet.placement(id)
    }

    /// Returns the held requests, each with the tokens that it has to compute.
    pub fn held(&self) -> impl ExactSizeIterator<Item = (RequestId, u32)> {
        self.queue
            .iter()
            .map(|waiting| (waiting.id, waiting.planned.map_or(0, |(_, tokens)| tokens)))
    }

    /// Returns the load of an engine. O(its prefills + held requests).
    #[must_use]
    pub fn load(&self, engine: EngineId) -> EngineLoad {
        let planned = self.queue.iter().filter_map(|waiting| waiting.planned);
        self.fleet
            .engine(engine)
            .load(planned.filter(|(planned, _)| *planned == engine).count())
    }

    /// Returns the number of engines that have load or recent history.
    #[must_use]
    pub fn engine_count(&self) -> usize {
        self.fleet.engine_count()
    }

    /// Returns the number of prefills so far that have expired without progress.
    #[must_use]
    pub fn stalled_prefills(&self) -> u64 {
        self.fleet.stalled_prefills
    }
}
