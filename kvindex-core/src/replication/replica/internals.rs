//! The methods for the owner of a replica, which is a `ReplicatedIndex` or the server: start and
//! shutdown, proposals, barriers, metrics, disk faults, and the repair of a diverged shard.

use bytes::Bytes;
use futures_util::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};

use super::Replica;
use super::deps::ReplicaDeps;
use crate::replication::counters::{LogCounters, ProposalCounters};
use crate::replication::freshness::agreement::Agreement;
use crate::replication::freshness::lags::ShardLags;
use crate::replication::ids::{NodeAddress, NodeId, NodeIdentity, ShardId};
use crate::replication::log_store::{DiskFault, DiskSpace, LogError};
use crate::replication::machine::LogPosition;
use crate::replication::machine::command::ShardCommand;
use crate::replication::machine::entry::{self, CodecError};
use crate::replication::machine::version::Version;
use crate::replication::settings::RaftSettings;
use crate::replication::shard::copy::CopyError;
use crate::replication::shard::{ProposeError, ReadError, ReadLevel};
use crate::replication::start_error::StartError;

impl Replica {
    /// Returns the methods that only kvindex's own crates use. They can change in any release.
    #[doc(hidden)]
    #[must_use]
    pub fn internal(&self) -> ReplicaInternals<'_> {
        ReplicaInternals(self)
    }
}

/// The methods of a [`Replica`] that only its owner needs.
#[derive(Debug, Clone, Copy)]
pub struct ReplicaInternals<'a>(&'a Replica);

impl<'a> ReplicaInternals<'a> {
    /// Starts all shards from their stored state: imports each snapshot into the state machine, and
    /// applies the committed entries after it. The shards load concurrently. O(stored data).
    ///
    /// A node without stored state belongs to no cluster until it is
    /// [initialized](Self::initialize), or a leader [adds](Replica::add) it.
    ///
    /// # Errors
    /// Returns an error if a log or snapshot cannot be read or used, if the settings are invalid,
    /// if the [directory](ReplicaDeps::on_disk) belongs to another identity, or if the state
    /// machine has another number of shards.
    pub async fn start(
        identity: NodeIdentity,
        settings: RaftSettings,
        deps: ReplicaDeps,
    ) -> Result<Replica, StartError> {
        Replica::start(identity, settings, deps).await
    }

    /// Initializes all shards with these voters, which must include this node. Has no effect on
    /// shards that are already initialized.
    ///
    /// Writes one entry to the log of each new shard, and does not wait for a leader.
    ///
    /// # Errors
    /// Returns an error if a shard cannot be initialized. Other shards may already be.
    pub async fn initialize(
        self,
        voters: &BTreeMap<NodeId, NodeAddress>,
    ) -> Result<(), StartError> {
        for shard in &self.0.shards {
            shard
                .initialize(voters.clone())
                .await
                .map_err(|error| StartError::Other(error.to_string()))?;
        }
        Ok(())
    }

    /// Returns the cluster version as this node knows it. That version selects how log entries are
    /// encoded and applied.
    #[must_use]
    pub fn version(self) -> Version {
        self.0.machine.version()
    }

    /// Encodes commands as one log entry, in the cluster's version.
    ///
    /// O(size of the commands).
    ///
    /// # Errors
    /// Returns an error if a command cannot be serialized, or if this program does not support the
    /// cluster's version.
    pub fn encode(self, commands: &[ShardCommand]) -> Result<Bytes, CodecError> {
        entry::encode(self.version(), commands)
    }

    /// Proposes an encoded entry (see [`Self::encode`]) if this node leads the shard. Returns
    /// its log position and the result of `StateMachine::apply`. A follower does not forward the
    /// entry: the host application sends its change to the leader, which may have to prepare for
    /// it.
    ///
    /// The call takes one round trip to a majority of the voters, and one flush of their logs. So
    /// put many commands into one entry. They must all belong to `shard`, see
    /// [`worker_shard`](Replica::worker_shard).
    ///
    /// # Errors
    /// Returns [`ProposeError::NotLeader`] if the entry must go to another node, and
    /// [`ProposeError::Refused`] if the shard does not exist or the entry is too large. After
    /// [`ProposeError::UnknownOutcome`], for example at the `timeout`, the entry may still be
    /// applied.
    pub async fn propose_as_leader(
        self,
        shard: ShardId,
        entry: Bytes,
        timeout: Duration,
    ) -> Result<(LogPosition, Bytes), ProposeError> {
        let started = Instant::now();
        let proposed = self
            .0
            .shard(shard)?
            .propose_as_leader(entry, started + timeout)
            .await;
        if proposed.is_ok() {
            self.0.proposals.record_applied(started.elapsed());
        } else {
            self.0.proposals.record_failed();
        }
        proposed
    }

    /// Waits until reads of `shards` on this node satisfy `level`. Shards that do not exist are
    /// skipped.
    ///
    /// On a follower, [`ReadLevel::Lease`] costs a round trip to the leader.
    /// [`ReadLevel::Linearizable`] adds a round trip from the leader to a majority of the voters.
    ///
    /// # Errors
    /// Returns an error if a shard has no leader with a quorum within `timeout`.
    pub async fn barrier(
        self,
        shards: impl IntoIterator<Item = ShardId>,
        level: ReadLevel,
        timeout: Duration,
    ) -> Result<(), ReadError> {
        let deadline = Instant::now() + timeout;
        let requested: BTreeSet<ShardId> = shards.into_iter().collect();
        let shards = requested
            .iter()
            .filter_map(|shard| self.0.shards.get(usize::from(shard.0)));
        join_all(shards.map(|shard| shard.barrier(level, deadline)))
            .await
            .into_iter()
            .collect()
    }

    /// Handles a request of another node for one of the shards, and returns the response.
    ///
    /// `request` is what that node has passed to its [`Transport`](crate::replication::Transport).
    /// If it is malformed, or meant for another cluster or node, the response is a refusal, which
    /// is also logged.
    ///
    /// O(size of the request). A request that appends entries also waits for a flush of this node's
    /// log.
    pub async fn handle(self, request: &[u8]) -> Bytes {
        self.0
            .pass_to_shard(request)
            .await
            .unwrap_or_else(|refusal| {
                self.0.log_refusal(&refusal);
                refusal.to_response()
            })
    }

    /// Starts a snapshot of a shard, without waiting for it.
    ///
    /// The snapshot takes O(size of the shard's state) in the background.
    ///
    /// # Errors
    /// Returns an error if the shard does not exist or has stopped.
    pub async fn snapshot(self, shard: ShardId) -> Result<(), ProposeError> {
        let taken = self.0.shard(shard)?.snapshot().await;
        taken.map_err(|error| ProposeError::Refused {
            shard,
            reason: error.to_string(),
        })
    }

    /// Takes a snapshot whenever a shard's log has grown by more than the larger of
    /// [`RaftSettings::snapshot_after`] bytes and the size of its last snapshot, so that the log
    /// can drop its older entries. Runs until the future is dropped.
    ///
    /// Checks the logs once a second, in O(shards).
    pub async fn compact_logs(self, settings: RaftSettings) {
        // Size of each shard's log after its last snapshot, in bytes. Growth is measured from this
        // baseline, because the entries that a log retains after a snapshot can be large.
        let mut baseline = vec![0; self.0.shards.len()];
        loop {
            sleep(Duration::from_secs(1)).await;
            for (id, (shard, baseline)) in (0..).zip(self.0.shards.iter().zip(&mut baseline)) {
                let bytes = shard.log_bytes();
                *baseline = bytes.min(*baseline);
                if bytes - *baseline
                    > settings.snapshot_threshold(ShardId(id), shard.snapshot_bytes())
                {
                    *baseline = bytes;
                    // Fails only if the shard has stopped, which its status reports too.
                    let _ = shard.snapshot().await;
                }
            }
        }
    }

    /// Stops all shards and closes the log.
    ///
    /// Stops one shard after the other, and waits for the writes that have begun.
    pub async fn shutdown(self) {
        self.0.logs.stop_waiting();
        for shard in &self.0.shards {
            shard.shutdown().await;
        }
        if let Err(error) = self.0.logs.close().await {
            tracing::error!(%error, "cannot close the log");
        }
    }

    /// Returns the counters of entries that this node has proposed.
    #[must_use]
    pub fn proposals(self) -> &'a ProposalCounters {
        &self.0.proposals
    }

    /// Returns the counters of log writes.
    #[must_use]
    pub fn log_counters(self) -> &'a LogCounters {
        self.0.logs.counters()
    }

    /// Returns this node's replication lag in each shard.
    #[must_use]
    pub fn lags(self) -> &'a ShardLags {
        &self.0.lags
    }

    /// Returns the disk fault that currently prevents writes, if any.
    #[must_use]
    pub fn disk_fault(self) -> Option<DiskFault> {
        self.0.logs.disk_fault()
    }

    /// Returns the space on the log's disk about a second ago; `None` for a log in memory.
    #[must_use]
    pub fn disk_space(self) -> Option<DiskSpace> {
        self.0.logs.disk_space()
    }

    /// Returns the damage found in the log, if any.
    #[must_use]
    pub fn damage(self) -> Option<LogError> {
        self.0.logs.failure().filter(LogError::is_damage)
    }

    /// Returns whether this node's state of a shard matches that of the voters, as last recorded by
    /// [`set_agreement`](Self::set_agreement). Returns `Agrees` after a start, and for a shard that
    /// does not exist.
    #[must_use]
    pub fn agreement(self, shard: ShardId) -> Agreement {
        self.0
            .shard(shard)
            .map_or(Agreement::Agrees, |shard| shard.standing().agreement())
    }

    /// Records whether this node's state of a shard agrees with that of the voters.
    pub fn set_agreement(self, shard: ShardId, agreement: Agreement) {
        if let Ok(shard) = self.0.shard(shard) {
            shard.standing().set_agreement(agreement);
        }
    }

    /// Replaces this node's state and stored snapshot of a shard by those of the member `source`.
    /// The node keeps its vote and its log, but applies no entries meanwhile. During the import,
    /// queries may see a worker's state go back in time.
    ///
    /// # Errors
    /// See [`CopyError`].
    pub async fn copy_shard(self, shard: ShardId, source: NodeId) -> Result<(), CopyError> {
        let shard = self
            .0
            .shard(shard)
            .map_err(|error| CopyError::Failed(error.to_string()))?;
        shard.copy_from(source).await
    }
}
