//! Snapshots of a shard, built while the shard applies entries.
//!
//! Commands of different streams commute. So the streams are exported in order of id, one piece (a
//! range of streams) at a time, and the log entries that are applied between two pieces are stored
//! between them. An import replays these entries for the streams of earlier pieces. The result is
//! the state at the log position of the last piece.
//!
//! The shard thus waits for one piece at a time, not for the whole export. An import skips the
//! pieces and entries that the node has applied already, because a stream could otherwise go back
//! in time. After an import, blocks of early pieces count as younger by the duration of the build.
//! This can change the order of an eviction, but not an answer.
//!
//! A snapshot is due when the log has grown by the size of the last one, and at least by
//! `RaftSettings::snapshot_after`. After a fixed amount of log, the total cost would grow with the
//! square of the index. The number of log entries is no measure, because their sizes differ widely.
//! So the log takes about as much disk space as the snapshots, and a restart replays that much.
//!
//! Snapshots are streamed to and from files. All checksums are verified before anything is
//! imported. An import then decodes its file twice. The first pass collects the first blocks of all
//! runs, so that the shard is searched for them once instead of once for each piece. The previous
//! file stays until the new one is imported.

mod files;
pub(super) mod format;
pub(super) mod incoming;
pub(super) mod replace;
mod store;

pub use files::FileSnapshotStore;
pub use store::{MemorySnapshotStore, SnapshotFile, SnapshotStore};

use bytes::Bytes;
use openraft::storage::Snapshot;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, MutexGuard, Notify, watch};

use super::ShardId;
use super::blocking::run_blocking;
use super::machine::StateMachine;
use super::machine::entry;
use super::open_files::lacks_descriptors;
use super::protocol::wire::WirePosition;
use super::raft::{LogId, Membership, Raft, SnapshotMeta, position};
use super::start_error::StartError;
use crate::ids::StreamId;
use crate::replication::machine::MachineError;
use crate::sharded::StreamRange;
use format::{Frame, SnapshotFileError, Writer};

pub(crate) type ShardSnapshot = Snapshot<
    openraft::type_config::alias::CommittedLeaderIdOf<Raft>,
    Membership,
    Arc<dyn SnapshotFile>,
>;

/// Maximum bytes of applied entries that a build has yet to write to the snapshot. Above this
/// limit, the shard stops applying entries until the disk catches up.
const MAX_BACKLOG_BYTES: usize = 32 << 20;
/// Delay before retrying to create a snapshot file when file descriptors are exhausted.
const CREATE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The log position up to which a shard has applied entries, and the state of its snapshot build.
/// Locked while an entry is applied, a piece is exported or a snapshot is imported.
#[derive(Debug, Default)]
pub(crate) struct Applied {
    pub(crate) meta: SnapshotMeta,
    build: Build,
}

#[derive(Debug, Default)]
enum Build {
    #[default]
    Idle,
    /// A build was requested, but has not exported a piece yet.
    Requested,
    /// A build is in progress. Holds the entries applied since the last piece, and their total
    /// size.
    Running {
        entries: Vec<(WirePosition, Bytes)>,
        bytes: usize,
    },
}

impl Applied {
    /// Adds an applied entry to the snapshot that is being built, if there is one.
    pub(crate) fn record_entry(&mut self, at: LogId, entry: Bytes) {
        if let Build::Running { entries, bytes } = &mut self.build {
            *bytes += entry.len();
            entries.push((at.into(), entry));
        }
    }
}

/// Builds, stores and imports the snapshots of one shard.
#[derive(Debug)]
pub(crate) struct Snapshots {
    pub(crate) shard: ShardId,
    machine: Arc<dyn StateMachine>,
    store: Arc<dyn SnapshotStore>,
    piece_entries: usize,
    /// Node-wide lock that lets only one shard build a snapshot at a time.
    build_lock: Arc<Mutex<()>>,
    applied: Mutex<Applied>,
    /// Index of the last log entry that the shard may apply; `NO_LIMIT` unless applying is paused.
    apply_limit: watch::Sender<u64>,
    pause_lock: Mutex<()>,
    backlog_taken: Notify,
    check_requested: Notify,
    commit_lock: Mutex<()>,
    current: parking_lot::Mutex<Option<ShardSnapshot>>,
    closed: AtomicBool,
}

impl Snapshots {
    pub(crate) fn new(
        shard: ShardId,
        machine: Arc<dyn StateMachine>,
        store: Arc<dyn SnapshotStore>,
        piece_entries: usize,
        build_lock: Arc<Mutex<()>>,
    ) -> Self {
        Self {
            shard,
            machine,
            store,
            piece_entries,
            build_lock,
            applied: Mutex::default(),
            apply_limit: watch::Sender::new(replace::NO_LIMIT),
            pause_lock: Mutex::default(),
            backlog_taken: Notify::new(),
            check_requested: Notify::new(),
            commit_lock: Mutex::default(),
            current: parking_lot::Mutex::default(),
            closed: AtomicBool::new(false),
        }
    }

    /// Returns the stored snapshot.
    pub(crate) fn current(&self) -> Option<ShardSnapshot> {
        self.current.lock().clone()
    }

    /// Asks the background task to verify the stored snapshot, and to replace it if it is damaged.
    pub(crate) fn request_check(&self) {
        self.check_requested.notify_one();
    }

    /// Resolves after the next [`request_check`](Self::request_check).
    pub(crate) async fn until_check_requested(&self) {
        self.check_requested.notified().await;
    }

    /// Checks that the stored snapshot contains the entries that the log has dropped, up to the
    /// index `purged`.
    pub(crate) fn check_covers(&self, purged: Option<u64>) -> Result<(), StartError> {
        let stored = self.current().and_then(|current| current.meta.last_log_id);
        let covered = stored.map(|last| last.index);
        match purged {
            Some(index) if covered < purged => Err(StartError::Damaged(format!(
                "the snapshot of {} is missing or outdated, and the log lacks the entries up to {index}",
                self.shard
            ))),
            _ => Ok(()),
        }
    }

    /// Locks the state to apply an entry. Waits while a snapshot build has more than
    /// `MAX_BACKLOG_BYTES` of applied entries left to write.
    pub(crate) async fn lock_for_apply(&self) -> MutexGuard<'_, Applied> {
        loop {
            let applied = self.applied.lock().await;
            if !matches!(applied.build, Build::Running { bytes, .. } if bytes > MAX_BACKLOG_BYTES) {
                return applied;
            }
            drop(applied);
            self.backlog_taken.notified().await;
        }
    }

    /// Records that [`build`](Self::build) is about to be called. Any later import cancels that
    /// build.
    pub(crate) async fn request_build(&self) {
        self.applied.lock().await.build = Build::Requested;
    }

    /// Builds and stores a snapshot. A cancelled build returns a snapshot without a log position,
    /// which openraft ignores.
    pub(crate) async fn build(&self) -> io::Result<ShardSnapshot> {
        let _one_shard = self.build_lock.lock().await;
        let written = self.write().await;
        self.applied.lock().await.build = Build::Idle;
        self.backlog_taken.notify_one();
        let snapshot = written?;
        if snapshot.meta.last_log_id.is_some() {
            self.commit(snapshot.clone()).await?;
        }
        Ok(snapshot)
    }

    /// Creates the file for a new snapshot. Retries while file descriptors are exhausted, because
    /// an error would stop the shard.
    async fn create_file(&self) -> io::Result<Arc<dyn SnapshotFile>> {
        loop {
            match self.store.create(self.shard).await {
                Err(error) if lacks_descriptors(&error) && !self.closed.load(Ordering::Relaxed) => {
                    tracing::warn!(shard = %self.shard, %error, "cannot create a snapshot; retrying in 1 s");
                }
                created => return created,
            }
            tokio::time::sleep(CREATE_RETRY_DELAY).await;
        }
    }

    async fn write(&self) -> io::Result<ShardSnapshot> {
        let file = self.create_file().await?;
        let mut writer = Writer::start(self.shard, &*file).await?;
        let mut after = None;
        while let Some(frame) = self.next_frame(after.as_ref()).await {
            writer.write(&frame).await?;
            if frame.last.is_none() {
                return Ok(Snapshot {
                    meta: frame.meta(),
                    snapshot: file,
                });
            }
            after = frame.last;
            tokio::task::yield_now().await;
        }
        Ok(Snapshot {
            meta: SnapshotMeta::default(),
            snapshot: file,
        })
    }

    /// Exports the next piece. Returns `None` if the build is cancelled.
    async fn next_frame(&self, after: Option<&StreamId>) -> Option<Frame> {
        let mut applied = self.applied.lock().await;
        let entries = match std::mem::take(&mut applied.build) {
            _ if self.closed.load(Ordering::Relaxed) => return None,
            Build::Idle => return None,
            Build::Requested => Vec::new(),
            Build::Running { entries, .. } => entries,
        };
        self.backlog_taken.notify_one();
        let piece = run_blocking(|| self.machine.export(self.shard, after, self.piece_entries));
        if piece.last.is_some() {
            applied.build = Build::Running {
                entries: Vec::new(),
                bytes: 0,
            };
        }
        Some(Frame {
            entries,
            applied: applied.meta.last_log_id.map(Into::into),
            membership: (&applied.meta.last_membership).into(),
            last: piece.last,
            piece: piece.bytes,
        })
    }

    /// Stores `snapshot` as the current snapshot, unless a newer one was installed during its
    /// build.
    pub(crate) async fn commit(&self, snapshot: ShardSnapshot) -> io::Result<()> {
        let _one_commit = self.commit_lock.lock().await;
        if self.closed.load(Ordering::Relaxed) {
            return Err(io::Error::other("the shard has stopped"));
        }
        if self
            .current()
            .is_none_or(|current| current.meta.last_log_id <= snapshot.meta.last_log_id)
        {
            snapshot.snapshot.commit().await?;
            let replaced = self.current.lock().replace(snapshot);
            // Drop the old snapshot as blocking work, because closing a large deleted file is slow.
            run_blocking(|| drop(replaced));
        }
        Ok(())
    }

    /// Imports the stored snapshot, if there is one, and returns its position.
    pub(crate) async fn load(&self) -> Result<SnapshotMeta, SnapshotFileError> {
        let Some(file) = self.store.load(self.shard).await? else {
            return Ok(SnapshotMeta::default());
        };
        let meta = format::verify(self.shard, &*file).await?;
        self.import(&meta, &*file).await?;
        *self.current.lock() = Some(Snapshot {
            meta: meta.clone(),
            snapshot: file,
        });
        Ok(meta)
    }

    /// Imports a snapshot that passed [`format::verify`]. Cancels any build in progress.
    pub(crate) async fn import(
        &self,
        meta: &SnapshotMeta,
        file: &dyn SnapshotFile,
    ) -> Result<(), SnapshotFileError> {
        let mut applied = self.applied.lock().await;
        let own = applied.meta.last_log_id;
        self.import_after(own, &mut applied, meta, file).await
    }

    /// Imports the parts of a snapshot that are newer than the log position `own`, or all parts if
    /// `own` is `None`.
    async fn import_after(
        &self,
        own: Option<LogId>,
        applied: &mut Applied,
        meta: &SnapshotMeta,
        file: &dyn SnapshotFile,
    ) -> Result<(), SnapshotFileError> {
        applied.build = Build::Idle;
        let prepare = |frame: Frame| {
            if is_new(frame.applied, own) {
                self.machine.prepare_import(&frame.piece);
            }
            Ok(())
        };
        format::for_each_frame(self.shard, file, prepare).await?;
        let mut streams = StreamRange::default();
        let import = |frame: Frame| {
            streams = StreamRange {
                after: streams.last.take(),
                last: frame.last.clone(),
            };
            self.import_frame(&frame, &streams, own)
                .map_err(|error| SnapshotFileError::Unreadable(error.to_string()))
        };
        format::for_each_frame(self.shard, file, import).await?;
        self.machine.imported(
            self.shard,
            meta.last_log_id.map(position).unwrap_or_default(),
        );
        applied.meta = meta.clone();
        Ok(())
    }

    /// Replays a frame's entries and imports its piece. Skips anything at or before `own`, this
    /// node's log position, so that no stream reverts to an older state.
    fn import_frame(
        &self,
        frame: &Frame,
        streams: &StreamRange,
        own: Option<LogId>,
    ) -> Result<(), MachineError> {
        for (at, entry) in frame
            .entries
            .iter()
            .filter(|(at, _)| is_new(Some(*at), own))
        {
            let last = streams
                .after
                .as_ref()
                .ok_or("an entry precedes the first piece")?;
            let entry = entry::decode(entry).map_err(|error| error.to_string())?;
            self.machine
                .replay(self.shard, position((*at).into()), entry, last)?;
        }
        if is_new(frame.applied, own) {
            self.machine.import(self.shard, streams, &frame.piece)
        } else {
            Ok(())
        }
    }

    /// Cancels any build in progress. The stored snapshot does not change after this returns.
    pub(crate) async fn close(&self) {
        self.closed.store(true, Ordering::Relaxed);
        drop(self.commit_lock.lock().await);
    }
}

fn is_new(at: Option<WirePosition>, own: Option<LogId>) -> bool {
    own.is_none() || at.map(LogId::from) > own
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replication::replicated_index::index_machine::IndexMachine;

    #[tokio::test]
    async fn older_snapshot_does_not_replace_a_newer_one() {
        let shard = ShardId(0);
        let store = Arc::new(MemorySnapshotStore::default());
        let machine = Arc::new(IndexMachine::new(Arc::default()));
        let snapshots = Snapshots::new(shard, machine, store.clone(), 1, Arc::default());
        for (index, kept) in [(5, 5), (9, 9), (7, 9)] {
            let snapshot = store.create(shard).await.unwrap();
            snapshot.append(vec![index].into()).await.unwrap();
            let meta = SnapshotMeta {
                last_log_id: Some(LogId::new_term_index(1, index.into())),
                ..SnapshotMeta::default()
            };
            snapshots.commit(Snapshot { meta, snapshot }).await.unwrap();

            let stored = store.load(shard).await.unwrap().unwrap();
            for file in [stored, snapshots.current().unwrap().snapshot] {
                assert_eq!(file.read(0, 1).await.unwrap()[0], kept);
            }
        }
    }
}
