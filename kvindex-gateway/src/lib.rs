//! A reference router: OpenAI's API in front of a fleet of engines. Each request goes to the engine with the lowest
//! cost, based on the prompt's cached prefix and the engine's load.
//!
//! This is an example, not a product: one process, no rate limits, no authentication. The principles to copy:
//! - **It fails open.** If the index does not answer within its deadline, requests go to the least loaded engine. If
//!   the list of workers cannot be refreshed, the last one is used.
//! - **Cache and load have one unit.** An engine's cost is the number of prompt tokens to compute before this request's
//!   first token: those already queued, and the uncached part of this prompt ([`choose`]).
//! - **Trust is used.** A match on a suspect stream counts half.
//! - **Prefill and decode.** The engines of a prefill-decode group are chosen as a pair and named in the headers
//!   `x-openfuyao-{prefill,decode}-pod-address-port`. Either the group's own proxy reads them, or this router calls
//!   both engines with vLLM's `kv_transfer_params`.
//!
//! [`engine`] is a simulated engine for tests and demos: no model, but a real block cache and real KV events.

pub mod choose;
pub mod engine;
mod fleet;
mod forward;
mod serve;
pub mod testbed;
mod tokens;
pub mod try_out;

pub use fleet::{Backend, Fleet};
pub use serve::{Router, RouterOptions};
