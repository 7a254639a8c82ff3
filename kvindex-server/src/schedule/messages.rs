//! Calls to a model's scheduler. They may travel between nodes, so they name engines and never have their numbers.
//!
//! Their fields travel by name, and the public API's messages as protobuf. So nodes of two releases understand each other
//! if a new field has `#[serde(default)]`. `formats_test.rs` checks that.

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

/// A poll for decisions returns after this time at the latest, so that its client can tell that the node is alive.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A model of a tenant, by its name and not an alias.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ModelKey {
    pub(crate) tenant: String,
    pub(crate) model: String,
}

/// A call on its way to another node.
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
    /// The request has its engines, or is refused.
    Decided(#[serde(with = "protobuf")] Box<v1::ScheduleResponse>),
    /// The request is in the wait list that the response names.
    Waiting(#[serde(with = "protobuf")] Box<v1::ScheduleResponse>),
    BadCandidates(CandidateError),
    NoEngine,
    /// The request's caller has reported that it is placed, or has ended.
    Settled,
    Decisions(PolledDecisions),
    /// The scheduler does not have the wait list. The scheduler is new, or the list's client was silent for too long.
    Lost,
    /// The model's node has not answered, and may still have the wait list.
    Unreached,
    /// The reports were recorded, or the model has no status because it had no recent request.
    Done,
    /// This many reports have exceeded their caller's rate limit. The others were recorded.
    TooManyReports(usize),
    Status(#[serde(with = "protobuf")] Box<v1::ModelSchedule>),
}

/// Identifies a client that polls. Another token with the same `client_id` is another client.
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

    /// Draws a key for a node. No caller can use it, because no token's name is known to have this hash.
    pub(super) fn of_node() -> Self {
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
    /// The highest number of a decision that the client has received.
    pub(crate) acknowledged: u64,
    /// Requests of the list whose blocking calls have ended. Unlike a cancelled request, each may be submitted again.
    pub(crate) left: Vec<RequestId>,
}

/// The answer to a [`DecisionPoll`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct PolledDecisions {
    #[serde(with = "protobuf::list")]
    pub(crate) decisions: Vec<v1::WaitDecision>,
    /// Whether an earlier poll has returned some of them.
    pub(crate) has_repeats: bool,
}

/// Why a call's candidates cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CandidateError {
    /// The node keeps no list with the call's id.
    UnknownList,
    /// An exclusion is beyond the list, which has this many `names`.
    NoSuchPosition { position: u32, names: usize },
    /// The caller uses `limit` names that are no workers, and may add no more.
    TooManyOthers { limit: usize },
}

/// A checked `Schedule` call, with its prompt as hashes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct SubmittedRequest {
    pub(crate) id: RequestId,
    /// The client that polls for the decision if the request waits.
    pub(crate) client: ClientKey,
    pub(crate) claimant: Claimant,
    pub(crate) terms: RequestTerms,
    pub(crate) candidates: CandidateSource,
    /// Positions among the names of the candidates.
    pub(crate) excluded: Vec<u32>,
    /// `None` if the caller has no tokens.
    pub(crate) prompt: Option<SubmittedPrompt>,
    /// For the response, without engines.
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
    #[serde(default)]
    pub(crate) is_outranked: bool,
    #[serde(default)]
    pub(crate) needs_admission: bool,
    pub(crate) queue_timeout: Duration,
    #[serde(default)]
    pub(crate) age: Duration,
    #[serde(default)]
    pub(crate) at_deadline: DeadlineAction,
    pub(crate) is_streamed: bool,
    pub(crate) always_split: bool,
    pub(crate) fallbacks: usize,
    pub(crate) policy: v1::SchedulePolicy,
    pub(crate) accepts_pulls: bool,
}

/// Where the caller has sent the first `tokens` of a prompt before.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct PreviousPlacement {
    pub(crate) engine: EngineName,
    pub(crate) tokens: u32,
    pub(crate) is_latest: bool,
}

/// How a call names its candidates.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum CandidateSource {
    /// It names none, and gets the model's workers.
    Workers,
    /// For this call only.
    Listed(CandidateList),
    /// For this call, and for later ones with the id.
    ToKeep {
        id: ListId,
        list: Arc<CandidateList>,
    },
    Kept(ListId),
}

/// What the receiving node has found out about a prompt.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct SubmittedPrompt {
    pub(crate) keys: PromptKeys,
    /// False if the index has no block that a prompt of this adapter and block size could match.
    pub(crate) is_indexed: bool,
    /// `None` if the model has no pool, or the pool has not answered.
    pub(crate) pool: Option<PoolReach>,
}

/// One data-parallel rank of an engine, as a caller names it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct EngineName {
    /// A worker's id or address, or the name of a candidate that is no worker.
    pub(crate) name: String,
    pub(crate) dp_rank: u32,
}

/// Where a caller says that a request is.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct NamedPlacement {
    /// The receiving node has checked that they are a plan.
    #[serde(with = "protobuf::list")]
    pub(crate) steps: Vec<v1::ReservedStep>,
    pub(crate) cached_tokens: u32,
}

/// A prompt in the form in which its progress is looked up.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct PromptBlocks {
    pub(crate) hashes: Vec<u64>,
    pub(crate) block_size: u32,
    pub(crate) lora: Option<String>,
}

/// What a caller says about a request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) id: RequestId,
    pub(crate) state: v1::RequestState,
    /// `None` for a waiting request.
    pub(crate) placement: Option<NamedPlacement>,
    pub(crate) tokens: u32,
    pub(crate) sequences: u32,
    /// 0 if unknown.
    pub(crate) output_tokens: u32,
    pub(crate) conversation: Option<u64>,
    pub(crate) lease: Duration,
    pub(crate) ttft: Option<Duration>,
    pub(crate) per_token: Option<Duration>,
    /// The count in the engine's response, with the tokens of a pull.
    pub(crate) cached_tokens: Option<u32>,
}
