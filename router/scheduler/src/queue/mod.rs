//! The queue: which requests wait (`backpressure.rs`), in which order (`order.rs`), and for which
//! engines (`destinations.rs`). Each request belongs to a *flow*, a group of requests with one fair
//! share, and its tokens are *charged* to that flow.
//!
//! A request waits either for its best engine, or for [admission](crate::admission). The latter
//! kind is *held*. Held requests have no engine yet, so they count as no engine's load and are
//! ordered separately.
//!
//! - A client that leaves before the first token still uses up its flow's share. A request that an
//!   engine fails does not.
//! - A sheddable request is refused if its expected wait exceeds `SHEDDING_WAIT` at every engine,
//!   or after that time in the queue, or at its timeout if that is shorter.
//! - At its deadline, a request passes the queue, or is refused if it has asked for that.
//! - The age that a caller claims counts toward the deadline, and in the order within the caller's
//!   own flow. It never counts between flows, where it would let a caller overtake others.
//! - If the queue's memory is full, a request goes to an engine at once.

mod backpressure;
mod destinations;
mod order;
mod positions;

use foldhash::HashMap;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::candidates::Offer;
use crate::engine_set::{EngineId, EngineSet};
use crate::policy::Policy;
use crate::reports::QueueLoad;
use crate::request::{DeadlineAction, Precedence, Request, RequestId};
pub(crate) use backpressure::{Backpressure, WaitRule};
pub(crate) use destinations::{Destination, Destinations, PlannedLoad};
use order::{Order, OrderKey};
use positions::{SavedPosition, SavedPositions};

/// Memory limit for waiting requests: about 7,000 prompts of 100,000 tokens. Further requests do
/// not wait.
const MAX_BYTES: usize = 32 << 20;
/// Estimated bytes of a waiting request in the queue's tables.
const TABLE_BYTES: usize = 256;
/// Cap on a request's *claimed age*, the time that its caller says it has already waited. Applies
/// to the queue order and to the reported wait.
const MAX_AGE: Duration = Duration::from_secs(3600);
/// A sheddable request (one that may be dropped under load) is refused if its expected or actual
/// wait exceeds this. Users notice such a wait.
pub(crate) const SHEDDING_WAIT: Duration = Duration::from_secs(2);
/// Interval at which waiting requests are *repriced* (their best engine is chosen again) when
/// engines change but no backpressure eases.
const REPRICING_INTERVAL: Duration = Duration::from_millis(100);

/// A request that has no engine yet.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) id: RequestId,
    pub(crate) request: Request,
    pub(crate) offer: Offer,
    /// The arrival time, which is also when the request's prompt was looked up in the index.
    pub(crate) arrived: Duration,
    /// The engines that were drained or probably down when the request arrived. The caller already
    /// accounted for them when it listed the candidates in `offer`.
    pub(crate) unwanted: Arc<EngineSet>,
    /// The engines that may compute the prompt, if admission restricts them.
    pub(crate) admitted_to: Option<EngineSet>,
}

impl Pending {
    fn deadline(&self) -> Duration {
        let mut timeout = self.request.queue_timeout;
        if self.request.precedence.is_sheddable {
            timeout = timeout.min(SHEDDING_WAIT);
        }
        let time_left = timeout.saturating_sub(self.request.age);
        self.arrived.saturating_add(time_left)
    }

    pub(crate) fn is_refused_at_deadline(&self) -> bool {
        self.request.at_deadline == DeadlineAction::Refuse || self.request.precedence.is_sheddable
    }

    /// Returns the request's total wait so far, including its claimed age.
    pub(crate) fn waited(&self, now: Duration) -> Duration {
        self.claimed_age() + now.saturating_sub(self.arrived)
    }

    fn claimed_age(&self) -> Duration {
        self.request.age.min(MAX_AGE)
    }

    /// Returns the request's memory use, excluding the candidates, which many requests share.
    fn bytes(&self) -> usize {
        let offer = &self.offer;
        let offer_bytes = offer.excluded.heap_bytes()
            + offer.matches.heap_bytes()
            + offer.host_prefixes.heap_bytes();
        size_of::<Entry>() + TABLE_BYTES + self.request.prefix.heap_bytes() + offer_bytes
    }

    fn candidates_address(&self) -> usize {
        Arc::as_ptr(&self.offer.candidates).addr()
    }
}

/// The size of a request, for ordering the queue.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestSize {
    /// The prefill time, given the best match.
    pub(crate) prefill_time: Duration,
    /// The tokens that the request's flow is expected to be charged.
    pub(crate) tokens: u64,
}

/// A request that waits for admission.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HeldRequest {
    /// The free cache capacity that the request needs, in tokens.
    pub(crate) own_tokens: u32,
    /// When this scheduler first held the request, or an earlier attempt of it.
    pub(crate) since: Duration,
    /// The age that the caller claimed at that time.
    claimed_age: Duration,
}

/// What a request waits for.
#[derive(Debug, Clone, Copy)]
enum Awaited {
    Engine(Destination),
    Admission(HeldRequest),
}

#[derive(Debug)]
struct Entry {
    pending: Pending,
    key: OrderKey,
    awaited: Awaited,
    bytes: usize,
    /// Whether a short prompt overtook this request to join its engine's long prefill backlog,
    /// after this request had waited longer than its own prefill time. If so, this request stops
    /// waiting, unless it competes with another flow or a higher priority.
    is_passed: bool,
}

/// Sort key for each engine's requests: by priority, then by the `OrderKey` that orders requests
/// within a flow. Claimed ages are ignored, because they must give no advantage over other flows.
type EngineKey = (EngineId, Reverse<i32>, OrderKey);

impl Entry {
    fn engine_key(&self, destination: Destination) -> EngineKey {
        let priority = self.pending.request.precedence.priority;
        let key = order_key(&self.pending, self.key.due, Duration::ZERO);
        (destination.engine, Reverse(priority), key)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Queue {
    entries: HashMap<RequestId, Entry>,
    order: Order,
    /// The order of the held requests. Receives the same charges as `order`, so that flows get the
    /// same fair share of admissions as of computed tokens.
    held_order: Order,
    held: HeldLoad,
    saved_positions: SavedPositions,
    /// When the held requests were last checked against the engines' free capacity.
    held_passed_at: Duration,
    deadlines: BTreeSet<(Duration, RequestId)>,
    destinations: Destinations,
    /// The waiting requests, sorted by destination engine.
    by_engine: BTreeSet<EngineKey>,
    /// Reference count of each candidate set, keyed by its address. Each set counts once in
    /// `bytes`.
    candidate_users: HashMap<usize, usize>,
    bytes: usize,
    overflows: u64,
    /// Each engine's backpressure as of its last change, indexed by `EngineId`.
    backpressures: Vec<Backpressure>,
    /// The engines whose backpressure eased since the last pass.
    opened: EngineSet,
    has_changes: bool,
    passed_at: Duration,
}

/// Sums over the held requests.
#[derive(Debug, Clone, Copy, Default)]
struct HeldLoad {
    requests: usize,
    tokens: u64,
}

/// One repricing pass over the waiting requests.
#[derive(Debug)]
pub(crate) struct Pass {
    pub(crate) cause: PassCause,
    /// The engines whose backpressure eased since the last pass.
    pub(crate) opened: EngineSet,
}

/// Why the waiting requests are priced again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PassCause {
    /// Backpressure eased at some engines. The pass ends once all of them are under backpressure
    /// again.
    Opened,
    /// Engine state changed, so requests may prefer other engines.
    Changed,
}

impl Queue {
    pub(crate) fn record_arrival(&mut self, now: Duration, precedence: Precedence) {
        self.order.record_arrival(now, precedence);
        self.held_order.record_arrival(now, precedence);
    }

    /// Returns the rule that decides whether a request waits.
    pub(crate) fn wait_rule(&self, now: Duration, pending: &Pending) -> WaitRule {
        if pending.request.policy != Policy::Cost || pending.request.queue_timeout.is_zero() {
            WaitRule::Never
        } else if self.order.has_rival(now, pending.request.precedence) {
            WaitRule::UntilSlotIsFree
        } else if self
            .entries
            .get(&pending.id)
            .is_some_and(|entry| entry.is_passed)
        {
            WaitRule::Never
        } else {
            WaitRule::BehindLongPrompts(pending.request.precedence.urgency())
        }
    }

    /// Records that a new request is sent to an engine without waiting.
    ///
    /// Short prompts could keep a backlog long indefinitely. So each one that joins a long backlog
    /// also releases the first request waiting for that engine, if that request has the same flow
    /// and priority and has waited longer than its own prefill time.
    pub(crate) fn record_passing(
        &mut self,
        now: Duration,
        precedence: Precedence,
        engine: EngineId,
    ) {
        if !self.backpressure(engine).has_long_backlog() {
            return;
        }
        let first = self.first_planned_at(engine);
        if let Some(entry) = first.and_then(|id| self.entries.get_mut(&id))
            && entry.pending.request.precedence == precedence
            && entry.key.due < now
        {
            entry.is_passed = true;
        }
    }

    pub(crate) fn has_memory_for(&self, pending: &Pending) -> bool {
        self.bytes + pending.bytes() + self.unshared_bytes(pending) <= MAX_BYTES
    }

    /// Returns the memory use of a request's candidates, or 0 if a queued request shares them.
    fn unshared_bytes(&self, pending: &Pending) -> usize {
        if self
            .candidate_users
            .contains_key(&pending.candidates_address())
        {
            0
        } else {
            pending.offer.candidates.heap_bytes()
        }
    }

    /// Counts a request that should have waited, but exceeded the queue's memory limit.
    pub(crate) fn count_overflow(&mut self) {
        self.overflows += 1;
    }

    pub(crate) fn insert(&mut self, pending: Pending, size: RequestSize, destination: Destination) {
        let due = pending.arrived + size.prefill_time;
        let key = order_key(&pending, due, pending.claimed_age());
        self.order
            .insert(pending.request.precedence, key, size.tokens);
        self.destinations.add(destination);
        let entry = self.new_entry(pending, key, Awaited::Engine(destination));
        self.by_engine.insert(entry.engine_key(destination));
        self.entries.insert(key.id, entry);
    }

    /// Adds a request that waits for admission.
    pub(crate) fn hold(&mut self, pending: Pending, own_tokens: u32) {
        let saved_position = self.saved_positions.take(pending.request.conversation);
        let held = HeldRequest {
            own_tokens,
            since: saved_position.map_or(pending.arrived, |place| place.since),
            claimed_age: saved_position.map_or(pending.claimed_age(), |place| place.claimed_age),
        };
        let key = order_key(&pending, held.since, held.claimed_age);
        self.held_order
            .insert(pending.request.precedence, key, own_tokens.into());
        self.held.requests += 1;
        self.held.tokens += u64::from(own_tokens);
        let entry = self.new_entry(pending, key, Awaited::Admission(held));
        self.entries.insert(key.id, entry);
    }

    /// Creates a request's entry, registering its deadline and memory use.
    fn new_entry(&mut self, pending: Pending, key: OrderKey, awaited: Awaited) -> Entry {
        let bytes = pending.bytes();
        // Register a held request's deadline only if the request is to be refused at that deadline.
        // A held request is never sent just because it timed out, as it would evict an admitted
        // conversation from the cache.
        if matches!(awaited, Awaited::Engine(_)) || pending.is_refused_at_deadline() {
            self.deadlines.insert((pending.deadline(), pending.id));
        }
        self.bytes += bytes + self.unshared_bytes(&pending);
        *self
            .candidate_users
            .entry(pending.candidates_address())
            .or_default() += 1;
        Entry {
            pending,
            key,
            awaited,
            bytes,
            is_passed: false,
        }
    }

    /// Removes a request. If it was held, its queue position is saved for a retry.
    pub(crate) fn remove(&mut self, now: Duration, id: RequestId) -> Option<Pending> {
        if let Some((pending, held)) = self.get_held(id) {
            let place = SavedPosition {
                conversation: pending.request.conversation,
                since: held.since,
                claimed_age: held.claimed_age,
                prompt_tokens: pending.request.tokens,
                id,
            };
            self.saved_positions.keep(now, place);
        }
        self.take_admitted(id)
    }

    /// Removes a request without saving its queue position.
    pub(crate) fn take_admitted(&mut self, id: RequestId) -> Option<Pending> {
        let entry = self.entries.remove(&id)?;
        let precedence = entry.pending.request.precedence;
        match entry.awaited {
            Awaited::Engine(destination) => {
                self.order.remove(precedence, entry.key);
                self.destinations.remove(destination);
                self.by_engine.remove(&entry.engine_key(destination));
            }
            Awaited::Admission(held) => {
                self.held_order.remove(precedence, entry.key);
                self.held.requests -= 1;
                self.held.tokens -= u64::from(held.own_tokens);
            }
        }
        self.deadlines.remove(&(entry.pending.deadline(), id));
        let address = entry.pending.candidates_address();
        if let Some(users) = self.candidate_users.remove(&address)
            && users > 1
        {
            self.candidate_users.insert(address, users - 1);
        }
        self.bytes -= entry.bytes + self.unshared_bytes(&entry.pending);
        Some(entry.pending)
    }

    pub(crate) fn get(&self, id: RequestId) -> Option<&Pending> {
        Some(&self.entries.get(&id)?.pending)
    }

    /// Returns a request if it waits for admission.
    pub(crate) fn get_held(&self, id: RequestId) -> Option<(&Pending, HeldRequest)> {
        let entry = self.entries.get(&id)?;
        match entry.awaited {
            Awaited::Admission(held) => Some((&entry.pending, held)),
            Awaited::Engine(_) => None,
        }
    }

    /// Returns true if a queue position is saved for this conversation and prompt length. O(saved
    /// positions of the conversation).
    pub(crate) fn has_held_before(&self, request: &Request) -> bool {
        let mut places = self.saved_positions.in_conversation(request.conversation);
        request.conversation.is_some() && places.any(|place| place.prompt_tokens == request.tokens)
    }

    pub(crate) fn held_tokens(&self) -> u64 {
        self.held.tokens
    }

    /// Returns the first `count` held requests.
    pub(crate) fn held_front(&self, count: usize) -> Vec<RequestId> {
        self.held_order.front(count)
    }

    /// Returns true if a request of this priority or a higher one is held.
    pub(crate) fn holds_any_from(&self, priority: i32) -> bool {
        let first = self.held_front(1).pop().and_then(|id| self.get(id));
        first.is_some_and(|first| first.request.precedence.priority >= priority)
    }

    /// Returns the prompt tokens that a waiting request has to compute at its best engine.
    pub(crate) fn planned_tokens(&self, id: RequestId) -> u64 {
        match self.entries.get(&id).map(|entry| entry.awaited) {
            Some(Awaited::Engine(destination)) => destination.load.tokens,
            Some(Awaited::Admission(_)) | None => 0,
        }
    }

    pub(crate) fn set_destination(&mut self, id: RequestId, destination: Destination) {
        let Some(entry) = self.entries.get_mut(&id) else {
            return;
        };
        let Awaited::Engine(old_destination) = entry.awaited else {
            return;
        };
        entry.awaited = Awaited::Engine(destination);
        self.destinations.remove(old_destination);
        self.destinations.add(destination);
        if old_destination.engine != destination.engine {
            self.by_engine.remove(&entry.engine_key(old_destination));
            self.by_engine.insert(entry.engine_key(destination));
        }
    }

    /// Returns the most urgent of the requests whose destination is this engine.
    pub(crate) fn first_planned_at(&self, engine: EngineId) -> Option<RequestId> {
        let lowest = (engine, Reverse(i32::MAX), OrderKey::FIRST);
        let (planned, _, key) = self.by_engine.range(lowest..).next()?;
        (*planned == engine).then_some(key.id)
    }

    pub(crate) fn destinations(&self) -> &Destinations {
        &self.destinations
    }

    /// Returns the first `count` requests.
    pub(crate) fn front(&self, count: usize) -> Vec<RequestId> {
        self.order.front(count)
    }

    /// Returns a request that has reached its deadline.
    pub(crate) fn overdue(&self, now: Duration) -> Option<RequestId> {
        let (deadline, id) = self.deadlines.first()?;
        (*deadline <= now).then_some(*id)
    }

    /// Charges a flow for a request that goes to an engine. Call it while the request is still in
    /// the queue.
    pub(crate) fn charge(&mut self, precedence: Precedence, tokens: u64) {
        self.order.charge(precedence, tokens);
        self.held_order.charge(precedence, tokens);
    }

    /// Corrects a flow's estimated charge to the tokens actually computed.
    pub(crate) fn settle(&mut self, precedence: Precedence, charged: u64, computed: u64) {
        self.order.settle(precedence, charged, computed);
        self.held_order.settle(precedence, charged, computed);
    }

    pub(crate) fn load(&self) -> QueueLoad {
        QueueLoad {
            requests: self.entries.len(),
            held_requests: self.held.requests,
            tokens: self.destinations.tokens + self.held.tokens,
            bytes: self.bytes,
            overflows: self.overflows,
        }
    }
}

impl Queue {
    /// Returns an engine's backpressure as of its last change.
    pub(crate) fn backpressure(&self, engine: EngineId) -> Backpressure {
        self.backpressures
            .get(engine.index())
            .copied()
            .unwrap_or_default()
    }

    /// Records that an engine has changed.
    pub(crate) fn record_change(&mut self, engine: EngineId, backpressure: Backpressure) {
        let count = self.backpressures.len().max(engine.index() + 1);
        self.backpressures.resize(count, Backpressure::default());
        let before = std::mem::replace(&mut self.backpressures[engine.index()], backpressure);
        if self.entries.is_empty() {
            return;
        }
        self.has_changes = true;
        if backpressure.has_eased_since(before) {
            self.opened.insert(engine);
        }
    }

    /// Returns a pass over the waiting requests, if one is due.
    pub(crate) fn begin_pass(&mut self, now: Duration) -> Option<Pass> {
        let opened = std::mem::take(&mut self.opened);
        if self.entries.is_empty() {
            return None;
        }
        let cause = if self.has_changes && now >= self.passed_at + REPRICING_INTERVAL {
            self.has_changes = false;
            self.passed_at = now;
            PassCause::Changed
        } else if opened.is_empty() {
            return None;
        } else {
            PassCause::Opened
        };
        Some(Pass { cause, opened })
    }

    /// Returns true if the held requests are due for a check against the engines' free capacity.
    /// The check is periodic, because capacity is also freed by time alone.
    pub(crate) fn begin_held_pass(&mut self, now: Duration) -> bool {
        let is_due = self.held.requests > 0 && now >= self.held_passed_at + REPRICING_INTERVAL;
        if is_due {
            self.held_passed_at = now;
        }
        is_due
    }

    /// Forgets idle flows and expired queue positions. O(flows + positions).
    pub(crate) fn age(&mut self, now: Duration) {
        self.order.forget_idle(now);
        self.held_order.forget_idle(now);
        self.saved_positions.forget_expired(now);
    }

    /// Returns when the oldest waiting request was submitted. O(requests).
    pub(crate) fn oldest_arrival(&self) -> Option<Duration> {
        self.entries
            .values()
            .map(|entry| entry.pending.arrived)
            .min()
    }
}

fn order_key(pending: &Pending, due: Duration, claimed_age: Duration) -> OrderKey {
    OrderKey {
        request_priority: Reverse(pending.request.precedence.request_priority),
        aged_due: due + MAX_AGE - claimed_age,
        due,
        id: pending.id,
    }
}
