//! Calls to a model's scheduler. They may travel between nodes, so they name engines and never have their numbers.

use bytes::Bytes;
use kvindex_core::internal::PromptKeys;
use kvindex_proto::v1;
use kvindex_scheduler::{Ending, Policy, Precedence, RequestId};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

use super::fleet::candidates::{CandidateList, ListId};
use super::requests::wait_ends::{EndedWaits, WaitWatch};
use super::requests::wait_lists::{ClientKey, DecisionPoll, PolledDecisions};
use crate::access::Claimant;
use crate::pool::PoolReach;

/// A poll for decisions returns after this time at the latest, so that its client can tell that the node is alive.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A model of a tenant, by its first name.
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
pub(crate) enum SchedulerCall {
    Submit(Box<Submission>),
    /// Asks for the state of a submitted request.
    Ask(RequestId),
    Watch(WaitWatch),
    Poll(DecisionPoll),
    Report(Claimant, Vec<Report>),
    Status,
}

impl SchedulerCall {
    /// Returns how long the scheduler may wait before it replies.
    pub(crate) fn wait(&self) -> Duration {
        match self {
            Self::Watch(_) | Self::Poll(_) => POLL_INTERVAL,
            Self::Submit(_) | Self::Ask(_) | Self::Report(..) | Self::Status => Duration::ZERO,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum SchedulerReply {
    /// The request has its engines, or is refused.
    Decided(Box<v1::ScheduleResponse>),
    Waiting(Box<v1::ScheduleResponse>),
    BadCandidates(CandidateError),
    NoEngine,
    /// The request's caller has reported that it is placed, or has ended.
    Settled,
    Decisions(PolledDecisions),
    Ended(EndedWaits),
    /// The scheduler does not have the request or the wait list. It is new, or their caller was silent for too long.
    Lost,
    /// The model's node has not answered, and may still have the request or the wait list.
    Unreached,
    Done,
    /// This many reports have exceeded their caller's rate limit. The others were recorded.
    TooManyReports(usize),
    /// `None` if the model had no recent request.
    Status(Option<Box<v1::ModelSchedule>>),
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
pub(crate) struct Submission {
    pub(crate) id: RequestId,
    /// `None` if the caller does not poll for its decisions.
    pub(crate) client: Option<ClientKey>,
    pub(crate) claimant: Claimant,
    pub(crate) terms: RequestTerms,
    pub(crate) candidates: CandidateSource,
    /// Positions among the names of the candidates.
    pub(crate) excluded: Vec<u32>,
    /// `None` if the caller has no tokens.
    pub(crate) prompt: Option<SubmittedPrompt>,
    /// For the response, without engines.
    pub(crate) reservation: v1::Reservation,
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
    pub(crate) previous: Option<EarlierTurn>,
    pub(crate) precedence: Precedence,
    pub(crate) queue_timeout: Duration,
    pub(crate) is_streamed: bool,
    pub(crate) always_split: bool,
    pub(crate) fallbacks: usize,
    pub(crate) policy: Policy,
    pub(crate) accepts_pulls: bool,
}

/// Where the caller has sent the first `tokens` of a prompt before.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct EarlierTurn {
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
    ToKeep(ListId, Arc<CandidateList>),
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
    /// Whether the lookup counts in the metrics of queries.
    pub(crate) is_counted: bool,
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
    pub(crate) state: RequestState,
    /// `None` for a waiting request.
    pub(crate) placement: Option<NamedPlacement>,
    pub(crate) tokens: u32,
    pub(crate) sequences: u32,
    /// 0 if unknown.
    pub(crate) output_tokens: u32,
    pub(crate) conversation: Option<u64>,
    pub(crate) lease: Duration,
    pub(crate) first_token: Option<Duration>,
    pub(crate) per_token: Option<Duration>,
    /// The count in the engine's response, with the tokens of a pull.
    pub(crate) cached_tokens: Option<u32>,
    /// What the call `Traffic` counts; `None` while the request goes on, and if its caller reports its end separately.
    pub(crate) finished: Option<Box<v1::FinishedRequest>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RequestState {
    Sent,
    Prefilled,
    Ended(Ending),
}
