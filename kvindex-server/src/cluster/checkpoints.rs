//! Nodes compare their digests by themselves. At a checkpoint entry, every node records its digest of the shard. The
//! next checkpoint carries the leader's digest, and every node compares it with its own.

use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

use kvindex_core::replication::{Role, ShardCommand, ShardId};

use super::{Cluster, HostCommand};

/// A node's digest of a shard at a checkpoint entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// Index of the entry.
    pub index: u64,
    /// Digest of the shard's workers.
    pub digest: u64,
}

/// Checkpoints of one shard on this node. They are in no snapshot.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Checkpoints {
    last: Option<Checkpoint>,
    /// Number of checkpoints until the last change is compared.
    needed: u8,
    /// Whether the last comparison found a difference.
    pub(super) diverged: bool,
}

impl Checkpoints {
    /// Notes a change of the shard. It takes one checkpoint to record the digests, and one to compare them.
    pub(super) fn record_change(&mut self) {
        self.needed = 2;
    }

    /// Returns the command for a leader to propose; `None` if all changes are compared.
    pub(super) fn next_command(&self) -> Option<HostCommand> {
        (self.needed > 0).then_some(HostCommand::Checkpoint(self.last))
    }

    /// Applies a checkpoint entry. Compares nothing if this node has skipped the leader's entry by a snapshot.
    pub(super) fn apply(&mut self, shard: ShardId, leader: Option<Checkpoint>, now: Checkpoint) {
        self.needed = self.needed.saturating_sub(1);
        let pair = self.last.replace(now).zip(leader);
        let Some((own, leader)) = pair.filter(|(own, leader)| own.index == leader.index) else {
            return;
        };
        let differs = own.digest != leader.digest;
        if differs && !self.diverged {
            tracing::error!(%shard, entry = own.index, "digest differs from the leader's; answers may differ");
        }
        self.diverged = differs;
    }
}

/// Time limit for a proposal.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Proposes checkpoints for the shards that this node leads, for as long as the node runs.
pub(super) async fn run(cluster: Arc<Cluster>) {
    cluster.until_joined().await;
    let Some(member) = cluster.member.get() else {
        return;
    };
    loop {
        tokio::time::sleep(cluster.settings.checkpoint_interval).await;
        for status in member
            .replica
            .status()
            .into_iter()
            .filter(|status| status.role == Role::Leader)
        {
            let Some(command) = member.machine.checkpoints(status.shard).next_command() else {
                continue;
            };
            let Ok(entry) = member
                .replica
                .encode(&[ShardCommand::Host(command.to_bytes())])
            else {
                continue;
            };
            if let Err(error) = member
                .replica
                .propose_as_leader(status.shard, entry, TIMEOUT)
                .await
            {
                tracing::debug!(%error, "checkpoint failed; retrying at the next interval");
            }
        }
    }
}
