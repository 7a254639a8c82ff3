//! A node's state machine: applies the shards' logs to the index, the workers and the directory of
//! nodes.

use bytes::Bytes;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use tokio::sync::watch;

use kvindex_core::internal::replication::{
    Entry, LogPosition, MachineError, Piece, ShardCommand, Versions, run_blocking, worker_shard,
};
use kvindex_core::internal::{ExportedPiece, StreamRange, Version};
use kvindex_core::replication::ShardId;
use kvindex_core::{StreamId, WorkerId};

use super::change::AppliedEntry;
use super::checkpoints::{Checkpoint, Checkpoints};
use super::command::HostCommand;
use super::directory::{Directory, DirectoryAnswer};
use super::observer::Observer;
use super::pieces::{ImportedPiece, clear_later_ranks};
use super::registry::RegisteredWorker;
use super::store::State;

/// The shard that replicates the directory of nodes.
pub const DIRECTORY_SHARD: ShardId = ShardId(0);

/// The replicated state of one node.
#[derive(Debug)]
pub struct Machine {
    state: Arc<State>,
    shards: u16,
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
    directory: Option<Directory>,
}

/// The part of a [`SnapshotHeader`] that is the same in all versions.
#[derive(Deserialize)]
struct HeaderVersion {
    version: Version,
}

impl Machine {
    /// Creates a machine that changes `state`, and divides its index into `shards` shards.
    #[must_use]
    pub fn new(state: Arc<State>, shards: u16) -> Self {
        state.set_shard_count(shards);
        let (changed, _) = watch::channel(0);
        Self {
            state,
            shards,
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
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Returns the checkpoints of a shard; `None` if there is no such shard.
    pub fn checkpoints(&self, shard: ShardId) -> Option<&watch::Sender<Checkpoints>> {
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
        observer: &mut dyn Observer,
    ) -> Result<Bytes, String> {
        let affects_streams =
            matches!(&command, HostCommand::Worker(change) if change.affects_streams());
        let answer = match command {
            HostCommand::Worker(change) => {
                self.update_checkpoints(shard, Checkpoints::record_change);
                self.state.apply_change(change, at, observer).to_bytes()
            }
            HostCommand::Checkpoint => {
                let checkpoint = Checkpoint {
                    index: at.index,
                    digest: self.state.shard_digest(shard.0),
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
        let registry = self.state.registry();
        let ids = registry.all().map(|known| &known.definition.spec.id);
        ids.filter(|id| range.overlaps(id) && worker_shard(id, self.shards) == shard)
            .cloned()
            .collect()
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

/// The methods of [`StateMachine`](kvindex_core::internal::replication::StateMachine), with an
/// observer where they change workers or blocks.
impl Machine {
    /// Applies an entry of a shard's log, and returns the answer for its proposer.
    ///
    /// # Errors
    /// Returns an error if this node cannot read the entry, or does not support its version.
    pub fn apply(
        &self,
        shard: ShardId,
        at: LogPosition,
        entry: Entry,
        observer: &mut dyn Observer,
    ) -> Result<Bytes, MachineError> {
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
                    self.state
                        .apply(&std::mem::take(&mut index), version, observer);
                    answer =
                        self.apply_host(shard, HostCommand::from_bytes(&bytes)?, at, observer)?;
                }
            }
        }
        self.state.apply(&index, version, observer);
        Ok(answer)
    }

    /// Returns the newest cluster version that this node has seen.
    pub fn version(&self) -> Version {
        Version(self.version.load(Relaxed))
    }

    /// Returns the piece of a shard's snapshot that follows the stream `after`.
    pub fn export(&self, shard: ShardId, after: Option<&StreamId>, max_entries: usize) -> Piece {
        let ExportedPiece { range, bytes, .. } = run_blocking(|| {
            self.state
                .index()
                .internal()
                .export_piece(shard.0, after, max_entries)
        });
        let ids = self.workers_in(shard, &range);
        let index = if ids.is_empty() { Vec::new() } else { bytes };
        let last = range.last;
        let workers = ids
            .iter()
            .filter_map(|id| self.state.registry().get(id).cloned())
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

    /// Reserves the memory for a piece that will be imported.
    pub fn prepare_import(&self, piece: &Bytes) {
        if let Some((_, index)) = split_piece(piece) {
            // Ignore errors here: the import reports them, and a piece without workers has no
            // export.
            _ = self.state.index().internal().prepare_import(index);
        }
    }

    /// Replaces a range of a shard's streams by a piece of a snapshot.
    ///
    /// # Errors
    /// Returns an error if the piece cannot be imported whole.
    pub fn import(
        &self,
        shard: ShardId,
        streams: &StreamRange,
        piece: &Bytes,
        observer: &mut dyn Observer,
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
        self.state
            .import(&self.workers_in(shard, streams), piece, observer)?;
        if let Some(directory) = header.directory {
            self.set_directory(directory)?;
        }
        Ok(())
    }

    /// Applies an entry to the streams up to `last`, which earlier pieces have replaced.
    ///
    /// # Errors
    /// Like [`Self::apply`].
    pub fn replay(
        &self,
        shard: ShardId,
        at: LogPosition,
        Entry { version, commands }: Entry,
        last: &StreamId,
        observer: &mut dyn Observer,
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
        clear_later_ranks(&self.state, last, observer);
        self.apply(
            shard,
            at,
            Entry {
                version,
                commands: covered,
            },
            observer,
        )
        .map(drop)
    }

    /// Ends the import of a shard's snapshot.
    pub fn imported(&self, shard: ShardId) {
        self.state.index().internal().writer(shard.0).end_imports();
        self.update_checkpoints(shard, Checkpoints::forget);
        self.changed.send_modify(|version| *version += 1);
    }
}
