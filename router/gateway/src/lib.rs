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
//!
//! # How callers are kept apart
//!
//! - **Records of prompts** (block hashes, conversations, session ids, recent prompts) have keys
//!   that include credential, model, adapter and salt. A node gets 64 bits of the SHA-256 of these,
//!   and a flow as a hash. Requests with SGLang's `extra_key` or `lora_path` are not matched.
//! - **An unverified credential** is routed by load alone, and its prompts are neither tokenized
//!   nor matched. That begins with the first 401 or 403 of an engine, and ends when an engine
//!   accepts the credential for that model. A key that no engine has accepted through this replica
//!   skips the queue.
//! - **A refused request** leaves no conversation, routed prompt or estimate of load. Its response
//!   has no explaining headers, and error texts name no engine. But it is load until it is refused,
//!   so a client that can distinguish engines sees which are busy. With a valid credential, it is
//!   routed by the cache and stores nothing, so it can be repeated.
//! - **Long prompts** cannot switch off tokenizers or the index for others, because their timeouts
//!   count against no engine and no node. Prompts above 1 MiB are parsed one at a time, and a query
//!   has at most 262,144 tokens. While they keep either busy, other picks are blind but do not
//!   fail.
//! - **Media** are rendered with the client's credential, for at most two requests of a replica at
//!   a time. One client can take both slots, and the images of others are then not matched.
//! - **Errors** eject an engine only if it fails a probe, or if other engines do not have them. At
//!   most half of the engines are kept out.
//! - **The search for an unknown response id** ends at the first 401 or 403, and at most 16 run at
//!   once. An accepted client can cause one call to each engine for each invented id.
//! - **Statistics of lost prefixes** keep one credential's flood from displacing the turns of
//!   others, unless credentials can be invented. A client chooses its `User-Agent`, so it can blame
//!   another product for its losses.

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
