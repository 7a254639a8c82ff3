//! A node's state machine: applies the shards' logs to the index, the workers and the directory of
//! nodes.

use bytes::Bytes;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use tokio::sync::watch;

use kvindex_core::internal::replication::{
    Entry, LogPosition, MachineError, Piece, ShardCommand, StateMachine, Versions, worker_shard,
};
use kvindex_core::internal::{ExportedPiece, StreamRange, Version};
use kvindex_core::replication::ShardId;
use kvindex_core::{StreamId, WorkerId};

use super::checkpoints::{Checkpoint, Checkpoints};
use super::command::HostCommand;
use super::directory::{Directory, DirectoryAnswer};
use crate::cluster::settings::SnapshotContent;
use crate::node::{
    AppliedEntry, ImportedPiece, Node, RegisteredWorker, clear_later_ranks, in_place,
};

/// The shard that replicates the directory of nodes.
pub(crate) const DIRECTORY_SHARD: ShardId = ShardId(0);

/// Wraps the state machine to observe all applied entries. Used by simulations.
pub trait ApplyObserver: std::fmt::Debug + Send + Sync + 'static {
    /// Returns the state machine to use instead of `machine`. It must forward every call to
    /// `machine`.
    fn wrap(&self, machine: Arc<NodeStateMachine>) -> Arc<dyn StateMachine>;
}

/// The replicated state of one node.
#[derive(Debug)]
pub struct NodeStateMachine {
    node: Arc<Node>,
    shards: u16,
    snapshot_content: SnapshotContent,
    directory: RwLock<Directory>,
    /// The newest cluster version (of formats and rules) seen in the directory, a log entry or a
    /// snapshot. Another shard may show a new version before shard 0, which holds the directory.
    version: AtomicU8,
    /// Recorded checkpoints (a shard's digest at a log index, which replicas compare), indexed by
    /// shard.
    checkpoints: Vec<watch::Sender<Checkpoints>>,
    /// Incremented after the workers' streams may have changed.
    changed: watch::Sender<u64>,
}

/// Header of a snapshot *piece*: the part of a snapshot that covers a range of streams. A piece
/// consists of this header as one line of JSON, followed by the index export. The header holds
/// everything except the index.
#[derive(Debug, Serialize, Deserialize)]
struct SnapshotHeader {
    version: Version,
    workers: Vec<RegisteredWorker>,
    #[serde(default)]
    directory: Option<Directory>,
}

/// The part of a [`SnapshotHeader`] that is the same in all versions.
#[derive(Deserialize)]
struct HeaderVersion {
    version: Version,
}

impl NodeStateMachine {
    pub(crate) fn new(node: Arc<Node>, shards: u16, snapshot_content: SnapshotContent) -> Self {
        node.set_shard_count(shards);
        let (changed, _) = watch::channel(0);
        Self {
            node,
            shards,
            snapshot_content,
            directory: RwLock::default(),
            version: AtomicU8::new(Versions::OWN.oldest.0),
            checkpoints: (0..shards).map(|_| watch::Sender::default()).collect(),
            changed,
        }
    }

    /// Returns a copy of the directory of nodes.
    #[must_use]
    pub fn directory(&self) -> Directory {
        self.directory.read().clone()
    }

    /// Returns a receiver that is notified when the workers' streams may have changed.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Returns the checkpoints of a shard; `None` if there is no such shard.
    pub(crate) fn checkpoints(&self, shard: ShardId) -> Option<&watch::Sender<Checkpoints>> {
        self.checkpoints.get(usize::from(shard.0))
    }

    fn update_checkpoints(&self, shard: ShardId, update: impl FnOnce(&mut Checkpoints)) {
        if let Some(checkpoints) = self.checkpoints(shard) {
            checkpoints.send_modify(update);
        }
    }

    fn apply_host(
        &self,
        shard: ShardId,
        command: HostCommand,
        at: AppliedEntry,
    ) -> Result<Bytes, String> {
        let affects_streams =
            matches!(&command, HostCommand::Worker(change) if change.affects_streams());
        let answer = match command {
            HostCommand::Worker(change) => {
                self.update_checkpoints(shard, Checkpoints::record_change);
                self.node.apply_change(change, at).to_bytes()
            }
            HostCommand::Checkpoint => {
                let checkpoint = Checkpoint {
                    index: at.index,
                    digest: self.node.shard_digest(shard.0),
                };
                self.update_checkpoints(shard, |checkpoints| checkpoints.record(checkpoint));
                return Ok(Bytes::new());
            }
            HostCommand::Directory(change) => {
                let mut directory = self.directory();
                let answer = directory.apply(change, at.version);
                self.set_directory(directory)?;
                answer_bytes(answer)
            }
        };
        if affects_streams {
            self.changed.send_modify(|version| *version += 1);
        }
        Ok(answer)
    }

    /// Records a version that the cluster has reached. Fails if this node does not support it.
    fn follow_version(&self, version: Version) -> Result<(), String> {
        Versions::OWN
            .check(version)
            .map_err(|error| error.to_string())?;
        if version > self.version() && self.version.fetch_max(version.0, Relaxed) < version.0 {
            tracing::info!(%version, "cluster version raised");
        }
        Ok(())
    }

    fn set_directory(&self, directory: Directory) -> Result<(), String> {
        directory
            .version()
            .map(|version| self.follow_version(version))
            .transpose()?;
        *self.directory.write() = directory;
        Ok(())
    }

    /// Returns the ids of the shard's workers whose streams overlap `range`, in order.
    fn workers_in(&self, shard: ShardId, range: &StreamRange) -> Vec<WorkerId> {
        let mut ids = Vec::new();
        self.node.for_each_worker(|definition| {
            let id = &definition.spec.id;
            if range.overlaps(id) && worker_shard(id, self.shards) == shard {
                ids.push(id.clone());
            }
        });
        ids
    }
}

/// Returns true if a command of the log can change a stream in the range.
fn changes_range(command: &ShardCommand, range: &StreamRange) -> Result<bool, MachineError> {
    let bytes = match command {
        ShardCommand::Index(command) => return Ok(range.is_changed_by(command)),
        ShardCommand::Host(bytes) => bytes,
    };
    let HostCommand::Worker(change) = HostCommand::from_bytes(bytes)? else {
        return Ok(false);
    };
    Ok(match change.stream() {
        Some(stream) => range.contains(stream),
        None => range.overlaps(change.worker()),
    })
}

/// Splits a snapshot piece into its header and the index export.
fn split_piece(piece: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = piece.iter().position(|byte| *byte == b'\n')?;
    Some((&piece[..end], &piece[end + 1..]))
}

fn answer_bytes(answer: DirectoryAnswer) -> Bytes {
    rmp_serde::to_vec(&answer).unwrap_or_default().into()
}

impl StateMachine for NodeStateMachine {
    fn apply(&self, shard: ShardId, at: LogPosition, entry: Entry) -> Result<Bytes, MachineError> {
        let Entry { version, commands } = entry;
        self.follow_version(version)?;
        if commands
            .iter()
            .any(|command| matches!(command, ShardCommand::Index(_)))
        {
            self.update_checkpoints(shard, Checkpoints::record_change);
        }
        let at = AppliedEntry {
            index: at.index,
            version,
        };
        let mut answer = Bytes::new();
        let mut index = Vec::with_capacity(commands.len());
        for command in commands {
            match command {
                ShardCommand::Index(command) => index.push(command),
                ShardCommand::Host(bytes) => {
                    self.node.apply(&std::mem::take(&mut index), version);
                    answer = self.apply_host(shard, HostCommand::from_bytes(&bytes)?, at)?;
                }
            }
        }
        self.node.apply(&index, version);
        Ok(answer)
    }

    fn version(&self) -> Version {
        Version(self.version.load(Relaxed))
    }

    fn export(&self, shard: ShardId, after: Option<&StreamId>, max_entries: usize) -> Piece {
        if self.snapshot_content == SnapshotContent::Empty {
            return Piece {
                last: None,
                bytes: Bytes::new(),
            };
        }
        let ExportedPiece { range, bytes, .. } = in_place(|| {
            self.node
                .index()
                .internal()
                .export_piece(shard.0, after, max_entries)
        });
        let ids = self.workers_in(shard, &range);
        let index = if ids.is_empty() { Vec::new() } else { bytes };
        let last = range.last;
        let workers = ids
            .iter()
            .filter_map(|id| self.node.registered_worker(id))
            .collect();
        let directory = (shard == DIRECTORY_SHARD && last.is_none()).then(|| self.directory());
        let header = serde_json::to_vec(&SnapshotHeader {
            version: self.version(),
            workers,
            directory,
        })
        .unwrap_or_default();
        Piece {
            last,
            bytes: [&header[..], b"\n", &index].concat().into(),
        }
    }

    fn prepare_import(&self, piece: &Bytes) {
        if let Some((_, index)) = split_piece(piece) {
            // Ignore errors here: the import reports them, and a piece without workers has no
            // export.
            _ = self.node.index().internal().prepare_import(index);
        }
    }

    fn import(
        &self,
        shard: ShardId,
        streams: &StreamRange,
        piece: &Bytes,
    ) -> Result<(), MachineError> {
        let (first, index) = split_piece(piece).ok_or("the list of workers is missing")?;
        let invalid = |error| format!("invalid list of workers: {error}");
        self.follow_version(
            serde_json::from_slice::<HeaderVersion>(first)
                .map_err(invalid)?
                .version,
        )?;
        let header: SnapshotHeader = serde_json::from_slice(first).map_err(invalid)?;
        let piece = ImportedPiece {
            shard: shard.0,
            streams,
            workers: header.workers,
            export: index,
        };
        self.node.import(&self.workers_in(shard, streams), piece)?;
        if let Some(directory) = header.directory {
            self.set_directory(directory)?;
        }
        Ok(())
    }

    fn replay(
        &self,
        shard: ShardId,
        at: LogPosition,
        Entry { version, commands }: Entry,
        last: &StreamId,
    ) -> Result<(), MachineError> {
        let imported = StreamRange {
            after: None,
            last: Some(last.clone()),
        };
        let mut covered = Vec::new();
        for command in commands {
            if changes_range(&command, &imported)? {
                covered.push(command);
            }
        }
        if covered.is_empty() {
            return Ok(());
        }
        clear_later_ranks(&self.node, last);
        self.apply(
            shard,
            at,
            Entry {
                version,
                commands: covered,
            },
        )
        .map(drop)
    }

    fn imported(&self, shard: ShardId, _: LogPosition) {
        self.node.index().internal().writer(shard.0).end_imports();
        self.update_checkpoints(shard, Checkpoints::forget);
        self.changed.send_modify(|version| *version += 1);
    }
}

#[cfg(all(test, debug_assertions))]
#[path = "pieces_test.rs"]
mod pieces_test;
#[cfg(all(test, debug_assertions))]
#[path = "machine_test.rs"]
mod tests;
