//! The segment files in their directory. Each is named after the number of its first commit.
//!
//! The directory and the newest segments stay open, so that the log keeps working while the process
//! has no descriptor left.

use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

use super::catalog::RecordLocation;
use crate::replication::log_store::data_dir::gone;
use crate::replication::open_files::MAX_OPEN_SEGMENTS;
use crate::replication::private_files::open_private;

const EXTENSION: &str = ".segment";

/// The directory of the segment files.
#[derive(Debug)]
pub(super) struct SegmentFiles {
    folder_path: PathBuf,
    folder: File,
    /// The open segment files. Locked for the duration of a read, so that readers cannot exceed the
    /// limit on open files.
    open: Mutex<OpenSegments>,
}

/// Open files, keyed by segment. Holds at most [`MAX_OPEN_SEGMENTS`].
#[derive(Debug, Default)]
struct OpenSegments(BTreeMap<u64, Arc<File>>);

impl OpenSegments {
    /// Closes the oldest open segment if `MAX_OPEN_SEGMENTS` are open. The newest file, to which
    /// the log appends, is never closed.
    fn close_oldest_if_full(&mut self) {
        if self.0.len() >= MAX_OPEN_SEGMENTS {
            self.0.pop_first();
        }
    }
}

/// Returns the name of a segment's file.
pub(super) fn name(segment: u64) -> String {
    format!("{segment:020}{EXTENSION}")
}

impl SegmentFiles {
    /// Opens the directory and its newest segments.
    pub(super) fn open(folder_path: PathBuf) -> io::Result<Self> {
        let files = Self {
            folder: File::open(&folder_path)?,
            folder_path,
            open: Mutex::default(),
        };
        for segment in files.list()? {
            files.for_reading(&mut files.open.lock(), segment)?;
        }
        Ok(files)
    }

    pub(super) fn path(&self, segment: u64) -> PathBuf {
        self.folder_path.join(name(segment))
    }

    /// Returns the existing segments, oldest first.
    pub(super) fn list(&self) -> io::Result<Vec<u64>> {
        let mut segments = Vec::new();
        for entry in fs::read_dir(&self.folder_path)? {
            let name = entry?.file_name();
            let number = name.to_str().and_then(|name| name.strip_suffix(EXTENSION));
            segments.extend(number.and_then(|number| number.parse::<u64>().ok()));
        }
        segments.sort_unstable();
        Ok(segments)
    }

    /// Opens or creates a segment for appending, and truncates it to `length` bytes. Flushes the
    /// file and its directory entry, because a killed process may not have done so.
    pub(super) fn open_for_append(&self, segment: u64, length: u64) -> io::Result<Arc<File>> {
        let file = {
            let mut open = self.open.lock();
            open.0.remove(&segment);
            open.close_oldest_if_full();
            let mut options = File::options();
            options.read(true).append(true).create(true);
            let file = Arc::new(open_private(&mut options, &self.path(segment))?);
            open.0.insert(segment, Arc::clone(&file));
            file
        };
        file.set_len(length)?;
        file.sync_data()?;
        self.folder.sync_all()?;
        Ok(file)
    }

    /// Deletes a segment durably, so that a power failure cannot leave a gap between the remaining
    /// ones.
    pub(super) fn delete(&self, segment: u64) -> io::Result<()> {
        self.open.lock().0.remove(&segment);
        match fs::remove_file(self.path(segment)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => self.folder.sync_all(),
        }
    }

    /// Reads the records at `locations`, in order.
    pub(super) fn read(&self, locations: &[RecordLocation]) -> io::Result<Vec<Bytes>> {
        let mut records = Vec::with_capacity(locations.len());
        for location in locations {
            let mut record = vec![0; location.length as usize];
            let mut open = self.open.lock();
            let file = self.for_reading(&mut open, location.segment)?;
            file.read_exact_at(&mut record, location.offset)?;
            records.push(record.into());
        }
        Ok(records)
    }

    fn for_reading(&self, open: &mut OpenSegments, segment: u64) -> io::Result<Arc<File>> {
        if let Some(file) = open.0.get(&segment) {
            return Ok(Arc::clone(file));
        }
        open.close_oldest_if_full();
        let path = self.path(segment);
        let file = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(gone(&path, &error)),
            opened => opened,
        };
        let file = Arc::new(file?);
        open.0.insert(segment, Arc::clone(&file));
        Ok(file)
    }
}
