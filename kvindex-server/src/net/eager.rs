//! Answers short HTTP/2 calls in the task of their connection.
//!
//! hyper starts a task for each call. For a query, this takes longer than the answer, and a task on another core
//! competes with the connection for its lock. Therefore the connection polls each call once, and only a call that is
//! not finished then gets a task. A call must [`detach`] before long work, or it delays the rest of its connection.

use std::cell::Cell;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

thread_local! {
    static IN_CONNECTION: Cell<bool> = const { Cell::new(false) };
}

/// Runs the calls of one connection.
#[derive(Debug, Clone, Default)]
pub(super) struct EagerExecutor {
    /// Each task holds a weak reference, which counts it.
    tasks: Arc<()>,
}

impl EagerExecutor {
    /// Returns true if a call of this connection is running in its own task.
    pub(super) fn has_tasks(&self) -> bool {
        Arc::weak_count(&self.tasks) > 0
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for EagerExecutor {
    fn execute(&self, call: F) {
        let mut call = Box::pin(call);
        IN_CONNECTION.set(true);
        // No wake-up is lost, because a new task polls the call again. A panic ends only this call.
        let poll = || call.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        let polled = catch_unwind(AssertUnwindSafe(poll));
        IN_CONNECTION.set(false);
        if let Ok(Poll::Pending) = polled {
            let counted = Arc::downgrade(&self.tasks);
            tokio::spawn(async move {
                call.await;
                drop(counted);
            });
        }
    }
}

/// Continues the call in its own task, if it has none yet.
pub(crate) async fn detach() {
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
        let (executor, (steps, mut done)) = (EagerExecutor::default(), mpsc::unbounded_channel());
        executor.execute(async move {
            let _ = steps.send("before");
            detach().await;
            let _ = steps.send("after");
        });
        assert_eq!(done.try_recv(), Ok("before"));
        assert!(done.is_empty() && executor.has_tasks());
        assert_eq!(done.recv().await, Some("after"));
        assert!(!executor.has_tasks());
    }

    #[tokio::test]
    async fn panic_of_a_call_does_not_reach_its_connection() {
        EagerExecutor::default().execute(async { panic!("a bug in a handler") });
        assert!(!IN_CONNECTION.get());
    }
}
