//! The Linux-only system calls that kvindex uses, and their fallbacks on other Unix systems, such
//! as macOS.
//!
//! **This crate has no stable API. Do not depend on it.** It is published only because
//! `kvindex-core`, `kvindex-ingest` and `kvindex-net` need it.
//!
//! The modules `linux` and `other` export the same items, so no other crate needs to check the
//! operating system. If a safeguard depends on a call, a `CAN_*` constant indicates whether the
//! call works, and the component with that safeguard warns at startup if it does not.
//!
//! | item | used for | without Linux |
//! |---|---|---|
//! | [`flush_file_system`] | durable commits in sled | sled is refused |
//! | [`ReadCounter`], [`threads_named`], [`abort_tcp`] | the limit on ZeroMQ's memory | no limit, and a warning |
//! | [`set_ack_timeout`] | closing dead connections | slower, and a warning |
//! | [`receive_silence`] | noticing that TCP has stalled after a pause | such a stream is `live` too early |
//! | [`socket_user`] | refusing the changes of other local users | all are trusted, and a warning |
//! | [`limit_unsent_bytes`] | heartbeats beside large messages | they wait longer |
//! | [`control_group_limit`] | the default size of the index | the physical memory counts |
//! | `process_usage`, with the feature `process-usage` | the metrics `process_*` | they are left out |
//! | [`raise_open_file_limit`] | many engines and clients | raised to at most 65,536 |
//! | [`use_builtin_name_sources`] | name lookups in the static binary | not needed |
//!
//! Flushing a single file needs nothing from here. On macOS, `File::sync_all` and `File::sync_data`
//! use `F_FULLFSYNC`, which also empties the disk's cache.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(not(target_os = "linux"))]
mod other;

#[cfg(target_os = "linux")]
use linux as system;
#[cfg(not(target_os = "linux"))]
use other as system;

use std::path::PathBuf;
use std::time::Duration;

#[cfg(feature = "process-usage")]
pub use system::process_usage;
pub use system::{
    CAN_FIND_SOCKET_USER, CAN_FLUSH_FILE_SYSTEM, CAN_MEASURE_SOCKETS, CAN_SET_ACK_TIMEOUT,
    ReadCounter, ThreadMemory, abort_tcp, control_group_limit, flush_file_system,
    limit_unsent_bytes, raise_open_file_limit, receive_silence, set_ack_timeout, socket_user,
    threads_named,
};

/// The memory limit of a control group (cgroup).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ControlGroupLimit {
    /// The limit in bytes.
    pub bytes: u64,
    /// The file that contains the limit.
    pub file: PathBuf,
}

/// The user who has opened a socket of this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SocketUser {
    /// The user of this process, or root.
    Trusted,
    /// Any other user.
    Other,
    /// The socket is closed, or the kernel does not name its user.
    Unknown,
}

/// The resources that this process uses. A value that cannot be read is `None`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessUsage {
    /// Resident memory in bytes.
    pub resident_bytes: u64,
    /// CPU time in user and system mode.
    pub cpu_time: Duration,
    /// Number of open files and sockets.
    pub open_files: Option<usize>,
    /// Soft limit of open files; also `None` if there is no limit.
    pub max_open_files: Option<u64>,
    /// Start of the process, as the time since 1970. It is the same at every call.
    pub start_time: Option<Duration>,
}

/// Returns the memory of the machine in bytes.
#[must_use]
#[allow(unsafe_code)] // rustix has a call for this only on Linux.
pub fn physical_memory() -> u64 {
    // SAFETY: the call takes and returns only a number.
    let pages = unsafe { libc::sysconf(libc::_SC_PHYS_PAGES) };
    let page_bytes = rustix::param::page_size() as u64;
    u64::try_from(pages).unwrap_or(0).saturating_mul(page_bytes)
}

/// Makes glibc resolve host names with only the hosts file and DNS, whatever `nsswitch.conf` says.
/// Has no effect with another C library. Call it before the first lookup.
///
/// Any other source is a shared library, such as `myhostname`, and loading one can crash a
/// statically linked program.
#[allow(unsafe_code)] // The crate libc does not declare this function of <nss.h>.
pub fn use_builtin_name_sources() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        use std::ffi::{c_char, c_int};
        unsafe extern "C" {
            fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
        }
        // SAFETY: both arguments are static C strings.
        unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    #[test]
    fn physical_memory_is_the_total_that_the_kernel_reports() {
        let machine = rustix::system::sysinfo();
        let total = machine.totalram * u64::from(machine.mem_unit);
        assert_eq!(super::physical_memory(), total);
    }
}
