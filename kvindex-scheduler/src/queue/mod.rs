//! The queue: which requests wait (`backpressure.rs`), in which order (`order.rs`), and for which engines (`destinations.rs`).

mod backpressure;
mod destinations;
mod order;

use foldhash::HashMap;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::candidates::Offer;
use crate::engine_set::{EngineId, EngineSet};
use crate::policy::Policy;
use crate::reports::QueueLoad;
use crate::request::{Precedence, Request, RequestId};
pub(crate) use backpressure::{Backpressure, WaitRule};
pub(crate) use destinations::{Destination, Destinations, PlannedLoad};
use order::{Order, OrderKey};

/// Memory for the waiting requests: about 7,000 prompts of 100,000 tokens. Further requests do not wait.
const MAX_BYTES: usize = 32 << 20;
/// Estimated bytes of a waiting request in the queue's tables.
const TABLE_BYTES: usize = 256;
/// The longest wait that a caller can ask for. It is shorter than the time after which an engine's number is reused.
const MAX_TIMEOUT: Duration = Duration::from_secs(300);
/// A sheddable request is refused if it would wait longer than this, or has done so. Users notice such a wait.
pub(crate) const SHEDDING_WAIT: Duration = Duration::from_secs(2);
/// If engines have changed but none has opened, the waiting requests are priced again after this time.
const REPRICING_INTERVAL: Duration = Duration::from_millis(100);

/// A request that has no engine yet.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) id: RequestId,
    pub(crate) request: Request,
    pub(crate) offer: Offer,
    /// Also the time of its matches.
    pub(crate) arrived: Duration,
    /// The unwanted engines at its arrival. Its offer has decided about these.
    pub(crate) unwanted: Arc<EngineSet>,
}

impl Pending {
    fn deadline(&self) -> Duration {
        let limit = if self.request.precedence.is_sheddable {
            SHEDDING_WAIT
        } else {
            MAX_TIMEOUT
        };
        self.arrived + self.request.queue_timeout.min(limit)
    }

    /// Returns its memory without the candidates, which many requests share.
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

/// The size of a request, as the order sees it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestSize {
    /// Its prefill time at the engine with the best match.
    pub(crate) prefill_time: Duration,
    /// The tokens that it will probably be charged.
    pub(crate) tokens: u64,
}

#[derive(Debug)]
struct Entry {
    pending: Pending,
    key: OrderKey,
    destination: Destination,
    bytes: usize,
    /// Whether a short prompt has overtaken it to join a long backlog, after it had waited for its own prefill time.
    is_passed: bool,
}

/// Orders the requests of each engine by priority, and then as in a flow.
type EngineKey = (EngineId, Reverse<i32>, OrderKey);

impl Entry {
    fn engine_key(&self) -> EngineKey {
        let priority = self.pending.request.precedence.priority;
        (self.destination.engine, Reverse(priority), self.key)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Queue {
    entries: HashMap<RequestId, Entry>,
    order: Order,
    deadlines: BTreeSet<(Duration, RequestId)>,
    destinations: Destinations,
    /// The requests by the engine of their destination.
    by_engine: BTreeSet<EngineKey>,
    /// The number of requests that share each set of candidates, by its address. Each set counts once in `bytes`.
    candidate_users: HashMap<usize, usize>,
    bytes: usize,
    overflows: u64,
    /// By engine: its state when it last changed.
    backpressures: Vec<Backpressure>,
    /// The engines that have begun to take more requests since the last pass.
    opened: EngineSet,
    has_changes: bool,
    passed_at: Duration,
}

/// One look at the waiting requests.
#[derive(Debug)]
pub(crate) struct Pass {
    pub(crate) cause: PassCause,
    /// The engines that have begun to take more requests since the last pass.
    pub(crate) opened: EngineSet,
}

/// Why the waiting requests are priced again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PassCause {
    /// Engines take requests again. The pass ends when they no longer do.
    Opened,
    /// Engines have changed, so requests may prefer others.
    Changed,
}

/// Requests.
impl Queue {
    pub(crate) fn record_arrival(&mut self, now: Duration, precedence: Precedence) {
        self.order.record_arrival(now, precedence);
    }

    /// Returns what a request would wait for.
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

    /// Records that a new request goes to an engine at once.
    ///
    /// Short prompts could keep a backlog long for ever. So each that joins it lets the first request for that engine go
    /// too, if that is of the same flow and priority, and has waited for longer than its own prefill time.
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

    /// Returns the memory of a request's candidates, unless a request in the queue has them too.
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

    /// Counts a request that should have waited, but did not fit.
    pub(crate) fn count_overflow(&mut self) {
        self.overflows += 1;
    }

    pub(crate) fn insert(&mut self, pending: Pending, size: RequestSize, destination: Destination) {
        let precedence = pending.request.precedence;
        let key = OrderKey {
            request_priority: Reverse(precedence.request_priority),
            due: pending.arrived + size.prefill_time,
            id: pending.id,
        };
        let bytes = pending.bytes();
        self.order.insert(precedence, key, size.tokens);
        self.deadlines.insert((pending.deadline(), pending.id));
        self.destinations.add(destination);
        self.bytes += bytes + self.unshared_bytes(&pending);
        *self
            .candidate_users
            .entry(pending.candidates_address())
            .or_default() += 1;
        let entry = Entry {
            pending,
            key,
            destination,
            bytes,
            is_passed: false,
        };
        self.by_engine.insert(entry.engine_key());
        self.entries.insert(key.id, entry);
    }

    pub(crate) fn remove(&mut self, id: RequestId) -> Option<Pending> {
        let entry = self.entries.remove(&id)?;
        self.order
            .remove(entry.pending.request.precedence, entry.key);
        self.deadlines.remove(&(entry.pending.deadline(), id));
        self.destinations.remove(entry.destination);
        self.by_engine.remove(&entry.engine_key());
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

    /// Returns the prompt tokens that a waiting request has to compute at its best engine.
    pub(crate) fn planned_tokens(&self, id: RequestId) -> u64 {
        self.entries
            .get(&id)
            .map_or(0, |entry| entry.destination.load.tokens)
    }

    pub(crate) fn set_destination(&mut self, id: RequestId, destination: Destination) {
        let Some(entry) = self.entries.get_mut(&id) else {
            return;
        };
        let old_key = entry.engine_key();
        let old_destination = std::mem::replace(&mut entry.destination, destination);
        self.destinations.remove(old_destination);
        self.destinations.add(destination);
        if old_destination.engine != destination.engine {
            self.by_engine.remove(&old_key);
            self.by_engine.insert(entry.engine_key());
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

    /// Returns a request whose time is over.
    pub(crate) fn overdue(&self, now: Duration) -> Option<RequestId> {
        let (deadline, id) = self.deadlines.first()?;
        (*deadline <= now).then_some(*id)
    }

    /// Charges a flow for a request that goes to an engine. Call it while the request is still in the queue.
    pub(crate) fn charge(&mut self, precedence: Precedence, tokens: u64) {
        self.order.charge(precedence, tokens);
    }

    /// Replaces a charge by the tokens that were really computed.
    pub(crate) fn settle(&mut self, precedence: Precedence, charged: u64, computed: u64) {
        self.order.settle(precedence, charged, computed);
    }

    pub(crate) fn load(&self) -> QueueLoad {
        QueueLoad {
            requests: self.entries.len(),
            tokens: self.destinations.tokens,
            bytes: self.bytes,
            overflows: self.overflows,
        }
    }
}

/// Engines and time.
impl Queue {
    /// Returns an engine's state when it last changed.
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

    /// Forgets idle flows, and returns the arrival of the oldest request. O(flows + requests).
    pub(crate) fn age(&mut self, now: Duration) -> Option<Duration> {
        self.order.forget_idle(now);
        self.entries
            .values()
            .map(|entry| entry.pending.arrived)
            .min()
    }
}
