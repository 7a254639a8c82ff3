//! Counts the memory that an HTTP/2 connection keeps for streams whose tasks have ended.
//!
//! h2 keeps a stream until its last frame is written, and its tables never shrink. So a
//! connection's lease (its share of the memory budget) is charged for the peak number of streams
//! that were open, or had ended while the socket was blocked.

use parking_lot::Mutex;
use std::io::{IoSlice, Result};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::budget::Lease;

/// Memory of a stream in h2, with the headers of its response. Measured: 1.2 KiB.
pub(super) const SLOT_BYTES: usize = 1536;
/// Number of stream slots that a connection's fixed memory charge includes.
const INCLUDED_SLOTS: usize = 16;

/// The streams of one connection.
pub(super) struct StreamTable {
    pub(super) connection: Arc<Lease>,
    /// The limit above which h2 refuses new streams.
    pub(super) max_streams: usize,
    counts: Mutex<SlotCounts>,
}

#[derive(Default)]
struct SlotCounts {
    open: usize,
    /// Streams that have ended, and whose frames may still be queued.
    ended: usize,
    peak: usize,
    /// Whether the last write returned `Pending`.
    is_blocked: bool,
}

/// A guard that counts a stream as open until it is dropped.
pub(super) struct StreamSlot(Arc<StreamTable>);

impl StreamTable {
    pub(super) fn new(connection: Arc<Lease>, max_streams: usize) -> Arc<Self> {
        Arc::new(Self {
            connection,
            max_streams,
            counts: Mutex::default(),
        })
    }

    pub(super) fn open(self: &Arc<Self>) -> StreamSlot {
        let mut counts = self.counts.lock();
        counts.open += 1;
        let used = self.max_streams.min(counts.open + counts.ended);
        if used > counts.peak {
            counts.peak = used;
            self.connection
                .set_overhead(used.saturating_sub(INCLUDED_SLOTS) * SLOT_BYTES);
        }
        StreamSlot(Arc::clone(self))
    }

    /// Releases the slots of ended streams, unless the socket is blocked. Call this after each poll
    /// of the connection, which writes until its queue is empty or the socket is full.
    pub(super) fn release_written(&self) {
        let mut counts = self.counts.lock();
        if !counts.is_blocked {
            counts.ended = 0;
        }
    }

    fn record_write<T>(&self, write: Poll<T>) -> Poll<T> {
        self.counts.lock().is_blocked = write.is_pending();
        write
    }
}

impl Drop for StreamSlot {
    fn drop(&mut self) {
        let mut counts = self.0.counts.lock();
        counts.open -= 1;
        counts.ended += 1;
    }
}

/// A socket that reports blocked writes to its `StreamTable`.
pub(super) struct WatchedSocket<S> {
    pub(super) socket: S,
    pub(super) table: Arc<StreamTable>,
}

impl<S: AsyncRead + Unpin> AsyncRead for WatchedSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<Result<()>> {
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WatchedSocket<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<Result<usize>> {
        let Self { socket, table } = self.get_mut();
        table.record_write(Pin::new(socket).poll_write(context, data))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<Result<usize>> {
        let Self { socket, table } = self.get_mut();
        table.record_write(Pin::new(socket).poll_write_vectored(context, data))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        let Self { socket, table } = self.get_mut();
        table.record_write(Pin::new(socket).poll_flush(context))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
