//! Log of one shard. Its bounds and newest entries are in memory, all entries are in the node's log
//! store.

use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::super::ids::{NodeId, ShardId};
use super::super::raft::{LogEntry, LogId, Raft, Vote};
use super::backend::{LogChange, StateField};
use super::committer::{LogStore, WriteMode, WriteRequest};
use super::error::LogError;
use super::record::{self, StoredEntry};
use super::tail::Tail;

/// Maximum number of entries removed in one commit, so that a long purge does not delay the writes
/// of other shards.
const PURGE_STEP: u64 = 4096;

/// The log of one shard. Clones share their state, so that a clone can serve as the reader.
#[derive(Debug, Clone)]
pub(crate) struct ShardLog {
    shard: ShardId,
    store: LogStore,
    pub(super) state: Arc<Mutex<ShardLogState>>,
    /// Sequence number of this shard's last append that the log store has flushed.
    written: Arc<AtomicU64>,
}

#[derive(Debug)]
pub(super) struct ShardLogState {
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    pub(super) purged: Option<LogId>,
    /// Id of the last entry, or `purged` if there is none.
    pub(super) last: Option<LogId>,
    /// Index of the first entry, or of the next one if the log is empty.
    first: u64,
    /// Byte positions of the log's start (`begin`) and end (`end`). A position is the total size of
    /// all entries before it, including purged ones.
    begin: u64,
    end: u64,
    pub(super) tail: Tail,
    /// Sequence number of this shard's last append that was queued at the log store.
    queued: u64,
    /// Number of truncations so far. If this count changes during a read from the store, the
    /// entries read may be stale.
    truncations: u64,
}

impl ShardLogState {
    /// Returns the part of a range that the log contains, if any.
    fn clip(&self, first: u64, last: u64) -> Option<(u64, u64)> {
        let first = first.max(self.first);
        let last = last.min(self.last?.index);
        (first <= last).then_some((first, last))
    }
}

impl LogStore {
    /// Opens the log of a shard from its stored state. A shard's log must not be opened twice at
    /// the same time.
    pub(crate) async fn shard_log(&self, shard: ShardId) -> Result<ShardLog, LogError> {
        ShardLog::open(self.clone(), shard).await
    }
}

impl ShardLog {
    async fn open(store: LogStore, shard: ShardId) -> Result<Self, LogError> {
        let place = store.backend().location();
        let stored = store.backend().shard(shard).await?;
        let read = |bytes, field| record::decode_log_id(shard, field, bytes, &place);
        let vote = stored
            .vote
            .as_ref()
            .map(|bytes| record::decode_vote(shard, bytes, &place))
            .transpose()?;
        let committed = stored
            .committed
            .as_ref()
            .map(|bytes| read(bytes, StateField::Committed))
            .transpose()?;
        let purged = stored
            .purged
            .as_ref()
            .map(|bytes| read(bytes, StateField::Purged))
            .transpose()?;
        let mut state = ShardLogState {
            vote,
            committed: committed.map(|(id, _)| id),
            purged: purged.map(|(id, _)| id),
            last: purged.map(|(id, _)| id),
            first: purged.map_or(0, |(id, _)| id.index + 1),
            begin: purged.map_or(0, |(_, position)| position),
            end: purged.map_or(0, |(_, position)| position),
            tail: Tail::default(),
            queued: 0,
            truncations: 0,
        };
        let log = |state| Self {
            shard,
            store,
            state: Arc::new(Mutex::new(state)),
            written: Arc::default(),
        };
        let Some((first, last)) = stored.first.zip(stored.last) else {
            return Ok(log(state));
        };
        // An interrupted purge leaves entries in the store that are already marked as purged. They
        // are removed below.
        let leftover = (first < state.first).then(|| (first, last.min(state.first - 1)));
        if last < state.first {
            let log = log(state);
            log.remove_in_steps(first, last).await?;
            return Ok(log);
        }
        if state.purged.is_some() && first > state.first {
            return Err(LogError::Hole {
                shard,
                missing: state.first,
                place,
            });
        }
        state.first = state.first.max(first);
        let log = log(state);
        log.restore_bounds(last).await?;
        if let Some((first, last)) = leftover {
            log.remove_in_steps(first, last).await?;
        }
        Ok(log)
    }

    /// Restores the log's bounds from its first and last entry.
    async fn restore_bounds(&self, last: u64) -> Result<(), LogError> {
        let first = self.state.lock().first;
        let (first, _) = self.read_one(first).await?;
        let (last, bytes) = self.read_one(last).await?;
        let mut state = self.state.lock();
        state.begin = first.position;
        state.end = last.position + bytes;
        state.last = Some(last.entry.log_id);
        Ok(())
    }

    /// Returns the size of the entries since the last purge, in bytes.
    pub(crate) fn log_bytes(&self) -> u64 {
        let state = self.state.lock();
        state.end.saturating_sub(state.begin)
    }

    /// Returns the index of the last entry that was removed because a snapshot contains it.
    pub(crate) fn purged_index(&self) -> Option<u64> {
        self.state.lock().purged.map(|purged| purged.index)
    }

    /// Stops the node's log store if the log ends before `had`, an entry that this node
    /// acknowledged to `leader`.
    pub(crate) fn report_loss(&self, leader: NodeId, had: LogId) {
        if self.state.lock().last >= Some(had) {
            return;
        }
        let place = self.store.backend().location();
        self.store.fail(&LogError::LogLoss {
            shard: self.shard,
            leader,
            had: had.index,
            place,
        });
    }

    /// Reads an entry from the store. Returns it with its stored size in bytes.
    async fn read_one(&self, index: u64) -> Result<(StoredEntry, u64), LogError> {
        let found = self.store.read(self.shard, index, index, 0).await?;
        let place = self.store.backend().location();
        let Some((_, bytes)) = found.first() else {
            return Err(LogError::Hole {
                shard: self.shard,
                missing: index,
                place,
            });
        };
        Ok((
            record::decode_entry(self.shard, index, bytes, &place)?,
            bytes.len() as u64,
        ))
    }

    /// Reads entries from the store, possibly fewer than requested because of `max_bytes`. Returns
    /// them with their total size in bytes.
    async fn read_stored(
        &self,
        first: u64,
        last: u64,
        max_bytes: usize,
    ) -> Result<(Vec<LogEntry>, usize), LogError> {
        let place = self.store.backend().location();
        let mut entries = Vec::new();
        let mut size = 0;
        let found = self.store.read(self.shard, first, last, max_bytes).await?;
        for (expected, (index, bytes)) in (first..).zip(&found) {
            if expected != *index {
                return Err(LogError::Hole {
                    shard: self.shard,
                    missing: expected,
                    place,
                });
            }
            size += bytes.len();
            entries.push(record::decode_entry(self.shard, *index, bytes, &place)?.entry);
        }
        Ok((entries, size))
    }

    /// Returns the entries of a range that the log contains: up to `max_bytes`, but at least one
    /// entry. If an entry is damaged, this stops the node's log store.
    pub(super) async fn entries(
        &self,
        first: u64,
        last: u64,
        max_bytes: usize,
    ) -> Result<Vec<LogEntry>, LogError> {
        let found = self.try_entries(first, last, max_bytes).await;
        if let Err(error) = &found
            && error.is_damage()
        {
            self.store.fail(error);
        }
        found
    }

    async fn try_entries(
        &self,
        first: u64,
        last: u64,
        max_bytes: usize,
    ) -> Result<Vec<LogEntry>, LogError> {
        self.store.check()?;
        loop {
            let (stored, tail, truncations) = {
                let state = self.state.lock();
                let Some((first, last)) = state.clip(first, last) else {
                    return Ok(Vec::new());
                };
                let tail: Vec<_> = state
                    .tail
                    .range(first, last)
                    .map(|(entry, bytes)| (entry.clone(), bytes))
                    .collect();
                let until = tail
                    .first()
                    .map_or(last + 1, |(entry, _)| entry.log_id.index);
                (
                    (first < until).then(|| (first, until - 1)),
                    tail,
                    state.truncations,
                )
            };
            let mut entries = Vec::new();
            let mut size = 0;
            if let Some((first, last)) = stored {
                (entries, size) = self.read_stored(first, last, max_bytes).await?;
                if self.state.lock().truncations != truncations {
                    continue;
                }
                let next = entries.last().map_or(first, |entry| entry.log_id.index + 1);
                if next <= last {
                    return self.check_short_read(entries, first, next, max_bytes);
                }
            }
            for (entry, bytes) in tail {
                size += bytes;
                if size > max_bytes && !entries.is_empty() {
                    break;
                }
                entries.push(entry);
            }
            return Ok(entries);
        }
    }

    /// Validates a read that returned only a prefix of the requested range. A short read is
    /// expected if `max_bytes` was reached, or if the start of the log was purged during the read.
    /// Otherwise an entry is missing.
    fn check_short_read(
        &self,
        entries: Vec<LogEntry>,
        first: u64,
        missing: u64,
        max_bytes: usize,
    ) -> Result<Vec<LogEntry>, LogError> {
        let purged = self.state.lock().first > first;
        if purged || max_bytes != usize::MAX && !entries.is_empty() {
            return Ok(entries);
        }
        Err(LogError::Hole {
            shard: self.shard,
            missing,
            place: self.store.backend().location(),
        })
    }

    /// Queues a write without waiting for it. After a failure, the next call returns the error.
    async fn queue(&self, changes: Vec<LogChange>, mode: WriteMode) -> Result<(), LogError> {
        let done = Box::new(|_| ());
        self.store.reserve().await?.send(WriteRequest {
            changes,
            mode,
            done,
        });
        Ok(())
    }

    /// Removes the entries from `first` to `last` (inclusive) in several commits.
    async fn remove_in_steps(&self, first: u64, last: u64) -> Result<(), LogError> {
        let shard = self.shard;
        let mut from = first;
        while from <= last {
            let to = last.min(from.saturating_add(PURGE_STEP - 1));
            self.queue(
                vec![LogChange::Remove {
                    shard,
                    first: from,
                    last: to,
                }],
                WriteMode::Flushed,
            )
            .await?;
            from = to + 1;
        }
        Ok(())
    }

    /// Returns the total size in bytes of the entries before `index`, which must be at most one
    /// past the last entry.
    async fn position(&self, index: u64) -> Result<u64, LogError> {
        let known = {
            let state = self.state.lock();
            let end = state
                .last
                .is_none_or(|last| index > last.index)
                .then_some(state.end);
            let begin = (index <= state.first).then_some(state.begin);
            end.or(begin).or_else(|| state.tail.position(index))
        };
        match known {
            Some(position) => Ok(position),
            None => Ok(self.read_one(index).await?.0.position),
        }
    }

    /// Appends entries. They can be read immediately; `callback` is called once they are stored.
    pub(super) async fn append_entries(
        &self,
        entries: Vec<LogEntry>,
        callback: IOFlushed<Raft>,
    ) -> Result<(), LogError> {
        let permit = self.store.reserve().await?;
        let mut state = self.state.lock();
        state.tail.trim(self.written.load(Ordering::Relaxed));
        let write = state.queued + 1;
        let mut changes = Vec::with_capacity(entries.len());
        // Collect the changes in local variables first, so that the log stays unchanged if an entry
        // is rejected.
        let mut end = state.end;
        let mut last = state.last;
        let mut appended = Vec::with_capacity(entries.len());
        for entry in entries {
            let index = entry.log_id.index;
            if let Some(last) = last.filter(|last| last.index.checked_add(1) != Some(index)) {
                return Err(LogError::NotNext {
                    shard: self.shard,
                    found: index,
                    last: last.index,
                });
            }
            let record = record::encode_entry(self.shard, &entry, end)?;
            let position = end;
            let bytes = record.len();
            end += bytes as u64;
            last = Some(entry.log_id);
            changes.push(LogChange::Append {
                shard: self.shard,
                index,
                record,
            });
            appended.push((entry, position, bytes));
        }
        if let Some((first, ..)) = appended.first().filter(|_| state.last.is_none()) {
            state.first = first.log_id.index;
        }
        for (entry, position, bytes) in appended {
            state.tail.push(entry, position, bytes, write);
        }
        state.end = end;
        state.last = last;
        state.queued = write;
        let written = self.written.clone();
        let done = Box::new(move |result: Result<(), LogError>| {
            if result.is_ok() {
                written.fetch_max(write, Ordering::Relaxed);
            }
            callback.io_completed(result.map_err(Into::into));
        });
        // Send while holding the lock, so that writes are queued in the order of their numbers.
        permit.send(WriteRequest {
            changes,
            mode: WriteMode::Flushed,
            done,
        });
        Ok(())
    }

    /// Removes the entries after `keep`, or all entries if it is `None`.
    pub(super) async fn truncate(&self, keep: Option<LogId>) -> Result<(), LogError> {
        let shard = self.shard;
        let keep_until = keep.map(|id| id.index);
        let from = keep_until
            .map_or(0, |index| index + 1)
            .max(self.state.lock().first);
        let position = self.position(from).await?;
        let permit = self.store.reserve().await?;
        let mut state = self.state.lock();
        let Some(last) = state.last.filter(|last| last.index >= from) else {
            return Ok(());
        };
        match keep_until {
            Some(index) => state.tail.truncate_after(index),
            None => state.tail.clear(),
        }
        state.last = keep.or(state.purged);
        state.end = position;
        state.truncations += 1;
        let changes = vec![LogChange::Remove {
            shard,
            first: from,
            last: last.index,
        }];
        permit.send(WriteRequest {
            changes,
            mode: WriteMode::Flushed,
            done: Box::new(|_| ()),
        });
        Ok(())
    }

    /// Removes the entries up to and including `upto`, which a snapshot contains.
    pub(super) async fn purge_until(&self, upto: LogId) -> Result<(), LogError> {
        let shard = self.shard;
        if self
            .state
            .lock()
            .purged
            .is_some_and(|purged| purged.index >= upto.index)
        {
            return Ok(());
        }
        let position = self.position(upto.index + 1).await?;
        let (first, last) = {
            let mut state = self.state.lock();
            let first = state.first;
            let last = state.last;
            state.purged = Some(upto);
            state.first = state.first.max(upto.index + 1);
            state.begin = position;
            state.tail.purge(upto.index);
            if last.is_none_or(|last| last.index <= upto.index) {
                state.last = Some(upto);
            }
            (first, last.map(|last| last.index.min(upto.index)))
        };
        // Store the purge position first, so that entries left by an interrupted removal are
        // already marked as purged.
        let record = record::encode_log_id(shard, StateField::Purged, &upto, position);
        self.queue(
            vec![LogChange::SetField {
                shard,
                field: StateField::Purged,
                record,
            }],
            WriteMode::Flushed,
        )
        .await?;
        match last {
            Some(last) if first <= last => self.remove_in_steps(first, last).await,
            _ => Ok(()),
        }
    }

    /// Stores a vote and waits until it is flushed.
    pub(super) async fn vote(&self, vote: &Vote) -> Result<(), LogError> {
        let shard = self.shard;
        let record = record::encode_vote(shard, vote);
        let change = LogChange::SetField {
            shard,
            field: StateField::Vote,
            record,
        };
        self.store.write(vec![change], WriteMode::Flushed).await?;
        self.state.lock().vote = Some(*vote);
        Ok(())
    }

    /// Stores the commit position without waiting for the write, because the stored position only
    /// speeds up the next start.
    pub(super) async fn commit(&self, committed: Option<LogId>) -> Result<(), LogError> {
        let shard = self.shard;
        let Some(id) = committed else {
            return Ok(());
        };
        self.state.lock().committed = committed;
        let record = record::encode_log_id(shard, StateField::Committed, &id, 0);
        self.queue(
            vec![LogChange::SetField {
                shard,
                field: StateField::Committed,
                record,
            }],
            WriteMode::Lazy,
        )
        .await
    }
}
