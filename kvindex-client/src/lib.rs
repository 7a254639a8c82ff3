//! Asks a kvindex cluster which LLM inference engine should get a request, or how much of a prompt
//! each has cached.
//!
//! Use this crate in a router or gateway. It needs a tokio runtime, and a running node
//! (`kvindex serve`) that follows your engines.
//!
//! ```no_run
//! use kvindex_client::{Client, ClientConfig, PromptTokens};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let client = Client::connect(ClientConfig::new("127.0.0.1:9590"))?;
//!     let prompt = PromptTokens::new("llama", &[101, 102, 103]);
//!     let (choice, reservation) = client.schedule(&prompt).await?;
//!     println!("send the request to {:?}", choice.prompt_engine());
//!     drop(reservation); // When the response has ended.
//!     client.flush().await?; // Before the process exits.
//!     Ok(())
//! }
//! ```
//!
//! Create one [`Client`] and clone it. A real router does not pass on the error of `schedule`,
//! because a request must not fail only because the index is down: it chooses an engine itself.
//! [`Client::schedule`] shows how.
//!
//! # Which call to use
//!
//! | you want to | call | default timeout | on failure |
//! |---|---|---|---|
//! | let kvindex choose the engine, by caches and the load of all routers | [`schedule`](Client::schedule) | 20 to 500 ms, and up to 30 s in the queue | [`ScheduleError`] |
//! | choose by yourself, and need the cached lengths | [`match_tokens`](Client::match_tokens), [`match_hashes`](Client::match_hashes), [`match_prompt`](Client::match_prompt), [`match_batch`](Client::match_batch) | 20 ms | [`Answer::Unknown`] |
//! | know why a prompt misses | [`explain`](Client::explain), [`hits`](Client::hits) | 5 s | [`CallError`] |
//! | see the last minutes: hit rate, time to first token, errors | [`traffic`](Client::traffic) | 5 s | [`CallError`] |
//! | manage engines | [`register`](Client::register), [`list_workers`](Client::list_workers), [`drain`](Client::drain), [`unregister`](Client::unregister) | 5 s | [`CallError`] |
//! | keep a copy of the index's state | [`follow`](Client::follow) | none | continues at another node |
//!
//! The calls of the first two rows are *routing calls*. The others are *admin calls*;
//! [`CallError::is_retryable`] indicates whether a retry may succeed.
//!
//! # Concepts
//!
//! - A *worker* is an engine's registration in the index. Each of its data-parallel ranks has its
//!   own cache and match.
//! - A match has a [trust state](v1::TrustState), which indicates whether it may be too short or
//!   too long.
//! - A [`Reservation`] stands for a request in flight. It reports the request's progress in the
//!   background, and ends the request when it is dropped.
//! - With [several nodes](ClientConfig::from_servers), the client prefers the fastest, tries
//!   another if a call fails or is slow, and excludes failing nodes. [`Client::stats`] shows their
//!   state.
//!
//! # Stability
//!
//! The types in [`v1`] are generated from the protocol, and later releases add fields and enum
//! values to them. Build messages with `..Default::default()`, and give each `match` a wildcard
//! arm.
//!
//! `tonic`, `prost` and `http` are public dependencies: their types, such as `tonic::Code` and
//! `http::HeaderMap`, appear in this crate's API. They are re-exported, so that you need not match
//! their versions.

mod address;
mod admin;
mod answer;
mod balancer;
mod calls;
mod channel;
mod client;
mod cluster;
mod config;
mod deliveries;
mod engine_list;
mod error;
mod hits;
mod ids;
#[doc(hidden)]
pub mod internal;
mod prefill_speeds;
mod prompt;
mod pull;
mod reports;
mod routing;
mod schedule;
mod stats;
mod tls;
mod token;
mod traffic;
mod waiting;
mod watch;

pub use admin::Watcher;
pub use answer::{Answer, UnknownReason};
pub use client::Client;
pub use cluster::Digests;
pub use config::{
    ClientConfig, DEFAULT_ADMIN_TIMEOUT, DEFAULT_PROBE_INTERVAL, DEFAULT_ROUTING_TIMEOUT, Hedge,
};
pub use deliveries::FlushError;
pub use engine_list::{EngineList, EngineSelection, ListedEngine};
pub use error::{CallError, ConnectError};
pub use kvindex_proto::{prost, v1};
pub use prompt::{PromptHashes, PromptTokens};
pub use schedule::{Reservation, ScheduleError};
pub use stats::{ClientStats, EndpointState, EndpointStats, LATENCY_BOUNDS};
pub use watch::{Followed, ReconnectingWatcher, ResyncReason};
pub use {http, tonic};

/// Compiles the README's example.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
