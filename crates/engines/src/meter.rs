//! Counts the work of reading engines' answers, so that the engines of one tenant get only a part of a core.
//!
//! Work is counted in the time that a release build needs at most, estimated from bytes and lines. A measured time
//! would include every stall of the machine.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until};

/// Work may take one part in this many of a core.
const TIME_PER_WORK: u32 = 10;
/// Work that need not wait after a pause: about one answer of the largest size.
const BURST: Duration = Duration::from_millis(50);
/// Large answers that may be in memory at once.
const MAX_LARGE_ANSWERS: usize = 4;

/// The work that the answers of some engines have caused.
#[derive(Debug)]
pub struct ReadMeter {
    /// The time at which the work so far is within its part of a core.
    paid_at: Mutex<Instant>,
    large_answers: Semaphore,
}

impl Default for ReadMeter {
    fn default() -> Self {
        Self {
            paid_at: Mutex::new(Instant::now()),
            large_answers: Semaphore::new(MAX_LARGE_ANSWERS),
        }
    }
}

impl ReadMeter {
    /// Waits until another answer may be read.
    pub async fn until_allowed(&self) {
        loop {
            let paid_at = *self.paid_at.lock();
            let debt = paid_at.saturating_duration_since(Instant::now());
            if debt <= BURST * TIME_PER_WORK {
                return;
            }
            sleep_until(paid_at - BURST * TIME_PER_WORK).await;
        }
    }

    /// Returns true if earlier work no longer delays any answer.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        *self.paid_at.lock() <= Instant::now()
    }

    /// Adds `count` pieces of work that take `each`.
    pub(crate) fn charge(&self, each: Duration, count: usize) {
        let work = each * u32::try_from(count).unwrap_or(u32::MAX);
        let mut paid_at = self.paid_at.lock();
        *paid_at = Instant::now().max(*paid_at) + work * TIME_PER_WORK;
    }

    /// Waits until another large answer may be in memory.
    pub(crate) async fn admit_large_answer(&self) -> Option<SemaphorePermit<'_>> {
        self.large_answers.acquire().await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn work_gets_a_tenth_of_the_time() {
        let meter = ReadMeter::default();
        let began = Instant::now();
        for _ in 0..100 {
            meter.until_allowed().await;
            meter.charge(Duration::from_millis(1), 10);
        }
        assert_eq!(began.elapsed().as_secs(), 9);
        assert!(!meter.is_settled());
    }
}
