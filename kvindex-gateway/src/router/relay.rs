//! Passes an engine's response on to the client, and tells the client if it cannot be completed.
//!
//! The status has been sent by then. So a stream of events gets an error event, and every body is then broken off, which
//! also a client that ignores such events notices.

use axum::body::{Body, BodyDataStream, Bytes};
use axum::response::Response;
use futures_util::{StreamExt, stream};
use kvindex_resilience::{Failure, Outcome};
use std::io;
use std::sync::Arc;

use super::events::{ErrorForm, EventBuffer, is_event_stream};
use crate::access_log::RequestEnd;
use crate::budget::Lease;
use crate::fleet::AwaitedParty;
use crate::pipeline::InFlight;
use crate::refusal::{Refusal, RefusalReason};

/// Why a response ends before it is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Interruption {
    /// The connection to the engine has broken.
    ConnectionLost,
    /// The engine has been silent for long while its peers worked.
    EngineHangs,
}

impl Interruption {
    fn failure(self) -> Failure {
        match self {
            Self::ConnectionLost => Failure::Broken,
            Self::EngineHangs => Failure::Left,
        }
    }

    fn refusal(self) -> Refusal {
        let message = match self {
            Self::ConnectionLost => {
                "the connection to the engine broke before the answer was complete; send the request again"
            }
            Self::EngineHangs => {
                "the engine stopped generating before the answer was complete; send the request again"
            }
        };
        Refusal::new(RefusalReason::EngineFailed, message)
    }
}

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
    // The server sends what it has buffered only while the body has nothing for it.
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
                Err(_) if relay.has_last_event() => (relay.finish(), Self::Ended),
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
    async fn read(&mut self) -> Result<Option<Bytes>, Interruption> {
        self.flight.wait_for(AwaitedParty::Engine);
        let signals = &self.flight.attempts().signals;
        let piece = tokio::select! {
            biased;
            piece = self.body.next() => piece.transpose().map_err(|_| Interruption::ConnectionLost),
            () = signals.should_end() => Err(Interruption::EngineHangs),
        };
        self.flight.wait_for(AwaitedParty::Client);
        piece
    }

    fn has_last_event(&self) -> bool {
        let events = self.events.as_ref();
        events.is_some_and(EventBuffer::has_last_event)
    }

    /// Returns the bytes that the client gets for a piece.
    fn pass(&mut self, piece: Bytes) -> Bytes {
        let Some(events) = &mut self.events else {
            self.flight.on_piece(&piece);
            return piece;
        };
        let bytes_before = events.memory_bytes();
        // Otherwise each accepted stream could grow by an event of the maximum size.
        if bytes_before > 0 && self.lease.is_budget_exceeded() {
            events.stop_keeping_event();
        }
        let passing = events.push(&piece);
        if events.memory_bytes() != bytes_before {
            self.lease.set_request_bytes(events.memory_bytes());
        }
        if !passing.is_empty() {
            self.flight.on_piece(&passing);
        }
        passing
    }

    /// Returns the last bytes of a complete response.
    fn finish(&mut self) -> Bytes {
        let rest = self.events.as_mut().map(EventBuffer::take_rest);
        let rest = rest.unwrap_or_default();
        if !rest.is_empty() {
            self.flight.on_piece(&rest);
        }
        self.flight.record().end(RequestEnd::Served);
        self.flight.complete();
        rest
    }

    /// Returns the last bytes of an incomplete response: an error event, if the body can have one.
    fn interrupt(&mut self, cause: Interruption) -> Bytes {
        self.flight.record().end(RequestEnd::EngineFailed);
        self.flight.fail(Outcome::Failed {
            failure: cause.failure(),
            may_retry: false,
        });
        let Some(events) = &self.events else {
            return Bytes::new();
        };
        events.error_event(self.error_form, &cause.refusal().body()["error"])
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        // Many clients leave after the last event, before the body ends.
        if self.has_last_event() {
            self.flight.complete();
        }
        // The lease is that of the connection, which may serve further requests.
        self.lease.set_request_bytes(0);
    }
}
