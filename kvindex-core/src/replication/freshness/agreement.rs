//! Whether a replica holds the same state as the other replicas of its shard. The host application
//! compares them and reports the result; the shard then keeps a diverged replica from spreading its
//! state.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;

use crate::replication::settings::RaftSettings;

/// Number of leaderless election timeouts before a diverged replica stands for election. By then
/// the other voters have had several attempts, so this replica is probably the only one with a
/// complete log.
const DEFERRED_TIMEOUTS: u32 = 5;

/// How the state of a replica compares with that of the shard's voters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Agreement {
    /// No difference is known.
    Agrees,
    /// The voters' states differ from each other, and this replica may or may not be right. It
    /// keeps its state.
    Disputed,
    /// The state must be replaced with `ReplicaInternals::copy_shard`. The replica sends no
    /// snapshot, and stands for election only if no other voter wins.
    Diverged,
}

/// Holds the [`Agreement`] of one replica. Shared by the components of its shard.
#[derive(Debug)]
pub(crate) struct Standing {
    /// The current `Agreement` as a `u8`. Atomic, because every query reads it.
    agreement: AtomicU8,
    last_append: Mutex<Instant>,
    election_delay: Duration,
}

impl Standing {
    pub(crate) fn new(settings: &RaftSettings) -> Self {
        Self {
            agreement: AtomicU8::new(Agreement::Agrees as u8),
            last_append: Mutex::new(Instant::now()),
            election_delay: settings.max_election_timeout * DEFERRED_TIMEOUTS,
        }
    }

    pub(crate) fn agreement(&self) -> Agreement {
        match self.agreement.load(Relaxed) {
            stored if stored == Agreement::Agrees as u8 => Agreement::Agrees,
            stored if stored == Agreement::Disputed as u8 => Agreement::Disputed,
            _ => Agreement::Diverged,
        }
    }

    pub(crate) fn set_agreement(&self, agreement: Agreement) {
        self.agreement.store(agreement as u8, Relaxed);
    }

    /// Records that entries or a heartbeat arrived from a leader.
    pub(crate) fn record_append(&self) {
        *self.last_append.lock() = Instant::now();
    }

    /// Returns true while this replica is diverged and waits for another voter to win the election.
    pub(crate) fn defers_election(&self) -> bool {
        self.agreement() == Agreement::Diverged
            && self.last_append.lock().elapsed() < self.election_delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn diverged_replica_stands_for_election_only_after_a_long_time_without_a_leader() {
        let standing = Standing::new(&RaftSettings::default());
        for agreement in [Agreement::Agrees, Agreement::Disputed, Agreement::Diverged] {
            standing.set_agreement(agreement);
            assert_eq!(standing.agreement(), agreement);
            assert_eq!(standing.defers_election(), agreement == Agreement::Diverged);
        }
        tokio::time::advance(standing.election_delay).await;
        assert!(!standing.defers_election());
        standing.record_append();
        assert!(standing.defers_election());
    }
}
