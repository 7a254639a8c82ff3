//! Stores the logs of all shards in one sequence of append-only files, the *segments*.
//!
//! Each commit is encoded as one *frame*, and takes one write and one `fdatasync`. A record is
//! *live* until it is removed or replaced. A commit also deletes the oldest segment if that segment
//! has no live records, or if too little of the whole log is live. The commit first copies the live
//! records of that segment into its own frame, so an idle shard does not keep old files on disk.
//!
//! One sequence of files for each shard would need no copying, but one flush for each shard. A map
//! in memory has the place of each record. It is rebuilt at the start, which reads the whole log.
//! `frame.rs` has the byte format.
//!
//! # Damage
//!
//! Only the last frame can be torn, because each commit is flushed before the next one begins. That
//! frame was never acknowledged, and is cut off. Everything else is reported as damage:
//!
//! | damage | detected by |
//! |---|---|
//! | wrong bytes before the last frame | its checksums, and an intact frame header after it |
//! | a file is missing between others, or shortened | consecutive commit numbers |
//! | the oldest file is missing | each frame names the oldest file that is needed |
//! | the end of the log is missing | the commit number in the file `commits` |
//! | an acknowledged last frame is damaged | the same number |
//! | wrong bytes while the log is open | the checksum of each entry |
//!
//! The file `commits` is flushed only once a second. So a power failure within that second,
//! together with damage to its commits, can pass as a torn write.

mod catalog;
mod files;
mod frame;
mod scan;

#[cfg(test)]
mod segments_test;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use std::fmt;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use strum::VariantArray;

use self::catalog::Catalog;
use self::files::SegmentFiles;
use self::frame::{FrameKey, FrameWriter};
use self::scan::{Recovered, recover};
use super::backend::{BackendKind, LogBackend, LogChange, StateField, StoredShard};
use super::blocking::blocking;
use super::commit_counter::CommitCounter;
use super::data_dir::{DataDir, check_exists, check_same_file};
use super::disk_watch::DiskSpace;
use super::error::{LogError, indicates_damage};
use crate::replication::ShardId;
use crate::replication::open_files::lacks_descriptors;

/// Size of a segment, in bytes, at which the next commit starts a new one. A commit copies the live
/// records of at most one old segment.
const SEGMENT_BYTES: u64 = 16 << 20;
/// Slack, in segments, that the log may use beyond twice the size of its live records.
const SPARE_SEGMENTS: u64 = 4;

/// Stores the logs of a node's shards in append-only files.
pub struct SegmentBackend {
    log: Arc<SegmentLog>,
}

struct SegmentLog {
    location: String,
    segment_bytes: u64,
    files: SegmentFiles,
    appender: Mutex<Appender>,
    /// Locations of all live records. No segment listed here is deleted while a read guard is held.
    catalog: RwLock<Catalog>,
    /// Size of the incomplete commit that was dropped when the log was opened, in bytes.
    torn_bytes: u64,
    /// Keeps the directory locked.
    dir: DataDir,
}

/// The write position at the end of the log.
struct Appender {
    commits: CommitCounter,
    segment: u64,
    file: Arc<File>,
    /// Size of the file in bytes.
    length: u64,
}

impl fmt::Debug for SegmentBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SegmentBackend({})", self.log.location)
    }
}

impl SegmentBackend {
    /// Opens the log in `folder`, or creates it. Blocks the thread while it reads and verifies the
    /// whole log.
    ///
    /// # Errors
    /// Returns an error if the directory contains another kind of log, is in use by another
    /// process, or is damaged.
    pub fn open(folder: &Path) -> Result<Self, LogError> {
        Self::with_segment_bytes(folder, SEGMENT_BYTES)
    }

    fn with_segment_bytes(folder: &Path, segment_bytes: u64) -> Result<Self, LogError> {
        let broken = |why: String| LogError::Broken {
            path: folder.to_owned(),
            why,
        };
        let refused = |error: io::Error| LogError::Directory {
            path: folder.to_owned(),
            why: format!("cannot open the log: {error}"),
        };
        let failed = |error: io::Error| {
            if indicates_damage(&error) {
                broken(error.to_string())
            } else {
                refused(error)
            }
        };
        let mut dir = DataDir::open(folder, BackendKind::Segments)?;
        let files = SegmentFiles::open(dir.engine_folder()).map_err(failed)?;
        let Recovered {
            catalog,
            last_commit,
            segment,
            length,
            torn_bytes,
        } = recover(&files).map_err(failed)?;
        let commits = if dir.is_fresh() {
            CommitCounter::create(folder).map_err(refused)?
        } else {
            CommitCounter::resume(folder, last_commit).map_err(failed)?
        };
        let file = files.open_for_append(segment, length).map_err(refused)?;
        dir.mark_created()?;
        if torn_bytes > 0 {
            tracing::warn!(
                path = %files.path(segment).display(),
                bytes = torn_bytes,
                "the log ends in a torn write; dropped this incomplete commit"
            );
        }
        let log = SegmentLog {
            location: folder.display().to_string(),
            segment_bytes,
            files,
            appender: Mutex::new(Appender {
                commits,
                segment,
                file,
                length,
            }),
            catalog: RwLock::new(catalog),
            torn_bytes,
            dir,
        };
        Ok(Self { log: Arc::new(log) })
    }

    /// Runs `work` on a thread that may block.
    fn run<T: Send + 'static>(
        &self,
        doing: &'static str,
        work: impl FnOnce(&SegmentLog) -> io::Result<T> + Send + 'static,
    ) -> BoxFuture<'_, Result<T, LogError>> {
        let log = Arc::clone(&self.log);
        blocking(self.location(), doing, move || {
            work(&log).map_err(|error| log.failed(doing, &error))
        })
        .boxed()
    }
}

impl SegmentLog {
    fn failed(&self, doing: &'static str, error: &io::Error) -> LogError {
        if error.kind() == io::ErrorKind::NotFound {
            return LogError::Gone {
                why: error.to_string(),
            };
        }
        if lacks_descriptors(error) {
            return LogError::NoDescriptor {
                doing,
                place: self.location.clone(),
            };
        }
        if indicates_damage(error) {
            return LogError::Broken {
                path: self.location.clone().into(),
                why: format!("{doing} failed: {error}"),
            };
        }
        LogError::Engine {
            doing,
            place: self.location.clone(),
            why: error.to_string(),
        }
    }

    fn commit(&self, changes: &[LogChange]) -> io::Result<()> {
        let mut appender = self.appender.lock();
        self.check_end(&appender)?;
        let commit = appender.commits.next_number();
        if appender.length >= self.segment_bytes {
            self.start_segment(&mut appender, commit)?;
        }
        let mut writer = FrameWriter::new(appender.length);
        // Write the records copied from the oldest segment first, so that this commit's changes can
        // replace or remove them.
        let reclaimed = self.copy_oldest_segment(&mut writer)?;
        changes.iter().for_each(|change| writer.change(change));
        let oldest = self
            .catalog
            .read()
            .segments()
            .find(|segment| Some(*segment) != reclaimed);
        let (frame, bytes) = writer.finish(commit, oldest.unwrap_or(appender.segment));

        appender.file.write_all(&bytes)?;
        appender.file.sync_data()?;
        appender.commits.count_flushed()?;
        appender.length += bytes.len() as u64;
        self.catalog.write().apply(appender.segment, &frame);
        if let Some(segment) = reclaimed {
            self.catalog.write().remove_segment(segment);
            self.files.delete(segment)?;
        }
        Ok(())
    }

    /// Checks that the active segment is still at its path and has the expected length, so that a
    /// restart would find the next commit.
    fn check_end(&self, appender: &Appender) -> io::Result<()> {
        let path = self.files.path(appender.segment);
        let found = check_same_file(&path, &appender.file)?.len();
        let expected = appender.length;
        if found != expected {
            let why = format!("{} has {found} bytes, not {expected}", path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        Ok(())
    }

    /// Rolls over to a new segment. If no file descriptor is free, the current segment keeps
    /// growing until a later commit.
    fn start_segment(&self, appender: &mut Appender, segment: u64) -> io::Result<()> {
        appender.file = match self.files.open_for_append(segment, 0) {
            Err(error) if lacks_descriptors(&error) => return Ok(()),
            opened => opened?,
        };
        appender.segment = segment;
        appender.length = 0;
        Ok(())
    }

    fn probe(&self) -> io::Result<Option<DiskSpace>> {
        let mut appender = self.appender.lock();
        self.dir.check_in_place()?;
        for segment in self.catalog.read().segments() {
            check_exists(&self.files.path(segment))?;
        }
        self.check_end(&appender)?;
        appender.commits.flush()?;
        Ok(self.dir.space())
    }

    /// If the oldest segment should be deleted, copies its live records to `writer` and returns the
    /// segment.
    fn copy_oldest_segment(&self, writer: &mut FrameWriter) -> io::Result<Option<u64>> {
        let catalog = self.catalog.read();
        let Some(segment) = catalog.reclaimable(SPARE_SEGMENTS * self.segment_bytes) else {
            return Ok(None);
        };
        let (keys, locations): (Vec<_>, Vec<_>) = catalog.records_in(segment).into_iter().unzip();
        let records = match self.files.read(&locations) {
            // Out of file descriptors. A later commit reclaims the segment.
            Err(error) if lacks_descriptors(&error) => return Ok(None),
            read => read?,
        };
        for (key, record) in keys.into_iter().zip(records) {
            writer.put(key, &record);
        }
        Ok(Some(segment))
    }

    fn read(
        &self,
        first: FrameKey,
        last: FrameKey,
        max_bytes: usize,
    ) -> io::Result<Vec<(u64, Bytes)>> {
        let catalog = self.catalog.read();
        let mut indexes = Vec::new();
        let mut locations = Vec::new();
        let mut bytes = 0;
        for (key, location) in catalog.range(first, last) {
            bytes += location.length;
            if bytes > max_bytes as u64 && !indexes.is_empty() {
                break;
            }
            indexes.push(key.index);
            locations.push(location);
        }
        Ok(indexes
            .into_iter()
            .zip(self.files.read(&locations)?)
            .collect())
    }

    fn shard(&self, shard: ShardId) -> io::Result<StoredShard> {
        let mut stored = StoredShard::default();
        for &field in StateField::VARIANTS {
            let key = FrameKey::field(shard, field);
            *stored.field_mut(field) = self.read(key, key, 0)?.pop().map(|(_, record)| record);
        }
        let catalog = self.catalog.read();
        let mut indexes = catalog
            .range(FrameKey::entry(shard, 0), FrameKey::entry(shard, u64::MAX))
            .map(|(key, _)| key.index);
        stored.first = indexes.next();
        stored.last = indexes.next_back().or(stored.first);
        Ok(stored)
    }
}

impl LogBackend for SegmentBackend {
    fn commit(&self, changes: Vec<LogChange>) -> BoxFuture<'_, Result<(), LogError>> {
        self.run("writing the log", move |log| log.commit(&changes))
    }

    fn read(
        &self,
        shard: ShardId,
        first: u64,
        last: u64,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Vec<(u64, Bytes)>, LogError>> {
        self.run("reading the log", move |log| {
            log.read(
                FrameKey::entry(shard, first),
                FrameKey::entry(shard, last),
                max_bytes,
            )
        })
    }

    fn shard(&self, shard: ShardId) -> BoxFuture<'_, Result<StoredShard, LogError>> {
        self.run("reading the log", move |log| log.shard(shard))
    }

    fn probe(&self) -> BoxFuture<'_, Result<Option<DiskSpace>, LogError>> {
        self.run("writing the log", SegmentLog::probe)
    }

    fn watch_file(&self, path: PathBuf) {
        self.log.dir.watch_file(path);
    }

    fn torn_writes(&self) -> u64 {
        u64::from(self.log.torn_bytes > 0)
    }

    fn close(&self) -> BoxFuture<'_, Result<(), LogError>> {
        self.run("closing the log", |log| log.appender.lock().commits.flush())
    }

    fn location(&self) -> String {
        self.log.location.clone()
    }
}
