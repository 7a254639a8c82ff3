//! Detects that a log has lost its last commits, with a commit number that is stored outside the
//! log.
//!
//! A log whose end is cut off looks complete, and sled silently discards damaged data and
//! everything after it. Therefore every commit stores its number in the log, and a separate file
//! holds the number of the last commit known to be flushed. That file is written after the log's
//! flush and before the commit is acknowledged, so a killed process leaves the exact number. It is
//! flushed only once a second, so a power failure can leave a number that is too low, but never one
//! that is too high. It has two slots that are written in turn, so that a torn write leaves the
//! other intact.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use xxhash_rust::xxh3::xxh3_64;

use crate::replication::private_files::open_private;

/// Distance between the two slots, in bytes. Puts them in different blocks of the disk.
const SLOT_DISTANCE: u64 = 4096;

/// Name of the file, in the log's directory.
pub(super) const NAME: &str = "commits";

/// Numbers the commits of a log.
#[derive(Debug)]
pub(super) struct CommitCounter {
    commit_file: CommitFile,
    last: u64,
}

impl CommitCounter {
    /// Creates the counter and its file for a new log.
    pub(super) fn create(folder: &Path) -> io::Result<Self> {
        Ok(Self {
            commit_file: CommitFile::create(&folder.join(NAME))?,
            last: 0,
        })
    }

    /// Opens the counter of an existing log whose last commit has the number `last`. The caller
    /// must flush the log before any other call. Missing commits are reported as
    /// [`io::ErrorKind::InvalidData`].
    pub(super) fn resume(folder: &Path, last: u64) -> io::Result<Self> {
        let damage = |why: String| io::Error::new(io::ErrorKind::InvalidData, why);
        let (commit_file, known) = CommitFile::open(&folder.join(NAME))
            .map_err(|error| io::Error::new(error.kind(), format!("file {NAME}: {error}")))?;
        let known = known.ok_or_else(|| damage(format!("file {NAME} is damaged")))?;
        if last < known {
            return Err(damage(format!(
                "the log is damaged: its last {} flushed commits are missing",
                known - last
            )));
        }
        Ok(Self { commit_file, last })
    }

    /// Returns the number of the next commit, which must be stored in the log with it.
    pub(super) fn next_number(&self) -> u64 {
        self.last + 1
    }

    /// Records that the commit numbered `next_number` has been flushed, and advances the counter.
    pub(super) fn count_flushed(&mut self) -> io::Result<()> {
        self.last += 1;
        self.commit_file.write(self.last)
    }

    /// Writes and flushes the last commit's number. Writes it even if unchanged, so that the call
    /// always reaches the disk.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.commit_file.write(self.last)?;
        self.commit_file.file.sync_data()
    }
}

/// The open file that stores the number of the last flushed commit.
#[derive(Debug)]
struct CommitFile {
    file: File,
    /// Slot of the next write: 0 or 1.
    slot: u64,
}

impl CommitFile {
    /// Creates the file with the number 0. Its name is durable only after the directory is synced.
    fn create(path: &Path) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true);
        let file = open_private(&mut options, path)?;
        let mut commit_file = Self { file, slot: 0 };
        commit_file.write(0)?;
        commit_file.file.sync_all()?;
        Ok(commit_file)
    }

    /// Opens the file and reads the number, which is `None` if the file is damaged.
    fn open(path: &Path) -> io::Result<(Self, Option<u64>)> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        let mut found = [None; 2];
        for (slot, found) in (0..).zip(&mut found) {
            let mut bytes = [0; 16];
            match file.read_exact_at(&mut bytes, slot * SLOT_DISTANCE) {
                Ok(()) => *found = decode(bytes),
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
                Err(error) => return Err(error),
            }
        }
        let [first, second] = found;
        let number = first.max(second);
        // The next write replaces the older number.
        let slot = u64::from(first > second);
        Ok((Self { file, slot }, number))
    }

    /// Writes the number of the last flushed commit. It is durable after the next flush of the file
    /// system.
    fn write(&mut self, flushed: u64) -> io::Result<()> {
        self.file
            .write_all_at(&encode(flushed), self.slot * SLOT_DISTANCE)?;
        self.slot = 1 - self.slot;
        Ok(())
    }
}

fn encode(commit: u64) -> [u8; 16] {
    let number = commit.to_le_bytes();
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&number);
    bytes[8..].copy_from_slice(&xxh3_64(&number).to_le_bytes());
    bytes
}

fn decode(bytes: [u8; 16]) -> Option<u64> {
    let (number, sum) = bytes.split_at(8);
    let number: [u8; 8] = number.try_into().ok()?;
    (xxh3_64(&number).to_le_bytes() == *sum).then(|| u64::from_le_bytes(number))
}
