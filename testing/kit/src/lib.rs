//! The kit for Rust tests.
//!
//! - [`wait`] waits for a condition.
//! - [`ReservedPort`] holds a port for a server that starts later, restarts, or must stay
//!   unreachable.
//! - [`seed`], [`seeds`], [`count`] and [`cases`] configure random tests. By default they return
//!   seed 1 and the small counts. `TEST_SEED=17` selects another seed, and `TEST_FULL=1` the full
//!   counts.
//! - [`temp_dir`] creates a folder with a space in its name.
//! - [`engine`] has a scripted inference engine, with HTTP routes and KV events.
//! - [`http`] sends HTTP requests.
//! - [`certificates`] creates TLS certificates.
//! - [`test_clock`] hides stalls of the machine from tests with short timeouts.
//!
//! Of the product, this crate depends only on `kvindex-net`, so a change to the server does not
//! rebuild the core's tests. The crate `kvindex-testkit-node` starts nodes and clusters.
#![allow(clippy::unwrap_used)] // A panic fails the calling test.

pub mod certificates;
pub mod engine;
mod folders;
pub mod http;
pub mod test_clock;
mod tiers;
pub mod wait;

pub use folders::temp_dir;
pub use kvindex_net::ReservedPort;
pub use tiers::{cases, count, print_seed, seed, seeds};
