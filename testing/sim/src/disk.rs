//! Simulated disk of a node. Written data survives the process; only flushed data surely survives a
//! power loss, which keeps a random prefix of the unflushed writes.

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kvindex_core::internal::replication::log_store::{
    LogBackend, LogChange, LogError, StateField, StoredShard,
};
use kvindex_core::internal::replication::{SnapshotFile, SnapshotStore};
use kvindex_core::replication::{NodeId, ShardId};
use kvindex_server::cluster::NodeRecord;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use crate::mutation::Mutation;
use crate::process::ProcessRun;
use crate::rng::{Latency, Rng};

/// Content of a disk.
#[derive(Debug, Clone, Default)]
struct Content {
    entries: BTreeMap<(ShardId, u64), Bytes>,
    fields: BTreeMap<(ShardId, StateField), Bytes>,
    snapshots: BTreeMap<ShardId, Bytes>,
    /// Identity record of the node. Written atomically and flushed at once.
    record: Option<NodeRecord>,
    /// True once a log has been created.
    has_log: bool,
}

#[derive(Debug, Clone)]
enum Write {
    Log(Vec<LogChange>),
    Snapshot(ShardId, Bytes),
}

/// Indexes into [`DiskState::unflushed`].
const LOG: usize = 0;
const SNAPSHOTS: usize = 1;

impl Content {
    fn write(&mut self, write: Write) {
        match write {
            Write::Log(changes) => changes.into_iter().for_each(|change| self.change(change)),
            Write::Snapshot(shard, bytes) => {
                self.snapshots.insert(shard, bytes);
            }
        }
    }

    fn change(&mut self, change: LogChange) {
        match change {
            LogChange::Append {
                shard,
                index,
                record,
            } => {
                self.entries.insert((shard, index), record);
            }
            LogChange::Remove { shard, first, last } => {
                let range = (shard, first)..=(shard, last.max(first));
                let gone: Vec<_> = self.entries.range(range).map(|(key, _)| *key).collect();
                gone.iter().for_each(|key| drop(self.entries.remove(key)));
            }
            LogChange::SetField {
                shard,
                field,
                record,
            } => {
                self.fields.insert((shard, field), record);
            }
        }
    }
}

#[derive(Debug)]
struct DiskState {
    /// Content as the operating system shows it.
    written: Content,
    /// Content that survives a power loss.
    flushed: Content,
    /// Unflushed writes with their numbers, in order. The log and the snapshots have one queue
    /// each, because they are separate files: flushing one does not flush the other.
    unflushed: [VecDeque<(u64, Write)>; 2],
    writes: u64,
    rng: Rng,
    /// Duration of a write.
    latency: Latency,
    full: bool,
    was_full: bool,
    is_doomed: bool,
    /// Number of times that the data was wiped or set aside, plus 1. A node id belongs to one
    /// incarnation.
    incarnation: u64,
}

/// Disk of one node. Outlives the node's processes.
#[derive(Debug)]
pub(crate) struct Disk {
    place: String,
    usual_latency: Latency,
    mutation: Mutation,
    state: Mutex<DiskState>,
}

impl Disk {
    /// Creates an empty disk. `usual_latency` is the duration of a write.
    #[must_use]
    pub(crate) fn new(place: String, usual_latency: Latency, rng: Rng, mutation: Mutation) -> Self {
        let state = DiskState {
            written: Content::default(),
            flushed: Content::default(),
            unflushed: Default::default(),
            writes: 0,
            rng,
            latency: usual_latency,
            full: false,
            was_full: false,
            is_doomed: false,
            incarnation: 1,
        };
        Self {
            place,
            usual_latency,
            mutation,
            state: Mutex::new(state),
        }
    }

    /// Drops unflushed writes, except for a random prefix. Returns the number of lost writes.
    pub(crate) fn lose_power(&self) -> usize {
        let state = &mut *self.state.lock();
        let mut lost = 0;
        for queue in &mut state.unflushed {
            // Mostly keep nothing, which is the hardest case.
            let keep = if state.rng.percent(40) {
                state.rng.below(queue.len() + 1)
            } else {
                0
            };
            lost += queue.len() - keep;
            let kept: Vec<_> = queue.drain(..).take(keep).collect();
            kept.into_iter()
                .for_each(|(_, write)| state.flushed.write(write));
        }
        state.written = state.flushed.clone();
        lost
    }

    /// Deletes all data.
    pub(crate) fn wipe(&self) {
        let state = &mut *self.state.lock();
        state.written = Content::default();
        state.flushed = Content::default();
        state.unflushed.iter_mut().for_each(VecDeque::clear);
        state.incarnation += 1;
    }

    /// Returns the id of the node whose data the disk holds.
    pub(crate) fn node_id(&self) -> Option<NodeId> {
        let state = self.state.lock();
        Some(state.written.record.as_ref()?.identity.node)
    }

    /// Sets whether an operator is about to discard the disk. Its node then stops like one without
    /// a data directory.
    pub(crate) fn set_doomed(&self, is_doomed: bool) {
        self.state.lock().is_doomed = is_doomed;
    }

    /// See [`Self::set_doomed`].
    pub(crate) fn is_doomed(&self) -> bool {
        self.state.lock().is_doomed
    }

    /// Sets the range of write durations; `None` restores the usual one.
    pub(crate) fn slow_down(&self, latency: Option<Latency>) {
        self.state.lock().latency = latency.unwrap_or(self.usual_latency);
    }

    /// Makes all writes fail, or succeed again.
    pub(crate) fn set_full(&self, full: bool) {
        let mut state = self.state.lock();
        state.full = full;
        state.was_full |= full;
    }

    /// Returns true if the disk was ever full, which is a valid reason for a process to stop.
    pub(crate) fn was_full(&self) -> bool {
        self.state.lock().was_full
    }

    fn write_duration(&self) -> Duration {
        let state = &mut *self.state.lock();
        state.latency.draw(&mut state.rng)
    }

    /// Performs a write without flushing it. Returns its number, or `None` if the disk is full.
    fn write(&self, write: Write) -> Option<u64> {
        let mut state = self.state.lock();
        if state.full {
            return None;
        }
        state.writes += 1;
        let number = state.writes;
        state.written.write(write.clone());
        let queue = if matches!(write, Write::Log(_)) {
            LOG
        } else {
            SNAPSHOTS
        };
        state.unflushed[queue].push_back((number, write));
        Some(number)
    }

    /// Flushes the writes of a queue up to number `upto`.
    fn flush(&self, queue: usize, upto: u64) -> bool {
        let state = &mut *self.state.lock();
        if state.full {
            return false;
        }
        let unflushed = &mut state.unflushed[queue];
        while unflushed.front().is_some_and(|(number, _)| *number <= upto) {
            if let Some((_, write)) = unflushed.pop_front() {
                state.flushed.write(write);
            }
        }
        true
    }

    fn last_write(&self) -> u64 {
        self.state.lock().writes
    }
}

/// Disk as opened by one process. Fails all writes once the process has ended.
#[derive(Debug, Clone)]
pub(crate) struct OpenDisk {
    /// The disk.
    pub disk: Arc<Disk>,
    /// The process that opened it.
    pub process: Arc<ProcessRun>,
}

impl OpenDisk {
    /// Returns the node's identity record.
    pub(crate) fn record(&self) -> Option<NodeRecord> {
        self.disk.state.lock().written.record.clone()
    }

    /// Returns true if a log has been created.
    pub(crate) fn has_log(&self) -> bool {
        self.disk.state.lock().written.has_log
    }

    /// Name of the disk for messages.
    pub(crate) fn place(&self) -> &str {
        &self.disk.place
    }

    /// Applies a change that is atomic and flushed at once.
    fn change<T>(&self, mut change: impl FnMut(&mut Content) -> T) -> Result<T, &'static str> {
        let state = &mut *self.disk.state.lock();
        if self.process.is_killed() {
            return Err("the process was killed");
        }
        if state.full {
            return Err("no space left on device");
        }
        change(&mut state.flushed);
        Ok(change(&mut state.written))
    }

    /// Stores the node's identity record. Returns the disk's incarnation.
    pub(crate) fn store_record(&self, record: &NodeRecord) -> Result<u64, &'static str> {
        self.change(|content| content.record = Some(record.clone()))?;
        Ok(self.disk.state.lock().incarnation)
    }

    /// Creates the log if there is none.
    pub(crate) fn open_log(&self) -> Result<(), &'static str> {
        self.change(|content| content.has_log = true)
    }

    /// Sets all data aside.
    pub(crate) fn put_aside(&self) -> Result<(), &'static str> {
        self.change(|content| *content = Content::default())?;
        self.disk.wipe();
        Ok(())
    }

    fn failed(&self, why: &str) -> LogError {
        LogError::Engine {
            doing: "writing",
            place: self.disk.place.clone(),
            why: why.into(),
        }
    }

    /// Waits for the duration of a write. Returns an error if the process was killed meanwhile.
    async fn wait_for_write(&self) -> Result<(), LogError> {
        tokio::time::sleep(self.disk.write_duration()).await;
        self.process.pause.wait().await;
        self.alive()
    }

    fn alive(&self) -> Result<(), LogError> {
        if self.process.is_killed() {
            Err(self.failed("the process was killed"))
        } else {
            Ok(())
        }
    }

    async fn put(&self, write: Write) -> Result<(), LogError> {
        self.process.pause.wait().await;
        self.alive()?;
        let full = || self.failed("no space left on device");
        let queue = if matches!(write, Write::Log(_)) {
            LOG
        } else {
            SNAPSHOTS
        };
        let number = self.disk.write(write).ok_or_else(full)?;
        self.wait_for_write().await?;
        if self.disk.mutation != Mutation::SkipFlush && !self.disk.flush(queue, number) {
            return Err(full());
        }
        Ok(())
    }
}

impl LogBackend for OpenDisk {
    fn commit(&self, mut changes: Vec<LogChange>) -> BoxFuture<'_, Result<(), LogError>> {
        async move {
            if self.disk.mutation == Mutation::SkipVote {
                changes.retain(|change| {
                    !matches!(
                        change,
                        LogChange::SetField {
                            field: StateField::Vote,
                            ..
                        }
                    )
                });
            }
            self.put(Write::Log(changes)).await
        }
        .boxed()
    }

    fn read(
        &self,
        shard: ShardId,
        first: u64,
        last: u64,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Vec<(u64, Bytes)>, LogError>> {
        async move {
            self.alive()?;
            let state = self.disk.state.lock();
            let mut found = Vec::new();
            let mut bytes = 0;
            if first <= last {
                for ((_, index), record) in
                    state.written.entries.range((shard, first)..=(shard, last))
                {
                    bytes += record.len();
                    if bytes > max_bytes && !found.is_empty() {
                        break;
                    }
                    found.push((*index, record.clone()));
                }
            }
            Ok(found)
        }
        .boxed()
    }

    fn shard(&self, shard: ShardId) -> BoxFuture<'_, Result<StoredShard, LogError>> {
        async move {
            let state = self.disk.state.lock();
            let content = &state.written;
            let mut indexes = content
                .entries
                .range((shard, 0)..=(shard, u64::MAX))
                .map(|((_, at), _)| *at);
            let first = indexes.next();
            let last = indexes.next_back().or(first);
            let field = |field| content.fields.get(&(shard, field)).cloned();
            let vote = field(StateField::Vote);
            let committed = field(StateField::Committed);
            let purged = field(StateField::Purged);
            Ok(StoredShard {
                vote,
                committed,
                purged,
                first,
                last,
            })
        }
        .boxed()
    }

    fn close(&self) -> BoxFuture<'_, Result<(), LogError>> {
        async move {
            self.alive()?;
            self.disk.flush(LOG, self.disk.last_write());
            Ok(())
        }
        .boxed()
    }

    fn location(&self) -> String {
        self.disk.place.clone()
    }
}

impl OpenDisk {
    fn snapshot_file(&self, shard: ShardId, content: Vec<u8>) -> Arc<dyn SnapshotFile> {
        Arc::new(OpenSnapshot {
            disk: self.clone(),
            shard,
            content: Mutex::new(content),
        })
    }
}

impl SnapshotStore for OpenDisk {
    fn create(&self, shard: ShardId) -> BoxFuture<'_, io::Result<Arc<dyn SnapshotFile>>> {
        async move { Ok(self.snapshot_file(shard, Vec::new())) }.boxed()
    }

    fn load(&self, shard: ShardId) -> BoxFuture<'_, io::Result<Option<Arc<dyn SnapshotFile>>>> {
        async move {
            self.process.pause.wait().await;
            let stored = self
                .disk
                .state
                .lock()
                .written
                .snapshots
                .get(&shard)
                .cloned();
            Ok(stored.map(|bytes| self.snapshot_file(shard, bytes.into())))
        }
        .boxed()
    }
}

/// A snapshot file. Writes take time; reads do not, so that an import is one step for the checker.
#[derive(Debug)]
struct OpenSnapshot {
    disk: OpenDisk,
    shard: ShardId,
    content: Mutex<Vec<u8>>,
}

impl SnapshotFile for OpenSnapshot {
    fn size(&self) -> u64 {
        self.content.lock().len() as u64
    }

    fn read(&self, offset: u64, len: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        let bytes = Bytes::copy_from_slice(&self.content.lock()[offset as usize..][..len]);
        async move { Ok(bytes) }.boxed()
    }

    fn append(&self, bytes: Bytes) -> BoxFuture<'_, io::Result<()>> {
        self.content.lock().extend_from_slice(&bytes);
        async move { self.disk.wait_for_write().await.map_err(io::Error::other) }.boxed()
    }

    fn commit(&self) -> BoxFuture<'_, io::Result<()>> {
        let write = Write::Snapshot(self.shard, self.content.lock().clone().into());
        async move { self.disk.put(write).await.map_err(io::Error::other) }.boxed()
    }
}
