//! Reports about requests and engines that a scheduler receives and returns.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How a request ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ending {
    /// The engine accepted the prompt.
    Served,
    /// The caller stopped reporting. The request was probably served, but nothing is learnt from
    /// its duration.
    Expired,
    /// The request was not sent, or was refused through its own fault. The scheduler forgets it.
    Cancelled,
    /// Like `Cancelled`, but the engine is to blame. It is avoided for a few seconds.
    Failed,
}

/// The state of an engine, for operators and autoscalers.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct EngineLoad {
    /// Requests in flight.
    pub requests: usize,
    /// Requests in the queue whose best engine this is.
    pub waiting_requests: usize,
    /// Requests that are assigned to this engine but do not count as load, because its metrics do
    /// not show them.
    pub discounted_requests: usize,
    /// Requests of other clients, according to the engine's metrics.
    pub other_requests: u64,
    /// Prompt tokens that were sent to the engine and are not computed yet, including an estimate
    /// for the prompts of other clients.
    pub backlog_tokens: u64,
    /// The expected time to compute the prefill backlog.
    pub backlog: Duration,
    /// Tokens of the engine's recent conversations.
    pub context_tokens: u64,
    /// The maximum number of sequences that the engine runs at once; `None` until that is learnt.
    pub batch_slots: Option<u32>,
    /// The share of the engine's batch slots or KV cache in use, whichever is larger. Above 1,
    /// requests queue at the engine.
    pub occupancy: f64,
    /// The engine's prefill time relative to that of a typical engine.
    pub slowness: f64,
    /// The time from which the engine counts as stalled, if it failed to compute a prompt and has
    /// shown no progress since. Up to 5 s in the future if the engine only just stopped working.
    pub stalled_since: Option<Duration>,
}

/// The state of the queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QueueLoad {
    /// Number of waiting requests.
    pub requests: usize,
    /// Number of requests that wait for admission, that is, for free KV cache capacity. Included in
    /// `requests`.
    pub held_requests: usize,
    /// Prompt tokens to compute for the waiting requests.
    pub tokens: u64,
    /// Memory used by the waiting requests.
    pub bytes: usize,
    /// Number of requests so far that could not wait, because the queue's memory was used up.
    pub overflows: u64,
}

/// The state of [admission](crate::Request::needs_admission).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AdmissionLoad {
    /// Number of conversations that have an open request, or had one within the `hold_time`.
    /// Conversations with only short prompts are not counted.
    pub admitted: usize,
    /// Conversations that wait for free cache capacity.
    pub waiting: usize,
    /// How long a conversation's cache capacity stays reserved after an answer. The scheduler
    /// learns it from the pauses between turns. It is zero while conversations hardly evict each
    /// other, or reserving capacity gains nothing. No conversation waits then.
    pub hold_time: Duration,
}
