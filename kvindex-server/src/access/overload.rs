//! Decides when an account's queries are refused at their headers, before their bodies cost
//! anything. Otherwise an overloaded node would spend its time on receiving queries that are
//! already late.
//!
//! As in CoDel, a long queue alone is no overload, because a burst drains by itself. Only lasting
//! lateness is. Time is divided into intervals, and an interval is *late* if most of the queries
//! that finished in it were late:
//!
//! ```text
//! intervals   on time  on time  late  late  late  late  on time  on time  on time  on time
//! newcomers   ─────── all are admitted ───────────────┼─── only those that fit ───┼── all ──
//!                               └─ OVERLOAD_AFTER ────┘     └─ no refusal for a while ─┘
//! ```
//!
//! During overload, a newcomer *fits* if the open queries ahead of it take at most [`MAX_BACKLOG`],
//! and half of the time that it may wait. For example, 30 queries have run in the last 100 ms. A
//! newcomer is then admitted if fewer than 12 are ahead of it, which take 40 ms. So the slots stay
//! busy, and the admitted queries are on time.
//!
//! A refusal prolongs the overload only while the slots are in use. Otherwise the refusals of
//! ordinary bursts, or of queries behind slow uploads, would keep an idle node overloaded.

use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// Length of an interval.
const INTERVAL: Duration = Duration::from_millis(100);
/// How long the intervals must be late before newcomers are refused.
const OVERLOAD_AFTER: Duration = Duration::from_millis(300);
/// Overload ends after this time without a late interval, or a refusal while the slots are in use.
const RECOVERY_TIME: Duration = Duration::from_millis(500);
/// Upper bound on the work that is admitted during overload, however long callers would wait.
/// More would only add latency, and let the waiting bodies fall out of the CPU's caches.
const MAX_BACKLOG: Duration = Duration::from_millis(40);
/// Open queries that always fit, for each slot: one that runs, and others whose bodies arrive.
const MIN_OPEN_PER_SLOT: usize = 4;

/// The slots are *in use* if they were all taken for one part in this many of the time. The share
/// is small because receiving and refusing bodies needs no slot.
const IN_USE_DIVISOR: u32 = 4;

/// A point in time, with the reading of a clock that runs only while all slots are taken.
#[derive(Debug, Clone, Copy)]
pub(super) struct SlotTime {
    pub(super) at: Instant,
    pub(super) saturated: Duration,
}

impl SlotTime {
    /// Returns true if all slots were taken for at least 1/`divisor` of the time since `earlier`.
    pub(super) fn was_saturated_since(self, earlier: Self, divisor: u32) -> bool {
        let saturated = self.saturated.saturating_sub(earlier.saturated);
        !saturated.is_zero() && divisor * saturated >= self.at - earlier.at
    }
}

/// Sort key of a query: its latest start time, then the order of arrival.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QueueKey {
    pub(super) latest_start: Instant,
    pub(super) ticket: u64,
}

#[derive(Debug, Clone, Copy)]
enum LoadState {
    OnTime,
    Late { since: Instant },
    Overloaded { confirmed: SlotTime },
}

/// The open queries of one account, and how the recent ones have finished. It reads no clock; the
/// caller passes the current time.
#[derive(Debug)]
pub(super) struct AccountLoad {
    /// The queries whose headers have arrived, and that have not finished.
    open: BTreeSet<QueueKey>,
    state: LoadState,
    interval: IntervalCounts,
    /// Queries per second that ran in the last interval.
    throughput: f64,
}

#[derive(Debug)]
struct IntervalCounts {
    start: Instant,
    finished: u32,
    late: u32,
    ran: u32,
}

impl IntervalCounts {
    fn new(start: Instant) -> Self {
        Self {
            start,
            finished: 0,
            late: 0,
            ran: 0,
        }
    }
}

/// How a query has finished.
#[derive(Debug, Clone, Copy)]
pub(super) struct QueryOutcome {
    /// Whether it had a slot.
    pub(super) has_run: bool,
    /// Whether it finished after its latest start time or was abandoned, by the node's own fault.
    pub(super) is_late: bool,
}

impl AccountLoad {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            open: BTreeSet::new(),
            state: LoadState::OnTime,
            interval: IntervalCounts::new(now),
            throughput: 0.0,
        }
    }

    /// Counts a newcomer as open, or returns false to refuse it. During overload, O(open queries
    /// that fit).
    pub(super) fn admit(&mut self, key: QueueKey, slots: usize, now: SlotTime) -> bool {
        if let Some(confirmed) = self.overload(now.at)
            && !self.fits(key, slots, now.at)
        {
            if now.was_saturated_since(confirmed, IN_USE_DIVISOR) {
                self.state = LoadState::Overloaded { confirmed: now };
            }
            return false;
        }
        self.open.insert(key);
        true
    }

    fn fits(&self, key: QueueKey, slots: usize, now: Instant) -> bool {
        let backlog = (key.latest_start.saturating_duration_since(now) / 2).min(MAX_BACKLOG);
        let max_ahead =
            ((self.throughput * backlog.as_secs_f64()) as usize).max(MIN_OPEN_PER_SLOT * slots);
        // Queries whose latest start has passed are about to be refused, or have slow senders.
        let first = QueueKey {
            latest_start: now,
            ticket: 0,
        };
        self.open
            .range(first.min(key)..key)
            .nth(max_ahead - 1)
            .is_none()
    }

    /// Removes an open query. It has no `outcome` if it never asked for a slot, for example because
    /// it was invalid.
    pub(super) fn remove(&mut self, key: QueueKey, outcome: Option<QueryOutcome>, now: SlotTime) {
        self.open.remove(&key);
        let Some(outcome) = outcome else {
            return;
        };
        self.interval.finished += 1;
        self.interval.late += u32::from(outcome.is_late);
        self.interval.ran += u32::from(outcome.has_run);
        if now.at >= self.interval.start + INTERVAL {
            self.end_interval(now);
        }
    }

    fn end_interval(&mut self, now: SlotTime) {
        let ended = std::mem::replace(&mut self.interval, IntervalCounts::new(now.at));
        self.throughput = f64::from(ended.ran) / (now.at - ended.start).as_secs_f64();
        let is_late = 2 * ended.late > ended.finished;
        let is_overloaded = self.overload(now.at).is_some();
        let overloaded = LoadState::Overloaded { confirmed: now };
        self.state = match self.state {
            _ if is_overloaded && is_late => overloaded,
            _ if is_overloaded => self.state,
            _ if !is_late => LoadState::OnTime,
            LoadState::Late { since } if now.at >= since + OVERLOAD_AFTER => overloaded,
            LoadState::Late { since } => LoadState::Late { since },
            _ => LoadState::Late { since: now.at },
        };
    }

    /// Returns the time at which the overload was last confirmed; `None` without overload.
    fn overload(&self, now: Instant) -> Option<SlotTime> {
        match self.state {
            LoadState::Overloaded { confirmed } if now < confirmed.at + RECOVERY_TIME => {
                Some(confirmed)
            }
            _ => None,
        }
    }

    /// Returns true if nothing is lost by forgetting the account.
    pub(super) fn is_idle(&self, now: Instant) -> bool {
        self.open.is_empty() && self.overload(now).is_none()
    }
}
