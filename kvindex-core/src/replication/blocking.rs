//! Runs long work inside a task.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs long work without blocking the runtime's other tasks, such as heartbeats and votes. On a
/// single-threaded runtime, as in simulations, the other tasks have to wait.
pub fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}
