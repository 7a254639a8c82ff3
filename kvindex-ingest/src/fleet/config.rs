//! The settings of a [`FleetIndex`](super::FleetIndex).

use crate::config::IngestConfig;

/// Default memory cap in bytes. At about 30 bytes for each block of an engine, it holds 35 million
/// blocks.
const DEFAULT_MAX_BYTES: usize = 1 << 30;

/// Minimum memory cap in bytes. The index's journal of recently removed blocks may use half of this
/// by itself.
pub(super) const MIN_MAX_BYTES: usize = 4 << 20;

/// Settings of a [`FleetIndex`](crate::FleetIndex).
///
/// # Examples
/// ```
/// let config = kvindex_ingest::FleetConfig::default().with_max_bytes(8 << 30);
/// assert_eq!(config.max_bytes, 8 << 30);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct FleetConfig {
    /// Memory cap of the index in bytes: at least 4 MiB, and 1 GiB by default. Each block of each
    /// engine takes about 30 bytes. Events that are not applied yet have their own limit,
    /// [`IngestConfig::budget`].
    pub max_bytes: usize,
    /// Timeouts and buffers of the event streams.
    pub ingest: IngestConfig,
}

impl Default for FleetConfig {
    fn default() -> Self {
        Self {
            max_bytes: DEFAULT_MAX_BYTES,
            ingest: IngestConfig::default(),
        }
    }
}

impl FleetConfig {
    /// Sets the [memory cap](Self::max_bytes) of the index in bytes.
    #[must_use]
    pub fn with_max_bytes(self, max_bytes: usize) -> Self {
        Self { max_bytes, ..self }
    }

    /// Sets the timeouts and buffers of the event streams.
    #[must_use]
    pub fn with_ingest(self, ingest: IngestConfig) -> Self {
        Self { ingest, ..self }
    }
}
