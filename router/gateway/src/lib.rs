//! Routes requests to LLM engines by cached prefix and load, in two forms:
//!
//! - [`picker`]: an endpoint picker for Kubernetes gateways.
//! - [`Router`]: a proxy for fleets without Kubernetes. The engines check credentials; it has no
//!   rate limits.
//!
//! Each layer imports only those to its right: `router/`, `picker/` → `pipeline/` → `fleet/` →
//! `records/`.
//!
//! The picker and the router are both thin, and follow these principles:
//! - **They fail open.** If no kvindex node answers, a request goes to its conversation's engine,
//!   on which all picker or router replicas agree. If the list of workers cannot be refreshed, the
//!   last one is used.
//! - **Nothing is silent.** Each request is counted, with a reason, by how its prompt was looked up
//!   in the index: matched, estimated or not understood.
//! - **Replicas act as one.** A node's scheduler knows the requests of all of them, and chooses for
//!   all.
//! - **Callers are separate.** None can end the others' accepted requests (`budget.rs`), or see
//!   their prompts (`pipeline/caller.rs`).
//!
//! The picker and the router need a multi-threaded tokio runtime.

mod block_buffer;
mod budget;
mod connectors;
mod demand;
mod fleet;
mod form;
mod headers;
mod models;
mod paths;
pub mod picker;
mod pipeline;
mod prompt_memory;
mod records;
mod refusal;
mod response;
mod router;
mod server;
mod serving;
mod status;
#[cfg(test)]
mod tests;
mod tls;

pub use budget::DEFAULT_MEMORY_BUDGET_BYTES;
pub use fleet::{Engine, Fleet, ProbeKey};
pub use kvindex_resilience::Rules;
pub use kvindex_scheduler::Policy;
pub use paths::UNKNOWN_ROUTE;
pub use pipeline::{GatewayOptions, QueueOptions, TOKENIZE_TIMEOUT};
pub use router::{AllowedOrigins, InvalidOrigins, Router, RouterOptions};
pub use serving::ServeError;
pub use tls::ServingTls;
