//! Detects a hung disk or missing log files, and waits until the disk works again.
//!
//! A single task, the committer, writes the log one operation at a time, so a hung disk blocks just
//! one thread, however long the hang lasts. The committer also probes the disk once a second, so
//! that an idle node detects faults too.
//!
//! Before each commit, the committer checks that the log's path still leads to its open file. A
//! separate task that writes a test file could not hold back an acknowledgement.

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{sleep, timeout};

use super::error::LogError;

/// Time after which a write counts as hanging. A busy disk needs up to about a second for a flush.
const HANG_AFTER: Duration = Duration::from_secs(5);
/// Delay before retrying an operation after a temporary error.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Why a node cannot store anything at the moment. Writes wait, and continue when the fault ends.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DiskFault {
    /// A write has not returned for 5 s.
    #[error("the disk of {place} hangs: a write has not returned for {HANG_AFTER:?}")]
    Hangs {
        /// Directory of the log.
        place: String,
    },
    /// The log, or a file that belongs to it, is no longer at its path, so a restart would not find
    /// it.
    #[error("the data directory has gone: {why}")]
    Gone {
        /// The file that is missing or was replaced.
        why: String,
    },
}

impl DiskFault {
    /// Returns what an operator can do about the fault.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Hangs { .. } => {
                "check the disk or the network volume; the node continues when the write returns"
            }
            Self::Gone { .. } => {
                "move or mount the directory back, and the node continues; if it is lost, restart the node, which then \
                 gets the data from its cluster; a single node loses its workers and blocks"
            }
        }
    }
}

/// Space on the disk of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSpace {
    /// Bytes that the process may still use.
    pub free_bytes: u64,
    /// Size of the disk in bytes.
    pub total_bytes: u64,
}

/// Runs a log backend's operations with retries, and tracks the state of its disk.
#[derive(Debug)]
pub(super) struct DiskWatch {
    place: String,
    fault: Mutex<Option<DiskFault>>,
    /// Disk space at the last probe.
    pub(super) space: Mutex<Option<DiskSpace>>,
    is_stopping: AtomicBool,
}

impl DiskWatch {
    pub(super) fn new(place: String) -> Self {
        Self {
            place,
            fault: Mutex::default(),
            space: Mutex::default(),
            is_stopping: AtomicBool::new(false),
        }
    }

    pub(super) fn fault(&self) -> Option<DiskFault> {
        self.fault.lock().clone()
    }

    /// Disables retries, so that operations return their temporary errors from now on.
    pub(super) fn stop_waiting(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Runs a commit or a probe, retrying on temporary errors. Calls must not overlap.
    pub(super) async fn write<'a, T>(
        &self,
        mut attempt: impl FnMut() -> BoxFuture<'a, Result<T, LogError>>,
    ) -> Result<T, LogError> {
        loop {
            let result = self.report_if_hanging(attempt()).await;
            if !self.should_retry(&result) {
                let fault = self.fault.lock().take();
                if fault.is_some() && result.is_ok() {
                    tracing::info!(path = self.place, "the disk works again; writes continue");
                }
                return result;
            }
            if let Err(LogError::Gone { why }) = result {
                self.report(DiskFault::Gone { why });
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Runs a read, retrying on temporary errors.
    pub(super) async fn read<'a, T>(
        &self,
        mut attempt: impl FnMut() -> BoxFuture<'a, Result<T, LogError>>,
    ) -> Result<T, LogError> {
        let mut result = attempt().await;
        if let Err(error) = &result
            && error.is_temporary()
        {
            tracing::warn!(%error, "cannot read the log; retrying");
        }
        while self.should_retry(&result) {
            sleep(RETRY_DELAY).await;
            result = attempt().await;
        }
        result
    }

    fn should_retry<T>(&self, result: &Result<T, LogError>) -> bool {
        let is_temporary = result.as_ref().is_err_and(LogError::is_temporary);
        is_temporary && !self.is_stopping.load(Ordering::Relaxed)
    }

    async fn report_if_hanging<T>(&self, mut operation: BoxFuture<'_, T>) -> T {
        if let Ok(result) = timeout(HANG_AFTER, &mut operation).await {
            return result;
        }
        self.report(DiskFault::Hangs {
            place: self.place.clone(),
        });
        operation.await
    }

    fn report(&self, fault: DiskFault) {
        let mut current = self.fault.lock();
        if current.as_ref() != Some(&fault) {
            tracing::error!(%fault, remedy = fault.remedy(), "cannot write the log; writes wait");
            *current = Some(fault);
        }
    }
}
