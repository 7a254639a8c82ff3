//! Waits for a condition: [`until`] in async tests, [`until_blocking`] in others.
//!
//! A condition returns an [`Outcome`]:
//!
//! ```ignore
//! // A bool.
//! wait::until("the stream is closed", async || stream.is_closed()).await;
//! // An Option, whose value the wait returns.
//! let leader = wait::until("a leader is elected", async || client.status().await.leader).await;
//! // A Result. After a timeout, the panic shows the last error.
//! wait::until("both blocks match", async || wait::equal(client.matched().await, 2)).await;
//! ```
//!
//! Inside `tokio::spawn`, write `async move ||` and let the condition own what it uses. The
//! compiler cannot prove that a wait is `Send` if its condition borrows.
//!
//! A wait fails after [`TIMEOUT`] of real time. If tokio's clock is paused, the pauses between two
//! checks advance it, and other threads still get the full real time.

use std::fmt::{Debug, Display};
use std::panic::Location;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

/// Timeout of every wait, long enough for a busy machine. Also suits a setting whose timeout must
/// not fire in a test.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The pause between two checks starts short, because most conditions hold soon, and doubles up to
/// [`MAX_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_millis(20);

/// The result of one check of a condition. `true`, `Some` and `Ok` end the wait.
pub trait Outcome {
    /// The value that the wait returns.
    type Value;

    /// Returns the value if the condition holds.
    ///
    /// # Errors
    /// Returns a description of what the check saw instead.
    fn into_result(self) -> Result<Self::Value, String>;
}

impl Outcome for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        if self {
            Ok(())
        } else {
            Err("false".to_owned())
        }
    }
}

impl<T> Outcome for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(|| "None".to_owned())
    }
}

impl<T, E: Debug> Outcome for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|error| format!("{error:?}"))
    }
}

/// The two values that [`equal`] found to differ.
#[derive(Debug)]
pub struct Unequal<A, B> {
    /// The value that the check saw.
    pub actual: A,
    /// The value that the test waits for.
    pub expected: B,
}

/// Returns an outcome that holds if the values are equal.
///
/// # Errors
/// Returns both values if they differ.
pub fn equal<A: PartialEq<B>, B>(actual: A, expected: B) -> Result<(), Unequal<A, B>> {
    if actual == expected {
        Ok(())
    } else {
        Err(Unequal { actual, expected })
    }
}

/// Returns an outcome that yields `value` if it satisfies `predicate`.
///
/// # Errors
/// Returns `value` otherwise, so that a timeout shows it.
pub fn satisfies<T>(value: T, predicate: impl FnOnce(&T) -> bool) -> Result<T, T> {
    if predicate(&value) {
        Ok(value)
    } else {
        Err(value)
    }
}

/// Checks `condition` until it holds, and returns its value. `what` completes the sentence "waiting
/// until …".
///
/// # Panics
/// Panics after [`TIMEOUT`], also if a check never returns.
#[track_caller]
pub fn until<O: Outcome>(
    what: impl Display,
    condition: impl AsyncFnMut() -> O,
) -> impl Future<Output = O::Value> {
    Wait::new(what.to_string(), TIMEOUT).poll(condition)
}

/// Like [`until`], for a condition that the product itself may delay for longer than [`TIMEOUT`].
///
/// # Panics
/// Panics after `delay` and [`TIMEOUT`] together.
#[track_caller]
pub fn until_with_delay<O: Outcome>(
    what: impl Display,
    delay: Duration,
    condition: impl AsyncFnMut() -> O,
) -> impl Future<Output = O::Value> {
    Wait::new(what.to_string(), delay + TIMEOUT).poll(condition)
}

/// Like [`until`], but blocks the thread.
///
/// # Panics
/// Panics if the condition does not hold after [`TIMEOUT`].
#[track_caller]
pub fn until_blocking<O: Outcome>(what: impl Display, condition: impl FnMut() -> O) -> O::Value {
    Wait::new(what.to_string(), TIMEOUT).poll_blocking(condition)
}

/// Awaits a future that needs no repeated checks, such as the next message of a stream.
///
/// # Panics
/// Panics after [`TIMEOUT`].
#[track_caller]
pub fn within_timeout<F: Future>(what: impl Display, future: F) -> impl Future<Output = F::Output> {
    let wait = Wait::new(what.to_string(), TIMEOUT);
    async move {
        match timeout_in_real_time(wait.timeout, future).await {
            Some(output) => output,
            None => wait.fail(None),
        }
    }
}

struct Wait {
    what: String,
    timeout: Duration,
    /// Stored because `#[track_caller]` has no effect on async functions.
    caller: &'static Location<'static>,
}

impl Wait {
    #[track_caller]
    fn new(what: String, timeout: Duration) -> Self {
        Self {
            what,
            timeout,
            caller: Location::caller(),
        }
    }

    async fn poll<O: Outcome>(self, mut condition: impl AsyncFnMut() -> O) -> O::Value {
        let mut last_seen = None;
        let checks = async {
            let mut pause = FIRST_PAUSE;
            loop {
                match condition().await.into_result() {
                    Ok(value) => return value,
                    Err(seen) => last_seen = Some(seen),
                }
                tokio::time::sleep(pause).await;
                pause = MAX_PAUSE.min(pause * 2);
            }
        };
        let value = timeout_in_real_time(self.timeout, checks).await;
        value.unwrap_or_else(|| self.fail(last_seen.as_deref()))
    }

    fn poll_blocking<O: Outcome>(self, mut condition: impl FnMut() -> O) -> O::Value {
        let deadline = Instant::now() + self.timeout;
        let mut pause = FIRST_PAUSE;
        loop {
            match condition().into_result() {
                Ok(value) => return value,
                Err(seen) if Instant::now() >= deadline => self.fail(Some(&seen)),
                Err(_) => std::thread::sleep(pause),
            }
            pause = MAX_PAUSE.min(pause * 2);
        }
    }

    fn fail(&self, last_seen: Option<&str>) -> ! {
        panic!(
            "{}: timed out after {:?} waiting until {}; last seen: {}",
            self.caller,
            self.timeout,
            self.what,
            last_seen.unwrap_or("nothing")
        )
    }
}

/// Returns `None` after `timeout`. A thread measures the time, because a paused clock would jump to
/// tokio's timer.
async fn timeout_in_real_time<F: Future>(timeout: Duration, future: F) -> Option<F::Output> {
    let (_stop_on_drop, stopped) = sync_channel::<()>(0);
    let (expire, expired) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        if stopped.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout) {
            let _ = expire.send(());
        }
    });
    tokio::select! {
        biased;
        output = future => Some(output),
        _ = expired => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: Duration = Duration::from_millis(10);

    struct Counter(u32);

    impl Counter {
        async fn increment(&mut self) -> u32 {
            tokio::task::yield_now().await;
            self.0 += 1;
            self.0
        }
    }

    #[tokio::test]
    async fn condition_may_borrow_mutably() {
        let mut counter = Counter(0);
        let value = until("the count is 3", async || {
            satisfies(counter.increment().await, |count| *count == 3)
        })
        .await;
        assert_eq!(value, 3);
        assert_eq!(counter.0, 3);
    }

    #[tokio::test]
    async fn wait_may_run_in_a_spawned_task() {
        let task = tokio::spawn(async {
            let mut counter = Counter(0);
            until("the count is 3", async move || {
                satisfies(counter.increment().await, |count| *count == 3)
            })
            .await
        });
        assert_eq!(task.await.unwrap(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn paused_clock_advances_and_does_not_end_the_wait() {
        let start = tokio::time::Instant::now();
        until("the clock has passed the timeout", async || {
            start.elapsed() > TIMEOUT * 2
        })
        .await;
    }

    #[tokio::test]
    #[should_panic(
        expected = "waiting until 1 is 2; last seen: Unequal { actual: 1, expected: 2 }"
    )]
    async fn timeout_names_the_condition_and_the_last_value() {
        Wait::new("1 is 2".to_owned(), SHORT)
            .poll(async || equal(1, 2))
            .await;
    }

    #[tokio::test]
    #[should_panic(expected = "waiting until the check returns; last seen: nothing")]
    async fn check_that_never_returns_times_out() {
        Wait::new("the check returns".to_owned(), SHORT)
            .poll(std::future::pending::<bool>)
            .await;
    }

    #[test]
    fn blocking_wait_returns_the_first_value() {
        let mut values = [None, None, Some(7), Some(8)].into_iter();
        assert_eq!(
            until_blocking("a value comes", || values.next().unwrap()),
            7
        );
    }

    #[test]
    #[should_panic(expected = "waiting until it is true; last seen: false")]
    fn blocking_wait_times_out() {
        Wait::new("it is true".to_owned(), SHORT).poll_blocking(|| false);
    }
}
