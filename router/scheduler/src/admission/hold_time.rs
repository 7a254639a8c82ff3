//! Learns how long an idle conversation's context (its tokens in an engine's cache) should keep its
//! cache capacity while other conversations wait.
//!
//! The scheduler is never notified that a conversation is over, and the next turn may arrive in a
//! second or in ten minutes. Holding the context has a cost and a gain, both measured in
//! token-seconds of cache:
//!
//! - The cost is the context's tokens × its idle time.
//! - If the next turn arrives, the engine avoids recomputing the context. That prefill would have
//!   stalled the engine's running requests, so the gain is the prefill time × the tokens of those
//!   requests.
//!
//! The *hold time* is the idle time cutoff that maximizes the observed gain minus cost. For
//! example, an engine runs requests totalling 200,000 tokens, and needs 10 s to prefill a context
//! of 100,000. One next turn then pays for 20 s of holding. If agents pause for 2 to 5 s, the hold
//! time is just above 5 s. If people pause for minutes, or no request has a next turn, the hold
//! time is zero and no conversation waits. It also starts at zero.

use std::time::Duration;

/// Number of classes (histogram buckets) for idle times. Each upper bound is √2 times the previous
/// one.
const CLASSES: usize = 19;
const FIRST_CLASS_SECONDS: f64 = 0.25;
/// Upper bound of the last idle time class.
pub(super) const MAX_HOLD_TIME: Duration = Duration::from_secs(128);
/// Time constant of the exponentially decaying costs and gains.
const DECAY_TIME: Duration = Duration::from_secs(180);
/// Time constant of the moving average (EWMA) of running tokens.
const RUNNING_DECAY_TIME: Duration = Duration::from_secs(30);
/// Multiplier for the gain, because a prefill also stalls the requests that arrive while it runs.
const STALL_WEIGHT: f64 = 2.0;
/// Fixed cost of enabling *admission*, which makes requests wait for cache capacity. It is charged
/// per second for each token of the running requests, because part of the cache stays unused, and
/// requests lose their choice of engine. With this value, admission starts when the cache hits of
/// next turns save more than a fifth of the engines' time.
const FIXED_COST: f64 = 0.4;

#[derive(Debug, Default)]
pub(super) struct HoldTime {
    classes: [IdleClass; CLASSES],
    /// Moving average of the tokens in running requests, per engine.
    running_tokens: f64,
    /// Decaying sum of running tokens × seconds, across all engines.
    running_token_seconds: f64,
    best: Duration,
}

/// Cost and gain observed for the contexts in one idle time class.
#[derive(Debug, Clone, Copy, Default)]
struct IdleClass {
    idle_token_seconds: f64,
    /// Prefill time saved by the contexts whose next turn arrived after an idle time within this
    /// class.
    saved_seconds: f64,
}

impl HoldTime {
    pub(super) fn get(&self) -> Duration {
        self.best
    }

    /// Records that a context of `tokens` was idle during the last `elapsed`. `idle_time` is its
    /// total idle time so far.
    pub(super) fn record_idle(&mut self, idle_time: Duration, tokens: u64, elapsed: Duration) {
        self.classes[class_index(idle_time)].idle_token_seconds +=
            tokens as f64 * elapsed.as_secs_f64();
    }

    /// Records that a context's next turn arrived after `idle_time`. Recomputing the context would
    /// take `prefill_seconds`.
    pub(super) fn record_turn(&mut self, idle_time: Duration, prefill_seconds: f64) {
        self.classes[class_index(idle_time)].saved_seconds += prefill_seconds;
    }

    /// Advances time by `elapsed` and recomputes the best hold time. `engines` is the number of
    /// engines with contexts, and `running_tokens` is the total number of tokens in their running
    /// requests.
    pub(super) fn update(&mut self, elapsed: Duration, engines: u32, running_tokens: u64) {
        let running_now = running_tokens as f64 / f64::from(engines);
        let weight = elapsed.div_duration_f64(RUNNING_DECAY_TIME).min(1.0);
        self.running_tokens += weight * (running_now - self.running_tokens);
        let stalled_tokens = STALL_WEIGHT * self.running_tokens.max(running_now);
        let left = (-elapsed.div_duration_f64(DECAY_TIME)).exp();
        self.running_token_seconds *= left;
        self.running_token_seconds += running_tokens as f64 * elapsed.as_secs_f64();

        let mut balance = -FIXED_COST * self.running_token_seconds;
        let mut best_balance = 0.0;
        self.best = Duration::ZERO;
        for (number, class) in self.classes.iter_mut().enumerate() {
            balance += class.saved_seconds * stalled_tokens - class.idle_token_seconds;
            if balance > best_balance {
                best_balance = balance;
                self.best = class_upper_bound(number);
            }
            class.saved_seconds *= left;
            class.idle_token_seconds *= left;
        }
    }
}

fn class_upper_bound(class: usize) -> Duration {
    Duration::from_secs_f64(FIRST_CLASS_SECONDS * (class as f64 / 2.0).exp2())
}

fn class_index(idle_time: Duration) -> usize {
    let doublings = (idle_time.as_secs_f64() / FIRST_CLASS_SECONDS).log2();
    ((2.0 * doublings + 1.0) as usize).min(CLASSES - 1)
}
