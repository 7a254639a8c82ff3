//! Limits what a server can send besides its responses: interim responses, the framing of chunks,
//! and TLS messages.
//!
//! Each connection has an *allowance*, a budget of bytes that it may read. Every byte read from the
//! socket consumes it, and only data that reaches the caller replenishes it. So the work for a
//! connection is proportional to what its callers read, whichever layer discards the other bytes.

use axum::body::Bytes;
use hyper::Response;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper_util::client::legacy::connect::{Connected, Connection};
use parking_lot::Mutex;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// Maximum bytes that a client reads from a connection without delivering anything to its caller.
pub const MAX_OVERHEAD_BYTES: usize = 256 << 10;
/// Maximum bytes of one socket read. TLS and HTTP stay a few reads ahead of the caller, and this
/// read-ahead must fit into the allowance.
const MAX_READ_BYTES: usize = 32 << 10;
/// Each delivered body chunk replenishes the allowance by twice its length, plus this many bytes
/// for its framing.
const FRAMING_BYTES: usize = 256;

/// The byte counters of one connection. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct Allowance(Arc<Mutex<ByteCounts>>);

#[derive(Debug, Default)]
struct ByteCounts {
    /// The used part of the allowance.
    used: usize,
    /// Bytes since the last call of [`ReceivedBody::take_received_bytes`].
    received: usize,
}

/// A TCP connection that fails when its allowance is used up.
pub(super) struct CountedSocket {
    pub(super) socket: TcpStream,
    pub(super) allowance: Allowance,
}

impl Connection for CountedSocket {
    /// Attaches the allowance, which hyper then adds to the extensions of each response.
    fn connected(&self) -> Connected {
        Connected::new().extra(self.allowance.clone())
    }
}

impl AsyncRead for CountedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.allowance.0.lock().used >= MAX_OVERHEAD_BYTES {
            let limit = MAX_OVERHEAD_BYTES >> 10;
            let cause = format!("the server sent {limit} KiB that are not part of a response");
            return Poll::Ready(Err(io::Error::other(cause)));
        }
        let read_limit = buffer.remaining().min(MAX_READ_BYTES);
        let mut part = ReadBuf::new(buffer.initialize_unfilled_to(read_limit));
        ready!(Pin::new(&mut self.socket).poll_read(cx, &mut part))?;
        let length = part.filled().len();
        buffer.advance(length);
        let mut counts = self.allowance.0.lock();
        counts.used += length;
        counts.received = counts.received.saturating_add(length);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for CountedSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

/// The body of a response from [`HttpClient::send`](super::HttpClient::send).
#[derive(Debug)]
pub struct ReceivedBody {
    body: Incoming,
    allowance: Allowance,
}

impl ReceivedBody {
    /// Resets the allowance of the response's connection, and wraps the body so that each chunk
    /// replenishes it.
    pub(super) fn wrap(mut response: Response<Incoming>) -> Response<Self> {
        let allowance: Allowance = response.extensions_mut().remove().unwrap_or_default();
        allowance.0.lock().used = 0;
        response.map(|body| Self { body, allowance })
    }

    /// Returns the bytes that the connection has received since the last call, with handshakes,
    /// headers and framing.
    #[must_use]
    pub fn take_received_bytes(&self) -> usize {
        std::mem::take(&mut self.allowance.0.lock().received)
    }
}

impl Body for ReceivedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let next = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &next
            && let Some(piece) = frame.data_ref()
        {
            let mut counts = self.allowance.0.lock();
            counts.used = counts.used.saturating_sub(2 * piece.len() + FRAMING_BYTES);
        }
        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
