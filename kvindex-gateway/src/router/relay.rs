//! Passes an engine's response on to the client, and tells the client if it cannot be completed.
//!
//! The status has been sent by then. So a stream of events gets an error event, and every body is then broken off, which
//! also a client that ignores such events notices.

use axum::body::{Body, BodyDataStream, Bytes};
use axum::response::Response;
use futures_util::{StreamExt, stream};
use kvindex_resilience::Failure;
use std::io;
use std::sync::Arc;

use super::events::{ErrorForm, EventBuffer, is_event_stream};
use crate::budget::Lease;
use crate::fleet::AwaitedParty;
use crate::pipeline::InFlight;
use crate::records::RequestEnd;
use crate::refusal::{Refusal, RefusalReason};

/// A response on its way from an engine to the client.
struct Relay {
    body: BodyDataStream,
    flight: InFlight,
    /// `None` if the body is compressed, or no stream of events.
    events: Option<EventBuffer>,
    error_form: ErrorForm,
    lease: Arc<Lease>,
}

/// What the client gets next.
enum RelayState {
    Passing(Box<Relay>),
    /// An error of the transport.
    BreakingOff,
    Ended,
}

/// Returns an accepted response for the client. The request is in flight until the body ends, or the client leaves.
pub(super) fn relay(
    response: Response,
    flight: InFlight,
    error_form: ErrorForm,
    lease: &Arc<Lease>,
) -> Response {
    let (head, body) = response.into_parts();
    let relay = Relay {
        body: body.into_data_stream(),
        flight,
        events: is_event_stream(&head.headers).then(EventBuffer::default),
        error_form,
        lease: Arc::clone(lease),
    };
    let pieces = stream::unfold(RelayState::Passing(Box::new(relay)), RelayState::next);
    Response::from_parts(head, Body::from_stream(pieces.fuse()))
}

/// Returns the error that makes the server break a response off.
pub(super) async fn break_off() -> io::Error {
    // Yield once, so that the server sends its buffered bytes before the error. It does so only while the body is
    // pending.
    tokio::task::yield_now().await;
    io::Error::other("the response is incomplete")
}

impl RelayState {
    async fn next(mut self) -> Option<(io::Result<Bytes>, Self)> {
        loop {
            let mut relay = match self {
                Self::Passing(relay) => relay,
                Self::BreakingOff => return Some((Err(break_off().await), Self::Ended)),
                Self::Ended => return None,
            };
            let (bytes, state) = match relay.read().await {
                Ok(Some(piece)) => (relay.pass(piece), Self::Passing(relay)),
                Ok(None) => (relay.finish(), Self::Ended),
                // The client has the whole answer.
                Err(_) if relay.flight.has_last_event() => (relay.finish(), Self::Ended),
                Err(cause) => (relay.interrupt(cause), Self::BreakingOff),
            };
            if !bytes.is_empty() {
                return Some((Ok(bytes), state));
            }
            self = state;
        }
    }
}

impl Relay {
    /// Waits for the next piece of the engine. Returns `None` at the end of the body.
    async fn read(&mut self) -> Result<Option<Bytes>, Failure> {
        self.flight.wait_for(AwaitedParty::Engine);
        let signals = &self.flight.attempts().signals;
        let piece = tokio::select! {
            biased;
            piece = self.body.next() => piece.transpose().map_err(|_| Failure::Broken),
            () = signals.should_end() => Err(Failure::Left),
        };
        self.flight.wait_for(AwaitedParty::Client);
        piece
    }

    /// Returns the bytes that the client gets for a piece.
    fn pass(&mut self, piece: Bytes) -> Bytes {
        self.flight.on_piece(&piece);
        let Some(events) = &mut self.events else {
            return piece;
        };
        let bytes_before = events.memory_bytes();
        // Once the memory budget is exceeded, stop buffering the incomplete event. Otherwise each accepted stream could
        // grow by an event of the maximum size.
        if bytes_before > 0 && self.lease.is_budget_exceeded() {
            events.stop_keeping_event();
        }
        let passing = events.push(&piece, self.flight.response().incomplete_bytes());
        if events.memory_bytes() != bytes_before {
            self.lease.set_request_bytes(events.memory_bytes());
        }
        passing
    }

    /// Returns the last bytes of a complete response.
    fn finish(&mut self) -> Bytes {
        self.flight.complete();
        let rest = self.events.as_mut().map(EventBuffer::take_rest);
        rest.unwrap_or_default()
    }

    /// Returns the last bytes of an incomplete response: an error event, if the body can have one.
    fn interrupt(&mut self, cause: Failure) -> Bytes {
        self.flight.end(RequestEnd::EngineFailed(Some(cause)));
        let Some(events) = &self.events else {
            return Bytes::new();
        };
        let what = match cause {
            Failure::Left => "the engine stopped generating",
            _ => "the connection to the engine broke",
        };
        let message = format!("{what} before the answer was complete; send the request again");
        let body = Refusal::new(RefusalReason::EngineFailed, message).body();
        events.error_event(
            self.error_form,
            &body["error"],
            self.flight.response().event_count(),
        )
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        // The lease is that of the connection, which may serve further requests.
        self.lease.set_request_bytes(0);
    }
}
