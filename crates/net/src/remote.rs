//! Connection settings for clients and for peers: socket options, flow control, and the timeouts
//! after which a connection counts as dead.

use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::time::Duration;

/// Idle time before the first TCP keep-alive probe.
const KEEP_ALIVE_IDLE: Duration = Duration::from_secs(30);

/// Interval between TCP keep-alive probes.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Number of unanswered TCP keep-alive probes after which the kernel closes a connection.
const KEEP_ALIVE_PROBES: u32 = 3;

/// Maximum number of unsent bytes that the kernel buffers for a peer link. Heartbeats queue behind
/// these bytes, so without the limit, large calls would delay them.
const MAX_UNSENT_BYTES: u32 = 128 << 10;

/// Makes the kernel close a TCP connection one minute after its peer's machine has vanished. The
/// peer's kernel answers the probes, so a slow or idle process keeps its connection.
///
/// # Errors
/// If the socket is not a TCP socket.
pub fn enable_keepalive(socket: &SockRef<'_>) -> io::Result<()> {
    let probes = TcpKeepalive::new()
        .with_time(KEEP_ALIVE_IDLE)
        .with_interval(KEEP_ALIVE_INTERVAL)
        .with_retries(KEEP_ALIVE_PROBES);
    socket.set_tcp_keepalive(&probes)
}

/// The other end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remote {
    /// A client, which may be far away and is not trusted.
    Client,
    /// Another node of the cluster. It always uses HTTP/2.
    Peer,
}

/// Settings of HTTP/2.
#[derive(Debug, Clone, Copy)]
pub struct Http2Settings {
    /// Flow-control window of a call, in bytes.
    pub stream_window: u32,
    /// Flow-control window of the connection, in bytes.
    pub connection_window: u32,
    /// Maximum size of a received frame, in bytes.
    pub max_frame: u32,
    /// Maximum number of concurrent calls, and of calls that may be cancelled before they are
    /// processed. A deadline or a stall may end all of them at once, and this must not close the
    /// connection.
    pub max_streams: u32,
    /// Idle time before a ping.
    pub ping_interval: Duration,
    /// Time limit for the reply to a ping.
    pub ping_timeout: Duration,
}

impl Remote {
    /// Returns the settings of HTTP/2.
    #[must_use]
    pub const fn http2(self) -> Http2Settings {
        match self {
            Self::Client => Http2Settings {
                stream_window: 1 << 20,
                connection_window: 1 << 20,
                // A prompt of 100,000 tokens takes 7 frames of this size instead of 25 of the
                // default size, and each frame has a fixed cost. Larger frames gain nothing. An
                // unauthenticated client can make the server buffer six frames: the current one,
                // and five of an unfinished header.
                max_frame: 64 << 10,
                max_streams: 200,
                ping_interval: Duration::from_secs(20),
                ping_timeout: Duration::from_secs(10),
            },
            Self::Peer => Http2Settings {
                // The receiver buffers whole messages anyway, so a smaller window only costs round
                // trips.
                stream_window: 8 << 20,
                // The window holds several large calls, so that another call never blocks
                // heartbeats through flow control.
                connection_window: 128 << 20,
                // Keep frames small. Calls are interleaved frame by frame, so a heartbeat waits for
                // some frames of each large call.
                max_frame: 16 << 10,
                max_streams: 1024,
                ping_interval: Duration::from_secs(1),
                ping_timeout: Duration::from_secs(3),
            },
        }
    }

    /// Returns the time without acknowledgement of sent data after which the kernel closes the
    /// connection. This also closes an HTTP/1 connection whose client has stopped reading; for
    /// HTTP/2 see `response_body.rs`.
    fn ack_timeout(self) -> Duration {
        Duration::from_secs(if self == Self::Peer { 3 } else { 30 })
    }

    /// Sets the options of a socket.
    pub(crate) fn tune(self, socket: &SockRef<'_>) -> io::Result<()> {
        // Send small responses without delay.
        socket.set_tcp_nodelay(true)?;
        enable_keepalive(socket)?;
        kvindex_os::set_ack_timeout(socket, self.ack_timeout())?;
        if self == Self::Peer {
            kvindex_os::limit_unsent_bytes(socket, MAX_UNSENT_BYTES)?;
        }
        Ok(())
    }

    /// Returns the error message for a plaintext connection to a TLS listener.
    #[cfg(feature = "http")]
    pub fn tls_required(self) -> &'static str {
        match self {
            Self::Client => "this port requires TLS: use https://",
            Self::Peer => "this peer port requires TLS: set tls.peer_cert",
        }
    }

    /// Returns the error message for a TLS connection to a plaintext listener.
    #[cfg(feature = "http")]
    pub(crate) fn tls_not_used(self) -> &'static str {
        match self {
            Self::Client => "this port does not use TLS: use http://",
            Self::Peer => "this peer port does not use TLS",
        }
    }
}
