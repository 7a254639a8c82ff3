//! Counts the file descriptors that a node's storage needs, and detects descriptor exhaustion.

use rustix::io::Errno;
use std::io;

/// Maximum number of the Raft log's segment files that are open at once, which covers 512 MiB of
/// log. At the limit, opening an older segment for a read closes another one.
pub(super) const MAX_OPEN_SEGMENTS: usize = 32;

/// Number of open files other than segments and the shards' snapshots: the log's lock and commit
/// counter, three directories, the snapshot being built, and a small file being replaced, plus its
/// directory.
const OTHER_FILES: usize = 8;

/// Returns the largest number of files that the storage of a node has open at once, with the
/// default log store.
///
/// `peers` is the number of other nodes, learners included. Each shard has its current snapshot,
/// and may be receiving a second one and installing a third. Each peer may still be receiving a
/// snapshot that a newer one has replaced.
#[must_use]
pub const fn max_storage_files(shards: u16, peers: usize) -> usize {
    MAX_OPEN_SEGMENTS + OTHER_FILES + shards as usize * (3 + peers)
}

/// Returns whether a file could not be opened because the process or the system has no descriptor
/// left.
pub(super) fn lacks_descriptors(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::MFILE | Errno::NFILE)
    )
}
