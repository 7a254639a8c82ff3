//! The timer of a node's periodic checks.
//!
//! Waking a thread costs more than most checks. So each check runs at the multiples of its period,
//! counted from the node's start, and one wake-up serves all checks that are due.

use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep_until};

/// The common origin of all periods.
#[derive(Debug)]
pub(crate) struct SharedTimer {
    origin: Instant,
}

impl SharedTimer {
    pub(super) fn new() -> Self {
        Self {
            origin: Instant::now(),
        }
    }

    /// Sleeps until the next multiple of `period`, which must not be zero.
    pub(crate) fn next(&self, period: Duration) -> Sleep {
        let now = Instant::now();
        let passed = (now - self.origin).as_nanos() % period.as_nanos();
        sleep_until(now + (period - Duration::from_nanos(passed as u64)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn checks_that_begin_at_different_times_wake_together() {
        let timer = SharedTimer::new();
        let mut woken_ms = Vec::new();
        for (work_ms, period_ms) in [(7, 50), (0, 50), (130, 100), (1, 250)] {
            tokio::time::sleep(Duration::from_millis(work_ms)).await;
            timer.next(Duration::from_millis(period_ms)).await;
            woken_ms.push(timer.origin.elapsed().as_millis());
        }
        assert_eq!(woken_ms, [50, 100, 300, 500]);
    }
}
