//! Keeps long calls off the async runtime's threads, which receive and answer the calls of all
//! clients.
//!
//! A call becomes *long* when it has received a large body, or expects a lot of work, see
//! [`CallBudget::expect_work`]. All its remaining steps then run on another thread, including the
//! decoding and encoding inside libraries. Each of these steps may start a thread, which keeps
//! freed memory, so a call must not become long while it still reads its body.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use crate::access::CallBudget;
use kvindex_core::internal::replication::run_blocking;

/// Runs a call to completion. Once the call is long, each poll first acquires a permit, which
/// limits the number of threads that the caller's account (tenant, token or client address) can
/// occupy.
pub(super) async fn run_call<F: Future>(budget: &CallBudget, mut call: Pin<&mut F>) -> F::Output {
    loop {
        let polled = if budget.is_long() {
            let threads = budget.threads();
            // The semaphore is never closed.
            let _thread = threads.acquire().await;
            poll_fn(|cx| Poll::Ready(run_blocking(|| call.as_mut().poll(cx)))).await
        } else {
            poll_fn(|cx| Poll::Ready(call.as_mut().poll(cx))).await
        };
        match polled {
            Poll::Ready(output) => return output,
            Poll::Pending => until_woken().await,
        }
    }
}

/// Resolves when the task is next polled. Relies on the call having registered the task's waker.
async fn until_woken() {
    let mut has_waited = false;
    poll_fn(|_| {
        if std::mem::replace(&mut has_waited, true) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
}

#[cfg(test)]
#[allow(
    clippy::disallowed_methods,
    reason = "a test's tasks need no supervisor"
)]
mod tests {
    use super::*;
    use crate::access::Caller;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_a_long_call_works() {
        let call = tokio::spawn(async {
            let caller = Caller::unrestricted();
            let (done, is_done) = std::sync::mpsc::sync_channel(1);
            let work = async {
                caller.budget().continue_long().await;
                tokio::spawn(async move { done.send(()) });
                std::future::ready(is_done)
                    .await
                    .recv_timeout(kvindex_testkit::wait::TIMEOUT)
            };
            run_call(caller.budget(), std::pin::pin!(work)).await
        });
        call.await.unwrap().unwrap();
    }
}
