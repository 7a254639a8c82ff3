//! Calls to a model's scheduler. They may be sent between nodes, so they identify engines by name,
//! never by `EngineId`.
//!
//! Fields are serialized by name, and public API messages as protobuf. Nodes of different releases
//! therefore stay compatible if each new field has `#[serde(default)]`. `formats_test.rs` checks
//! this.

use bytes::Bytes;
use kvindex_core::internal::PromptKeys;
use kvindex_proto::v1;
use kvindex_scheduler::{DeadlineAction, RequestId};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64;

use super::fleet::candidates::{CandidateList, ListId};
use super::protobuf;
use crate::access::Claimant;
use crate::pool::PoolReach;

/// Maximum duration of a poll for decisions. The regular replies show the client that the node is
/// alive.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Identifies a tenant's model by its model name, never by an alias.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ModelKey {
    pub(crate) tenant: String,
    pub(crate) model: String,
}

/// A call that is forwarded to another node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct ForwardedCall {
    pub(super) model: ModelKey,
    pub(super) call: SchedulerCall,
}

impl ForwardedCall {
    pub(super) fn encode(&self) -> Bytes {
        // Writing into memory does not fail.
        rmp_serde::to_vec_named(self).unwrap_or_default().into()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, rmp_serde::decode::Error> {
        rmp_serde::from_slice(bytes)
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(strum::VariantNames))]
pub(crate) enum SchedulerCall {
    Submit(Box<SubmittedRequest>),
    Poll(DecisionPoll),
    Report {
        claimant: Claimant,
        reports: Vec<Report>,
    },
    Status,
}

impl SchedulerCall {
    /// Returns how long the scheduler may wait before it replies.
    pub(crate) fn wait(&self) -> Duration {
        match self {
            Self::Poll(_) => POLL_INTERVAL,
            Self::Submit(_) | Self::Report { .. } | Self::Status => Duration::ZERO,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(strum::VariantNames))]
pub(crate) enum SchedulerReply {
    /// The request was assigned to engines, or refused.
    Decided(#[serde(with = "protobuf")] Box<v1::ScheduleResponse>),
    /// The request is queued. The response names its wait list: the client's queued requests, which
    /// the client polls for decisions.
    Waiting(#[serde(with = "protobuf")] Box<v1::ScheduleResponse>),
    BadCandidates(CandidateError),
    NoEngine,
    /// The caller already reported that the request was placed on an engine, or ended.
    Settled,
    Decisions(PolledDecisions),
    /// The scheduler does not have the wait list. The scheduler is new, or the list's client was
    /// silent for too long.
    Lost,
    /// The scheduling node did not reply, and may still have the wait list.
    Unreached,
    /// The reports were recorded, or the model has no status because it had no recent request.
    Done,
    /// This many reports exceeded the caller's rate limit. The others were recorded.
    TooManyReports(usize),
    Status(#[serde(with = "protobuf")] Box<v1::ModelSchedule>),
}

/// Identifies a polling client. The same `client_id` with a different access token is a different
/// client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct ClientKey {
    token_hash: u64,
    client_id: u64,
}

impl ClientKey {
    /// Creates the key of a client that uses the token with this name.
    pub(crate) fn new(token: Option<&str>, client_id: u64) -> Self {
        Self {
            token_hash: token.map_or(0, |name| xxh3_64(name.as_bytes())),
            client_id,
        }
    }

    /// Creates a random key for a node. Callers cannot impersonate it, because no token name is
    /// known to have this hash.
    pub(super) fn for_node() -> Self {
        Self {
            token_hash: u64::MAX,
            client_id: fastrand::u64(..),
        }
    }
}

/// Asks for the decisions of a wait list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DecisionPoll {
    pub(crate) client: ClientKey,
    pub(crate) list_id: u64,
    /// The highest decision number that the client has received.
    pub(crate) acknowledged: u64,
    /// Requests of the wait list whose blocking `Schedule` calls have ended without a decision.
    /// Unlike a cancelled request, each may be submitted again.
    pub(crate) left: Vec<RequestId>,
}

/// The answer to a [`DecisionPoll`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct PolledDecisions {
    #[serde(with = "protobuf::list")]
    pub(crate) decisions: Vec<v1::WaitDecision>,
    /// Whether an earlier poll already returned some of the decisions.
    pub(crate) has_repeats: bool,
}

/// Why a call's candidates cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CandidateError {
    /// The node has no cached candidate list with the call's id.
    UnknownList,
    /// An excluded `position` is out of range for a list of `names` entries.
    NoSuchPosition { position: u32, names: usize },
    /// The caller already uses `limit` unregistered engines, and may add no more.
    TooManyOthers { limit: usize },
}

/// A validated `Schedule` call, with its prompt already hashed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct SubmittedRequest {
    pub(crate) id: RequestId,
    /// The client that polls for the decision if the request waits.
    pub(crate) client: ClientKey,
    pub(crate) claimant: Claimant,
    pub(crate) terms: RequestTerms,
    pub(crate) candidates: CandidateSource,
    /// The excluded candidates, as positions in the list of names.
    pub(crate) excluded: Vec<u32>,
    /// The hashed prompt; `None` if the caller sent no tokens.
    pub(crate) prompt: Option<SubmittedPrompt>,
    /// The reservation to return in the response. Its engines are not filled in yet.
    #[serde(with = "protobuf")]
    pub(crate) reservation: v1::RoutedRequest,
    pub(crate) lease: Duration,
}

/// The fields of a [`Request`](kvindex_scheduler::Request) that come from the caller.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct RequestTerms {
    pub(crate) tokens: u32,
    pub(crate) sequences: u32,
    pub(crate) max_output_tokens: Option<u32>,
    pub(crate) conversation: Option<u64>,
    pub(crate) adapter: Option<String>,
    pub(crate) is_adapter_on_demand: bool,
    pub(crate) scope: u64,
    pub(crate) previous: Option<PreviousPlacement>,
    pub(crate) priority: i32,
    pub(crate) flow: u64,
    pub(crate) request_priority: i64,
    pub(crate) request_priority_crosses_flows: bool,
    pub(crate) is_sheddable: bool,
    pub(crate) is_outranked: bool,
    pub(crate) needs_admission: bool,
    pub(crate) queue_timeout: Duration,
    pub(crate) age: Duration,
    pub(crate) at_deadline: DeadlineAction,
    pub(crate) is_streamed: bool,
    pub(crate) always_split: bool,
    pub(crate) fallbacks: usize,
    pub(crate) policy: v1::SchedulePolicy,
    pub(crate) accepts_pulls: bool,
}

/// The engine to which the caller previously sent the first `tokens` of a prompt.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct PreviousPlacement {
    pub(crate) engine: EngineName,
    pub(crate) tokens: u32,
    pub(crate) is_latest: bool,
}

/// How a call names its candidates.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum CandidateSource {
    /// The call lists no candidates, so the model's workers are used.
    Workers,
    /// A list for this call only.
    Listed(CandidateList),
    /// A list for this call, cached so that later calls can refer to it by `id`.
    ToKeep {
        id: ListId,
        list: Arc<CandidateList>,
    },
    Kept(ListId),
}

/// A prompt's hashes, and the lookup results of the node that received the call.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct SubmittedPrompt {
    pub(crate) keys: PromptKeys,
    /// False if the index has no block that a prompt with this request's LoRA adapter and block
    /// size could match.
    pub(crate) is_indexed: bool,
    /// The part of the prompt that the model's pool (a KV-cache store that engines share) holds;
    /// `None` if the model has no pool, or the pool did not respond.
    pub(crate) pool: Option<PoolReach>,
}

/// One data-parallel rank of an engine, as a caller names it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct EngineName {
    /// A worker's id or address, or the name of an unregistered candidate.
    pub(crate) name: String,
    pub(crate) dp_rank: u32,
}

/// A request's placement as reported by its caller, with engines identified by name.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct NamedPlacement {
    /// The request's steps (pull, prefill, decode or serve), each with its engine. The receiving
    /// node has checked that they form a valid plan.
    #[serde(with = "protobuf::list")]
    pub(crate) steps: Vec<v1::ReservedStep>,
    pub(crate) cached_tokens: u32,
}

/// A prompt's block hashes. The progress of its prefill is inferred from these blocks appearing in
/// the index.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct PromptBlocks {
    pub(crate) hashes: Vec<u64>,
    pub(crate) block_size: u32,
    pub(crate) lora: Option<String>,
}

/// A caller's report on the state of a request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) id: RequestId,
    pub(crate) state: v1::RequestState,
    /// The request's engines; `None` while it waits.
    pub(crate) placement: Option<NamedPlacement>,
    pub(crate) tokens: u32,
    pub(crate) sequences: u32,
    /// Number of output tokens; 0 if unknown.
    pub(crate) output_tokens: u32,
    pub(crate) conversation: Option<u64>,
    pub(crate) lease: Duration,
    pub(crate) ttft: Option<Duration>,
    pub(crate) per_token: Option<Duration>,
    /// Number of cached tokens in the engine's response, including pulled tokens.
    pub(crate) cached_tokens: Option<u32>,
}
