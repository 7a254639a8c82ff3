//! Reads the kernel's counters for libzmq's connections and threads. Only Linux has them; elsewhere nothing is counted.
#![allow(unsafe_code)] // libzmq owns the descriptors, and neither rustix nor socket2 has TCP_INFO or SO_PEEK_OFF.

use std::fs::File;
use std::io;
use std::net::Shutdown;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU32, Ordering};

/// The descriptor of one of libzmq's connections. libzmq may close it at any time, and the number is then reused, so
/// each use compares the inode.
pub(super) struct Descriptor {
    fd: BorrowedFd<'static>,
    inode: u64,
    /// For a Unix socket: bytes read before its peek offset was last set.
    #[cfg(target_os = "linux")]
    read_before: u64,
}

impl Descriptor {
    /// Returns `None` if the descriptor is closed already.
    pub(super) fn new(fd: RawFd) -> Option<Self> {
        // SAFETY: the number is not -1. If libzmq has closed it, the calls here fail or read counters of another file,
        // which the inode reveals. `reset` verifies a copy before it changes anything.
        let fd = (fd >= 0).then(|| unsafe { BorrowedFd::borrow_raw(fd) })?;
        Some(Self {
            fd,
            inode: inode(fd)?,
            #[cfg(target_os = "linux")]
            read_before: 0,
        })
    }

    pub(super) fn number(&self) -> RawFd {
        self.fd.as_raw_fd()
    }

    /// Returns the bytes that libzmq has read, or `None` if the connection has ended.
    pub(super) fn bytes_read(&mut self) -> Option<u64> {
        #[cfg(target_os = "linux")]
        let read = linux::tcp_bytes_read(self.fd)
            .or_else(|| self.unix_bytes_read())
            .unwrap_or(0);
        #[cfg(not(target_os = "linux"))]
        let read = 0;
        self.is(self.fd).then_some(read)
    }

    /// A Unix socket has no byte counter, but each read lowers its peek offset, which libzmq does not use. Counts from
    /// the first call on.
    #[cfg(target_os = "linux")]
    fn unix_bytes_read(&mut self) -> Option<u64> {
        let offset = linux::peek_offset(self.fd)?;
        let read = self.read_before
            + if offset < 0 {
                0
            } else {
                u64::from(i32::MAX.abs_diff(offset))
            };
        if offset < i32::MAX / 2 && self.is(self.fd) && linux::set_peek_offset(self.fd, i32::MAX) {
            self.read_before = read;
        }
        Some(read)
    }

    /// Ends the connection. libzmq sees a network error, frees an incomplete message and closes the descriptor.
    pub(super) fn reset(&self) {
        // A copy cannot be reused after the comparison. But a peer must not escape by using up the descriptors.
        let copy = self.fd.try_clone_to_owned();
        let fd = copy.as_ref().map_or(self.fd, AsFd::as_fd);
        if self.is(fd) {
            #[cfg(target_os = "linux")]
            linux::abort_tcp(fd);
            let _ = socket2::SockRef::from(&fd).shutdown(Shutdown::Both); // fails if it has ended
        }
    }

    fn is(&self, fd: BorrowedFd<'_>) -> bool {
        inode(fd) == Some(self.inode)
    }
}

fn inode(fd: BorrowedFd<'_>) -> Option<u64> {
    rustix::fs::fstat(fd).ok().map(|status| status.st_ino)
}

#[cfg(target_os = "linux")]
mod linux {
    use std::os::fd::{AsRawFd, BorrowedFd};

    use libc::{c_int, socklen_t};

    /// Returns the bytes that a TCP socket has received, without those that are still in the kernel's buffer.
    pub(super) fn tcp_bytes_read(fd: BorrowedFd<'_>) -> Option<u64> {
        const AT: usize = std::mem::offset_of!(libc::tcp_info, tcpi_bytes_received);
        // In this order, bytes that arrive between the calls make the result too high, never too low.
        let buffered = rustix::io::ioctl_fionread(fd).ok()?;
        let info: [u8; AT + 8] = option(fd, libc::IPPROTO_TCP, libc::TCP_INFO)?;
        Some(u64::from_ne_bytes(*info.last_chunk()?).saturating_sub(buffered))
    }

    /// Returns `SO_PEEK_OFF`, which is -1 until it is set.
    pub(super) fn peek_offset(fd: BorrowedFd<'_>) -> Option<c_int> {
        option(fd, libc::SOL_SOCKET, libc::SO_PEEK_OFF).map(c_int::from_ne_bytes)
    }

    pub(super) fn set_peek_offset(fd: BorrowedFd<'_>, offset: c_int) -> bool {
        let value = (&raw const offset).cast();
        let len = size_of::<c_int>() as socklen_t;
        // SAFETY: the kernel reads `len` bytes of `offset`.
        unsafe {
            libc::setsockopt(
                fd.as_raw_fd(),
                libc::SOL_SOCKET,
                libc::SO_PEEK_OFF,
                value,
                len,
            ) == 0
        }
    }

    /// Resets a TCP connection and discards the kernel's buffer, which libzmq would still read after a shutdown. Does
    /// nothing to a Unix socket.
    pub(super) fn abort_tcp(fd: BorrowedFd<'_>) {
        let address = libc::sockaddr {
            sa_family: libc::AF_UNSPEC as libc::sa_family_t,
            sa_data: [0; 14],
        };
        // SAFETY: the kernel reads `address`, with its true length.
        unsafe {
            libc::connect(
                fd.as_raw_fd(),
                &raw const address,
                size_of_val(&address) as socklen_t,
            )
        };
    }

    /// Returns the first `N` bytes of a socket option.
    fn option<const N: usize>(fd: BorrowedFd<'_>, level: c_int, name: c_int) -> Option<[u8; N]> {
        let mut value = [0; N];
        let mut len = N as socklen_t;
        // SAFETY: the kernel writes at most `len` bytes to `value`.
        let code = unsafe {
            libc::getsockopt(
                fd.as_raw_fd(),
                level,
                name,
                value.as_mut_ptr().cast(),
                &raw mut len,
            )
        };
        (code == 0).then_some(value)
    }
}

/// Counts the memory that a thread touches for the first time, by its page faults.
pub(super) struct ThreadMemory {
    stat: File,
    faults: u64,
}

impl ThreadMemory {
    /// Calls `start` and returns the threads that it started. They are found by the name that they inherit.
    pub(super) fn of_threads_started_by(
        start: impl FnOnce() -> io::Result<()> + Send,
    ) -> io::Result<Vec<Self>> {
        static STARTED: AtomicU32 = AtomicU32::new(0);
        let name = format!("zmq-{}", STARTED.fetch_add(1, Ordering::Relaxed));
        std::thread::scope(|scope| {
            let starter = std::thread::Builder::new()
                .name(name.clone())
                .spawn_scoped(scope, start)?;
            starter
                .join()
                .map_err(|_| io::Error::other("cannot start the threads of ZeroMQ"))?
        })?;
        let tasks = std::fs::read_dir("/proc/self/task")
            .into_iter()
            .flatten()
            .flatten();
        let comm = |task: &std::fs::DirEntry| std::fs::read_to_string(task.path().join("comm"));
        let started = tasks.filter(|task| comm(task).is_ok_and(|comm| comm.trim_end() == name));
        let stats = started.filter_map(|task| File::open(task.path().join("stat")).ok());
        let threads: Vec<_> = stats.map(|stat| Self { stat, faults: 0 }).collect();
        if threads.is_empty() {
            tracing::warn!(
                "cannot find ZeroMQ's threads in /proc; the ingest budget may not cover its memory"
            );
        }
        Ok(threads)
    }

    /// Returns the bytes that the thread has touched since the last call.
    pub(super) fn newly_touched(&mut self) -> u64 {
        let faults = self.minor_faults().unwrap_or(self.faults);
        faults.saturating_sub(std::mem::replace(&mut self.faults, faults))
            * rustix::param::page_size() as u64
    }

    /// Returns the tenth field of `stat`, see proc_pid_stat(5). The thread's name has no spaces.
    fn minor_faults(&self) -> Option<u64> {
        let mut text = [0; 256];
        let len = self.stat.read_at(&mut text, 0).ok()?;
        std::str::from_utf8(text.get(..len)?)
            .ok()?
            .split(' ')
            .nth(9)?
            .parse()
            .ok()
    }
}
