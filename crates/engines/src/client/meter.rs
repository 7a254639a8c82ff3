//! Limits the CPU time for reading engine responses, so that one tenant's engines use only a
//! fraction of a core.
//!
//! CPU time is estimated from bytes and lines, as the worst case of a release build. A measured
//! time would include every stall of the machine.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until};

/// CPU share with no registered ranks, in thousandths of a core.
const BASE_SHARE: u32 = 100;
/// The CPU share grows by 0.1% of a core for every this many registered ranks. Scraping one rank
/// once a second takes 0.02% of a core.
const RANKS_PER_SHARE: usize = 4;
/// Maximum CPU share, in thousandths of a core.
const MAX_SHARE: u32 = 500;
/// How far `paid_at` may be in the future before reads are delayed. At the base share, this allows
/// about one response of the maximum size.
const MAX_DEBT: Duration = Duration::from_millis(500);
/// Maximum number of large responses in memory at once.
const MAX_LARGE_ANSWERS: usize = 4;

/// A CPU budget for reading the responses of a group of engines.
#[derive(Debug)]
pub struct ReadMeter {
    /// The time until which the work charged so far uses up the CPU share. At a tenth of a core,
    /// 1 ms of work advances it by 10 ms.
    paid_at: Mutex<Instant>,
    /// The allowed CPU share, in thousandths of a core.
    share: AtomicU32,
    large_answers: Semaphore,
}

impl Default for ReadMeter {
    fn default() -> Self {
        Self {
            paid_at: Mutex::new(Instant::now()),
            share: AtomicU32::new(BASE_SHARE),
            large_answers: Semaphore::new(MAX_LARGE_ANSWERS),
        }
    }
}

impl ReadMeter {
    /// Sets the number of registered ranks whose engines are read. A large fleet gets a larger part
    /// of a core.
    pub fn set_ranks(&self, ranks: usize) {
        let extra = u32::try_from(ranks / RANKS_PER_SHARE).unwrap_or(u32::MAX);
        let share = BASE_SHARE.saturating_add(extra).min(MAX_SHARE);
        self.share.store(share, Ordering::Relaxed);
    }

    /// Waits until the budget allows reading another response.
    pub async fn until_allowed(&self) {
        loop {
            let paid_at = *self.paid_at.lock();
            let debt = paid_at.saturating_duration_since(Instant::now());
            if debt <= MAX_DEBT {
                return;
            }
            sleep_until(paid_at - MAX_DEBT).await;
        }
    }

    /// Returns true if earlier work no longer delays any read.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        *self.paid_at.lock() <= Instant::now()
    }

    /// Charges the budget for `count` operations of duration `each`.
    pub(crate) fn charge(&self, each: Duration, count: usize) {
        let work = each * u32::try_from(count).unwrap_or(u32::MAX);
        let mut paid_at = self.paid_at.lock();
        *paid_at = Instant::now().max(*paid_at) + work * 1000 / self.share.load(Ordering::Relaxed);
    }

    /// Waits for a permit to hold a large response in memory.
    pub(crate) async fn acquire_large_answer(&self) -> Option<SemaphorePermit<'_>> {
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

    #[tokio::test(start_paused = true)]
    async fn share_grows_with_the_ranks_up_to_half_of_the_time() {
        for (ranks, seconds) in [(400, 9), (1_600, 3), (100_000, 3)] {
            let meter = ReadMeter::default();
            meter.set_ranks(ranks);
            let began = Instant::now();
            for _ in 0..200 {
                meter.until_allowed().await;
                meter.charge(Duration::from_millis(1), 10);
            }
            assert_eq!(began.elapsed().as_secs(), seconds, "{ranks} ranks");
        }
    }
}
