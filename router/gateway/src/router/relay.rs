//! Relays an engine's response to the client, and signals an error if the response cannot be
//! completed.
//!
//! The status is already sent by then, so an SSE stream receives an error event. Every incomplete
//! body is then aborted, so that even a client that ignores such events notices.
//!
//! Only whole events are passed on, which delays nothing, because a client acts on no incomplete
//! event. If the engine dies, the incomplete event is dropped. Ending it with an empty line would
//! make OpenAI's and Anthropic's clients fail on its JSON, and never read the error. The stream
//! cannot continue at another engine, because that needs the generated token ids, and the state of
//! the parsers for tools and reasoning.
//!
//! # Limits
//!
//! - An event of more than 1 MiB passes in parts, and so does any incomplete event while the memory
//!   budget is exceeded. If it is cut, the client gets that part before the error event.
//! - A response that is compressed or not streamed gets no error event. It is only aborted.
//! - A body that ends in order counts as complete, unless it is a stream of a known API without its
//!   last event and its finish reasons.

use axum::body::{Body, BodyDataStream, Bytes};
use axum::response::Response;
use futures_util::{StreamExt, stream};
use kvindex_resilience::Failure;
use std::io;
use std::sync::Arc;

use super::events::{EventBuffer, is_event_stream};
use crate::budget::Lease;
use crate::fleet::AwaitedParty;
use crate::pipeline::InFlight;
use crate::records::RequestEnd;
use crate::refusal::Refusal;
use crate::response::ErrorForm;

/// A response on its way from an engine to the client.
struct Relay {
    body: BodyDataStream,
    flight: InFlight,
    /// The buffer for partial events; `None` if the body is compressed, or not an SSE stream.
    events: Option<EventBuffer>,
    error_form: ErrorForm,
    lease: Arc<Lease>,
}

/// The state of the response body that the client reads.
enum RelayState {
    Passing(Box<Relay>),
    /// The next item is a transport error, which aborts the response.
    BreakingOff,
    Ended,
}

/// Wraps an accepted response for relaying. The request stays in flight until the body ends or the
/// client disconnects.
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

/// Returns the error that makes the server abort a response.
pub(super) fn break_off() -> io::Error {
    io::Error::other("the response is incomplete")
}

impl RelayState {
    async fn next(mut self) -> Option<(io::Result<Bytes>, Self)> {
        loop {
            let mut relay = match self {
                Self::Passing(relay) => relay,
                Self::BreakingOff => return Some((Err(break_off()), Self::Ended)),
                Self::Ended => return None,
            };
            let (bytes, state) = match relay.read().await {
                Ok(Some(piece)) => (relay.pass(piece), Self::Passing(relay)),
                Ok(None) => relay.finish(),
                // Ignore an error after the last event, because the response is complete.
                Err(_) if relay.flight.has_last_event() => relay.finish(),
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
    /// Waits for the engine's next chunk. Returns `None` at the end of the body.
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

    /// Processes a chunk, and returns the bytes to send to the client.
    fn pass(&mut self, piece: Bytes) -> Bytes {
        self.flight.on_piece(&piece);
        let Some(events) = &mut self.events else {
            return piece;
        };
        let bytes_before = events.memory_bytes();
        // Once the memory budget is exceeded, stop buffering the incomplete event. Otherwise each
        // accepted stream could grow by an event of the maximum size.
        if bytes_before > 0 && self.lease.is_budget_exceeded() {
            events.stop_keeping_event();
        }
        let passing = events.push(&piece, self.flight.response().incomplete_bytes());
        if events.memory_bytes() != bytes_before {
            self.lease.set_request_bytes(events.memory_bytes());
        }
        passing
    }

    /// Returns the last bytes of a body that the engine has ended, and what follows them.
    fn finish(&mut self) -> (Bytes, RelayState) {
        if let Err(cause) = self.flight.complete() {
            return (self.interrupt(cause), RelayState::BreakingOff);
        }
        let rest = self.events.as_mut().map(EventBuffer::take_rest);
        (rest.unwrap_or_default(), RelayState::Ended)
    }

    /// Returns the last bytes of an incomplete response: an error event, if the body can have one.
    fn interrupt(&mut self, cause: Failure) -> Bytes {
        self.flight.end(RequestEnd::EngineFailed(Some(cause)));
        let Some(events) = &self.events else {
            return Bytes::new();
        };
        let body = Refusal::incomplete_answer(cause).body();
        events.error_event(
            self.error_form,
            &body["error"],
            self.flight.response().event_count(),
        )
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        // Stop counting the buffer against the lease (the connection's share of the memory budget),
        // which may outlive this request.
        self.lease.set_request_bytes(0);
    }
}
