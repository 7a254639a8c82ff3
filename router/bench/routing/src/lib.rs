//! Runs traces and generated scenarios on simulated engines, with kvindex's scheduler and with the
//! formulas of other routers, with faults, and with pulls. `router/bench/routing/README.md` has the
//! method and the results.

mod balancers;
pub mod client;
mod connections;
mod example;
mod faults;
pub mod figures;
pub mod generator;
mod index;
mod peers;
mod prompt_memory;
pub mod replay;
mod router;
mod scenario;
mod scheduled;
pub mod setup;
pub mod store;
pub mod tables;
pub mod trace;
mod traffic;

pub use index::MAX_ENGINES;
