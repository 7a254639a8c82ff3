//! Supervision of background tasks. A node cannot work without any of them, so the end of one stops the node.

use futures_util::FutureExt;
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// A background task panicked, or returned before it was told to stop.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the task {task:?} {cause}; this is a bug, restart the node and report it")]
pub struct TaskFailure {
    task: &'static str,
    cause: String,
}

/// Background tasks that stop together. Dropping this value aborts them.
#[derive(Debug, Default)]
pub(crate) struct Tasks {
    running: JoinSet<Result<(), TaskFailure>>,
    stop: watch::Sender<bool>,
}

impl Tasks {
    /// Returns a signal that becomes true when the tasks are told to stop.
    pub(crate) fn stopping(&self) -> watch::Receiver<bool> {
        self.stop.subscribe()
    }

    /// Starts a task that never returns. It is cancelled when the tasks stop.
    pub(crate) fn spawn(
        &mut self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let mut stopping = self.stopping();
        self.spawn_graceful(name, async move {
            tokio::select! {
                biased;
                _ = stopping.wait_for(|stop| *stop) => {}
                () = task => {}
            }
        });
    }

    /// Starts a task that returns by itself after [`Self::stopping`] has become true, and not before.
    pub(crate) fn spawn_graceful(
        &mut self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let stopping = self.stopping();
        self.running.spawn(async move {
            let cause = match AssertUnwindSafe(task).catch_unwind().await {
                Ok(()) if *stopping.borrow() => return Ok(()),
                Ok(()) => "ended unexpectedly".to_owned(),
                Err(panic) => format!("panicked: {}", panic_message(&*panic)),
            };
            tracing::error!(
                task = name,
                cause,
                "background task failed; stopping the node"
            );
            Err(TaskFailure { task: name, cause })
        });
    }

    /// Resolves when a task has failed. Cancel safe.
    pub(crate) async fn failed(&mut self) -> TaskFailure {
        match self.next_failure().await {
            Some(failure) => failure,
            None => std::future::pending().await,
        }
    }

    /// Tells all tasks to stop and waits for them.
    ///
    /// # Errors
    /// Returns the first failure that [`Self::failed`] has not returned.
    pub(crate) async fn stop(&mut self) -> Result<(), TaskFailure> {
        self.stop.send_replace(true);
        let first = self.next_failure().await;
        while self.next_failure().await.is_some() {}
        first.map_or(Ok(()), Err)
    }

    /// Returns `None` once all tasks have ended.
    async fn next_failure(&mut self) -> Option<TaskFailure> {
        loop {
            // Panics are caught in the task, so joining fails only while the runtime shuts down.
            if let Ok(Err(failure)) = self.running.join_next().await? {
                return Some(failure);
            }
        }
    }
}

/// Runs `work`, and returns the message if it panics. The caller must then discard what `work` was changing.
pub(crate) fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| panic_message(&*panic).to_owned())
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted
        .or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("no message")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn stopping_is_no_failure_and_waits_for_graceful_tasks() {
        let mut tasks = Tasks::default();
        let (done, mut is_done) = tokio::sync::oneshot::channel();
        let mut stopping = tasks.stopping();
        tasks.spawn("endless", std::future::pending());
        tasks.spawn_graceful("graceful", async move {
            stopping.wait_for(|stop| *stop).await.unwrap();
            tokio::task::yield_now().await;
            done.send(()).unwrap();
        });
        tokio::task::yield_now().await;
        assert_eq!(tasks.failed().now_or_never(), None);
        assert_eq!(tasks.stop().await, Ok(()));
        assert_eq!(is_done.try_recv(), Ok(()));
    }
}
