//! Engines for demos, tests and benchmarks. None needs a GPU or a model.
//!
//! - [`recording`]: events and answers of real engines, and their player.
//! - [`model`]: the one simulated engine, as a state machine without a clock.
//!
//! The feature `testbed` adds the parts that run a node or a gateway:
//!
//! - `engine`: the simulated engine in real time, behind vLLM's HTTP API and event sockets.
//! - `testbed`: a node, such engines and a router in one process.
//! - `comparison`: the same load through round robin and through routers, on simulated or on real engines.
//! - `check` and `try_out`: the other demos of the command line.

#[cfg(feature = "testbed")]
pub mod check;
#[cfg(feature = "testbed")]
pub mod comparison;
#[cfg(feature = "testbed")]
pub mod engine;
pub mod model;
#[cfg(feature = "testbed")]
pub mod progress;
pub mod recording;
#[cfg(feature = "testbed")]
pub mod testbed;
#[cfg(feature = "testbed")]
pub mod try_out;
