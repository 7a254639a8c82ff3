//! Emulates inference engines for demos, tests and benchmarks, without a GPU or model weights.
//!
//! - [`recording`]: the KV events and answers of real engines, and a publisher that replays them.
//! - [`model`]: a simulated engine, as a state machine without a clock.
//! - [`trace`]: the reader of published request traces.
//!
//! This crate depends on neither the index nor the gateway, so the tests of any crate can use it.

pub mod model;
pub mod recording;
pub mod trace;
