//! A node's state machine: applies the shards' logs to the index, the workers and the directory of nodes.

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

use kvindex_core::WorkerId;
use kvindex_core::replication::{
    LogPosition, Piece, ShardCommand, ShardId, StateMachine, WorkerRange, shard_of,
};

use super::checkpoints::{Checkpoint, Checkpoints};
use super::directory::{Directory, DirectoryAnswer};
use super::messages::HostCommand;
use crate::node::{Node, RegisteredWorker};

/// The shard that replicates the directory of nodes.
pub(crate) const DIRECTORY_SHARD: ShardId = ShardId(0);

/// Wraps the state machine to observe all applied entries. Used by simulations.
pub trait ApplyObserver: std::fmt::Debug + Send + Sync + 'static {
    /// Returns the state machine to use instead of `machine`. It must forward every call to `machine`.
    fn wrap(&self, machine: Arc<NodeStateMachine>) -> Arc<dyn StateMachine>;
}

/// The replicated state of one node.
#[derive(Debug)]
pub struct NodeStateMachine {
    node: Arc<Node>,
    shards: u16,
    /// See [`ClusterSettings::keeps_snapshots`](super::ClusterSettings::keeps_snapshots).
    keeps_snapshots: bool,
    directory: RwLock<Directory>,
    checkpoints: Mutex<BTreeMap<ShardId, Checkpoints>>,
    /// Incremented after the workers' streams may have changed.
    changed: tokio::sync::watch::Sender<u64>,
}

/// Everything of a piece except the index. A piece is this header as one line of JSON, and the index's export.
#[derive(Debug, Default, Serialize, Deserialize)]
struct SnapshotHeader {
    version: u32,
    workers: Vec<RegisteredWorker>,
    #[serde(default)]
    directory: Option<Directory>,
}

const VERSION: u32 = 1;

impl NodeStateMachine {
    pub(crate) fn new(node: Arc<Node>, shards: u16, keeps_snapshots: bool) -> Self {
        node.set_shard_count(shards);
        let (changed, _) = tokio::sync::watch::channel(0);
        Self {
            node,
            shards,
            keeps_snapshots,
            directory: RwLock::default(),
            checkpoints: Mutex::default(),
            changed,
        }
    }

    /// Returns a copy of the directory of nodes.
    #[must_use]
    pub fn directory(&self) -> Directory {
        self.directory.read().clone()
    }

    /// Returns a receiver that is notified when the workers' streams may have changed.
    pub(crate) fn changes(&self) -> tokio::sync::watch::Receiver<u64> {
        self.changed.subscribe()
    }

    pub(super) fn checkpoints(&self, shard: ShardId) -> Checkpoints {
        self.checkpoints.lock().get(&shard).copied().unwrap_or_default()
    }

    fn record_change(&self, shard: ShardId) {
        self.checkpoints.lock().entry(shard).or_default().record_change();
    }

    fn apply_host(&self, shard: ShardId, command: HostCommand, at: LogPosition) -> Bytes {
        let affects_streams = matches!(&command, HostCommand::Worker(change) if change.affects_streams());
        let answer = match command {
            HostCommand::Worker(change) => {
                self.record_change(shard);
                self.node.apply_change(change, at.index).to_bytes()
            }
            HostCommand::Checkpoint(leader) => {
                let digest = self.node.shard_digest(shard.0);
                let now = Checkpoint { index: at.index, digest };
                self.checkpoints.lock().entry(shard).or_default().apply(shard, leader, now);
                return Bytes::new();
            }
            HostCommand::Directory(change) => {
                let answer = self.directory.write().apply(change);
                answer_bytes(answer)
            }
        };
        if affects_streams {
            self.changed.send_modify(|version| *version += 1);
        }
        answer
    }

    /// Returns the ids of a shard's workers in a range, in order.
    fn workers_in(&self, shard: ShardId, range: &WorkerRange) -> Vec<WorkerId> {
        let mut ids = Vec::new();
        self.node.for_each_worker(|definition| {
            let id = &definition.spec.id;
            if range.contains(id) && shard_of(id, self.shards) == shard {
                ids.push(id.clone());
            }
        });
        ids
    }
}

pub(crate) fn answer_bytes(answer: DirectoryAnswer) -> Bytes {
    rmp_serde::to_vec(&answer).unwrap_or_default().into()
}

impl StateMachine for NodeStateMachine {
    fn apply(&self, shard: ShardId, at: LogPosition, commands: Vec<ShardCommand>) -> Result<Bytes, String> {
        if commands.iter().any(|command| matches!(command, ShardCommand::Index(_))) {
            self.record_change(shard);
        }
        let mut answer = Bytes::new();
        let mut index = Vec::with_capacity(commands.len());
        for command in commands {
            match command {
                ShardCommand::Index(command) => index.push(command),
                ShardCommand::Host(bytes) => {
                    self.node.apply(&std::mem::take(&mut index));
                    answer = self.apply_host(shard, HostCommand::from_bytes(&bytes)?, at);
                }
            }
        }
        self.node.apply(&index);
        Ok(answer)
    }

    fn export(&self, shard: ShardId, after: Option<&WorkerId>, max_entries: usize) -> Piece {
        if !self.keeps_snapshots {
            return Piece { last: None, bytes: Bytes::new() };
        }
        let remaining = self.workers_in(shard, &WorkerRange { after: after.cloned(), last: None });
        let count = remaining.len();
        let (ids, index) = self.node.export_parts(remaining, max_entries).next().unwrap_or_default();
        let last = ids.last().filter(|_| ids.len() < count).cloned();
        let workers = ids.iter().filter_map(|id| self.node.registered_worker(id)).collect();
        let directory = (shard == DIRECTORY_SHARD && last.is_none()).then(|| self.directory());
        let header =
            serde_json::to_vec(&SnapshotHeader { version: VERSION, workers, directory }).unwrap_or_default();
        Piece { last, bytes: [&header[..], b"\n", &index].concat().into() }
    }

    fn import(&self, shard: ShardId, workers: &WorkerRange, piece: &Bytes) -> Result<(), String> {
        let end = piece.iter().position(|byte| *byte == b'\n').ok_or("the list of workers is missing")?;
        let (first, index) = (&piece[..end], Some(piece.slice(end + 1..)).filter(|index| !index.is_empty()));
        let header: SnapshotHeader =
            serde_json::from_slice(first).map_err(|error| format!("invalid list of workers: {error}"))?;
        if header.version > VERSION {
            let found = header.version;
            return Err(format!(
                "it has version {found}, this program reads up to {VERSION}: upgrade this node"
            ));
        }
        self.node.import_parts(&self.workers_in(shard, workers), header.workers, index.as_slice())?;
        if let Some(directory) = header.directory {
            *self.directory.write() = directory;
        }
        Ok(())
    }

    fn replay(
        &self,
        shard: ShardId,
        at: LogPosition,
        commands: Vec<ShardCommand>,
        last: &WorkerId,
    ) -> Result<(), String> {
        let mut covered = Vec::new();
        for command in commands {
            let is_covered = match &command {
                ShardCommand::Index(command) => command.worker() <= last,
                ShardCommand::Host(bytes) => {
                    matches!(HostCommand::from_bytes(bytes)?, HostCommand::Worker(change) if change.worker() <= last)
                }
            };
            covered.extend(is_covered.then_some(command));
        }
        self.apply(shard, at, covered).map(drop)
    }

    fn imported(&self, shard: ShardId, _: LogPosition) {
        self.record_change(shard);
        self.changed.send_modify(|version| *version += 1);
    }
}

#[cfg(all(test, debug_assertions))]
#[path = "state_machine_test.rs"]
mod tests;
