//! Wrappers that count request bodies and unread answers toward their caller's share of the node's
//! capacity, and limit the time for receiving a request. They bound the memory that slow clients
//! can occupy, and for how long.

use axum::body::{Body, Bytes};
use axum::response::Response;
use futures_util::StreamExt;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use tokio::time::{Sleep, sleep, timeout};
use tonic::Status;

use super::error::ApiError;
use crate::access::{CallBudget, LONG_WORK, Resource, ShareExceeded};
use kvindex_net::size_hint_with;

/// Reads and drops the rest of a refused call's body, up to `max_bytes` and for at most `limit`. If
/// an HTTP/2 call is answered before its body has ended, its stream is reset; after 1,024 resets
/// hyper closes the connection with all its calls.
pub(super) fn discard(body: Body, max_bytes: usize, limit: Duration) {
    if body.is_end_stream() {
        return;
    }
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

/// Limits a request body in bytes and time.
#[derive(Debug)]
pub(super) struct BodyLimiter {
    budget: Arc<CallBudget>,
    /// Bytes received so far. They stay charged until the call ends, because the decoder keeps its
    /// buffer.
    received_bytes: usize,
    timeout: Duration,
}

impl BodyLimiter {
    pub(super) fn new(budget: &Arc<CallBudget>, timeout: Duration) -> Self {
        Self {
            budget: Arc::clone(budget),
            received_bytes: 0,
            timeout,
        }
    }

    pub(super) fn wrap(self, body: Body) -> Body {
        Body::new(LimitedRequestBody {
            body,
            deadline: None,
            limits: self,
        })
    }

    /// Counts received bytes toward the caller's share.
    fn received(&mut self, chunk: &Bytes) -> Result<(), Status> {
        let taken = self.budget.take(Resource::RequestBytes, chunk.len());
        taken.map_err(ApiError::from)?;
        self.received_bytes += chunk.len();
        if self.received_bytes > LONG_WORK {
            // Mark the call as long, which moves it off the runtime's threads. This must happen
            // here, because tonic decodes the message before any handler runs.
            self.budget.mark_long();
        }
        Ok(())
    }
}

struct LimitedRequestBody {
    body: Body,
    /// Timer for receiving the body, started by the first read that returns `Pending`.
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
            ready!(
                this.deadline
                    .get_or_insert_with(|| Box::pin(sleep(this.limits.timeout)))
                    .as_mut()
                    .poll(cx)
            );
            let message = format!(
                "the request did not arrive within {} ms",
                this.limits.timeout.as_millis()
            );
            return Poll::Ready(Some(Err(axum::Error::new(Status::deadline_exceeded(
                message,
            )))));
        };
        let Some(Ok(frame)) = frame else {
            return Poll::Ready(frame);
        };
        if let Some(chunk) = frame.data_ref()
            && let Err(refused) = this.limits.received(chunk)
        {
            return Poll::Ready(Some(Err(axum::Error::new(refused))));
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
