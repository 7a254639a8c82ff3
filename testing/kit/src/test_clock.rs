//! A clock for tests that combine real sockets with short timeouts.

use std::time::{Duration, Instant};

const TICK: Duration = Duration::from_millis(2);
/// Maximum time that one stall adds to the clock.
const MAX_STEP: Duration = Duration::from_millis(25);

/// Makes tokio's clock follow real time, except while the test is stalled. Needs a current-thread runtime.
pub fn ignore_stalls() {
    tokio::time::pause();
    let (tick, mut ticks) = tokio::sync::mpsc::channel(1);
    // While a blocking task runs, the paused clock does not jump to the next timer.
    tokio::task::spawn_blocking(move || {
        while tick.blocking_send(()).is_ok() {
            std::thread::sleep(TICK);
        }
    });
    tokio::spawn(async move {
        let mut last = Instant::now();
        while ticks.recv().await.is_some() {
            let before = std::mem::replace(&mut last, Instant::now());
            tokio::time::advance(last.duration_since(before).min(MAX_STEP)).await;
        }
    });
}
