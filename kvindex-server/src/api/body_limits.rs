//! Limits on open calls, request bodies and unread answers, in number, bytes and time. They bound the memory that slow
//! clients can occupy, and for how long.

use axum::body::{Body, Bytes};
use axum::response::Response;
use futures_util::StreamExt;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use tokio::time::{Sleep, sleep, timeout};
use tonic::Status;

use super::error::{ApiError, ApiErrorKind};
use super::frames::FrameTracker;
use crate::access::RETRY_AFTER;
use crate::config::AccessConfig;
use crate::net::{is_within_fair_share, size_hint_with};

/// Limits and counters shared by all calls.
#[derive(Debug)]
pub(super) struct BodyLimits {
    timeout: Duration,
    max_bytes: usize,
    bytes: AtomicUsize,
    /// Bytes of encoded answers that clients have not read yet.
    answer_bytes: AtomicUsize,
    max_calls: usize,
    calls: AtomicUsize,
    /// Number of open calls per token; tokens without open calls have no entry.
    tokens: Mutex<HashMap<String, usize>>,
}

impl BodyLimits {
    pub(super) fn new(config: &AccessConfig) -> Arc<Self> {
        Arc::new(Self {
            timeout: config.body_timeout,
            max_bytes: config.held_bytes,
            bytes: AtomicUsize::new(0),
            answer_bytes: AtomicUsize::new(0),
            max_calls: config.open_calls,
            calls: AtomicUsize::new(0),
            tokens: Mutex::default(),
        })
    }

    /// Reads and drops the rest of a refused call's body. If an HTTP/2 call is answered before its body has ended, its
    /// stream is reset; after 1,024 resets hyper closes the connection with all its calls.
    pub(super) fn discard(&self, body: Body) {
        if !body.is_end_stream() {
            let read = body.into_data_stream().for_each(|_| std::future::ready(()));
            tokio::spawn(timeout(self.timeout, read));
        }
    }

    fn open(&self, token: Option<&str>) -> Result<(), ApiError> {
        if let Some(token) = token {
            let mut tokens = self.tokens.lock();
            let free = self.max_calls.saturating_sub(self.calls.load(Ordering::Relaxed));
            match tokens.get_mut(token) {
                // If `free` is 0, the total limit below refuses the call.
                Some(count) if free > 0 && !is_within_fair_share(*count, free) => {
                    return Err(exhausted(format!(
                        "this token has {count} open calls, and the last {free} of {} are reserved for other tokens \
                         (limits.max_open_calls)",
                        self.max_calls
                    )));
                }
                Some(count) => *count += 1,
                None => drop(tokens.insert(token.to_owned(), 1)),
            }
        }
        if self.calls.fetch_add(1, Ordering::Relaxed) >= self.max_calls {
            self.close(token);
            let limit = self.max_calls;
            return Err(exhausted(format!(
                "{limit} calls are open, which is the limit (limits.max_open_calls)"
            )));
        }
        Ok(())
    }

    fn close(&self, token: Option<&str>) {
        self.calls.fetch_sub(1, Ordering::Relaxed);
        let Some(token) = token else { return };
        let mut tokens = self.tokens.lock();
        if let Some(count) = tokens.get_mut(token) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                tokens.remove(token);
            }
        }
    }
}

fn exhausted(message: String) -> ApiError {
    ApiError::new(ApiErrorKind::Exhausted, message).retry_after(Some(RETRY_AFTER))
}

/// The share of [`BodyLimits`] used by one open call. Released when dropped.
#[derive(Debug)]
pub(super) struct CallBudget {
    limits: Arc<BodyLimits>,
    token: Option<String>,
    bytes: AtomicUsize,
    answer_bytes: AtomicUsize,
    in_flight: Gauge,
}

impl CallBudget {
    /// Counts one more open call, also for `token` if the caller has one.
    ///
    /// # Errors
    /// Returns an error if `limits.max_open_calls` is reached, or the remaining calls are reserved for other tokens.
    pub(super) fn new(
        in_flight: Gauge,
        limits: &Arc<BodyLimits>,
        token: Option<&str>,
    ) -> Result<Arc<Self>, ApiError> {
        limits.open(token)?;
        in_flight.inc();
        let (bytes, answer_bytes) = (AtomicUsize::new(0), AtomicUsize::new(0));
        Ok(Arc::new(Self {
            limits: Arc::clone(limits),
            token: token.map(str::to_owned),
            bytes,
            answer_bytes,
            in_flight,
        }))
    }

    fn reserve(&self, bytes: usize) -> Result<(), Status> {
        if self.limits.bytes.fetch_add(bytes, Ordering::Relaxed).saturating_add(bytes) > self.limits.max_bytes
        {
            self.limits.bytes.fetch_sub(bytes, Ordering::Relaxed);
            let limit = self.limits.max_bytes;
            let message = format!(
                "request bodies in memory exceed {limit} bytes (limits.max_held_bodies); retry later"
            );
            return Err(Status::resource_exhausted(message));
        }
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }

    fn release(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.limits.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    fn reserve_answer(&self, bytes: usize) -> Result<(), ApiError> {
        let (held, limit) = (&self.limits.answer_bytes, self.limits.max_bytes);
        if held.fetch_add(bytes, Ordering::Relaxed).saturating_add(bytes) > limit {
            held.fetch_sub(bytes, Ordering::Relaxed);
            let message =
                format!("unread answers exceed {limit} bytes (limits.max_held_bodies); retry later");
            return Err(exhausted(message));
        }
        self.answer_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Wraps an answer so that its call stays counted until the answer is sent or the client disconnects.
    ///
    /// # Errors
    /// Returns an error if the unread answers of all calls would exceed `limits.max_held_bodies`.
    pub(super) fn wrap_response(self: Arc<Self>, response: Response) -> Result<Response, ApiError> {
        let (head, body) = response.into_parts();
        let outgoing = CountedResponseBody::new(body, self);
        outgoing.budget.reserve_answer(outgoing.first_bytes())?;
        Ok(Response::from_parts(head, Body::new(outgoing)))
    }
}

impl Drop for CallBudget {
    fn drop(&mut self) {
        self.in_flight.dec();
        self.limits.close(self.token.as_deref());
        self.limits.bytes.fetch_sub(*self.bytes.get_mut(), Ordering::Relaxed);
        self.limits.answer_bytes.fetch_sub(*self.answer_bytes.get_mut(), Ordering::Relaxed);
    }
}

/// Limits a request body in bytes and time.
#[derive(Debug)]
pub(super) struct BodyLimiter {
    budget: Arc<CallBudget>,
    /// Message boundaries of a stream, where each message has its own timeout. `None` if one timeout applies to the
    /// whole body.
    frames: Option<FrameTracker>,
    timeout: Duration,
}

impl BodyLimiter {
    pub(super) fn new(budget: Arc<CallBudget>, is_stream: bool, limits: &BodyLimits) -> Self {
        Self { budget, frames: is_stream.then(FrameTracker::default), timeout: limits.timeout }
    }

    pub(super) fn wrap(self, body: Body) -> Body {
        Body::new(LimitedRequestBody { body, deadline: None, limits: self })
    }

    /// Counts received bytes. Returns whether the timeout restarts, because a message began or ended.
    fn received(&mut self, chunk: &Bytes) -> Result<DeadlineUpdate, Status> {
        self.budget.reserve(chunk.len())?;
        let Some(frames) = &mut self.frames else { return Ok(DeadlineUpdate::Keep) };
        let was_mid_message = frames.is_mid_message();
        let done = frames.read(chunk);
        self.budget.release(done);
        Ok(if done > 0 || !was_mid_message { DeadlineUpdate::Reset } else { DeadlineUpdate::Keep })
    }

    /// Returns whether no timeout applies now, which is the case between two messages of a stream.
    fn is_between_messages(&self) -> bool {
        self.frames.as_ref().is_some_and(|frames| !frames.is_mid_message())
    }
}

/// Effect of a received chunk on the deadline of the next one.
enum DeadlineUpdate {
    Reset,
    Keep,
}

struct LimitedRequestBody {
    body: Body,
    /// Starts at the first pending read.
    deadline: Option<Pin<Box<Sleep>>>,
    limits: BodyLimiter,
}

impl HttpBody for LimitedRequestBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = &mut *self;
        let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) else {
            if this.limits.is_between_messages() {
                return Poll::Pending;
            }
            ready!(
                this.deadline.get_or_insert_with(|| Box::pin(sleep(this.limits.timeout))).as_mut().poll(cx)
            );
            let message = format!(
                "the request did not arrive within {} ms (limits.body_timeout)",
                this.limits.timeout.as_millis()
            );
            return Poll::Ready(Some(Err(axum::Error::new(Status::deadline_exceeded(message)))));
        };
        let Some(Ok(frame)) = frame else { return Poll::Ready(frame) };
        if let Some(chunk) = frame.data_ref() {
            match this.limits.received(chunk) {
                Err(refused) => return Poll::Ready(Some(Err(axum::Error::new(refused)))),
                Ok(DeadlineUpdate::Reset) => this.deadline = None,
                Ok(DeadlineUpdate::Keep) => {}
            }
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Result of polling a body for its next frame.
type PolledFrame = Option<Result<Frame<Bytes>, axum::Error>>;

struct CountedResponseBody {
    body: Body,
    /// First frame, polled in advance. It contains the whole answer if that is a single message.
    first: Option<PolledFrame>,
    ended: bool,
    budget: Arc<CallBudget>,
}

impl CountedResponseBody {
    /// Polls the first frame at once. Messages are encoded only when polled, so otherwise the answer of a client that
    /// does not read would never be counted.
    fn new(mut body: Body, budget: Arc<CallBudget>) -> Self {
        let first = if body.is_end_stream() {
            None
        } else {
            // If pending, the server polls the body again with its own waker.
            match Pin::new(&mut body).poll_frame(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(polled) => Some(polled),
                Poll::Pending => None,
            }
        };
        Self { body, first, ended: false, budget }
    }

    fn first_bytes(&self) -> usize {
        match &self.first {
            Some(Some(Ok(frame))) => frame.data_ref().map_or(0, Bytes::len),
            _ => 0,
        }
    }
}

impl HttpBody for CountedResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let polled = match self.first.take() {
            Some(polled) => polled,
            None if self.ended => None,
            None => ready!(Pin::new(&mut self.body).poll_frame(cx)),
        };
        self.ended = polled.is_none();
        Poll::Ready(polled)
    }

    fn is_end_stream(&self) -> bool {
        self.ended || self.first.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        size_hint_with(&self.body.size_hint(), self.first_bytes())
    }
}
