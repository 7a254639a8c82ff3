//! Chooses the engine for each request, and decides which requests wait for one.
//!
//! The crate is pure: it has no clock, no I/O and no randomness. A node, a gateway and the routing benchmark each feed a
//! [`Scheduler`] with requests, matches and reports. `now` is always the time since one fixed moment, and never goes
//! back. `docs/scheduling.md` explains the policy with an example.
//!
//! ```
#![doc = include_str!("../examples/choose.rs")]
//! ```
//!
//! A scheduler has three parts:
//!
//! | module | question |
//! |---|---|
//! | `ledger` | What is in flight at each engine? The engines' metrics correct it. |
//! | `estimate` | How many seconds would a request take at an engine, and how much would it delay the others? |
//! | `queue` | Which waiting request goes next? |
//!
//! `choice` applies the estimate to the candidates of one request.

#![forbid(unsafe_code)]

mod assignment;
mod beginning;
mod candidates;
mod choice;
mod engine_set;
mod estimate;
mod ledger;
mod matches;
mod policy;
mod prefix;
mod queue;
mod reports;
mod request;
mod role;
mod scheduler;
mod work;

pub use assignment::{Assignment, Decision, Placement, Reason, Target};
pub use beginning::{
    LONG_PROMPT_TOKENS, PartRelation, RenderTime, RenderedPart, least_match_of_beginning,
};
pub use candidates::{Candidate, Candidates, Offer};
pub use engine_set::{EngineId, EngineSet};
pub use matches::{Cached, Matches};
pub use policy::Policy;
pub use prefix::Prefix;
pub use reports::{Ending, EngineLoad, EngineReading, QueueLoad};
pub use request::{DEFAULT_QUEUE_TIMEOUT, FlowId, Hint, Precedence, Request, RequestId};
pub use role::Role;
pub use scheduler::{NoEngine, Scheduler};
