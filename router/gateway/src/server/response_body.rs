//! Charges the chunks of a response to its lease (its share of the memory budget) until they are
//! written to the socket.
//!
//! hyper drops a chunk after writing it. The body ends only when all chunks are dropped, so a
//! stream's task outlives its data, and ending the lease frees that data too.

use axum::body::{Body, Bytes};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use crate::budget::Lease;

/// Unwritten bytes above which no further chunk is polled. The allowance lets small chunks share a
/// write; the socket buffers the rest.
const MAX_UNREAD_BYTES: usize = 4 << 10;
/// Memory overhead per chunk.
const PIECE_OVERHEAD: usize = 256;

type BodyItem = Option<Result<Frame<Bytes>, axum::Error>>;

/// A response body whose unwritten chunks are charged to a lease.
pub(super) struct LeasedBody {
    body: Body,
    unread: Arc<UnreadBytes>,
    /// The final item (trailers, error or end of body), held back until the earlier chunks are
    /// written.
    last: Option<BodyItem>,
    /// Delays an error by one yield, so that hyper can write the status and headers. An error
    /// discards everything unwritten.
    before_error: Option<BoxFuture<'static, ()>>,
}

struct UnreadBytes {
    lease: Arc<Lease>,
    bytes: AtomicUsize,
    waker: AtomicWaker,
}

struct UnreadPiece {
    data: Bytes,
    unread: Arc<UnreadBytes>,
}

impl UnreadPiece {
    fn wrap(data: Bytes, unread: &Arc<UnreadBytes>) -> Bytes {
        let bytes = data.len() + PIECE_OVERHEAD;
        unread.lease.add_unread(bytes);
        unread.bytes.fetch_add(bytes, Ordering::AcqRel);
        Bytes::from_owner(Self {
            data,
            unread: Arc::clone(unread),
        })
    }
}

impl AsRef<[u8]> for UnreadPiece {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for UnreadPiece {
    fn drop(&mut self) {
        let bytes = self.data.len() + PIECE_OVERHEAD;
        self.unread.lease.remove_unread(bytes);
        self.unread.bytes.fetch_sub(bytes, Ordering::AcqRel);
        self.unread.waker.wake();
    }
}

impl LeasedBody {
    pub(super) fn new(body: Body, lease: Arc<Lease>) -> Self {
        let unread = UnreadBytes {
            lease,
            bytes: AtomicUsize::new(0),
            waker: AtomicWaker::new(),
        };
        Self {
            body,
            unread: Arc::new(unread),
            last: None,
            before_error: None,
        }
    }

    /// Waits until at most `max_bytes` are unread.
    fn poll_read(&self, context: &Context<'_>, max_bytes: usize) -> Poll<()> {
        let is_read = || self.unread.bytes.load(Ordering::Acquire) <= max_bytes;
        if !is_read() {
            self.unread.waker.register(context.waker());
        }
        if is_read() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}

impl HttpBody for LeasedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<BodyItem> {
        ready!(self.poll_read(context, MAX_UNREAD_BYTES));
        if self.last.is_none() {
            match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Ok(frame)) if frame.is_data() => {
                    return Poll::Ready(Some(Ok(
                        frame.map_data(|data| UnreadPiece::wrap(data, &self.unread))
                    )));
                }
                last => {
                    if matches!(last, Some(Err(_))) {
                        self.before_error = Some(tokio::task::yield_now().boxed());
                    }
                    self.last = Some(last);
                }
            }
        }
        if let Some(delay) = &mut self.before_error {
            ready!(delay.poll_unpin(context));
            self.before_error = None;
        }
        // Do not wait for the earlier chunks to be written if the lease has ended: the task is not
        // polled again, so it must finish its error message now.
        if self.unread.lease.end().is_none() {
            ready!(self.poll_read(context, 0));
        }
        Poll::Ready(self.last.take().flatten())
    }

    fn is_end_stream(&self) -> bool {
        self.last.is_none()
            && self.body.is_end_stream()
            && self.unread.bytes.load(Ordering::Acquire) == 0
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for LeasedBody {
    fn drop(&mut self) {
        self.unread.lease.finish_request();
    }
}
