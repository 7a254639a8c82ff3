//! Reads and verifies all segments when the log is opened.
//!
//! Each commit is flushed before the next one begins, so a crash can tear only the last frame
//! (encoded commit) of the last segment. That frame is dropped, unless the commit counter, a file
//! outside the segments, shows that it was flushed. Any other frame with a wrong checksum means that
//! the log is damaged.

use std::fs;
use std::io;

use super::catalog::Catalog;
use super::files::{SegmentFiles, name};
use super::frame::{any_frame_after, frame_at, is_unreadable};
use crate::replication::unreadable::REMEDY;

/// The intact content of a log.
pub(super) struct Recovered {
    pub(super) catalog: Catalog,
    /// Number of the last commit; 0 if there is none.
    pub(super) last_commit: u64,
    /// The segment to append to.
    pub(super) segment: u64,
    /// Size of the intact frames in `segment`, in bytes.
    pub(super) length: u64,
    /// Size of the torn write after the last intact frame, in bytes.
    pub(super) torn_bytes: u64,
}

/// Reads the log without changing it. Damage is reported as [`io::ErrorKind::InvalidData`].
pub(super) fn recover(files: &SegmentFiles) -> io::Result<Recovered> {
    let segments = files.list()?;
    let first = segments.first().copied().unwrap_or(1);
    let last_commit = first.saturating_sub(1);
    let mut log = Recovered {
        catalog: Catalog::default(),
        last_commit,
        segment: first,
        length: 0,
        torn_bytes: 0,
    };
    let mut oldest_needed = 1;
    for &segment in &segments {
        if segment != log.last_commit + 1 {
            return Err(damage(format!(
                "the commits before {} are missing",
                name(segment)
            )));
        }
        let bytes = fs::read(files.path(segment))?;
        let mut offset = 0;
        while let Some(frame) =
            frame_at(&bytes, offset).filter(|frame| frame.commit == log.last_commit + 1)
        {
            log.catalog.apply(segment, &frame);
            log.last_commit = frame.commit;
            oldest_needed = frame.oldest_segment;
            offset += frame.length;
        }
        if is_unreadable(&bytes, offset) {
            return Err(io::Error::other(format!(
                "the commit at byte {offset} of {} cannot be decoded. {REMEDY}",
                name(segment)
            )));
        }
        let is_last = segments.last() == Some(&segment);
        if offset < bytes.len() && (!is_last || any_frame_after(&bytes, offset)) {
            return Err(damage(format!(
                "{} is damaged at byte {offset}, and more commits follow",
                name(segment)
            )));
        }
        log.segment = segment;
        log.length = offset as u64;
        log.torn_bytes = (bytes.len() - offset) as u64;
    }
    if first > oldest_needed {
        return Err(damage(format!("{} is missing", name(oldest_needed))));
    }
    Ok(log)
}

fn damage(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}
