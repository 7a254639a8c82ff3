//! Combines the writes of a connection into one system call.
//!
//! HTTP/2 writes the head, body and trailers of a response separately, and a system call takes
//! longer than computing the response. Therefore a connection writes to a buffer. If some of its
//! calls are still running, the connection yields to all runnable tasks before it sends the buffer.
//! So responses that are ready at the same time are sent together.

use parking_lot::Mutex;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::yield_now;

/// Number of buffered bytes above which a write waits until the buffer is sent.
const MAX_BUFFER_BYTES: usize = 64 << 10;

/// Capacity in bytes that the buffer keeps after sending.
const RETAINED_CAPACITY: usize = 16 << 10;

/// Starts a task for each HTTP/2 call of one connection, and counts these tasks.
#[derive(Debug, Clone, Default)]
pub(super) struct CountingExecutor {
    /// Each running task holds a weak reference, so the weak count is the number of tasks.
    tasks: Arc<()>,
}

impl CountingExecutor {
    /// Returns true if a call of this connection is running.
    pub(super) fn has_tasks(&self) -> bool {
        Arc::weak_count(&self.tasks) > 0
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for CountingExecutor {
    fn execute(&self, call: F) {
        let counted = Arc::downgrade(&self.tasks);
        tokio::spawn(async move {
            call.await;
            drop(counted);
        });
    }
}

/// A stream with buffered writes.
pub(super) struct CoalescingStream<S>(Arc<Mutex<WriteBuffer<S>>>);

/// Sends the buffered bytes.
pub(super) struct Flusher<S> {
    inner: Arc<Mutex<WriteBuffer<S>>>,
    has_yielded: bool,
}

struct WriteBuffer<S> {
    stream: S,
    buffer: Vec<u8>,
    /// Number of bytes of `buffer` that were already sent.
    sent: usize,
    /// Error that ended sending.
    error: Option<io::ErrorKind>,
}

/// Wraps a stream so that its writes are buffered. Also returns the `Flusher` that sends the
/// buffer.
pub(super) fn coalesce_writes<S>(stream: S) -> (CoalescingStream<S>, Flusher<S>) {
    let inner = Arc::new(Mutex::new(WriteBuffer {
        stream,
        buffer: Vec::new(),
        sent: 0,
        error: None,
    }));
    (
        CoalescingStream(Arc::clone(&inner)),
        Flusher {
            inner,
            has_yielded: false,
        },
    )
}

impl<S: AsyncRead + AsyncWrite + Unpin> Flusher<S> {
    /// Polls the connection and sends the buffer. If `expects_more` returns true, yields to all
    /// other runnable tasks before sending.
    pub(super) fn poll<C: Future>(
        &mut self,
        mut connection: Pin<&mut C>,
        expects_more: impl Fn() -> bool,
        cx: &mut Context<'_>,
    ) -> Poll<C::Output> {
        loop {
            if let Poll::Ready(ended) = connection.as_mut().poll(cx) {
                return Poll::Ready(ended);
            }
            let mut inner = self.inner.lock();
            self.has_yielded =
                !self.has_yielded && inner.sent < inner.buffer.len() && expects_more();
            if self.has_yielded {
                // Wakes this task after the others.
                let _ = pin!(yield_now()).poll(cx);
                return Poll::Pending;
            }
            match inner.poll_send(cx) {
                // Store the error, so that the connection sees it on the next poll.
                Poll::Ready(Err(error)) if inner.error.is_none() => {
                    inner.error = Some(error.kind());
                }
                _ => return Poll::Pending,
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> Flusher<S> {
    /// Sends the rest and closes the stream. A connection may end without doing so itself, for
    /// example after a request with an `upgrade` header.
    pub(super) async fn finish(&self) {
        let ended = poll_fn(|cx| {
            let mut inner = self.inner.lock();
            ready!(inner.poll_send(cx))?;
            Pin::new(&mut inner.stream).poll_shutdown(cx)
        });
        // Ignore errors, because the client may have closed the connection first.
        let _ = ended.await;
    }
}

impl<S: AsyncWrite + Unpin> WriteBuffer<S> {
    fn check(&self) -> io::Result<()> {
        self.error.map_or(Ok(()), |kind| Err(kind.into()))
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check()?;
        while let Some(unsent) = self
            .buffer
            .get(self.sent..)
            .filter(|unsent| !unsent.is_empty())
        {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent => self.sent += sent,
            }
        }
        self.sent = 0;
        self.buffer.clear();
        self.buffer.shrink_to(RETAINED_CAPACITY);
        // Flush the stream too, because TLS has its own buffer.
        Pin::new(&mut self.stream).poll_flush(cx)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescingStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut inner = self.0.lock();
        if let Some(kind) = inner.error {
            return Poll::Ready(Err(kind.into()));
        }
        Pin::new(&mut inner.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut inner = self.0.lock();
        inner.check()?;
        if inner.buffer.len() >= MAX_BUFFER_BYTES {
            ready!(inner.poll_send(cx))?;
        }
        let before = inner.buffer.len();
        for buf in bufs {
            let free = MAX_BUFFER_BYTES - inner.buffer.len();
            inner.buffer.extend_from_slice(&buf[..buf.len().min(free)]);
        }
        Poll::Ready(Ok(inner.buffer.len() - before))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Only reports an earlier send error. The [`Flusher`] does the sending.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.0.lock().check())
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.0.lock();
        ready!(inner.poll_send(cx))?;
        Pin::new(&mut inner.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    #[tokio::test]
    async fn call_is_counted_until_it_ends() {
        let executor = CountingExecutor::default();
        let (done, ended) = tokio::sync::oneshot::channel();
        hyper::rt::Executor::execute(&executor, async move { done.send(()).unwrap() });
        assert!(executor.has_tasks());
        ended.await.unwrap();
        assert!(!executor.has_tasks());
    }

    #[tokio::test]
    async fn consecutive_writes_are_sent_together() {
        let (mut client, server) = duplex(1 << 20);
        let (mut stream, mut sender) = coalesce_writes(server);
        let connection = async move {
            for part in [&b"head "[..], b"body ", b"trailers"] {
                stream.write_all(part).await.unwrap();
                stream.flush().await.unwrap();
            }
            stream.read_u8().await
        };
        tokio::pin!(connection);
        let client = async {
            let mut answer = [0; 64];
            let length = client.read(&mut answer).await.unwrap();
            assert_eq!(&answer[..length], b"head body trailers");
            client.write_u8(7).await.unwrap();
        };
        let (ended, ()) = tokio::join!(
            poll_fn(|cx| sender.poll(connection.as_mut(), || true, cx)),
            client
        );
        assert_eq!(ended.unwrap(), 7);
    }

    #[tokio::test]
    async fn writes_wait_for_a_slow_client_until_it_disconnects() {
        let (mut client, server) = duplex(1024);
        let (mut stream, mut sender) = coalesce_writes(server);
        let connection = async move {
            let mut written = 0usize;
            while stream.write_all(&[7; 1000]).await.is_ok() {
                written += 1000;
            }
            written
        };
        tokio::pin!(connection);
        let client = async move {
            let mut taken = vec![0; 500_000];
            client.read_exact(&mut taken).await.unwrap();
            assert!(taken.iter().all(|byte| *byte == 7));
        };
        let (written, ()) = tokio::join!(
            poll_fn(|cx| sender.poll(connection.as_mut(), || true, cx)),
            client
        );
        assert!(
            (500_000..500_000 + MAX_BUFFER_BYTES + 4000).contains(&written),
            "{written}"
        );
    }
}
