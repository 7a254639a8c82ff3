//! Combines the ledger (the record of requests in flight), the cost estimator, admission (holding
//! conversations until they fit into a cache) and the queue.

mod admission;
mod dispatch;
mod pulls;

use kvindex_core::internal::EngineScrape;
use std::sync::Arc;
use std::time::Duration;

use crate::admission::CacheAdmission;
use crate::assignment::{Decision, Placement, Submission};
use crate::candidates::Offer;
use crate::choice::{Choice, OtherPolicies, Shortlister, Situation};
use crate::engine_set::{EngineId, EngineSet};
use crate::error::NoEngine;
use crate::estimate::{Estimator, duration};
use crate::ledger::{Flight, Ledger, Origin, Output};
use crate::matches::Cached;
use crate::plan::Plan;
use crate::pulls::{Observer, Pulls};
use crate::queue::{
    Backpressure, Destinations, Pending, Queue, RequestSize, SHEDDING_WAIT, WaitRule,
};
use crate::reports::{AdmissionLoad, Ending, EngineLoad, QueueLoad};
use crate::request::{Request, RequestId};
use crate::work::Work;

/// Interval at which `tick` updates the decaying statistics: cache contents, engine speeds and
/// moving averages.
const AGEING_INTERVAL: Duration = Duration::from_secs(1);
/// Bounds on the `retry_after` of a refused request.
const MIN_RETRY_AFTER: Duration = Duration::from_secs(1);
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);
/// Maximum number of sequences per request. Keeps sums from overflowing.
const MAX_SEQUENCES: u32 = 16_384;
/// Cap on the output rate that a caller can report for one sequence. No engine is this fast.
const MAX_TOKENS_PER_SECOND: f64 = 5000.0;

/// The engines of one model, their requests in flight, and the requests that wait for them.
///
/// Create it with `Scheduler::default()`. The [crate's first page](crate) has an example, and says
/// what to call when. To share it between threads, put it into a mutex; no call blocks.
///
/// Reports about unknown requests and engines do nothing, because a report may arrive after its
/// request has ended or its engine has left.
#[derive(Debug, Default)]
pub struct Scheduler {
    ledger: Ledger,
    estimator: Estimator,
    queue: Queue,
    admission: CacheAdmission,
    pulls: Pulls,
    shortlister: Shortlister,
    other_policies: OtherPolicies,
    aged_at: Duration,
}

impl Scheduler {
    /// Adds an engine, and returns its number. The number of a removed engine is used again after
    /// ten minutes at the earliest.
    ///
    /// The engine gets requests as soon as an [`Offer`] names it.
    ///
    /// O(waiting requests).
    ///
    /// ```
    /// # use kvindex_scheduler::*;
    /// # use std::time::Duration;
    /// let mut scheduler = Scheduler::default();
    /// let engine = scheduler.add_engine(Duration::ZERO);
    /// scheduler.set_cache_tokens(engine, Some(400_000));
    /// assert_eq!(scheduler.load(engine).requests, 0);
    /// ```
    #[must_use = "only this id names the engine"]
    pub fn add_engine(&mut self, now: Duration) -> EngineId {
        let oldest_offer = self.queue.oldest_arrival().unwrap_or(now);
        let engine = self.ledger.add_engine(now, oldest_offer);
        self.estimator.add_engine(engine);
        engine
    }

    /// Removes an engine. No request goes there any more, whatever its offer says. Its requests
    /// stay until they end.
    ///
    /// Amortized O(1). The requests that wait for it are placed again by
    /// [`dispatch`](Self::dispatch).
    ///
    /// ```
    /// # use kvindex_scheduler::*;
    /// # use std::{sync::Arc, time::Duration};
    /// # let now = Duration::ZERO;
    /// # let mut scheduler = Scheduler::default();
    /// # let engine = scheduler.add_engine(now);
    /// # let offer = Offer::new(Arc::new([Candidate::new(engine)].into_iter().collect()));
    /// scheduler.remove_engine(now, engine);
    /// assert!(scheduler.submit(now, RequestId(1), Request::matched(1000), offer).is_err());
    /// ```
    pub fn remove_engine(&mut self, now: Duration, engine: EngineId) {
        self.pulls.restart_engine(now, engine);
        self.set_peer_tier(now, engine, None);
        self.admission.clear_engine(engine);
        self.ledger.remove_engine(now, engine);
    }

    /// Sets whether an engine takes new requests. An engine that sleeps does not, for example.
    /// Unlike an exclusion in an offer, this also applies to the requests that wait already.
    ///
    /// O(1).
    ///
    /// ```
    /// # use kvindex_scheduler::*;
    /// # use std::{sync::Arc, time::Duration};
    /// # let now = Duration::ZERO;
    /// # let mut scheduler = Scheduler::default();
    /// let asleep = scheduler.add_engine(now);
    /// let awake = scheduler.add_engine(now);
    /// scheduler.set_available(asleep, false);
    ///
    /// let offer = Offer::new(Arc::new([asleep, awake].map(Candidate::new).into_iter().collect()));
    /// let _ = scheduler.submit(now, RequestId(1), Request::matched(1000), offer)?;
    /// assert_eq!(scheduler.load(asleep).requests, 0);
    /// assert_eq!(scheduler.load(awake).requests, 1);
    /// # Ok::<(), NoEngine>(())
    /// ```
    pub fn set_available(&mut self, engine: EngineId, is_available: bool) {
        self.ledger.set_available(engine, is_available);
    }

    /// Sets the engines that are drained or probably down. A waiting request avoids the engines
    /// that were added to this set after it arrived, unless it has no other candidates. A new
    /// request ignores this set, and may use any engine that its `Offer` allows.
    pub fn set_unwanted(&mut self, engines: &EngineSet) {
        self.ledger.set_unwanted(engines);
    }

    /// Sets the capacity of an engine's KV cache. Without a capacity, the cache never counts as
    /// full.
    pub fn set_cache_tokens(&mut self, engine: EngineId, tokens: Option<u64>) {
        self.ledger.set_cache_tokens(engine, tokens);
    }

    /// Sets the capacity of an engine's host tier, the second cache in the memory of its machine.
    /// Admission counts the larger of the two caches, because a host tier also has the blocks of
    /// the device.
    pub fn set_host_tokens(&mut self, engine: EngineId, tokens: Option<u64>) {
        self.ledger.set_host_tokens(engine, tokens);
    }

    /// Forgets an engine's limits, conversations and connections, because it has restarted.
    pub fn record_restart(&mut self, now: Duration, engine: EngineId) {
        self.ledger.restart_engine(now, engine);
        self.admission.clear_engine(engine);
        self.pulls.restart_engine(now, engine);
    }

    /// Forgets the prompts and conversations that were sent to an engine, because it has cleared
    /// its cache. Needed only for [unseen caches](Offer::unseen_caches).
    pub fn record_clear(&mut self, engine: EngineId) {
        self.ledger.clear_cache(engine);
    }

    /// Records that another scheduler is in charge. Call it before each scrape while that is the
    /// case. That scheduler's requests then count as load, but do not mark their engines as shared
    /// with other clients. Requests never wait for a shared engine, so this lets the queue work
    /// right after a failover.
    pub fn stand_by(&mut self, now: Duration) {
        self.ledger.expect_announcements(now);
    }

    /// Records the metrics of an engine with these ranks. Call it about once a second, and only
    /// with numbers that the engine has really published: they correct the scheduler's own count of
    /// the requests at each engine.
    ///
    /// If the metrics show requests that the scheduler does not know, those count as load, and no
    /// request waits in the queue for that engine. Reserved requests that are missing from the
    /// metrics stop counting as load after two scrapes.
    ///
    /// It takes O(requests at these ranks).
    ///
    /// ```
    /// # use kvindex_scheduler::*;
    /// # use std::{sync::Arc, time::Duration};
    /// # let now = Duration::ZERO;
    /// # let mut scheduler = Scheduler::default();
    /// # let engine = scheduler.add_engine(now);
    /// // The engine runs three requests, and this scheduler has sent none.
    /// let scrape = EngineScrape::default().with_running(3).with_kv_usage(0.2);
    /// scheduler.record_scrape(now, &[engine], scrape);
    /// assert_eq!(scheduler.load(engine).other_requests, 3);
    /// ```
    pub fn record_scrape(&mut self, now: Duration, ranks: &[EngineId], scrape: EngineScrape) {
        let is_connecting = |rank: &&EngineId| self.pulls.peers.is_connecting(**rank);
        let connecting = ranks.iter().filter(is_connecting).count() as u32;
        self.ledger.record_scrape(now, ranks, scrape, connecting);
        if let Some(tokens) = scrape.pulled_tokens {
            self.pulls.record_counter(now, ranks, tokens);
        }
    }

    /// Records an engine's counter of the prompt tokens that it has computed: all prompt tokens
    /// less the cached ones, summed over `ranks`. Call it with each scrape.
    ///
    /// [Admission](Request::needs_admission) uses it as evidence of evictions for the requests
    /// without [`cached_tokens`](Self::record_cached_tokens). O(ranks).
    pub fn record_computed_tokens(&mut self, now: Duration, ranks: &[EngineId], total: u64) {
        if ranks.iter().all(|rank| self.ledger.exists(*rank)) {
            self.admission.record_computed_tokens(now, ranks, total);
        }
    }
}

impl Scheduler {
    /// Assigns, refuses or queues a new request. Cancels an earlier request with the same id.
    ///
    /// A waiting request needs no new index lookup, because the scheduler knows the prompts that
    /// were sent meanwhile. The call takes a few nanoseconds for each candidate, and does not
    /// depend on the length of the queue.
    ///
    /// ```
    /// # use kvindex_scheduler::*;
    /// # use std::{sync::Arc, time::Duration};
    /// # let now = Duration::ZERO;
    /// # let mut scheduler = Scheduler::default();
    /// # let engine = scheduler.add_engine(now);
    /// # let offer = Offer::new(Arc::new([Candidate::new(engine)].into_iter().collect()));
    /// let request = Request { queue_timeout: DEFAULT_QUEUE_TIMEOUT, ..Request::matched(1000) };
    /// match scheduler.submit(now, RequestId(1), request, offer)? {
    ///     Submission::Decided(Decision::Assigned(assignment)) => println!("carry out {:?}", assignment.plan),
    ///     Submission::Decided(refusal) => println!("answer with status 429: {refusal:?}"),
    ///     Submission::Waiting => println!("`dispatch` returns the decision later"),
    /// }
    /// assert_eq!(scheduler.load(engine).requests, 1);
    /// # Ok::<(), NoEngine>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`NoEngine`] if no candidate is left, or only prefill engines. The request is then
    /// not recorded.
    pub fn submit(
        &mut self,
        now: Duration,
        id: RequestId,
        request: Request,
        offer: Offer,
    ) -> Result<Submission, NoEngine> {
        self.finish(now, id, Ending::Cancelled);
        let mut pending = Pending {
            id,
            request: with_bounds(request),
            offer,
            arrived: now,
            unwanted: Arc::clone(self.ledger.unwanted()),
            admitted_to: None,
        };
        self.other_policies.narrow(&self.ledger, &mut pending)?;
        self.queue.record_arrival(now, pending.request.precedence);
        self.ledger
            .end_answered_turn(now, &pending.request, &pending.offer.unseen_caches);
        self.absorb_changes(now);
        let choice = self.choose(now, &pending)?;
        self.admit_or_hold(now, pending, choice)
    }

    /// Returns the requests that leave the queue, each with its decision. Call it after each batch
    /// of other calls.
    ///
    /// The call does nothing unless an engine has changed or a request has reached its deadline. It
    /// then prices up to 128 requests at the front of the queue, each at about the cost of
    /// [`submit`](Self::submit). Of the others, it prices only those that wait for an engine that
    /// has become free, and those at their deadline.
    ///
    /// ```
    /// # use kvindex_scheduler::*;
    /// # use std::{sync::Arc, time::Duration};
    /// # let now = Duration::ZERO;
    /// # let mut scheduler = Scheduler::default();
    /// # let engine = scheduler.add_engine(now);
    /// # let offer = Offer::new(Arc::new([Candidate::new(engine)].into_iter().collect()));
    /// // The engine computes one long prompt at a time, so the second one waits.
    /// let long = Request { queue_timeout: DEFAULT_QUEUE_TIMEOUT, ..Request::matched(50_000) };
    /// let first = scheduler.submit(now, RequestId(1), long.clone(), offer.clone())?;
    /// let second = scheduler.submit(now, RequestId(2), long, offer)?;
    /// assert!(matches!(first, Submission::Decided(_)));
    /// assert_eq!(second, Submission::Waiting);
    ///
    /// let later = now + Duration::from_secs(3);
    /// scheduler.end_prefill(later, RequestId(1));
    /// let decisions = scheduler.dispatch(later);
    /// assert!(matches!(decisions[..], [(RequestId(2), Ok(Decision::Assigned(_)))]));
    /// # Ok::<(), NoEngine>(())
    /// ```
    ///
    /// # Errors
    /// A request gets [`NoEngine`] if all its engines have gone while it waited.
    #[must_use = "the requests have left the queue, and their decisions are returned only once"]
    pub fn dispatch(&mut self, now: Duration) -> Vec<(RequestId, Result<Decision, NoEngine>)> {
        let mut decisions = Vec::new();
        self.absorb_changes(now);
        if self.queue.begin_held_pass(now) {
            self.admit_held(now, &mut decisions);
        }
        if let Some(pass) = self.queue.begin_pass(now) {
            self.run_pass(now, &pass, &mut decisions);
        }
        while let Some(id) = self.queue.overdue(now) {
            self.end_wait(now, id, &mut decisions);
        }
        decisions
    }

    /// Advances time: ends prefills that make no progress, and updates the estimates. Call it at
    /// least once a second, and every 50 ms while requests wait. O(engines + waiting requests).
    ///
    /// ```
    /// # use kvindex_scheduler::*;
    /// # use std::{sync::Arc, time::Duration};
    /// # let now = Duration::ZERO;
    /// # let mut scheduler = Scheduler::default();
    /// # let engine = scheduler.add_engine(now);
    /// # let offer = Offer::new(Arc::new([Candidate::new(engine)].into_iter().collect()));
    /// // This request is not streamed, so nothing reports the end of its prefill.
    /// let _ = scheduler.submit(now, RequestId(1), Request::unmatched(1000), offer)?;
    /// assert_eq!(scheduler.load(engine).backlog_tokens, 1000);
    /// scheduler.tick(now + Duration::from_secs(1));
    /// assert_eq!(scheduler.load(engine).backlog_tokens, 0);
    /// # Ok::<(), NoEngine>(())
    /// ```
    pub fn tick(&mut self, now: Duration) {
        let speeds = &self.estimator.speeds;
        let expected = |engine, work| speeds.expected_time(engine, work);
        let longest = |engine, work| speeds.longest_time(engine, work);
        self.ledger.expire_prefills(now, expected, longest);
        let elapsed = now.saturating_sub(self.aged_at);
        if elapsed < AGEING_INTERVAL {
            return;
        }
        self.aged_at = now;
        self.queue.age(now);
        let oldest_match = self.queue.oldest_arrival().unwrap_or(now);
        self.ledger.age(now, oldest_match);
        self.admission
            .age(now, elapsed, &self.ledger, self.queue.held_tokens());
        let queued_for = |engine| self.queue.destinations().at(engine).requests;
        self.estimator.age(&self.ledger, elapsed, queued_for);
        self.pulls
            .age(Observer::new(now, &self.ledger, &self.estimator));
    }
}

impl Scheduler {
    /// Updates two cached values for each engine whose state changed: its backpressure (which
    /// requests must wait for it), and the approximate cost used to shortlist it.
    fn absorb_changes(&mut self, now: Duration) {
        let changed = self.ledger.take_changed();
        for id in changed.iter() {
            let backpressure =
                Backpressure::for_engine(now, id, self.ledger.engine(id), &self.estimator.speeds);
            self.queue.record_change(id, backpressure);
        }
        self.shortlister
            .update(&self.ledger, &self.estimator, &changed);
    }

    fn situation<'a>(
        &'a self,
        now: Duration,
        ahead: &'a Destinations,
        wait_rule: WaitRule,
    ) -> Situation<'a> {
        Situation {
            now,
            ledger: &self.ledger,
            estimator: &self.estimator,
            shortlister: &self.shortlister,
            queue: &self.queue,
            pulls: &self.pulls,
            ahead,
            wait_rule,
        }
    }

    /// Prices a request that is not in the queue.
    fn choose(&self, now: Duration, pending: &Pending) -> Result<Choice, NoEngine> {
        let wait_rule = self.queue.wait_rule(now, pending);
        let situation = self.situation(now, self.queue.destinations(), wait_rule);
        Choice::new(situation, pending)
    }

    /// Carries out the choice for a request that admission does not hold.
    fn assign_or_enqueue(&mut self, now: Duration, pending: Pending, choice: Choice) -> Submission {
        if pending.request.precedence.is_sheddable && choice.expected_wait > SHEDDING_WAIT {
            return Submission::Decided(refusal(&choice));
        }
        let tokens = self.expected_tokens(&pending.request, &choice);
        let fits = self.queue.has_memory_for(&pending);
        if choice.must_wait && !fits {
            self.queue.count_overflow();
        }
        if choice.must_wait && fits {
            let least_work = Work::for_prompt(
                pending.request.tokens,
                Cached::on_device(choice.longest_match),
            );
            let prefill_time = duration(self.estimator.speeds.usual_seconds(least_work));
            self.queue.insert(
                pending,
                RequestSize {
                    prefill_time,
                    tokens,
                },
                choice.destination,
            );
            return Submission::Waiting;
        }
        let precedence = pending.request.precedence;
        self.queue
            .record_passing(now, precedence, choice.destination.engine);
        self.queue.charge(precedence, tokens);
        Submission::Decided(self.reserve(now, pending, choice, tokens))
    }

    /// Removes a waiting request that will not be sent to an engine.
    fn drop_waiting(&mut self, now: Duration, id: RequestId) {
        self.queue.remove(now, id);
        self.admission.cancel(now, &self.ledger, id);
    }

    /// Returns the tokens that an engine will compute for a request: the rest of its prompt, and
    /// its answers.
    fn expected_tokens(&self, request: &Request, choice: &Choice) -> u64 {
        let answers =
            f64::from(request.sequences) * self.estimator.traffic.expected_answer_tokens(request);
        choice.destination.load.tokens + answers as u64
    }

    fn reserve(
        &mut self,
        now: Duration,
        pending: Pending,
        choice: Choice,
        charge: u64,
    ) -> Decision {
        let Pending {
            id,
            request,
            offer,
            arrived,
            ..
        } = pending;
        let placement = choice.assignment.placement();
        if !offer.host_prefixes.is_empty() {
            let speeds = &self.estimator.speeds;
            let seconds = speeds.overhead() + speeds.usual_seconds(choice.destination.load.work);
            self.pulls.price.earn_trial(seconds);
        }
        self.admission.move_to(id, placement.first());
        self.estimator.record_choice(&self.ledger, &request);
        self.shortlister
            .record_prompt(&self.ledger, &request, placement.first());
        self.ledger.reserve(
            now,
            id,
            request,
            placement,
            Origin::Scheduled { arrived, charge },
        );
        if offer.unseen_caches.contains(placement.first()) {
            self.ledger.keep_prompt(id, placement.first());
        }
        self.pulls
            .begin(Observer::new(now, &self.ledger, &self.estimator), id);
        Decision::Assigned(choice.assignment)
    }

    /// Takes a request out of the ledger, and returns it.
    fn release(&mut self, now: Duration, id: RequestId, ending: Ending) -> Option<Flight> {
        let flight = self.ledger.release(now, id, ending)?;
        self.pulls
            .end_request(now, (flight.placement.first(), id), ending);
        Some(flight)
    }
}

fn with_bounds(request: Request) -> Request {
    Request {
        sequences: request.sequences.clamp(1, MAX_SEQUENCES),
        ..request
    }
}

fn refusal(choice: &Choice) -> Decision {
    Decision::Refused {
        retry_after: choice.expected_wait.clamp(MIN_RETRY_AFTER, MAX_RETRY_AFTER),
    }
}

impl Scheduler {
    /// Records a request that was placed without this scheduler, or moves a known one to other
    /// engines.
    ///
    /// If `placement` is the one that this scheduler assigned, the call confirms that the request
    /// was sent. Only a confirmed request can mark its engine as
    /// [stalled](EngineLoad::stalled_since).
    ///
    /// Repeat the call once a second while the request runs, because the scheduler may ignore it.
    /// If three [scrapes](Self::record_scrape) in a row lack the requests that were announced for
    /// an engine, it ignores further announcements for that engine, until a scrape shows requests
    /// that may be the announced ones.
    ///
    /// The call does nothing if the placement sends the request to an unknown engine.
    /// [`placement`](Self::placement) shows whether the request is recorded. A pull (fetching a
    /// prefix from another engine) in the placement lowers the request's estimated work, but the
    /// scheduler does not learn from it. If a request was sent without its planned pull, announce
    /// the placement without the pull, so that the source engine is not blamed for a failure.
    ///
    /// Repeating the call for a recorded request is O(1). Any other call is O(requests at its
    /// engines + log waiting requests), plus a comparison of the request's prefix with those of a
    /// bounded number of requests at its engines.
    ///
    /// ```
    /// # use kvindex_scheduler::*;
    /// # use std::{sync::Arc, time::Duration};
    /// # let now = Duration::ZERO;
    /// # let mut scheduler = Scheduler::default();
    /// # let engine = scheduler.add_engine(now);
    /// let placement = Placement::new(Plan::serve(engine));
    /// scheduler.announce(now, RequestId(1), Request::unmatched(1000), placement);
    /// assert_eq!(scheduler.placement(RequestId(1)), Some(placement));
    /// ```
    pub fn announce(
        &mut self,
        now: Duration,
        id: RequestId,
        request: Request,
        placement: Placement,
    ) {
        let mut plan = placement.plan;
        if plan.decoder() == Some(plan.first()) {
            plan = Plan::serve(*plan.first()).with_pull(plan.pull().copied());
        }
        let known = |engine| self.ledger.exists(engine).then_some(engine);
        let Some(plan) = plan.filter_map(known) else {
            return;
        };
        let placement = Placement { plan, ..placement };
        let is_unchanged = self.ledger.flight(id).is_some_and(|flight| {
            let known = flight.placement.plan;
            let has_skipped_pull =
                known.pull().is_some() && plan.pull().is_none() && flight.prefilled_at.is_none();
            known.engines().eq(plan.engines()) && !has_skipped_pull
        });
        if is_unchanged {
            self.ledger.record_sent(id);
            return;
        }
        let (request, origin) = match self.release(now, id, Ending::Cancelled) {
            Some(flight) if flight.discounted_by.is_none() => (flight.request, flight.origin),
            _ => (with_bounds(request), Origin::Announced),
        };
        self.ledger.announce(now, id, request, placement, origin);
        if self.ledger.flight(id).is_some() {
            self.queue.take_admitted(id);
        }
        if self.queue.get(id).is_none() {
            self.follow_announced(now, id);
        }
    }

    /// Records how many tokens of a request's prompt the index shows in its engine's GPU cache. The
    /// prefill counts as ended once the prompt's last block appears. Returns false when further
    /// calls for this request are of no use.
    ///
    /// O(requests at the engine).
    ///
    /// ```
    /// # use kvindex_scheduler::*;
    /// # use std::{sync::Arc, time::Duration};
    /// # let now = Duration::ZERO;
    /// # let mut scheduler = Scheduler::default();
    /// # let engine = scheduler.add_engine(now);
    /// # let offer = Offer::new(Arc::new([Candidate::new(engine)].into_iter().collect()));
    /// let block_hashes: Vec<_> = (1..=625).collect();
    /// let request = Request { prefix: Prefix::new(&block_hashes, 16, 0), ..Request::matched(10_000) };
    /// let _ = scheduler.submit(now, RequestId(1), request, offer)?;
    /// assert!(scheduler.record_cached(now, RequestId(1), engine, 2000));
    /// assert_eq!(scheduler.load(engine).backlog_tokens, 8000);
    /// # Ok::<(), NoEngine>(())
    /// ```
    pub fn record_cached(
        &mut self,
        now: Duration,
        id: RequestId,
        engine: EngineId,
        tokens: u32,
    ) -> bool {
        let progress = self.ledger.record_cached(now, id, engine, tokens);
        if progress.is_complete {
            self.end_prefill(now, id);
        }
        progress.expects_more
    }

    /// Records that a prompt has just been computed. Releases the prefill engine of a pair.
    ///
    /// Call it when the first token arrives. The scheduler learns the engine's speed from that
    /// time.
    ///
    /// O(requests at the prefill engine). The release of a pair's engine also compares prefixes, as
    /// [`finish`](Self::finish) does.
    ///
    /// ```
    /// # use kvindex_scheduler::*;
    /// # use std::{sync::Arc, time::Duration};
    /// # let now = Duration::ZERO;
    /// # let mut scheduler = Scheduler::default();
    /// # let engine = scheduler.add_engine(now);
    /// # let offer = Offer::new(Arc::new([Candidate::new(engine)].into_iter().collect()));
    /// let _ = scheduler.submit(now, RequestId(1), Request::matched(1000), offer)?;
    /// assert_eq!(scheduler.load(engine).backlog_tokens, 1000);
    /// scheduler.end_prefill(now + Duration::from_millis(80), RequestId(1));
    /// assert_eq!(scheduler.load(engine).backlog_tokens, 0);
    /// # Ok::<(), NoEngine>(())
    /// ```
    pub fn end_prefill(&mut self, now: Duration, id: RequestId) {
        if let Some(flight) = self.ledger.flight(id)
            && flight.arrival().is_some()
            && flight.prefilled_at.is_none()
        {
            self.estimator.record_prompt(flight);
            let observer = Observer::new(now, &self.ledger, &self.estimator);
            self.pulls
                .record_first_token(observer, (flight.placement.first(), id));
        }
        let speeds = &mut self.estimator.speeds;
        if let Some((engine, sample)) = self.ledger.end_prefill(now, id, speeds.max_sample()) {
            speeds.record_prefill(engine, sample);
        }
        if self.ledger.flight(id).is_some() {
            self.admission.accept(&self.ledger, id);
        }
    }

    /// Records the tokens that a request has generated so far, in all its answers. Call it about
    /// once a second for a stream, and just before [`finish`](Self::finish) if the number is known.
    ///
    /// O(requests at the engine).
    ///
    /// ```
    /// # use kvindex_scheduler::*;
    /// # use std::{sync::Arc, time::Duration};
    /// # let now = Duration::ZERO;
    /// # let mut scheduler = Scheduler::default();
    /// # let engine = scheduler.add_engine(now);
    /// # let offer = Offer::new(Arc::new([Candidate::new(engine)].into_iter().collect()));
    /// scheduler.set_cache_tokens(engine, Some(10_000));
    /// let _ = scheduler.submit(now, RequestId(1), Request::matched(1000), offer)?;
    /// scheduler.end_prefill(now + Duration::from_millis(80), RequestId(1));
    ///
    /// // Generated tokens take space in the engine's KV cache.
    /// let before = scheduler.load(engine).occupancy;
    /// scheduler.record_output(now + Duration::from_secs(2), RequestId(1), 200);
    /// assert!(scheduler.load(engine).occupancy > before);
    /// # Ok::<(), NoEngine>(())
    /// ```
    pub fn record_output(&mut self, now: Duration, id: RequestId, tokens: u32) {
        let Some(flight) = self.ledger.flight(id) else {
            return;
        };
        let seconds = 1.0 + now.saturating_sub(flight.reserved_at).as_secs_f64();
        let plausible = MAX_TOKENS_PER_SECOND * seconds * f64::from(flight.request.sequences);
        let output = Output {
            tokens: tokens.min(plausible as u32),
            at: now,
        };
        if output.tokens <= flight.output.map_or(0, |before| before.tokens) {
            return;
        }
        if flight.arrival().is_some() {
            self.estimator.record_output(&self.ledger, flight, output);
        }
        self.ledger.record_output(id, output);
        self.admission.record_output(id, output.tokens);
    }

    /// Ends a request that waits or is in flight.
    ///
    /// Call it once for each request that was assigned, announced or put into the queue. Until
    /// then, the request counts as load and uses memory.
    ///
    /// O(requests at its engines + log waiting requests), plus a comparison of its prefix with
    /// those of a bounded number of these requests.
    ///
    /// ```
    /// # use kvindex_scheduler::*;
    /// # use std::{sync::Arc, time::Duration};
    /// # let now = Duration::ZERO;
    /// # let mut scheduler = Scheduler::default();
    /// # let engine = scheduler.add_engine(now);
    /// # let offer = Offer::new(Arc::new([Candidate::new(engine)].into_iter().collect()));
    /// let _ = scheduler.submit(now, RequestId(1), Request::matched(1000), offer)?;
    /// scheduler.finish(now + Duration::from_secs(2), RequestId(1), Ending::Served);
    /// assert_eq!(scheduler.load(engine).requests, 0);
    /// # Ok::<(), NoEngine>(())
    /// ```
    pub fn finish(&mut self, now: Duration, id: RequestId, ending: Ending) {
        if ending == Ending::Served
            && let Some(flight) = self.ledger.flight(id)
            && flight.request.ends_with_prefill()
        {
            self.end_prefill(now, id);
        }
        let Some(flight) = self.release(now, id, ending) else {
            self.drop_waiting(now, id);
            return;
        };
        match ending {
            Ending::Served | Ending::Expired => {
                self.admission
                    .end(now, &self.ledger, &self.estimator.speeds, id);
            }
            Ending::Cancelled | Ending::Failed => self.admission.cancel(now, &self.ledger, id),
        }
        let Origin::Scheduled { charge, .. } = flight.origin else {
            return;
        };
        let computed = match (ending, flight.arrival()) {
            (Ending::Served, Some(arrived)) => {
                let prompt = flight
                    .request
                    .tokens
                    .saturating_sub(flight.placement.cached_after_pull().all);
                let answers = self
                    .estimator
                    .record_end(now, &self.ledger, &flight, arrived);
                answers.map_or(charge, |answers| u64::from(prompt) + answers as u64)
            }
            (Ending::Failed, _) => 0,
            // Keep the tokens charged against the client's fair share: a client that disconnects
            // still caused work for its engine.
            _ => charge,
        };
        self.queue
            .settle(flight.request.precedence, charge, computed);
    }
}

impl Scheduler {
    /// Returns where a request in flight is, or `None` if it waits or is unknown. O(1).
    #[must_use]
    pub fn placement(&self, id: RequestId) -> Option<Placement> {
        Some(self.ledger.flight(id)?.placement)
    }

    /// Returns true if a request is reserved, but its engine's metrics show that it is not there.
    #[must_use]
    pub fn is_discounted(&self, id: RequestId) -> bool {
        let flight = self.ledger.flight(id);
        flight.is_some_and(|flight| flight.discounted_by.is_some())
    }

    /// Returns the state of the queue. O(1).
    #[must_use]
    pub fn queue_load(&self) -> QueueLoad {
        self.queue.load()
    }

    /// Returns the state of admission; `None` if no request has asked for it in the last ten
    /// minutes. O(conversations).
    #[must_use]
    pub fn admission_load(&self, now: Duration) -> Option<AdmissionLoad> {
        self.admission.is_in_use(now).then(|| AdmissionLoad {
            admitted: self.admission.admitted(now),
            waiting: self.queue.load().held_requests,
            hold_time: self.admission.hold_time(),
        })
    }

    /// Returns the state of an engine. An unknown engine has no load. O(1).
    #[must_use]
    pub fn load(&self, id: EngineId) -> EngineLoad {
        if !self.ledger.exists(id) {
            return EngineLoad {
                slowness: 1.0,
                ..EngineLoad::default()
            };
        }
        let engine = self.ledger.engine(id);
        let speeds = &self.estimator.speeds;
        EngineLoad {
            requests: engine.request_count(),
            waiting_requests: self.queue.destinations().at(id).requests,
            discounted_requests: engine.discounted_requests(),
            other_requests: engine.other_sequences().ceil() as u64,
            backlog_tokens: self.estimator.backlog_tokens(engine),
            backlog: speeds.expected_time(id, self.estimator.backlog(engine)),
            context_tokens: engine.context as u64,
            batch_slots: engine.slot_limit(),
            occupancy: engine.occupancy(),
            slowness: speeds.slowness(id),
            stalled_since: self.ledger.stalls.since(id),
        }
    }

    /// Returns the time that a typical engine needs to compute an uncached prompt.
    #[must_use]
    pub fn prefill_time(&self, tokens: u32) -> Duration {
        let speeds = &self.estimator.speeds;
        let work = Work::for_prompt(tokens, Cached::default());
        duration(speeds.overhead() + speeds.usual_seconds(work))
    }

    /// Returns the number of prefills so far that have expired without progress.
    #[must_use]
    pub fn stalled_prefills(&self) -> u64 {
        self.ledger.stalled_prefills
    }
}

#[cfg(test)]
mod example_test;
