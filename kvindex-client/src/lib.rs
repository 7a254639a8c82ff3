//! Asks kvindex how much of a prompt each LLM inference engine has in its KV cache.
//!
//! Use this crate in a router or gateway. It needs a tokio runtime, and a *node* (`kvindex serve`)
//! that follows your engines.
//!
//! ```no_run
//! use kvindex_client::{Client, ClientConfig};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let client = Client::connect(ClientConfig::new("127.0.0.1:9590"))?; // create one and clone it
//!     let chat = r#"{"model": "llama", "messages": [{"role": "user", "content": "Hello"}]}"#;
//!
//!     let prompt = client.tokenize(chat).await?; // an engine renders it; this can fail
//!     let answer = client.match_prompt(prompt).await; // never an error
//!     for address in ["10.0.0.7:8000", "10.0.0.8:8000"] {
//!         match answer.worker(address) {
//!             Some(worker) => println!("{address}: {} tokens cached", worker.matched_tokens),
//!             None => println!("{address}: not registered, or no node answered"),
//!         }
//!     }
//!     Ok(())
//! }
//! ```
//!
//! Engines cache whole blocks, usually of 16 tokens, so a shorter prompt matches 0. If you have the
//! token ids already, skip `tokenize`, and pass `PromptTokens::new("llama", &token_ids)`.
//!
//! A request must not fail because the index is down. So where the example has `?` after
//! `tokenize`, a router chooses by load alone, as it does for `Answer::Unknown`.
//!
//! # Which call to use
//!
//! | you want to | call | Cargo feature | default timeout | on failure |
//! |---|---|---|---|---|
//! | know each engine's prefix match | [`match_prompt`](Client::match_prompt), [`match_batch`](Client::match_batch) | | 20 to 500 ms, by the prompt's length | [`Answer::Unknown`] |
//! | get a request's prompt, or the engines | [`tokenize`](Client::tokenize), [`list_workers`](Client::list_workers) | | 5 s | [`CallError`] |
//! | report your choice for `kvindex hits` | [`served`](Client::served), [`report`](Client::report) | | returns at once | logs a warning |
//! | let kvindex choose the engine, by caches and the load of all routers (**experimental**) | `schedule`, `schedule_with` | `schedule` | 20 to 500 ms, and up to 30 s in the queue | `ScheduleError` |
//! | know why a prompt misses | `explain`, `hits` | `admin` | 5 s | [`CallError`] |
//! | manage engines and nodes | `register`, `drain`, `publish`, `cluster_status` | `admin` | 5 s | [`CallError`] |
//! | receive the index's changes | `follow` | `admin` | none | continues at another node |
//!
//! Matching and scheduling are *routing calls*. Those with a timeout of 5 s are *admin calls*.
//!
//! # Concepts
//!
//! - A *worker* is an engine's registration in the index. Each of its data-parallel ranks has its
//!   own cache and match.
//! - A match has a [trust state](v1::TrustState), which indicates whether it may be too short or
//!   too long.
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

// The shared modules have a few items that only a feature's calls use.
#![cfg_attr(not(all(feature = "admin", feature = "schedule")), allow(dead_code))]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod address;
#[cfg(feature = "admin")]
mod admin;
mod answer;
mod balancer;
mod calls;
mod channel;
mod client;
mod config;
mod deliveries;
mod error;
#[doc(hidden)]
pub mod internal;
mod limits;
mod prompt;
mod reports;
mod routing;
#[cfg(feature = "schedule")]
mod schedule;
#[cfg(feature = "schedule")]
mod schedule_state;
mod served;
mod stats;
mod tls;
mod token;

#[cfg(feature = "admin")]
pub use admin::{
    cluster::Digests,
    watch::{Followed, ReconnectingWatcher, ResyncReason, Watcher},
};
pub use answer::Answer;
pub use client::Client;
pub use config::{
    ClientConfig, DEFAULT_ADMIN_TIMEOUT, DEFAULT_PROBE_INTERVAL, DEFAULT_ROUTING_TIMEOUT, Hedge,
};
pub use deliveries::FlushError;
pub use error::{CallError, ConnectError};
pub use kvindex_proto::{prost, v1};
pub use prompt::{PromptHashes, PromptTokens};
#[cfg(feature = "schedule")]
pub use schedule::{
    Reservation, ScheduleError,
    engine_list::{EngineList, EngineSelection, ListedEngine},
    options::ScheduleOptions,
};
pub use stats::{ClientStats, EndpointState, EndpointStats, LATENCY_BOUNDS};
pub use {http, tonic};

/// Compiles the README's example.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
