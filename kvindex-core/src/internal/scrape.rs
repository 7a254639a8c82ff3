//! An engine's load, as its metrics report it.

use serde::{Deserialize, Serialize};

/// The load in one scrape of an engine's metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct EngineScrape {
    /// Sequences that the engine is computing.
    pub running: u32,
    /// Sequences in the engine's own queue.
    pub waiting: u32,
    /// The share of the KV cache that running sequences use, from 0 to 1. With several ranks, their
    /// mean.
    pub kv_usage: Option<f64>,
    /// The prompt tokens that the engine has pulled from peers since its start. With several ranks,
    /// their sum.
    pub pulled_tokens: Option<u64>,
}

impl EngineScrape {
    /// Sets the number of sequences that the engine is computing.
    #[must_use]
    pub fn with_running(mut self, sequences: u32) -> Self {
        self.running = sequences;
        self
    }

    /// Sets the number of sequences in the engine's own queue.
    #[must_use]
    pub fn with_waiting(mut self, sequences: u32) -> Self {
        self.waiting = sequences;
        self
    }

    /// Sets the share of the KV cache that is in use. A value outside of 0 to 1 counts as unknown.
    #[must_use]
    pub fn with_kv_usage(mut self, share: impl Into<Option<f64>>) -> Self {
        self.kv_usage = share.into();
        self
    }

    /// Sets the engine's counter of prompt tokens pulled (fetched) from other engines. It shows
    /// whether pulls succeed, and takes precedence over the `cached_tokens` that callers report.
    #[must_use]
    pub fn with_pulled_tokens(mut self, tokens: impl Into<Option<u64>>) -> Self {
        self.pulled_tokens = tokens.into();
        self
    }
}
