//! Supervision of background tasks. A node, a gateway or a client needs every one of its tasks, so
//! it must be notified when one ends.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use tokio::sync::{SetOnce, watch};
use tokio::task::JoinSet;

/// A panic that [`catch_panic`] caught. Displays as the panic message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct CaughtPanic(String);

/// A background task panicked, or ended before a stop was requested.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the task {task:?} {cause}")]
pub struct TaskFailure {
    /// The name with which the task was started.
    pub task: &'static str,
    /// What happened, such as `ended unexpectedly` or `panicked: MESSAGE`.
    pub cause: String,
}

/// Named background tasks that stop together. Dropping this value aborts them.
#[derive(Debug, Default)]
pub struct Tasks {
    running: JoinSet<()>,
    stop: watch::Sender<bool>,
    first_failure: Arc<SetOnce<TaskFailure>>,
    on_failure: Option<fn(&TaskFailure)>,
}

impl Tasks {
    /// Creates an empty set that calls `on_failure` as soon as a task panics or returns too early.
    #[must_use]
    pub fn reporting_to(on_failure: fn(&TaskFailure)) -> Self {
        Self {
            on_failure: Some(on_failure),
            ..Self::default()
        }
    }

    /// Returns a signal that becomes true when a stop is requested.
    #[must_use]
    pub fn stopping(&self) -> watch::Receiver<bool> {
        self.stop.subscribe()
    }

    /// Starts a task that never returns. It is cancelled when the tasks stop.
    pub fn spawn(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(name, Box::pin(task));
    }

    /// Starts a task that returns by itself after [`Self::stopping`] has become true, and not
    /// before.
    pub fn spawn_graceful(
        &mut self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn_graceful_boxed(name, Box::pin(task));
    }

    fn spawn_boxed(&mut self, name: &'static str, task: BoxFuture<'static, ()>) {
        let mut stopping = self.stopping();
        self.spawn_graceful(name, async move {
            tokio::select! {
                biased;
                _ = stopping.wait_for(|stop| *stop) => {}
                () = task => {}
            }
        });
    }

    /// Spawns and supervises a boxed task. Not generic, so that tokio's task machinery is compiled
    /// only once.
    fn spawn_graceful_boxed(&mut self, name: &'static str, task: BoxFuture<'static, ()>) {
        let on_failure = self.on_failure;
        let guard = ExitGuard {
            name,
            stopping: self.stopping(),
            first_failure: Arc::clone(&self.first_failure),
        };
        self.running.spawn(async move {
            let cause = match AssertUnwindSafe(task).catch_unwind().await {
                Ok(()) if guard.may_end() => return,
                Ok(()) => "ended unexpectedly".to_owned(),
                Err(panic) => format!("panicked: {}", panic_message(&*panic)),
            };
            let failure = TaskFailure { task: name, cause };
            if let Some(on_failure) = on_failure {
                on_failure(&failure);
            }
            guard.record(failure);
        });
    }

    /// Waits until a task has failed, and returns the first failure. Cancel safe.
    pub async fn failed(&self) -> TaskFailure {
        self.first_failure.wait().await.clone()
    }

    /// Signals all tasks to stop and waits for them.
    ///
    /// # Errors
    /// Returns the first failure of a task, before or during the stop.
    pub async fn stop(&mut self) -> Result<(), TaskFailure> {
        self.stop.send_replace(true);
        while self.running.join_next().await.is_some() {}
        self.first_failure.get().cloned().map_or(Ok(()), Err)
    }
}

/// Records the failure of one task, also if the task is dropped because its runtime shuts down.
struct ExitGuard {
    name: &'static str,
    stopping: watch::Receiver<bool>,
    first_failure: Arc<SetOnce<TaskFailure>>,
}

impl ExitGuard {
    /// Returns true if the [`Tasks`] are stopping or were dropped.
    fn may_end(&self) -> bool {
        self.stopping.has_changed().is_err() || *self.stopping.borrow()
    }

    fn record(&self, failure: TaskFailure) {
        // An error means that a failure was recorded before.
        let _ = self.first_failure.set(failure);
    }
}

impl Drop for ExitGuard {
    fn drop(&mut self) {
        if !self.may_end() {
            self.record(TaskFailure {
                task: self.name,
                cause: "was cancelled".to_owned(),
            });
        }
    }
}

/// Runs `work`, and catches a panic.
///
/// # Errors
/// Returns the message of the panic. The caller must then discard what `work` was changing.
pub fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, CaughtPanic> {
    catch_unwind(AssertUnwindSafe(work))
        .map_err(|panic| CaughtPanic(panic_message(&*panic).to_owned()))
}

/// Returns the text of a caught panic, or `no message` if its payload is not a string.
#[must_use]
pub fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted
        .or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("no message")
}

#[cfg(test)]
mod tests {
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

    #[tokio::test]
    async fn exit_and_panic_are_reported_with_the_name() {
        let failing = [
            (async {}.boxed(), "ended unexpectedly"),
            (async { panic!("a bug") }.boxed(), "panicked: a bug"),
        ];
        for (task, cause) in failing {
            let mut tasks = Tasks::default();
            tasks.spawn("runs", std::future::pending());
            tasks.spawn("ends", task);
            let expected = TaskFailure {
                task: "ends",
                cause: cause.to_owned(),
            };
            assert_eq!(tasks.failed().await, expected);
            assert_eq!(tasks.stop().await, Err(expected));
        }
    }

    #[test]
    fn task_fails_when_its_runtime_shuts_down() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        let mut tasks = Tasks::default();
        runtime.block_on(async { tasks.spawn("runs", std::future::pending()) });
        drop(runtime);
        let failure = tasks.failed().now_or_never().unwrap();
        assert_eq!(failure.to_string(), r#"the task "runs" was cancelled"#);
    }
}
