//! Server-sent events: where they end, and the event with which each API reports an error.
//!
//! Source: the HTML standard, 9.2.6. A line ends with CR, LF or both, and an empty line ends an event.

use axum::body::Bytes;
use axum::http::{HeaderMap, header};
use kvindex_engines::Api;
use serde_json::{Value, json};

/// The longest event that is kept back until it is complete. The last event of Responses repeats the whole answer, and
/// 128,000 tokens have about 500 KiB.
const MAX_EVENT_BYTES: usize = 1 << 20;
/// The starts of the events after which a client expects no more.
const LAST_EVENTS: [&str; 5] = [
    "data: [DONE]",
    "event: message_stop",
    "event: response.completed",
    "event: response.incomplete",
    "event: response.failed",
];
/// Number of bytes at the start of an event that are compared with those.
const START_BYTES: usize = 32;

/// Returns true if a body with these headers consists of events, and is not compressed.
pub(super) fn is_event_stream(headers: &HeaderMap) -> bool {
    let content_type = headers.get(header::CONTENT_TYPE);
    let content_type = content_type.and_then(|value| value.to_str().ok());
    let media_type = content_type.and_then(|value| value.split(';').next());
    let mut encodings = headers.get_all(header::CONTENT_ENCODING).iter();
    media_type.is_some_and(|name| name.trim().eq_ignore_ascii_case("text/event-stream"))
        && encodings.all(|name| name.as_bytes().eq_ignore_ascii_case(b"identity"))
}

/// The form in which a client expects an error within a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ErrorForm {
    /// That of chat and completions, which the engines' other streams use too.
    Chat,
    Responses,
    Messages,
}

impl ErrorForm {
    pub(super) fn of_path(path: &str) -> Self {
        // A stored response can be streamed too.
        if path.starts_with(Api::Responses.path()) {
            Self::Responses
        } else if path.starts_with(Api::Messages.path()) {
            Self::Messages
        } else {
            Self::Chat
        }
    }

    /// Returns the event for `error`, an object with a `message`, in a stream that has had `earlier_events`.
    pub(super) fn event(self, error: &Value, earlier_events: u64) -> String {
        let message = &error["message"];
        let kind = error["type"].as_str().unwrap_or("server_error");
        match self {
            Self::Chat => format!("data: {}\n\n", json!({"error": error})),
            Self::Responses => {
                // The API defines all fields but `error`. OpenAI's client raises an exception only for that one.
                let data = json!({
                    "type": "error",
                    "code": kind,
                    "message": message,
                    "param": null,
                    "sequence_number": earlier_events,
                    "error": error,
                });
                format!("event: error\ndata: {data}\n\n")
            }
            Self::Messages => {
                let kind = match kind {
                    "server_error" => "api_error",
                    other => other,
                };
                let data = json!({"type": "error", "error": {"type": kind, "message": message}});
                format!("event: error\ndata: {data}\n\n")
            }
        }
    }
}

/// Where a stream stands.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum StreamPosition {
    #[default]
    BetweenEvents,
    /// In a comment between two events.
    InComment,
    InLine,
    /// After a line of an event.
    AfterLine,
}

/// Lets only whole events pass, because a client that gets half of one fails on its JSON before it reads the error.
#[derive(Debug, Default)]
pub(super) struct EventBuffer {
    /// The part of the current event that has not been passed on.
    incomplete: Vec<u8>,
    /// Whether the current event is too long, so that a part of it has been passed on.
    is_overlong: bool,
    position: StreamPosition,
    previous_byte: u8,
    /// The first bytes of the current event.
    start: Vec<u8>,
    events: u64,
    has_last_event: bool,
}

impl EventBuffer {
    /// Adds a piece of the stream, and returns the bytes that may pass now. A piece of whole events is not copied.
    pub(super) fn push(&mut self, piece: &Bytes) -> Bytes {
        let mut passing = 0;
        for (index, &byte) in piece.iter().enumerate() {
            self.advance(byte);
            if self.position == StreamPosition::BetweenEvents {
                passing = index + 1;
                self.is_overlong = false;
            }
        }
        let incomplete_bytes = match passing {
            0 => self.incomplete.len() + piece.len(),
            _ => piece.len() - passing,
        };
        if self.is_overlong || incomplete_bytes > MAX_EVENT_BYTES {
            self.is_overlong = true;
            passing = piece.len();
        }
        if passing == 0 {
            self.incomplete.extend_from_slice(piece);
            return Bytes::new();
        }
        let mut earlier = std::mem::replace(&mut self.incomplete, piece[passing..].to_vec());
        if earlier.is_empty() {
            return piece.slice(..passing);
        }
        earlier.extend_from_slice(&piece[..passing]);
        earlier.into()
    }

    /// Lets the current event pass with the next piece, even if it is incomplete then.
    pub(super) fn stop_keeping_event(&mut self) {
        self.is_overlong = true;
    }

    fn advance(&mut self, byte: u8) {
        use StreamPosition::{AfterLine, BetweenEvents, InComment, InLine};
        let previous_byte = std::mem::replace(&mut self.previous_byte, byte);
        if previous_byte == b'\r' && byte == b'\n' {
            return;
        }
        self.position = match (self.position, byte) {
            (BetweenEvents | InComment, b'\r' | b'\n') => BetweenEvents,
            (InLine, b'\r' | b'\n') => AfterLine,
            (AfterLine, b'\r' | b'\n') => {
                self.end_event();
                BetweenEvents
            }
            (BetweenEvents, b':') | (InComment, _) => InComment,
            (BetweenEvents | InLine | AfterLine, _) => InLine,
        };
        if self.position == InLine && self.start.len() < START_BYTES {
            self.start.push(byte);
        }
    }

    fn end_event(&mut self) {
        self.has_last_event |= LAST_EVENTS
            .iter()
            .any(|last| self.start.starts_with(last.as_bytes()));
        self.start.clear();
        self.events += 1;
    }

    /// Returns true if the event that ends an answer has passed.
    pub(super) fn has_last_event(&self) -> bool {
        self.has_last_event
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.incomplete.capacity()
    }

    /// Returns the bytes that are kept back, for a stream that its engine has ended in order.
    pub(super) fn take_rest(&mut self) -> Bytes {
        std::mem::take(&mut self.incomplete).into()
    }

    /// Returns the bytes that end the stream with an error, in place of an incomplete event.
    pub(super) fn error_event(&self, form: ErrorForm, error: &Value) -> Bytes {
        let separator = if self.is_overlong { "\n\n" } else { "" };
        format!("{separator}{}", form.event(error, self.events)).into()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn push_in_pieces(buffer: &mut EventBuffer, text: &str, size: usize) -> String {
        let mut passed = Vec::new();
        for piece in text.as_bytes().chunks(size) {
            passed.extend(buffer.push(&Bytes::copy_from_slice(piece)));
        }
        String::from_utf8(passed).unwrap()
    }

    #[test]
    fn only_whole_events_and_comments_pass_wherever_a_stream_is_split_and_cut() {
        let parts = [
            "data: {}\n\n",
            ": ping\n",
            "event: a\n: b\ndata: c\n\n",
            "data: [DONE]\n\n",
        ];
        for line_end in ["\n", "\r", "\r\n"] {
            let mut whole = String::new();
            for part in parts.map(|part| part.replace('\n', line_end)) {
                for cut in 0..=part.len() - line_end.len() {
                    for size in [1, 2, 7, 1000] {
                        let mut buffer = EventBuffer::default();
                        let sent = format!("{whole}{}", &part[..cut]);
                        assert_eq!(push_in_pieces(&mut buffer, &sent, size), whole, "{sent:?}");
                        assert!(!buffer.has_last_event());
                        assert_eq!(buffer.take_rest(), part[..cut]);
                    }
                }
                whole += &part;
            }
            let mut buffer = EventBuffer::default();
            assert_eq!(push_in_pieces(&mut buffer, &whole, 3), whole);
            assert!(buffer.has_last_event());
            assert_eq!(buffer.events, 3);
        }
    }

    #[test]
    fn overlong_event_passes_and_is_closed_before_an_error() {
        let mut buffer = EventBuffer::default();
        let event = "x".repeat(MAX_EVENT_BYTES + 10_000);
        assert_eq!(push_in_pieces(&mut buffer, &event, 4096), event);
        assert_eq!(buffer.memory_bytes(), 0);
        let error = |buffer: &EventBuffer| buffer.error_event(ErrorForm::Chat, &json!({}));
        assert!(error(&buffer).starts_with(b"\n\ndata: "));
        assert_eq!(push_in_pieces(&mut buffer, "\n\ndata", 4096), "\n\n");
        assert!(error(&buffer).starts_with(b"data: "));
    }
}
