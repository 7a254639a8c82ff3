//! A fake Kubernetes API server for tests and demos: pods, services and endpoint slices over real
//! HTTP, with paged lists, watches, bookmarks, expired versions, access control and injected
//! faults.
//!
//! Its behaviour follows a real server (1.36). `tests/it/conformance.rs` runs against the server in
//! `KVINDEX_TEST_KUBECONFIG`, so that both can be compared. The crate does not depend on kvindex.
//!
//! Discovery's tests must run without a real API server, and other fakes support no selectors,
//! watches or expired versions.

mod access;
mod controllers;
mod faults;
mod http;
mod labels;
mod list;
mod manifest;
mod objects;
mod selector;
mod server;
mod status;
mod store;
mod watch;

pub use access::Access;
pub use faults::Faults;
pub use manifest::Manifest;
pub use objects::{Key, NODE, Resource};
pub use server::Fake;
