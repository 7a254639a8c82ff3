//! The fallbacks for systems other than Linux. `linux/` documents what each item does there.

use rustix::process::{Resource, getrlimit, setrlimit};
use socket2::SockRef;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use crate::{ControlGroupLimit, SocketUser};

/// The soft limits of open files to try, in this order. macOS begins with 256 and reports no hard
/// limit, but may refuse more than `kern.maxfilesperproc`. It always accepts its `OPEN_MAX`, which
/// is the last one.
const OPEN_FILE_LIMITS: [u64; 3] = [65_536, 24_576, 10_240];

/// Whether [`ReadCounter`] and [`threads_named`] work.
pub const CAN_MEASURE_SOCKETS: bool = false;

/// Whether [`set_ack_timeout`] works.
pub const CAN_SET_ACK_TIMEOUT: bool = false;

/// Whether [`socket_user`] distinguishes users.
pub const CAN_FIND_SOCKET_USER: bool = false;

/// Whether [`flush_file_system`] works. `sync` is no replacement, because it may return before the
/// data is stored.
pub const CAN_FLUSH_FILE_SYSTEM: bool = false;

/// Flushes nothing.
///
/// # Errors
/// Always returns [`io::ErrorKind::Unsupported`].
pub fn flush_file_system(_file: &File) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Returns `None`.
#[must_use]
pub fn control_group_limit() -> Option<ControlGroupLimit> {
    None
}

/// Returns `None`.
#[cfg(feature = "process-usage")]
#[must_use]
pub fn process_usage() -> Option<crate::ProcessUsage> {
    None
}

/// Does nothing.
///
/// # Errors
/// Never fails.
pub fn set_ack_timeout(_socket: &SockRef<'_>, _timeout: Duration) -> io::Result<()> {
    Ok(())
}

/// Does nothing.
///
/// # Errors
/// Never fails.
pub fn limit_unsent_bytes(_socket: &SockRef<'_>, _bytes: u32) -> io::Result<()> {
    Ok(())
}

/// Does nothing.
pub fn abort_tcp(_socket: BorrowedFd<'_>) {}

/// Returns `None`.
#[must_use]
pub fn receive_silence(_connection: BorrowedFd<'_>) -> Option<Duration> {
    None
}

/// Returns [`SocketUser::Trusted`].
#[must_use]
pub fn socket_user(_client: SocketAddr, _server: SocketAddr) -> SocketUser {
    SocketUser::Trusted
}

/// Counts nothing.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ReadCounter {}

impl ReadCounter {
    /// Returns `None`.
    pub fn bytes_read(
        &mut self,
        _socket: BorrowedFd<'_>,
        _is_same_socket: &dyn Fn() -> bool,
    ) -> Option<u64> {
        None
    }
}

/// Has no values, because [`threads_named`] finds no threads.
#[derive(Debug)]
pub enum ThreadMemory {}

impl ThreadMemory {
    /// Cannot be called.
    pub fn newly_touched(&mut self) -> u64 {
        match *self {}
    }
}

/// Returns no threads.
#[must_use]
pub fn threads_named(_name: &str) -> Vec<ThreadMemory> {
    Vec::new()
}

/// Raises the soft limit of open files to the first of a few values that the system accepts. Never
/// lowers it.
pub fn raise_open_file_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    let Some(before) = limit.current else {
        return;
    };
    for wanted in OPEN_FILE_LIMITS {
        let allowed = wanted.min(limit.maximum.unwrap_or(u64::MAX));
        limit.current = Some(allowed.max(before));
        if setrlimit(Resource::Nofile, limit).is_ok() {
            return;
        }
    }
}
