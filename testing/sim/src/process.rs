//! One run of a node's process. Ends when the process is killed and waits while it is paused.

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{Instant, sleep_until};

/// Blocks a node's input and output while the node is paused. Timers keep running, so a paused node
/// wakes up with elections that it could not hold.
#[derive(Debug, Default)]
pub(crate) struct Pause {
    paused_until: Mutex<Option<Instant>>,
}

impl Pause {
    /// Blocks until `until`; `None` unblocks.
    pub(crate) fn set(&self, until: Option<Instant>) {
        *self.paused_until.lock() = until;
    }

    /// Waits until the node is not paused.
    pub(crate) async fn wait(&self) {
        loop {
            let until = *self.paused_until.lock();
            match until.filter(|until| *until > Instant::now()) {
                Some(until) => sleep_until(until).await,
                None => return,
            }
        }
    }

    /// Runs a task, but does not poll it while the node is paused.
    pub(crate) async fn suspend(self: Arc<Self>, mut task: BoxFuture<'static, ()>) {
        let is_paused = || {
            self.paused_until
                .lock()
                .is_some_and(|until| until > Instant::now())
        };
        loop {
            self.wait().await;
            let has_ended = poll_fn(|context| {
                if is_paused() {
                    Poll::Ready(false)
                } else {
                    task.as_mut().poll(context).map(|()| true)
                }
            });
            if has_ended.await {
                return;
            }
        }
    }
}

/// One run of a process.
#[derive(Debug)]
pub(crate) struct ProcessRun {
    /// Number of the node.
    pub node: u64,
    /// Number of this run on the node, from 1.
    pub number: u64,
    /// Pauses the node.
    pub pause: Arc<Pause>,
    killed: AtomicBool,
    tasks: Mutex<Vec<AbortHandle>>,
}

impl ProcessRun {
    /// Starts a run.
    #[must_use]
    pub(crate) fn start(node: u64, number: u64, pause: Arc<Pause>) -> Arc<Self> {
        Arc::new(Self {
            node,
            number,
            pause,
            killed: AtomicBool::new(false),
            tasks: Mutex::default(),
        })
    }

    /// Returns true if the process was killed.
    pub(crate) fn is_killed(&self) -> bool {
        self.killed.load(Ordering::Relaxed)
    }

    /// Kills the process: aborts its tasks and disconnects its disk and network.
    pub(crate) fn kill(&self) {
        self.killed.store(true, Ordering::Relaxed);
        self.tasks.lock().drain(..).for_each(|task| task.abort());
    }

    /// Adds tasks that were spawned elsewhere, so that they end with the process.
    pub(crate) fn add_tasks(&self, spawned: Vec<JoinHandle<()>>) {
        let mut tasks = self.tasks.lock();
        for task in spawned {
            if self.is_killed() {
                task.abort();
            }
            tasks.push(task.abort_handle());
        }
    }

    /// Spawns a task in this process.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let task = tokio::spawn(work);
        let mut tasks = self.tasks.lock();
        if self.is_killed() {
            task.abort();
        }
        if tasks.len() >= 64 {
            tasks.retain(|task| !task.is_finished());
        }
        tasks.push(task.abort_handle());
        task
    }
}
