//! What a scheduler is told about requests and engines, and what it tells about them.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How a request has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Ending {
    /// The engine has accepted the prompt.
    Served,
    /// The caller has stopped reporting. The request was probably served, but nothing is learnt from its time.
    Expired,
    /// The request was not sent, or was refused for its own fault. Nothing of it is remembered.
    Cancelled,
    /// Like `Cancelled`, but the engine is to blame. It is avoided for a few seconds.
    Failed,
}

/// The load in one scrape of an engine's metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EngineScrape {
    /// Sequences that the engine is computing.
    pub running: u32,
    /// Sequences in the engine's own queue.
    pub waiting: u32,
    /// The share of the KV cache that running sequences use, from 0 to 1. With several ranks, their mean.
    pub kv_usage: Option<f64>,
    /// The prompt tokens that the engine has pulled from peers since its start. With several ranks, their sum.
    #[serde(default)]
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

    /// Sets the counter of pulled tokens. It tells whether pulls arrive, and outranks what callers report about them.
    #[must_use]
    pub fn with_pulled_tokens(mut self, tokens: impl Into<Option<u64>>) -> Self {
        self.pulled_tokens = tokens.into();
        self
    }
}

/// The state of an engine, for people and autoscalers.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
#[non_exhaustive]
pub struct EngineLoad {
    /// Requests in flight.
    pub requests: usize,
    /// Requests in the queue whose best engine this is.
    pub waiting_requests: usize,
    /// Reserved requests that do not count, because the engine's metrics do not show them.
    pub discounted_requests: usize,
    /// Requests of other clients, by its metrics.
    pub other_requests: u64,
    /// Prompt tokens that were sent and are not computed yet, with an estimate for other clients.
    pub backlog_tokens: u64,
    /// The time that it needs for them.
    pub backlog: Duration,
    /// Tokens of its recent conversations.
    pub context_tokens: u64,
    /// The most sequences that it runs at once; `None` until that is learnt.
    pub batch_slots: Option<u32>,
    /// The share of its batch slots or of its KV cache that is in use, whichever is larger. Above 1, requests wait there.
    pub occupancy: f64,
    /// How many times longer it takes for a prompt than the usual engine.
    pub slowness: f64,
    /// Set if the engine has left a prompt uncomputed and has shown no progress since: the time from
    /// which it counts as stalled. That is up to 5 s ahead if it has only just stopped working.
    pub stalled_since: Option<Duration>,
}

/// The state of the queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueLoad {
    /// Requests that wait.
    pub requests: usize,
    /// The part of them that waits for admission.
    pub held_requests: usize,
    /// Prompt tokens that they have to compute.
    pub tokens: u64,
    /// Their memory.
    pub bytes: usize,
    /// Number of requests so far that could not wait, because the queue's memory was used up.
    pub overflows: u64,
}

/// The state of [admission](crate::Request::with_admission).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AdmissionLoad {
    /// Conversations that have an open request, or had one within the `hold_time`. Short ones do not count.
    pub admitted: usize,
    /// Conversations that wait for room in a cache.
    pub waiting: usize,
    /// The time for which a conversation keeps its room after an answer. The scheduler learns it from the pauses between
    /// turns. It is zero while conversations hardly evict each other, or keeping room gains nothing. No conversation waits
    /// then.
    pub hold_time: Duration,
}
