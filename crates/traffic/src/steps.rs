//! Time in steps, and a ring with a value for each recent step.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

/// Length of a step: short enough to see a change soon, and long enough for a median.
pub const STEP_MS: u64 = 10_000;
/// How long counts are kept. With one point for each step, a plot of this period fits into a
/// dashboard tile; Prometheus has the longer history.
pub const MAX_MINUTES: u32 = 10;

const STEPS_PER_MINUTE: u64 = 60_000 / STEP_MS;
const KEPT_STEPS: u64 = MAX_MINUTES as u64 * STEPS_PER_MINUTE;

/// A step, counted from the Unix epoch, so that the steps of different nodes can be added up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TimeStep(pub(crate) u64);

impl TimeStep {
    /// Returns the step that contains `time`.
    #[must_use]
    pub fn at(time: SystemTime) -> Self {
        let since_epoch = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        Self(since_epoch.as_millis() as u64 / STEP_MS)
    }
}

/// A range of consecutive time steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window {
    first: TimeStep,
    last: TimeStep,
}

impl Window {
    /// Returns the window of `minutes` that ends with `last`. Clamps `minutes` to between 1 and
    /// [`MAX_MINUTES`].
    #[must_use]
    pub fn ending_with(last: TimeStep, minutes: u32) -> Self {
        let steps = u64::from(minutes.clamp(1, MAX_MINUTES)) * STEPS_PER_MINUTE;
        Self {
            first: TimeStep(last.0.saturating_sub(steps - 1)),
            last,
        }
    }

    /// Returns the start of the first step, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn start_ms(self) -> u64 {
        self.first.0 * STEP_MS
    }

    /// Returns the steps, oldest first.
    pub fn steps(self) -> impl DoubleEndedIterator<Item = TimeStep> {
        (self.first.0..=self.last.0).map(TimeStep)
    }

    fn contains(self, step: TimeStep) -> bool {
        (self.first..=self.last).contains(&step)
    }
}

/// A sparse map from recent time steps to their values.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct StepRing<T>(BTreeMap<TimeStep, T>);

impl<T: Default> StepRing<T> {
    /// Returns the value of a step, inserting a default if needed. An insertion evicts distant
    /// steps, including future ones, because the clock may be set back.
    pub fn at(&mut self, step: TimeStep) -> &mut T {
        if !self.0.contains_key(&step) {
            self.0
                .retain(|kept, _| kept.0.abs_diff(step.0) < KEPT_STEPS);
        }
        self.0.entry(step).or_default()
    }

    /// Returns a step's value, if it has one.
    pub fn get(&self, step: TimeStep) -> Option<&T> {
        self.0.get(&step)
    }

    /// Returns the values within a window, oldest first.
    pub fn within(&self, window: Window) -> impl Iterator<Item = (TimeStep, &T)> {
        let values = self.0.iter().map(|(step, value)| (*step, value));
        values.filter(move |(step, _)| window.contains(*step))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ring_stays_small_however_the_clock_moves() {
        let mut ring = StepRing::<u32>::default();
        for step in (1000..1500).chain((0..1500).rev()).chain([u64::MAX, 7]) {
            *ring.at(TimeStep(step)) += 1;
            assert!(ring.0.len() as u64 <= 2 * KEPT_STEPS);
        }
    }

    #[test]
    fn ring_keeps_the_longest_window_also_after_a_late_count() {
        let mut ring = StepRing::<u32>::default();
        for step in (1000..1099).chain([1100, 1099]) {
            *ring.at(TimeStep(step)) += 1;
        }
        let window = Window::ending_with(TimeStep(1100), MAX_MINUTES);
        assert_eq!(ring.within(window).count(), 60);
        assert_eq!(window.steps().count(), 60);
        assert_eq!(window.start_ms(), 1041 * STEP_MS);
        assert_eq!(
            ring.within(Window::ending_with(TimeStep(1100), 1)).count(),
            6
        );
    }
}
