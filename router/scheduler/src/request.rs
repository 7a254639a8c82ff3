//! A request to schedule.

use serde::{Deserialize, Serialize};
use std::time::Duration;

use crate::engine_set::EngineId;
use crate::policy::Policy;
use crate::prefix::Prefix;

/// The queue timeout that kvindex nodes use by default. Use it as [`Request::queue_timeout`]
/// to let a request wait.
pub const DEFAULT_QUEUE_TIMEOUT: Duration = Duration::from_secs(30);

/// Identifies a request. The caller chooses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId(pub u64);

/// Identifies a flow: the requests that together get one fair share, such as those of one user.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct FlowId(pub u64);

/// A request to schedule. Start with [`Request::matched`] or [`Request::unmatched`].
///
/// ```
/// use kvindex_scheduler::{DEFAULT_QUEUE_TIMEOUT, FlowId, Precedence, Request};
///
/// let request = Request {
///     conversation: Some(0x5e55),
///     precedence: Precedence { flow: FlowId(7), ..Precedence::default() },
///     queue_timeout: DEFAULT_QUEUE_TIMEOUT,
///     ..Request::matched(8000)
/// };
/// assert_eq!(request.known_tokens, 8000);
/// ```
#[derive(Debug, Clone, PartialEq)]
pub struct Request {
    /// Length of the whole prompt in tokens, or of all its prompts together. It may be an estimate.
    pub tokens: u32,
    /// Number of leading prompt tokens that were looked up in the index, whether or not they
    /// matched.
    pub known_tokens: u32,
    /// Block hashes of the known prefix, for comparison with other prompts.
    pub prefix: Prefix,
    /// The number of answers that the engine generates: prompts × choices per prompt (`n`). Each
    /// answer counts as one request in the engine's load. The scheduler clamps it to between 1 and
    /// 16,384.
    pub sequences: u32,
    /// The maximum number of tokens per answer, if the request has a limit. Use 1 for embeddings.
    pub max_output_tokens: Option<u32>,
    /// A key shared by all turns of a conversation.
    pub conversation: Option<u64>,
    /// A hash of the LoRA adapter's name.
    pub adapter: Option<u64>,
    /// Where the caller expects the part of the prompt beyond `known_tokens` to be cached. If
    /// `known_tokens` is 0, the scheduler's own record of the conversation takes precedence.
    pub hint: Option<Hint>,
    /// The priorities and flow that determine the request's queue position.
    pub precedence: Precedence,
    /// The time that the request has already waited, for example at another scheduler before a
    /// failover.
    ///
    /// The age counts toward the queue timeout, and up to an hour of it restores the request's
    /// position within its flow. It gains nothing over other flows, so an untrusted caller may set
    /// it.
    pub age: Duration,
    /// The age at which the request reaches its deadline. With zero, it never enters the queue.
    /// [`Duration::MAX`] means no deadline.
    pub queue_timeout: Duration,
    /// The action if the request still waits at its deadline.
    pub at_deadline: DeadlineAction,
    /// Whether the request waits until it fits into an engine's cache alongside the active
    /// conversations. That keeps the throughput up when conversations exceed the caches, but a new
    /// one may wait for minutes.
    ///
    /// A request whose conversation is still cached does not wait for free capacity, and neither
    /// does a short request.
    ///
    /// A request that waits for free capacity (is *held*) is never sent at its deadline. It keeps
    /// waiting, unless it has [`DeadlineAction::Refuse`] or a queue timeout of zero, in which case
    /// it is refused. If its conversation returns within two minutes, it keeps its queue position.
    ///
    /// Admission requires [`Policy::Cost`], the engines'
    /// [capacities](crate::Scheduler::set_cache_tokens), and a [conversation](Self::conversation)
    /// or the [hashes](Self::prefix) of the whole prompt.
    pub needs_admission: bool,
    /// Whether the first token will be reported when it appears, with
    /// [`end_prefill`](crate::Scheduler::end_prefill).
    pub is_streamed: bool,
    /// Whether a decode engine must get even a short prompt from a prefill engine, as SGLang
    /// requires.
    pub always_split: bool,
    /// Number of next best engines to return.
    pub fallbacks: usize,
    /// The policy that chooses the engine.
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
            age: Duration::ZERO,
            queue_timeout: Duration::ZERO,
            at_deadline: DeadlineAction::Send,
            needs_admission: false,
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

    /// Creates a streamed request whose whole prompt was looked up in the index. The request does
    /// not wait in the queue.
    #[must_use]
    pub fn matched(tokens: u32) -> Self {
        Self {
            tokens,
            known_tokens: tokens,
            is_streamed: true,
            ..Self::default()
        }
    }

    /// Returns a request that the index was not asked about, so `tokens` may be an estimate. It is
    /// not streamed, and does not wait.
    #[must_use]
    pub fn unmatched(tokens: u32) -> Self {
        Self {
            tokens,
            ..Self::default()
        }
    }
}

/// The action for a request that still waits at its deadline.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeadlineAction {
    /// Assign the best engine, however busy. A request that [admission](Request::needs_admission)
    /// holds is assigned as soon as it is admitted.
    #[default]
    Send,
    /// Refuse the request. A sheddable request always has this action.
    Refuse,
}

/// Decides which of the waiting requests goes first. Higher numbers go first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Precedence {
    /// The priority among all requests. The operator assigns it to a class of traffic.
    pub priority: i32,
    /// The request's flow. Flows of the same priority get equal shares of the computed tokens.
    pub flow: FlowId,
    /// The priority within the flow, set by the client.
    pub request_priority: i64,
    /// Whether `request_priority` also orders the requests of different flows. Allow it only for
    /// trusted clients.
    pub crosses_flows: bool,
    /// Whether the request is refused if it would wait for more than 2 s.
    pub is_sheddable: bool,
    /// Whether the operator has configured a class of traffic with a higher priority than this
    /// request's. That class counts as competing for batch slots even while it is idle. Give such
    /// requests a long queue timeout, or they will be sent when it expires and fill the engine's
    /// own queue.
    pub is_outranked: bool,
}

/// Both priorities of a request, regardless of its flow. Higher goes first.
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

/// A reason to prefer an engine, based on information that the index lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hint {
    /// The engine previously received this many leading tokens of the prompt.
    Sent(EngineId, u32),
    /// Like `Sent`, but the scheduler's own record of the conversation's last turn adds no
    /// information: either the caller sent that turn itself, or the record may belong to another
    /// branch of the conversation.
    SentOnly(EngineId, u32),
    /// The engine has nothing of this conversation cached yet, but the conversation's hash selects
    /// it, so other schedulers will also send the next turn there.
    Agreed(EngineId),
}
