//! A request to schedule.

use serde::{Deserialize, Serialize};
use std::time::Duration;

use crate::engine_set::EngineId;
use crate::policy::Policy;
use crate::prefix::Prefix;

/// How long a request may wait in the queue, unless its caller decides otherwise.
pub const DEFAULT_QUEUE_TIMEOUT: Duration = Duration::from_secs(30);

/// Identifies a request. The caller chooses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId(pub u64);

/// Identifies a flow: the requests that together get one fair share, such as those of one user.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct FlowId(pub u64);

/// A request to schedule.
#[derive(Debug, Clone, PartialEq)]
pub struct Request {
    /// Length of the whole prompt in tokens, or of all its prompts together. It may be an estimate.
    pub tokens: u32,
    /// Length of the beginning that the index has answered for.
    pub known_tokens: u32,
    /// That beginning, to compare it with other prompts.
    pub prefix: Prefix,
    /// The number of answers that the engine generates: prompts × choices. It counts as that many requests.
    pub sequences: u32,
    /// The most tokens of one answer, if the request has a limit.
    pub max_output_tokens: Option<u32>,
    /// Equal for all turns of a conversation.
    pub conversation: Option<u64>,
    /// A hash of the LoRA adapter's name.
    pub adapter: Option<u64>,
    /// Where the caller expects the rest of the prompt. Without `known_tokens`, the scheduler's own memory of the
    /// conversation outranks it.
    pub hint: Option<Hint>,
    /// Its place in the queue.
    pub precedence: Precedence,
    /// How long it may wait in the queue. After that it goes to its best engine, or is refused if it is sheddable.
    /// More than 300 s counts as that.
    pub queue_timeout: Duration,
    /// Whether the first token will be reported when it appears.
    pub is_streamed: bool,
    /// Whether a decode engine must get even a short prompt from a prefill engine.
    pub always_split: bool,
    /// Number of next best engines to return.
    pub fallbacks: usize,
    /// How to choose.
    pub policy: Policy,
}

impl Default for Request {
    /// Returns an empty request with one answer, which does not wait.
    fn default() -> Self {
        Self {
            tokens: 0,
            known_tokens: 0,
            prefix: Prefix::default(),
            sequences: 1,
            max_output_tokens: None,
            conversation: None,
            adapter: None,
            hint: None,
            precedence: Precedence::default(),
            queue_timeout: Duration::ZERO,
            is_streamed: false,
            always_split: false,
            fallbacks: 0,
            policy: Policy::default(),
        }
    }
}

impl Request {
    /// Returns true if nothing is generated after the first token, as for embeddings.
    pub(crate) fn ends_with_prefill(&self) -> bool {
        self.max_output_tokens.is_some_and(|limit| limit <= 1)
    }

    /// Returns a streamed request whose whole prompt the index has answered for. It does not wait.
    #[must_use]
    pub fn matched(tokens: u32) -> Self {
        Self {
            tokens,
            known_tokens: tokens,
            is_streamed: true,
            ..Self::default()
        }
    }
}

/// Decides which of the waiting requests goes first. Higher numbers go first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Precedence {
    /// Orders all requests. The operator gives it to a class of traffic.
    pub priority: i32,
    /// The flows of one priority get equal shares of the computed tokens.
    pub flow: FlowId,
    /// Orders the requests of one flow. The client gives it to a request.
    pub request_priority: i64,
    /// Whether `request_priority` also orders the requests of different flows.
    pub crosses_flows: bool,
    /// Whether the request is refused if it would have to wait long.
    pub is_sheddable: bool,
}

/// Both priorities of a request, whatever its flow. Higher goes first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Urgency {
    priority: i32,
    request_priority: i64,
}

impl Precedence {
    pub(crate) fn urgency(self) -> Urgency {
        Urgency {
            priority: self.priority,
            request_priority: self.request_priority,
        }
    }
}

/// A reason to prefer an engine that the index cannot give.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hint {
    /// The engine got this many leading tokens of the prompt before.
    Sent(EngineId, u32),
    /// The same, and the scheduler's own record of the last turn adds nothing: the caller has sent the turn before, or
    /// the record may be that of another branch.
    SentOnly(EngineId, u32),
    /// The engine has nothing yet, but other schedulers will send the next turn there.
    Agreed(EngineId),
}
