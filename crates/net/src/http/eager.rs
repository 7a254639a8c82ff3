//! Answers short HTTP/2 calls in the task of their connection.
//!
//! hyper starts a task for each call. For a short query, this adds a tenth to its CPU time, and a task on another
//! core competes with the connection for its lock. Therefore the connection polls each call once, and only an unfinished
//! call gets a task. A call must [`detach`] before long work, or it delays the rest of its connection.

use std::cell::Cell;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

/// Time after which a connection gives each further call a task, so that a busy connection uses several cores and its
/// calls wait in the admission queue.
const BUDGET: Duration = Duration::from_micros(500);

thread_local! {
    static IN_CONNECTION: Cell<bool> = const { Cell::new(false) };
    /// Time that calls have taken in the current poll of a connection.
    static SPENT: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Runs the calls of one connection.
#[derive(Debug, Clone, Default)]
pub(super) struct EagerExecutor {
    /// Each task holds a weak reference, which counts it.
    tasks: Arc<()>,
}

impl EagerExecutor {
    /// Renews the budget. Call it before each poll of the connection.
    pub(super) fn begin_poll(&self) {
        SPENT.set(Duration::ZERO);
    }

    /// Returns true if a call of this connection is running in its own task.
    pub(super) fn has_tasks(&self) -> bool {
        Arc::weak_count(&self.tasks) > 0
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for EagerExecutor {
    fn execute(&self, call: F) {
        let mut call = Box::pin(call);
        if SPENT.get() < BUDGET {
            let started = Instant::now();
            IN_CONNECTION.set(true);
            // No wake-up is lost, because a new task polls the call again. A panic ends only this call.
            let poll = || call.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            let polled = catch_unwind(AssertUnwindSafe(poll));
            IN_CONNECTION.set(false);
            SPENT.set(SPENT.get() + started.elapsed());
            if !matches!(polled, Ok(Poll::Pending)) {
                return;
            }
        }
        let counted = Arc::downgrade(&self.tasks);
        tokio::spawn(async move {
            call.await;
            drop(counted);
        });
    }
}

/// Continues the call in its own task, if it has none yet.
pub async fn detach() {
    poll_fn(|cx| {
        if !IN_CONNECTION.get() {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::rt::Executor;
    use tokio::sync::mpsc;

    #[tokio::test]
    async fn call_runs_at_once_until_it_detaches() {
        let executor = EagerExecutor::default();
        let (steps, mut done) = mpsc::channel(2);
        executor.execute(async move {
            let _ = steps.try_send("before");
            detach().await;
            let _ = steps.try_send("after");
        });
        assert_eq!(done.try_recv(), Ok("before"));
        assert!(done.is_empty() && executor.has_tasks());
        assert_eq!(done.recv().await, Some("after"));
        assert!(!executor.has_tasks());
    }

    #[tokio::test]
    async fn calls_beyond_the_budget_get_tasks_until_the_next_poll() {
        let executor = EagerExecutor::default();
        executor.execute(async { std::thread::sleep(BUDGET) });
        executor.begin_poll();
        executor.execute(async { std::thread::sleep(BUDGET) });
        assert!(!executor.has_tasks());
        executor.execute(async {});
        assert!(executor.has_tasks());
    }

    #[tokio::test]
    async fn panic_of_a_call_does_not_reach_its_connection() {
        EagerExecutor::default().execute(async { panic!("a bug in a handler") });
        assert!(!IN_CONNECTION.get());
    }
}
