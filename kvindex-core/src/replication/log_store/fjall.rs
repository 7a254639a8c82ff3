//! Stores logs in fjall: one keyspace per shard for entries, and one for the fields of all shards.

use bytes::Bytes;
use fjall::config::{CompressionPolicy, FilterPolicy, FilterPolicyEntry};
use fjall::{Database, Keyspace, KeyspaceCreateOptions, PersistMode};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use super::super::ids::ShardId;
use super::backend::{BackendKind, LogBackend, LogChange, StateField, StoredShard};
use super::blocking::blocking;
use super::commit_counter::CommitCounter;
use super::data_dir::DataDir;
use super::error::{LogError, indicates_damage};
use super::fjall_journal::{self, JournalError};
use super::keys;

/// Size of a shard's memtable, in bytes, at which it is written to disk. Each shard has its own.
const MEMTABLE_BYTES: u64 = 16 << 20;
/// Size of the journal, in bytes, at which the memtables of idle shards are written too, so that old journal files can
/// be deleted.
const JOURNAL_BYTES: u64 = 192 << 20;
/// Small, because recent entries are read from this crate's own cache, and old ones once and in order.
const CACHE_BYTES: u64 = 8 << 20;

/// Stores the logs of a node's shards in a fjall database.
pub struct FjallBackend {
    inner: Arc<FjallInner>,
}

struct FjallInner {
    location: String,
    db: Database,
    fields: Keyspace,
    commits: Mutex<CommitCounter>,
    logs: Mutex<BTreeMap<ShardId, Keyspace>>,
    /// Declared last, so that the directory stays locked until the database is dropped.
    _dir: DataDir,
}

impl fmt::Debug for FjallBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FjallBackend({})", self.inner.location)
    }
}

impl FjallBackend {
    /// Opens the log in `folder`, or creates it. Blocks the thread: a long journal takes seconds to read.
    ///
    /// # Errors
    /// Returns an error if the directory does not contain a fjall log, is in use by another process, or is damaged.
    pub fn open(folder: &Path) -> Result<Self, LogError> {
        let mut dir = DataDir::open(folder, BackendKind::Fjall)?;
        let refused = |why: String| LogError::Directory { path: folder.to_owned(), why };
        let broken = |why: String| LogError::Broken { path: folder.to_owned(), why };
        fjall_journal::check(&dir.engine_folder()).map_err(|error| match error {
            JournalError::Io(_) => refused(error.to_string()),
            JournalError::Damaged { .. } | JournalError::OutOfOrder { .. } => broken(error.to_string()),
        })?;
        let engine_failed = |error: fjall::Error| {
            let why = format!("fjall cannot open this log: {error}");
            if is_damage(&error) { broken(why) } else { refused(why) }
        };
        let db = Database::builder(dir.engine_folder())
            .cache_size(CACHE_BYTES)
            .max_journaling_size(JOURNAL_BYTES)
            .journal_compression(fjall::CompressionType::None)
            .worker_threads(2)
            .open()
            .map_err(engine_failed)?;
        let fields = db.keyspace("marks", options).map_err(engine_failed)?;
        let commits = if dir.is_fresh() {
            CommitCounter::create(folder)
        } else {
            let stored = fields.get(CommitCounter::KEY).map_err(engine_failed)?;
            CommitCounter::resume(folder, stored.as_deref())
        };
        let commits = Mutex::new(commits.map_err(broken)?);
        db.persist(PersistMode::SyncData).map_err(engine_failed)?;
        dir.mark_created()?;
        let inner = FjallInner {
            location: folder.display().to_string(),
            _dir: dir,
            db,
            fields,
            commits,
            logs: Mutex::default(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }
}

fn is_damage(error: &fjall::Error) -> bool {
    match error {
        fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) => {
            indicates_damage(error)
        }
        fjall::Error::Locked | fjall::Error::Poisoned | fjall::Error::KeyspaceDeleted => false,
        _ => true,
    }
}

fn options() -> KeyspaceCreateOptions {
    KeyspaceCreateOptions::default()
        .max_memtable_size(MEMTABLE_BYTES)
        // Hashes do not compress.
        .data_block_compression_policy(CompressionPolicy::disabled())
        // Entries are read in order, and never looked up by keys that may be missing, so filters have no use.
        .filter_policy(FilterPolicy::all(FilterPolicyEntry::None))
}

impl FjallInner {
    fn failed(&self, doing: &'static str, error: &dyn fmt::Display) -> LogError {
        LogError::Engine { doing, place: self.location.clone(), why: error.to_string() }
    }

    /// Returns the keyspace of a shard's entries, and creates it if it does not exist.
    fn log(&self, shard: ShardId) -> Result<Keyspace, LogError> {
        let mut logs = self.logs.lock();
        if let Some(log) = logs.get(&shard) {
            return Ok(log.clone());
        }
        let log = self.db.keyspace(&format!("shard-{}", shard.0), options);
        let log = log.map_err(|error| self.failed("creating a shard's log", &error))?;
        logs.insert(shard, log.clone());
        Ok(log)
    }

    fn commit(&self, changes: Vec<LogChange>) -> Result<(), LogError> {
        let failed = |error: fjall::Error| self.failed("writing the log", &error);
        let mut commits = self.commits.lock();
        let mut batch = self.db.batch().durability(Some(PersistMode::SyncData));
        let number = commits.next().map_err(|error| self.failed("writing the log", &error))?;
        batch.insert(&self.fields, CommitCounter::KEY, number);
        for change in changes {
            match change {
                LogChange::Append { shard, index, record } => {
                    batch.insert(&self.log(shard)?, index.to_be_bytes(), record.as_ref());
                }
                LogChange::Remove { shard, first, last } => {
                    let log = self.log(shard)?;
                    (first..=last).for_each(|index| batch.remove(&log, index.to_be_bytes()));
                }
                LogChange::SetField { shard, field, record } => {
                    batch.insert(&self.fields, keys::field(shard, field), record.as_ref());
                }
            }
        }
        batch.commit().map_err(failed)
    }

    fn read(
        &self,
        shard: ShardId,
        first: u64,
        last: u64,
        max_bytes: usize,
    ) -> Result<Vec<(u64, Bytes)>, LogError> {
        let mut found = Vec::new();
        let mut bytes = 0;
        for item in self.log(shard)?.range(first.to_be_bytes()..=last.to_be_bytes()) {
            let (key, record) = item.into_inner().map_err(|error| self.failed("reading the log", &error))?;
            bytes += record.len();
            if bytes > max_bytes && !found.is_empty() {
                break;
            }
            found.push((self.index(&key)?, Bytes::copy_from_slice(&record)));
        }
        Ok(found)
    }

    fn index(&self, key: &[u8]) -> Result<u64, LogError> {
        let index = key.try_into().map(u64::from_be_bytes);
        index.map_err(|_| self.failed("reading the log", &format!("a key has {} bytes", key.len())))
    }

    fn shard(&self, shard: ShardId) -> Result<StoredShard, LogError> {
        let failed = |error: fjall::Error| self.failed("reading the log", &error);
        let log = self.log(shard)?;
        let index = |item: Option<fjall::Guard>| match item {
            Some(item) => self.index(&item.key().map_err(failed)?).map(Some),
            None => Ok(None),
        };
        let mut stored = StoredShard {
            first: index(log.first_key_value())?,
            last: index(log.last_key_value())?,
            ..StoredShard::default()
        };
        for field in StateField::ALL {
            let value = self.fields.get(keys::field(shard, field)).map_err(failed)?;
            *stored.field_mut(field) = value.map(|value| Bytes::copy_from_slice(&value));
        }
        Ok(stored)
    }

    fn close(&self) -> Result<(), LogError> {
        self.db.persist(PersistMode::SyncAll).map_err(|error| self.failed("closing the log", &error))?;
        self.commits.lock().close().map_err(|error| self.failed("closing the log", &error))
    }
}

impl LogBackend for FjallBackend {
    fn commit(&self, changes: Vec<LogChange>) -> BoxFuture<'_, Result<(), LogError>> {
        let inner = self.inner.clone();
        blocking(self.location(), "writing the log", move || inner.commit(changes)).boxed()
    }

    fn read(
        &self,
        shard: ShardId,
        first: u64,
        last: u64,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Vec<(u64, Bytes)>, LogError>> {
        let inner = self.inner.clone();
        blocking(self.location(), "reading the log", move || inner.read(shard, first, last, max_bytes))
            .boxed()
    }

    fn shard(&self, shard: ShardId) -> BoxFuture<'_, Result<StoredShard, LogError>> {
        let inner = self.inner.clone();
        blocking(self.location(), "reading the log", move || inner.shard(shard)).boxed()
    }

    fn close(&self) -> BoxFuture<'_, Result<(), LogError>> {
        let inner = self.inner.clone();
        blocking(self.location(), "closing the log", move || inner.close()).boxed()
    }

    fn location(&self) -> String {
        self.inner.location.clone()
    }
}
