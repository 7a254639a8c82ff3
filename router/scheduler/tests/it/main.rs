//! Tests of the scheduler through its public API.
//!
//! [`rig`] drives a scheduler call by call. [`fleet`] adds simulated engines, for behaviour that
//! takes many requests. The tests assert what users rely on, and leave margins for the tuning of
//! constants.
#![allow(clippy::unwrap_used)]

mod fleet;
mod rig;

mod admission;
mod capacity;
mod choice;
mod claims;
mod documented_timeline;
mod engines;
mod known_prefixes;
mod large_fleets;
mod live_tokens;
mod pairs;
mod policies;
mod precedence;
mod pulls;
mod random_calls;
mod sharing;
mod speeds;
mod stalls;
mod waiting;
