//! A circuit breaker for one endpoint. It opens after repeated failures; after a pause, one trial
//! call tests whether the endpoint has recovered. Time is passed in, so that tests need not wait.

use std::time::Duration;

use tokio::time::Instant;

/// Consecutive failures that open the breaker. With fewer, one lost connection with several calls
/// on it would open it.
const MAX_CONSECUTIVE_FAILURES: u32 = 5;

/// Minimum number of calls within [`WINDOW`] before the failure rate counts.
const MIN_CALLS: u32 = 20;

/// Period over which the failure rate is measured.
const WINDOW: Duration = Duration::from_secs(10);

/// Initial pause of an open breaker. Doubled after each failed trial.
const INITIAL_PAUSE: Duration = Duration::from_millis(500);

/// Maximum pause of an open breaker: a recovered endpoint is used again within this time.
const MAX_PAUSE: Duration = Duration::from_secs(8);

/// Time after which another trial may start: the first one may have been cancelled without a
/// result.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BreakerState {
    Closed,
    Open { until: Instant },
    HalfOpen { until: Instant },
}

/// A circuit breaker for one endpoint.
#[derive(Debug)]
pub(crate) struct Breaker {
    state: BreakerState,
    consecutive_failures: u32,
    calls: u32,
    failures: u32,
    since: Instant,
    pause: Duration,
}

impl Breaker {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            state: BreakerState::Closed,
            consecutive_failures: 0,
            calls: 0,
            failures: 0,
            since: now,
            pause: INITIAL_PAUSE,
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.state == BreakerState::Closed
    }

    /// Returns the remaining pause, or `None` if a call may be made.
    pub(crate) fn remaining_pause(&self, now: Instant) -> Option<Duration> {
        match self.state {
            BreakerState::Closed => None,
            BreakerState::Open { until } | BreakerState::HalfOpen { until } => until
                .checked_duration_since(now)
                .filter(|left| !left.is_zero()),
        }
    }

    /// Returns true if the next call would be the trial.
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        !self.is_closed() && self.remaining_pause(now).is_none()
    }

    /// Records the start of a call. The first call after a pause is the trial; no other call is
    /// made until it ends.
    pub(crate) fn begin(&mut self, now: Instant) {
        if self.is_due(now) {
            self.state = BreakerState::HalfOpen {
                until: now + TRIAL_TIMEOUT,
            };
        }
    }

    /// Records an answered call. Returns true if that closed the breaker.
    pub(crate) fn record_success(&mut self, now: Instant) -> bool {
        let closes = !self.is_closed();
        if closes {
            *self = Self::new(now);
        }
        self.consecutive_failures = 0;
        self.count_call(now);
        closes
    }

    /// Records a failed call. Returns true if that opened the breaker.
    pub(crate) fn record_failure(&mut self, now: Instant) -> bool {
        self.consecutive_failures = self.consecutive_failures.saturating_add(1);
        self.count_call(now);
        self.failures = self.failures.saturating_add(1);
        match self.state {
            BreakerState::Closed
                if self.consecutive_failures >= MAX_CONSECUTIVE_FAILURES || self.mostly_fails() =>
            {
                self.open(now);
            }
            BreakerState::HalfOpen { .. } => {
                self.pause = (self.pause * 2).min(MAX_PAUSE);
                self.open(now);
            }
            // No state change: either the breaker is closed and below its failure thresholds, or it
            // is already open and this call began earlier.
            BreakerState::Closed | BreakerState::Open { .. } => return false,
        }
        true
    }

    /// Allows a trial immediately, because the endpoint answers probes again.
    pub(crate) fn allow_trial(&mut self, now: Instant) {
        if let BreakerState::Open { .. } = self.state {
            self.state = BreakerState::Open { until: now };
            self.pause = INITIAL_PAUSE;
        }
    }

    fn open(&mut self, now: Instant) {
        // Jitter, so that not all clients retry at once.
        self.state = BreakerState::Open {
            until: now + self.pause.mul_f64(0.8 + 0.4 * fastrand::f64()),
        };
    }

    fn mostly_fails(&self) -> bool {
        self.calls >= MIN_CALLS && self.failures * 2 >= self.calls
    }

    fn count_call(&mut self, now: Instant) {
        if now.saturating_duration_since(self.since) > WINDOW {
            self.calls = 0;
            self.failures = 0;
            self.since = now;
        }
        self.calls = self.calls.saturating_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn opened(now: Instant) -> Breaker {
        let mut breaker = Breaker::new(now);
        for failure in 1..=MAX_CONSECUTIVE_FAILURES {
            assert_eq!(
                breaker.record_failure(now),
                failure == MAX_CONSECUTIVE_FAILURES
            );
        }
        breaker
    }

    #[test]
    fn opens_after_consecutive_failures_and_allows_one_trial() {
        let now = Instant::now();
        let mut breaker = opened(now);
        assert!(breaker.remaining_pause(now).is_some() && !breaker.is_due(now));
        let later = now + INITIAL_PAUSE.mul_f64(1.3);
        assert!(breaker.is_due(later));
        breaker.begin(later);
        assert!(
            breaker.remaining_pause(later).is_some(),
            "only one trial call is allowed"
        );
        assert!(breaker.record_success(later));
        assert!(breaker.is_closed() && breaker.remaining_pause(later).is_none());
    }

    #[test]
    fn each_failed_trial_doubles_the_pause_up_to_a_bound() {
        let mut now = Instant::now();
        let mut breaker = opened(now);
        let mut pauses = Vec::new();
        for _ in 0..8 {
            now += MAX_PAUSE * 2;
            breaker.begin(now);
            assert!(breaker.record_failure(now));
            pauses.extend(breaker.remaining_pause(now));
        }
        assert!(
            pauses
                .first()
                .is_some_and(|pause| *pause < Duration::from_millis(1_300)),
            "{pauses:?}"
        );
        assert!(
            pauses.iter().all(|pause| *pause <= MAX_PAUSE.mul_f64(1.2)),
            "{pauses:?}"
        );
        assert!(
            pauses
                .last()
                .is_some_and(|pause| *pause >= MAX_PAUSE.mul_f64(0.8)),
            "{pauses:?}"
        );
        breaker.allow_trial(now);
        assert!(breaker.is_due(now));
    }

    #[test]
    fn opens_when_half_of_many_calls_fail() {
        let now = Instant::now();
        let mut breaker = Breaker::new(now);
        let opened_at = (1..=40).find(|_| {
            breaker.record_success(now);
            breaker.record_failure(now)
        });
        assert_eq!(opened_at, Some(MIN_CALLS / 2));
        let mut breaker = Breaker::new(now);
        for call in 0..200 {
            let at = now + Duration::from_millis(call);
            assert!(
                !if call % 3 == 0 {
                    breaker.record_failure(at)
                } else {
                    breaker.record_success(at)
                },
                "only a third of the calls failed"
            );
        }
        let mut breaker = Breaker::new(now);
        for call in 0..100 {
            let at = now + (WINDOW / 4) * call;
            breaker.record_success(at);
            assert!(!breaker.record_failure(at), "old calls do not count");
        }
    }

    #[test]
    fn unfinished_trial_is_repeated_after_a_timeout() {
        let now = Instant::now() + MAX_PAUSE;
        let mut breaker = opened(now);
        let at = now + MAX_PAUSE;
        breaker.begin(at);
        assert!(!breaker.is_due(at));
        assert!(breaker.is_due(at + TRIAL_TIMEOUT));
    }
}
