//! Distinguishes an idle HTTP/1 connection from one whose client has started a request.
//!
//! hyper starts its header read timeout when the previous response ends, so it would close idle
//! connections too. With a [`HeadTimer`], the timeout starts at the request's first byte. Until
//! then, only the deadline that the memory budget sets for the connection applies.

use hyper::rt::{Sleep, Timer};
use socket2::{SockRef, TcpKeepalive};
use std::io::{IoSlice, Result};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// Idle time before the first TCP keepalive probe. Shorter than the idle timeout of common NAT
/// gateways.
const TCP_PROBE_DELAY: Duration = Duration::from_secs(60);
/// Interval between keepalive probes. Linux gives up after nine, so a dead client is detected
/// within three minutes.
const TCP_PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// Enables TCP keepalive. A dead client's connection would otherwise count against the budget until
/// its deadline.
pub(super) fn detect_vanished_client(socket: &TcpStream) -> Result<()> {
    let probes = TcpKeepalive::new()
        .with_time(TCP_PROBE_DELAY)
        .with_interval(TCP_PROBE_INTERVAL);
    SockRef::from(socket).set_tcp_keepalive(&probes)
}

/// The timer of one HTTP/1 connection. Its sleeps begin when the client has sent a byte after the
/// last response.
#[derive(Clone, Default)]
pub(super) struct HeadTimer {
    /// Whether the socket has read bytes since it last wrote some.
    has_input: Arc<AtomicBool>,
}

impl HeadTimer {
    /// Wraps `socket`, so that it notifies this timer of reads and writes.
    pub(super) fn watch<S>(&self, socket: S) -> TimedSocket<S> {
        TimedSocket {
            socket,
            has_input: Arc::clone(&self.has_input),
        }
    }
}

impl Timer for HeadTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        Box::pin(HeadDeadline {
            has_input: Arc::clone(&self.has_input),
            limit: duration,
            running: None,
        })
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        self.sleep(deadline.saturating_duration_since(self.now()))
    }
}

struct HeadDeadline {
    has_input: Arc<AtomicBool>,
    limit: Duration,
    /// The running timeout; `None` while the connection is idle.
    running: Option<Pin<Box<tokio::time::Sleep>>>,
}

impl Sleep for HeadDeadline {}

impl Future for HeadDeadline {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let this = self.get_mut();
        if this.running.is_none() && this.has_input.load(Ordering::Relaxed) {
            this.running = Some(Box::pin(tokio::time::sleep(this.limit)));
        }
        match &mut this.running {
            Some(sleep) => sleep.as_mut().poll(context),
            // No waker is needed: hyper polls this after each read that leaves the head incomplete.
            None => Poll::Pending,
        }
    }
}

/// A socket that a [`HeadTimer`] watches.
pub(super) struct TimedSocket<S> {
    socket: S,
    has_input: Arc<AtomicBool>,
}

impl<S: AsyncRead + Unpin> AsyncRead for TimedSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<Result<()>> {
        let filled_before = buffer.filled().len();
        let read = Pin::new(&mut self.socket).poll_read(context, buffer);
        if buffer.filled().len() > filled_before {
            self.has_input.store(true, Ordering::Relaxed);
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TimedSocket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<Result<usize>> {
        self.has_input.store(false, Ordering::Relaxed);
        Pin::new(&mut self.socket).poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<Result<usize>> {
        self.has_input.store(false, Ordering::Relaxed);
        Pin::new(&mut self.socket).poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
#[path = "idle_test.rs"]
mod tests;
