//! kvindex-client: the client library for routers. Queries a kvindex node for the workers that have a prompt's prefix
//! cached.
//!
//! There are three kinds of calls:
//! - [`Client::schedule`] chooses the engine for a request, by caches and by the load of all routers. Start here.
//! - **Routing calls** ([`Client::match_tokens`], [`Client::match_hashes`], [`Client::match_prompt`],
//!   [`Client::match_batch`]) *fail open*. They end within a deadline (20 ms by default) and
//!   return an [`Answer`], which is [`Answer::Unknown`] if the nodes are slow, unreachable or reject the query. They
//!   return no error: a user's request must not fail because the index is down.
//! - **Admin calls** ([`Client::explain`], [`Client::list_workers`], [`Client::register`], [`Client::unregister`],
//!   [`Client::publish`], [`Client::watch`], and for clusters [`Client::cluster_status`], [`Client::remove_node`],
//!   [`Client::set_voter`], [`Client::hand_over`]) return a [`CallError`], which tells whether a retry may succeed.
//!
//! With several nodes ([`ClientConfig::of`]) the client prefers the node with the lowest expected latency, uses another
//! one if a call fails or is slow, and excludes failing nodes; [`Client::stats`] reports their state.
//! [`Client::follow`] watches changes and continues at another node when one ends. A router that chooses by itself
//! gives [`Client::hits`] its data with [`Client::served`]. Reports are sent in the background;
//! [`Client::flush`] waits for them before a router exits.
//!
//! ```no_run
//! use kvindex_client::{Answer, Client, ClientConfig, PromptTokens};
//!
//! # async fn route() -> Result<(), kvindex_client::ConnectError> {
//! let client = Client::connect(ClientConfig::new("http://127.0.0.1:9590"))?;
//! let prompt = PromptTokens::new("llama", &[101, 102, 103]);
//! match client.match_tokens(&prompt).await {
//!     // Best first.
//!     Answer::Known(answer) => println!("{:?}", answer.workers.first()),
//!     Answer::Unknown { reason } => println!("route without the index: {reason}"),
//! }
//! # Ok(())
//! # }
//! ```

mod address;
mod admin;
mod answer;
mod balancer;
mod calls;
mod cluster;
mod config;
mod engine_list;
mod error;
mod flush;
mod hits;
mod prefill_speeds;
mod prompt;
mod reports;
mod routing;
mod schedule;
mod stats;
mod tls;
mod token;
mod waiting;
mod watch;

pub use address::{Scheme, server_url};
pub use admin::Watcher;
pub use answer::{Answer, UnknownReason};
pub use cluster::Digests;
pub use config::{
    ClientConfig, ConnectError, DEFAULT_ADMIN_TIMEOUT, DEFAULT_PROBE_INTERVAL,
    DEFAULT_ROUTING_TIMEOUT, Hedge,
};
pub use engine_list::{EngineList, EngineSelection, ListedEngine};
pub use error::CallError;
pub use flush::FlushError;
pub use kvindex_proto::v1;
pub use prompt::{PromptHashes, PromptTokens};
pub use routing::Client;
pub use schedule::{Reservation, ScheduleError};
pub use stats::{ClientStats, EndpointState, EndpointStats, LATENCY_BOUNDS};
pub use watch::{Followed, ReconnectingWatcher, ResyncReason};
