//! Detects that the node's process was *frozen*: stopped by a signal, a paused container or heavy
//! swapping.
//!
//! When the process resumes, everything in its sockets looks new: the leaders' heartbeats, the
//! engines' batches, and the calls of clients that gave up long ago. So the node trusts none of it
//! until it has *recovered*, which `cluster/freezes.rs` arranges.
//!
//! A query may run before any other task has noticed the freeze. So the node's trust in itself is
//! a lease, which a task must keep renewing.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::time::Instant;

use super::MAX_DELAY;

/// The lease of a node that has not been frozen.
#[derive(Debug)]
pub(crate) struct AwakeLease {
    origin: Instant,
    /// The end of the lease, in milliseconds since `origin`. Without a renewal, it never ends.
    expiry_ms: AtomicU64,
    /// Set from the renewal of an expired lease until the node has caught up.
    is_behind: AtomicBool,
}

impl Default for AwakeLease {
    fn default() -> Self {
        Self {
            origin: Instant::now(),
            expiry_ms: AtomicU64::new(u64::MAX),
            is_behind: AtomicBool::new(false),
        }
    }
}

impl AwakeLease {
    /// Extends the lease to [`MAX_DELAY`] from now. Returns true if it had expired. The node is
    /// then recovering until [`Self::set_caught_up`] is called.
    pub(crate) fn renew(&self) -> bool {
        // Extend from before the check, so that a freeze between the two is noticed too.
        let expiry_ms = self.to_ms(Instant::now() + MAX_DELAY);
        let has_expired = self.has_expired();
        if has_expired {
            self.is_behind.store(true, Ordering::Release);
        }
        self.expiry_ms.store(expiry_ms, Ordering::Release);
        has_expired
    }

    pub(crate) fn set_caught_up(&self) {
        self.is_behind.store(false, Ordering::Release);
    }

    /// Returns true if the node was frozen, and has not caught up since.
    pub(crate) fn is_recovering(&self) -> bool {
        self.has_expired() || self.is_behind.load(Ordering::Acquire)
    }

    fn has_expired(&self) -> bool {
        self.to_ms(Instant::now()) >= self.expiry_ms.load(Ordering::Acquire)
    }

    fn to_ms(&self, at: Instant) -> u64 {
        u64::try_from(at.duration_since(self.origin).as_millis()).unwrap_or(u64::MAX)
    }
}
