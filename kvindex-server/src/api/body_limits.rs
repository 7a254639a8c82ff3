//! Wrappers that count request bodies and unread answers toward their caller's share of the node's
//! capacity, and limit the time for receiving a request. They bound the memory that slow clients
//! can occupy, and for how long.
//!
//! The limits of `tower-http` do not suffice. Its size limit applies to each body, not to all
//! bodies together. Its timeout restarts with each frame, so slow clients could occupy memory
//! without end.
//!
//! Decoded requests are not counted. They can need as much memory again as their bodies, ten times
//! as much for published events, and for a moment up to 30 MB for an invalid value. Compressed
//! requests are not accepted, so a small body cannot expand to a large one.

use axum::body::{Body, Bytes};
use axum::response::Response;
use futures_util::StreamExt;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use std::collections::VecDeque;
use std::error::Error;
use std::future::{pending, poll_fn};
use std::io::{
    self,
    ErrorKind::{InvalidData, InvalidInput},
};
use std::iter::successors;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use tokio::time::{Sleep, sleep, timeout};
use tonic::Status;

use super::call::Method;
use super::error::ApiError;
use crate::access::{CallBudget, LONG_WORK, MAX_UPLOAD_IN_TURN, Resource, ShareExceeded};
use kvindex_net::size_hint_with;

/// Reads and drops the rest of a refused call's body, up to `max_bytes` and for at most `limit`. If
/// an HTTP/2 call is answered before its body has ended, its stream is reset; after 1,024 resets
/// hyper closes the connection with all its calls.
pub(super) fn discard(body: Body, max_bytes: usize, limit: Duration) {
    if body.is_end_stream() {
        return;
    }
    #[allow(clippy::disallowed_methods, reason = "it only discards a body")]
    tokio::spawn(timeout(limit, async move {
        let mut chunks = body.into_data_stream();
        let mut received = 0;
        // Stop at the first error. The body of a reset stream returns it forever, without yielding.
        while received <= max_bytes
            && let Some(Ok(chunk)) = chunks.next().await
        {
            received += chunk.len();
        }
    }));
}

/// Wraps an answer so that its call counts toward the caller's share until the answer is sent or
/// the client disconnects. The caller is now charged for the answer's actual size instead of the
/// estimate that was reserved earlier.
///
/// # Errors
/// Returns an error if the caller's unread answers would exceed its share of the node's capacity.
pub(super) fn count_response(
    budget: &Arc<CallBudget>,
    response: Response,
) -> Result<Response, ShareExceeded> {
    let (head, body) = response.into_parts();
    let outgoing = CountedResponseBody::new(body, Arc::clone(budget));
    let size = outgoing.first_bytes();
    let reserved = budget.held(Resource::AnswerBytes);
    budget.take(Resource::AnswerBytes, size.saturating_sub(reserved))?;
    budget.release(Resource::AnswerBytes, reserved.saturating_sub(size));
    Ok(Response::from_parts(head, Body::new(outgoing)))
}

/// A request body that is limited in bytes and time.
pub(super) struct LimitedRequestBody {
    body: Body,
    budget: Arc<CallBudget>,
    /// Frames that were received while the query waited for its turn.
    read_ahead: VecDeque<Frame<Bytes>>,
    /// Bytes received so far. They stay charged until the call ends, because the decoder keeps its
    /// buffer.
    received_bytes: usize,
    timeout: Duration,
    /// Timer for `timeout`, started by the first read that returns `Pending`.
    deadline: Option<Pin<Box<Sleep>>>,
    /// Timer for [`MAX_UPLOAD_IN_TURN`], started by the first such read of the call itself.
    turn_deadline: Option<Pin<Box<Sleep>>>,
    /// Whether a long body must still be handed off: true for gRPC, until the body has ended. tonic
    /// decodes a message before any handler runs, whereas the reader of a JSON body moves its call
    /// itself.
    awaits_hand_off: bool,
}

impl LimitedRequestBody {
    pub(super) fn new(
        method: Method,
        body: Body,
        budget: &Arc<CallBudget>,
        timeout: Duration,
    ) -> Self {
        Self {
            body,
            budget: Arc::clone(budget),
            read_ahead: VecDeque::new(),
            received_bytes: 0,
            timeout,
            deadline: None,
            turn_deadline: None,
            awaits_hand_off: method.is_grpc,
        }
    }

    /// Receives the body into a buffer. Returns only if that fails. Cancel safe.
    pub(super) async fn read_ahead(&mut self) -> axum::Error {
        while let Some(received) = poll_fn(|cx| self.poll_receive(cx)).await {
            match received {
                Ok(frame) => self.read_ahead.push_back(frame),
                Err(error) => return error,
            }
        }
        pending().await
    }

    /// Returns the part of the body that is not received yet.
    pub(super) fn into_unread(self) -> Body {
        self.body
    }

    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<PolledFrame> {
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
            ready!(poll_timer(&mut self.deadline, self.timeout, cx));
            let millis = self.timeout.as_millis();
            let message = format!("the request did not arrive within {millis} ms");
            let timed_out = Status::deadline_exceeded(message);
            return Poll::Ready(Some(Err(axum::Error::new(timed_out))));
        };
        match &frame {
            Some(Ok(frame)) => self.charge(frame.data_ref().map_or(0, Bytes::len))?,
            Some(Err(error)) if !is_malformed(error) => self.budget.mark_cancelled(),
            _ => {}
        }
        Poll::Ready(frame)
    }

    /// Counts received bytes toward the caller's share.
    fn charge(&mut self, bytes: usize) -> Result<(), axum::Error> {
        let taken = self.budget.take(Resource::RequestBytes, bytes);
        taken.map_err(|exceeded| axum::Error::new(Status::from(ApiError::from(exceeded))))?;
        self.received_bytes += bytes;
        Ok(())
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<PolledFrame> {
        if self.awaits_hand_off && self.received_bytes > LONG_WORK {
            // Receive the rest on the runtime, and then move the call. Each poll of a long call
            // may start a thread, and a body takes a poll for each read from its socket.
            while let Some(frame) = ready!(self.poll_receive(cx)) {
                self.read_ahead.push_back(frame?);
            }
            self.awaits_hand_off = false;
            self.budget.mark_long();
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        match self.read_ahead.pop_front() {
            Some(frame) => Poll::Ready(Some(Ok(frame))),
            None => self.poll_receive(cx),
        }
    }
}

/// Polls a timer, which starts at the first poll.
fn poll_timer(
    timer: &mut Option<Pin<Box<Sleep>>>,
    duration: Duration,
    cx: &mut Context<'_>,
) -> Poll<()> {
    let timer = timer.get_or_insert_with(|| Box::pin(sleep(duration)));
    timer.as_mut().poll(cx)
}

/// Returns true if hyper could not decode a chunked body. Any other error means that the caller has
/// closed its connection or reset its stream.
fn is_malformed(error: &axum::Error) -> bool {
    successors(error.source(), |&cause| cause.source())
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| matches!(cause.kind(), InvalidInput | InvalidData))
}

impl HttpBody for LimitedRequestBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<PolledFrame> {
        let polled = self.poll_next(cx);
        if polled.is_pending()
            && !self.budget.is_long()
            && poll_timer(&mut self.turn_deadline, MAX_UPLOAD_IN_TURN, cx).is_ready()
        {
            self.budget.end_turn();
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.read_ahead.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let chunks = self.read_ahead.iter().filter_map(Frame::data_ref);
        size_hint_with(&self.body.size_hint(), chunks.map(Bytes::len).sum())
    }
}

/// Result of polling a body for its next frame.
type PolledFrame = Option<Result<Frame<Bytes>, axum::Error>>;

struct CountedResponseBody {
    body: Body,
    /// First frame, polled in advance. It contains the whole answer if that is a single message.
    first: Option<PolledFrame>,
    ended: bool,
    _budget: Arc<CallBudget>,
}

impl CountedResponseBody {
    /// Polls the first frame at once. Messages are encoded only when polled, so otherwise the
    /// answer of a client that does not read would never be counted.
    fn new(mut body: Body, budget: Arc<CallBudget>) -> Self {
        let first = if body.is_end_stream() {
            None
        } else {
            // A no-op waker suffices: if the body is pending, the server polls it again with its
            // own waker.
            match Pin::new(&mut body).poll_frame(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(polled) => Some(polled),
                Poll::Pending => None,
            }
        };
        Self {
            body,
            first,
            ended: false,
            _budget: budget,
        }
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
