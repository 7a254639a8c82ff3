//! kvindex-server: one node that follows engines' KV events and answers routers. Start reading in `app/mod.rs`,
//! which starts all other parts.

mod access;
mod api;
mod app;
pub mod cluster;
mod compat;
pub mod config;
mod engines;
#[doc(hidden)]
pub mod fuzz;
#[cfg(test)]
mod golden;
pub mod hits;
pub mod node;
pub mod pool;
pub mod preflight;
mod schedule;
mod ui;
mod workers;

pub use access::{AccessError, NewToken, RandomError, check_access};
pub use app::{
    App, ListenError, Listeners, RunningApp, Services, StartError, StopError, UnprotectedListener,
    read_data_dir, unprotected,
};
pub use engines::{EngineKeyError, Engines};
pub use kvindex_net::TaskFailure;
pub use schedule::SchedulerState;

/// Compiles and runs the examples in `docs/embedding.md`. A published crate cannot do that, because its package lacks
/// the page.
#[cfg(doctest)]
#[doc = include_str!("../../docs/embedding.md")]
struct Embedding;
