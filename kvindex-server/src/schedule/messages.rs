//! Calls to a model's scheduler. They may travel between nodes.

use kvindex_proto::v1;
use kvindex_scheduler::{Assignment, Candidate, Ending, Placement, Request, RequestId};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A model of a tenant, by its first name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ModelKey {
    pub(crate) tenant: String,
    pub(crate) model: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum SchedulerCall {
    Submit(Box<Submission>),
    Report(Vec<Report>),
    Status,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum SchedulerReply {
    /// With the sample id of the request's first submission.
    Assigned(Assignment, u64),
    Held,
    NoEngine,
    /// The request's caller has reported that it is placed, or has ended.
    Settled,
    /// The model has this many requests or engines, which is the limit.
    Full(usize),
    Done,
    /// `None` if the model had no recent request.
    Status(Option<v1::ModelSchedule>),
}

/// A matched request. A held one is submitted again and again, with new matches.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Submission {
    pub(crate) id: RequestId,
    pub(crate) request: Request,
    pub(crate) candidates: Vec<Candidate>,
    pub(crate) blocks: PromptBlocks,
    /// How long the call waits while the request is held.
    pub(crate) wait: Duration,
    pub(crate) lease: Duration,
    pub(crate) sample_id: u64,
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
    /// `None` for a held request.
    pub(crate) placement: Option<Placement>,
    pub(crate) tokens: u32,
    pub(crate) conversation: Option<u64>,
    pub(crate) lease: Duration,
    pub(crate) first_token: Option<Duration>,
    pub(crate) per_token: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RequestState {
    Sent,
    Prefilled,
    Ended(Ending),
}
