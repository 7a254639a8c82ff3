//! Directory of a log on disk: its lock and its marker.
//!
//! The marker `log-store`, next to the engine's own directory, stores which engine wrote the log and whether the engine
//! has created its files. It is replaced atomically and flushed whenever the log is opened.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use super::backend::BackendKind;
use super::error::LogError;
use crate::replication::atomic_file::replace_file;

const MARKER: &str = "log-store";
const LOCK: &str = "lock";
const TITLE: &str = "kvindex log store";
const FORMAT: &str = "1";
/// Last line of the file. Without it, the file is incomplete.
const END: &str = "end";

/// Content of the marker file.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Marker {
    backend: String,
    /// Whether the engine has created its files. Until then, no entry was acknowledged.
    created: bool,
}

impl Marker {
    fn text(&self) -> String {
        let Self { backend, created } = self;
        format!("{TITLE}\nformat {FORMAT}\nbackend {backend}\ncreated {created}\n{END}\n")
    }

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
        if lines.next() != Some(END) {
            return Err(format!("{MARKER} is truncated"));
        }
        Ok(Self { backend, created })
    }
}

/// The directory of an open log, locked by this process.
#[derive(Debug)]
pub(super) struct DataDir {
    path: PathBuf,
    marker: Marker,
    /// Keeps the directory locked while the log is open.
    _lock: File,
}

impl DataDir {
    /// Locks the directory, and creates it if it does not exist.
    pub(super) fn open(path: &Path, backend: BackendKind) -> Result<Self, LogError> {
        let io = |error: io::Error| refused(path, format!("cannot be used: {error}"));
        fs::create_dir_all(path).map_err(io)?;
        let lock = lock(path)?;
        let old = read_marker(path)?;
        let engine = path.join(backend.name());
        if let Some(old) = &old {
            check_existing(path, old, backend, &engine)?;
        }
        let fresh = old.as_ref().is_none_or(|old| !old.created);
        if fresh && engine.exists() {
            // Left by an interrupted creation.
            fs::remove_dir_all(&engine).map_err(io)?;
        }
        let marker = Marker {
            backend: backend.name().into(),
            created: !fresh,
        };
        let dir = Self {
            path: path.to_owned(),
            marker,
            _lock: lock,
        };
        dir.write_marker()?;
        fs::create_dir_all(&engine).map_err(io)?;
        Ok(dir)
    }

    /// Returns the directory for the engine's files.
    pub(super) fn engine_folder(&self) -> PathBuf {
        self.path.join(&self.marker.backend)
    }

    /// Returns whether the engine still has to create its files.
    pub(super) fn is_fresh(&self) -> bool {
        !self.marker.created
    }

    /// Records that the engine has created its files.
    pub(super) fn mark_created(&mut self) -> Result<(), LogError> {
        if !self.marker.created {
            self.marker.created = true;
            self.write_marker()?;
        }
        Ok(())
    }

    fn write_marker(&self) -> Result<(), LogError> {
        replace_file(&self.path.join(MARKER), |file| {
            file.write_all(self.marker.text().as_bytes())
        })
        .map_err(|error| refused(&self.path, format!("{MARKER} cannot be written: {error}")))
    }
}

fn refused(path: &Path, why: String) -> LogError {
    LogError::Directory {
        path: path.to_owned(),
        why,
    }
}

fn lock(path: &Path) -> Result<File, LogError> {
    let file = File::create(path.join(LOCK))
        .map_err(|error| refused(path, format!("cannot be used: {error}")))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(refused(
            path,
            "another process has this log open: stop it, or give this node its own directory"
                .into(),
        )),
        Err(TryLockError::Error(error)) => Err(refused(path, format!("cannot be locked: {error}"))),
    }
}

/// Returns the marker, or `None` if the directory contains at most the files of an interrupted creation.
fn read_marker(path: &Path) -> Result<Option<Marker>, LogError> {
    const REMEDY: &str = "Move this directory aside so that the node rejoins with a new id, or configure another directory";
    match fs::read_to_string(path.join(MARKER)) {
        Ok(text) => Marker::parse(&text)
            .map(Some)
            .map_err(|why| refused(path, format!("not a usable log: {why}. {REMEDY}"))),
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
        let why = format!(
            "the folder {backend} is missing, so the log is incomplete. Move this directory aside so that the node \
             rejoins with a new id"
        );
        return Err(refused(path, why));
    }
    Ok(())
}
