//! The order of the waiting requests: priority first, then the flow's share, then size and age. A
//! *flow* is a group of requests with one fair share, such as those of one user. The flows of one
//! priority form a *level*.
//!
//! Shares follow start-time fair queueing (Goyal, Vin and Cheng, 1996), with tokens in place of
//! bytes. Each flow counts the tokens that were computed for it (is *charged* for them), and the
//! flow with the lowest count goes next. A flow that had nothing waiting starts at the level's
//! *clock*, which follows that lowest count. So such a flow can neither save up a share, nor be
//! punished for using an idle fleet, nor start far behind the flows that wait.
//!
//! For example, flow A has 30 prompts of 5,000 tokens waiting, and its count and the clock are at
//! 100,000. Flow B arrives with one prompt, and starts at 100,000. At most one prompt of A goes
//! before it.
//!
//! A flow is charged for the uncached prompt and the expected answers when a request goes to its
//! engine. The real length corrects that charge when the request ends.
//!
//! This scheme needs no knowledge of the fleet's capacity.

use foldhash::HashMap;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::ops::Bound;
use std::time::Duration;

use crate::request::{FlowId, Precedence, RequestId};

/// A flow or a priority counts as active for this long after its last request.
const ACTIVE_TIME: Duration = Duration::from_secs(10);
/// Maximum number of tokens by which a refund (the correction of an overestimated charge) can put a
/// flow below the clock. This is about the output of a few dozen requests. Without this cap, the
/// flow would be refunded for charges that the clock has already caught up with.
const MAX_CREDIT_TOKENS: u64 = 16_384;

/// A request's queue position within its flow. Lower goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OrderKey {
    pub(super) request_priority: Reverse<i64>,
    /// `due` minus the time that the caller says the request has already waited (its claimed age),
    /// plus a constant that prevents underflow shortly after startup.
    pub(super) aged_due: Duration,
    /// The arrival time plus the prefill time, so that only requests arriving within that prefill
    /// time can overtake this one.
    pub(super) due: Duration,
    pub(super) id: RequestId,
}

impl OrderKey {
    pub(super) const FIRST: Self = Self {
        request_priority: Reverse(i64::MAX),
        aged_due: Duration::ZERO,
        due: Duration::ZERO,
        id: RequestId(0),
    };
}

/// The priority that applies across flows. Lower goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LevelKey(Reverse<(i32, i64)>);

impl LevelKey {
    fn new(precedence: Precedence) -> Self {
        let across_flows = if precedence.crosses_flows {
            precedence.request_priority
        } else {
            0
        };
        Self(Reverse((precedence.priority, across_flows)))
    }
}

/// The active flows by priority.
#[derive(Debug, Default)]
pub(super) struct Order {
    levels: BTreeMap<LevelKey, Level>,
}

/// The flows of one priority.
#[derive(Debug, Default)]
struct Level {
    /// Virtual time: the lowest `served_tokens` of the waiting flows at the last charge, or that of
    /// the charged flow if none waited.
    clock: u64,
    flows: HashMap<FlowId, Flow>,
    /// The next request of each flow that has one.
    heads: BTreeSet<Position>,
}

#[derive(Debug, Default)]
struct Flow {
    served_tokens: u64,
    /// Maps each waiting request to the tokens that it will be charged.
    waiting: BTreeMap<OrderKey, u64>,
    active_until: Duration,
    /// The highest `request_priority` among the flow's recent requests, and when it stops counting
    /// as active.
    top_priority: i64,
    top_until: Duration,
}

/// A request's queue position within its priority level. Lower goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    /// The flow's `served_tokens` when the request's turn comes.
    served_tokens: u64,
    /// The due time, which breaks ties between flows and therefore excludes the claimed age.
    due: Duration,
    flow: FlowId,
    key: OrderKey,
}

impl Position {
    fn new(flow: FlowId, served_tokens: u64, key: OrderKey) -> Self {
        Self {
            served_tokens,
            due: key.due,
            flow,
            key,
        }
    }
}

impl Flow {
    fn head(&self, id: FlowId) -> Option<Position> {
        let (key, _) = self.waiting.first_key_value()?;
        Some(Position::new(id, self.served_tokens, *key))
    }
}

impl Level {
    /// Modifies a flow, and keeps `heads` in sync.
    fn change(&mut self, id: FlowId, change: impl FnOnce(&mut Flow)) {
        let flow = self.flows.entry(id).or_default();
        let lowest = self.heads.first().map(|head| head.served_tokens);
        let start = lowest.unwrap_or(u64::MAX).min(self.clock);
        match flow.head(id) {
            Some(head) => drop(self.heads.remove(&head)),
            None => flow.served_tokens = flow.served_tokens.max(start),
        }
        change(flow);
        self.heads.extend(flow.head(id));
    }

    /// Appends requests in dispatch order until `front` holds `count` of them.
    fn extend_front(&self, front: &mut Vec<RequestId>, count: usize) {
        let heads = self.heads.iter().take(count - front.len());
        let mut next: BinaryHeap<_> = heads.copied().map(Reverse).collect();
        while front.len() < count
            && let Some(Reverse(position)) = next.pop()
        {
            front.push(position.key.id);
            let waiting = &self.flows[&position.flow].waiting;
            let served_tokens = position.served_tokens + waiting[&position.key];
            let mut behind = waiting.range((Bound::Excluded(position.key), Bound::Unbounded));
            if let Some((key, _)) = behind.next() {
                next.push(Reverse(Position::new(position.flow, served_tokens, *key)));
            }
        }
    }
}

impl Order {
    fn level(&mut self, precedence: Precedence) -> &mut Level {
        self.levels.entry(LevelKey::new(precedence)).or_default()
    }

    pub(super) fn record_arrival(&mut self, now: Duration, precedence: Precedence) {
        let flow = self
            .level(precedence)
            .flows
            .entry(precedence.flow)
            .or_default();
        flow.active_until = now + ACTIVE_TIME;
        if precedence.request_priority >= flow.top_priority || now >= flow.top_until {
            flow.top_priority = precedence.request_priority;
            flow.top_until = now + ACTIVE_TIME;
        }
    }

    /// Returns true if a request with this `precedence` has competition: a higher priority is
    /// configured or active, or another flow of the same priority is active.
    pub(super) fn has_rival(&self, now: Duration, precedence: Precedence) -> bool {
        if precedence.is_outranked {
            return true;
        }
        let Some((key, level)) = self.levels.first_key_value() else {
            return false;
        };
        let has_more_urgent_requests =
            |flow: &Flow| now < flow.top_until && flow.top_priority > precedence.request_priority;
        *key != LevelKey::new(precedence)
            || level.flows.len() > 1
            || level
                .flows
                .get(&precedence.flow)
                .is_some_and(has_more_urgent_requests)
    }

    pub(super) fn insert(&mut self, precedence: Precedence, key: OrderKey, tokens: u64) {
        self.level(precedence).change(precedence.flow, |flow| {
            flow.waiting.insert(key, tokens);
        });
    }

    pub(super) fn remove(&mut self, precedence: Precedence, key: OrderKey) {
        self.level(precedence).change(precedence.flow, |flow| {
            flow.waiting.remove(&key);
        });
    }

    /// Charges a flow for a dispatched request. If the request was queued, call this before
    /// `remove`.
    pub(super) fn charge(&mut self, precedence: Precedence, tokens: u64) {
        let level = self.level(precedence);
        let lowest = level.heads.first().map(|head| head.served_tokens);
        level.change(precedence.flow, |flow| flow.served_tokens += tokens);
        level.clock = lowest.unwrap_or(level.flows[&precedence.flow].served_tokens);
    }

    /// Corrects a flow's estimated charge to the tokens actually computed.
    pub(super) fn settle(&mut self, precedence: Precedence, charged: u64, computed: u64) {
        let Some(level) = self.levels.get_mut(&LevelKey::new(precedence)) else {
            return;
        };
        // Skip flows without waiting requests, whose token counts say nothing about fair shares.
        let flow = level.flows.get(&precedence.flow);
        if flow.is_some_and(|flow| !flow.waiting.is_empty()) {
            let floor = level.clock.saturating_sub(MAX_CREDIT_TOKENS);
            level.change(precedence.flow, |flow| {
                let corrected = (flow.served_tokens + computed).saturating_sub(charged);
                flow.served_tokens = corrected.max(floor.min(flow.served_tokens));
            });
        }
    }

    /// Returns the first `count` requests. O(count × log requests + priorities).
    pub(super) fn front(&self, count: usize) -> Vec<RequestId> {
        let mut front = Vec::new();
        for level in self.levels.values() {
            if front.len() == count {
                break;
            }
            level.extend_front(&mut front, count);
        }
        front
    }

    /// Forgets the flows and priorities that are no longer active. O(flows).
    pub(super) fn forget_idle(&mut self, now: Duration) {
        self.levels.retain(|_, level| {
            level
                .flows
                .retain(|_, flow| now < flow.active_until || !flow.waiting.is_empty());
            !level.flows.is_empty()
        });
    }
}
