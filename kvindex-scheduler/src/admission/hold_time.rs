//! Learns for how long the context of an answered conversation should keep others waiting.
//!
//! Nothing tells the scheduler that a conversation is over, and its next turn may come in a second or in ten minutes.
//! Holding its context has a cost and a gain, both in tokens × seconds of cache:
//!
//! - The cost is the context's tokens, for as long as it is idle.
//! - If the next turn comes, the engine need not compute the context again. That prefill would have stalled the engine's
//!   running requests. So the gain is the time of that prefill × the tokens of those requests.
//!
//! The *hold time* is the idle time up to which the gains have exceeded the costs most. For example, an engine runs
//! requests with 200,000 tokens, and needs 10 s for a context of 100,000. A next turn then gains as much as 20 s of
//! holding cost. If agents pause for 2 to 5 s, the hold time is just above 5 s. If people pause for minutes, or no
//! request has a next turn, it is zero, and no conversation waits. It is also zero at first.

use std::time::Duration;

/// Idle times are counted in this many classes. Each ends at √2 times the end of the one before.
const CLASSES: usize = 19;
const FIRST_CLASS_SECONDS: f64 = 0.25;
/// The end of the last class.
pub(super) const MAX_HOLD_TIME: Duration = Duration::from_secs(128);
/// The time in which an observation loses two thirds of its weight.
const MEMORY: Duration = Duration::from_secs(180);
/// The same for the tokens of running requests.
const RUNNING_MEMORY: Duration = Duration::from_secs(30);
/// Factor on the gain, because a prefill also stalls the requests that arrive during it.
const STALL_WEIGHT: f64 = 2.0;
/// Holding requests at all costs this much for each running token and second: a part of the cache stays free, and requests
/// lose their choice of engines. So admission begins when next turns save more than a fifth of the engines' time.
const FIXED_COST: f64 = 0.4;

#[derive(Debug, Default)]
pub(super) struct HoldTime {
    classes: [IdleClass; CLASSES],
    /// The recent mean of the tokens that an engine's running requests have.
    running_tokens: f64,
    /// The recent sum over all engines of their running tokens × seconds.
    running_token_seconds: f64,
    best: Duration,
}

/// What has happened to the contexts whose idle time was in one class.
#[derive(Debug, Clone, Copy, Default)]
struct IdleClass {
    idle_token_seconds: f64,
    /// The prefill time of those that have had their next turn.
    saved_seconds: f64,
}

impl HoldTime {
    pub(super) fn get(&self) -> Duration {
        self.best
    }

    /// Records that a context of `tokens` has been idle during the last `elapsed`, and for `idle_time` in all.
    pub(super) fn record_idle(&mut self, idle_time: Duration, tokens: u64, elapsed: Duration) {
        self.classes[class_of(idle_time)].idle_token_seconds +=
            tokens as f64 * elapsed.as_secs_f64();
    }

    /// Records the next turn of a context, which an engine would compute in `prefill_seconds`.
    pub(super) fn record_turn(&mut self, idle_time: Duration, prefill_seconds: f64) {
        self.classes[class_of(idle_time)].saved_seconds += prefill_seconds;
    }

    /// Lets `elapsed` pass, and finds the best hold time. `engines` have contexts, and `running_tokens` together.
    pub(super) fn update(&mut self, elapsed: Duration, engines: u32, running_tokens: u64) {
        let running_now = running_tokens as f64 / f64::from(engines);
        let weight = elapsed.div_duration_f64(RUNNING_MEMORY).min(1.0);
        self.running_tokens += weight * (running_now - self.running_tokens);
        let stalled_tokens = STALL_WEIGHT * self.running_tokens.max(running_now);
        let left = (-elapsed.div_duration_f64(MEMORY)).exp();
        self.running_token_seconds *= left;
        self.running_token_seconds += running_tokens as f64 * elapsed.as_secs_f64();

        let mut balance = -FIXED_COST * self.running_token_seconds;
        let mut best_balance = 0.0;
        self.best = Duration::ZERO;
        for (number, class) in self.classes.iter_mut().enumerate() {
            balance += class.saved_seconds * stalled_tokens - class.idle_token_seconds;
            if balance > best_balance {
                best_balance = balance;
                self.best = end_of(number);
            }
            class.saved_seconds *= left;
            class.idle_token_seconds *= left;
        }
    }
}

fn end_of(class: usize) -> Duration {
    Duration::from_secs_f64(FIRST_CLASS_SECONDS * (class as f64 / 2.0).exp2())
}

fn class_of(idle_time: Duration) -> usize {
    let doublings = (idle_time.as_secs_f64() / FIRST_CLASS_SECONDS).log2();
    ((2.0 * doublings + 1.0) as usize).min(CLASSES - 1)
}
