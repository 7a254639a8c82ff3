//! A clock for tests that combine real sockets with short timeouts.

use std::time::{Duration, Instant};

use crate::wait::TIMEOUT;

const TICK: Duration = Duration::from_millis(2);
/// Maximum time that one stall adds to the clock.
const MAX_STEP: Duration = Duration::from_millis(25);

/// Makes tokio's clock follow real time, except while the test is stalled. Needs a current-thread
/// runtime.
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

/// Like [`ignore_stalls`], but the clock jumps to the next timer while all tasks are idle. This is
/// faster, and suits only tests without sockets, because a task that waits for a socket is idle
/// too.
pub fn skip_idle_time() {
    const STEP: Duration = Duration::from_millis(1);
    tokio::time::pause();
    // A paused clock advances only while all tasks are idle. These steps advance it while a task is
    // busy.
    let (tick, mut ticks) = tokio::sync::mpsc::channel(1);
    std::thread::spawn(move || {
        while tick.blocking_send(()).is_ok() {
            std::thread::sleep(STEP);
        }
    });
    tokio::spawn(async move {
        while ticks.recv().await.is_some() {
            tokio::time::advance(STEP).await;
        }
    });
}

/// Runs a future while tokio's clock stands still, so that no timeout fires, however slow the
/// machine is. The future must not sleep. Needs a current-thread runtime whose clock is not paused.
///
/// # Panics
/// Panics if the future takes longer than [`TIMEOUT`] of real time.
pub async fn without_timeouts<T>(future: impl Future<Output = T>) -> T {
    tokio::time::pause();
    let (_running, ended) = std::sync::mpsc::sync_channel::<()>(0);
    // While a blocking task runs, the paused clock does not jump to the next timer.
    let watchdog = tokio::task::spawn_blocking(move || ended.recv_timeout(TIMEOUT));
    let output = tokio::select! {
        output = future => output,
        _ = watchdog => panic!("the future has not ended after {TIMEOUT:?}"),
    };
    tokio::time::resume();
    output
}
