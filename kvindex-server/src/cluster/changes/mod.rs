//! Log entries that come from callers and from the node itself, rather than from subscriptions.
//!
//! Start with [`forwarding`], which takes a registration, a pushed batch or a change of the
//! directory to its shard's leader. [`stream_claims`] keeps concurrent registrations within the
//! limits. The node itself proposes each [`eviction`], and the [`upgrade`] of the cluster's
//! version.

pub(super) mod eviction;
pub(super) mod forwarding;
pub(super) mod stream_claims;
pub(super) mod upgrade;
