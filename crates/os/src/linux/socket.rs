//! Socket options and counters of Linux.
#![allow(unsafe_code)] // Neither rustix nor socket2 has TCP_INFO or SO_PEEK_OFF.

use libc::{c_int, socklen_t};
use socket2::SockRef;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

/// Lets the kernel close a TCP connection whose sent data is not acknowledged within `timeout`
/// (`TCP_USER_TIMEOUT`).
///
/// # Errors
/// Returns an error if the socket is not a TCP socket.
pub fn set_ack_timeout(socket: &SockRef<'_>, timeout: Duration) -> io::Result<()> {
    socket.set_tcp_user_timeout(Some(timeout))
}

/// Limits the unsent bytes that the kernel buffers for a TCP connection (`TCP_NOTSENT_LOWAT`).
///
/// # Errors
/// Returns an error if the socket is not a TCP socket.
pub fn limit_unsent_bytes(socket: &SockRef<'_>, bytes: u32) -> io::Result<()> {
    socket.set_tcp_notsent_lowat(bytes)
}

/// Returns the time since a TCP connection last received data, to within a kernel tick.
#[must_use]
pub fn receive_silence(connection: BorrowedFd<'_>) -> Option<Duration> {
    const AT: usize = std::mem::offset_of!(libc::tcp_info, tcpi_last_data_recv);
    let info: [u8; AT + 4] = option(connection, libc::IPPROTO_TCP, libc::TCP_INFO)?;
    let millis = u32::from_ne_bytes(*info.last_chunk()?);
    Some(Duration::from_millis(millis.into()))
}

/// Counts the bytes that a library has read from one of its sockets.
#[derive(Debug, Default)]
pub struct ReadCounter {
    /// For a Unix socket: bytes read before its peek offset was last set.
    read_before: u64,
}

impl ReadCounter {
    /// Returns the bytes read from a TCP or Unix socket, or `None` if the kernel does not report
    /// them.
    ///
    /// The library may close the descriptor at any time, and its number may be reused. So a socket
    /// option is changed only if `is_same_socket` returns true.
    pub fn bytes_read(
        &mut self,
        socket: BorrowedFd<'_>,
        is_same_socket: &dyn Fn() -> bool,
    ) -> Option<u64> {
        tcp_bytes_read(socket).or_else(|| self.unix_bytes_read(socket, is_same_socket))
    }

    /// Returns the bytes read from a Unix socket since the first call. Such a socket has no byte
    /// counter, but each read lowers its peek offset, which libzmq does not use.
    fn unix_bytes_read(
        &mut self,
        socket: BorrowedFd<'_>,
        is_same_socket: &dyn Fn() -> bool,
    ) -> Option<u64> {
        let offset = peek_offset(socket)?;
        let read = self.read_before
            + if offset < 0 {
                0
            } else {
                u64::from(i32::MAX.abs_diff(offset))
            };
        if offset < i32::MAX / 2 && is_same_socket() && set_peek_offset(socket, i32::MAX) {
            self.read_before = read;
        }
        Some(read)
    }
}

/// Returns the bytes that a TCP socket has received, without those that are still in the kernel's
/// buffer.
fn tcp_bytes_read(fd: BorrowedFd<'_>) -> Option<u64> {
    const AT: usize = std::mem::offset_of!(libc::tcp_info, tcpi_bytes_received);
    // Read the buffered count first, so that bytes that arrive between the two calls make the
    // result too high, never too low.
    let buffered = rustix::io::ioctl_fionread(fd).ok()?;
    let info: [u8; AT + 8] = option(fd, libc::IPPROTO_TCP, libc::TCP_INFO)?;
    Some(u64::from_ne_bytes(*info.last_chunk()?).saturating_sub(buffered))
}

/// Returns `SO_PEEK_OFF`, which is -1 until it is set.
fn peek_offset(fd: BorrowedFd<'_>) -> Option<c_int> {
    option(fd, libc::SOL_SOCKET, libc::SO_PEEK_OFF).map(c_int::from_ne_bytes)
}

fn set_peek_offset(fd: BorrowedFd<'_>, offset: c_int) -> bool {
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

/// Resets a TCP connection and discards the kernel's buffer, which libzmq would still read after a
/// shutdown. Does nothing to a Unix socket.
pub fn abort_tcp(fd: BorrowedFd<'_>) {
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
