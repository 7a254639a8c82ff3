//! Routes requests to LLM engines by cached prefix and load, in two forms:
//!
//! - [`picker`]: an endpoint picker for Kubernetes gateways.
//! - [`Router`]: an example of a proxy, without rate limits and authentication.
//!
//! Both use `route.rs`, and these principles:
//! - **They fail open.** Without token ids or an answer of the index, a request goes to its conversation's last engine or
//!   to the least loaded one. If the list of workers cannot be refreshed, the last one is used.
//! - **Cache and load have one unit.** An engine's cost is the number of prompt tokens to compute before this request's
//!   first token: those already queued, and the uncached part of this prompt ([`choose`]).
//! - **Trust is used.** A match on a suspect stream counts half.
//! - **Callers are separate.** None can get the others refused (`budget.rs`), or see their prompts (`caller.rs`).
//!
//! Both need a multi-threaded tokio runtime.
//!
//! [`engine`] is a simulated engine for tests and demos: no model, but a real block cache and real KV events.

mod address;
mod block_buffer;
mod budget;
mod caller;
pub mod choose;
pub mod engine;
mod fleet;
mod forward;
mod headers;
mod large_work;
pub mod picker;
mod request;
mod route;
mod router;
mod server;
mod supervisor;
pub mod testbed;
#[cfg(test)]
mod tests;
mod tokens;
pub mod try_out;
mod usage;
mod workers;

pub use budget::{IDLE_TIMEOUT, MAX_HELD_BYTES};
pub use fleet::{Backend, Fleet};
pub use router::{Router, RouterOptions};
pub use tokens::TOKENIZE_TIMEOUT;
