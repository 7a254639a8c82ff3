//! A snapshot that is built while entries are applied restores the state at its last piece.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvindex_core::internal::StreamRange;
use kvindex_core::internal::replication::log_store::LogStore;
use kvindex_core::internal::replication::{
    Entry, FileSnapshotStore, LogPosition, MachineError, MemorySnapshotStore, Piece, ReadLevel,
    ReplicaInternals, ReplicaParts, ShardCommand, SnapshotFile, SnapshotStore, StateMachine,
};
use kvindex_core::replication::{ClusterId, NodeId, NodeIdentity, RaftSettings, Replica, ShardId};
use kvindex_core::{Command, DpRank, StreamId, WorkerId};
use kvindex_testkit::wait::TIMEOUT;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

use super::network::Wire;
use super::rig::{Disk, address};

const SHARD: ShardId = ShardId(0);
const STEP: Duration = Duration::from_millis(1);

/// Indexes of the entries that named each stream.
type Histories = BTreeMap<StreamId, Vec<u64>>;

#[derive(Debug, Default)]
struct Recording {
    histories: Mutex<Histories>,
    /// Pieces that were announced and are not imported yet.
    prepared: Mutex<Vec<Bytes>>,
    replayed: Mutex<usize>,
    /// Position and state after the import.
    imported: Mutex<Option<(u64, Histories)>>,
}

impl Recording {
    fn record(&self, at: LogPosition, commands: &[ShardCommand], streams: &StreamRange) {
        for command in commands {
            if let ShardCommand::Index(command) = command
                && let Some(stream) = command.stream()
                && streams.contains(stream)
            {
                self.histories
                    .lock()
                    .entry(stream.clone())
                    .or_default()
                    .push(at.index);
            }
        }
    }
}

impl StateMachine for Recording {
    fn apply(
        &self,
        _: ShardId,
        at: LogPosition,
        Entry { commands, .. }: Entry,
    ) -> Result<Bytes, MachineError> {
        self.record(at, &commands, &StreamRange::default());
        Ok(Bytes::new())
    }

    fn export(&self, _: ShardId, after: Option<&StreamId>, _: usize) -> Piece {
        let histories = self.histories.lock();
        let next = histories.iter().find(|(id, _)| Some(*id) > after);
        Piece {
            last: next.map(|(id, _)| id.clone()),
            bytes: rmp_serde::to_vec(&next).unwrap().into(),
        }
    }

    fn prepare_import(&self, piece: &Bytes) {
        self.prepared.lock().push(piece.clone());
    }

    fn import(&self, _: ShardId, _: &StreamRange, piece: &Bytes) -> Result<(), MachineError> {
        assert_eq!(self.prepared.lock().remove(0), piece);
        let stream: Option<(StreamId, Vec<u64>)> = rmp_serde::from_slice(piece).unwrap();
        self.histories.lock().extend(stream);
        Ok(())
    }

    fn replay(
        &self,
        _: ShardId,
        at: LogPosition,
        Entry { commands, .. }: Entry,
        last: &StreamId,
    ) -> Result<(), MachineError> {
        *self.replayed.lock() += 1;
        self.record(
            at,
            &commands,
            &StreamRange {
                after: None,
                last: Some(last.clone()),
            },
        );
        Ok(())
    }

    fn imported(&self, _: ShardId, at: LogPosition) {
        assert!(self.prepared.lock().is_empty());
        *self.imported.lock() = Some((at.index, self.histories.lock().clone()));
    }
}

/// A store or file whose appends take virtual time.
#[derive(Debug)]
struct Slow<T: ?Sized>(Arc<T>);

impl SnapshotStore for Slow<MemorySnapshotStore> {
    fn create(&self, shard: ShardId) -> BoxFuture<'_, io::Result<Arc<dyn SnapshotFile>>> {
        Box::pin(async move { Ok(Arc::new(Slow(self.0.create(shard).await?)) as _) })
    }

    fn load(&self, shard: ShardId) -> BoxFuture<'_, io::Result<Option<Arc<dyn SnapshotFile>>>> {
        self.0.load(shard)
    }
}

impl SnapshotFile for Slow<dyn SnapshotFile> {
    fn size(&self) -> u64 {
        self.0.size()
    }

    fn read(&self, offset: u64, len: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        self.0.read(offset, len)
    }

    fn append(&self, bytes: Bytes) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            sleep(STEP).await;
            self.0.append(bytes).await
        })
    }

    fn commit(&self) -> BoxFuture<'_, io::Result<()>> {
        self.0.commit()
    }
}

/// Returns a command for the stream with this number. Each worker has three streams.
fn clear(number: u32) -> Vec<ShardCommand> {
    let stream = StreamId {
        worker: WorkerId::new(format!("w{}", number / 3)).unwrap(),
        dp_rank: DpRank(number % 3),
    };
    vec![ShardCommand::Index(Command::Clear { stream, at_ms: 0 })]
}

async fn start(disk: &Disk) -> (Replica, Arc<Recording>) {
    let machine = Arc::new(Recording::default());
    let deps = ReplicaParts {
        logs: LogStore::start(Arc::clone(&disk.backend) as _),
        snapshots: Arc::new(Slow(Arc::clone(&disk.snapshots))),
        machine: Arc::clone(&machine) as _,
        transport: Arc::new(Wire {
            wires: Arc::default(),
            own: address(1).peer,
        }),
    }
    .into_deps();
    let identity = NodeIdentity {
        cluster: ClusterId(7),
        node: NodeId(1),
        shards: 1,
    };
    (
        ReplicaInternals::start(identity, RaftSettings::default(), deps)
            .await
            .unwrap(),
        machine,
    )
}

#[tokio::test(start_paused = true)]
async fn entries_between_pieces_are_restored_exactly_once() {
    let disk = Disk::default();
    let (replica, original) = start(&disk).await;
    replica
        .internal()
        .initialize(&BTreeMap::from([(NodeId(1), address(1))]))
        .await
        .unwrap();
    replica
        .internal()
        .barrier([SHARD], ReadLevel::Linearizable, TIMEOUT)
        .await
        .unwrap();
    for n in 0..300 {
        // Scattered ids: known and new streams, on both sides of the last exported one.
        let entry = replica.internal().encode(&clear(n * 37 % 120)).unwrap();
        replica
            .internal()
            .propose_as_leader(SHARD, entry, TIMEOUT)
            .await
            .unwrap();
        sleep(STEP).await;
        if n == 100 {
            replica.internal().snapshot(SHARD).await.unwrap();
        }
    }
    assert!(replica.shard_status(SHARD).unwrap().snapshot.is_some());
    replica.internal().shutdown().await;

    let (_replica, restored) = start(&disk).await;
    assert!(
        *restored.replayed.lock() > 1,
        "the shard applied no entries during the build"
    );
    let (at, imported) = restored.imported.lock().clone().unwrap();
    let mut expected = original.histories.lock().clone();
    expected.retain(|_, history| {
        history.retain(|index| *index <= at);
        !history.is_empty()
    });
    assert_eq!(imported, expected);
}

#[tokio::test]
async fn file_replaces_the_stored_one_only_by_its_commit() {
    let folder = kvindex_testkit::temp_dir();
    let store = FileSnapshotStore::open(folder.path()).unwrap();
    let mut loaded = Vec::new();
    for (text, commit) in [("old", true), ("bad", false), ("new", true)] {
        let file = store.create(SHARD).await.unwrap();
        file.append(text.into()).await.unwrap();
        file.append("!".into()).await.unwrap();
        if commit {
            file.commit().await.unwrap();
        }
        loaded.push(store.load(SHARD).await.unwrap().unwrap());
    }
    for (file, expected) in loaded.iter().zip(["old!", "old!", "new!"]) {
        assert_eq!(file.read(0, file.size() as usize).await.unwrap(), expected);
    }
    assert_eq!(
        std::fs::read_dir(folder.path()).unwrap().count(),
        1,
        "a temporary file is left"
    );
}
