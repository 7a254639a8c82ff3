//! Stores logs in sled: one tree for all shards, so that one flush covers all of them.
//!
//! sled 0.34 flushes with `sync_file_range`, which guarantees neither that a file's new size is
//! stored nor that the disk's cache is flushed. It stores values above 128 KiB in files that it
//! does not flush at all. Each flush is therefore followed by `syncfs` on the directory, which
//! covers all of this. Lost commits are detected by their numbers, see `commit_counter`.
//!
//! sled is not the default. It is slower than segment files, a torn write can leave it unreadable,
//! and `syncfs` also flushes other programs' files on that file system.
//!
//! Unlike with segment files, a torn write is not logged, and a lack of file descriptors can stop
//! the node.

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use sled::{Db, IVec};
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use strum::VariantArray;

use super::super::ids::ShardId;
use super::backend::{BackendKind, LogBackend, LogChange, StateField, StoredShard};
use super::blocking::blocking;
use super::commit_counter::CommitCounter;
use super::data_dir::DataDir;
use super::disk_watch::DiskSpace;
use super::error::{LogError, indicates_damage};
use super::keys;
use super::sled_flush;

/// Size of sled's cache. It is far below sled's default of 1 GiB, because recent entries are read
/// from this crate's own cache.
const CACHE_BYTES: u64 = 32 << 20;

/// Key under which the last commit's number is stored. It cannot collide with the keys of a shard's
/// entries and state fields, whose third byte is 0 or 1.
const COMMIT_KEY: &[u8] = b"commits";

/// Stores the logs of a node's shards in a sled database.
pub struct SledBackend {
    inner: Arc<SledInner>,
}

struct SledInner {
    location: String,
    /// The database; `None` only during `drop`.
    db: Option<Db>,
    commits: Mutex<CommitCounter>,
    /// The locked directory. Declared last, so that the lock outlives the database.
    dir: DataDir,
}

impl fmt::Debug for SledBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SledBackend({})", self.inner.location)
    }
}

impl SledBackend {
    /// Opens the log in `folder`, or creates it. Blocks the thread.
    ///
    /// # Errors
    /// Returns an error if the directory does not contain a sled log, is in use by another process,
    /// or is damaged. Returns an error on systems other than Linux, where a commit would not be
    /// durable.
    pub fn open(folder: &Path) -> Result<Self, LogError> {
        if !kvindex_os::CAN_FLUSH_FILE_SYSTEM {
            return Err(LogError::Directory {
                path: folder.to_owned(),
                why: "sled's commits are durable only on Linux; use the log store `segments`"
                    .into(),
            });
        }
        let dir = DataDir::open(folder, BackendKind::Sled)?;
        let why = |error: &dyn fmt::Display| format!("sled cannot open this log: {error}");
        let broken = |error: &dyn fmt::Display| LogError::Broken {
            path: folder.to_owned(),
            why: why(error),
        };
        let refused = |error: &dyn fmt::Display| LogError::Directory {
            path: folder.to_owned(),
            why: why(error),
        };
        let failed = |error: ::sled::Error| {
            if is_damage(&error) {
                broken(&error)
            } else {
                refused(&error)
            }
        };
        let engine = dir.engine_folder();
        // Disable sled's periodic flush. Only this backend's explicit flushes make data durable,
        // and sled's timer would interfere with them.
        let config = ::sled::Config::new()
            .path(&engine)
            .cache_capacity(CACHE_BYTES)
            .flush_every_ms(None)
            .print_profile_on_drop(false);
        let db = open_engine(&config)
            .map_err(|error| error.map_or_else(|| broken(&"its files are damaged"), failed))?;
        let commits = if dir.is_fresh() {
            CommitCounter::create(folder)
        } else {
            let stored = catch_unwind(AssertUnwindSafe(|| db.get(COMMIT_KEY)))
                .map_err(|_| broken(&"its files are damaged"))?
                .map_err(failed)?;
            let last = stored
                .and_then(|bytes| bytes.as_ref().try_into().ok())
                .map_or(0, u64::from_be_bytes);
            CommitCounter::resume(folder, last)
        };
        let commits = commits.map_err(|error| failed(error.into()))?;
        let mut inner = SledInner {
            location: folder.display().to_string(),
            dir,
            db: Some(db),
            commits: Mutex::new(commits),
        };
        inner.flush()?;
        inner.dir.mark_created()?;
        Ok(Self {
            inner: Arc::new(inner),
        })
    }
}

/// Opens the sled database. Retries for up to 2 s while its file is locked: the directory lock
/// excludes other processes, and sled's own threads release the file shortly after a database is
/// dropped. Returns `Err(None)` if sled panics, as it does on some kinds of damage.
fn open_engine(config: &::sled::Config) -> Result<Db, Option<::sled::Error>> {
    let mut tries = 200;
    loop {
        let opened = catch_unwind(AssertUnwindSafe(|| config.open())).map_err(|_| None)?;
        match opened {
            Ok(db) => return Ok(db),
            Err(error) if tries > 0 && error.to_string().contains("could not acquire lock") => {
                tries -= 1;
                std::thread::sleep(Duration::from_millis(10));
            }
            Err(error) => return Err(Some(error)),
        }
    }
}

fn is_damage(error: &::sled::Error) -> bool {
    match error {
        ::sled::Error::Corruption { .. } => true,
        ::sled::Error::Io(error) => indicates_damage(error),
        _ => false,
    }
}

impl SledInner {
    fn db(&self) -> Result<&Db, LogError> {
        self.db.as_ref().ok_or(LogError::Closed)
    }

    fn failed(&self, doing: &'static str, error: &dyn fmt::Display) -> LogError {
        LogError::Engine {
            doing,
            place: self.location.clone(),
            why: error.to_string(),
        }
    }

    /// Returns the error for files that sled cannot read: `Gone` if their directory is no longer
    /// there, otherwise `Broken`.
    fn unreadable(&self, cause: &dyn fmt::Display) -> LogError {
        match self.check_in_place() {
            Err(gone) => gone,
            Ok(()) => LogError::Broken {
                path: PathBuf::from(&self.location),
                why: format!("sled cannot read this log: {cause}"),
            },
        }
    }

    fn read_failed(&self, error: &::sled::Error) -> LogError {
        if is_damage(error) {
            self.unreadable(error)
        } else {
            self.failed("reading the log", error)
        }
    }

    /// Runs `read` and converts a panic into an error. sled panics on some kinds of damage, for
    /// example if the file of a large value is missing.
    fn catch_damage<T>(&self, read: impl FnOnce() -> Result<T, LogError>) -> Result<T, LogError> {
        catch_unwind(AssertUnwindSafe(read))
            .unwrap_or_else(|_| Err(self.unreadable(&"its files are damaged")))
    }

    fn flush(&self) -> Result<(), LogError> {
        sled_flush::flush(self.db()?).map_err(|error| self.failed("flushing the log", &error))?;
        self.dir
            .flush_file_system()
            .map_err(|error| self.failed("flushing the log", &error))
    }

    fn check_in_place(&self) -> Result<(), LogError> {
        self.dir.check_in_place().map_err(|error| LogError::Gone {
            why: error.to_string(),
        })
    }

    fn probe(&self) -> Result<Option<DiskSpace>, LogError> {
        self.check_in_place()?;
        self.flush_counter("writing the log")?;
        Ok(self.dir.space())
    }

    fn commit(&self, changes: Vec<LogChange>) -> Result<(), LogError> {
        let failed = |error: ::sled::Error| self.failed("writing the log", &error);
        self.check_in_place()?;
        let mut commits = self.commits.lock();
        let number = commits.next_number();
        let db = self.db()?;
        for change in changes {
            Self::change(db, change).map_err(failed)?;
        }
        // Write the commit number last, so that it is stored only if the whole commit is.
        db.insert(COMMIT_KEY, &number.to_be_bytes())
            .map_err(failed)?;
        self.flush()?;
        commits
            .count_flushed()
            .map_err(|error| self.failed("writing the log", &error))
    }

    /// Applies one change. Does not use sled's batches, because they take a lock that all databases
    /// of a process share.
    fn change(db: &Db, change: LogChange) -> ::sled::Result<()> {
        match change {
            LogChange::Append {
                shard,
                index,
                record,
            } => {
                db.insert(keys::entry(shard, index), record.as_ref())?;
            }
            // Remove in reverse order, so that a crash leaves no gap in the log.
            LogChange::Remove { shard, first, last } => {
                for index in (first..=last).rev() {
                    db.remove(keys::entry(shard, index))?;
                }
            }
            LogChange::SetField {
                shard,
                field,
                record,
            } => {
                db.insert(keys::field(shard, field), record.as_ref())?;
            }
        }
        Ok(())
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
        for item in self
            .db()?
            .range(keys::entry(shard, first)..=keys::entry(shard, last))
        {
            let (key, record) = item.map_err(|error| self.read_failed(&error))?;
            bytes += record.len();
            if bytes > max_bytes && !found.is_empty() {
                break;
            }
            found.push((self.index(&key)?, Bytes::copy_from_slice(&record)));
        }
        Ok(found)
    }

    fn index(&self, key: &[u8]) -> Result<u64, LogError> {
        keys::index(key)
            .ok_or_else(|| self.failed("reading the log", &"a key does not belong to an entry"))
    }

    fn shard(&self, shard: ShardId) -> Result<StoredShard, LogError> {
        let failed = |error: ::sled::Error| self.read_failed(&error);
        let mut entries = self
            .db()?
            .range(keys::entry(shard, 0)..=keys::entry(shard, u64::MAX));
        let index = |item: Option<::sled::Result<(IVec, IVec)>>| match item {
            Some(item) => self.index(&item.map_err(failed)?.0).map(Some),
            None => Ok(None),
        };
        let first = index(entries.next())?;
        let last = index(entries.next_back())?.or(first);
        let mut stored = StoredShard {
            first,
            last,
            ..StoredShard::default()
        };
        for &field in StateField::VARIANTS {
            let value = self.db()?.get(keys::field(shard, field)).map_err(failed)?;
            *stored.field_mut(field) = value.map(|value| Bytes::copy_from_slice(&value));
        }
        Ok(stored)
    }

    fn flush_counter(&self, doing: &'static str) -> Result<(), LogError> {
        self.commits
            .lock()
            .flush()
            .map_err(|error| self.failed(doing, &error))
    }
}

impl Drop for SledInner {
    fn drop(&mut self) {
        if let Some(db) = self.db.take() {
            sled_flush::close(db);
        }
    }
}

impl LogBackend for SledBackend {
    fn commit(&self, changes: Vec<LogChange>) -> BoxFuture<'_, Result<(), LogError>> {
        let inner = self.inner.clone();
        blocking(self.location(), "writing the log", move || {
            inner.commit(changes)
        })
        .boxed()
    }

    fn read(
        &self,
        shard: ShardId,
        first: u64,
        last: u64,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Vec<(u64, Bytes)>, LogError>> {
        let inner = self.inner.clone();
        blocking(self.location(), "reading the log", move || {
            inner.catch_damage(|| inner.read(shard, first, last, max_bytes))
        })
        .boxed()
    }

    fn shard(&self, shard: ShardId) -> BoxFuture<'_, Result<StoredShard, LogError>> {
        let inner = self.inner.clone();
        blocking(self.location(), "reading the log", move || {
            inner.catch_damage(|| inner.shard(shard))
        })
        .boxed()
    }

    fn probe(&self) -> BoxFuture<'_, Result<Option<DiskSpace>, LogError>> {
        let inner = self.inner.clone();
        blocking(self.location(), "writing the log", move || inner.probe()).boxed()
    }

    fn watch_file(&self, path: PathBuf) {
        self.inner.dir.watch_file(path);
    }

    fn close(&self) -> BoxFuture<'_, Result<(), LogError>> {
        let inner = self.inner.clone();
        let doing = "closing the log";
        blocking(self.location(), doing, move || inner.flush_counter(doing)).boxed()
    }

    fn location(&self) -> String {
        self.inner.location.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io;

    #[test]
    fn failed_reads_are_damage_unless_the_directory_has_gone() {
        let folder = kvindex_testkit::temp_dir();
        let log = SledBackend::open(folder.path()).unwrap();
        let read_errors = || {
            let missing = ::sled::Error::Io(io::ErrorKind::NotFound.into());
            let panicked = log.inner.catch_damage::<()>(|| panic!("cannot find pid 3"));
            [log.inner.read_failed(&missing), panicked.unwrap_err()]
        };
        assert!(read_errors().iter().all(LogError::is_damage));
        std::fs::remove_file(folder.path().join("log-store")).unwrap();
        assert!(read_errors().iter().all(LogError::is_temporary));
    }
}
