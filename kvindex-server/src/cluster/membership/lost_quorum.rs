//! Creates a single-node cluster from the data directory of a stopped node, after its cluster lost
//! its majority.
//!
//! The recovery has three steps, and holds the log's lock during all of them:
//!
//! 1. `node.json` is marked as recovering. No node starts with such a directory.
//! 2. Entries that make this node the only member are appended to every shard's log.
//! 3. `node.json` is rewritten with the new cluster id and without the mark.
//!
//! This order ensures that no node ever runs with the new membership under the old cluster id, and
//! that an interrupted recovery can be repeated.
//!
//! Entries that are not known to be committed are kept. A follower learns of a commit only with the
//! leader's next message, so its last entries may have been acknowledged. Keeping one that was not
//! is harmless, because its caller got an unknown outcome.
//!
//! The new cluster id keeps the first half of the old one, and counts the recoveries. So two ids
//! alone show which cluster replaces the other (`former_members.rs`). A list of former ids would
//! also be exact for rival recoveries, but each joining node would have to receive and store it.
//!
//! Node ids continue after the highest one in any shard, because a new node reads old memberships
//! from the log, and must not find its own id there. Log positions that only the lost nodes had are
//! used again. Skipping them would need a guess at their number, and a log cannot have a hole.
//!
//! The recovery is a command of its own, so a running node has no recovery mode. A flag of `serve`,
//! like etcd's `--force-new-cluster`, could stay in a unit file and recover again at each restart.

use futures_util::future::BoxFuture;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kvindex_core::internal::Version;
use kvindex_core::internal::replication::log_store::{LogError, LogStore, stored_backend};
use kvindex_core::internal::replication::{ShardCommand, StateMachine, StoppedReplica};
use kvindex_core::replication::{
    ClusterId, NodeAddress, NodeId, NodeIdentity, ShardId, StartError,
};

use crate::cluster::settings::SnapshotContent;
use crate::cluster::state::identity::{self, IdentityError, NodeRecord};
use crate::cluster::state::machine::NodeStateMachine;
use crate::cluster::state::storage::{
    DataDirectory, NodeStorage, StorageError, delete_damage_note,
};
use crate::config::Config;
use crate::node::{Metrics, Node};
use kvindex_state::DIRECTORY_SHARD;
use kvindex_state::DirectoryChange;
use kvindex_state::HostCommand;

/// Reason why no cluster can be recovered from a data directory.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The directory holds no log entry and no snapshot.
    #[error(
        "{0} holds no data of a cluster: set --data-dir to server.data_dir of a surviving node"
    )]
    NoData(PathBuf),
    /// A node or another recovery has locked the log.
    #[error("{0} is in use by another process: stop the node, and run the command again")]
    InUse(PathBuf),
    /// The stored data are damaged or incomplete.
    #[error(
        "{path} is damaged: {cause}\nRecover from the directory of another node. If there is none, start all nodes \
         with empty directories, and register the workers again"
    )]
    Damaged {
        /// Path of the data directory.
        path: PathBuf,
        /// Description of the damage.
        cause: String,
    },
    /// The stored data cannot be read for another reason, such as a missing permission.
    #[error("cannot read {path}: {cause}")]
    Unreadable {
        /// Path of the data directory.
        path: PathBuf,
        /// The error of the failed read.
        cause: String,
    },
    /// A write failed.
    #[error(
        "the recovery of {path} is not finished: {cause}\nRemove the cause, and run the command again"
    )]
    Unfinished {
        /// Path of the data directory.
        path: PathBuf,
        /// The error of the failed write.
        cause: String,
    },
}

/// Summary of a surviving node's stored data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Survivor {
    /// The node's id, and the cluster that has lost its majority.
    pub identity: NodeIdentity,
    /// The other nodes of that cluster, as far as this node knew.
    pub other_nodes: Vec<NodeId>,
    /// Whether the node had been removed from the cluster, which may have continued without it.
    pub was_removed: bool,
    /// Number of registered workers.
    pub workers: usize,
    /// Size of the prefix index in entries: one for each block and each cache that holds it.
    pub entries: usize,
    /// Shards for which the node has no data, because it was still joining. Their workers are lost.
    pub empty_shards: Vec<ShardId>,
}

/// A data directory that is locked and checked, but not changed yet.
#[derive(Debug)]
pub struct Recovery {
    path: PathBuf,
    survivor: Survivor,
    replica: StoppedReplica,
    /// Placeholder address, used until the restarted node announces its actual address.
    address: NodeAddress,
    version: Version,
}

impl Recovery {
    /// Locks a stopped node's data directory and reads all of it. This takes as much time and
    /// memory as starting the node.
    ///
    /// # Errors
    /// Returns an error if the directory is empty, in use, damaged or unreadable.
    pub fn prepare(path: &Path) -> BoxFuture<'_, Result<Self, RecoveryError>> {
        Box::pin(async move {
            let storage = find_storage(path)?;
            let logs = storage.logs().map_err(|error| storage_error(path, error))?;
            // Read the identity under the log's lock, because another recovery may have changed it.
            let identity =
                read_identity(path)?.ok_or_else(|| damaged(path, "node.json is missing"))?;
            let snapshots = storage
                .snapshots()
                .map_err(|error| storage_error(path, error))?;
            let node = Arc::new(Node::new(&Config::defaults(), Metrics::new()));
            let machine = Arc::new(NodeStateMachine::new(
                Arc::clone(&node),
                identity.shards,
                SnapshotContent::Full,
            ));
            let replica = StoppedReplica::read(
                identity.shards,
                LogStore::start(logs),
                snapshots,
                Arc::clone(&machine) as _,
            )
            .await
            .map_err(|error| match error {
                StartError::Damaged(_) => damaged(path, error),
                _ => unreadable(path, error),
            })?;
            let empty_shards = replica.empty_shards();
            if empty_shards.len() == usize::from(identity.shards) {
                return Err(RecoveryError::NoData(path.to_owned()));
            }
            let directory = machine.directory();
            let listed = directory.get(identity.node);
            // Leave the peer address empty, because a new node at the old address would otherwise
            // replace this node.
            let address = NodeAddress {
                peer: String::new(),
                public: listed.map_or_else(String::new, |known| known.address.public.clone()),
            };
            let nodes = directory.nodes().map(|(id, _)| id);
            let stats = node.stats();
            let survivor = Survivor {
                identity,
                other_nodes: nodes.filter(|id| *id != identity.node).collect(),
                was_removed: directory.was_removed(identity.node),
                workers: stats.workers,
                entries: stats.entries,
                empty_shards,
            };
            Ok(Self {
                path: path.to_owned(),
                survivor,
                replica,
                address,
                version: machine.version(),
            })
        })
    }

    /// Returns what the new cluster will hold.
    #[must_use]
    pub fn survivor(&self) -> &Survivor {
        &self.survivor
    }

    /// Makes the node the only member of a new cluster, and returns that cluster's id.
    ///
    /// # Errors
    /// Returns an error if a write fails. The recovery can then be repeated.
    pub fn finish(mut self) -> BoxFuture<'static, Result<ClusterId, RecoveryError>> {
        Box::pin(async move {
            let path = &self.path;
            let old = self.survivor.identity;
            let random = getrandom::u64().map_err(|error| unfinished(path, error))?;
            let cluster = old.cluster.successor(random);
            let change = DirectoryChange::Recover {
                node: old.node,
                address: self.address.clone(),
                last_id: self.replica.highest_node().max(old.node),
                version: self.version,
            };
            let command = ShardCommand::Host(HostCommand::Directory(change).to_bytes());
            identity::store_recovering(path, old).map_err(|error| unfinished(path, error))?;
            self.replica
                .make_only_member(old.node, &self.address, DIRECTORY_SHARD, command)
                .await
                .map_err(|error| unfinished(path, error))?;
            // Delete the file that records damage found in an earlier run. It no longer applies:
            // the whole log was readable, and a recovery accepts the loss of any missing entries.
            delete_damage_note(path).map_err(|error| unfinished(path, error))?;
            let record = NodeRecord {
                identity: NodeIdentity { cluster, ..old },
                founders: Default::default(),
            };
            identity::store(path, &record).map_err(|error| unfinished(path, error))?;
            Ok(cluster)
        })
    }
}

/// Returns the existing storage in a directory, with the log backend that wrote it. Creates
/// nothing.
fn find_storage(path: &Path) -> Result<DataDirectory, RecoveryError> {
    let identity = read_identity(path)?;
    let backend =
        stored_backend(&path.join("log")).map_err(|error| storage_error(path, error.into()))?;
    match (identity, backend) {
        (None, None) => Err(RecoveryError::NoData(path.to_owned())),
        (Some(_), None) => Err(damaged(path, "the log is missing")),
        (_, Some(backend)) => Ok(DataDirectory {
            path: path.to_owned(),
            backend,
            shards: None,
        }),
    }
}

fn read_identity(path: &Path) -> Result<Option<NodeIdentity>, RecoveryError> {
    identity::load_for_recovery(path).map_err(|error| storage_error(path, error.into()))
}

fn storage_error(path: &Path, error: StorageError) -> RecoveryError {
    match &error {
        StorageError::Log(LogError::InUse { .. }) => RecoveryError::InUse(path.to_owned()),
        StorageError::Log(log) if log.is_damage() => damaged(path, error),
        StorageError::Identity(IdentityError::Malformed { reason, .. }) => {
            damaged(path, format!("node.json: {reason}"))
        }
        _ => unreadable(path, error),
    }
}

fn damaged(path: &Path, cause: impl std::fmt::Display) -> RecoveryError {
    RecoveryError::Damaged {
        path: path.to_owned(),
        cause: cause.to_string(),
    }
}

fn unreadable(path: &Path, cause: impl std::fmt::Display) -> RecoveryError {
    RecoveryError::Unreadable {
        path: path.to_owned(),
        cause: cause.to_string(),
    }
}

fn unfinished(path: &Path, cause: impl std::fmt::Display) -> RecoveryError {
    RecoveryError::Unfinished {
        path: path.to_owned(),
        cause: cause.to_string(),
    }
}
