//! Parses an engine's response into typed events as it streams through, without buffering it.
//!
//! A stream is split into server-sent events as in the HTML standard, 9.2.6: a line ends with CR,
//! LF or both, and an empty line ends an event. Each event is classified by its first bytes, so its
//! length and its text do not matter:
//!
//! ```text
//! : keep-alive                        (nothing)
//! event: response.created …           (nothing: the engine has not computed anything yet)
//! event: response.output_item.added … FirstToken, Output { tokens: 1 }
//! event: response.output_text.delta … Output { tokens: 1 }
//! event: response.failed …            Error(500), End
//! ```

mod error_form;
mod usage;

use axum::http::StatusCode;
use memchr::memchr2;
use std::collections::VecDeque;

pub(crate) use error_form::ErrorForm;
use usage::UsageScanner;

/// Number of leading bytes of a response that are kept to find its id.
const HEAD_BYTES: usize = 1024;
/// Number of bytes at the start of an event that decide its kind.
const START_BYTES: usize = 96;

/// The prefixes that identify a body as a stream of server-sent events: a comment or a field.
const STREAM_STARTS: [&str; 5] = [":", "data:", "event:", "id:", "retry:"];
/// The kinds of the named events that carry no token. The Messages and Responses APIs send the
/// filler events even before any computation.
const EVENT_NAMES: [(&str, EventKind); 10] = [
    ("message_start", EventKind::Filler),
    ("ping", EventKind::Filler),
    ("response.created", EventKind::Filler),
    ("response.queued", EventKind::Filler),
    ("response.in_progress", EventKind::Filler),
    ("message_stop", EventKind::Last),
    ("response.completed", EventKind::Last),
    ("response.incomplete", EventKind::Last),
    ("error", EventKind::Error),
    ("response.failed", EventKind::LastError),
];
/// The kinds of the chat and completions events that carry no token, keyed by the prefix of their
/// data.
const DATA_STARTS: [(&str, EventKind); 3] = [
    ("[DONE]", EventKind::Last),
    (r#"{"error""#, EventKind::Error),
    (r#"{"object":"error""#, EventKind::Error),
];

/// An event observed in a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResponseEvent {
    /// The engine has computed the prompt. Emitted once, before any `Output`.
    FirstToken,
    /// The engine has sent a part of its answer.
    Output {
        /// The number of server-sent events, each of which carries about one token; 0 if the
        /// response is not streamed.
        tokens: u64,
    },
    /// The token counts that the engine has reported so far. They replace earlier ones, and never
    /// come before the first token.
    Usage(ResponseUsage),
    /// A stream sent its final event. Other bodies end only with their connection.
    End,
    /// A stream reported an error. Contains the error's own status, or else the usual one for its
    /// type.
    Error(StatusCode),
}

/// The tokens of a request by the engine's own count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ResponseUsage {
    /// All tokens of the prompt, also the cached ones.
    pub(crate) tokens: Option<u64>,
    /// Tokens that the engine had cached.
    pub(crate) cached: Option<u64>,
    /// Generated tokens; `None` unless the numbers are final.
    pub(crate) output: Option<u64>,
    /// Whether no later event can change the numbers.
    pub(crate) is_final: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EventKind {
    Filler,
    Token,
    Last,
    Error,
    LastError,
}

/// The format of a response body. It is detected from the first bytes, because the `content-type`
/// may be unavailable when kvindex runs as a proxy's endpoint picker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum BodyFormat {
    /// Too few bytes have arrived to decide. They are buffered in `start`.
    #[default]
    Unknown,
    Events,
    Other,
}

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

/// An incremental parser for a response with a 2xx status. Uses less than 2 KiB.
#[derive(Debug, Default)]
pub(crate) struct ResponseReader {
    format: BodyFormat,
    position: StreamPosition,
    /// Whether the last byte was a CR, so that a following LF belongs to the same line ending.
    follows_cr: bool,
    /// The first bytes of the response, without comments.
    head: Vec<u8>,
    /// The first bytes of the current event.
    start: Vec<u8>,
    incomplete_bytes: usize,
    event_count: u64,
    has_output: bool,
    has_ended: bool,
    scanner: UsageScanner,
    /// The usage of the last [`ResponseEvent::Usage`].
    usage: ResponseUsage,
    unread: VecDeque<ResponseEvent>,
}

impl EventKind {
    fn classify(start: &[u8]) -> Self {
        let value_of = |field: &[u8]| {
            let mut lines = start.split(|byte| *byte == b'\n');
            lines.find_map(|line| Some(line.strip_prefix(field)?.trim_ascii()))
        };
        let name = value_of(b"event:").unwrap_or_default();
        let data = value_of(b"data:").unwrap_or_default();
        let by_name = EVENT_NAMES
            .iter()
            .find(|(known, _)| name == known.as_bytes());
        let by_data = || {
            DATA_STARTS
                .iter()
                .find(|(known, _)| data.starts_with(known.as_bytes()))
        };
        by_name
            .or_else(by_data)
            .map_or(Self::Token, |(_, kind)| *kind)
    }
}

impl BodyFormat {
    fn detect(start: &[u8]) -> Self {
        let mut starts = STREAM_STARTS.iter().map(|known| known.as_bytes());
        if starts.clone().any(|known| start.starts_with(known)) {
            Self::Events
        } else if starts.any(|known| known.starts_with(start)) {
            Self::Unknown
        } else {
            Self::Other
        }
    }
}

impl ResponseReader {
    /// Reads the next piece of the body. Retrieve the resulting events with
    /// [`next_event`](Self::next_event). O(bytes).
    pub(crate) fn read(&mut self, piece: &[u8]) {
        match self.format {
            BodyFormat::Events => self.read_events(piece),
            BodyFormat::Other => self.read_other(piece),
            BodyFormat::Unknown => self.read_first_bytes(piece),
        }
    }

    /// Records the end of the body. A last event counts even if it lacks its empty line, but not if
    /// it ends within its JSON.
    pub(crate) fn finish(&mut self) {
        let is_in_event = matches!(
            self.position,
            StreamPosition::InLine | StreamPosition::AfterLine
        );
        if is_in_event && !self.scanner.is_within_json() {
            self.position = StreamPosition::BetweenEvents;
            self.end_event(&[]);
        }
    }

    /// Returns true if a [finished](Self::finish) stream lacks its last event, and a finish reason
    /// for one of its `sequences`. A body that is no stream cannot show that.
    pub(crate) fn is_cut(&self, sequences: u32) -> bool {
        let has_finished =
            self.scanner.finished_sequences() >= sequences && !self.scanner.is_within_json();
        self.format != BodyFormat::Other && !self.has_ended && !has_finished
    }

    /// Returns the oldest event that was not returned yet.
    pub(crate) fn next_event(&mut self) -> Option<ResponseEvent> {
        self.unread.pop_front()
    }

    /// Returns how many of the last bytes belong to an event or a comment that is not complete.
    pub(crate) fn incomplete_bytes(&self) -> usize {
        self.incomplete_bytes
    }

    /// Returns the number of complete server-sent events so far.
    pub(crate) fn event_count(&self) -> u64 {
        self.event_count
    }

    /// Returns the first id in the response.
    pub(crate) fn id(&self) -> Option<String> {
        let head = String::from_utf8_lossy(&self.head);
        let (id, _) = head
            .split_once(r#""id":"#)?
            .1
            .trim_start()
            .strip_prefix('"')?
            .split_once('"')?;
        Some(id.into())
    }

    fn read_first_bytes(&mut self, mut piece: &[u8]) {
        if self.start.is_empty() {
            // Skip leading whitespace, which serves as a keep-alive for a non-streaming response.
            piece = piece.trim_ascii_start();
        }
        let earlier = self.start.clone();
        keep(&mut self.start, piece, START_BYTES);
        self.format = BodyFormat::detect(&self.start);
        if self.format == BodyFormat::Unknown {
            self.incomplete_bytes = self.start.len();
            return;
        }
        self.start.clear();
        self.incomplete_bytes = 0;
        self.read(&earlier);
        self.read(piece);
    }

    fn read_other(&mut self, piece: &[u8]) {
        if piece.is_empty() {
            return;
        }
        keep(&mut self.head, piece, HEAD_BYTES);
        self.scanner.read(piece);
        self.add_output(0);
        self.add_usage();
    }

    fn read_events(&mut self, piece: &[u8]) {
        let mut event_start = 0;
        let mut line_start = 0;
        self.incomplete_bytes += piece.len();
        while let Some(length) = memchr2(b'\n', b'\r', &piece[line_start..]) {
            let line_end = line_start + length;
            self.read_line(&piece[line_start..line_end]);
            line_start = line_end + 1;
            if self.read_line_end(piece[line_end]) {
                self.end_event(&piece[event_start..line_start]);
                event_start = line_start;
            }
            if self.position == StreamPosition::BetweenEvents {
                self.incomplete_bytes = piece.len() - line_start;
            }
        }
        self.read_line(&piece[line_start..]);
        self.scanner.read(&piece[event_start..]);
    }

    /// Reads a line, or a part of one, without its line ending.
    fn read_line(&mut self, text: &[u8]) {
        let Some(first_byte) = text.first() else {
            return;
        };
        self.follows_cr = false;
        self.position = match (self.position, first_byte) {
            (StreamPosition::BetweenEvents, b':') | (StreamPosition::InComment, _) => {
                StreamPosition::InComment
            }
            _ => StreamPosition::InLine,
        };
        if self.position == StreamPosition::InLine {
            keep(&mut self.start, text, START_BYTES);
            keep(&mut self.head, text, HEAD_BYTES);
        }
    }

    /// Reads a CR or an LF. Returns true if it ends an event.
    fn read_line_end(&mut self, byte: u8) -> bool {
        let follows_cr = std::mem::replace(&mut self.follows_cr, byte == b'\r');
        if follows_cr && byte == b'\n' {
            return false;
        }
        let ends_event = self.position == StreamPosition::AfterLine;
        self.position = if self.position == StreamPosition::InLine {
            keep(&mut self.start, b"\n", START_BYTES);
            StreamPosition::AfterLine
        } else {
            StreamPosition::BetweenEvents
        };
        ends_event
    }

    /// Ends the current event, whose last bytes are `unscanned`.
    fn end_event(&mut self, unscanned: &[u8]) {
        let mut kind = EventKind::classify(&self.start);
        self.start.clear();
        self.event_count += 1;
        let is_error = matches!(kind, EventKind::Error | EventKind::LastError);
        if is_error || !self.scanner.may_skip(unscanned) {
            self.scanner.read(unscanned);
        }
        let error_status = self.scanner.take_error_status();
        // A Responses API stream need not name its events, so recognize the last one by its usage.
        if kind == EventKind::Token && self.scanner.has_last_response() {
            kind = EventKind::Last;
        }
        let is_last = matches!(kind, EventKind::Last | EventKind::LastError) && !self.has_ended;
        self.has_ended |= is_last;
        match kind {
            EventKind::Token => self.add_output(1),
            EventKind::Last => self.add_output(0),
            EventKind::Filler | EventKind::Error | EventKind::LastError => {}
        }
        self.add_usage();
        if is_error {
            self.unread.push_back(ResponseEvent::Error(error_status));
        }
        if is_last {
            self.unread.push_back(ResponseEvent::End);
        }
    }

    fn add_output(&mut self, tokens: u64) {
        if !self.has_output {
            self.has_output = true;
            self.unread.push_back(ResponseEvent::FirstToken);
        }
        match self.unread.back_mut() {
            Some(ResponseEvent::Output { tokens: earlier }) => *earlier += tokens,
            _ => self.unread.push_back(ResponseEvent::Output { tokens }),
        }
    }

    /// Adds an event if the usage has changed.
    fn add_usage(&mut self) {
        let is_final = self.has_ended || self.format == BodyFormat::Other;
        let usage = ResponseUsage {
            tokens: self.scanner.prompt_tokens(),
            cached: self.scanner.cached_tokens(),
            output: self.scanner.output_tokens().filter(|_| is_final),
            is_final,
        };
        let has_counts = usage.tokens.or(usage.cached).or(usage.output).is_some();
        if self.has_output && has_counts && usage != self.usage {
            self.usage = usage;
            self.unread.push_back(ResponseEvent::Usage(usage));
        }
    }
}

/// Appends as much of `bytes` as fits within `limit`.
fn keep(kept: &mut Vec<u8>, bytes: &[u8], limit: usize) {
    let free = limit - kept.len();
    kept.extend_from_slice(&bytes[..bytes.len().min(free)]);
}

#[cfg(test)]
mod tests {
    use super::ResponseEvent::{End, Error, FirstToken, Output, Usage};
    use super::*;

    const CREATED: &str = "event: response.created\ndata: {\"response\":{\"id\": \"resp_1\"}}\n\n";
    const COMMENT: &str = ": keep-alive\n\n";
    /// A token event whose text looks like an error.
    const TOKEN: &str = "data: {\"text\":\"\\nevent: error\"}\n\n";

    /// Returns a body's events other than `Output`, and its total output tokens. Panics if either
    /// depends on chunk boundaries or on the style of line endings.
    fn events(body: &str) -> (Vec<ResponseEvent>, u64) {
        let read = |body: &str, size: usize| {
            let mut reader = ResponseReader::default();
            body.as_bytes()
                .chunks(size)
                .for_each(|piece| reader.read(piece));
            reader.finish();
            let mut shown = Vec::new();
            let mut sum = 0;
            while let Some(event) = reader.next_event() {
                match event {
                    Output { tokens } => sum += tokens,
                    other => shown.push(other),
                }
            }
            (shown, sum)
        };
        let whole = read(body, body.len());
        for size in [1, 2, 7, 4096] {
            assert_eq!(read(body, size), whole, "pieces of {size}: {body:.200}");
            assert_eq!(
                read(&body.replace('\n', "\r\n"), size),
                whole,
                "CRLF: {body:.200}"
            );
        }
        whole
    }

    fn last_usage(body: &str) -> Option<ResponseUsage> {
        events(body)
            .0
            .into_iter()
            .rev()
            .find_map(|event| match event {
                Usage(usage) => Some(usage),
                _ => None,
            })
    }

    #[test]
    fn complete_event_is_returned_before_an_incomplete_one() {
        let mut reader = ResponseReader::default();
        reader.read(b"data: {\"choices\": []}\n\ndata: [DO");
        assert_eq!(reader.next_event(), Some(FirstToken));
        assert_eq!(reader.incomplete_bytes(), 9);
    }

    #[test]
    fn usage_of_every_api_is_read() {
        let start = "event: message_start\ndata: {\"usage\":{\"input_tokens\":26,\"cache_read_input_tokens\":64}}\n\n";
        let deltas = "event: content_block_delta\ndata: {\"delta\":{}}\n\n".repeat(1000);
        // SGLang echoes the tools after the usage.
        let last_response = format!(
            "data: {{\"response\":{{\"usage\":{{\"input_tokens\":90,\
             \"input_tokens_details\":{{\"cached_tokens\":64}}}},\"tools\":\"{}\"}}}}\n\n",
            "a".repeat(10_000)
        );
        for body in [
            r#"{"usage":{"prompt_tokens":90,"prompt_tokens_details":{"cached_tokens": 64}}}"#,
            r#"{"usage":{"input_tokens":90,"input_tokens_details":{"cached_tokens":64}}}"#,
            r#"{"usage":{"input_tokens":10,"cache_read_input_tokens":64,"cache_creation_input_tokens":16}}"#,
            r#"  {"text":"\"cached_tokens\":7","meta_info":{"prompt_tokens": 90,"cached_tokens":64}}"#,
            &format!("{start}{deltas}event: message_stop\n\n"),
            &format!("{CREATED}{TOKEN}event: response.incomplete\n{last_response}"),
            &format!("{TOKEN}{last_response}"),
        ] {
            let expected = ResponseUsage {
                tokens: Some(90),
                cached: Some(64),
                output: None,
                is_final: true,
            };
            assert_eq!(last_usage(body), Some(expected), "{body:.200}");
        }
        assert_eq!(
            last_usage(start),
            None,
            "the client left before the first token"
        );
    }

    #[test]
    fn only_output_counts_as_output() {
        let added = "event: response.output_item.added\n\n";
        for (body, expected, tokens) in [
            (format!("{COMMENT}{CREATED}event: ping\n\n"), &[][..], 0),
            ("\n  ".to_owned(), &[], 0),
            (format!("{TOKEN}{COMMENT}{TOKEN}"), &[FirstToken], 2),
            (format!("{CREATED}{added}"), &[FirstToken], 1),
            (
                format!("{TOKEN}id: 7\ndata:[DONE]\n\n"),
                &[FirstToken, End],
                1,
            ),
            ("done: a text\n\n".to_owned(), &[FirstToken], 0),
        ] {
            assert_eq!(events(&body), (expected.to_vec(), tokens), "{body}");
        }
        let mut reader = ResponseReader::default();
        reader.read(format!("{COMMENT}{CREATED}").as_bytes());
        assert_eq!(reader.id().as_deref(), Some("resp_1"));
    }

    #[test]
    fn error_and_its_status_are_found_in_an_event_of_any_length() {
        let longest = kvindex_testkit::count(20_000, 100_000);
        for length in [0, 3_500, 4_500, longest] {
            // A client's own text must not change the status.
            let text = format!(
                "{:?}",
                r#""code": 401, "type": "rate_limit" "#.repeat(length / 33)
            );
            let failed = r#"{"response":{"error":{"code":"server_error"},"instructions":TEXT,"tools":[{"code":402}]}}"#;
            for (name, data, status) in [
                ("", r#"{"error": {"message": TEXT, "code": 400}}"#, 400),
                ("", r#"{"error": {"code": 503, "message": TEXT}}"#, 503),
                ("", r#"{"object":"error","message":TEXT,"code":429}"#, 429),
                (
                    "error",
                    r#"{"error":{"type":"internal_error","message":TEXT}}"#,
                    500,
                ),
                (
                    "error",
                    r#"{"error":{"message":TEXT,"type":"invalid_request_error"}}"#,
                    400,
                ),
                (
                    "error",
                    r#"{"type":"error","error":{"type":"overloaded_error"}}"#,
                    503,
                ),
                ("response.failed", failed, 500),
            ] {
                let data = data.replace("TEXT", &text);
                let mut expected = vec![FirstToken, Error(StatusCode::from_u16(status).unwrap())];
                expected.extend((name == "response.failed").then_some(End));
                for end in ["\n\n", "\n", ""] {
                    let body = format!("{TOKEN}event: {name}\ndata: {data}{end}");
                    assert_eq!(events(&body).0, expected, "{body:.200}");
                }
            }
        }
    }

    #[test]
    fn generated_tokens_count_only_in_a_complete_response() {
        let chunk = "data: {\"choices\":[],\"usage\":{\"completion_tokens\":7}}\n\n";
        for (body, expected) in [
            (
                r#"{"choices":[],"usage":{"completion_tokens":7,"completion_tokens_details":{}}}"#,
                Some(7),
            ),
            (r#"{"usage":{"input_tokens":3,"output_tokens":7}}"#, Some(7)),
            (r#"{"choices":[]}"#, None),
            (chunk, None),
            (&format!("{chunk}data: [DONE]\n\n"), Some(7)),
        ] {
            assert_eq!(
                last_usage(body).and_then(|usage| usage.output),
                expected,
                "{body}"
            );
        }
    }

    #[test]
    fn stream_is_cut_until_its_last_event_or_all_finish_reasons_have_arrived() {
        let choice = |reason| format!(r#"data: {{"choices":[{{"finish_reason":{reason}}}]}}"#);
        let open = choice("null");
        let finished = choice(r#""stop""#);
        for (events, sequences, is_cut) in [
            (vec![], 1, true),
            (vec![open.as_str()], 1, true),
            (vec![&choice(r#""""#)], 1, true),
            (
                vec![r#"data: {"choices":[{"text":"\"finish_reason\":\"stop\""}]}"#],
                1,
                true,
            ),
            (
                vec![r#"data: {"choices":[{"delta":{"finish_reason":"stop"}}]}"#],
                1,
                true,
            ),
            (
                vec![r#"data: {"choices":[{"finish_reason":"stop","stop_reason":"a"}]}"#],
                2,
                true,
            ),
            (
                vec![r#"data: {"meta_info":{"finish_reason":null}}"#],
                1,
                true,
            ),
            (
                vec![r#"data: {"choices":[{"finish_reason":"stop","te"#],
                1,
                true,
            ),
            (
                vec!["event: response.completed\ndata: {\"response\":{"],
                1,
                true,
            ),
            (vec![&open, &finished], 1, false),
            (vec![&finished, &open, &finished], 2, false),
            (
                vec![r#"data: {"choices": [{"finish_reason": "length"}]}"#],
                1,
                false,
            ),
            (
                vec![r#"data: {"meta_info":{"finish_reason":{"type":"stop"}}}"#],
                1,
                false,
            ),
            (
                vec![r#"data: {"delta":{"stop_reason":"end_turn"}}"#],
                1,
                false,
            ),
            (vec![&open, "data: [DONE]"], 2, false),
            (vec![r#"{"choices": []}"#], 1, false),
        ] {
            let body = events.join("\n\n");
            for size in [1, 7, 1000] {
                let mut reader = ResponseReader::default();
                let pieces = body.as_bytes().chunks(size);
                pieces.for_each(|piece| reader.read(piece));
                reader.finish();
                assert_eq!(reader.is_cut(sequences), is_cut, "{size}: {body}");
            }
        }
    }
}
