//! Decides what a gateway does under overload, and when engines fail.
//!
//! The crate is pure: it has no clock, no I/O and no locks. `now` is always the time since a fixed
//! start.
//!
//! - [`LoadShedder`] decides which requests are accepted.
//! - [`Breakers`] decides where a request is retried, when it leaves an engine, and when an engine
//!   is ejected and returns.
//!
//! An engine is ejected only on evidence against that engine, because the cause of a failure can
//! also be the request, the client or the whole fleet. The routing benchmark runs these rules
//! against generated faults.

#![forbid(unsafe_code)]

mod attempt;
mod breaker;
mod breakers;
mod condition;
mod errors;
mod history;
mod ids;
mod load_shedding;
mod rules;
mod silence;

pub use attempt::{
    Attempt, AttemptWork, Blame, Failure, MetricsView, OpenAttempt, Outcome, ResponseForm,
};
pub use breakers::{Action, Breakers, RetryTargets};
pub use condition::{Condition, EjectionReason, Presence, Probe};
pub use history::History;
pub use ids::{EngineKey, GroupId};
pub use load_shedding::{Charge, LoadShedder, Overloaded};
pub use rules::{PROBE_TIMEOUT, Rules, TICK};
pub use silence::{Hang, Observation, RankWork, Verdict};
