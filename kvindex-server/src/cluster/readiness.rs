//! Decides whether a node is ready. Start-up, `/readyz`, gRPC's health check and `kvindex doctor`
//! all ask [`Cluster::readiness`].
//!
//! Readiness serves two purposes. Clients check whether the node can answer. An operator, or
//! Kubernetes, checks whether the next node may be stopped. A starting node is therefore ready only
//! when it has caught up *and* is a voter in every shard. These conditions only need to hold once:
//! a node that is cut off later still answers queries, and a later membership change must not make
//! all nodes unready at the same time.
//!
//! The votes are those that the shards have committed, not those in the directory. Otherwise a
//! replaced node would be ready before any shard counts its vote, and a rolling restart would stop
//! the next voter too early, and lose the quorum.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::sync::{RwLock, RwLockReadGuard};

use kvindex_core::internal::replication::log_store::DiskFault;
use kvindex_core::replication::{NodeId, ShardId, ShardStatus};

use super::peers::disk_faults;
use super::{Cluster, Directory};
use crate::node::is_cut_off;

/// Interval at which a starting node checks whether it is ready.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Reason why a node is not ready. Its text names the cause and the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotReady {
    /// The node has no id in a cluster yet.
    #[error(
        "the node has not joined a cluster yet: {reason}; start all `cluster.size` nodes, and check that they \
         reach each other at `cluster.peers`"
    )]
    NotJoined {
        /// Result of the last attempt to join or to found a cluster.
        reason: String,
    },
    /// The node is loading its stored snapshots and logs.
    #[error(
        "the node is loading its stored index: {workers} workers and {entries} entries so far; each snapshot is verified first, so wait"
    )]
    Loading {
        /// Workers that are loaded.
        workers: usize,
        /// Entries of the index that are loaded.
        entries: usize,
    },
    /// The node has not applied everything that was committed before it started.
    #[error(
        "the node is catching up in {shard}; if this does not end, check that a majority of the voters runs and \
         reaches this node at its stored address, which `kvindex cluster status` shows. Where IP addresses change, \
         use names in `cluster.advertise`"
    )]
    CatchingUp {
        /// The first shard in which the node is behind.
        shard: ShardId,
    },
    /// The node is meant to vote, but is not yet a voter in every shard.
    #[error("the node has no vote in {shard} yet; do not stop another node until it is ready")]
    NoVote {
        /// The first shard in which the node has no vote.
        shard: ShardId,
    },
    /// A shard still counts the vote of the lost node whose address this node has taken.
    #[error(
        "{replaced}, which this node replaces, is still a voter of {shard}; do not stop another node until this one \
         is ready"
    )]
    ReplacedNodeVotes {
        /// The first such shard.
        shard: ShardId,
        /// Id of the lost node.
        replaced: NodeId,
    },
    /// The node's removal has begun, but is not complete.
    #[error("the node is leaving its cluster; keep it running until the removal is complete")]
    Leaving,
    /// The node is no longer a member.
    #[error(
        "{node} was removed from its cluster: stop this process; when it is started again it joins as a new node"
    )]
    Removed {
        /// The id that the node had.
        node: NodeId,
    },
    /// The node's disk hangs, or its data directory has gone.
    #[error("{0}; {remedy}", remedy = .0.remedy())]
    Disk(DiskFault),
    /// The node is shutting down.
    #[error("the node is stopping; use another node")]
    Stopping,
}

/// Lifecycle phase of a node, on which readiness depends. After loading, a node never returns to an
/// earlier phase.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Phase {
    /// The node is loading its stored data. It is `Starting` before and afterwards.
    Loading,
    /// The node has not been ready yet.
    Starting {
        /// Result of the last attempt to join; unused once the node is a member.
        reason: String,
    },
    /// The node has been ready at least once.
    Started,
    /// The node is removing itself from its cluster before it stops.
    Leaving,
    Removed(NodeId),
    Stopping,
}

/// Tracks a node's lifecycle phase and the joins in progress.
#[derive(Debug)]
pub(super) struct Lifecycle {
    phase: Mutex<Phase>,
    /// Read-locked while the node joins a cluster or accepts another node.
    joins: RwLock<()>,
}

impl Phase {
    fn initial() -> Self {
        let reason = "it is looking for other nodes".into();
        Self::Starting { reason }
    }
}

impl Default for Lifecycle {
    fn default() -> Self {
        Self {
            phase: Mutex::new(Phase::initial()),
            joins: RwLock::default(),
        }
    }
}

impl Lifecycle {
    /// Reports the node as loading until `load` completes.
    pub(super) async fn while_loading<T>(&self, load: impl Future<Output = T>) -> T {
        self.replace(&Phase::initial(), Phase::Loading);
        let result = load.await;
        self.replace(&Phase::Loading, Phase::initial());
        result
    }

    fn replace(&self, expected: &Phase, new: Phase) {
        let mut phase = self.phase.lock();
        if *phase == *expected {
            *phase = new;
        }
    }

    /// Records why the node cannot join. Returns true if the reason is new.
    pub(super) fn set_join_error(&self, new: &str) -> bool {
        match &mut *self.phase.lock() {
            Phase::Starting { reason } if reason != new => {
                new.clone_into(reason);
                true
            }
            _ => false,
        }
    }

    pub(super) fn set_removed(&self, node: NodeId) {
        let mut phase = self.phase.lock();
        if *phase != Phase::Stopping {
            *phase = Phase::Removed(node);
        }
    }

    /// Enters the `Leaving` phase. Returns false if the node has no membership to give up, or is
    /// already stopping.
    pub(super) fn begin_leaving(&self) -> bool {
        let mut phase = self.phase.lock();
        let is_member = matches!(*phase, Phase::Starting { .. } | Phase::Started);
        if is_member {
            *phase = Phase::Leaving;
        }
        is_member
    }

    /// Waits for all joins that [began](begin_join) before this node's departure: its own, and
    /// those of nodes that it is accepting.
    pub(super) async fn until_joins_have_ended(&self) {
        drop(self.joins.write().await);
    }

    pub(super) fn set_stopping(&self) {
        *self.phase.lock() = Phase::Stopping;
    }

    pub(super) fn is_stopping(&self) -> bool {
        *self.phase.lock() == Phase::Stopping
    }

    fn set_started(&self) {
        let mut phase = self.phase.lock();
        if matches!(*phase, Phase::Starting { .. }) {
            *phase = Phase::Started;
        }
    }

    fn phase(&self) -> Phase {
        self.phase.lock().clone()
    }
}

/// Returns true if the node is about to stop and cannot restart with the same id.
pub(super) fn is_departing(cluster: &Cluster) -> bool {
    let phase = cluster.lifecycle.phase();
    matches!(phase, Phase::Leaving | Phase::Stopping) && !cluster.storage.survives_restart()
}

/// Returns a guard that permits this node to join a cluster or to accept a node. A
/// [departing](is_departing) node does neither, because a new node would then depend on a vote that
/// is about to be lost.
pub(super) fn begin_join(cluster: &Cluster) -> Result<RwLockReadGuard<'_, ()>, NotReady> {
    match cluster.lifecycle.joins.try_read() {
        Ok(guard) if !is_departing(cluster) => Ok(guard),
        _ => Err(NotReady::Stopping),
    }
}

/// See [`Cluster::readiness`].
pub(super) fn check(cluster: &Cluster) -> Result<(), NotReady> {
    match cluster.lifecycle.phase() {
        Phase::Stopping => Err(NotReady::Stopping),
        Phase::Leaving => Err(NotReady::Leaving),
        Phase::Removed(node) => Err(NotReady::Removed { node }),
        Phase::Loading => Err(NotReady::Loading {
            workers: cluster.node.worker_count(),
            entries: cluster.node.entry_count(),
        }),
        Phase::Started => check_running(cluster),
        Phase::Starting { reason } => {
            check_running(cluster)?;
            let replica = cluster.replica().ok_or(NotReady::NotJoined { reason })?;
            let me = replica.identity().node;
            check_start(me, &cluster.directory(), &replica.status())?;
            cluster.lifecycle.set_started();
            Ok(())
        }
    }
}

/// Checks the conditions that must hold at all times.
fn check_running(cluster: &Cluster) -> Result<(), NotReady> {
    if let Some(fault) = disk_faults::own_fault(cluster) {
        return Err(NotReady::Disk(fault));
    }
    if let Some(replica) = cluster.replica()
        && cluster.directory().was_removed(replica.identity().node)
    {
        return Err(NotReady::Leaving);
    }
    Ok(())
}

/// Checks the conditions that must hold once after the start.
fn check_start(me: NodeId, directory: &Directory, shards: &[ShardStatus]) -> Result<(), NotReady> {
    let catching_up = |shard| NotReady::CatchingUp { shard };
    if let Some(behind) = shards.iter().find(|status| is_cut_off(status.lag)) {
        return Err(catching_up(behind.shard));
    }
    let listed = directory.get(me).ok_or(catching_up(ShardId(0)))?;
    for status in shards {
        let shard = status.shard;
        let own = status.members.get(&me).ok_or(catching_up(shard))?;
        if listed.voter && !(own.voter && status.has_settled_members()) {
            return Err(NotReady::NoVote { shard });
        }
        let replaced = status.members.iter().find(|(node, member)| {
            member.voter
                && member.address.peer == listed.address.peer
                && directory.was_removed(**node)
        });
        if let Some((&replaced, _)) = replaced {
            return Err(NotReady::ReplacedNodeVotes { shard, replaced });
        }
    }
    Ok(())
}

/// Resolves once the node has been ready, or can no longer become ready.
pub(super) async fn until_started(cluster: &Cluster) {
    cluster.until_joined().await;
    while check(cluster).is_err() && matches!(cluster.lifecycle.phase(), Phase::Starting { .. }) {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::rig_test::Rig;
    use std::sync::Arc;

    #[tokio::test(start_paused = true)]
    async fn node_is_ready_only_when_each_shard_has_caught_up_and_counts_its_vote() {
        let [node, ..] = Arc::<Rig>::default().start_three().await;
        for at in 0..node.status().len() {
            let check = |change: fn(&mut ShardStatus)| {
                let mut shards = node.status();
                change(&mut shards[at]);
                check_start(NodeId(1), &node.directory(), &shards)
            };
            assert!(check(|_| ()).is_ok());
            let behind = check(|shard| shard.lag.age = None);
            assert!(
                matches!(behind, Err(NotReady::CatchingUp { .. })),
                "{behind:?}"
            );
            let unsettled = check(|shard| shard.members_committed = false);
            assert!(
                matches!(unsettled, Err(NotReady::NoVote { .. })),
                "{unsettled:?}"
            );
        }
    }
}
