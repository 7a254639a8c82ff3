//! Learns how fast an engine computes prompts.

/// Weight of the earlier prompts after each new one. About the last 100 count.
const KEPT: f64 = 0.99;
/// Seconds in which the samples lose two thirds of their weight. An engine that looks slow may get no new ones.
const MEMORY: f64 = 1800.0;
/// Number of prompts, and their work, below which the samples say nothing.
const MIN_PROMPTS: u64 = 8;
const MIN_WORK: f64 = 100_000.0;
/// Smaller differences are mostly noise, and following them makes a fleet of equal engines slower.
const NOISE: f64 = 1.25;
const MAX_SLOWNESS: f64 = 4.0;

/// The work of an engine's last prompts, and the time that they took.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Speed {
    prompts: u64,
    work: f64,
    seconds: f64,
}

impl Speed {
    pub(crate) fn record(&mut self, work: f64, seconds: f64) {
        *self = Self {
            prompts: self.prompts + 1,
            work: self.work * KEPT + work,
            seconds: self.seconds * KEPT + seconds,
        };
    }

    pub(crate) fn age(&mut self, elapsed: f64) {
        let kept = (-elapsed / MEMORY).exp();
        *self = Self {
            work: self.work * kept,
            seconds: self.seconds * kept,
            ..*self
        };
    }

    pub(crate) fn seconds_per_work(self) -> Option<f64> {
        (self.prompts >= MIN_PROMPTS && self.work >= MIN_WORK && self.seconds > 0.0)
            .then(|| self.seconds / self.work)
    }

    /// Returns how many times longer the engine takes than one with `usual` seconds per work.
    pub(crate) fn slowness(self, usual: f64) -> f64 {
        let ratio = self.seconds_per_work().map_or(1.0, |own| own / usual);
        if (1.0 / NOISE..NOISE).contains(&ratio) {
            1.0
        } else {
            ratio.clamp(1.0 / MAX_SLOWNESS, MAX_SLOWNESS)
        }
    }
}

/// Returns the geometric mean of the known seconds per work.
pub(crate) fn usual_speed(speeds: impl Iterator<Item = Speed>) -> Option<f64> {
    let known = speeds.filter_map(Speed::seconds_per_work);
    let (sum, count) = known.fold((0.0, 0.0), |(sum, count), own| {
        (sum + own.ln(), count + 1.0)
    });
    (count > 0.0).then(|| f64::exp(sum / count))
}
