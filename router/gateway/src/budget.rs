//! Bounds the memory and the time that requests take.
//!
//! Each connection and request holds a [`Lease`] on its bytes. A complete request is *accepted* if
//! it passes load shedding ([`LoadShedder`]), and is refused otherwise. An accepted request is
//! never ended to free memory.
//!
//! Unused connections and uploads share the memory that accepted requests leave free. When that
//! runs out, the unused connections are evicted first, and then the lease with the largest product
//! of bytes and waiting time. A fast upload has a small product, however many uploads another
//! client leaves open.
//!
//! By size alone, thousands of small uploads would displace one ordinary long prompt. By time
//! alone, one large upload would displace thousands of small requests. An upload's time counts from
//! its start, so sending a byte now and then does not help. Ending a lease drops its task, which
//! frees the memory even if the peer reads nothing.
//!
//! Simpler rules do not protect the other clients:
//!
//! - With first come, first served, a few unfinished uploads get all other requests refused.
//! - A share for each client needs an identity. Credentials can be invented, and a gateway in front
//!   has one address for all its clients.
//! - A reserve for small bodies fills with small uploads.
//! - A client can stay just above a minimum upload rate, and slow clients would fail even while
//!   memory is free.
//!
//! # Limits
//!
//! - Uploads are never paused. If the bodies that arrive together exceed the budget, some get 429.
//!   While a client keeps the budget full, that can be the slow upload of another client. Only a
//!   rate limit in front prevents this.
//! - A body that would not fit an empty budget gets 413, because no retry can succeed. Unless it
//!   declares its length to the router, it may fill the memory first, and then gets 429.
//! - A new connection evicts none that is younger than `START_TIME`; the listener pauses instead.
//!   So a burst gets 429 and no resets, but a flood of silent connections delays other new ones.
//! - Accepted requests can grow beyond the budget, by copies of their bodies, incomplete events and
//!   paused streams (`picker/service.rs`). New requests are then refused until they have shrunk.

use futures_util::task::AtomicWaker;
use kvindex_resilience::{Charge, LoadShedder, Overloaded};
use kvindex_scheduler::FlowId;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::{HashMap, VecDeque};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;
use tokio::time::Instant;

use crate::refusal::{Refusal, RefusalReason};

/// Default size of the budget for connections and requests: four bodies of the maximum size.
pub const DEFAULT_MEMORY_BUDGET_BYTES: usize = 256 << 20;
/// An accepted request is charged this multiple of its body size, because its token ids are about
/// as large as the body.
const BODY_COPIES: usize = 2;
/// Timeout for a client to send a whole request, or to read the next chunk of a response.
pub(crate) const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a request at an engine that shows no progress at all. Longer than a pause to load
/// new weights.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Keep-alive timeout between the requests of a connection. It must exceed the idle timeout of a
/// load balancer in front, which could otherwise send a request just as the connection closes.
/// Envoy's default of one hour is the longest among common load balancers.
const NEXT_REQUEST_TIMEOUT: Duration = Duration::from_secs(3900);
/// Grace period for a new connection or stream to start its request, before it counts as unused.
const START_TIME: Duration = Duration::from_millis(500);
/// One scan of all leases selects enough of them for eviction to free `1 / SCANS_PER_BUDGET` of the
/// budget. The selection stays valid for `SCAN_LIFETIME`.
const SCANS_PER_BUDGET: usize = 64;
const SCAN_LIFETIME: Duration = Duration::from_millis(100);
/// New connections must leave `1 / HEADROOMS_PER_BUDGET` of the budget free for requests on the
/// open ones.
const HEADROOMS_PER_BUDGET: usize = 64;
/// Requests that are kept only for a retry may use `1 / KEPT_SHARES_PER_BUDGET` of the budget. The
/// rest is for new requests.
const KEPT_SHARES_PER_BUDGET: usize = 4;

/// What the holder of a lease waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    /// The client, to send the rest of its request or to read its response.
    Client,
    /// The choice of an engine. The scheduler's queue has its own deadlines.
    Scheduler,
    /// The next piece of a response.
    Engine,
    /// The next request of a connection.
    NextRequest,
}

/// Why a lease was ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseEnd {
    /// The budget was full, and the lease had no accepted request.
    Evicted,
    /// [`CLIENT_TIMEOUT`] has passed.
    SlowClient,
    /// [`IDLE_TIMEOUT`] or [`NEXT_REQUEST_TIMEOUT`] has passed.
    Idle,
}

impl LeaseEnd {
    /// Returns the reason for the client, logs and metrics.
    pub(crate) fn reason(self) -> RefusalReason {
        match self {
            Self::Evicted => RefusalReason::MemoryFull,
            Self::SlowClient => RefusalReason::SlowClient,
            Self::Idle => RefusalReason::Idle,
        }
    }

    /// Returns the error text for the client.
    pub(crate) fn message(self) -> String {
        match self {
            Self::Evicted => {
                "the gateway's memory for requests is full (--memory-budget), and this upload was not complete; retry later".into()
            }
            Self::SlowClient => format!("the request did not arrive within {CLIENT_TIMEOUT:?}"),
            Self::Idle => format!("the engine showed no work for {IDLE_TIMEOUT:?}"),
        }
    }
}

/// A memory budget shared by leases.
#[derive(Debug)]
pub(crate) struct Budget {
    max_bytes: usize,
    /// The `retry-after` of a request that does not fit.
    retry_after: Duration,
    table: Mutex<LeaseTable>,
    /// The sum of all [`KeptBytes`]. These bytes are also included in the leases of their requests.
    kept_bytes: AtomicUsize,
    /// Set by [`Self::suspend_deadlines`].
    #[cfg(test)]
    are_deadlines_suspended: std::sync::atomic::AtomicBool,
}

/// A permit to keep an already sent request in memory for a retry. Released on drop.
#[derive(Debug)]
pub(crate) struct KeptBytes<'a> {
    budget: &'a Budget,
    bytes: usize,
}

/// The last time that an engine made progress. The [`IDLE_TIMEOUT`] of its requests counts from
/// then.
#[derive(Debug, Default)]
pub(crate) struct LastProgress(Mutex<Option<Instant>>);

impl Drop for KeptBytes<'_> {
    fn drop(&mut self) {
        self.budget
            .kept_bytes
            .fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl LastProgress {
    pub(crate) fn record(&self, time: Instant) {
        let mut last = self.0.lock();
        *last = Some(time).max(*last);
    }

    pub(crate) fn time(&self) -> Option<Instant> {
        *self.0.lock()
    }
}

#[derive(Debug)]
struct LeaseTable {
    /// Load shedding state. Tracks the bytes of the entries that have a `charge`.
    shedder: LoadShedder,
    entries: HashMap<u64, LeaseEntry>,
    /// Total bytes of all entries.
    bytes: usize,
    next_id: u64,
    /// The leases to evict next, and when they were selected.
    victims: VecDeque<u64>,
    scanned_at: Option<Instant>,
}

#[derive(Debug)]
struct LeaseEntry {
    /// Bytes that the holder needs for as long as it exists.
    base: usize,
    /// Bytes that HTTP needs beyond `base`: for many headers, or for a connection's table of
    /// streams.
    overhead: usize,
    /// Bytes of the holder's request.
    request: usize,
    /// Response bytes that the client has not read yet.
    unread: usize,
    wait: Wait,
    since: Instant,
    /// The progress of the engine that serves the request.
    engine: Option<Arc<LastProgress>>,
    /// For an HTTP/2 stream, the lease id of its connection.
    connection: Option<u64>,
    /// Number of open streams. A connection with streams is never ended, because it may carry many
    /// clients.
    streams: usize,
    /// Number of open streams with an accepted request.
    accepted_streams: usize,
    /// The bytes that the load shedder counts against a flow (a group of requests with one fair
    /// share), while the holder has an accepted request. A connection is charged to the flow of its
    /// first accepted stream.
    charge: Option<Charge>,
    signal: Arc<LeaseEndSignal>,
}

#[derive(Debug, Default)]
struct LeaseEndSignal {
    end: OnceLock<LeaseEnd>,
    waker: AtomicWaker,
}

/// A share of a [`Budget`]. Released when dropped.
#[derive(Debug)]
pub(crate) struct Lease {
    budget: Arc<Budget>,
    id: u64,
    signal: Arc<LeaseEndSignal>,
}

impl Budget {
    pub(crate) fn new(max_bytes: usize) -> Arc<Self> {
        Self::with_retry_after(max_bytes, Duration::ZERO)
    }

    pub(crate) fn with_retry_after(max_bytes: usize, retry_after: Duration) -> Arc<Self> {
        let table = LeaseTable {
            shedder: LoadShedder::new(max_bytes),
            entries: HashMap::new(),
            bytes: 0,
            next_id: 0,
            victims: VecDeque::new(),
            scanned_at: None,
        };
        Arc::new(Self {
            max_bytes,
            retry_after,
            table: Mutex::new(table),
            kept_bytes: AtomicUsize::new(0),
            #[cfg(test)]
            are_deadlines_suspended: false.into(),
        })
    }

    pub(crate) fn max_bytes(&self) -> usize {
        self.max_bytes
    }

    /// Returns the bytes of all leases.
    pub(crate) fn used_bytes(&self) -> usize {
        self.table.lock().bytes
    }

    /// Returns true if the leases exceed the budget, which happens when accepted requests grow.
    pub(crate) fn is_exceeded(&self) -> bool {
        self.used_bytes() > self.max_bytes
    }

    /// Returns the bytes of the accepted requests. Excludes idle connections and uploads, because
    /// they can be evicted.
    pub(crate) fn accepted_bytes(&self) -> usize {
        self.table.lock().shedder.accepted_bytes()
    }

    /// Creates a lease on `base` bytes, in the state [`Wait::Client`]. If the budget is full, this
    /// evicts leases. Choosing them sorts all leases, once for each 1/64 of the budget that is
    /// evicted.
    pub(crate) fn lease(self: &Arc<Self>, base: usize) -> Lease {
        self.insert_and_evict(base, None)
    }

    /// Creates a lease on additional bytes for an accepted request.
    pub(crate) fn accepted_lease(self: &Arc<Self>, flow: FlowId, bytes: usize) -> Lease {
        let mut table = self.table.lock();
        let lease = self.insert(&mut table, bytes, None);
        table.accept(lease.id, flow, 0);
        table.evict(self.max_bytes);
        lease
    }

    /// Creates the lease for a new connection, evicting older connections and uploads until it
    /// fits.
    ///
    /// Returns `None` if that would evict a lease that is itself new. A lease is new for
    /// [`START_TIME`].
    pub(crate) fn try_lease(self: &Arc<Self>, base: usize) -> Option<Lease> {
        let needed_bytes = base + self.max_bytes / HEADROOMS_PER_BUDGET;
        let mut table = self.table.lock();
        let fits = table.evict_for(needed_bytes, self.max_bytes);
        fits.then(|| self.insert(&mut table, base, None))
    }

    fn insert_and_evict(self: &Arc<Self>, base: usize, connection: Option<u64>) -> Lease {
        let mut table = self.table.lock();
        let lease = self.insert(&mut table, base, connection);
        table.evict(self.max_bytes);
        lease
    }

    fn insert(
        self: &Arc<Self>,
        table: &mut LeaseTable,
        base: usize,
        connection: Option<u64>,
    ) -> Lease {
        let signal = Arc::<LeaseEndSignal>::default();
        let entry = LeaseEntry {
            base,
            overhead: 0,
            request: 0,
            unread: 0,
            wait: Wait::Client,
            since: Instant::now(),
            engine: None,
            connection,
            streams: 0,
            accepted_streams: 0,
            charge: None,
            signal: Arc::clone(&signal),
        };
        let id = table.insert(entry);
        Lease {
            budget: Arc::clone(self),
            id,
            signal,
        }
    }

    /// Ends the leases that have waited too long at `now`. O(leases).
    pub(crate) fn expire(&self, now: Instant) {
        #[cfg(test)]
        if self.are_deadlines_suspended.load(Ordering::Relaxed) {
            return;
        }
        let mut table = self.table.lock();
        let expired: Vec<_> = table
            .endable()
            .filter_map(|(id, entry)| Some((id, entry.expiry(now)?)))
            .collect();
        for (id, end) in expired {
            table.end(id, end);
        }
    }
}

#[cfg(test)]
impl Budget {
    /// Disables lease expiry, for tests that may outlast a deadline on a slow machine.
    pub(crate) fn suspend_deadlines(&self) {
        self.are_deadlines_suspended.store(true, Ordering::Relaxed);
    }

    /// Backdates all leases by `time`, so that tests need not sleep.
    pub(crate) fn age(&self, time: Duration) {
        let mut table = self.table.lock();
        table
            .entries
            .values_mut()
            .for_each(|entry| entry.since -= time);
        table.victims.clear();
    }
}

impl LeaseTable {
    fn insert(&mut self, entry: LeaseEntry) -> u64 {
        if let Some(connection) = entry.connection.and_then(|id| self.entries.get_mut(&id)) {
            connection.streams += 1;
        }
        self.next_id += 1;
        self.bytes += entry.bytes();
        self.entries.insert(self.next_id, entry);
        self.next_id
    }

    fn update(&mut self, id: u64, change: impl FnOnce(&mut LeaseEntry)) {
        let Some(entry) = self.entries.get_mut(&id) else {
            return;
        };
        self.bytes -= entry.bytes();
        change(entry);
        let bytes = entry.bytes();
        self.bytes += bytes;
        if let Some(charge) = &mut entry.charge {
            self.shedder.resize(charge, bytes);
        }
    }

    fn check(&self, id: u64, flow: FlowId, request_bytes: usize) -> Result<(), Overloaded> {
        let entry = self.entries.get(&id).ok_or(Overloaded)?;
        let mut bytes = entry.bytes() - entry.request + request_bytes;
        if let Some(connection) = entry.connection.and_then(|id| self.entries.get(&id))
            && connection.charge.is_none()
        {
            bytes += connection.bytes();
        }
        self.shedder.check(flow, bytes)
    }

    /// Returns the bytes that a lease and its connection need without a body.
    fn fixed_bytes(&self, id: u64) -> usize {
        let Some(entry) = self.entries.get(&id) else {
            return 0;
        };
        let connection = entry.connection.and_then(|id| self.entries.get(&id));
        entry.base + entry.overhead + connection.map_or(0, |connection| connection.base)
    }

    /// Accepts a request: charges its lease's bytes to `flow`. For an HTTP/2 stream, also charges
    /// the connection's bytes, unless they are already charged for another stream.
    fn accept(&mut self, id: u64, flow: FlowId, request_bytes: usize) {
        self.release(id);
        self.update(id, |entry| {
            entry.request = request_bytes;
            entry.wait = Wait::Scheduler;
            entry.since = Instant::now();
        });
        let Some(entry) = self.entries.get_mut(&id) else {
            return;
        };
        entry.charge = Some(self.shedder.charge(flow, entry.bytes()));
        let connection_id = entry.connection;
        if let Some(connection) = connection_id.and_then(|id| self.entries.get_mut(&id)) {
            connection.accepted_streams += 1;
            if connection.charge.is_none() {
                connection.charge = Some(self.shedder.charge(flow, connection.bytes()));
            }
        }
    }

    /// Reverses [`LeaseTable::accept`]. Does nothing for a lease without a charge.
    fn release(&mut self, id: u64) {
        let Some(entry) = self.entries.get_mut(&id) else {
            return;
        };
        let Some(charge) = entry.charge.take() else {
            return;
        };
        self.shedder.release(charge);
        if let Some(connection_id) = entry.connection
            && let Some(connection) = self.entries.get_mut(&connection_id)
        {
            connection.accepted_streams -= 1;
            if connection.accepted_streams == 0 {
                self.release(connection_id);
            }
        }
    }

    fn remove(&mut self, id: u64) -> Option<LeaseEntry> {
        self.release(id);
        let entry = self.entries.remove(&id)?;
        self.bytes -= entry.bytes();
        if let Some(connection) = entry.connection.and_then(|id| self.entries.get_mut(&id)) {
            connection.streams -= 1;
            connection.wait = Wait::NextRequest;
            connection.since = Instant::now();
        }
        Some(entry)
    }

    fn end(&mut self, id: u64, end: LeaseEnd) {
        if let Some(entry) = self.remove(id) {
            entry.signal.end.get_or_init(|| end);
            entry.signal.waker.wake();
        }
    }

    fn endable(&self) -> impl Iterator<Item = (u64, &LeaseEntry)> {
        self.entries
            .iter()
            .filter(|(_, entry)| entry.streams == 0)
            .map(|(id, entry)| (*id, entry))
    }

    /// Returns true if the leases without an accepted request could grow by `bytes`.
    fn can_grow(&self, bytes: usize) -> bool {
        let arriving_bytes = self.bytes - self.shedder.accepted_bytes();
        arriving_bytes + bytes <= self.shedder.bytes_for_arrivals()
    }

    /// Evicts leases without an accepted request until the remaining ones fit.
    fn evict(&mut self, max_bytes: usize) {
        while !self.can_grow(0)
            && let Some(id) = self.next_victim(max_bytes, Instant::now())
        {
            self.end(id, LeaseEnd::Evicted);
        }
    }

    /// Evicts leases until `bytes` more fit or no victim is left. Returns false if the next victim
    /// is still within its `START_TIME`.
    fn evict_for(&mut self, bytes: usize, max_bytes: usize) -> bool {
        let now = Instant::now();
        while !self.can_grow(bytes)
            && let Some(id) = self.next_victim(max_bytes, now)
        {
            if self.entries.get(&id).is_some_and(|entry| entry.is_new(now)) {
                self.victims.push_front(id);
                return false;
            }
            self.end(id, LeaseEnd::Evicted);
        }
        true
    }

    /// Returns the next lease that the last scan selected for eviction, skipping leases that have
    /// made progress since. Scans again if none is left.
    fn next_victim(&mut self, max_bytes: usize, now: Instant) -> Option<u64> {
        if let Some(scanned_at) = self.scanned_at.filter(|at| now - *at < SCAN_LIFETIME) {
            let still_waits =
                |entry: &LeaseEntry| entry.is_evictable() && entry.since <= scanned_at;
            while let Some(id) = self.victims.pop_front() {
                if self.entries.get(&id).is_some_and(still_waits) {
                    return Some(id);
                }
            }
        }
        self.victims = self.choose_victims(max_bytes, now);
        self.scanned_at = Some(now);
        self.victims.pop_front()
    }

    /// Returns the next leases to evict, the most costly first. If there are unused leases, it
    /// returns only those.
    fn choose_victims(&self, max_bytes: usize, now: Instant) -> VecDeque<u64> {
        let mut leases: Vec<_> = self
            .endable()
            .filter(|(_, entry)| entry.is_evictable())
            .map(|(id, entry)| (id, entry, self.attributed_bytes(entry)))
            .collect();
        if leases.iter().any(|(_, entry, _)| entry.is_unused(now)) {
            leases.retain(|(_, entry, _)| entry.is_unused(now));
        }
        leases.sort_by_cached_key(|(_, entry, bytes)| {
            (Reverse(entry.cost(*bytes, now)), entry.since)
        });
        let mut victims = VecDeque::new();
        let mut freed = 0;
        for (id, _, bytes) in leases {
            victims.push_back(id);
            freed += bytes;
            if freed >= max_bytes / SCANS_PER_BUDGET {
                break;
            }
        }
        victims
    }

    /// Returns the bytes of a lease, including a stream's share of its connection.
    fn attributed_bytes(&self, entry: &LeaseEntry) -> usize {
        let connection = entry.connection.and_then(|id| self.entries.get(&id));
        entry.bytes() + connection.map_or(0, |connection| connection.bytes() / connection.streams)
    }
}

impl LeaseEntry {
    fn bytes(&self) -> usize {
        // Half of `base` is reserved for the response, so that a client that stops reading needs no
        // additional memory.
        let further_unread = self.unread.saturating_sub(self.base / 2);
        self.base + self.overhead + self.request + further_unread
    }

    fn waits_for(&self) -> Wait {
        if self.unread > 0 {
            Wait::Client
        } else {
            self.wait
        }
    }

    fn is_evictable(&self) -> bool {
        self.streams == 0 && self.charge.is_none()
    }

    fn is_new(&self, now: Instant) -> bool {
        now - self.since <= START_TIME
    }

    /// Returns true if the holder has had time to send a request, and has neither a body nor a
    /// response.
    fn is_unused(&self, now: Instant) -> bool {
        self.request + self.unread == 0 && !self.is_new(now)
    }

    /// Returns the eviction score: `bytes` times the milliseconds waited.
    fn cost(&self, bytes: usize, now: Instant) -> u128 {
        let waited = now - self.since;
        bytes as u128 * (waited.as_millis() + 1)
    }

    fn expiry(&self, now: Instant) -> Option<LeaseEnd> {
        let wait = self.waits_for();
        let (timeout, end) = match wait {
            Wait::Client => (CLIENT_TIMEOUT, LeaseEnd::SlowClient),
            Wait::Scheduler => return None,
            Wait::Engine => (IDLE_TIMEOUT, LeaseEnd::Idle),
            Wait::NextRequest => (NEXT_REQUEST_TIMEOUT, LeaseEnd::Idle),
        };
        let is_old = |time: Instant| now - time > timeout;
        if !is_old(self.since) {
            return None;
        }
        let worked_at = match &self.engine {
            Some(engine) if wait == Wait::Engine => engine.time(),
            _ => None,
        };
        worked_at.is_none_or(is_old).then_some(end)
    }
}

impl Lease {
    /// Creates the lease of a stream on this connection.
    pub(crate) fn stream(&self, base: usize) -> Self {
        self.budget.insert_and_evict(base, Some(self.id))
    }

    /// Decides whether [`Lease::accept`] would succeed now. Reserves nothing.
    pub(crate) fn check(&self, flow: FlowId, body_bytes: usize) -> Result<(), Overloaded> {
        let table = self.budget.table.lock();
        table.check(self.id, flow, BODY_COPIES * body_bytes)
    }

    /// Accepts a complete request, which then waits for an engine. Until [`Lease::finish_request`],
    /// only a deadline ends the lease.
    pub(crate) fn accept(&self, flow: FlowId, body_bytes: usize) -> Result<(), Overloaded> {
        let request_bytes = BODY_COPIES * body_bytes;
        let mut table = self.budget.table.lock();
        table.check(self.id, flow, request_bytes)?;
        table.accept(self.id, flow, request_bytes);
        table.evict(self.budget.max_bytes);
        Ok(())
    }

    /// Returns the refusal for a request that was not accepted: 413 if it would not fit even into
    /// an empty budget, so that no retry can succeed, and 429 otherwise.
    pub(crate) fn refusal(&self, flow: FlowId, body_bytes: usize) -> Refusal {
        let fixed_bytes = self.budget.table.lock().fixed_bytes(self.id);
        let bytes = fixed_bytes + BODY_COPIES * body_bytes;
        let max_bytes = self.budget.max_bytes;
        if LoadShedder::new(max_bytes).check(flow, bytes).is_ok() {
            return Refusal::from(Overloaded).with_retry_after(self.budget.retry_after);
        }
        let message = format!(
            "a body of {body_bytes} bytes never fits the gateway's memory for requests ({max_bytes} bytes); send a smaller one, or raise --memory-budget"
        );
        Refusal::new(RefusalReason::BodyTooLarge, message)
    }

    /// Records the end of a response. The lease then waits for the next request.
    pub(crate) fn finish_request(&self) {
        let mut table = self.budget.table.lock();
        table.release(self.id);
        table.update(self.id, |entry| {
            entry.overhead = 0;
            entry.engine = None;
            entry.wait = Wait::NextRequest;
            entry.since = Instant::now();
        });
        table.evict(self.budget.max_bytes);
    }

    /// Sets the request's size in memory. May evict leases without an accepted request, including
    /// this one.
    pub(crate) fn set_request_bytes(&self, bytes: usize) {
        self.update(|entry| entry.request = bytes);
    }

    /// Sets the bytes that HTTP needs beyond the base amount. May evict leases without an accepted
    /// request, including this one.
    pub(crate) fn set_overhead(&self, bytes: usize) {
        self.update(|entry| entry.overhead = bytes);
    }

    /// Sets what the lease waits for, and restarts its timeout.
    pub(crate) fn wait_for(&self, wait: Wait) {
        self.update(|entry| {
            entry.wait = wait;
            entry.since = Instant::now();
        });
    }

    /// Starts waiting for an engine. The lease does not time out while that engine makes progress.
    pub(crate) fn wait_for_engine(&self, engine: &Arc<LastProgress>) {
        self.update(|entry| {
            entry.wait = Wait::Engine;
            entry.since = Instant::now();
            entry.engine = Some(Arc::clone(engine));
        });
    }

    /// Returns a permit to keep the request for a retry, or `None` if kept requests would exceed
    /// their share of the budget.
    pub(crate) fn keep_request(&self) -> Option<KeptBytes<'_>> {
        let budget = &*self.budget;
        let bytes = budget.table.lock().entries.get(&self.id)?.request;
        let max_bytes = budget.max_bytes / KEPT_SHARES_PER_BUDGET;
        let add = |kept: usize| Some(kept + bytes).filter(|sum| *sum <= max_bytes);
        let added = budget
            .kept_bytes
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, add);
        added.ok()?;
        Some(KeptBytes { budget, bytes })
    }

    /// Accounts for an unread response chunk. The lease waits for the client until
    /// [`Lease::remove_unread`], then for the engine.
    pub(crate) fn add_unread(&self, bytes: usize) {
        self.update(|entry| {
            if entry.unread == 0 {
                entry.since = Instant::now();
            }
            entry.wait = Wait::Engine;
            entry.unread += bytes;
        });
    }

    pub(crate) fn remove_unread(&self, bytes: usize) {
        self.update(|entry| {
            entry.unread -= bytes;
            entry.since = Instant::now();
        });
    }

    /// Returns true if accepted requests have grown beyond the budget.
    pub(crate) fn is_budget_exceeded(&self) -> bool {
        self.budget.is_exceeded()
    }

    /// Returns why the lease was ended; `None` while it is valid.
    pub(crate) fn end(&self) -> Option<LeaseEnd> {
        self.signal.end.get().copied()
    }

    /// Runs `work` until it completes or the lease is ended. In the latter case, `work` is polled
    /// once more so that it can notify its client, and then dropped. Call this only once per lease.
    pub(crate) async fn run<T>(&self, work: impl Future<Output = T>) -> Result<T, LeaseEnd> {
        let mut work = pin!(work);
        poll_fn(|context| {
            self.signal.waker.register(context.waker());
            let end = self.end();
            match (work.as_mut().poll(context), end) {
                (Poll::Ready(output), _) => Poll::Ready(Ok(output)),
                (Poll::Pending, Some(end)) => Poll::Ready(Err(end)),
                (Poll::Pending, None) => Poll::Pending,
            }
        })
        .await
    }

    fn update(&self, change: impl FnOnce(&mut LeaseEntry)) {
        let mut table = self.budget.table.lock();
        table.update(self.id, change);
        table.evict(self.budget.max_bytes);
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.budget.table.lock().remove(self.id);
    }
}

impl From<LeaseEnd> for Refusal {
    fn from(end: LeaseEnd) -> Self {
        Self::new(end.reason(), end.message())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    const SECOND: Duration = Duration::from_secs(1);
    const FLOW: FlowId = FlowId(1);

    fn ended(leases: &[Lease]) -> usize {
        leases.iter().filter(|lease| lease.end().is_some()).count()
    }

    #[tokio::test(start_paused = true)]
    async fn new_request_displaces_open_uploads_of_any_size() {
        for size in [10, 1000, 50_000] {
            let budget = Budget::new(100_000);
            let uploads: Vec<_> = (0..100_000 / size).map(|_| budget.lease(size)).collect();
            advance(10 * SECOND).await;
            // Sending a few bytes does not reset an upload's age.
            uploads
                .iter()
                .for_each(|upload| upload.set_request_bytes(0));
            let new_request = budget.lease(10);
            new_request.set_request_bytes(4990);
            assert_eq!(
                (new_request.end(), ended(&uploads)),
                (None, 5000_usize.div_ceil(size)),
                "{size}"
            );
            drop((uploads, new_request));
            assert_eq!(budget.used_bytes(), 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn uploads_and_unread_responses_do_not_displace_requests_at_engines() {
        let budget = Budget::new(1000);
        let connection = budget.lease(100);
        let running = connection.stream(400);
        assert_eq!(running.accept(FLOW, 0), Ok(()));
        let mut others = Vec::new();
        for i in 0..100 {
            advance(SECOND).await;
            let other = budget.lease(10);
            if i % 2 == 0 {
                other.set_request_bytes(40);
            } else {
                other.add_unread(45);
            }
            others.push(other);
        }
        assert_eq!(
            (connection.end(), running.end(), ended(&others[..90])),
            (None, None, 90)
        );
        assert_eq!(budget.used_bytes(), 1000);
    }

    #[tokio::test(start_paused = true)]
    async fn accepted_request_never_gives_way_whatever_it_grows_to() {
        let budget = Budget::new(1000);
        let [small, large] = [10, 900].map(|bytes| budget.lease(bytes));
        for lease in [&small, &large] {
            assert_eq!(lease.accept(FLOW, 0), Ok(()));
        }
        advance(10 * SECOND).await;
        large.add_unread(5000);
        small.set_request_bytes(5000);
        let token_ids = budget.accepted_lease(FLOW, 5000);
        let new_request = budget.lease(10);
        assert_eq!(new_request.accept(FLOW, 0), Err(Overloaded));
        assert_eq!(ended(&[small, large, token_ids, new_request]), 0);
        assert_eq!(budget.table.lock().shedder.accepted_bytes(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn connection_is_protected_only_during_its_request() {
        let budget = Budget::new(1000);
        let connection = budget.lease(900);
        assert_eq!(connection.accept(FLOW, 0), Ok(()));
        connection.finish_request();
        advance(SECOND).await;
        assert_eq!(budget.lease(900).accept(FLOW, 0), Ok(()));
        assert_eq!(connection.end(), Some(LeaseEnd::Evicted));
    }

    #[tokio::test(start_paused = true)]
    async fn burst_of_connections_waits_and_displaces_only_old_ones() {
        let budget = Budget::new(6400);
        let burst: Vec<_> = (0..200).filter_map(|_| budget.try_lease(100)).collect();
        assert_eq!((burst.len(), ended(&burst)), (63, 0));
        let accepted = burst.iter().filter(|lease| lease.accept(FLOW, 0).is_ok());
        assert_eq!((accepted.count(), ended(&burst)), (60, 0));
        advance(2 * START_TIME).await;
        let next: Vec<_> = (0..200).filter_map(|_| budget.try_lease(100)).collect();
        assert_eq!((ended(&burst[..60]), ended(&burst[60..])), (0, 3));
        assert_eq!((next.len(), ended(&next)), (3, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn every_wait_has_a_deadline() {
        let budget = Budget::new(1000);
        let [upload, unread, running, connection] = [1; 4].map(|bytes| budget.lease(bytes));
        unread.add_unread(1);
        running.wait_for(Wait::Engine);
        drop(connection.stream(1));
        let ends = || [&upload, &unread, &running, &connection].map(Lease::end);
        let slow = Some(LeaseEnd::SlowClient);
        let idle = Some(LeaseEnd::Idle);
        budget.expire(Instant::now() + CLIENT_TIMEOUT);
        assert_eq!(ends(), [None; 4]);
        budget.expire(Instant::now() + CLIENT_TIMEOUT + SECOND);
        assert_eq!(ends(), [slow, slow, None, None]);
        budget.expire(Instant::now() + IDLE_TIMEOUT + SECOND);
        assert_eq!(ends(), [slow, slow, idle, None]);
        budget.expire(Instant::now() + NEXT_REQUEST_TIMEOUT + SECOND);
        assert_eq!((ends(), budget.used_bytes()), ([slow, slow, idle, idle], 0));
    }

    #[tokio::test(start_paused = true)]
    async fn request_in_the_queue_has_no_deadline_here() {
        let budget = Budget::new(1000);
        let held = budget.lease(1);
        assert_eq!(held.accept(FLOW, 0), Ok(()));
        budget.expire(Instant::now() + 10 * IDLE_TIMEOUT);
        assert_eq!(held.end(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn deadline_at_an_engine_counts_from_its_last_work() {
        let budget = Budget::new(1000);
        let engine = Arc::<LastProgress>::default();
        let [running, unread] = [1; 2].map(|bytes| budget.lease(bytes));
        running.wait_for_engine(&engine);
        unread.wait_for_engine(&engine);
        unread.add_unread(1);
        advance(10 * IDLE_TIMEOUT).await;
        engine.record(Instant::now());
        budget.expire(Instant::now() + SECOND);
        assert_eq!(unread.end(), Some(LeaseEnd::SlowClient));
        budget.expire(Instant::now() + IDLE_TIMEOUT);
        assert_eq!(running.end(), None);
        budget.expire(Instant::now() + IDLE_TIMEOUT + SECOND);
        assert_eq!(running.end(), Some(LeaseEnd::Idle));
    }

    #[tokio::test(start_paused = true)]
    async fn kept_requests_have_a_quarter_however_full_the_rest_is() {
        let budget = Budget::new(1000);
        let leases = [200; 3].map(|bytes| budget.lease(bytes));
        for lease in &leases {
            assert_eq!(lease.accept(FLOW, 50), Ok(()));
        }
        let kept = leases.each_ref().map(Lease::keep_request);
        assert_eq!(kept.each_ref().map(Option::is_some), [true, true, false]);
        drop(kept);
        assert!(leases[2].keep_request().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn streams_on_many_connections_do_not_displace_requests_at_engines() {
        let budget = Budget::new(1000);
        let running = budget.lease(400);
        assert_eq!(running.accept(FLOW, 0), Ok(()));
        advance(SECOND).await;
        let open = |_| {
            let connection = budget.lease(40);
            (connection.stream(10), connection)
        };
        let _others: Vec<_> = (0..100).map(open).collect();
        assert_eq!(running.end(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn connection_counts_once_while_it_has_accepted_streams() {
        let budget = Budget::new(1000);
        let accepted_bytes = || budget.table.lock().shedder.accepted_bytes();
        let connection = budget.lease(900);
        let [first, second] = [10; 2].map(|bytes| connection.stream(bytes));
        for stream in [&first, &second] {
            assert_eq!(stream.accept(FLOW, 0), Ok(()));
        }
        assert_eq!(accepted_bytes(), 920);
        let other_connection = budget.lease(40);
        assert_eq!(other_connection.stream(10).accept(FLOW, 0), Err(Overloaded));
        drop(first);
        assert_eq!(accepted_bytes(), 910);
        second.finish_request();
        assert_eq!(accepted_bytes(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn unused_connections_go_first_but_not_new_ones() {
        let budget = Budget::new(1000);
        let upload = budget.lease(10);
        let unused = budget.lease(10);
        upload.set_request_bytes(970);
        advance(SECOND).await;
        let new = [10; 2].map(|bytes| budget.lease(bytes));
        assert_eq!(
            (upload.end(), unused.end(), ended(&new)),
            (None, Some(LeaseEnd::Evicted), 0)
        );
        let _third = budget.lease(10);
        assert_eq!((upload.end(), ended(&new)), (Some(LeaseEnd::Evicted), 0));
    }

    #[tokio::test(start_paused = true)]
    async fn one_scan_serves_many_evictions_and_spares_leases_that_made_progress() {
        let budget = Budget::new(6400);
        let old: Vec<_> = (0..6400).map(|_| budget.lease(1)).collect();
        advance(SECOND).await;
        let _first = budget.lease(1);
        let scanned_at = budget.table.lock().scanned_at;
        advance(SCAN_LIFETIME / 2).await;
        let next = budget.table.lock().victims[0];
        let active = old.iter().find(|lease| lease.id == next);
        active.iter().for_each(|lease| lease.wait_for(Wait::Engine));
        let _second = budget.lease(50);
        assert_eq!((active.map(Lease::end), ended(&old)), (Some(None), 51));
        assert_eq!(budget.table.lock().scanned_at, scanned_at);
    }
}
