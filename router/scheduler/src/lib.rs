//! Chooses the LLM inference engine for each request, by cached prefixes and by load.
//!
//! Use this crate to put kvindex's scheduler into your own router or simulation. It has no clock,
//! no I/O and no randomness: you supply the time, the matches and the reports, and equal calls give
//! equal decisions. If your router has several replicas, use `kvindex-client` instead, so that one
//! scheduler on a kvindex node sees all their requests.
//!
//! ```
//! use kvindex_scheduler::*;
//! use std::{sync::Arc, time::Duration};
//!
//! let now = Duration::ZERO;
//! let mut scheduler = Scheduler::default();
//! let engines = [scheduler.add_engine(now), scheduler.add_engine(now)];
//! let candidates = Arc::new(engines.into_iter().map(Candidate::new).collect());
//!
//! // The second engine has cached 900 of the prompt's 1,000 tokens.
//! let matches: Matches = [(engines[1], Cached::on_device(900))].into_iter().collect();
//! let offer = Offer { matches, ..Offer::new(candidates) };
//! let submission = scheduler.submit(now, RequestId(1), Request::matched(1000), offer)?;
//! let Submission::Decided(Decision::Assigned(assignment)) = submission else {
//!     panic!("this request neither waits nor is sheddable");
//! };
//! assert_eq!(assignment.plan.first().engine, engines[1]);
//! scheduler.finish(Duration::from_secs(2), RequestId(1), Ending::Served);
//! # Ok::<(), NoEngine>(())
//! ```
//!
//! # Concepts
//!
//! - A [`Scheduler`] serves one model. An *engine* is one cache with one queue, so add each
//!   data-parallel rank as an engine of its own.
//! - An [`Offer`] names the engines that may serve a [`Request`], and their [`Matches`]: how many
//!   leading tokens of the prompt each has cached. An index such as `kvindex-core` finds the
//!   matches.
//! - The scheduler estimates in seconds how long the request would take at each engine, and how
//!   much it would delay the others. It learns the engines' speeds from your reports.
//! - The result is a [`Plan`]: the engine that serves the request, or a prefill and a decode
//!   engine. It may begin with a [`Pull`] of the prompt's prefix from another engine.
//! - If the best engine should not get the request yet, the request *waits* in the scheduler's
//!   queue, where its [`Precedence`] orders it. Only a request with a [queue
//!   timeout](Request::queue_timeout) waits.
//! - With [admission](Request::needs_admission), a conversation also waits until its context fits
//!   into an engine's cache.
//! - `now` is the time since any fixed moment, such as the `elapsed()` of one `Instant`. It must
//!   never go back.
//!
//! # What to call when
//!
//! | when | call |
//! |---|---|
//! | an engine joins or leaves | [`add_engine`](Scheduler::add_engine), [`remove_engine`](Scheduler::remove_engine) |
//! | a request arrives | [`submit`](Scheduler::submit) |
//! | its first token arrives | [`end_prefill`](Scheduler::end_prefill) |
//! | it ends, for any reason | [`finish`](Scheduler::finish) |
//! | you have read an engine's metrics | [`record_scrape`](Scheduler::record_scrape) |
//! | every second; every 50 ms while requests wait | [`tick`](Scheduler::tick) |
//! | after any of these, while requests wait | [`dispatch`](Scheduler::dispatch) |
//!
//! A request counts as load until you finish it. Requests in flight never expire on their own, so
//! finish a request even if its client disconnects.
//!
//! # Pulls
//!
//! Without these calls, no plan has a pull. [`set_peer_tier`](Scheduler::set_peer_tier) has an
//! example.
//!
//! | when | call |
//! |---|---|
//! | an engine that can pull joins | [`set_peer_tier`](Scheduler::set_peer_tier) |
//! | engines become healthy or unhealthy | [`set_sources`](Scheduler::set_sources) |
//! | every second | [`take_connections`](Scheduler::take_connections), and [`record_connection`](Scheduler::record_connection) for each |
//! | a request arrives | [`Offer::host_prefixes`] |
//! | a response has `cached_tokens` | [`record_cached_tokens`](Scheduler::record_cached_tokens) |
//! | you want to count pulls | [`take_pull_reports`](Scheduler::take_pull_reports) |

#![forbid(unsafe_code)]

mod admission;
mod assignment;
mod candidates;
mod choice;
mod engine_set;
mod error;
mod estimate;
#[doc(hidden)]
pub mod internal;
mod known_prefix;
mod ledger;
mod matches;
mod plan;
mod policy;
mod prefix;
mod pulls;
mod queue;
mod reports;
mod request;
mod scheduler;
mod work;

pub use assignment::{Assignment, Decision, Placement, Reason, Submission, Target};
pub use candidates::{Candidate, Candidates, Offer};
pub use engine_set::{EngineId, EngineSet};
pub use error::NoEngine;
#[doc(inline)]
pub use kvindex_core::internal::{EngineRole, EngineScrape};
pub use matches::{Cached, Matches};
pub use plan::{InvalidPlan, Plan, Pull, Step};
pub use policy::{Policy, UnknownPolicy};
pub use prefix::Prefix;
pub use pulls::{
    Connection, ConnectionOutcome, HostPrefixes, PeerStatus, PeerTier, PullOutcome, PullReport,
};
pub use reports::{AdmissionLoad, Ending, EngineLoad, QueueLoad};
pub use request::{
    DEFAULT_QUEUE_TIMEOUT, DeadlineAction, FlowId, Hint, Precedence, Request, RequestId,
};
pub use scheduler::Scheduler;

/// Compiles the README's example.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
