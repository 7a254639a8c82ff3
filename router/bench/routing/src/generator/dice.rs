//! The distributions of the generator.

use std::f64::consts::TAU;
use std::ops::Range;

/// No length is more than this many times its mean, so that a single request does not decide a run.
const MAX_LENGTH_FACTOR: f64 = 8.0;

pub(crate) struct Dice(fastrand::Rng);

impl Dice {
    pub(crate) fn new(seed: u64) -> Self {
        // Without the fork, neighbouring seeds would begin with related numbers.
        Self(fastrand::Rng::with_seed(seed).fork())
    }

    /// Returns dice whose use does not change the further numbers of these.
    pub(crate) fn fork(&mut self) -> Self {
        Self(self.0.fork())
    }

    pub(crate) fn seed(&mut self) -> u64 {
        self.0.u64(..)
    }

    pub(crate) fn chance(&mut self, probability: f64) -> bool {
        self.0.f64() < probability
    }

    pub(crate) fn below(&mut self, end: usize) -> usize {
        self.0.u64(..end as u64) as usize
    }

    pub(crate) fn choose<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.below(values.len())]
    }

    pub(crate) fn shuffle<T>(&mut self, values: &mut [T]) {
        self.0.shuffle(values);
    }

    pub(crate) fn uniform(&mut self, range: Range<f64>) -> f64 {
        range.start + (range.end - range.start) * self.0.f64()
    }

    /// Returns a number whose logarithm is uniform, so each doubling is equally likely.
    pub(crate) fn scale(&mut self, range: Range<f64>) -> f64 {
        self.uniform(range.start.ln()..range.end.ln()).exp()
    }

    pub(crate) fn exponential(&mut self, mean: f64) -> f64 {
        -mean * (1.0 - self.0.f64()).ln()
    }

    /// Returns a log-normal number of tokens. `sigma` is the standard deviation of its logarithm.
    pub(crate) fn length(&mut self, mean: f64, sigma: f64) -> u64 {
        let normal = self.exponential(2.0).sqrt() * self.uniform(0.0..TAU).cos();
        let factor = (sigma * normal - sigma * sigma / 2.0).exp();
        (mean * factor.min(MAX_LENGTH_FACTOR)).ceil() as u64
    }
}
