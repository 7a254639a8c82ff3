//! State machine of a shard for openraft. Applies entries to the [`StateMachine`], and creates and installs snapshots.

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot};
use openraft::{EntryPayload, OptionalSend};
use std::io;
use std::sync::Arc;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::codec;
use super::container::{ContainerError, Packer, unpack};
use super::ids::ShardId;
use super::machine::{LogPosition, StateMachine};
use super::network::Addresses;
use super::progress::LagTracker;
use super::raft::{Answer, LogId, Payload, Raft, SnapshotMeta, StoredMembership};
use super::replica::StartError;
use super::snapshot_store::SnapshotStore;

pub(crate) type ShardSnapshot = Snapshot<
    openraft::type_config::alias::CommittedLeaderIdOf<Raft>,
    super::NodeId,
    super::NodeAddress,
    Bytes,
>;

/// State machine of one shard.
#[derive(Debug)]
pub(crate) struct ShardState {
    shard: ShardId,
    machine: Arc<dyn StateMachine>,
    snapshots: Arc<dyn SnapshotStore>,
    progress: Arc<LagTracker>,
    addresses: Addresses,
    applied: Option<LogId>,
    membership: StoredMembership,
    /// Locked while entries are applied and while a snapshot is exported, so that all pieces show the same state.
    apply_lock: Arc<Mutex<()>>,
}

impl ShardState {
    /// Restores the state from the latest snapshot, if there is one.
    ///
    /// # Errors
    /// Returns an error if the snapshot cannot be read or used.
    pub(crate) async fn open(
        shard: ShardId,
        machine: Arc<dyn StateMachine>,
        snapshots: Arc<dyn SnapshotStore>,
        progress: Arc<LagTracker>,
        addresses: Addresses,
    ) -> Result<Self, StartError> {
        let stored = snapshots
            .load(shard)
            .await
            .map_err(|error| StartError::Other(Self::snapshot_error(shard, &error)))?;
        let (applied, membership) = (None, StoredMembership::default());
        let apply_lock = Arc::default();
        let mut state =
            Self { shard, machine, snapshots, progress, addresses, applied, membership, apply_lock };
        if let Some(bytes) = stored {
            state.restore(&bytes)?;
        }
        Ok(state)
    }

    fn snapshot_error(shard: ShardId, error: &dyn std::fmt::Display) -> String {
        format!("snapshot of {shard}: {error}")
    }

    fn restore(&mut self, bytes: &Bytes) -> Result<(), StartError> {
        let shard = self.shard;
        let (meta, pieces) = unpack(shard, bytes).map_err(|error| match error {
            ContainerError::Version(_) => StartError::Other(Self::snapshot_error(shard, &error)),
            _ => StartError::Damaged(Self::snapshot_error(shard, &error)),
        })?;
        let at = meta.last_log_id.map(position).unwrap_or_default();
        let imported = self.machine.import(shard, at, pieces);
        imported.map_err(|reason| StartError::Other(Self::snapshot_error(shard, &reason)))?;
        (self.applied, self.membership) = (meta.last_log_id, meta.last_membership);
        self.addresses.update(&self.membership);
        if let Some(applied) = self.applied {
            self.progress.record_applied(applied.index);
        }
        Ok(())
    }

    fn apply_entry(
        &mut self,
        at: LogId,
        payload: EntryPayload<Payload, super::NodeId, super::NodeAddress>,
    ) -> io::Result<Answer> {
        let answer = match payload {
            EntryPayload::Blank => Answer::default(),
            EntryPayload::Normal(Payload(bytes)) => {
                let commands =
                    codec::decode(&bytes).map_err(|error| self.apply_error(at, &error.to_string()))?;
                let answer = self.machine.apply(self.shard, position(at), commands);
                Answer(answer.map_err(|reason| self.apply_error(at, &reason))?)
            }
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(at), membership);
                self.addresses.update(&self.membership);
                Answer::default()
            }
        };
        self.applied = Some(at);
        self.progress.record_applied(at.index);
        Ok(answer)
    }

    fn apply_error(&self, at: LogId, reason: &str) -> io::Error {
        io::Error::other(format!("{} cannot apply entry {}: {reason}", self.shard, at.index))
    }
}

fn position(id: LogId) -> LogPosition {
    LogPosition { term: id.leader_id.term, index: id.index }
}

/// Size of entries that take about 1 ms to apply, in bytes. After this many, the task yields to heartbeats and votes.
const YIELD_AFTER_BYTES: usize = 64 << 10;

/// Runs long work without blocking the runtime's other tasks, such as heartbeats and votes. On a single-threaded
/// runtime, as in simulations, the other tasks have to wait.
pub(super) fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

impl RaftStateMachine<Raft> for ShardState {
    type SnapshotData = Bytes;
    type SnapshotBuilder = ShardSnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Raft>>> + Unpin + OptionalSend,
    {
        let apply_lock = Arc::clone(&self.apply_lock);
        let _no_snapshot = apply_lock.lock().await;
        let mut applied_bytes = 0;
        while let Some(entry) = entries.next().await {
            let (entry, responder) = entry?;
            let bytes =
                if let EntryPayload::Normal(Payload(bytes)) = &entry.payload { bytes.len() } else { 0 };
            let answer = if bytes >= YIELD_AFTER_BYTES {
                run_blocking(|| self.apply_entry(entry.log_id, entry.payload))?
            } else {
                self.apply_entry(entry.log_id, entry.payload)?
            };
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
        ShardSnapshotBuilder {
            shard: self.shard,
            machine: Arc::clone(&self.machine),
            snapshots: Arc::clone(&self.snapshots),
            meta: SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() },
            apply_guard: Some(Arc::clone(&self.apply_lock).lock_owned().await),
        }
    }

    /// Replaces the stored snapshot only after the new one is imported. Until then the node can restart from the old
    /// snapshot and the log after it; an unreadable snapshot would prevent any start.
    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Bytes) -> io::Result<()> {
        run_blocking(|| self.restore(&snapshot)).map_err(io::Error::other)?;
        self.snapshots.save(self.shard, snapshot).await?;
        debug_assert_eq!(self.applied, meta.last_log_id);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<ShardSnapshot>> {
        let Some(bytes) = self.snapshots.load(self.shard).await? else { return Ok(None) };
        let (meta, _) = run_blocking(|| unpack(self.shard, &bytes)).map_err(io::Error::other)?;
        Ok(Some(Snapshot { meta, snapshot: bytes }))
    }
}

/// Creates one snapshot.
#[derive(Debug)]
pub(crate) struct ShardSnapshotBuilder {
    shard: ShardId,
    machine: Arc<dyn StateMachine>,
    snapshots: Arc<dyn SnapshotStore>,
    meta: SnapshotMeta,
    apply_guard: Option<OwnedMutexGuard<()>>,
}

impl RaftSnapshotBuilder<Raft> for ShardSnapshotBuilder {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<ShardSnapshot> {
        let mut packer = Packer::new(self.shard, &self.meta);
        for piece in self.machine.export(self.shard) {
            packer.push(&piece);
            // A piece takes milliseconds. Yield so that heartbeats do not wait for all pieces.
            tokio::task::yield_now().await;
        }
        let bytes = packer.finish();
        self.apply_guard = None;
        self.snapshots.save(self.shard, bytes.clone()).await?;
        Ok(Snapshot { meta: self.meta.clone(), snapshot: bytes })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::replication::{MemorySnapshotStore, ShardCommand};

    const SHARD: ShardId = ShardId(0);

    /// Accepts only pieces that begin with `+`.
    #[derive(Debug, Default)]
    struct RejectingMachine;

    impl StateMachine for RejectingMachine {
        fn apply(&self, _: ShardId, _: LogPosition, _: Vec<ShardCommand>) -> Result<Bytes, String> {
            Ok(Bytes::new())
        }
        fn export(&self, _: ShardId) -> Box<dyn Iterator<Item = Vec<u8>> + Send + '_> {
            Box::new(std::iter::empty())
        }
        fn import(&self, _: ShardId, _: LogPosition, pieces: Vec<Bytes>) -> Result<(), String> {
            let good = pieces.iter().all(|piece| piece.starts_with(b"+"));
            good.then_some(()).ok_or_else(|| "a piece cannot be read".into())
        }
    }

    fn snapshot(index: u64, piece: &[u8]) -> (SnapshotMeta, Bytes) {
        let last_log_id = Some(LogId::new_term_index(1, index));
        let meta = SnapshotMeta { last_log_id, last_membership: StoredMembership::default() };
        let mut packer = Packer::new(SHARD, &meta);
        packer.push(piece);
        (meta, packer.finish())
    }

    async fn open(snapshots: &Arc<MemorySnapshotStore>) -> ShardState {
        let (snapshots, progress) = (Arc::clone(snapshots) as _, Arc::default());
        ShardState::open(SHARD, Arc::new(RejectingMachine), snapshots, progress, Addresses::default())
            .await
            .unwrap()
    }

    #[tokio::test]
    async fn unusable_snapshot_does_not_replace_the_previous_one() {
        let snapshots = Arc::new(MemorySnapshotStore::default());
        let (meta, first) = snapshot(3, b"+first");
        open(&snapshots).await.install_snapshot(&meta, first.clone()).await.unwrap();
        let (_, good) = snapshot(9, b"+second");
        let (meta, refused) = snapshot(9, b"-second");
        let cuts = (0..good.len()).map(|end| good.slice(..end));
        let flips = (0..good.len()).map(|at| {
            let mut bytes = good.to_vec();
            bytes[at] ^= 1;
            Bytes::from(bytes)
        });
        for bad in cuts.chain(flips).chain([refused]) {
            open(&snapshots).await.install_snapshot(&meta, bad).await.unwrap_err();
            assert_eq!(snapshots.load(SHARD).await.unwrap(), Some(first.clone()));
            assert_eq!(open(&snapshots).await.applied, Some(LogId::new_term_index(1, 3)));
        }
        open(&snapshots).await.install_snapshot(&meta, good.clone()).await.unwrap();
        assert_eq!(snapshots.load(SHARD).await.unwrap(), Some(good));
    }
}
