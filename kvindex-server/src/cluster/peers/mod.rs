//! Calls between nodes.
//!
//! Start with [`messages`]. The [`transport`] sends them over one [`link`] for each peer, and the
//! peer's [`listener`] receives them. [`addresses`] resolves the configured peers.
//!
//! Two exchanges bypass the logs: [`application_calls`] such as the scheduler's, and
//! [`disk_faults`].

pub(super) mod addresses;
pub(super) mod application_calls;
pub(crate) mod disk_faults;
pub(super) mod error;
pub(super) mod link;
pub(super) mod listener;
pub(crate) mod messages;
pub(super) mod transport;

#[cfg(test)]
mod link_test;
#[cfg(test)]
mod transport_test;
