//! Tracks the activity of accepted connections, so that a full listener can close the least used
//! one.

use hyper::body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// An authorized connection counts as in use for this long after a call, so that anonymous ones are
/// closed first.
const AUTHORIZED_GRACE: Duration = Duration::from_secs(10);

/// The activity level of a connection. The least used connection sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ConnectionUse {
    /// The connection counts as idle from this time on.
    IdleSince(Instant),
    /// An authorized call is being answered.
    Busy,
}

/// How far a connection's first call has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FirstCall {
    Awaited,
    Open,
    Ended,
}

/// The state of one connection, shared by its task, its calls and the limiter.
#[derive(Debug)]
pub(super) struct Activity {
    is_authorized: AtomicBool,
    /// Whether a lookup has shown that this process's user or root has opened the connection.
    has_trusted_user: AtomicBool,
    calls: Mutex<OpenCalls>,
    eviction: Notify,
}

#[derive(Debug)]
struct OpenCalls {
    /// Number of open calls whose request has arrived completely. A slowly arriving request does
    /// not protect its connection from eviction.
    received: usize,
    /// When the connection was accepted, or a call last began or ended.
    changed_at: Instant,
    first: FirstCall,
}

impl Activity {
    pub(super) fn new() -> Self {
        Self {
            is_authorized: AtomicBool::new(false),
            has_trusted_user: AtomicBool::new(false),
            calls: Mutex::new(OpenCalls {
                received: 0,
                changed_at: Instant::now(),
                first: FirstCall::Awaited,
            }),
            eviction: Notify::new(),
        }
    }

    pub(super) fn authorize(&self) {
        self.is_authorized.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_authorized(&self) -> bool {
        self.is_authorized.load(Ordering::Relaxed)
    }

    pub(super) fn trust_user(&self) {
        self.has_trusted_user.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_trusted_user(&self) -> bool {
        self.has_trusted_user.load(Ordering::Relaxed)
    }

    pub(super) fn first_call(&self) -> FirstCall {
        self.calls.lock().first
    }

    pub(super) fn current_use(&self) -> ConnectionUse {
        let calls = self.calls.lock();
        if !self.is_authorized() {
            ConnectionUse::IdleSince(calls.changed_at)
        } else if calls.received == 0 {
            ConnectionUse::IdleSince(calls.changed_at + AUTHORIZED_GRACE)
        } else {
            ConnectionUse::Busy
        }
    }

    /// Notifies the connection's task to close the connection.
    pub(super) fn evict(&self) {
        self.eviction.notify_one();
    }

    /// Resolves when the connection must be closed.
    pub(super) async fn evicted(&self) {
        self.eviction.notified().await;
    }
}

/// One call on a connection. It ends when the bodies of its request and its response are dropped.
#[derive(Debug)]
pub(super) struct OpenCall {
    activity: Arc<Activity>,
    is_received: AtomicBool,
}

impl OpenCall {
    pub(super) fn begin(activity: Arc<Activity>) -> Arc<Self> {
        let mut calls = activity.calls.lock();
        calls.changed_at = Instant::now();
        calls.first = calls.first.max(FirstCall::Open);
        drop(calls);
        Arc::new(Self {
            activity,
            is_received: AtomicBool::new(false),
        })
    }

    /// Records that the whole request has arrived.
    pub(super) fn mark_received(&self) {
        if !self.is_received.swap(true, Ordering::Relaxed) {
            self.activity.calls.lock().received += 1;
        }
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        let mut calls = self.activity.calls.lock();
        calls.changed_at = Instant::now();
        calls.first = FirstCall::Ended;
        if *self.is_received.get_mut() {
            calls.received -= 1;
        }
    }
}

/// A request body that marks its call as received when the body ends.
pub(super) struct WatchedRequest<B> {
    body: B,
    call: Arc<OpenCall>,
}

impl<B: HttpBody> WatchedRequest<B> {
    pub(super) fn new(body: B, call: Arc<OpenCall>) -> Self {
        if body.is_end_stream() {
            call.mark_received();
        }
        Self { body, call }
    }
}

impl<B: HttpBody + Unpin> HttpBody for WatchedRequest<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let frame = std::task::ready!(Pin::new(&mut self.body).poll_frame(cx));
        if frame.is_none() || self.body.is_end_stream() {
            self.call.mark_received();
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
