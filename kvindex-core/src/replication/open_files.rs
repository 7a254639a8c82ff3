//! File descriptors of a node's storage: how many it needs, and how to recognize that none is left.

use rustix::io::Errno;
use std::io;

/// Number of segment files that the log keeps open: 512 MiB of log. An older one is opened for a read, in place of
/// another.
pub(super) const MAX_OPEN_SEGMENTS: usize = 32;

/// Files besides segments and the shards' snapshots: the log's lock and commit counter, three open directories, the
/// snapshot that is being built, and a small file that is being replaced, with its directory.
const OTHER_FILES: usize = 8;

/// Returns the largest number of files that the storage of a node has open at once, with the default log store.
///
/// `peers` is the number of other nodes, learners included. Each shard has its current snapshot, one that it receives
/// and one that it installs. Each peer may still be receiving a snapshot that a newer one has replaced.
#[must_use]
pub const fn max_storage_files(shards: u16, peers: usize) -> usize {
    MAX_OPEN_SEGMENTS + OTHER_FILES + shards as usize * (3 + peers)
}

/// Returns whether a file could not be opened because the process or the system has no descriptor left.
pub(super) fn lacks_descriptors(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::MFILE | Errno::NFILE)
    )
}
