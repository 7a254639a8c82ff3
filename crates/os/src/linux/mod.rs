//! The Linux implementations. `other.rs` provides the same items for other systems.

mod control_group;
#[cfg(feature = "process-usage")]
mod process;
mod sock_diag;
mod socket;
mod threads;

use rustix::process::{Resource, getrlimit, setrlimit};
use std::fs::File;
use std::io;

pub use control_group::control_group_limit;
#[cfg(feature = "process-usage")]
pub use process::process_usage;
pub use sock_diag::socket_user;
pub use socket::{ReadCounter, abort_tcp, limit_unsent_bytes, receive_silence, set_ack_timeout};
pub use threads::{ThreadMemory, threads_named};

/// Whether [`ReadCounter`] and [`threads_named`] work.
pub const CAN_MEASURE_SOCKETS: bool = true;

/// Whether [`set_ack_timeout`] works.
pub const CAN_SET_ACK_TIMEOUT: bool = true;

/// Whether [`socket_user`] distinguishes users.
pub const CAN_FIND_SOCKET_USER: bool = true;

/// Whether [`flush_file_system`] works.
pub const CAN_FLUSH_FILE_SYSTEM: bool = true;

/// Stores all changes of the file system that contains `file` durably, with syncfs(2).
///
/// # Errors
/// Returns an error if a change cannot be written.
pub fn flush_file_system(file: &File) -> io::Result<()> {
    Ok(rustix::fs::syncfs(file)?)
}

/// Raises the soft limit of open files to the hard one. The usual 1,024 are enough for only 30
/// engines.
pub fn raise_open_file_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // If the system refuses, the old limit stays, and `kvindex doctor` reports it.
    let _ = setrlimit(Resource::Nofile, limit);
}
