//! Compares this node's replica of each shard with those of the voters, and copies the shard again
//! if it has diverged. The copy itself is in the core's `replication/shard/copy.rs`.
//!
//! A checkpoint is a log entry at which every node records its digest (a hash) of the shard. A
//! leader periodically proposes one while its shard changes. A node without a checkpoint, for
//! example after a start or a snapshot import, proposes one itself. After each checkpoint, a node
//! asks the voters for their digests at that entry until it agrees with a majority. The [`Verdict`]
//! sets the replica's [`Agreement`], which affects the trust state reported with matches, and the
//! choice of leaders.
//!
//! Replicas can differ although they applied the same log, for example if a command panics on one
//! node only. The majority decides, not the leader, because a wrong leader would make the correct
//! followers look wrong. If voters that are down could still decide, no node copies, because it
//! might overwrite the correct state.
//!
//! A node that differs reports the shard's streams as `suspect` until it agrees with a majority. An
//! outvoted node hands the shard over, sends no snapshot of it, and leads it again only if no other
//! voter can. It keeps its id, vote and log. Rejoining under a new id would drop a vote, which can
//! cost the quorum, and would copy all shards. Stopping the node would stop the whole cluster if a
//! bug makes all nodes differ.
//!
//! The digest covers the shard's blocks and registered workers, but not the directory of nodes,
//! which affects no answer. It is a format: a release that changes it needs a new cluster version,
//! because upgraded nodes would otherwise be outvoted.
//!
//! # Limits
//!
//! - A difference is noticed up to a minute late, and a wrong leader can send its snapshot
//!   meanwhile.
//! - The verdict is not stored, so a node that restarts is trusted until its next comparison.
//! - During a copy, the node applies no entries of the shard, so its `lease` and `linearizable`
//!   reads can fail. While it loads the copy, a worker can briefly show an older state.

use futures_util::future::join_all;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use kvindex_core::internal::replication::{Agreement, CopyError};
use kvindex_core::replication::{NodeId, Replica, Role, ShardId, ShardStatus};

use super::majority::{Digests, Verdict};
use crate::cluster::Cluster;
use crate::cluster::peers::messages::{MemberRequest, NodeResponse};
use crate::node::is_cut_off;
use kvindex_state::HostCommand;
use kvindex_state::{Checkpoint, Checkpoints};

/// Maximum interval between two comparison rounds of a shard.
const PERIOD: Duration = Duration::from_millis(500);
/// How long this node waits for a checkpoint entry to be applied locally, after proposing it or
/// being asked for its digest.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of the request for a digest. It includes [`APPLY_TIMEOUT`].
const ASK_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause after the first attempt to copy a shard. It doubles with each further attempt, because a
/// difference that returns after each copy would otherwise keep two nodes busy.
const MIN_COPY_PAUSE: Duration = Duration::from_secs(1);
const MAX_COPY_PAUSE: Duration = Duration::from_secs(300);
/// Time without a copy attempt after which the pause resets to [`MIN_COPY_PAUSE`].
const COPY_PAUSE_RESET: Duration = Duration::from_secs(900);

/// Compares all shards for as long as the node runs.
pub(crate) async fn run(cluster: Arc<Cluster>) {
    cluster.until_joined().await;
    let Some(member) = cluster.member.get() else {
        return;
    };
    let shards = (0..member.replica.identity().shards).map(ShardId);
    let comparisons = shards.filter_map(|shard| {
        let comparison = ShardComparison {
            cluster: &cluster,
            replica: &member.replica,
            shard,
            checkpoints: member.machine.checkpoints(shard)?,
            next_checkpoint: Instant::now() + cluster.settings.checkpoint_interval,
            agreed_at: None,
            sources: Vec::new(),
            copy_pause: CopyPause::default(),
        };
        Some(comparison.run())
    });
    let comparisons: Vec<_> = comparisons.collect();
    join_all(comparisons).await;
}

/// Returns this node's digest at the checkpoint entry `index`. Waits briefly if the node has not
/// applied it yet.
pub(crate) async fn own_digest(cluster: &Cluster, shard: ShardId, index: u64) -> Option<u64> {
    let checkpoints = cluster.member.get()?.machine.checkpoints(shard)?;
    until_checkpoint(checkpoints, index, APPLY_TIMEOUT).await;
    checkpoints.borrow().digest_at(index)
}

/// Waits until there is a checkpoint at `min_index` or later, for at most `time_limit`.
async fn until_checkpoint(
    checkpoints: &watch::Sender<Checkpoints>,
    min_index: u64,
    time_limit: Duration,
) {
    let is_reached = |checkpoints: &Checkpoints| {
        let latest = checkpoints.latest();
        latest.is_some_and(|latest| latest.index >= min_index)
    };
    let mut receiver = checkpoints.subscribe();
    let _ = timeout(time_limit, receiver.wait_for(is_reached)).await;
}

/// Exponential backoff between attempts to copy one shard.
#[derive(Debug, Default)]
struct CopyPause {
    last_attempt: Option<Instant>,
    length: Duration,
}

impl CopyPause {
    fn is_over(&self) -> bool {
        self.last_attempt
            .is_none_or(|ended| ended.elapsed() >= self.length)
    }

    /// Starts the pause after an attempt.
    fn start(&mut self) {
        let is_repeated = self
            .last_attempt
            .is_some_and(|ended| ended.elapsed() < COPY_PAUSE_RESET);
        self.length = if is_repeated {
            MAX_COPY_PAUSE.min(self.length * 2)
        } else {
            MIN_COPY_PAUSE
        };
        self.last_attempt = Some(Instant::now());
    }
}

/// The comparison of one shard on this node.
struct ShardComparison<'a> {
    cluster: &'a Cluster,
    replica: &'a Replica,
    shard: ShardId,
    checkpoints: &'a watch::Sender<Checkpoints>,
    /// Earliest time at which this node proposes a checkpoint as the leader.
    next_checkpoint: Instant,
    /// The last checkpoint at which this node agreed with a majority.
    agreed_at: Option<Checkpoint>,
    /// The nodes to copy from, in the order in which they are tried; empty if no copy is due.
    sources: Vec<NodeId>,
    copy_pause: CopyPause,
}

impl ShardComparison<'_> {
    async fn run(mut self) {
        let period = PERIOD.min(self.cluster.settings.checkpoint_interval);
        loop {
            sleep(period).await;
            let Some(status) = self.replica.shard_status(self.shard) else {
                continue;
            };
            if status.members.keys().eq([&self.replica.identity().node]) {
                // The only member is its own majority.
                self.accept(Verdict::Agrees);
                continue;
            }
            self.propose_checkpoint_if_due(&status).await;
            self.compare().await;
            self.copy_if_due().await;
        }
    }

    async fn propose_checkpoint_if_due(&mut self, status: &ShardStatus) {
        let latest = self.checkpoints.borrow().latest();
        let has_new_changes = self.checkpoints.borrow().has_new_changes();
        let is_periodic = status.role == Role::Leader
            && has_new_changes
            && Instant::now() >= self.next_checkpoint;
        // A node that is far behind proposes no checkpoint, because it would propose many before it
        // applies the first.
        if is_cut_off(status.lag) || (latest.is_some() && !is_periodic) {
            return;
        }
        let proposal = self
            .cluster
            .change_shard(self.shard, HostCommand::Checkpoint);
        if let Err(error) = proposal.await {
            tracing::debug!(shard = %self.shard, %error, "checkpoint failed; retrying");
            return;
        }
        self.next_checkpoint = Instant::now() + self.cluster.settings.checkpoint_interval;
        until_checkpoint(self.checkpoints, 0, APPLY_TIMEOUT).await;
    }

    /// Compares digests at the latest checkpoint, unless this node already agreed with a majority
    /// on it.
    async fn compare(&mut self) {
        let latest = self.checkpoints.borrow().latest();
        let Some(own) = latest else {
            return;
        };
        if self.agreed_at == latest {
            return;
        }
        let Some(status) = self.replica.shard_status(self.shard) else {
            return;
        };
        let verdict = collect_digests(self.cluster, &status, own).await.verdict();
        // Discard the verdict if an import replaced the compared state in the meantime.
        if self.checkpoints.borrow().digest_at(own.index).is_none() {
            return;
        }
        if verdict == Verdict::Agrees {
            self.agreed_at = latest;
        }
        self.accept(verdict);
    }

    /// Sets the replica's agreement and the sources of the next copy.
    fn accept(&mut self, verdict: Verdict) {
        let shard = self.shard;
        let before = self.replica.internal().agreement(shard);
        let agreement = match verdict {
            Verdict::Unknown => return,
            // Stay diverged. The verdict may be undecided only because a node to copy from went
            // down, which does not make this replica correct.
            Verdict::Undecided if before == Agreement::Diverged => return,
            Verdict::Agrees => Agreement::Agrees,
            Verdict::Undecided | Verdict::Reference => Agreement::Disputed,
            Verdict::Copy(sources) => {
                self.sources = sources;
                Agreement::Diverged
            }
        };
        if agreement != Agreement::Diverged {
            self.sources.clear();
        }
        if agreement == before {
            return;
        }
        self.replica.internal().set_agreement(shard, agreement);
        match agreement {
            Agreement::Agrees => tracing::info!(%shard, "digest agrees with the majority again"),
            Agreement::Disputed => {
                tracing::warn!(%shard, "digests differ and none has a majority; the shard's streams are suspect");
            }
            Agreement::Diverged => {
                tracing::error!(%shard, "digest differs from the other nodes; the shard's streams are suspect until it is copied again");
            }
        }
    }

    async fn copy_if_due(&mut self) {
        if self.sources.is_empty() || !self.copy_pause.is_over() {
            return;
        }
        let shard = self.shard;
        for source in self.sources.clone() {
            match self.replica.internal().copy_shard(shard, source).await {
                Ok(()) => {
                    tracing::info!(%shard, %source, "copied the shard; comparing it again");
                    self.cluster.shard_copies.fetch_add(1, Relaxed);
                    self.sources.clear();
                    break;
                }
                // A leader cannot replace its shard with a copy. Wait for the leadership task to
                // make another node the leader.
                Err(CopyError::Leads) => return,
                Err(error) => {
                    tracing::warn!(%shard, %source, %error, "copying the shard failed; retrying");
                }
            }
        }
        self.copy_pause.start();
        // Forget the checkpoints even after a failed copy, which may have replaced some workers'
        // state. This node then proposes a new checkpoint, which also makes the source node build a
        // new snapshot for the next copy.
        self.checkpoints.send_modify(Checkpoints::forget);
    }
}

/// Asks all other voters for their digests at a checkpoint.
async fn collect_digests(cluster: &Cluster, status: &ShardStatus, own: Checkpoint) -> Digests {
    let me = cluster.replica().map(|replica| replica.identity().node);
    let mut answers = Vec::new();
    for (node, member) in &status.members {
        if !member.voter {
            continue;
        }
        let request = MemberRequest::Digest {
            shard: status.shard,
            index: own.index,
        };
        answers.push(async move {
            if Some(*node) == me {
                return (*node, Some(own.digest));
            }
            let address = &member.address.peer;
            match cluster.call_member(address, request, ASK_TIMEOUT).await {
                Ok(NodeResponse::Digest { from, digest }) if from == *node => (from, digest),
                _ => (*node, None),
            }
        });
    }
    Digests {
        own: own.digest,
        voters: join_all(answers).await.into_iter().collect(),
        leader: status.leader,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pause_between_copies_doubles_up_to_a_limit_and_is_reset_by_a_quiet_time() {
        let mut pause = CopyPause::default();
        let mut lengths = Vec::new();
        for _ in 0..11 {
            assert!(pause.is_over());
            pause.start();
            assert!(!pause.is_over());
            lengths.push(pause.length.as_secs());
            sleep(pause.length).await;
        }
        assert_eq!(lengths, [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]);
        sleep(COPY_PAUSE_RESET).await;
        pause.start();
        assert_eq!(pause.length, MIN_COPY_PAUSE);
    }
}
