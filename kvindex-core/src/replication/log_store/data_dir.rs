//! Directory of a log on disk: its lock and its marker.
//!
//! The marker file `log-store`, next to the storage engine's own directory, records which engine
//! wrote the log and whether it has created its files. The marker is replaced atomically and
//! flushed whenever the log is opened. In every format version, its last line is a checksum of the
//! other lines, so that damage is not mistaken for another format or engine.

use parking_lot::Mutex;
use std::fmt::Display;
use std::fs::{self, File, Metadata, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::xxh3_64;

use super::backend::BackendKind;
use super::commit_counter;
use super::disk_watch::DiskSpace;
use super::error::LogError;
use crate::replication::atomic_file::{create_folder, replace_file};
use crate::replication::private_files::{make_tree_private, open_private};

const MARKER: &str = "log-store";
const LOCK: &str = "lock";
const TITLE: &str = "kvindex log store";
const FORMAT: &str = "1";

/// Content of the marker file.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Marker {
    backend: String,
    /// Whether the storage engine has created its files. No entry is acknowledged before that.
    created: bool,
}

impl Marker {
    fn text(&self) -> String {
        let Self { backend, created } = self;
        with_checksum(&format!(
            "{TITLE}\nformat {FORMAT}\nbackend {backend}\ncreated {created}\n"
        ))
    }

    /// Parses a marker whose checksum is already verified.
    fn parse(text: &str) -> Result<Self, String> {
        let mut lines = text.lines();
        if lines.next() != Some(TITLE) {
            return Err(format!("{MARKER} does not begin with \"{TITLE}\""));
        }
        let mut value = |name: &str| {
            let line = lines
                .next()
                .and_then(|line| line.strip_prefix(name)?.strip_prefix(' '));
            line.map(str::to_owned)
                .ok_or_else(|| format!("{MARKER} has no line \"{name}\""))
        };
        let format = value("format")?;
        if format != FORMAT {
            return Err(format!(
                "{MARKER} has format {format}, this program reads format {FORMAT}"
            ));
        }
        let backend = value("backend")?;
        let created = value("created")?
            .parse()
            .map_err(|_| format!("{MARKER} has an invalid line \"created\""))?;
        Ok(Self { backend, created })
    }
}

/// Appends the checksum line to a marker's text.
pub(super) fn with_checksum(lines: &str) -> String {
    format!("{lines}checksum {:016x}\n", xxh3_64(lines.as_bytes()))
}

fn has_correct_checksum(text: &str) -> bool {
    text.rsplit_once("checksum ")
        .is_some_and(|(lines, _)| with_checksum(lines) == text)
}

/// A file that must remain at its path once it has been seen.
#[derive(Debug)]
struct WatchedFile {
    path: PathBuf,
    was_seen: bool,
}

/// Keeps other processes out of a log's directory.
#[derive(Debug)]
struct DirectoryLock {
    /// Lock on the directory itself, which still holds if the lock file is deleted.
    _directory: File,
    /// The lock file. Needed on NFS, where only locks on regular files are visible to other
    /// machines.
    _file: File,
}

/// The directory of an open log, locked by this process.
#[derive(Debug)]
pub(super) struct DataDir {
    path: PathBuf,
    marker: Marker,
    /// Handle to the storage engine's directory. Keeping it open prevents reuse of its inode, by
    /// which `check_in_place` detects that the directory was replaced.
    engine: File,
    watched: Mutex<Vec<WatchedFile>>,
    /// Keeps the directory locked while the log is open.
    _lock: DirectoryLock,
}

impl DataDir {
    /// Locks the directory, and creates it if it does not exist.
    pub(super) fn open(path: &Path, backend: BackendKind) -> Result<Self, LogError> {
        let io = |error: io::Error| refused(path, format!("cannot be used: {error}"));
        create_folder(path).map_err(io)?;
        let lock = lock(path)?;
        let old = read_marker(path)?;
        let engine = path.join(backend.name());
        if let Some(old) = &old {
            check_existing(path, old, backend, &engine)?;
        }
        let fresh = old.as_ref().is_none_or(|old| !old.created);
        if fresh && engine.exists() {
            // Remove the leftovers of an interrupted creation.
            fs::remove_dir_all(&engine).map_err(io)?;
        }
        let marker = Marker {
            backend: backend.name().into(),
            created: !fresh,
        };
        write_marker(path, &marker)?;
        create_folder(&engine).map_err(io)?;
        make_tree_private(path).map_err(io)?;
        Ok(Self {
            path: path.to_owned(),
            marker,
            engine: File::open(&engine).map_err(io)?,
            watched: Mutex::default(),
            _lock: lock,
        })
    }

    /// Registers a file for [`check_in_place`](Self::check_in_place) to verify, starting when the
    /// file first exists.
    pub(super) fn watch_file(&self, path: PathBuf) {
        let was_seen = path.exists();
        self.watched.lock().push(WatchedFile { path, was_seen });
    }

    /// Checks that a restart would find this log at its path. Returns a [`gone`] error otherwise.
    pub(super) fn check_in_place(&self) -> io::Result<()> {
        check_same_file(&self.engine_folder(), &self.engine)?;
        check_exists(&self.path.join(MARKER))?;
        check_exists(&self.path.join(commit_counter::NAME))?;
        for file in self.watched.lock().iter_mut() {
            match check_exists(&file.path) {
                Ok(_) => file.was_seen = true,
                Err(error) if file.was_seen => return Err(error),
                Err(_) => {}
            }
        }
        Ok(())
    }

    /// Returns the space on the directory's disk, or `None` if the file system does not report it.
    pub(super) fn space(&self) -> Option<DiskSpace> {
        let disk = rustix::fs::fstatvfs(&self.engine).ok()?;
        Some(DiskSpace {
            free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
            total_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
        })
    }

    /// Flushes the whole file system of the directory.
    #[cfg_attr(not(feature = "sled"), allow(dead_code))]
    pub(super) fn flush_file_system(&self) -> io::Result<()> {
        kvindex_os::flush_file_system(&self.engine)
    }

    /// Returns the directory for the storage engine's files.
    pub(super) fn engine_folder(&self) -> PathBuf {
        self.path.join(&self.marker.backend)
    }

    /// Returns true if the storage engine has not created its files yet.
    pub(super) fn is_fresh(&self) -> bool {
        !self.marker.created
    }

    /// Records that the storage engine has created its files.
    pub(super) fn mark_created(&mut self) -> Result<(), LogError> {
        if !self.marker.created {
            self.marker.created = true;
            write_marker(&self.path, &self.marker)?;
        }
        Ok(())
    }
}

fn write_marker(path: &Path, marker: &Marker) -> Result<(), LogError> {
    replace_file(&path.join(MARKER), |file| {
        file.write_all(marker.text().as_bytes())
    })
    .map_err(|error| refused(path, format!("{MARKER} cannot be written: {error}")))
}

/// Returns the error for a file of an open log that is no longer at its path. Its kind is
/// [`io::ErrorKind::NotFound`].
pub(super) fn gone(path: &Path, cause: &dyn Display) -> io::Error {
    let why = format!("{}: {cause}", path.display());
    io::Error::new(io::ErrorKind::NotFound, why)
}

/// Returns the metadata at `path`. Any error counts as [`gone`], because a lost mount can cause
/// many different errors.
pub(super) fn check_exists(path: &Path) -> io::Result<Metadata> {
    fs::metadata(path).map_err(|error| gone(path, &error))
}

/// Like [`check_exists`], but also checks that `path` still refers to the file `open`.
pub(super) fn check_same_file(path: &Path, open: &File) -> io::Result<Metadata> {
    let found = check_exists(path)?;
    let expected = open.metadata().map_err(|error| gone(path, &error))?;
    if found.dev() != expected.dev() || found.ino() != expected.ino() {
        return Err(gone(path, &"it was replaced"));
    }
    Ok(found)
}

fn broken(path: &Path, why: String) -> LogError {
    LogError::Broken {
        path: path.to_owned(),
        why,
    }
}

/// Returns the storage engine that wrote the log in `path`, or `None` if there is no log. Changes
/// nothing.
///
/// # Errors
/// Returns an error if the directory is not a log, or if its marker is damaged.
pub fn stored_backend(path: &Path) -> Result<Option<BackendKind>, LogError> {
    if !path.exists() {
        return Ok(None);
    }
    let Some(marker) = read_marker(path)?.filter(|marker| marker.created) else {
        return Ok(None);
    };
    match marker.backend.parse() {
        Ok(backend @ (BackendKind::Segments | BackendKind::Sled)) => Ok(Some(backend)),
        Ok(BackendKind::Memory) | Err(_) => Err(refused(
            path,
            format!("{MARKER} names the unknown log store {}", marker.backend),
        )),
    }
}

fn refused(path: &Path, why: String) -> LogError {
    LogError::Directory {
        path: path.to_owned(),
        why,
    }
}

fn lock(path: &Path) -> Result<DirectoryLock, LogError> {
    let unusable = |error: io::Error| refused(path, format!("cannot be used: {error}"));
    let in_use = || LogError::InUse {
        path: path.to_owned(),
    };
    let directory = File::open(path).map_err(unusable)?;
    // Ignore other errors: they mean that the file system locks only regular files, and the lock
    // file below covers that case.
    if matches!(directory.try_lock(), Err(TryLockError::WouldBlock)) {
        return Err(in_use());
    }
    let mut options = File::options();
    options.write(true).create(true).truncate(true);
    let file = open_private(&mut options, &path.join(LOCK)).map_err(unusable)?;
    match file.try_lock() {
        Ok(()) => Ok(DirectoryLock {
            _directory: directory,
            _file: file,
        }),
        Err(TryLockError::WouldBlock) => Err(in_use()),
        Err(TryLockError::Error(error)) => Err(refused(path, format!("cannot be locked: {error}"))),
    }
}

/// Keeps nodes from opening the log in `path` until the returned files are closed. Changes nothing,
/// and needs no write permission.
///
/// # Errors
/// Returns an error if a process has the log open, or if the directory cannot be read.
pub fn lock_for_reading(path: &Path) -> Result<Vec<File>, LogError> {
    let mut locks = Vec::new();
    for locked in [path.to_owned(), path.join(LOCK)] {
        let file = match File::open(locked) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(refused(path, format!("cannot be read: {error}"))),
        };
        // Ignore other errors, because no node can run on a file system without locks.
        if matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) {
            let path = path.to_owned();
            return Err(LogError::InUse { path });
        }
        locks.push(file);
    }
    Ok(locks)
}

/// Returns the marker, or `None` if the directory contains at most the files of an interrupted
/// creation.
fn read_marker(path: &Path) -> Result<Option<Marker>, LogError> {
    const REMEDY: &str = "Move this directory aside so that the node rejoins with a new id, or configure another directory";
    match fs::read(path.join(MARKER)) {
        Ok(bytes) => {
            let text = String::from_utf8_lossy(&bytes);
            if !has_correct_checksum(&text) {
                return Err(broken(path, format!("{MARKER} is damaged: wrong checksum")));
            }
            Marker::parse(&text)
                .map(Some)
                .map_err(|why| refused(path, format!("not a usable log: {why}. {REMEDY}")))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let entries = fs::read_dir(path)
                .map_err(|error| refused(path, format!("cannot be read: {error}")))?;
            let foreign = entries
                .flatten()
                .map(|entry| entry.file_name())
                .find(|name| name != LOCK && *name != *format!("{MARKER}.tmp"));
            match foreign {
                None => Ok(None),
                Some(name) => Err(refused(
                    path,
                    format!(
                        "not a log: it contains {}, but no file {MARKER}. {REMEDY}",
                        name.display()
                    ),
                )),
            }
        }
        Err(error) => Err(refused(
            path,
            format!("{MARKER} cannot be read: {error}. {REMEDY}"),
        )),
    }
}

fn check_existing(
    path: &Path,
    old: &Marker,
    backend: BackendKind,
    engine: &Path,
) -> Result<(), LogError> {
    if old.backend != backend.name() {
        let why = format!(
            "this log was written by {}, and {backend} cannot read it: set the log store to {}, or move this directory \
             aside so that the node rejoins with a new id",
            old.backend, old.backend
        );
        return Err(refused(path, why));
    }
    if old.created && !engine.is_dir() {
        return Err(broken(path, format!("the folder {backend} is missing")));
    }
    Ok(())
}
