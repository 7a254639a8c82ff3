//! Limits and flow control, equal on both ends of a peer link.

use tokio::io::{AsyncRead, AsyncWrite};

/// Maximum size of a body in bytes. Snapshots are sent in much smaller parts, and log entries are smaller still.
pub(super) const MAX_BODY: usize = 64 << 20;

/// Maximum size of a message in bytes: a body and its framing.
pub(super) const MAX_MESSAGE: usize = MAX_BODY + 64;

/// Maximum number of concurrent calls on one connection.
pub(super) const CALLS_PER_CONNECTION: u32 = 1024;

/// Flow-control window of a call in bytes. The receiver buffers whole messages anyway, so a smaller window saves no
/// memory and costs round trips.
pub(super) const STREAM_WINDOW: u32 = 8 << 20;

/// Flow-control window of a connection in bytes. Several large calls fit in, so heartbeats never wait for the window of
/// another call.
pub(super) const CONNECTION_WINDOW: u32 = 128 << 20;

/// Maximum size of a frame in bytes. Calls are interleaved frame by frame: a heartbeat of three frames waits for three
/// frames of each large call. Larger frames hardly improve throughput.
pub(super) const MAX_FRAME: u32 = 16 << 10;

/// A connection with or without TLS.
pub(super) trait PeerIo: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> PeerIo for S {}
