//! openraft's own test suite for log stores, with every backend.

use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, OptionalSend, StorageError};
use std::io;
use std::sync::{Arc, Mutex};
use tempfile::TempDir;

use super::super::ids::{NodeId, ShardId};
use super::super::raft::{Answer, LogId, Membership, Raft, SnapshotMeta, StoredMembership};
use super::{
    BackendKind, LogBackend, LogStore, MemoryBackend, SegmentBackend, ShardLog, SledBackend,
};

impl From<u64> for NodeId {
    fn from(id: u64) -> Self {
        Self(id)
    }
}

/// Stores only what the test suite reads.
#[derive(Debug, Clone, Default)]
struct Machine(Arc<Mutex<(Applied, Option<SnapshotMeta>)>>);

type Applied = (Option<LogId>, StoredMembership);
type StoredSnapshot =
    Snapshot<openraft::type_config::alias::CommittedLeaderIdOf<Raft>, Membership, ()>;

impl RaftSnapshotBuilder<Raft> for Machine {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> Result<StoredSnapshot, io::Error> {
        let mut machine = self.0.lock().unwrap();
        let (last_log_id, last_membership) = machine.0.clone();
        let meta = SnapshotMeta {
            last_log_id,
            last_membership,
        };
        machine.1 = Some(meta.clone());
        Ok(Snapshot { meta, snapshot: () })
    }
}

impl RaftStateMachine<Raft> for Machine {
    type SnapshotData = ();
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<Applied, io::Error> {
        Ok(self.0.lock().unwrap().0.clone())
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Raft>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            let mut machine = self.0.lock().unwrap();
            machine.0.0 = Some(entry.log_id);
            if let EntryPayload::Membership(members) = entry.payload {
                machine.0.1 = StoredMembership::new(Some(entry.log_id), members);
            }
            if let Some(responder) = responder {
                responder.send(Answer::default());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, (): ()) -> Result<(), io::Error> {
        let mut machine = self.0.lock().unwrap();
        *machine = (
            (meta.last_log_id, meta.last_membership.clone()),
            Some(meta.clone()),
        );
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<StoredSnapshot>, io::Error> {
        let meta = self.0.lock().unwrap().1.clone();
        Ok(meta.map(|meta| Snapshot { meta, snapshot: () }))
    }
}

struct Builder(BackendKind);

impl StoreBuilder<Raft, ShardLog, Machine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, ShardLog, Machine), StorageError<Raft>> {
        let folder = kvindex_testkit::temp_dir();
        let backend: Arc<dyn LogBackend> = match self.0 {
            BackendKind::Segments => Arc::new(SegmentBackend::open(folder.path()).unwrap()),
            BackendKind::Sled => Arc::new(SledBackend::open(folder.path()).unwrap()),
            BackendKind::Memory => Arc::new(MemoryBackend::default()),
        };
        let log = LogStore::start(backend)
            .shard_log(ShardId(3))
            .await
            .unwrap();
        Ok((folder, log, Machine::default()))
    }
}

#[tokio::test]
async fn segments_pass() {
    Suite::test_all(Builder(BackendKind::Segments))
        .await
        .unwrap();
}

#[tokio::test]
async fn sled_passes() {
    Suite::test_all(Builder(BackendKind::Sled)).await.unwrap();
}

#[tokio::test]
async fn memory_passes() {
    Suite::test_all(Builder(BackendKind::Memory)).await.unwrap();
}
