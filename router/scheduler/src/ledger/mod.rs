//! The ledger: the requests in flight at each engine, and the engine that served each conversation
//! last. An engine's *context* is the total tokens of the conversations that it served last,
//! decayed by age.
//!
//! Callers' reports fill the ledger, and the engines' metrics correct it (`scrapes.rs`). A
//! prefill's progress is inferred from its blocks appearing in the index. The ledger counts tokens
//! and sequences; the `estimate` module turns them into seconds.
//!
//! | case | correction |
//! |---|---|
//! | the metrics show more requests | The surplus counts as the load of other clients. |
//! | the metrics show fewer | A reservation is discounted within seconds (`scrapes.rs`). |
//! | the metrics keep lacking announced requests | Further ones are ignored (`announcements.rs`). |
//! | a prefill makes no progress | It expires, and counts as a failure (`prefills.rs`). |
//! | a whole rank makes no progress | It gets only an occasional trial request (`stalls.rs`). |
//!
//! A prefill expires so that requests do not wait for it forever. A request itself never expires
//! here: a node ends the reservations of a silent caller when their lease runs out.

mod announcements;
mod batch_slots;
mod conversations;
mod engine;
mod flight;
mod live_tokens;
mod pauses;
mod prefills;
mod recent_prompts;
mod scrapes;
mod stalls;

use foldhash::HashMap;
use kvindex_core::internal::least_match_of_prefix;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::assignment::Placement;
use crate::engine_set::{EngineId, EngineSet};
use crate::reports::Ending;
use crate::request::{Hint, Request, RequestId};
use crate::work::Work;
pub(crate) use conversations::PlacedTurn;
use conversations::{CONTEXT_DECAY_TIME, LastTurns};
pub(crate) use engine::EngineAccount;
use engine::WarmUp;
pub(crate) use flight::{Flight, Origin, Output};
use live_tokens::LiveTokens;
use prefills::PrefillProgress;
pub(crate) use prefills::PrefillSample;
use stalls::Stalls;

/// How long after an engine's removal new requests may still list it in their offer (their
/// candidate engines). Its id is not reused while a request submitted before the end of that period
/// still waits.
const REUSE_DELAY: Duration = Duration::from_secs(600);
/// Fraction of an even share of the requests that a new engine should receive during its warm-up.
const WARM_UP_SHARE: f64 = 0.75;
/// A request that is served within this time may end before the index shows its prompt.
const INDEX_DELAY: Duration = Duration::from_millis(500);
/// An engine with requests counts as working for this long after its last progress.
const WORKING_TIME: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// Accounts, indexed by `EngineId`. A removed engine stays until its id is reused.
    engines: Vec<EngineAccount>,
    present: EngineSet,
    /// The present engines that take new requests.
    available: EngineSet,
    /// The engines that are drained or probably down. Each waiting request keeps a snapshot of this
    /// set from its arrival.
    unwanted: Arc<EngineSet>,
    /// Removed engines with their removal times, oldest first.
    removed: VecDeque<(EngineId, Duration)>,
    /// The engines that have changed since `take_changed`.
    changed: EngineSet,
    flights: HashMap<RequestId, Flight>,
    conversations: LastTurns,
    pub(crate) live: LiveTokens,
    reservations: u64,
    /// Number of requests that each engine would have received so far under an even distribution.
    even_share: f64,
    /// The time up to which the contexts are decayed.
    aged_at: Duration,
    /// End of the grace period after a failover. Until then, requests that an engine reports but
    /// the ledger lacks may have been placed by another scheduler, so they do not indicate other
    /// clients.
    incomplete_until: Duration,
    pub(crate) stalled_prefills: u64,
    pub(crate) stalls: Stalls,
}

/// A prefill's progress according to the index.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct IndexProgress {
    pub(crate) is_complete: bool,
    /// Whether the index is expected to show more of the prompt.
    pub(crate) expects_more: bool,
}

impl Ledger {
    /// Adds an engine. `oldest_offer` is a lower bound on the submission times of the waiting
    /// requests.
    pub(crate) fn add_engine(&mut self, now: Duration, oldest_offer: Duration) -> EngineId {
        let id = self.reuse_number(now, oldest_offer).unwrap_or_else(|| {
            self.engines.push(EngineAccount::default());
            EngineId(self.engines.len() as u32 - 1)
        });
        self.present.insert(id);
        self.set_available(id, true);
        self.mark_as_new(now, id);
        id
    }

    fn mark_as_new(&mut self, now: Duration, id: EngineId) {
        let warm_up = WarmUp {
            until: now + CONTEXT_DECAY_TIME,
            even_share_before: self.even_share,
            requests: 0.0,
        };
        self.engine_mut(id).warm_up = (self.reservations > 0).then_some(warm_up);
    }

    /// Returns the number of requests by which a new engine is below its warm-up share.
    pub(crate) fn lacking_requests(&self, engine: &EngineAccount) -> f64 {
        let Some(warm_up) = engine.warm_up else {
            return 0.0;
        };
        let share = WARM_UP_SHARE * (self.even_share - warm_up.even_share_before);
        (share - warm_up.requests).max(0.0)
    }

    fn reuse_number(&mut self, now: Duration, oldest_offer: Duration) -> Option<EngineId> {
        let (id, removed_at) = *self.removed.front()?;
        if oldest_offer < removed_at + REUSE_DELAY {
            return None;
        }
        self.removed.pop_front();
        let engine = self.engine(id);
        if engine.request_count() + engine.discounted_requests() > 0 {
            self.removed.push_back((id, now));
            return None;
        }
        let engine = self.engine_mut(id);
        engine.restart(now);
        engine.cache_tokens = None;
        engine.host_tokens = None;
        engine.faults = 0.0;
        Some(id)
    }

    pub(crate) fn remove_engine(&mut self, now: Duration, id: EngineId) {
        if self.present.contains(id) {
            self.set_available(id, false);
            self.restart_engine(now, id);
            self.present.remove(id);
            self.removed.push_back((id, now));
        }
    }

    pub(crate) fn set_available(&mut self, id: EngineId, is_available: bool) {
        if !self.present.contains(id) || self.available.contains(id) == is_available {
            return;
        }
        if is_available {
            self.available.insert(id);
        } else {
            self.available.remove(id);
        }
        self.changed.insert(id);
    }

    pub(crate) fn set_unwanted(&mut self, engines: &EngineSet) {
        if *self.unwanted == *engines {
            return;
        }
        let affected = self.unwanted.union(engines).intersection(&self.present);
        self.changed.extend(affected.iter());
        self.unwanted = Arc::new(engines.clone());
    }

    pub(crate) fn unwanted(&self) -> &Arc<EngineSet> {
        &self.unwanted
    }

    pub(crate) fn set_cache_tokens(&mut self, id: EngineId, tokens: Option<u64>) {
        let tokens = tokens.filter(|tokens| *tokens > 0);
        if self.exists(id) && self.engine(id).cache_tokens != tokens {
            self.engine_mut(id).cache_tokens = tokens;
        }
    }

    pub(crate) fn set_host_tokens(&mut self, id: EngineId, tokens: Option<u64>) {
        if let Some(engine) = self.engines.get_mut(id.index()) {
            engine.host_tokens = tokens.filter(|tokens| *tokens > 0);
        }
    }

    pub(crate) fn restart_engine(&mut self, now: Duration, id: EngineId) {
        if self.exists(id) {
            self.engine_mut(id).restart(now);
            self.stalls.end(id);
            self.mark_as_new(now, id);
        }
    }

    pub(crate) fn clear_cache(&mut self, id: EngineId) {
        if self.exists(id) {
            self.engine_mut(id).clear_cache();
        }
    }

    /// Returns true if the id was ever assigned to an engine. `engine` and `engine_mut` panic on
    /// any other id.
    pub(crate) fn exists(&self, id: EngineId) -> bool {
        id.index() < self.engines.len()
    }

    pub(crate) fn is_present(&self, id: EngineId) -> bool {
        self.present.contains(id)
    }

    pub(crate) fn engine(&self, id: EngineId) -> &EngineAccount {
        &self.engines[id.index()]
    }

    fn engine_mut(&mut self, id: EngineId) -> &mut EngineAccount {
        self.changed.insert(id);
        &mut self.engines[id.index()]
    }

    pub(crate) fn present(&self) -> &EngineSet {
        &self.present
    }

    pub(crate) fn available(&self) -> &EngineSet {
        &self.available
    }

    /// Returns the engines that have changed since the last call.
    pub(crate) fn take_changed(&mut self) -> EngineSet {
        std::mem::take(&mut self.changed)
    }
}

impl Ledger {
    /// Returns the previous turn (request) of this request's conversation, unless that turn's
    /// engine has since restarted or been removed.
    pub(crate) fn last_turn(&self, request: &Request) -> Option<PlacedTurn> {
        let turn = self.conversations.get(request.conversation?)?;
        self.is_current(turn).then_some(turn)
    }

    /// Returns true if a turn is still in prefill, so that no request can be a follow-up to it yet.
    pub(crate) fn is_unanswered(&self, turn: PlacedTurn) -> bool {
        self.engine(turn.engine).prefills.contains(turn.request)
    }

    /// Returns true if a request is in flight and its prefill is known or estimated to be complete.
    pub(crate) fn is_answered(&self, id: RequestId) -> bool {
        self.flight(id)
            .is_some_and(|flight| !self.is_unanswered(flight.turn))
    }

    /// Ends the prefill of the previous turn if `request` repeats that turn and adds to it.
    ///
    /// Such a request contains the previous answer, so that turn has ended, although the caller's
    /// report has not arrived yet. If the index cannot see the engine's cache (`unseen_caches`),
    /// only a report can end a prefill, so the engine would otherwise still look busy with the
    /// whole prompt.
    pub(crate) fn end_answered_turn(
        &mut self,
        now: Duration,
        request: &Request,
        unseen_caches: &EngineSet,
    ) {
        let Some(Hint::SentOnly(engine, sent)) = request.hint else {
            return;
        };
        let Some(turn) = self.last_turn(request) else {
            return;
        };
        let repeats_turn = engine == turn.engine
            && sent >= least_match_of_prefix(turn.tokens, request.prefix.block_size);
        let is_next_turn = repeats_turn && request.tokens > turn.tokens;
        if is_next_turn && unseen_caches.contains(engine) && self.is_unanswered(turn) {
            // The elapsed time includes decoding, so it is not a valid sample of the prefill speed.
            self.engine_mut(engine).prefills.discard_sample();
            self.end_prefill(now, turn.request, Duration::MAX);
        }
    }

    /// Returns the engine whose live tokens include a request's conversation, and its part of them.
    pub(crate) fn own_live_tokens(&self, request: &Request) -> Option<(EngineId, f64)> {
        self.live
            .holder_and_tokens(request.conversation?, &self.engines)
    }

    /// Returns a turn's contribution to its engine's context, in tokens.
    pub(crate) fn turn_context(&self, turn: PlacedTurn) -> f64 {
        turn.context(self.aged_at)
    }

    fn is_current(&self, turn: PlacedTurn) -> bool {
        self.engine(turn.engine).incarnation == turn.incarnation
    }

    /// Subtracts `old` from its engine's context, and adds `new` to its engine's context.
    fn replace_context(&mut self, old: Option<PlacedTurn>, new: Option<PlacedTurn>) {
        if let Some(turn) = old.filter(|turn| self.is_current(*turn)) {
            let tokens = self.turn_context(turn);
            let engine = self.engine_mut(turn.engine);
            engine.context = (engine.context - tokens).max(0.0);
        }
        if let Some(turn) = new.filter(|turn| self.is_current(*turn)) {
            let tokens = self.turn_context(turn);
            self.engine_mut(turn.engine).context += tokens;
        }
    }
}

impl Ledger {
    pub(crate) fn flight(&self, id: RequestId) -> Option<&Flight> {
        self.flights.get(&id)
    }

    pub(crate) fn reserve(
        &mut self,
        now: Duration,
        id: RequestId,
        request: Request,
        placement: Placement,
        origin: Origin,
    ) {
        self.reservations += 1;
        self.even_share += placement.engines().count() as f64 / self.available.len().max(1) as f64;
        let number = self.reservations;
        for engine in placement.engines() {
            let engine = self.engine_mut(engine);
            engine.add_request(id, &request);
            engine.last_chosen = number;
        }
        let engine = self.engine_mut(placement.first());
        engine.prefills.begin(now, id, &request, placement);
        if origin == Origin::Announced || engine.occupancy() > 1.0 || engine.is_shared(now) {
            engine.prefills.discard_sample();
        }
        engine.has_served_beyond_device |= placement.cached.all > placement.cached.device;
        let context_tokens = match (origin, request.conversation) {
            (Origin::Announced, _) => 0,
            (Origin::Scheduled { .. }, Some(_)) => request.tokens,
            // Without a conversation key, add only the uncached tokens. The cached part is probably
            // the previous turn, which is in the context already.
            (Origin::Scheduled { .. }, None) => request.tokens.saturating_sub(placement.cached.all),
        };
        let capacity = engine.cache_tokens.unwrap_or(u64::MAX);
        let context_tokens = u64::from(context_tokens).min(capacity) as u32;
        let turn = PlacedTurn {
            request: id,
            engine: placement.first(),
            incarnation: engine.incarnation,
            tokens: request.tokens,
            context_tokens,
            at: self.aged_at,
        };
        let key = request.conversation;
        let previous_turn = key.and_then(|key| self.conversations.replace(key, Some(turn)));
        self.replace_context(previous_turn, Some(turn));
        if let Some(key) = key {
            self.live.begin_turn(now, key, turn, &mut self.engines);
        }
        let flight = Flight {
            request,
            placement,
            origin,
            is_placed_by_caller: false,
            is_reported_sent: false,
            reserved_at: now,
            prefilled_at: None,
            confirmed_at: None,
            output: None,
            discounted_by: None,
            turn,
            previous_turn,
        };
        self.flights.insert(id, flight);
        if self.stalls.since(placement.first()).is_some() {
            self.stalls.record_request(now, placement.first());
            self.update_stalls(now);
        }
    }

    /// Records that a request's caller has confirmed its placement.
    pub(crate) fn record_sent(&mut self, id: RequestId) {
        if let Some(flight) = self.flights.get_mut(&id) {
            flight.is_reported_sent = !flight.is_placed_by_caller;
        }
    }

    /// Keeps treating a request's prompt as cached on `engine` after the request ends. Used when
    /// the index cannot see that engine's cache.
    pub(crate) fn keep_prompt(&mut self, id: RequestId, engine: EngineId) {
        self.engine_mut(engine).recent_prompts.keep(id);
    }

    /// Reserves the engines for a request that a caller placed itself (an *announcement*). Does
    /// nothing if recently announced requests were repeatedly missing from the metrics of one of
    /// those engines.
    pub(crate) fn announce(
        &mut self,
        now: Duration,
        id: RequestId,
        request: Request,
        placement: Placement,
        origin: Origin,
    ) {
        let has_budget =
            |engine: EngineId| self.engines[engine.index()].announcements.try_acquire(now);
        if !placement.engines().all(has_budget) {
            return;
        }
        self.reserve(now, id, request, placement, origin);
        if let Some(flight) = self.flights.get_mut(&id) {
            flight.is_placed_by_caller = true;
        }
    }

    /// Records that the index shows the first `tokens` of a request's prompt in an engine's GPU
    /// cache.
    pub(crate) fn record_cached(
        &mut self,
        now: Duration,
        id: RequestId,
        engine_id: EngineId,
        tokens: u32,
    ) -> IndexProgress {
        let Some(engine) = self.engines.get_mut(engine_id.index()) else {
            return IndexProgress::default();
        };
        let backlog = engine.prefills.left;
        let is_unconfirmed = engine.recent_prompts.record_cached(now, id, tokens);
        let progress = engine.prefills.record_cached(now, id, tokens);
        let expects_more = is_unconfirmed || engine.prefills.expects_more(id, tokens);
        if engine.prefills.left != backlog {
            self.changed.insert(engine_id);
        }
        if let Some(flight) = self.flights.get_mut(&id) {
            // Detect the prompt's first new blocks from `flight` too. The prefill may count as
            // ended before they appear in the index, and `progress` then reports no change.
            let is_first_sign = flight.confirmed_at.is_none()
                && flight.placement.first() == engine_id
                && tokens > flight.placement.cached.device;
            if is_first_sign {
                engine.prefills.record_shown();
            }
            if is_first_sign || progress != PrefillProgress::Unchanged {
                flight.confirmed_at = Some(now);
                self.record_progress(now, engine_id);
            }
        }
        IndexProgress {
            is_complete: progress == PrefillProgress::Complete,
            expects_more,
        }
    }

    /// Records the end of a prefill. Returns a sample of the engine's prefill speed if the engine
    /// has no more prompts to compute, or has been prefilling for `max_period`.
    pub(crate) fn end_prefill(
        &mut self,
        now: Duration,
        id: RequestId,
        max_period: Duration,
    ) -> Option<(EngineId, PrefillSample)> {
        let flight = self.flights.get_mut(&id)?;
        flight.prefilled_at.get_or_insert(now);
        let placement = flight.placement;
        self.record_progress(now, placement.first());
        let engine = self.engine_mut(placement.first());
        let sample = engine.prefills.end(now, id, max_period);
        if engine.occupancy() > 1.0 || engine.is_shared(now) {
            engine.prefills.discard_sample();
        }
        engine.recent_prompts.record_end(now, id);
        if placement.plan.is_pair() {
            engine.remove_request(now, id);
        }
        Some((placement.first(), sample?))
    }

    pub(crate) fn record_output(&mut self, id: RequestId, output: Output) {
        let Some(flight) = self.flights.get_mut(&id) else {
            return;
        };
        flight.output = Some(output);
        let engine = flight.placement.responder();
        self.engine_mut(engine).set_output(id, output.tokens);
        self.record_progress(output.at, engine);
    }

    /// Ends a request, and returns it.
    pub(crate) fn release(
        &mut self,
        now: Duration,
        id: RequestId,
        ending: Ending,
    ) -> Option<Flight> {
        let flight = self.flights.remove(&id)?;
        let is_void = matches!(ending, Ending::Cancelled | Ending::Failed);
        if let Some(key) = flight.request.conversation {
            self.live.end_turn(now, key, id, is_void, &mut self.engines);
        }
        if let Some(engine) = flight.discounted_by {
            let discounted = &mut self.engine_mut(engine).discounted;
            discounted.requests -= 1;
            discounted.sequences = discounted
                .sequences
                .saturating_sub(flight.request.sequences);
            return Some(flight);
        }
        if ending == Ending::Served
            && flight.confirmed_at.is_none()
            && now > flight.reserved_at + INDEX_DELAY
        {
            let engine = self.engine_mut(flight.placement.first());
            engine.prefills.record_missed(id);
        }
        self.unload(now, id, &flight);
        if is_void {
            self.forget_prompt(id, &flight);
        }
        if ending == Ending::Failed {
            for engine in flight.placement.engines() {
                self.engine_mut(engine).record_fault();
            }
            // Keep counting the request's context. An engine that fails every request would
            // otherwise always have the emptiest cache.
            self.replace_context(None, Some(flight.turn));
        }
        Some(flight)
    }

    /// Takes a request out of its engines' load.
    fn unload(&mut self, now: Duration, id: RequestId, flight: &Flight) {
        for engine in flight.placement.engines() {
            self.engine_mut(engine).remove_request(now, id);
        }
    }

    /// Undoes the assumption that a request's engines cache its prompt.
    fn forget_prompt(&mut self, id: RequestId, flight: &Flight) {
        for engine in flight.placement.engines() {
            self.engine_mut(engine).recent_prompts.remove(id);
        }
        if let Some(key) = flight.request.conversation {
            let last_turn = self.conversations.get(key);
            if last_turn != Some(flight.turn) {
                // A later request, such as a retry reserved before this attempt's end was known,
                // may have replaced this one as the last turn. Remove this attempt from its
                // `previous_turn`, so that the attempt is not restored if the retry fails too.
                if let Some(later) = last_turn.and_then(|turn| self.flights.get_mut(&turn.request))
                    && later.previous_turn == Some(flight.turn)
                {
                    later.previous_turn = flight.previous_turn;
                }
                return;
            }
            self.conversations.replace(key, flight.previous_turn);
        }
        self.replace_context(Some(flight.turn), flight.previous_turn);
    }
}

impl Ledger {
    /// Drops the prefills that should have ended. `expected` and `longest` return the expected and
    /// the worst-case duration of work at an engine.
    pub(crate) fn expire_prefills(
        &mut self,
        now: Duration,
        expected: impl Fn(EngineId, Work) -> Duration,
        longest: impl Fn(EngineId, Work) -> Duration,
    ) {
        for (engine, id) in self.engines.iter_mut().zip((0..).map(EngineId)) {
            if engine.prefills.is_empty() {
                continue;
            }
            if engine.has_queue() && engine.decoding() > 0.0 {
                engine.prefills.postpone_stall(now);
            }
            while let Some(request) = engine
                .prefills
                .pop_estimated(now, |work| expected(id, work))
            {
                engine.recent_prompts.record_end(now, request);
                self.changed.insert(id);
            }
            if let Some(request) = engine.prefills.pop_stalled(now, |work| longest(id, work)) {
                engine.recent_prompts.record_end(now, request);
                engine.record_fault();
                self.stalled_prefills += 1;
                self.changed.insert(id);
                let flight = self.flights.get(&request);
                if flight.is_some_and(|flight| flight.is_reported_sent) && self.present.contains(id)
                {
                    self.stalls.begin(now.max(engine.working_until), id);
                }
            }
        }
        self.update_stalls(now);
    }

    fn record_progress(&mut self, now: Duration, engine: EngineId) {
        self.engines[engine.index()].working_until = now + WORKING_TIME;
        self.stalls.end(engine);
    }

    /// Recomputes which stalled engines are discredited (their matches are ignored) or avoided.
    /// O(engines) while an engine is stalled.
    fn update_stalls(&mut self, now: Duration) {
        if self.stalls.is_empty() {
            return;
        }
        let is_working = |id: &EngineId| {
            let engine = self.engine(*id);
            let is_idle = engine.request_count() == 0;
            self.stalls.since(*id).is_none() && (is_idle || now < engine.working_until)
        };
        let wanted = self.available.difference(&self.unwanted);
        let working_engines = wanted.iter().filter(is_working).count();
        self.stalls.update(now, working_engines);
    }

    /// Decays each engine's context and failure count, and expires its stale metrics.
    /// `oldest_match` is a lower bound on the times of the waiting requests' index lookups.
    /// O(engines + recent conversations).
    pub(crate) fn age(&mut self, now: Duration, oldest_match: Duration) {
        let elapsed = now.saturating_sub(self.aged_at);
        self.aged_at = now;
        self.live.age(now, &mut self.engines);
        let mut limits: Vec<_> = self
            .engines
            .iter()
            .filter_map(|engine| engine.batch_slots.learnt())
            .collect();
        limits.sort_unstable();
        limits.dedup();
        for engine in &mut self.engines {
            engine.age(now, elapsed);
            engine.batch_slots.borrow(&limits);
            engine.recent_prompts.forget_indexed(oldest_match);
        }
        self.changed = self.changed.union(&self.present);
    }
}
