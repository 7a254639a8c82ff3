//! State machine of a shard for openraft. Applies entries to the [`StateMachine`], and creates and
//! installs snapshots.

use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use std::io;
use std::sync::Arc;

use crate::replication::blocking::run_blocking;
use crate::replication::freshness::lag_tracker::LagTracker;
use crate::replication::ids::ShardId;
use crate::replication::machine::{StateMachine, entry};
use crate::replication::raft::{
    Answer, EncodedCommands, LogId, Membership, Raft, SnapshotMeta, StoredMembership, position,
};
use crate::replication::snapshot::format::SnapshotFileError;
use crate::replication::snapshot::{Applied, ShardSnapshot, SnapshotFile, Snapshots};
use crate::replication::start_error::StartError;
use crate::replication::unreadable::REMEDY;

/// State machine of one shard.
#[derive(Debug)]
pub(crate) struct ShardState {
    shard: ShardId,
    machine: Arc<dyn StateMachine>,
    snapshots: Arc<Snapshots>,
    progress: Arc<LagTracker>,
}

impl ShardState {
    /// Restores the state from the latest snapshot, if there is one.
    ///
    /// # Errors
    /// Returns an error if the snapshot cannot be read or used.
    pub(crate) async fn open(
        shard: ShardId,
        machine: Arc<dyn StateMachine>,
        snapshots: Arc<Snapshots>,
        progress: Arc<LagTracker>,
    ) -> Result<Self, StartError> {
        let meta = snapshots.load().await.map_err(|error| {
            let text = format!("snapshot of {shard}: {error}");
            match error {
                SnapshotFileError::NotASnapshot
                | SnapshotFileError::OtherShard(_)
                | SnapshotFileError::Damaged(_) => StartError::Damaged(text),
                SnapshotFileError::Version(_)
                | SnapshotFileError::Unreadable(_)
                | SnapshotFileError::Io(_) => StartError::Other(text),
            }
        })?;
        let state = Self {
            shard,
            machine,
            snapshots,
            progress,
        };
        state.record_import(&meta);
        Ok(state)
    }

    fn record_import(&self, meta: &SnapshotMeta) {
        if let Some(applied) = meta.last_log_id {
            self.progress.record_applied(applied.index);
        }
    }

    fn apply_entry(
        &self,
        applied: &mut Applied,
        at: LogId,
        payload: EntryPayload<EncodedCommands, Membership>,
    ) -> io::Result<Answer> {
        let answer = match payload {
            EntryPayload::Blank => Answer::default(),
            EntryPayload::Normal(EncodedCommands(bytes)) => {
                let entry = entry::decode(&bytes)
                    .map_err(|error| self.apply_error(at, &error.to_string()))?;
                let answer = self.machine.apply(self.shard, position(at), entry);
                applied.record_entry(at, bytes);
                Answer(answer.map_err(|error| self.apply_error(at, &error.to_string()))?)
            }
            EntryPayload::Membership(membership) => {
                applied.meta.last_membership = StoredMembership::new(Some(at), membership);
                Answer::default()
            }
        };
        applied.meta.last_log_id = Some(at);
        self.progress.record_applied(at.index);
        Ok(answer)
    }

    fn apply_error(&self, at: LogId, reason: &str) -> io::Error {
        io::Error::other(format!(
            "{} cannot apply entry {}: {reason}. {REMEDY}",
            self.shard, at.index
        ))
    }
}

/// Bytes of entries to apply, about 1 ms of work, before the task yields so that heartbeats and
/// votes can be handled.
const YIELD_AFTER_BYTES: usize = 64 << 10;

impl RaftStateMachine<Raft> for ShardState {
    type SnapshotData = Arc<dyn SnapshotFile>;
    type SnapshotBuilder = ShardSnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let meta = self.snapshots.lock_for_apply().await.meta.clone();
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Raft>>> + Unpin + OptionalSend,
    {
        let mut applied_bytes = 0;
        while let Some(entry) = entries.next().await {
            let (entry, responder) = entry?;
            let bytes = if let EntryPayload::Normal(EncodedCommands(bytes)) = &entry.payload {
                bytes.len()
            } else {
                0
            };
            let mut applied = self.snapshots.lock_for_entry(entry.log_id.index).await;
            let answer = if bytes >= YIELD_AFTER_BYTES {
                run_blocking(|| self.apply_entry(&mut applied, entry.log_id, entry.payload))?
            } else {
                self.apply_entry(&mut applied, entry.log_id, entry.payload)?
            };
            drop(applied);
            if let Some(responder) = responder {
                responder.send(answer);
            }
            applied_bytes += bytes;
            if applied_bytes >= YIELD_AFTER_BYTES {
                applied_bytes = 0;
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> ShardSnapshotBuilder {
        self.snapshots.request_build().await;
        ShardSnapshotBuilder(Arc::clone(&self.snapshots))
    }

    /// Installs a received snapshot. The stored snapshot is replaced only after the import
    /// succeeds, because storing an unreadable snapshot would prevent any start. Until then, the
    /// node can restart from the old snapshot and the log after it.
    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        file: Arc<dyn SnapshotFile>,
    ) -> io::Result<()> {
        let imported = self.snapshots.import(meta, &*file).await;
        imported
            .map_err(|error| io::Error::other(format!("snapshot of {}: {error}", self.shard)))?;
        self.record_import(meta);
        self.snapshots
            .commit(ShardSnapshot {
                meta: meta.clone(),
                snapshot: file,
            })
            .await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<ShardSnapshot>> {
        Ok(self.snapshots.current())
    }
}

/// Creates one snapshot.
#[derive(Debug)]
pub(crate) struct ShardSnapshotBuilder(Arc<Snapshots>);

impl RaftSnapshotBuilder<Raft> for ShardSnapshotBuilder {
    type SnapshotData = Arc<dyn SnapshotFile>;

    async fn build_snapshot(&mut self) -> io::Result<ShardSnapshot> {
        self.0.build().await
    }
}
