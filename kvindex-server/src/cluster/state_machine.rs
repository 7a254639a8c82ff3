//! A node's state machine: applies the shards' logs to the index, the workers and the directory of nodes.

use bytes::Bytes;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

use kvindex_core::WorkerId;
use kvindex_core::replication::{LogPosition, ShardCommand, ShardId, StateMachine, shard_of};

use super::directory::{Directory, DirectoryAnswer};
use super::messages::HostCommand;
use crate::node::{Node, RegisteredWorker};

/// The shard that replicates the directory of nodes.
pub(crate) const DIRECTORY_SHARD: ShardId = ShardId(0);

/// Approximate number of entries in one piece of a snapshot. Each piece is read with the index lock held.
const PIECE_ENTRIES: usize = 200_000;

/// Wraps the state machine to observe all applied entries. Used by simulations.
pub trait ApplyObserver: std::fmt::Debug + Send + Sync + 'static {
    /// Returns the state machine to use instead of `machine`. It must forward every call to `machine`.
    fn wrap(&self, machine: Arc<dyn StateMachine>) -> Arc<dyn StateMachine>;
}

/// The replicated state of one node.
#[derive(Debug)]
pub(crate) struct NodeStateMachine {
    node: Arc<Node>,
    shards: u16,
    directory: RwLock<Directory>,
    /// Incremented after workers or nodes have changed.
    changed: tokio::sync::watch::Sender<u64>,
}

/// First piece of a shard's snapshot: everything except the index.
#[derive(Debug, Default, Serialize, Deserialize)]
struct SnapshotHeader {
    version: u32,
    workers: Vec<RegisteredWorker>,
    #[serde(default)]
    directory: Option<Directory>,
}

const VERSION: u32 = 1;

impl NodeStateMachine {
    pub(crate) fn new(node: Arc<Node>, shards: u16) -> Self {
        let (changed, _) = tokio::sync::watch::channel(0);
        Self { node, shards, directory: RwLock::default(), changed }
    }

    /// Returns a copy of the directory of nodes.
    pub(crate) fn directory(&self) -> Directory {
        self.directory.read().clone()
    }

    /// Returns a receiver that is notified when workers or nodes change.
    pub(crate) fn changes(&self) -> tokio::sync::watch::Receiver<u64> {
        self.changed.subscribe()
    }

    fn apply_host(&self, bytes: &[u8], at: LogPosition) -> Result<Bytes, String> {
        let answer = match HostCommand::from_bytes(bytes)? {
            HostCommand::Worker(change) => self.node.apply_change(change, at.index).to_bytes(),
            HostCommand::Directory(change) => {
                let answer = self.directory.write().apply(change);
                answer_bytes(answer)
            }
        };
        self.changed.send_modify(|version| *version += 1);
        Ok(answer)
    }

    fn workers_of(&self, shard: ShardId) -> Vec<RegisteredWorker> {
        let mut workers = self.node.registered_workers();
        workers.retain(|worker| shard_of(&worker.definition.spec.id, self.shards) == shard);
        workers
    }
}

pub(crate) fn answer_bytes(answer: DirectoryAnswer) -> Bytes {
    rmp_serde::to_vec(&answer).unwrap_or_default().into()
}

impl StateMachine for NodeStateMachine {
    fn apply(&self, _: ShardId, at: LogPosition, commands: Vec<ShardCommand>) -> Result<Bytes, String> {
        let mut answer = Bytes::new();
        let mut index = Vec::with_capacity(commands.len());
        for command in commands {
            match command {
                ShardCommand::Index(command) => index.push(command),
                ShardCommand::Host(bytes) => {
                    self.node.apply(&std::mem::take(&mut index));
                    answer = self.apply_host(&bytes, at)?;
                }
            }
        }
        self.node.apply(&index);
        Ok(answer)
    }

    fn export(&self, shard: ShardId) -> Box<dyn Iterator<Item = Vec<u8>> + Send + '_> {
        let workers = self.workers_of(shard);
        let ids: Vec<WorkerId> = workers.iter().map(|worker| worker.definition.spec.id.clone()).collect();
        let directory = (shard == DIRECTORY_SHARD).then(|| self.directory());
        let header = SnapshotHeader { version: VERSION, workers, directory };
        let first = serde_json::to_vec(&header).unwrap_or_default();
        let index_pieces = self.node.export_parts(ids, PIECE_ENTRIES);
        Box::new(std::iter::once(first).chain(index_pieces))
    }

    fn import(&self, shard: ShardId, _: LogPosition, pieces: Vec<Bytes>) -> Result<(), String> {
        let (first, index_pieces) = pieces.split_first().ok_or("it is empty")?;
        let header: SnapshotHeader =
            serde_json::from_slice(first).map_err(|error| format!("invalid list of workers: {error}"))?;
        if header.version > VERSION {
            let found = header.version;
            return Err(format!(
                "it has version {found}, this program reads up to {VERSION}: upgrade this node"
            ));
        }
        let before: Vec<WorkerId> =
            self.workers_of(shard).into_iter().map(|worker| worker.definition.spec.id).collect();
        self.node.import_parts(&before, header.workers, index_pieces)?;
        if let Some(directory) = header.directory {
            *self.directory.write() = directory;
        }
        self.changed.send_modify(|version| *version += 1);
        Ok(())
    }
}

#[cfg(all(test, debug_assertions))]
#[path = "state_machine_test.rs"]
mod tests;
