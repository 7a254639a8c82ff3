//! Deterministic simulation of kvindex clusters in one thread with virtual time. The server's own
//! cluster code, replicas, logs, sequencers and indexes run on simulated networks, disks, clocks
//! and engines. The seed determines the whole run: the same seed gives the same trace, byte for
//! byte.
//!
//! Start with `world.rs`, then read one file of `invariants/` and one of `faults/`.

mod answer;
mod cache;
mod callers;
mod clients;
mod disk;
mod engine;
pub mod faults;
mod ingest;
mod invariants;
mod mutation;
mod network;
mod node;
mod overdue;
mod payload;
mod plan;
mod process;
mod query;
mod recorder;
mod rng;
mod run;
mod settled;
mod storage;
mod trace;
mod workers;
mod world;

// The naive model is shared with the tests of kvindex-core, which check the index against it.
#[path = "../../../kvindex-core/tests/it/history.rs"]
#[allow(dead_code, clippy::unwrap_used)]
mod history;
#[path = "../../../kvindex-core/tests/it/naive/mod.rs"]
#[allow(
    dead_code,
    unused_imports,
    clippy::unwrap_used,
    clippy::needless_pass_by_value
)]
mod naive;
#[path = "../../../kvindex-core/tests/it/rig.rs"]
#[allow(dead_code, clippy::unwrap_used, clippy::needless_pass_by_value)]
mod rig;

pub use invariants::{RequestCounts, Violation};
pub use mutation::Mutation;
pub use run::{Report, Run};
pub use trace::Verbosity;
