//! Reads an engine's response while it passes, without keeping it: its first token, its errors, its id and its usage.
//!
//! Generated text can contain neither a JSON key nor a line of the stream, because its quotes and line ends are escaped.

use http::StatusCode;
use memchr::memmem::Finder;
use std::sync::OnceLock;

use crate::usage::UsageScanner;

/// Number of bytes kept from the start of a response, which has its id, and from its end.
const HEAD_BYTES: usize = 1024;
const TAIL_BYTES: usize = 4096;
/// Streams of Messages and Responses begin with events that an engine sends before it has computed anything.
const OPENING_EVENTS: [&str; 2] = ["event: message_start", "event: response.created"];
static LATER_EVENTS: [Needle; 4] = [
    Needle::new("event: content_block"),
    Needle::new("event: message_delta"),
    Needle::new("event: response.output"),
    Needle::new("event: response.completed"),
];
/// The ends of complete streams.
static LAST_EVENTS: [Needle; 3] = [
    Needle::new("data: [DONE]"),
    Needle::new("message_stop"),
    Needle::new("response.completed"),
];
static END_OF_EVENT: Needle = Needle::new("\n\n");
/// The keys of generated text.
static TEXT_KEYS: [Needle; 2] = [Needle::new(r#""choices""#), Needle::new(r#""delta""#)];
/// The key of an error's status.
static CODE: Needle = Needle::new(r#""code":"#);
/// The starts of the lines with which a stream reports an error.
const ERROR_EVENTS: [&str; 4] = [
    r#"data: {"error""#,
    r#"data: {"object":"error""#,
    "event: error",
    "event: response.failed",
];

/// A text to search for. Its searcher is built once, because that takes longer than the search of a short response.
pub(crate) struct Needle {
    text: &'static str,
    finder: OnceLock<Finder<'static>>,
}

impl Needle {
    pub(crate) const fn new(text: &'static str) -> Self {
        Self {
            text,
            finder: OnceLock::new(),
        }
    }

    fn finder(&self) -> &Finder<'static> {
        self.finder.get_or_init(|| Finder::new(self.text))
    }

    pub(crate) fn is_in(&self, text: &[u8]) -> bool {
        self.finder().find(text).is_some()
    }
}

/// An answer that another engine might not have given.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EngineFault {
    /// A server error.
    Error,
    /// Status 404, 429 or 503. A healthy engine sends these for an unknown model, or when its queue is full.
    Refusal,
}

/// What a piece of a response shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponsePiece {
    /// Nothing: an opening event, or a comment that keeps the connection open.
    Filler,
    /// The engine has computed something.
    Output,
    /// The stream ends with an error; `None` if the request is its cause.
    Failure(Option<EngineFault>),
}

/// The tokens of a prompt by the engine's own count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PromptUsage {
    /// All tokens, also the cached ones.
    pub tokens: Option<u64>,
    /// Tokens that the engine had cached.
    pub cached: Option<u64>,
    /// Whether no later event can change the numbers.
    pub is_final: bool,
}

/// Follows a response with a 2xx status, in at most 10 KiB.
#[derive(Debug, Default)]
pub struct ResponseReader {
    head: Vec<u8>,
    tail: Vec<u8>,
    has_output: bool,
    counts: UsageScanner,
}

impl EngineFault {
    /// Returns the fault that a status shows. 501 only says that engines lack a feature.
    #[must_use]
    pub fn of_status(status: StatusCode) -> Option<Self> {
        match status.as_u16() {
            404 | 429 | 503 => Some(Self::Refusal),
            500 | 502.. => Some(Self::Error),
            _ => None,
        }
    }

    fn of_event(event: &str) -> Option<Self> {
        let code = number_after(event.as_bytes(), &CODE)
            .and_then(|code| StatusCode::from_u16(code.try_into().ok()?).ok());
        match code {
            Some(status) => Self::of_status(status),
            None if event.contains("invalid_request") => None,
            None if event.contains("overloaded") || event.contains("rate_limit") => {
                Some(Self::Refusal)
            }
            None => Some(Self::Error),
        }
    }
}

/// Returns the number after the last occurrence of a key.
fn number_after(text: &[u8], key: &Needle) -> Option<u64> {
    // Most keys are missing, and only a forward search uses vector instructions.
    let key_start = key.finder().find_iter(text).last()?;
    let value = text[key_start + key.text.len()..].trim_ascii_start();
    let digits = value.split(|byte| !byte.is_ascii_digit()).next()?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

impl ResponseReader {
    /// Reads the next piece of the body. O(bytes).
    pub fn read(&mut self, piece: &[u8]) -> ResponsePiece {
        self.counts.read(piece);
        let end = &piece[piece.len().saturating_sub(TAIL_BYTES)..];
        let lines = || {
            end.split(|byte| *byte == b'\n')
                .filter(|line| !line.trim_ascii().is_empty())
        };
        if end.len() == piece.len() && lines().all(|line| line.starts_with(b": ") || line == b":") {
            return ResponsePiece::Filler;
        }
        self.keep(piece);
        if lines().any(|line| {
            ERROR_EVENTS
                .iter()
                .any(|event| line.starts_with(event.as_bytes()))
        }) {
            return ResponsePiece::Failure(EngineFault::of_event(&String::from_utf8_lossy(end)));
        }
        if !self.has_output {
            let has_opening = OPENING_EVENTS
                .iter()
                .any(|event| self.head.starts_with(event.as_bytes()));
            // An event's name may be split between two pieces, or stand far from the end of a large one.
            let has_event = |event: &Needle| event.is_in(&self.tail) || event.is_in(piece);
            self.has_output = !has_opening || LATER_EVENTS.iter().any(has_event);
        }
        if self.has_output {
            ResponsePiece::Output
        } else {
            ResponsePiece::Filler
        }
    }

    fn keep(&mut self, piece: &[u8]) {
        self.head
            .extend_from_slice(&piece[..piece.len().min(HEAD_BYTES - self.head.len())]);
        self.tail
            .extend_from_slice(&piece[piece.len().saturating_sub(TAIL_BYTES)..]);
        if self.tail.len() > 2 * TAIL_BYTES {
            self.tail.drain(..self.tail.len() - TAIL_BYTES);
        }
    }

    /// Returns the first id in the response.
    #[must_use]
    pub fn id(&self) -> Option<String> {
        let head = String::from_utf8_lossy(&self.head);
        let (id, _) = head
            .split_once(r#""id":"#)?
            .1
            .trim_start()
            .strip_prefix('"')?
            .split_once('"')?;
        Some(id.into())
    }

    /// Returns the number of generated tokens by the engine's own count, if a complete response has it.
    #[must_use]
    pub fn output_tokens(&self) -> Option<u64> {
        if !self.usage()?.is_final {
            return None;
        }
        self.counts.output_tokens()
    }

    /// Returns `None` if the engine has not served a prompt: a stream may have only an error, and a client may leave
    /// before the first token.
    #[must_use]
    pub fn usage(&self) -> Option<PromptUsage> {
        let Self { tail, counts, .. } = self;
        let is_stream = END_OF_EVENT.is_in(tail);
        let has_last_event = LAST_EVENTS.iter().any(|event| event.is_in(tail));
        let usage = PromptUsage {
            tokens: counts.prompt_tokens(),
            cached: counts.cached_tokens(),
            is_final: !is_stream || has_last_event || counts.has_last_response(),
        };
        let has_text = TEXT_KEYS.iter().any(|key| key.is_in(tail));
        (self.has_output && (has_text || usage.tokens.is_some())).then_some(usage)
    }
}

#[cfg(test)]
mod tests {
    use super::ResponsePiece::{Failure, Filler, Output};
    use super::*;

    /// Returns the reader, and what the last piece has shown.
    fn read(pieces: &[&str]) -> (ResponseReader, Option<ResponsePiece>) {
        let mut reader = ResponseReader::default();
        let shown = pieces
            .iter()
            .fold(None, |_, piece| Some(reader.read(piece.as_bytes())));
        (reader, shown)
    }

    #[test]
    fn usage_of_every_api_is_read() {
        let start = "event: message_start\ndata: {\"usage\":{\"input_tokens\":26,\"cache_read_input_tokens\":64}}\n\n";
        let deltas = "event: content_block_delta\ndata: {\"delta\":{}}\n\n".repeat(1000);
        // SGLang echoes the tools after the usage.
        let incomplete = format!(
            "event: response.created\ndata: {{}}\n\nevent: response.output_item.added\ndata: {{}}\n\n\
             event: response.incomplete\ndata: {{\"response\":{{\"usage\":{{\"input_tokens\":90,\
             \"input_tokens_details\":{{\"cached_tokens\":64}}}},\"tools\":\"{}\"}}}}\n\n",
            "a".repeat(10_000)
        );
        for pieces in [
            &[r#"{"usage":{"prompt_tokens":90,"prompt_tokens_details":{"cached_tokens": 64}}}"#][..],
            &[r#"{"usage":{"input_tokens":90,"input_tokens_details":{"cached_tokens":64}}}"#],
            &[
                r#"{"usage":{"input_tokens":10,"cache_read_input_tokens":64,"cache_creation_input_tokens":16}}"#,
            ],
            &[
                r#"{"text":"\"cached_tokens\":7","meta_info":{"prompt_tok"#,
                r#"ens":90,"cached_tokens":64}}"#,
            ],
            &[start, &deltas, "event: message_stop\n\n"],
            &[&incomplete],
            // The second piece looks like a comment.
            &[
                r#"{"meta_info":{"cached_tokens":64,"prompt_tokens""#,
                ": 90}}",
            ],
        ] {
            let expected = PromptUsage {
                tokens: Some(90),
                cached: Some(64),
                is_final: true,
            };
            assert_eq!(read(pieces).0.usage(), Some(expected), "{}", pieces[0]);
        }
        assert_eq!(
            read(&[start]).0.usage(),
            None,
            "the client left before the first token"
        );
        assert_eq!(
            read(&["data: {\"choices\":[]}\n\n"]).0.usage(),
            Some(PromptUsage::default())
        );
    }

    #[test]
    fn only_output_counts_as_output() {
        let created = "event: response.created\ndata: {\"response\":{\"id\": \"resp_1\"}}\n\n";
        let token = "data: {\"text\":\"\\nevent: error\"}\n\n";
        let comment = ": keep-alive\n\n";
        let error = |code: u16| format!("data: {{\"error\": {{\"code\": {code}}}}}\n\n");
        for (pieces, expected) in [
            (&[token][..], Output),
            (&[token, comment], Filler),
            (&[comment, created], Filler),
            (
                &[created, "event: response.out", "put_item.added\n"],
                Output,
            ),
            (&[&error(400)], Failure(None)),
            (&[&error(503)], Failure(Some(EngineFault::Refusal))),
            (
                &[&(token.to_owned() + &error(500))],
                Failure(Some(EngineFault::Error)),
            ),
            (
                &["event: error\ndata: {\"error\":{\"type\":\"internal_error\"}}\n\n"],
                Failure(Some(EngineFault::Error)),
            ),
            (
                &["event: error\ndata: {\"error\":{\"type\":\"invalid_request_error\"}}\n\n"],
                Failure(None),
            ),
            (
                &[created, "event: response.failed\ndata: {}\n\n"],
                Failure(Some(EngineFault::Error)),
            ),
        ] {
            assert_eq!(read(pieces).1, Some(expected), "{pieces:?}");
        }
        assert_eq!(read(&[comment, created]).0.id().as_deref(), Some("resp_1"));
    }

    #[test]
    fn generated_tokens_count_only_in_a_complete_response() {
        let chunk = "data: {\"choices\":[],\"usage\":{\"completion_tokens\":7}}\n\n";
        for (body, expected) in [
            (
                r#"{"choices":[],"usage":{"completion_tokens":7,"completion_tokens_details":{}}}"#
                    .to_owned(),
                Some(7),
            ),
            (
                r#"{"usage":{"input_tokens":3,"output_tokens":7}}"#.to_owned(),
                Some(7),
            ),
            (r#"{"choices":[]}"#.to_owned(), None),
            (chunk.to_owned(), None),
            (format!("{chunk}data: [DONE]\n\n"), Some(7)),
        ] {
            let mut reader = ResponseReader::default();
            reader.read(body.as_bytes());
            assert_eq!(reader.output_tokens(), expected, "{body}");
        }
    }
}
