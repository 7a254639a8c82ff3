//! The demos and the benchmark of the command line. They run nodes, gateways and the engines of
//! `kvindex-emulator`.
//!
//! - [`check`]: replays a recording into nodes, and compares their answers with the engines' own.
//! - [`comparison`]: sends the same load through round robin and through routers, to simulated or
//!   real engines.
//! - [`try_out`]: the demo of the endpoint picker.
//! - [`engine`]: the simulated engine in real time, behind vLLM's HTTP API and event sockets.
//! - [`testbed`]: a node, such engines and a router in one process.

mod access;
pub mod check;
pub mod comparison;
pub mod engine;
pub mod progress;
pub mod testbed;
pub mod try_out;
