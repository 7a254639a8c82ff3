//! Polls a connection again at once if it has woken itself.
//!
//! The parts of a hyper connection signal each other through the task's waker, about twice for each
//! request. tokio takes such a wake-up for a yield, and wakes another thread to share the work. That
//! thread finds none, but its wake-up costs several percent of a query.
//!
//! The second poll also ends a real yield. HTTP/2 needs that yield to combine its writes, so this is
//! only for HTTP/1.

use futures_util::task::AtomicWaker;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// The number of polls after which a connection that still wakes itself lets other tasks run.
const MAX_POLLS: usize = 4;

const IDLE: u8 = 0;
const POLLING: u8 = 1;
const WOKEN_WHILE_POLLING: u8 = 2;

/// Passes a wake-up on to the task, unless the future is being polled.
#[derive(Default)]
struct Relay {
    state: AtomicU8,
    task: AtomicWaker,
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let mark = |state| (state != IDLE).then_some(WOKEN_WHILE_POLLING);
        let marked = (self.state).fetch_update(Ordering::SeqCst, Ordering::SeqCst, mark);
        if marked.is_err() {
            self.task.wake();
        }
    }
}

/// Runs a connection's future.
pub(super) async fn with_repolls<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    let relay = Arc::new(Relay::default());
    let waker = Waker::from(Arc::clone(&relay));
    poll_fn(|task| {
        relay.task.register(task.waker());
        for _ in 0..MAX_POLLS {
            relay.state.store(POLLING, Ordering::SeqCst);
            let polled = future.as_mut().poll(&mut Context::from_waker(&waker));
            if relay.state.swap(IDLE, Ordering::SeqCst) == POLLING || polled.is_ready() {
                return polled;
            }
        }
        task.waker().wake_by_ref();
        Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicUsize;

    #[derive(Default)]
    struct Task(AtomicUsize);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Polls a future once that wakes itself `wakes` times and then waits. Returns how often it was
    /// polled, its task, and the waker that it was given.
    fn poll_once(wakes: usize) -> (usize, Arc<Task>, Waker) {
        let task = Arc::new(Task::default());
        let mut wakers = Vec::new();
        let future = poll_fn(|context| {
            wakers.push(context.waker().clone());
            if wakers.len() <= wakes {
                context.waker().wake_by_ref();
            }
            Poll::<()>::Pending
        });
        let waker = Waker::from(Arc::clone(&task));
        let polled = pin!(with_repolls(future)).poll(&mut Context::from_waker(&waker));
        assert!(polled.is_pending());
        (wakers.len(), task, wakers.remove(0))
    }

    #[test]
    fn own_wake_ups_do_not_reach_the_task_but_later_ones_do() {
        let (polls, task, waker) = poll_once(2);
        assert_eq!((polls, task.0.load(Ordering::SeqCst)), (3, 0));
        waker.wake();
        assert_eq!(task.0.load(Ordering::SeqCst), 1);
    }

    #[test]
    fn future_that_always_wakes_itself_lets_other_tasks_run() {
        let (polls, task, _) = poll_once(usize::MAX);
        assert_eq!((polls, task.0.load(Ordering::SeqCst)), (MAX_POLLS, 1));
    }
}
