//! A request to schedule.

use serde::{Deserialize, Serialize};
use std::time::Duration;

use crate::engine_set::EngineId;
use crate::policy::Policy;
use crate::prefix::Prefix;

/// The queue timeout that kvindex nodes use by default. Pass it to [`Request::with_queue_timeout`]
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
/// let request = Request::matched(8000)
///     .with_conversation(0x5e55)
///     .with_precedence(Precedence::default().with_flow(FlowId(7)))
///     .with_queue_timeout(DEFAULT_QUEUE_TIMEOUT);
/// assert_eq!(request.known_tokens, 8000);
/// ```
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Request {
    /// Length of the whole prompt in tokens, or of all its prompts together. It may be an estimate.
    pub tokens: u32,
    /// Number of leading prompt tokens that were looked up in the index, whether or not they
    /// matched.
    pub known_tokens: u32,
    /// Block hashes of the known prefix, for comparison with other prompts.
    pub prefix: Prefix,
    /// The number of answers that the engine generates: prompts × choices per prompt (`n`). Each
    /// answer counts as one request in the engine's load.
    pub sequences: u32,
    /// The maximum number of tokens per answer, if the request has a limit.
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
    /// The time that the request has already waited. See [`with_age`](Self::with_age).
    pub age: Duration,
    /// The age at which the request reaches its deadline. With zero, it never enters the queue.
    pub queue_timeout: Duration,
    /// The action if the request still waits at its deadline.
    pub at_deadline: DeadlineAction,
    /// Whether the request is sent only to an engine with enough free cache capacity. See
    /// [`with_admission`](Self::with_admission).
    pub needs_admission: bool,
    /// Whether the first token will be reported when it appears.
    pub is_streamed: bool,
    /// Whether a decode engine must get even a short prompt from a prefill engine.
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

    /// Sets the number of leading prompt tokens that were looked up in the index.
    #[must_use]
    pub fn with_known_tokens(mut self, tokens: u32) -> Self {
        self.known_tokens = tokens;
        self
    }

    /// Sets the block hashes of the known prefix, so that the scheduler can find prompts in flight
    /// that share it.
    #[must_use]
    pub fn with_prefix(mut self, prefix: Prefix) -> Self {
        self.prefix = prefix;
        self
    }

    /// Sets the number of answers: prompts × choices. The default is 1, and the scheduler clamps
    /// the value to between 1 and 16,384.
    #[must_use]
    pub fn with_sequences(mut self, sequences: u32) -> Self {
        self.sequences = sequences;
        self
    }

    /// Sets the maximum number of tokens per answer. Use 1 for embeddings.
    #[must_use]
    pub fn with_max_output_tokens(mut self, tokens: impl Into<Option<u32>>) -> Self {
        self.max_output_tokens = tokens.into();
        self
    }

    /// Sets a number that is equal for all turns of a conversation, such as a hash of its session
    /// id.
    #[must_use]
    pub fn with_conversation(mut self, conversation: impl Into<Option<u64>>) -> Self {
        self.conversation = conversation.into();
        self
    }

    /// Sets a hash of the LoRA adapter's name.
    #[must_use]
    pub fn with_adapter(mut self, name_hash: impl Into<Option<u64>>) -> Self {
        self.adapter = name_hash.into();
        self
    }

    /// Sets the engine that the caller expects to have cached the part of the prompt that was not
    /// looked up in the index.
    #[must_use]
    pub fn with_hint(mut self, hint: impl Into<Option<Hint>>) -> Self {
        self.hint = hint.into();
        self
    }

    /// Sets the priorities and the flow that order the request in the queue.
    #[must_use]
    pub fn with_precedence(mut self, precedence: Precedence) -> Self {
        self.precedence = precedence;
        self
    }

    /// Sets the time that the request has already waited, for example at another scheduler before
    /// a failover.
    ///
    /// The age counts toward the queue timeout, and up to an hour of it restores the request's
    /// position within its flow. It gains nothing over other flows, so an untrusted caller may set
    /// it.
    #[must_use]
    pub fn with_age(mut self, age: Duration) -> Self {
        self.age = age;
        self
    }

    /// Sets the action if the request still waits at its deadline. The default is to send it.
    #[must_use]
    pub fn with_deadline_action(mut self, action: DeadlineAction) -> Self {
        self.at_deadline = action;
        self
    }

    /// Sets the age at which the request reaches its deadline; [`Duration::MAX`] means never. With
    /// the default of zero, the request does not wait.
    #[must_use]
    pub fn with_queue_timeout(mut self, timeout: Duration) -> Self {
        self.queue_timeout = timeout;
        self
    }

    /// Sets whether the request waits until it fits into an engine's cache alongside the active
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
    /// [capacities](crate::Scheduler::set_cache_tokens), and a
    /// [conversation](Self::with_conversation) or the [hashes](Self::with_prefix) of the whole
    /// prompt.
    #[must_use]
    pub fn with_admission(mut self, needs_admission: bool) -> Self {
        self.needs_admission = needs_admission;
        self
    }

    /// Sets whether the caller reports the first token, with
    /// [`end_prefill`](crate::Scheduler::end_prefill).
    #[must_use]
    pub fn with_streamed(mut self, is_streamed: bool) -> Self {
        self.is_streamed = is_streamed;
        self
    }

    /// Sets whether a decode engine must get even a short prompt from a prefill engine, as SGLang
    /// requires.
    #[must_use]
    pub fn with_always_split(mut self, always_split: bool) -> Self {
        self.always_split = always_split;
        self
    }

    /// Sets how many next best engines the assignment names. The default is 0.
    #[must_use]
    pub fn with_fallbacks(mut self, count: usize) -> Self {
        self.fallbacks = count;
        self
    }

    /// Sets how the engine is chosen. The default is [`Policy::Cost`].
    #[must_use]
    pub fn with_policy(mut self, policy: Policy) -> Self {
        self.policy = policy;
        self
    }
}

/// The action for a request that still waits at its deadline.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeadlineAction {
    /// Assign the best engine, however busy. A request that [admission](Request::with_admission)
    /// holds is assigned as soon as it is admitted.
    #[default]
    Send,
    /// Refuse the request. A sheddable request always has this action.
    Refuse,
}

/// Decides which of the waiting requests goes first. Higher numbers go first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Precedence {
    /// The priority among all requests. The operator assigns it to a class of traffic.
    pub priority: i32,
    /// The request's flow. Flows of the same priority get equal shares of the computed tokens.
    pub flow: FlowId,
    /// The priority within the flow, set by the client.
    pub request_priority: i64,
    /// Whether `request_priority` also orders the requests of different flows.
    pub crosses_flows: bool,
    /// Whether the request is refused if it would have to wait long.
    pub is_sheddable: bool,
    /// Whether the operator has configured a class of traffic with a higher priority than this
    /// request's. That class counts as competing for batch slots even while it is idle.
    #[serde(default)]
    pub is_outranked: bool,
}

/// Both priorities of a request, regardless of its flow. Higher goes first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Urgency {
    priority: i32,
    request_priority: i64,
}

impl Precedence {
    /// Sets the priority among all requests. Higher goes first, and the default is 0.
    #[must_use]
    pub fn with_priority(mut self, priority: i32) -> Self {
        self.priority = priority;
        self
    }

    /// Sets the flow. By default all requests are in one.
    #[must_use]
    pub fn with_flow(mut self, flow: FlowId) -> Self {
        self.flow = flow;
        self
    }

    /// Sets the priority within the flow. Higher goes first, and the default is 0.
    #[must_use]
    pub fn with_request_priority(mut self, priority: i64) -> Self {
        self.request_priority = priority;
        self
    }

    /// Sets whether the priority within the flow also counts between flows. Allow it only for
    /// trusted clients.
    #[must_use]
    pub fn with_crosses_flows(mut self, crosses_flows: bool) -> Self {
        self.crosses_flows = crosses_flows;
        self
    }

    /// Sets whether the request is refused if it would wait for more than 2 s.
    #[must_use]
    pub fn with_sheddable(mut self, is_sheddable: bool) -> Self {
        self.is_sheddable = is_sheddable;
        self
    }

    /// Sets whether a class of traffic with a higher priority is configured. The request then waits
    /// for a batch slot while its engine is full. Give such requests a long queue timeout, or they
    /// will be sent when it expires and fill the engine's own queue.
    #[must_use]
    pub fn with_outranked(mut self, is_outranked: bool) -> Self {
        self.is_outranked = is_outranked;
        self
    }

    pub(crate) fn urgency(self) -> Urgency {
        Urgency {
            priority: self.priority,
            request_priority: self.request_priority,
        }
    }
}

/// A reason to prefer an engine, based on information that the index lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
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
