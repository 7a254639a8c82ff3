//! Decides whether an engine takes a request now, or the request waits in the queue.
//!
//! A request in the queue can still go to any engine, and others can pass it. In an engine's own queue it can do
//! neither. So an engine gets only as much as keeps it busy:
//!
//! - It computes one long prompt at a time.
//! - Once it has a long prefill backlog, it gets only very short prompts.
//! - While it is full, it gets no request that has a *rival*: a higher priority or another flow, which may need the batch slot.
//!
//! Requests that reach their queue timeout still go to an engine, and lengthen its backlog. A more urgent one does not
//! wait for them all: the engine may order by priority itself, and otherwise the wait gains nothing.

use std::time::Duration;

use crate::engine_set::EngineId;
use crate::estimate::{Batch, Speeds};
use crate::ledger::EngineAccount;
use crate::request::Urgency;

/// A prompt is long if it has more work left than this many times the time in which the next prompt reaches the engine.
/// One at a time, shorter prompts would leave the engine's steps half empty.
const LONG_REFILLS: f64 = 3.0;
/// A prompt with fewer seconds of work left is never long. Its order matters too little.
const MIN_LONG_SECONDS: f64 = 0.15;
/// An engine is full of prompts if this many seconds of work wait behind its longest one.
const FULL_BACKLOG_SECONDS: f64 = 0.3;
/// An engine is full of requests if this many wait in its own queue. They take each batch slot as soon as it is free, and
/// they show if the engine has more batch slots than the ledger assumes.
const SPARE_SEQUENCES: u32 = 2;

/// What keeps an engine from taking requests.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Backpressure {
    /// A prompt with more seconds of work left is long at this engine.
    long_seconds: f64,
    has_long_prompt: bool,
    long_backlog: Option<LongBacklog>,
    is_full: bool,
}

/// A prefill backlog with more prompts than an engine needs to stay busy.
#[derive(Debug, Clone, Copy, PartialEq)]
struct LongBacklog {
    /// A prompt with more seconds of work does not join it.
    max_seconds: f64,
    highest_urgency: Urgency,
}

/// What decides whether a request waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitRule {
    /// It goes to its best engine at once.
    Never,
    /// It waits behind a long prompt or a long backlog, unless it is too short for that, or more urgent than the backlog.
    BehindLongPrompts(Urgency),
    /// It has a rival, so it also waits if its engine is full.
    UntilSlotIsFree,
}

impl Backpressure {
    pub(crate) fn of(now: Duration, id: EngineId, engine: &EngineAccount, speeds: &Speeds) -> Self {
        // No request waits for an engine that other clients use, because they would take each free batch slot first.
        if engine.is_shared(now) {
            return Self::default();
        }
        let prefills = &engine.prefills;
        let refill_seconds = speeds.overhead() + speeds.step_seconds(id, Batch::of(engine));
        // The first samples may be of short prompts, which tell the time for a step but not that for a token.
        let long_seconds = if speeds.is_settled() {
            MIN_LONG_SECONDS.max(LONG_REFILLS * refill_seconds)
        } else {
            MIN_LONG_SECONDS
        };
        // The later the end of a prompt is seen, the more must wait behind it to keep the engine busy.
        let full_seconds = FULL_BACKLOG_SECONDS.max(long_seconds);
        let behind_longest = speeds.seconds(id, prefills.observed - prefills.longest);
        let is_full_of_prompts = prefills.sequences > SPARE_SEQUENCES
            && speeds.seconds(id, engine.credible_backlog(now) - prefills.longest) > full_seconds;
        // Requests that were sent cannot be taken back, so an engine counts as slow until a prompt has been timed.
        let uncertainty = speeds.first_uncertainty();
        let has_long_backlog = uncertainty * behind_longest > full_seconds;
        let highest_urgency = has_long_backlog
            .then(|| prefills.highest_urgency())
            .flatten();
        let long_backlog = highest_urgency.map(|highest_urgency| LongBacklog {
            max_seconds: MIN_LONG_SECONDS / uncertainty,
            highest_urgency,
        });
        let is_full_of_requests = engine
            .sequence_limit()
            .is_some_and(|limit| engine.sequences() >= f64::from(limit + SPARE_SEQUENCES));
        let is_full_of_kv = prefills.sequences >= SPARE_SEQUENCES && engine.memory_use(0.0) > 1.0;
        Self {
            long_seconds,
            has_long_prompt: speeds.seconds(id, prefills.longest) > long_seconds,
            long_backlog,
            is_full: is_full_of_prompts || is_full_of_requests || is_full_of_kv,
        }
    }

    /// Returns true if a prompt with this many seconds of work waits for the engine.
    pub(crate) fn delays_prompt(self, wait_rule: WaitRule, work_seconds: f64) -> bool {
        let is_behind_long_prompt = self.has_long_prompt && work_seconds > self.long_seconds;
        let is_behind_long_backlog = self
            .long_backlog
            .is_some_and(|backlog| work_seconds > backlog.max_seconds);
        let is_behind_prompts = is_behind_long_prompt || is_behind_long_backlog;
        match wait_rule {
            WaitRule::Never => false,
            WaitRule::BehindLongPrompts(urgency) => {
                is_behind_prompts
                    && self
                        .long_backlog
                        .is_none_or(|backlog| urgency <= backlog.highest_urgency)
            }
            WaitRule::UntilSlotIsFree => is_behind_prompts || self.is_full,
        }
    }

    /// Returns true if a request waits for a batch slot at the engine.
    pub(crate) fn delays_answer(self, wait_rule: WaitRule) -> bool {
        self.is_full && wait_rule == WaitRule::UntilSlotIsFree
    }

    pub(super) fn has_long_backlog(self) -> bool {
        self.long_backlog.is_some()
    }

    /// Returns true if the engine is under backpressure, so that some kinds of requests would have to wait for it.
    pub(crate) fn is_active(self) -> bool {
        self.has_long_prompt || self.long_backlog.is_some() || self.is_full
    }

    /// Returns true if the engine takes a request that it did not take `before`.
    pub(super) fn has_eased_since(self, before: Self) -> bool {
        (before.has_long_prompt && !self.has_long_prompt)
            || (before.long_backlog.is_some() && self.long_backlog.is_none())
            || (before.is_full && !self.is_full)
    }
}
