//! Time limits that hold on a busy machine, where any thread may stall for seconds.

use std::time::Duration;

/// Timeout of every wait for a condition.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// Number of runs of a test whose precondition a stall can break.
pub(crate) const ATTEMPTS: usize = 10;

/// Returns the number of polls that take at least [`PATIENCE`], with a pause of `pause_ms` after each.
pub(crate) const fn polls(pause_ms: u64) -> u64 {
    PATIENCE.as_secs() * 1000 / pause_ms
}

/// Runs `attempt` until it returns true. Panics with `what` after [`ATTEMPTS`] runs.
#[track_caller]
pub(crate) fn retry(what: &str, attempt: impl Fn() -> bool) {
    assert!(
        (0..ATTEMPTS).any(|_| attempt()),
        "{what}: failed {ATTEMPTS} times"
    );
}
