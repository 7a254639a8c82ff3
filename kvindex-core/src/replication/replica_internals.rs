//! Replica methods that only the server needs: metrics, disk faults, and the repair of a diverged
//! shard.

use super::agreement::Agreement;
use super::copy::CopyError;
use super::counters::{LogCounters, ProposalCounters};
use super::ids::{NodeId, ShardId};
use super::lags::ShardLags;
use super::log_store::{DiskFault, DiskSpace, LogError};
use super::replica::Replica;

impl Replica {
    /// Returns the methods that only kvindex's own crates use. They can change in any release.
    #[doc(hidden)]
    #[must_use]
    pub fn internal(&self) -> ReplicaInternals<'_> {
        ReplicaInternals(self)
    }
}

/// The methods of a [`Replica`] that only the server needs.
#[derive(Debug, Clone, Copy)]
pub struct ReplicaInternals<'a>(&'a Replica);

impl<'a> ReplicaInternals<'a> {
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
