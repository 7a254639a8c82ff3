//! Keys for receiving events from engines.

use kvindex_core::command::GapPolicy;
use std::time::Duration;

use super::ConfigError;
use super::forms::OneOf;
use super::keys::{Key, Section, Shown, section};
use super::limits::cores;
use super::load::Reader;

/// Maximum number of ingest threads. One thread receives the events of about 500 busy engines.
const MAX_THREADS: usize = 8;
/// Lower bound of the memory limit for the backlog (event batches received but not yet applied), so
/// that a single large batch fits.
const MIN_BACKLOG_BYTES: u64 = 16 << 20;

/// Returns the number of ingest threads of a node with this many cores.
pub(super) fn threads_for(cores: usize) -> usize {
    cores.div_ceil(4).min(MAX_THREADS)
}

section! {
    /// Configuration of receiving events.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct IngestConfig {
        /// Threads that receive events from engines.
        pub threads: usize => threads_for(cores());
        /// What to do with a worker's blocks when lost events cannot be recovered: purge or
        /// keep_as_suspect. A worker's own definition takes precedence.
        pub gap_policy: GapPolicy = "ingest.gap_policy", "purge", OneOf(GapPolicy::ALL);
        /// Time without events after which an engine's last batch is requested again.
        pub idle_poll: Duration => kvindex_ingest::IngestConfig::default().idle_poll;
        /// Timeout for the first and for each further batch of a replay; ten times that in total.
        pub replay_timeout: Duration => kvindex_ingest::IngestConfig::default().replay_timeout;
        /// Maximum size of event batches that wait to be applied to the index; above it the stream
        /// with most bytes drops its oldest batches, or the connection with most unread bytes is
        /// closed. If a control group limits the memory, it is 1/8 of that.
        pub backlog_bytes: usize => kvindex_ingest::IngestConfig::default().budget;
    }
}

impl From<IngestConfig> for kvindex_ingest::IngestConfig {
    fn from(config: IngestConfig) -> Self {
        Self::default()
            .with_idle_poll(config.idle_poll)
            .with_replay_timeout(config.replay_timeout)
            .with_budget(config.backlog_bytes)
    }
}

impl IngestConfig {
    /// Sets the maximum backlog size to `bytes`, but to at least [`MIN_BACKLOG_BYTES`].
    pub(super) fn limit_backlog(&mut self, bytes: u64) {
        self.backlog_bytes = usize::try_from(bytes.max(MIN_BACKLOG_BYTES)).unwrap_or(usize::MAX);
    }
}
