//! The background tasks of a client. None is meant to end, so the first exit is recorded.

use tokio::sync::SetOnce;
use tokio::task::JoinSet;

use std::sync::Arc;

/// Named tasks, which are aborted when this value is dropped.
#[derive(Debug, Default)]
pub(crate) struct BalancerTasks {
    running: JoinSet<()>,
    first_exit: Arc<SetOnce<&'static str>>,
}

/// Records the exit of a task when dropped, so also after a panic.
struct ExitGuard {
    name: &'static str,
    first_exit: Arc<SetOnce<&'static str>>,
}

impl Drop for ExitGuard {
    fn drop(&mut self) {
        // An error means that another task has ended before.
        let _ = self.first_exit.set(self.name);
    }
}

impl BalancerTasks {
    pub(super) fn spawn(
        &mut self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let guard = ExitGuard {
            name,
            first_exit: Arc::clone(&self.first_exit),
        };
        self.running.spawn(async move {
            let _guard = guard;
            task.await;
        });
    }

    /// Waits until a task has ended or panicked, and returns its name.
    pub(crate) async fn first_exit(&self) -> &'static str {
        self.first_exit.wait().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn exit_and_panic_are_reported_with_the_name() {
        for panics in [false, true] {
            let mut tasks = BalancerTasks::default();
            tasks.spawn("runs", std::future::pending());
            tasks.spawn("ends", async move { assert!(!panics) });
            assert_eq!(tasks.first_exit().await, "ends");
        }
    }
}
