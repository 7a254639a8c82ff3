//! Silences a leader that cannot reach its quorum, so that the other voters can replace it.
//!
//! Followers vote for no other node while a leader's messages arrive. If their responses are late or
//! lost, that leader can commit nothing, and yet blocks every election. So it pauses its appends
//! after a while. It then tries again, because it may be the only voter with a complete log:
//!
//! ```text
//! lease expires ── sends for 5 leases ── silent for 3 ── sends for 5 ── silent for 3 ── ...
//! ```
//!
//! Any acknowledgement by a quorum restarts this sequence. openraft's `quorum_loss_probe_interval`
//! begins with the silence, which turns every short stall into an election. In a cluster that is
//! slow everywhere, no other leader would do better.
//!
//! For example, the lease is 400 ms, as in `kvindex-server` by default, and the messages of node 1
//! of three arrive 500 ms late:
//!
//! 1. Its lease expires, and it sends for another 2 s without a timely response from a quorum. A
//!    shorter stall causes no election.
//! 2. It is silent for 1.2 s. Nodes 2 and 3 elect a leader, and the shard goes on.
//! 3. `kvindex-server` gives the shard back only when node 1 answers promptly again.
//!
//! A heartbeat times out after two heartbeat intervals. A round trip between healthy nodes must
//! take less, so a slow network needs a longer interval.

use openraft::type_config::alias::InstantOf;
use std::time::Duration;
use tokio::time::Instant;

use crate::replication::raft::Raft;

/// How long a leader keeps sending without an acknowledgement by a quorum, in leases.
const SENDING_LEASES: u128 = 5;
/// How long the leader is then silent, in leases: one for the followers' leases to expire, and two
/// for an election and its retry.
const SILENT_LEASES: u128 = 3;

/// A period in which a leader's lease is expired, and no quorum responds.
#[derive(Debug, Clone, Copy)]
pub(super) struct QuorumLoss {
    pub(super) term: u64,
    /// Send time of the last request that a quorum has acknowledged.
    pub(super) last_ack: Option<InstantOf<Raft>>,
    /// Time of the first append in this period. A pause of the leader's process before that append
    /// does not count, because the followers had nothing to acknowledge.
    pub(super) began: Instant,
}

impl QuorumLoss {
    pub(super) fn requires_silence(&self, lease: Duration) -> bool {
        let leases = self.began.elapsed().as_millis() / lease.as_millis().max(1);
        leases % (SENDING_LEASES + SILENT_LEASES) >= SENDING_LEASES
    }
}
