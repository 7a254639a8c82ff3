//! Buffers server-sent events until they are complete.

use axum::body::Bytes;
use axum::http::{HeaderMap, header};
use serde_json::Value;

use crate::response::ErrorForm;

/// Maximum size of a buffered event. The last event of the Responses API repeats the whole output,
/// and 128,000 tokens take about 500 KiB.
const MAX_EVENT_BYTES: usize = 1 << 20;

/// Returns true if the headers describe an uncompressed SSE stream.
pub(super) fn is_event_stream(headers: &HeaderMap) -> bool {
    let content_type = headers.get(header::CONTENT_TYPE);
    let content_type = content_type.and_then(|value| value.to_str().ok());
    let media_type = content_type.and_then(|value| value.split(';').next());
    let mut encodings = headers.get_all(header::CONTENT_ENCODING).iter();
    media_type.is_some_and(|name| name.trim().eq_ignore_ascii_case("text/event-stream"))
        && encodings.all(|name| name.as_bytes().eq_ignore_ascii_case(b"identity"))
}

/// Buffers each event until it is complete. A client that receives a partial event fails to parse
/// its JSON, and never reads the error that follows.
#[derive(Debug, Default)]
pub(super) struct EventBuffer {
    /// The part of the current event that is not forwarded yet.
    incomplete: Vec<u8>,
    /// Whether the current event is too long to buffer, and is forwarded in parts.
    is_overlong: bool,
}

impl EventBuffer {
    /// Adds a chunk of the stream, and returns the bytes to forward now. `incomplete_bytes` comes
    /// from a [`ResponseReader`](crate::response::ResponseReader) that has read the chunk. A chunk
    /// of whole events is not copied.
    pub(super) fn push(&mut self, piece: &Bytes, incomplete_bytes: usize) -> Bytes {
        let mut passing = piece.len().saturating_sub(incomplete_bytes);
        if passing > 0 {
            self.is_overlong = false;
        }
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

    /// Stops buffering the current event. It is forwarded with the next chunk, even if still
    /// incomplete.
    pub(super) fn stop_keeping_event(&mut self) {
        self.is_overlong = true;
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.incomplete.capacity()
    }

    /// Takes the buffered bytes, after the engine ended the stream normally.
    pub(super) fn take_rest(&mut self) -> Bytes {
        std::mem::take(&mut self.incomplete).into()
    }

    /// Returns the bytes that end the stream with an error, in place of an incomplete event.
    pub(super) fn error_event(&self, form: ErrorForm, error: &Value, earlier_events: u64) -> Bytes {
        let separator = if self.is_overlong { "\n\n" } else { "" };
        format!("{separator}{}", form.event(error, earlier_events)).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::response::ResponseReader;
    use serde_json::json;

    fn push_in_pieces(
        (buffer, reader): &mut (EventBuffer, ResponseReader),
        text: &str,
        size: usize,
    ) -> String {
        let mut passed = Vec::new();
        for piece in text.as_bytes().chunks(size) {
            reader.read(piece);
            passed.extend(buffer.push(&Bytes::copy_from_slice(piece), reader.incomplete_bytes()));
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
                        let mut stream = Default::default();
                        let sent = format!("{whole}{}", &part[..cut]);
                        assert_eq!(push_in_pieces(&mut stream, &sent, size), whole, "{sent:?}");
                        assert_eq!(stream.0.take_rest(), part[..cut]);
                    }
                }
                whole += &part;
            }
            let mut stream = Default::default();
            assert_eq!(push_in_pieces(&mut stream, &whole, 3), whole);
            assert_eq!(stream.1.event_count(), 3);
        }
    }

    #[test]
    fn overlong_event_passes_and_is_closed_before_an_error() {
        let mut stream = Default::default();
        let event = format!("data: {}", "x".repeat(MAX_EVENT_BYTES + 10_000));
        assert_eq!(push_in_pieces(&mut stream, &event, 4096), event);
        assert_eq!(stream.0.memory_bytes(), 0);
        let error = |buffer: &EventBuffer| buffer.error_event(ErrorForm::Chat, &json!({}), 0);
        assert!(error(&stream.0).starts_with(b"\n\ndata: "));
        assert_eq!(push_in_pieces(&mut stream, "\n\ndata", 4096), "\n\n");
        assert!(error(&stream.0).starts_with(b"data: "));
    }
}
