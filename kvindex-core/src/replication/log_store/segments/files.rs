//! The segment files in their directory. Each is named after the number of its first commit.

use bytes::Bytes;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use super::catalog::RecordLocation;

const EXTENSION: &str = ".segment";

/// The directory of the segment files.
#[derive(Debug)]
pub(super) struct SegmentFiles(pub(super) PathBuf);

/// Returns the name of a segment's file.
pub(super) fn name(segment: u64) -> String {
    format!("{segment:020}{EXTENSION}")
}

impl SegmentFiles {
    pub(super) fn path(&self, segment: u64) -> PathBuf {
        self.0.join(name(segment))
    }

    /// Returns the existing segments, oldest first.
    pub(super) fn list(&self) -> io::Result<Vec<u64>> {
        let mut segments = Vec::new();
        for entry in fs::read_dir(&self.0)? {
            let name = entry?.file_name();
            let number = name.to_str().and_then(|name| name.strip_suffix(EXTENSION));
            segments.extend(number.and_then(|number| number.parse::<u64>().ok()));
        }
        segments.sort_unstable();
        Ok(segments)
    }

    /// Opens a segment for appending after its first `length` bytes, and creates it if necessary. Flushes the file and
    /// its name, because a killed process may not have done that.
    pub(super) fn open_for_append(&self, segment: u64, length: u64) -> io::Result<File> {
        let file = File::options()
            .append(true)
            .create(true)
            .open(self.path(segment))?;
        file.set_len(length)?;
        file.sync_data()?;
        self.sync()?;
        Ok(file)
    }

    /// Deletes a segment durably, so that a power failure cannot leave a gap between the remaining ones.
    pub(super) fn delete(&self, segment: u64) -> io::Result<()> {
        fs::remove_file(self.path(segment))?;
        self.sync()
    }

    /// Reads records. Opens a file once for consecutive records in it.
    pub(super) fn read(&self, locations: &[RecordLocation]) -> io::Result<Vec<Bytes>> {
        let mut records = Vec::with_capacity(locations.len());
        for in_segment in locations.chunk_by(|one, next| one.segment == next.segment) {
            let file = File::open(self.path(in_segment[0].segment))?;
            for location in in_segment {
                let mut record = vec![0; location.length as usize];
                file.read_exact_at(&mut record, location.offset)?;
                records.push(record.into());
            }
        }
        Ok(records)
    }

    fn sync(&self) -> io::Result<()> {
        File::open(&self.0)?.sync_all()
    }
}
