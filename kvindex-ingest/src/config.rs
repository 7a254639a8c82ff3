//! Settings that all streams of an `Ingest` share.

use std::time::Duration;

use crate::error::IngestError;

/// Minimum value of a duration setting. Streams count in milliseconds, so anything shorter would
/// round to 0.
const MIN_TIME: Duration = Duration::from_millis(1);

/// Minimum budget in bytes. A single batch for a long prompt can be this large.
const MIN_BUDGET: usize = 1 << 20;

/// Settings of an [`Ingest`](crate::Ingest).
///
/// Each time must be at least 1 ms, and the budget at least 1 MiB.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use kvindex_ingest::IngestConfig;
///
/// let config = IngestConfig::default()
///     .with_budget(64 << 20)
///     .with_replay_timeout(Duration::from_secs(10));
/// assert_eq!(config.budget, 64 << 20);
/// assert_eq!(config.idle_poll, Duration::from_secs(5));
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct IngestConfig {
    /// Idle time after which an engine's last batch is requested again; 5 s by default.
    ///
    /// A lost batch normally shows when the next one arrives. If the engine then stays idle, only
    /// this request reveals the loss. It needs the engine's replay socket.
    pub idle_poll: Duration,
    /// Time that a replay may take for its first batch, and between two batches; 2 s by default.
    ///
    /// The whole replay may take ten times as long.
    pub replay_timeout: Duration,
    /// Maximum number of bytes of events that are received and not applied yet, for all streams
    /// together; 512 MiB by default. It does not limit the index.
    ///
    /// Above it, the stream that buffers most drops its oldest batches, or the connection with most
    /// unread bytes is closed. Such batches are lost unless a replay returns them.
    pub budget: usize,
}

impl Default for IngestConfig {
    fn default() -> Self {
        Self {
            idle_poll: Duration::from_secs(5),
            replay_timeout: Duration::from_secs(2),
            budget: 512 << 20,
        }
    }
}

impl IngestConfig {
    /// Sets the [idle time](Self::idle_poll) after which an engine's last batch is requested again.
    #[must_use]
    pub fn with_idle_poll(mut self, idle_poll: Duration) -> Self {
        self.idle_poll = idle_poll;
        self
    }

    /// Sets the [timeout](Self::replay_timeout) for each batch of a replay.
    #[must_use]
    pub fn with_replay_timeout(mut self, replay_timeout: Duration) -> Self {
        self.replay_timeout = replay_timeout;
        self
    }

    /// Sets the [number of bytes](Self::budget) that all streams may buffer.
    #[must_use]
    pub fn with_budget(mut self, bytes: usize) -> Self {
        self.budget = bytes;
        self
    }

    /// Refuses settings with which streams would poll without a pause, or lose every replay or
    /// batch.
    pub(crate) fn check(&self) -> Result<(), IngestError> {
        let too_small = |setting, minimum| Err(IngestError::SettingTooSmall { setting, minimum });
        if self.idle_poll < MIN_TIME {
            return too_small("idle_poll", "1 ms");
        }
        if self.replay_timeout < MIN_TIME {
            return too_small("replay_timeout", "1 ms");
        }
        if self.budget < MIN_BUDGET {
            return too_small("budget", "1 MiB");
        }
        Ok(())
    }
}
