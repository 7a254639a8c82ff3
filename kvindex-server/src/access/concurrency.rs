//! The node's concurrency limit: only a limited number of queries run at the same time. The others
//! wait for a slot, but no longer than their callers' timeouts allow.
//!
//! Each query has a latest start time ([`WaitLimit`]). Waiting queries run in the order of these
//! times, so callers with a long timeout do not delay those with a short one. A query is refused on
//! arrival if it is expected to start too late, or later if its latest start passes while it waits.
//! A refusal costs almost nothing, whereas a late answer wastes a slot.
//!
//! The expected wait is the work queued ahead of the query, multiplied by the time that a unit of
//! work holds a slot. This time is measured only while queries wait. It is reset to a low value
//! when the queue is empty, because earlier queries are a poor predictor of the next burst. No
//! query is refused for its expected wait during a grace period, which lasts until the queue has
//! been non-empty for as long as that query is allowed to wait. A query that finds a free slot
//! always runs.
//!
//! Each account (a tenant, token or client address) has its own queue. Any account may use free
//! slots. Under contention, each account with queries is entitled to an equal share of the slots,
//! at least one. It receives that share immediately, on top of the other accounts' running queries,
//! because those cannot be interrupted and may take seconds.
//!
//! Receiving a request needs no slot, but requests that are still unread in sockets cannot be
//! counted as queued. To let them be read, a query that acquires a slot first yields to all ready
//! tasks, at most once per [`YIELD_INTERVAL`].

use foldhash::HashMap;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use super::capacity::Account;

/// How long a query without a timeout waits for a slot. Two cores answer a burst of 32 long
/// prompts within this time, and a match saves seconds of prefill. A waiting query's body stays
/// charged to its account, which bounds the memory of the queue.
const DEFAULT_WAIT: Duration = Duration::from_millis(500);

/// The last 1/`ANSWER_SHARE` of the caller's timeout is reserved for answering. Without this
/// reserve, an overloaded node would start each query just before its caller gives up.
const ANSWER_SHARE: u32 = 4;

/// Each query counts as one unit of work, plus one for every `UNIT_BYTES` bytes that it must hash.
const UNIT_BYTES: usize = 16 << 10;

/// Initial estimate of how long a unit of work holds a slot, in seconds.
const INITIAL_UNIT_S: f64 = 10e-6;

/// Approximate window of the moving average (EWMA) of the time per unit of work, in queries.
const MEAN_WINDOW: f64 = 32.0;

/// Cap on a single measurement, as a multiple of the mean, so that a paused thread does not make
/// the node look slow.
const OUTLIER_FACTOR: f64 = 4.0;

/// Upper bound on the grace period: how long queries must have been waiting before new ones can be
/// refused on arrival.
const MAX_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Minimum interval between yields, which let other tasks run and read sockets. Yielding on every
/// query would cost half as much as answering it.
const YIELD_INTERVAL: Duration = Duration::from_millis(1);

/// How long refused callers should wait before a retry.
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Why the concurrency limit refused a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoSlot {
    /// The query would start too late.
    #[error(
        "this node is overloaded and would answer too late; ask another node, retry later, or allow more time \
         (grpc-timeout, {} ms if absent)", DEFAULT_WAIT.as_millis()
    )]
    Overloaded,
    /// The caller's timeout has passed.
    #[error(
        "the deadline passed before the query could be answered; allow more time (grpc-timeout)"
    )]
    DeadlinePassed,
}

/// How long a query may wait for its slot.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WaitLimit {
    latest_start: Instant,
    /// End of the caller's timeout, if there is one.
    deadline: Option<Instant>,
}

impl WaitLimit {
    /// Returns the limit of a query that has just been received completely. `timeout` starts at
    /// `arrived`.
    pub(crate) fn new(arrived: Instant, timeout: Option<Duration>) -> Self {
        let deadline = timeout.and_then(|timeout| Some((arrived.checked_add(timeout)?, timeout)));
        match deadline {
            Some((deadline, timeout)) => Self {
                latest_start: deadline - timeout / ANSWER_SHARE,
                deadline: Some(deadline),
            },
            None => Self::from_now(DEFAULT_WAIT),
        }
    }

    /// Returns the limit of a query that may wait for `wait`, and has no deadline.
    pub(crate) fn from_now(wait: Duration) -> Self {
        Self {
            latest_start: Instant::now() + wait,
            deadline: None,
        }
    }

    fn check_deadline(&self, now: Instant) -> Result<(), NoSlot> {
        match self.deadline {
            Some(deadline) if now >= deadline => Err(NoSlot::DeadlinePassed),
            _ => Ok(()),
        }
    }
}

/// Returns the units of work for `queries` queries whose total cost equals hashing `bytes` bytes.
pub(crate) fn units(queries: usize, bytes: usize) -> u64 {
    u64::try_from(queries.max(1) + bytes / UNIT_BYTES).unwrap_or(u64::MAX)
}

/// Limits the number of queries running at the same time.
#[derive(Debug)]
pub(crate) struct ConcurrencyLimiter(Mutex<AccountQueues>);

impl ConcurrencyLimiter {
    /// Creates a queue that runs up to `slots` queries of one account at the same time.
    pub(crate) fn new(slots: usize) -> Self {
        Self(Mutex::new(AccountQueues::new(slots)))
    }

    /// Checks whether a query that arrives now would be refused. Used before its body is read.
    ///
    /// # Errors
    /// Returns an error if the query would start too late, or if its timeout has passed.
    pub(crate) fn check(&self, account: &Account, limit: WaitLimit) -> Result<(), NoSlot> {
        let now = Instant::now();
        limit.check_deadline(now)?;
        if self.0.lock().is_late(account, now, limit.latest_start) {
            Err(NoSlot::Overloaded)
        } else {
            Ok(())
        }
    }

    /// Waits for a slot for `units` of work.
    ///
    /// # Errors
    /// Returns an error if the query would start too late, or if its timeout has passed.
    pub(crate) async fn enter(
        &self,
        account: &Account,
        units: u64,
        limit: WaitLimit,
    ) -> Result<QuerySlot<'_>, NoSlot> {
        let now = Instant::now();
        limit.check_deadline(now)?;
        let entry = self
            .0
            .lock()
            .change(account, |queue| queue.enter(now, limit.latest_start, units));
        let since = match entry {
            EnterOutcome::Runs => now,
            EnterOutcome::Late => return Err(NoSlot::Overloaded),
            EnterOutcome::Waits(key, slot) => {
                let mut waiting = QueuedQuery {
                    queues: &self.0,
                    account,
                    key,
                    slot,
                };
                match timeout_at(limit.latest_start, &mut waiting.slot).await {
                    Ok(Ok(since)) => since,
                    Ok(Err(_)) | Err(_) => return Err(NoSlot::Overloaded),
                }
            }
        };
        let slot = QuerySlot {
            queues: &self.0,
            account: account.clone(),
            units,
            since,
        };
        if self.0.lock().must_yield(since) {
            yield_now().await;
        }
        limit.check_deadline(Instant::now())?;
        Ok(slot)
    }
}

/// A slot in which a query runs. Released when dropped.
#[derive(Debug)]
pub(crate) struct QuerySlot<'a> {
    queues: &'a Mutex<AccountQueues>,
    account: Account,
    units: u64,
    since: Instant,
}

impl Drop for QuerySlot<'_> {
    fn drop(&mut self) {
        let now = Instant::now();
        self.queues.lock().change(&self.account, |queue| {
            queue.finish(now, now - self.since, self.units);
        });
    }
}

/// A waiting query. Leaves the queue when dropped, because its caller may disconnect at any time.
struct QueuedQuery<'a> {
    queues: &'a Mutex<AccountQueues>,
    account: &'a Account,
    key: QueueKey,
    slot: oneshot::Receiver<Instant>,
}

impl Drop for QueuedQuery<'_> {
    fn drop(&mut self) {
        self.queues.lock().change(self.account, |queue| {
            match self.slot.try_recv() {
                Err(TryRecvError::Empty) => queue.leave(self.key),
                // The query was granted a slot after it stopped waiting, so release that slot.
                Ok(_) => queue.release_slot(Instant::now()),
                Err(TryRecvError::Closed) => {}
            }
        });
    }
}

/// The queues of all accounts, which share the slots.
#[derive(Debug)]
struct AccountQueues {
    slots: usize,
    /// Number of running queries across all accounts.
    running: usize,
    /// The queue of each account that has a running query.
    queues: HashMap<Account, QueueState>,
    /// Time at which a query last yielded to other tasks.
    last_yield: Option<Instant>,
}

impl AccountQueues {
    fn new(slots: usize) -> Self {
        Self {
            slots: slots.max(1),
            running: 0,
            queues: HashMap::default(),
            last_yield: None,
        }
    }

    /// Recomputes how many slots an account may use, then calls `change` on its queue.
    fn change<T>(&mut self, account: &Account, change: impl FnOnce(&mut QueueState) -> T) -> T {
        let other_accounts = self.queues.len() - usize::from(self.queues.contains_key(account));
        let queue = self
            .queues
            .entry(account.clone())
            .or_insert_with(|| QueueState::new(1));
        let others_running = self.running - queue.running;
        let equal_part = self.slots.div_ceil(other_accounts + 1);
        queue.slots = equal_part.max(self.slots.saturating_sub(others_running));
        let result = change(queue);
        self.running = others_running + queue.running;
        if queue.running == 0 {
            self.queues.remove(account);
        }
        result
    }

    fn is_late(&self, account: &Account, now: Instant, latest_start: Instant) -> bool {
        self.queues
            .get(account)
            .is_some_and(|queue| queue.is_late(now, latest_start))
    }

    /// Returns whether a query that starts now must first yield to other tasks, and records the
    /// yield if so.
    fn must_yield(&mut self, now: Instant) -> bool {
        let is_due = self
            .last_yield
            .is_none_or(|last| now.saturating_duration_since(last) >= YIELD_INTERVAL);
        if is_due {
            self.last_yield = Some(now);
        }
        is_due
    }
}

/// Sort key of a waiting query: latest start, then arrival order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct QueueKey {
    latest_start: Instant,
    ticket: u64,
}

/// Outcome for a query that enters the queue.
#[derive(Debug)]
enum EnterOutcome {
    Runs,
    /// The query must wait. The receiver resolves to the time at which it is granted a slot, or to
    /// an error if that would be too late.
    Waits(QueueKey, oneshot::Receiver<Instant>),
    /// The query would start too late.
    Late,
}

/// State of one account's queue. It reads no clock; the caller passes the current time.
#[derive(Debug)]
struct QueueState {
    slots: usize,
    running: usize,
    waiting: BTreeMap<QueueKey, (u64, oneshot::Sender<Instant>)>,
    /// Units of work of all waiting queries.
    units: u64,
    /// Number of queries that have waited so far.
    next_ticket: u64,
    /// Mean time in seconds that a unit of work holds a slot.
    unit_s: f64,
    /// Time at which queries began to wait. Reset when a query ends while none is waiting.
    waiting_since: Option<Instant>,
}

impl QueueState {
    fn new(slots: usize) -> Self {
        Self {
            slots: slots.max(1),
            running: 0,
            waiting: BTreeMap::new(),
            units: 0,
            next_ticket: 0,
            unit_s: INITIAL_UNIT_S,
            waiting_since: None,
        }
    }

    /// Returns whether a query that arrives now would start too late. O(waiting queries that would
    /// be queued behind it).
    fn is_late(&self, now: Instant, latest_start: Instant) -> bool {
        let limit = latest_start.saturating_duration_since(now);
        let queued_for = self
            .waiting_since
            .map_or(Duration::ZERO, |since| now - since);
        // Refuse nothing on arrival during the grace period. The first queries of a burst run
        // slowly while the rest is still being received, so the expected wait would be too high.
        if self.running < self.slots || queued_for < limit.min(MAX_GRACE_PERIOD) {
            return false;
        }
        let behind: u64 = self
            .waiting
            .range(
                QueueKey {
                    latest_start,
                    ticket: u64::MAX,
                }..,
            )
            .map(|(_, (units, _))| units)
            .sum();
        let wait = (self.units - behind) as f64 * self.unit_s / self.slots as f64;
        wait > limit.as_secs_f64()
    }

    fn enter(&mut self, now: Instant, latest_start: Instant, units: u64) -> EnterOutcome {
        // Start waiting queries first, because another account may have released slots.
        self.start_waiting(now);
        if self.running < self.slots {
            self.running += 1;
            return EnterOutcome::Runs;
        }
        if self.is_late(now, latest_start) {
            return EnterOutcome::Late;
        }
        let (sender, slot) = oneshot::channel();
        let key = QueueKey {
            latest_start,
            ticket: self.next_ticket,
        };
        self.next_ticket += 1;
        self.units += units;
        self.waiting_since.get_or_insert(now);
        self.waiting.insert(key, (units, sender));
        EnterOutcome::Waits(key, slot)
    }

    /// Removes a waiting query.
    fn leave(&mut self, key: QueueKey) {
        self.units -= self.waiting.remove(&key).map_or(0, |(units, _)| units);
    }

    /// Ends a query that held its slot for `took`.
    fn finish(&mut self, now: Instant, took: Duration, units: u64) {
        if self.waiting.is_empty() {
            self.unit_s = INITIAL_UNIT_S;
            self.waiting_since = None;
        } else {
            let measured = took.as_secs_f64() / units.max(1) as f64;
            self.unit_s += (measured.min(self.unit_s.max(INITIAL_UNIT_S) * OUTLIER_FACTOR)
                - self.unit_s)
                / MEAN_WINDOW;
        }
        self.release_slot(now);
    }

    fn release_slot(&mut self, now: Instant) {
        self.running -= 1;
        self.start_waiting(now);
    }

    /// Assigns free slots to waiting queries in order, and drops those whose latest start has
    /// passed.
    fn start_waiting(&mut self, now: Instant) {
        while self.running < self.slots
            && let Some((key, (units, slot))) = self.waiting.pop_first()
        {
            self.units -= units;
            if now <= key.latest_start && slot.send(now).is_ok() {
                self.running += 1;
            }
        }
    }
}

#[cfg(test)]
#[path = "concurrency_test.rs"]
mod tests;
