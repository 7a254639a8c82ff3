//! Detects changes of a running node's settings file.
//!
//! The file is read every two seconds and its contents compared. Modification times do not
//! suffice, because a changed file can have the same one. Neither do notifications of the operating
//! system: network file systems send none, and Kubernetes replaces a symbolic link in the path of a
//! mounted file instead of the file.

use std::sync::Arc;
use std::time::Duration;

/// Interval between two reads.
pub(crate) const READ_INTERVAL: Duration = Duration::from_secs(2);

/// Watches the contents that a function reads from one or more files.
pub struct FileWatcher<T> {
    read: Arc<dyn Fn() -> T + Send + Sync>,
    /// Contents that were returned last.
    last: T,
}

impl<T: Clone + PartialEq + Send + 'static> FileWatcher<T> {
    /// Creates a watcher that returns contents different from `initial`. `read` may block.
    #[must_use]
    pub fn new(initial: T, read: impl Fn() -> T + Send + Sync + 'static) -> Self {
        Self {
            read: Arc::new(read),
            last: initial,
        }
    }

    /// Waits until the contents have changed and two consecutive reads agree, because a file may
    /// look valid while it is only partly written.
    pub async fn changed_and_stable(&mut self) -> T {
        let mut before = None;
        loop {
            let contents = self.next_read().await;
            if self.last != contents && before.as_ref() == Some(&contents) {
                self.last = contents.clone();
                return contents;
            }
            before = Some(contents);
        }
    }

    async fn next_read(&self) -> T {
        loop {
            tokio::time::sleep(READ_INTERVAL).await;
            let read = Arc::clone(&self.read);
            // An error means that `read` panicked. The panic hook reports it.
            if let Ok(contents) = tokio::task::spawn_blocking(move || read()).await {
                return contents;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering};
    use tokio::time::{Instant, timeout};

    #[tokio::test(start_paused = true)]
    async fn each_change_is_returned_once() {
        let file = Arc::new(AtomicU32::new(1));
        let read = Arc::clone(&file);
        let mut watcher = FileWatcher::new(0, move || read.load(Ordering::Relaxed));
        assert_eq!(watcher.changed_and_stable().await, 1);
        assert!(
            timeout(READ_INTERVAL * 5, watcher.changed_and_stable())
                .await
                .is_err()
        );
        file.store(2, Ordering::Relaxed);
        assert_eq!(watcher.changed_and_stable().await, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn settled_waits_until_two_reads_agree() {
        let reads = AtomicU32::new(0);
        // Successive reads return 1, 2, 3, 3, 3, …
        let mut watcher =
            FileWatcher::new(0, move || reads.fetch_add(1, Ordering::Relaxed).min(2) + 1);
        let start = Instant::now();
        assert_eq!(watcher.changed_and_stable().await, 3);
        assert_eq!(start.elapsed().as_secs(), 4 * READ_INTERVAL.as_secs());
        assert!(
            timeout(READ_INTERVAL * 5, watcher.changed_and_stable())
                .await
                .is_err()
        );
    }
}
