//! Chooses the engine for each request, and holds long prompts until an engine is free.
//!
//! The crate is pure: it has no clock, no I/O and no randomness. A node, a gateway and the routing benchmark each feed a
//! [`Scheduler`] with requests, matches and reports. Times are seconds since any fixed moment. Costs are in *work*: the
//! time to compute one token at the start of a prompt. `docs/scheduling.md` explains the policy.
//!
//! ```
#![doc = include_str!("../examples/choose.rs")]
//! ```

#![forbid(unsafe_code)]

mod assignment;
mod choice;
mod conversations;
mod cost;
mod engine;
mod filters;
mod fleet;
mod policy;
mod prefix;
mod request;
mod scheduler;
mod speed;

pub use assignment::{Assignment, Placement, Reason, Target};
pub use engine::EngineLoad;
pub use fleet::Ending;
pub use policy::Policy;
pub use prefix::Prefix;
pub use request::{Cached, Candidate, EngineId, Hint, Request, RequestId, Role};
pub use scheduler::{DEFAULT_MAX_HOLD, MAX_HELD, NoEngine, Scheduler};
