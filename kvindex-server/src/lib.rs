//! A whole kvindex node as a library. `kvindex serve` is this crate behind a command line.
//!
//! A node follows the KV events of vLLM and SGLang engines, keeps the prefix index, replicates it
//! with Raft, and answers queries over gRPC and HTTP. Embed one if your program needs all of that
//! in its own process. For only an index, the crates `kvindex-ingest` and `kvindex-core` are much
//! smaller; `docs/use/embedding.md` compares them.
//!
//! # Example
//!
//! Start a node, register an engine, and match a prompt:
//!
//! ```
//! use kvindex_client::{Client, ClientConfig, v1};
//! use kvindex_core::Query;
//! use kvindex_server::App;
//! use kvindex_server::config::Config;
//! use kvindex_server::node::FindOptions;
//! use std::time::Duration;
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
//!     let app = App::start(Config::defaults(), listener.into()).await?;
//!
//!     // Other programs call the node at this address. So can this one.
//!     let config = ClientConfig::new(format!("http://{}", app.local_addr()));
//!     let client = Client::connect(config.with_admin_timeout(Duration::from_secs(60)))?;
//!     let engine = v1::RegisterRequest {
//!         worker_id: "vllm-0".into(),
//!         model: "qwen".into(),
//!         endpoint: "tcp://vllm.test:5557".into(),
//!         ..Default::default()
//!     };
//!     client.register(engine).await?;
//!
//!     // Within the process, a query is a function call.
//!     let token_ids: Vec<u32> = (1..=40).collect();
//!     let query = Query::tokens("qwen", &token_ids);
//!     let found = app.node().find(&query, FindOptions::default())?;
//!     let best = &found.workers[0];
//!     assert_eq!(best.matched.worker.id.as_str(), "vllm-0");
//!     println!("{} tokens, {:?}", best.matched.matched_tokens, best.trust.state);
//!
//!     app.shutdown().await?;
//!     Ok(())
//! }
//! ```
//!
//! # Concepts
//!
//! - A **worker** is an engine's registration. Each of its data-parallel ranks has its own cache,
//!   and publishes its own **stream** of events.
//! - A **generation** is an engine's cache from one start to the next.
//! - A stream's **trust state** says whether its matches may be too short or too long.
//! - A **shard** is a Raft group, whose log orders the changes of some of the workers.
//!
//! # Settings and clusters
//!
//! [`Config::defaults`](config::Config::defaults) describes a single node that keeps its index in
//! memory. [`Config::load`](config::Config::load) reads the file and the environment variables of
//! `kvindex serve`, including those for a data directory and a cluster. [`Listeners::bind`] then
//! binds the configured addresses.
//!
//! [`RunningApp::run_until`] serves until your shutdown signal, and returns an error if the node
//! has to stop by itself.
//!
//! This crate is not published, and its API may change in any release. Depend on the folder of a
//! clone by `path`. To read the code, start in `app/mod.rs`, which starts all other parts.

mod access;
mod api;
mod app;
pub mod cluster;
mod compat;
pub mod config;
mod engines;
mod exchange;
#[doc(hidden)]
pub mod fuzz;
#[cfg(test)]
mod golden;
pub mod node;
pub mod pool;
pub mod preflight;
mod schedule;
mod ui;
mod workers;

pub use access::{AccessError, NewToken, RandomError, check_access, token_sha256};
pub use api::check_registration;
pub use app::{
    App, ListenError, Listeners, RunningApp, Services, StartError, StopError, UnprotectedListener,
    read_data_dir, unprotected,
};
pub use engines::{EngineKeyError, Engines};
pub use kvindex_hits::advised_host_tier_bytes;
pub use kvindex_net::TaskFailure;
pub use schedule::SchedulerState;

/// Compiles and runs the examples in `docs/use/embedding.md`. A published crate cannot do that,
/// because its package lacks the page.
#[cfg(doctest)]
#[doc = include_str!("../../docs/use/embedding.md")]
struct Embedding;

/// Compiles and runs the examples in the project's README, and compiles the one in
/// `docs/use/service.md`.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
#[doc = include_str!("../../docs/use/service.md")]
struct StartPages;
