//! A temporary copy of a stopped node's data directory.
//!
//! Opening a log writes to it: sled has no read-only mode, and Raft stores its vote. So a command
//! that must not change a directory, or cannot, opens a copy.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use kvindex_core::internal::replication::log_store::{LogError, lock_for_reading};

use super::identity;
use super::storage::{LOG, SNAPSHOTS};

/// Only the owner may enter the copy, because block hashes can reveal prompts.
const PRIVATE: u32 = 0o700;

/// Reason why a data directory cannot be copied.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryCopyError {
    /// A node has the log open, or its folder cannot be read.
    #[error(transparent)]
    Log(#[from] LogError),
    /// A file or folder of the directory cannot be read.
    #[error("{path}: {source}")]
    Unreadable {
        /// Path of the original.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The copy cannot be written.
    #[error(
        "cannot write a temporary copy: {0}; set TMPDIR to a writable folder with space for the directory"
    )]
    Unwritable(#[from] io::Error),
}

/// A copy of a data directory in the system's temporary folder. It is deleted on drop.
#[derive(Debug)]
pub struct DirectoryCopy(PathBuf);

impl DirectoryCopy {
    /// Copies the identity, the log and the snapshots, as far as they exist. No node can start in
    /// `directory` meanwhile. O(stored data).
    ///
    /// # Errors
    /// Returns an error if a node uses the directory, or if a file cannot be copied.
    pub fn create(directory: &Path) -> Result<Self, DirectoryCopyError> {
        let _locks = lock_for_reading(&directory.join(LOG))?;
        let path = std::env::temp_dir().join(format!("kvindex-{:016x}", fastrand::u64(..)));
        DirBuilder::new().mode(PRIVATE).create(&path)?;
        let copy = Self(path);
        for name in [identity::FILE, LOG, SNAPSHOTS] {
            copy_tree(&directory.join(name), &copy.path().join(name))?;
        }
        Ok(copy)
    }

    /// Returns the path of the copy.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for DirectoryCopy {
    fn drop(&mut self) {
        // Ignore the result, because what remains is private, and in a temporary folder.
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Copies a file or folder if it exists, but not its permissions.
fn copy_tree(from: &Path, to: &Path) -> Result<(), DirectoryCopyError> {
    let unreadable = |source: io::Error| DirectoryCopyError::Unreadable {
        path: from.to_owned(),
        source,
    };
    if !from.try_exists().map_err(unreadable)? {
        return Ok(());
    }
    if from.is_dir() {
        fs::create_dir(to)?;
        for entry in fs::read_dir(from).map_err(unreadable)? {
            let name = entry.map_err(unreadable)?.file_name();
            copy_tree(&from.join(&name), &to.join(&name))?;
        }
    } else {
        let mut original = File::open(from).map_err(unreadable)?;
        io::copy(&mut original, &mut File::create(to)?)?;
    }
    Ok(())
}
