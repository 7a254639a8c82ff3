//! Chooses the engine for each request, and holds long prompts until an engine is free.
//!
//! The crate is pure: it has no clock, no I/O and no randomness. A node, a gateway and the routing benchmark each feed a
//! [`Scheduler`] with requests, matches and reports. Times are seconds since any fixed moment. Costs are in *work*: the
//! time to compute one token at the start of a prompt. `docs/scheduling.md` explains the policy.
//!
//! ```
//! use kvindex_scheduler::{Cached, Candidate, Ending, EngineId, Request, RequestId, Scheduler};
//!
//! let (cold, warm) = (EngineId::new("a", 0), EngineId::new("b", 0));
//! let candidates = vec![Candidate::new(cold), Candidate { cached: Cached::on_device(900), ..Candidate::new(warm) }];
//! let mut scheduler = Scheduler::default();
//! scheduler.submit(0.0, RequestId(1), Request::matched(1000), candidates)?;
//! for (id, assignment) in scheduler.dispatch(0.0) {
//!     assert_eq!(assignment.prefill.engine, warm);
//!     scheduler.end_prefill(0.1, id);
//!     scheduler.finish(2.0, id, Ending::Served);
//! }
//! # Ok::<(), kvindex_scheduler::NoEngine>(())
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
