//! Stores logs in memory, for nodes without persistent storage and for tests.

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use strum::VariantArray;

use super::super::ids::ShardId;
use super::backend::{LogBackend, LogChange, StateField, StoredShard};
use super::error::LogError;

/// Stores logs in memory. Clones share their content, so that a test can reopen the log.
#[derive(Debug, Clone, Default)]
pub struct MemoryBackend {
    log: Arc<Mutex<MemoryLog>>,
}

#[derive(Debug, Default)]
struct MemoryLog {
    entries: BTreeMap<(ShardId, u64), Bytes>,
    fields: BTreeMap<(ShardId, StateField), Bytes>,
}

impl MemoryLog {
    fn first_key_in(&self, shard: ShardId, first: u64, last: u64) -> Option<(ShardId, u64)> {
        let (key, _) = self.entries.range((shard, first)..).next()?;
        (*key <= (shard, last)).then_some(*key)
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
                while let Some(key) = self.first_key_in(shard, first, last) {
                    self.entries.remove(&key);
                }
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

impl LogBackend for MemoryBackend {
    fn commit(&self, changes: Vec<LogChange>) -> BoxFuture<'_, Result<(), LogError>> {
        let mut log = self.log.lock();
        changes.into_iter().for_each(|change| log.change(change));
        ready(Ok(())).boxed()
    }

    fn read(
        &self,
        shard: ShardId,
        first: u64,
        last: u64,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Vec<(u64, Bytes)>, LogError>> {
        let log = self.log.lock();
        let mut found = Vec::new();
        let mut bytes = 0;
        if first <= last {
            for ((_, index), record) in log.entries.range((shard, first)..=(shard, last)) {
                bytes += record.len();
                if bytes > max_bytes && !found.is_empty() {
                    break;
                }
                found.push((*index, record.clone()));
            }
        }
        ready(Ok(found)).boxed()
    }

    fn shard(&self, shard: ShardId) -> BoxFuture<'_, Result<StoredShard, LogError>> {
        let log = self.log.lock();
        let mut entries = log
            .entries
            .range((shard, 0)..=(shard, u64::MAX))
            .map(|((_, index), _)| *index);
        let first = entries.next();
        let mut stored = StoredShard {
            first,
            last: entries.next_back().or(first),
            ..StoredShard::default()
        };
        for &field in StateField::VARIANTS {
            *stored.field_mut(field) = log.fields.get(&(shard, field)).cloned();
        }
        ready(Ok(stored)).boxed()
    }

    fn close(&self) -> BoxFuture<'_, Result<(), LogError>> {
        ready(Ok(())).boxed()
    }

    fn location(&self) -> String {
        "memory".into()
    }
}
