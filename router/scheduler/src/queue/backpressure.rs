//! Decides whether an engine takes a request now, or the request waits in the queue.
//!
//! A request in the scheduler's queue can still go to any engine, and others can overtake it.
//! Neither is possible in an engine's own queue. So an engine receives only enough work to stay
//! busy:
//!
//! - It computes one long prompt at a time.
//! - Once it has a long prefill backlog, it gets only very short prompts.
//! - While it is full, it gets no request that has a *rival*: a higher priority or another flow
//!   (fair-share group of requests) that may need the batch slot.
//!
//! Requests that reach their queue timeout are still sent to an engine, and lengthen its backlog. A
//! more urgent request does not wait for that backlog: the engine may order by priority itself, and
//! if it does not, waiting gains nothing.
//!
//! An engine is *full* in each of these cases:
//!
//! - It has at least `SPARE_SEQUENCES` more sequences than batch slots.
//! - At least `SPARE_SEQUENCES` of its sequences have no first token, and its KV cache is full.
//! - More than `SPARE_SEQUENCES` of its sequences have no first token, and as much work is behind
//!   its longest prompt as in a long backlog.
//!
//! If neither the index nor a first token can show the end of a prefill, it counts as computed
//! after its expected time. Such prompts can only make an engine full. Their work counts only while
//! a recent scrape is consistent with that estimate.
//!
//! A rival counts while it has waiting requests, and for some seconds after its last request. Short
//! prompts wait for a batch slot only for a rival's sake. With one flow and one priority, their
//! order does not matter, and the engine's own queue fills a free slot sooner than this one.

use std::time::Duration;

use crate::engine_set::EngineId;
use crate::estimate::{Batch, Speeds};
use crate::ledger::EngineAccount;
use crate::request::Urgency;

/// A prompt is long if its remaining work exceeds this multiple of the time that the next prompt
/// needs to reach the engine. Sending shorter prompts one at a time would leave the engine's steps
/// half empty.
const LONG_REFILLS: f64 = 3.0;
/// Minimum remaining work of a long prompt, in seconds. The order of shorter prompts matters too
/// little.
const MIN_LONG_SECONDS: f64 = 0.15;
/// An engine is full of prompts if its prefill backlog, excluding the longest prompt, exceeds this
/// many seconds of work.
const FULL_BACKLOG_SECONDS: f64 = 0.3;
/// An engine is full of requests if this many wait in its own queue. They fill each batch slot as
/// soon as it is free, and reveal whether the engine has more slots than the scheduler assumes.
const SPARE_SEQUENCES: u32 = 2;

/// The conditions that make requests wait for an engine.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Backpressure {
    /// Seconds of remaining work above which a prompt counts as long at this engine.
    long_seconds: f64,
    has_long_prompt: bool,
    long_backlog: Option<LongBacklog>,
    is_full: bool,
}

/// A prefill backlog with more prompts than an engine needs to stay busy.
#[derive(Debug, Clone, Copy, PartialEq)]
struct LongBacklog {
    /// Maximum work in seconds of a prompt that may still join the backlog.
    max_seconds: f64,
    highest_urgency: Urgency,
}

/// The rule that decides whether a request waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitRule {
    /// The request is sent to its best engine immediately.
    Never,
    /// The request waits behind a long prompt or a long backlog, unless it is short enough or more
    /// urgent than the backlog.
    BehindLongPrompts(Urgency),
    /// The request competes with a higher priority or another flow, so it also waits while its
    /// engine is full.
    UntilSlotIsFree,
}

impl Backpressure {
    pub(crate) fn for_engine(
        now: Duration,
        id: EngineId,
        engine: &EngineAccount,
        speeds: &Speeds,
    ) -> Self {
        // No request waits for an engine that other clients use, because they would take each free
        // batch slot first.
        if engine.is_shared(now) {
            return Self::default();
        }
        let prefills = &engine.prefills;
        let refill_seconds =
            speeds.overhead() + speeds.step_seconds(id, Batch::from_engine(engine));
        // Use the fixed minimum until the speed estimate has settled. The first samples may come
        // from short prompts, which reveal the time per step but not the time per token.
        let long_seconds = if speeds.is_settled() {
            MIN_LONG_SECONDS.max(LONG_REFILLS * refill_seconds)
        } else {
            MIN_LONG_SECONDS
        };
        // The later a prompt's end is observed, the more work must be queued behind it to keep the
        // engine busy.
        let full_seconds = FULL_BACKLOG_SECONDS.max(long_seconds);
        let behind_longest = speeds.seconds(id, prefills.observed - prefills.longest);
        let is_full_of_prompts = prefills.sequences > SPARE_SEQUENCES
            && speeds.seconds(id, engine.credible_backlog(now) - prefills.longest) > full_seconds;
        // Assume that the engine is slow until the first prefill has been timed, because requests
        // that were sent cannot be taken back.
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

    /// Returns true if the engine is under backpressure, so that some kinds of requests would have
    /// to wait for it.
    pub(crate) fn is_active(self) -> bool {
        self.has_long_prompt || self.long_backlog.is_some() || self.is_full
    }

    /// Returns true if the engine now accepts some request that had to wait under `before`.
    pub(super) fn has_eased_since(self, before: Self) -> bool {
        (before.has_long_prompt && !self.has_long_prompt)
            || (before.long_backlog.is_some() && self.long_backlog.is_none())
            || (before.is_full && !self.is_full)
    }
}
