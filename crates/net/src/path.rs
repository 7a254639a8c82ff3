//! State of the path to another node: Normal, Limited or Blocked. Stored in one atomic word that is
//! updated at the end of every call.
//!
//! A refused connection shows that the host is up and the path works; a timeout shows neither.
//! Therefore only timeouts block a path. It then stays blocked for a *hold time* of 15 seconds even
//! if calls succeed again, because a path that fails every few seconds is worse than none. After
//! that, one call is let through as a probe. Raft's heartbeats, votes and log entries are always
//! sent: the cluster depends on them, and the path's state is derived from their results.
//!
//! Delaying heartbeats for the hold time would turn a lost second into an election. Forwarded
//! changes do check the state, so that they fail with a definite error instead of an unknown
//! result. The state comes from calls and not from the kernel's `TCP_INFO`, which would need unsafe
//! code or a dependency for one number.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// State of a path.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr, strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum PathState {
    /// Calls succeed.
    Normal,
    /// Calls are slow, or some fail.
    Limited,
    /// There was no response for some time.
    Blocked,
}

impl PathState {
    /// Returns the name of the state, as in metrics and logs.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Result of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallOutcome {
    /// A response after this time.
    Answered(Duration),
    /// An error from the other end: connection refused or closed, or wrong certificate.
    Refused,
    /// No response.
    TimedOut,
}

impl CallOutcome {
    fn is_good(self) -> bool {
        matches!(self, Self::Answered(took) if took < SLOW_CALL)
    }
}

/// Duration from which a call counts as slow. Even a call that flushes a Raft log entry to disk
/// takes much less.
const SLOW_CALL: Duration = Duration::from_millis(500);
/// Consecutive bad calls after which a path is limited. One or two may be accidents.
const BAD_CALLS_TO_LIMIT: u64 = 3;
/// Consecutive good calls after which a path is normal again.
const GOOD_CALLS_TO_RECOVER: u64 = 3;
/// Consecutive bad calls, the last one without a response, after which a path may be blocked.
const BAD_CALLS_TO_BLOCK: u64 = 5;
/// Minimum time without a good call before a path is blocked, so that a single burst of
/// simultaneous failures does not block it.
const BLOCK_AFTER_MS: u64 = 2_000;
/// Time for which a path stays blocked.
const HOLD_MS: u64 = 15_000;
/// Time after which another call may probe if the first probe has not ended.
const PROBE_TIMEOUT_MS: u64 = 2_000;

/// The unpacked contents of the atomic word in `PathHealth`. Times are in milliseconds since an
/// origin that the caller defines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PathWord {
    state: PathState,
    /// Consecutive calls of the same kind, good or bad.
    streak: u64,
    /// Whether the calls of the streak were good.
    good: bool,
    /// Whether a probe is in progress on a blocked path.
    probing: bool,
    /// In Normal and Limited: start of the streak. In Blocked: start of the block or of the probe.
    since_ms: u64,
}

const STREAK_MAX: u64 = 0xff;

impl PathWord {
    const INITIAL: Self = Self {
        state: PathState::Normal,
        streak: 0,
        good: true,
        probing: false,
        since_ms: 0,
    };

    fn pack(self) -> u64 {
        let state = self.state as u64;
        state
            | u64::from(self.good) << 2
            | u64::from(self.probing) << 3
            | self.streak.min(STREAK_MAX) << 8
            | self.since_ms << 16
    }

    fn unpack(word: u64) -> Self {
        let state = match word & 3 {
            0 => PathState::Normal,
            1 => PathState::Limited,
            _ => PathState::Blocked,
        };
        let good = word & 4 != 0;
        let probing = word & 8 != 0;
        Self {
            state,
            good,
            probing,
            streak: word >> 8 & STREAK_MAX,
            since_ms: word >> 16,
        }
    }

    /// Adds a call to the streak, or starts a new one.
    fn count_call(self, outcome: CallOutcome, now_ms: u64) -> Self {
        let good = outcome.is_good();
        let continues = self.good == good;
        let streak = if continues { self.streak + 1 } else { 1 };
        let since_ms = if continues { self.since_ms } else { now_ms };
        Self {
            good,
            streak: streak.min(STREAK_MAX),
            since_ms,
            ..self
        }
    }

    fn enter(self, state: PathState, now_ms: u64) -> Self {
        // The streak continues: the calls that limited a path also count towards blocking it.
        let since_ms = if state == PathState::Blocked {
            now_ms
        } else {
            self.since_ms
        };
        Self {
            state,
            since_ms,
            ..self
        }
    }

    fn after(self, outcome: CallOutcome, now_ms: u64) -> Self {
        let good = outcome.is_good();
        if self.state == PathState::Blocked {
            return self.after_while_blocked(outcome, now_ms);
        }
        let next = self.count_call(outcome, now_ms);
        let quiet = now_ms.saturating_sub(next.since_ms) >= BLOCK_AFTER_MS;
        let timed_out = outcome == CallOutcome::TimedOut;
        match next.state {
            PathState::Limited if good && next.streak >= GOOD_CALLS_TO_RECOVER => {
                next.enter(PathState::Normal, now_ms)
            }
            PathState::Normal if !good && next.streak >= BAD_CALLS_TO_LIMIT => {
                next.enter(PathState::Limited, now_ms)
            }
            PathState::Limited if timed_out && next.streak >= BAD_CALLS_TO_BLOCK && quiet => {
                next.enter(PathState::Blocked, now_ms)
            }
            _ => next,
        }
    }

    fn after_while_blocked(self, outcome: CallOutcome, now_ms: u64) -> Self {
        match outcome {
            // Keep counting calls during the hold time, so that a streak of good ones makes the
            // path usable while it is still blocked.
            _ if self.is_held(now_ms) => Self {
                since_ms: self.since_ms,
                ..self.count_call(outcome, now_ms)
            },
            // A probe that times out restarts the hold time.
            CallOutcome::TimedOut => Self {
                probing: false,
                since_ms: now_ms,
                ..self
            },
            _ => Self {
                state: PathState::Limited,
                streak: 1,
                good: outcome.is_good(),
                probing: false,
                since_ms: now_ms,
            },
        }
    }

    fn is_held(self, now_ms: u64) -> bool {
        !self.probing && now_ms < self.since_ms.saturating_add(HOLD_MS)
    }
}

/// State of the path to one node.
#[derive(Debug)]
pub struct PathHealth(AtomicU64);

impl Default for PathHealth {
    fn default() -> Self {
        Self(AtomicU64::new(PathWord::INITIAL.pack()))
    }
}

impl PathHealth {
    /// Returns the current state.
    #[must_use]
    pub fn state(&self) -> PathState {
        PathWord::unpack(self.0.load(Ordering::Acquire)).state
    }

    /// Records the result of a call. Returns the old and the new state if the state changed. If
    /// many calls end at once, exactly one of them gets the change.
    pub fn record(&self, outcome: CallOutcome, now_ms: u64) -> Option<(PathState, PathState)> {
        let mut before = self.0.load(Ordering::Acquire);
        loop {
            let word = PathWord::unpack(before);
            let after = word.after(outcome, now_ms);
            match self.0.compare_exchange_weak(
                before,
                after.pack(),
                Ordering::AcqRel,
                Ordering::Acquire,
            ) {
                Ok(_) => return (word.state != after.state).then_some((word.state, after.state)),
                Err(other) => before = other,
            }
        }
    }

    /// Returns true if a call that could be delayed or sent elsewhere should be made. On a blocked
    /// path this is the case if the last calls, such as heartbeats, all succeeded. After the
    /// blocking time, one caller gets true, and its call is the probe.
    pub fn allows_call(&self, now_ms: u64) -> bool {
        let before = self.0.load(Ordering::Acquire);
        let word = PathWord::unpack(before);
        if word.state != PathState::Blocked {
            return true;
        }
        if word.good && word.streak >= GOOD_CALLS_TO_RECOVER {
            return true;
        }
        let probed = word.probing && now_ms < word.since_ms.saturating_add(PROBE_TIMEOUT_MS);
        if word.is_held(now_ms) || probed {
            return false;
        }
        let probed = PathWord {
            probing: true,
            since_ms: now_ms,
            ..word
        };
        self.0
            .compare_exchange(before, probed.pack(), Ordering::AcqRel, Ordering::Acquire)
            .is_ok()
    }
}

#[cfg(test)]
#[path = "path_test.rs"]
mod tests;
