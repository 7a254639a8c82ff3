//! Recent response times: to choose between two endpoints, and to decide when to hedge (send a slow
//! call to a second endpoint too).

use std::time::Duration;

use tokio::time::Instant;

/// Time constant of the moving mean. An endpoint that was slow is tried again within about 30 s.
const DECAY: Duration = Duration::from_secs(10);

/// Assumed latency of an endpoint that has not answered yet.
const INITIAL_LATENCY: Duration = Duration::from_millis(1);

/// Number of answers used for the percentile.
const MAX_SAMPLES: usize = 256;

/// Minimum number of answers for a 95th percentile.
const MIN_SAMPLES: usize = 32;

/// A moving mean that rises immediately and falls slowly, so that the first slow answer counts
/// ("peak EWMA" in Finagle and Linkerd).
#[derive(Debug, Default)]
pub(crate) struct PeakEwma {
    last: Option<(f64, Instant)>,
}

impl PeakEwma {
    pub(crate) fn observe(&mut self, took: Duration, now: Instant) {
        let took = took.as_secs_f64();
        let mean = match self.last {
            Some((mean, at)) if took <= mean => {
                let weight = decay(at, now);
                mean * weight + took * (1.0 - weight)
            }
            _ => took,
        };
        self.last = Some((mean, now));
    }

    /// Records a call that was cancelled after `waited`: it would have taken longer.
    pub(crate) fn observe_at_least(&mut self, waited: Duration, now: Instant) {
        if waited > self.mean().unwrap_or_default() {
            self.observe(waited, now);
        }
    }

    /// Returns the mean as of the last observation.
    pub(crate) fn mean(&self) -> Option<Duration> {
        self.last.map(|(mean, _)| Duration::from_secs_f64(mean))
    }

    /// Returns the expected latency in seconds. It decays with time, so that a slow endpoint is
    /// eventually tried again.
    pub(crate) fn expected(&self, now: Instant) -> f64 {
        match self.last {
            None => INITIAL_LATENCY.as_secs_f64(),
            // The estimate decays towards zero, so it eventually falls below that of any endpoint
            // in use.
            Some((mean, at)) => mean * decay(at, now),
        }
    }

    pub(crate) fn reset(&mut self) {
        self.last = None;
    }
}

fn decay(at: Instant, now: Instant) -> f64 {
    (-now.saturating_duration_since(at).as_secs_f64() / DECAY.as_secs_f64()).exp()
}

/// The most recent response times, and their 95th percentile.
#[derive(Debug, Default)]
pub(crate) struct LatencyWindow {
    samples: Vec<Duration>,
    next: usize,
    p95: Option<Duration>,
}

impl LatencyWindow {
    pub(crate) fn observe(&mut self, took: Duration) {
        match self.samples.get_mut(self.next) {
            Some(oldest) => *oldest = took,
            None => self.samples.push(took),
        }
        self.next = (self.next + 1) % MAX_SAMPLES;
        // Recompute the percentile only periodically: selecting among 256 values costs more than
        // the rest of the bookkeeping.
        if self.next.is_multiple_of(MIN_SAMPLES / 2) && self.samples.len() >= MIN_SAMPLES {
            let mut sorted = self.samples.clone();
            let at = sorted.len() * 95 / 100;
            self.p95 = Some(*sorted.select_nth_unstable(at).1);
        }
    }

    /// Returns the 95th percentile, or `None` until there are enough answers.
    pub(crate) fn p95(&self) -> Option<Duration> {
        self.p95
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn mean_rises_immediately_and_decays_slowly() {
        let now = Instant::now();
        let mut mean = PeakEwma::default();
        assert!((mean.expected(now) - 0.001).abs() < 1e-9);
        mean.observe(2 * MS, now);
        mean.observe(50 * MS, now);
        assert_eq!(mean.mean(), Some(50 * MS));
        mean.observe(2 * MS, now + Duration::from_millis(100));
        assert!(mean.mean() > Some(49 * MS));
        mean.observe_at_least(MS, now);
        assert!(
            mean.mean() > Some(49 * MS),
            "a shorter wait does not lower the mean"
        );
        assert!(
            mean.expected(now + 6 * DECAY) < 0.000_3,
            "it decays below 0.3 ms"
        );
        mean.observe_at_least(80 * MS, now);
        assert_eq!(mean.mean(), Some(80 * MS));
    }

    #[test]
    fn p95_covers_recent_answers() {
        let mut recent = LatencyWindow::default();
        for _ in 0..MIN_SAMPLES - 1 {
            recent.observe(900 * MS);
        }
        assert_eq!(recent.p95(), None);
        for i in 0..1_000_u32 {
            recent.observe((i % 100) * MS);
        }
        let p95 = recent.p95().unwrap_or_default();
        assert!(p95 >= 93 * MS && p95 <= 97 * MS, "{p95:?}");
    }
}
