//! Starts real nodes for tests.
//!
//! - [`TestNode`] is one node in the test's process, with gRPC and HTTP clients.
//! - [`BlockingNode`] is such a node on its own runtime, for a test that is not async.
//! - [`TestCluster`] is several nodes with logs on disk, which the test starts and stops one by
//!   one.
//! - [`Binary`] runs the real program: its commands, and a node or a router as a [`ServerProcess`].
//! - [`messages`] builds the requests and events that most tests need.
//!
//! ```ignore
//! let mut node = TestNode::with(config(|config| config.limits.workers = 2)).await;
//! node.register("a").await;
//! node.push("a", 0, vec![stored(2)]).await;
//! assert_eq!(blocks(&node.find(prompt(tokens(32))).await), [("a", 2)]);
//!
//! let port = node.stop().await;
//! let restarted = TestNode::start_on(&port, config(|_| ())).await.unwrap();
//! ```
#![allow(clippy::unwrap_used)] // A panic fails the calling test.

mod blocking;
mod cluster;
pub mod messages;
mod metrics;
mod node;
mod process;

pub use blocking::BlockingNode;
pub use cluster::{SHARDS, TestCluster};
pub use metrics::MetricsPage;
pub use node::{TestNode, config, raise_open_file_limit, until_available};
pub use process::{Binary, Finished, Process, ServerProcess, command_without_settings};
pub use rustix::process::Signal;
