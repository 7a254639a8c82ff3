//! Bounds the memory and the time that requests take, without knowing their clients.
//!
//! Each connection and request has a [`Lease`] on the bytes that it holds. A full budget refuses no newcomer: it ends the
//! lease with the largest product of bytes and waiting time. A request that passes quickly has a small product, however
//! many uploads another client leaves open. Unused connections go before all requests. See docs/decisions/0032-gateway-budget.md.

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::{HashMap, VecDeque};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;
use tokio::time::Instant;

use crate::refusal::RefusalReason;

/// Default size of the budget for connections and requests: four bodies of the maximum size.
pub const DEFAULT_MEMORY_BUDGET_BYTES: usize = 256 << 20;
/// Time for a client to send a whole request, or to read the next piece of a response.
pub(crate) const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which a response may be silent. Longer than any response that is not streamed.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Time for which a connection may wait for its next request. A load balancer must close first, or it may send a
/// request just as the connection closes. Envoy's default of one hour is the longest of the common ones.
const NEXT_REQUEST_TIMEOUT: Duration = Duration::from_secs(3900);
/// Waiting for an engine counts only this long. It is not the client's fault, so the size decides from then on.
const MAX_ENGINE_WAIT: Duration = Duration::from_secs(1);
/// Time for a new connection or stream to start its request, before it counts as unused.
const START_TIME: Duration = Duration::from_millis(500);
/// One scan of all leases chooses victims for this fraction of the budget, and the choice is valid for this long.
const SCANS_PER_BUDGET: usize = 64;
const SCAN_LIFETIME: Duration = Duration::from_millis(100);

/// What the holder of a lease waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    /// The rest of a request, or a client that reads its response.
    Client,
    /// The next piece of a response.
    Engine,
    /// The next request of a connection.
    NextRequest,
}

/// Why a lease was ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseEnd {
    /// The budget was full.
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
                "the gateway's memory for requests is full (--memory-budget), and this one used the most; retry later".into()
            }
            Self::SlowClient => format!("the request did not arrive within {CLIENT_TIMEOUT:?}"),
            Self::Idle => format!("the engine sent nothing for {IDLE_TIMEOUT:?}"),
        }
    }
}

/// A number of bytes that leases share.
#[derive(Debug)]
pub(crate) struct Budget {
    max_bytes: usize,
    table: Mutex<LeaseTable>,
}

#[derive(Debug, Default)]
struct LeaseTable {
    entries: HashMap<u64, LeaseEntry>,
    /// Sum over all entries.
    bytes: usize,
    next_id: u64,
    /// The leases to evict next, and the time of their choice.
    victims: VecDeque<u64>,
    scanned_at: Option<Instant>,
}

#[derive(Debug)]
struct LeaseEntry {
    /// Bytes that the holder needs for as long as it exists.
    base: usize,
    /// Bytes that HTTP needs beyond `base`: for many headers, or for a connection's table of streams.
    overhead: usize,
    /// Bytes of its request.
    request: usize,
    /// Bytes of its response that the client has not accepted yet.
    unread: usize,
    wait: Wait,
    since: Instant,
    /// The connection of an HTTP/2 stream.
    connection: Option<u64>,
    /// Number of open streams. A connection with streams is never ended, because it may carry many clients.
    streams: usize,
    signal: Arc<EndSignal>,
}

#[derive(Debug, Default)]
struct EndSignal {
    end: OnceLock<LeaseEnd>,
    waker: AtomicWaker,
}

/// A share of a [`Budget`]. Released when dropped.
#[derive(Debug)]
pub(crate) struct Lease {
    budget: Arc<Budget>,
    id: u64,
    signal: Arc<EndSignal>,
}

impl Budget {
    pub(crate) fn new(max_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            max_bytes,
            table: Mutex::default(),
        })
    }

    pub(crate) fn max_bytes(&self) -> usize {
        self.max_bytes
    }

    /// Returns the bytes of all leases.
    pub(crate) fn used_bytes(&self) -> usize {
        self.table.lock().bytes
    }

    /// Creates a lease on `base` bytes that waits for its client. A full budget costs a sort of all
    /// leases for each 64th of it that is evicted.
    pub(crate) fn lease(self: &Arc<Self>, base: usize) -> Lease {
        self.insert(base, None)
    }

    fn insert(self: &Arc<Self>, base: usize, connection: Option<u64>) -> Lease {
        let signal = Arc::<EndSignal>::default();
        let entry = LeaseEntry {
            base,
            overhead: 0,
            request: 0,
            unread: 0,
            wait: Wait::Client,
            since: Instant::now(),
            connection,
            streams: 0,
            signal: Arc::clone(&signal),
        };
        let mut table = self.table.lock();
        let id = table.insert(entry);
        table.evict_down_to(self.max_bytes);
        Lease {
            budget: Arc::clone(self),
            id,
            signal,
        }
    }

    /// Ends the leases that have waited too long at `now`. O(leases).
    pub(crate) fn expire(&self, now: Instant) {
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
    /// Makes all leases older, in place of a long sleep.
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

    fn remove(&mut self, id: u64) -> Option<LeaseEntry> {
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

    fn evict_down_to(&mut self, max_bytes: usize) {
        while self.bytes > max_bytes
            && let Some(id) = self.next_victim(max_bytes, Instant::now())
        {
            self.end(id, LeaseEnd::Evicted);
        }
    }

    /// Returns the next victim of the last scan that has made no progress since. Scans again if there is none.
    fn next_victim(&mut self, max_bytes: usize, now: Instant) -> Option<u64> {
        if let Some(scanned_at) = self.scanned_at.filter(|at| now - *at < SCAN_LIFETIME) {
            let still_waits = |entry: &LeaseEntry| entry.streams == 0 && entry.since <= scanned_at;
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

    /// Returns the next leases to evict, the most costly first. They are all of one group: the unused leases if there
    /// are any, else those at engines if they hold more than half of the budget, else the others.
    fn choose_victims(&self, max_bytes: usize, now: Instant) -> VecDeque<u64> {
        let mut leases: Vec<_> = self
            .endable()
            .map(|(id, entry)| (id, entry, self.share_of(entry)))
            .collect();
        if leases.iter().any(|(_, entry, _)| entry.is_unused(now)) {
            leases.retain(|(_, entry, _)| entry.is_unused(now));
        } else {
            let (at_engines, others): (Vec<_>, Vec<_>) = leases
                .into_iter()
                .partition(|(_, entry, _)| entry.is_at_engine());
            let engine_bytes: usize = at_engines.iter().map(|(_, _, bytes)| bytes).sum();
            leases = if engine_bytes > max_bytes / 2 || others.is_empty() {
                at_engines
            } else {
                others
            };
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

    /// Returns the bytes of a lease, with a stream's share of its connection.
    fn share_of(&self, entry: &LeaseEntry) -> usize {
        let connection = entry.connection.and_then(|id| self.entries.get(&id));
        entry.bytes() + connection.map_or(0, |connection| connection.bytes() / connection.streams)
    }
}

impl LeaseEntry {
    fn bytes(&self) -> usize {
        self.base + self.overhead + self.request + self.unread
    }

    fn waits_for(&self) -> Wait {
        if self.unread > 0 {
            Wait::Client
        } else {
            self.wait
        }
    }

    fn is_at_engine(&self) -> bool {
        self.waits_for() == Wait::Engine
    }

    /// Returns true if the holder has had time to send a request, and has neither a body nor a response.
    fn is_unused(&self, now: Instant) -> bool {
        self.request + self.unread == 0 && !self.is_at_engine() && now - self.since > START_TIME
    }

    /// Returns `bytes` times milliseconds of waiting.
    fn cost(&self, bytes: usize, now: Instant) -> u128 {
        let waited = now - self.since;
        let waited = if self.is_at_engine() {
            waited.min(MAX_ENGINE_WAIT)
        } else {
            waited
        };
        bytes as u128 * (waited.as_millis() + 1)
    }

    fn expiry(&self, now: Instant) -> Option<LeaseEnd> {
        let (timeout, end) = match self.waits_for() {
            Wait::Client => (CLIENT_TIMEOUT, LeaseEnd::SlowClient),
            Wait::Engine => (IDLE_TIMEOUT, LeaseEnd::Idle),
            Wait::NextRequest => (NEXT_REQUEST_TIMEOUT, LeaseEnd::Idle),
        };
        (now - self.since > timeout).then_some(end)
    }
}

impl Lease {
    /// Creates the lease of a stream on this connection.
    pub(crate) fn stream(&self, base: usize) -> Self {
        self.budget.insert(base, Some(self.id))
    }

    /// Sets the bytes of the request that are in memory. May end this lease or others.
    pub(crate) fn set_request_bytes(&self, bytes: usize) {
        self.update(|entry| entry.request = bytes);
    }

    /// Sets the bytes that HTTP needs beyond the fixed amount. May end this lease or others.
    pub(crate) fn set_overhead(&self, bytes: usize) {
        self.update(|entry| entry.overhead = bytes);
    }

    /// Starts a new waiting time.
    pub(crate) fn wait_for(&self, wait: Wait) {
        self.update(|entry| {
            entry.wait = wait;
            entry.since = Instant::now();
        });
    }

    /// Adds a piece of the response. The lease waits for the client until [`Lease::remove_unread`], then for the engine.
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

    /// Returns why the lease was ended; `None` while it is valid.
    pub(crate) fn end(&self) -> Option<LeaseEnd> {
        self.signal.end.get().copied()
    }

    /// Runs `work` until the lease is ended. Then polls it once more, so that it can tell its client, and drops it.
    /// Call it once for each lease.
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
        let table = &mut *self.budget.table.lock();
        let Some(entry) = table.entries.get_mut(&self.id) else {
            return;
        };
        table.bytes -= entry.bytes();
        change(entry);
        table.bytes += entry.bytes();
        table.evict_down_to(self.budget.max_bytes);
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.budget.table.lock().remove(self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    const SECOND: Duration = Duration::from_secs(1);

    fn ended(leases: &[Lease]) -> usize {
        leases.iter().filter(|lease| lease.end().is_some()).count()
    }

    #[tokio::test(start_paused = true)]
    async fn newcomer_displaces_open_uploads_of_any_size() {
        for size in [10, 1000, 50_000] {
            let budget = Budget::new(100_000);
            let uploads: Vec<_> = (0..100_000 / size).map(|_| budget.lease(size)).collect();
            advance(10 * SECOND).await;
            // Sending a little does not make an upload new.
            uploads
                .iter()
                .for_each(|upload| upload.set_request_bytes(0));
            let newcomer = budget.lease(10);
            newcomer.set_request_bytes(4990);
            assert_eq!(
                (newcomer.end(), ended(&uploads)),
                (None, 5000_usize.div_ceil(size)),
                "{size}"
            );
            drop((uploads, newcomer));
            assert_eq!(budget.used_bytes(), 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn uploads_and_unread_responses_do_not_displace_requests_at_engines() {
        let budget = Budget::new(1000);
        let connection = budget.lease(100);
        let running = connection.stream(400);
        running.wait_for(Wait::Engine);
        let mut others = Vec::new();
        for i in 0..100 {
            advance(SECOND).await;
            let other = budget.lease(10);
            if i % 2 == 0 {
                other.set_request_bytes(40);
            } else {
                other.add_unread(40);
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
    async fn at_engines_the_largest_request_gives_way_not_the_oldest() {
        let budget = Budget::new(1000);
        let [small, large] = [10, 990].map(|bytes| budget.lease(bytes));
        small.wait_for(Wait::Engine);
        advance(600 * SECOND).await;
        large.wait_for(Wait::Engine);
        advance(SECOND).await;
        let newcomer = budget.lease(10);
        assert_eq!(
            [small.end(), large.end(), newcomer.end()],
            [None, Some(LeaseEnd::Evicted), None]
        );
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
    async fn streams_on_many_connections_do_not_displace_requests_at_engines() {
        let budget = Budget::new(1000);
        let running = budget.lease(400);
        running.wait_for(Wait::Engine);
        advance(SECOND).await;
        let open = |_| {
            let connection = budget.lease(40);
            (connection.stream(10), connection)
        };
        let _others: Vec<_> = (0..100).map(open).collect();
        assert_eq!(running.end(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn connections_of_requests_at_engines_do_not_displace_newcomers() {
        let budget = Budget::new(1000);
        let connections = [90; 10].map(|bytes| budget.lease(bytes));
        let streams = connections
            .each_ref()
            .map(|connection| connection.stream(10));
        streams
            .iter()
            .for_each(|stream| stream.wait_for(Wait::Engine));
        assert_eq!((budget.lease(10).end(), ended(&streams)), (None, 1));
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
