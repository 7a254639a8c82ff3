//! Extracts the token counts, the finish reasons and the error status from a response of any API,
//! as it arrives in chunks.
//!
//! Searching for a key's name is not enough. The counts may precede megabytes of log probabilities,
//! and a response may contain JSON written by a client or the model: an echoed tool, or the input
//! of a tool call. So the scanner tracks the nesting of the JSON text, and reads numbers only at
//! these paths:
//!
//! ```text
//! {"usage": {..}}                  chat, completions, whole Responses and Messages, `message_delta`
//! {"message": {"usage": {..}}}     `message_start`
//! {"response": {"usage": {..}}}    the last event of Responses
//! {"meta_info": {..}}              SGLang's /generate, also as the items of a list
//! {"choices": [{"finish_reason": ..}]}   also within `meta_info`, and as `delta.stop_reason`
//! {"error": {"code": .., "type": ..}}   also within `response`; SGLang has both fields at the top
//! ```
//!
//! A stream is a series of such JSON texts. The scanner ignores the framing between them, such as
//! `data:`.
//!
//! # When responses have `cached_tokens`
//!
//! The flag is `--enable-prompt-tokens-details` for vLLM, and `--enable-cache-report` for SGLang.
//! Source: vLLM 0.35 and SGLang 1.0.1.
//!
//! | API | field | vLLM | SGLang |
//! |---|---|---|---|
//! | chat, completions | `prompt_tokens_details.cached_tokens` | with the flag | with the flag |
//! | Responses | `input_tokens_details.cached_tokens` | always | always |
//! | Messages | `cache_read_input_tokens` | with the flag | with the flag, unless it is 0 |
//! | `/inference/v1/generate` | as in a chat | with the flag | |
//! | `/generate` | `meta_info.cached_tokens` | | always |
//!
//! A streamed chat or completion has a usage only with `"stream_options": {"include_usage": true}`,
//! which picker and router do not add, because the client would get a chunk that it did not ask
//! for. In Messages, the prompt's length is the sum of `input_tokens`, `cache_read_input_tokens`
//! and `cache_creation_input_tokens`. `fleet/cached_tokens.rs` decides what a missing field means.
//!
//! Of a P/D pair, only the prefill engine's response counts, because the decode engine may count
//! the transferred prompt as cached. The field is ignored for several prompts or choices, because
//! vLLM reports the hit of only one, which may have found the blocks of another.

use axum::http::StatusCode;
use kvindex_engines::Needle;
use memchr::{memchr, memchr3};

/// Maximum bytes of a string that are kept for comparison. No key of interest is longer.
const MAX_KEY_BYTES: usize = 32;
/// Every event with token counts or a finish reason contains one of these texts.
static MARKERS: [Needle; 4] = [
    Needle::new(r#"usage""#),
    Needle::new(r#"meta_info""#),
    Needle::new(r#"_reason":""#),
    Needle::new(r#"_reason": ""#),
];

/// A JSON object or list on the path to the token counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Container {
    /// A list of complete responses.
    Batch,
    /// A complete response, or a stream event.
    Root,
    /// The `message` object in the first event of the Messages API.
    Message,
    /// The `response` object in an event of the Responses API.
    Response,
    Usage,
    /// The breakdown of the prompt tokens within a usage object.
    Details,
    Error,
    /// The list `choices`.
    Choices,
    Choice,
    /// The `delta` object in an event of the Messages API.
    Delta,
}

/// The meaning of the last string, assuming that it is an object key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Key {
    #[default]
    Other,
    Opens(Container),
    Counts(Count),
    /// A key whose value is the status or the type of an error.
    ErrorCode,
    /// A key whose value is null until its sequence has ended.
    FinishReason,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Count {
    Input,
    Cached,
    CacheRead,
    CacheCreation,
    Output,
}

/// The lexer state, which carries over from one chunk to the next.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum ScanPosition {
    /// At the start of a line outside all JSON.
    #[default]
    LineStart,
    Structure,
    Text,
    /// After a backslash in a string.
    Escape,
    /// In a comment of a stream.
    Comment,
}

/// The token counts of one usage object, or the latest counts across all of them.
#[derive(Debug, Clone, Copy, Default)]
struct UsageCounts {
    input: Option<u64>,
    cached: Option<u64>,
    /// Tokens read from the cache. The Messages API excludes these and `cache_creation` from
    /// `input`.
    cache_read: Option<u64>,
    cache_creation: Option<u64>,
    output: Option<u64>,
}

/// An incremental scanner for a response's token counts and error status. Uses less than 300 bytes.
#[derive(Debug, Default)]
pub(super) struct UsageScanner {
    position: ScanPosition,
    /// The open containers that may lead to counts; at most five.
    path: Vec<Container>,
    /// Nesting depth of the irrelevant containers that are open inside the last one of `path`.
    skipped: u64,
    /// The start of the current string, unless that is within a skipped container.
    text: Vec<u8>,
    key: Key,
    /// The value of the digits read since `key`.
    number: Option<u64>,
    /// The counts of the usage object that is being read.
    open: UsageCounts,
    found: UsageCounts,
    has_last_response: bool,
    finished_sequences: u32,
    /// The `code` of the last error, and the usual status for its type.
    error_code: Option<StatusCode>,
    error_type: Option<StatusCode>,
}

impl Key {
    fn classify(text: &[u8], container: Container) -> Self {
        use Container::{Choice, Choices, Delta, Details, Error, Message, Response, Root, Usage};
        match (container, text) {
            (Root, b"message") => Self::Opens(Message),
            (Root, b"response") => Self::Opens(Response),
            (Root | Message | Response, b"usage") | (Root, b"meta_info") => Self::Opens(Usage),
            (Usage, b"prompt_tokens_details" | b"input_tokens_details") => Self::Opens(Details),
            (Usage, b"prompt_tokens" | b"input_tokens") => Self::Counts(Count::Input),
            (Usage | Details, b"cached_tokens") => Self::Counts(Count::Cached),
            (Usage, b"cache_read_input_tokens") => Self::Counts(Count::CacheRead),
            (Usage, b"cache_creation_input_tokens") => Self::Counts(Count::CacheCreation),
            (Usage, b"completion_tokens" | b"output_tokens") => Self::Counts(Count::Output),
            (Root | Response, b"error") => Self::Opens(Error),
            (Root, b"choices") => Self::Opens(Choices),
            (Root, b"delta") => Self::Opens(Delta),
            (Choice | Usage, b"finish_reason") | (Delta, b"stop_reason") => Self::FinishReason,
            (Root | Error, b"code" | b"type") => Self::ErrorCode,
            _ => Self::Other,
        }
    }
}

impl UsageCounts {
    fn set(&mut self, count: Count, number: u64) {
        let field = match count {
            Count::Input => &mut self.input,
            Count::Cached => &mut self.cached,
            Count::CacheRead => &mut self.cache_read,
            Count::CacheCreation => &mut self.cache_creation,
            Count::Output => &mut self.output,
        };
        *field = Some(number);
    }

    fn prompt_tokens(self) -> Option<u64> {
        let cache_tokens = self.cache_read.into_iter().chain(self.cache_creation);
        Some(cache_tokens.fold(self.input?, u64::saturating_add))
    }

    /// Overwrites only the counts that are present in `later`, because a stream may send each count
    /// only once.
    fn update(&mut self, later: Self) {
        self.output = later.output.or(self.output);
        // SGLang writes 0 into `message_start` if it does not know the prompt's length yet.
        if later.prompt_tokens() == Some(0) {
            return;
        }
        self.input = later.input.or(self.input);
        self.cached = later.cached.or(self.cached);
        self.cache_read = later.cache_read.or(self.cache_read);
        self.cache_creation = later.cache_creation.or(self.cache_creation);
    }
}

impl UsageScanner {
    /// Returns true if a complete event has neither counts nor a finish reason, and so need not be scanned. This holds
    /// for nearly all events of a stream.
    pub(super) fn may_skip(&self, event: &[u8]) -> bool {
        self.position == ScanPosition::LineStart && !MARKERS.iter().any(|text| text.is_in(event))
    }

    /// Returns the status of the error seen since the last call, or 500 if the error indicated
    /// none.
    pub(super) fn take_error_status(&mut self) -> StatusCode {
        let status = self.error_code.take().or(self.error_type.take());
        status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    /// Reads the next piece. O(bytes).
    pub(super) fn read(&mut self, piece: &[u8]) {
        let mut rest = piece;
        while let Some(&byte) = rest.first() {
            let used = match self.position {
                ScanPosition::Text => self.read_text(rest),
                ScanPosition::Comment => self.read_comment(rest),
                ScanPosition::Escape => {
                    self.position = ScanPosition::Text;
                    1
                }
                ScanPosition::LineStart | ScanPosition::Structure => {
                    self.read_structure(byte);
                    1
                }
            };
            rest = &rest[used..];
        }
    }

    /// Returns the number of prompt tokens, including cached ones.
    pub(super) fn prompt_tokens(&self) -> Option<u64> {
        self.found.prompt_tokens()
    }

    pub(super) fn cached_tokens(&self) -> Option<u64> {
        self.found.cached.or(self.found.cache_read)
    }

    pub(super) fn output_tokens(&self) -> Option<u64> {
        self.found.output
    }

    /// Returns true after the last event of a Responses API stream, which is the only event with a
    /// usage object.
    pub(super) fn has_last_response(&self) -> bool {
        self.has_last_response
    }

    /// Returns the number of finish reasons so far.
    pub(super) fn finished_sequences(&self) -> u32 {
        self.finished_sequences
    }

    /// Returns true if the last JSON text is incomplete.
    pub(super) fn is_within_json(&self) -> bool {
        !self.path.is_empty()
    }

    /// Skips to the end of a comment line. Returns the number of bytes consumed.
    fn read_comment(&mut self, bytes: &[u8]) -> usize {
        let Some(end) = memchr(b'\n', bytes) else {
            return bytes.len();
        };
        self.position = ScanPosition::LineStart;
        end + 1
    }

    /// Reads a string up to its end or its next escape. Returns the number of bytes consumed.
    fn read_text(&mut self, bytes: &[u8]) -> usize {
        let Some(end) = memchr3(b'"', b'\\', b'\n', bytes) else {
            self.keep_text(bytes);
            return bytes.len();
        };
        match bytes[end] {
            b'"' => {
                self.keep_text(&bytes[..end]);
                self.position = ScanPosition::Structure;
                if self.key == Key::ErrorCode {
                    self.error_type = status_of_type(&self.text).or(self.error_type);
                    self.key = Key::Other;
                } else if self.key == Key::FinishReason {
                    if !self.text.is_empty() {
                        self.record_finish();
                    }
                    self.key = Key::Other;
                } else if let (0, Some(container)) = (self.skipped, self.path.last()) {
                    self.key = Key::classify(&self.text, *container);
                }
            }
            b'\\' => {
                // Keep the backslash, so that the string matches no key.
                self.keep_text(&bytes[..=end]);
                self.position = ScanPosition::Escape;
            }
            // A newline in a string is invalid JSON. Reset the nesting, because the next line may
            // be a valid event.
            _ => {
                self.path.clear();
                self.skipped = 0;
                self.position = ScanPosition::LineStart;
            }
        }
        end + 1
    }

    fn keep_text(&mut self, bytes: &[u8]) {
        if self.skipped == 0 {
            let free = MAX_KEY_BYTES - self.text.len();
            self.text.extend_from_slice(&bytes[..bytes.len().min(free)]);
        }
    }

    /// Reads a byte outside strings.
    fn read_structure(&mut self, byte: u8) {
        let is_line_start = self.position == ScanPosition::LineStart;
        self.position = ScanPosition::Structure;
        match byte {
            b'0'..=b'9' => self.add_digit(byte),
            b':' if is_line_start => self.position = ScanPosition::Comment,
            b'\n' if self.path.is_empty() => self.position = ScanPosition::LineStart,
            b':' | b' ' | b'\t' | b'\r' | b'\n' => {}
            b'"' => {
                self.text.clear();
                self.position = ScanPosition::Text;
            }
            b'{' => {
                // SGLang's `/generate` has an object as the reason.
                if self.key == Key::FinishReason {
                    self.record_finish();
                }
                self.open(self.next_object());
            }
            b'[' => self.open(self.next_list()),
            b'}' | b']' => self.close(),
            _ => self.end_value(),
        }
    }

    fn add_digit(&mut self, digit: u8) {
        if matches!(self.key, Key::Counts(_) | Key::ErrorCode) {
            let tens = self.number.unwrap_or(0).saturating_mul(10);
            self.number = Some(tens.saturating_add(u64::from(digit - b'0')));
        }
    }

    fn end_value(&mut self) {
        match (self.key, self.number.take()) {
            (Key::Counts(count), Some(number)) => self.open.set(count, number),
            (Key::ErrorCode, Some(number)) => {
                self.error_code = StatusCode::from_u16(number.try_into().unwrap_or(0)).ok();
            }
            _ => {}
        }
        self.key = Key::Other;
    }

    /// Classifies an object that begins here. Returns `None` if it cannot contain counts.
    fn next_object(&self) -> Option<Container> {
        match (self.path.last(), self.key) {
            _ if self.skipped > 0 => None,
            (None | Some(Container::Batch), _) => Some(Container::Root),
            (Some(Container::Choices), _) => Some(Container::Choice),
            (_, Key::Opens(container)) => Some(container),
            _ => None,
        }
    }

    /// Like [`Self::next_object`], for a list.
    fn next_list(&self) -> Option<Container> {
        if self.path.is_empty() {
            return Some(Container::Batch);
        }
        (self.key == Key::Opens(Container::Choices)).then_some(Container::Choices)
    }

    fn record_finish(&mut self) {
        self.finished_sequences = self.finished_sequences.saturating_add(1);
    }

    fn open(&mut self, container: Option<Container>) {
        self.key = Key::Other;
        let Some(container) = container else {
            self.skipped += 1;
            return;
        };
        if container == Container::Usage {
            self.open = UsageCounts::default();
        }
        self.path.push(container);
    }

    fn close(&mut self) {
        self.end_value();
        if self.skipped > 0 {
            self.skipped -= 1;
        } else if self.path.pop() == Some(Container::Usage) {
            self.found.update(self.open);
            let has_prompt = self.open.prompt_tokens().is_some_and(|tokens| tokens > 0);
            self.has_last_response |= has_prompt && self.path.last() == Some(&Container::Response);
        }
    }
}

/// Returns the usual status for an OpenAI or Anthropic error type; `None` for a generic server
/// error.
fn status_of_type(name: &[u8]) -> Option<StatusCode> {
    if name.starts_with(b"invalid_request") {
        Some(StatusCode::BAD_REQUEST)
    } else if name.starts_with(b"rate_limit") {
        Some(StatusCode::TOO_MANY_REQUESTS)
    } else if name.starts_with(b"overloaded") {
        Some(StatusCode::SERVICE_UNAVAILABLE)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// JSON that a client or a model may put into a response.
    const DECOY: &str = r#"{"usage":{"prompt_tokens":1,"input_tokens":2,"cached_tokens":3,"cache_read_input_tokens":4},
        "meta_info":{"cached_tokens":5},"response":{"usage":{"input_tokens":6}}}"#;

    /// Returns the prompt, cached and output tokens. Panics if they depend on chunk boundaries.
    fn counts(template: &str) -> [Option<u64>; 3] {
        let decoy = DECOY.replace('\n', "");
        let body = template
            .replace("DECOY", &decoy)
            .replace("TEXT", &format!("{:?}", format!("{decoy} }}] \\")))
            .replace("LARGE", &format!("[{}0]", "[1,{\"a\":-0.5}],".repeat(1000)));
        let read = |pieces: Vec<&[u8]>| {
            let mut scanner = UsageScanner::default();
            for piece in pieces {
                scanner.read(piece);
                assert!(scanner.path.len() <= 5 && scanner.text.len() <= MAX_KEY_BYTES);
            }
            [
                scanner.prompt_tokens(),
                scanner.cached_tokens(),
                scanner.output_tokens(),
            ]
        };
        let by_event = read(body.split_inclusive("\n\n").map(str::as_bytes).collect());
        for size in [1, 2, 3, 7, 64, 4096, body.len()] {
            let pieces = body.as_bytes().chunks(size).collect();
            assert_eq!(read(pieces), by_event, "pieces of {size}: {template}");
        }
        by_event
    }

    fn stream(events: &[&str]) -> String {
        events
            .iter()
            .map(|data| format!("data: {data}\n\n"))
            .collect::<String>()
    }

    #[test]
    fn usage_is_found_wherever_it_stands_and_nowhere_else() {
        let chat = r#""usage":{"prompt_tokens":90,"completion_tokens":7,"prompt_tokens_details":{"cached_tokens":64}}"#;
        let responses = r#""usage":{"input_tokens":90,"input_tokens_details":{"cached_tokens":64,"cached_tokens_per_turn":[1]},
            "output_tokens":7,"output_tokens_details":{"output_tokens":1}}"#;
        let start = r#"{"message":{"usage":{"input_tokens":26,"cache_read_input_tokens":64,"output_tokens":0}}}"#;
        let token = r#"{"choices":[{"delta":{"content":TEXT}}],"usage":null}"#;
        for body in [
            format!(r#"{{{chat},"choices":LARGE}}"#),
            format!(r#"{{"choices":LARGE,{chat},"prompt_token_ids":LARGE,"prompt_text":TEXT}}"#),
            format!(r#"{{"tools":[DECOY],{responses},"metadata":DECOY,"tools":[DECOY,LARGE]}}"#),
            format!(r#"{{"type":"usage","extra":DECOY,{chat},"usage\u0021":DECOY}}"#),
            format!("{{\r\n  {}\n}}\n", chat.replace(':', " : ").replace(',', "\n,\n")),
            r#"{"content":[{"type":"tool_use","input":DECOY}],"usage":{"input_tokens":0,"output_tokens":7,
                "cache_read_input_tokens":64,"cache_creation_input_tokens":26}}"#
                .into(),
            r#"[{"text":TEXT,"meta_info":{"prompt_tokens":90,"logprobs":LARGE,"completion_tokens":7,"cached_tokens":64}}]"#
                .into(),
            stream(&[token, &format!("{{{chat}}}"), token, "[DONE]"]),
            // vLLM sends the details only in the first and the last chunk.
            stream(&[&format!("{{{chat}}}"), r#"{"usage":{"prompt_tokens":90}}"#]),
            stream(&[start, token, r#"{"usage":{"output_tokens":7}}"#]),
            stream(&[start, r#"{"usage":{"input_tokens":0,"output_tokens":7}}"#]),
            stream(&[
                r#"{"response":{"usage":null,"tools":[DECOY]}}"#,
                &format!(r#"{{"response":{{{responses},"tools":[DECOY,LARGE]}}}}"#).replace('\n', ""),
            ]),
            format!(": a {{ and a \"\n\ndata: {{\"cut\n\ndata: {{{chat}}}\r\n\r\n"),
        ] {
            assert_eq!(counts(&body), [Some(90), Some(64), Some(7)], "{body}");
        }
    }

    #[test]
    fn missing_number_is_not_zero() {
        for (body, expected) in [
            (r#"{"choices":[DECOY],"text":TEXT}"#, [None; 3]),
            (r#"{"usage":[DECOY]}"#, [None; 3]),
            (r#"{"usage":{"prompt_tokens":90"#, [None; 3]),
            (
                r#"{"usage":{"prompt_tokens":-1,"cached_tokens":"7","output_tokens":null}}"#,
                [None; 3],
            ),
            (
                r#"{"usage":{"prompt_tokens":90,"prompt_tokens_details":null}}"#,
                [Some(90), None, None],
            ),
            (
                r#"{"usage":{"prompt_tokens":90,"prompt_tokens_details":{"cached_tokens":0}}}"#,
                [Some(90), Some(0), None],
            ),
        ] {
            assert_eq!(counts(body), expected, "{body}");
        }
    }

    #[test]
    fn nesting_and_numbers_are_bounded() {
        let nested = r#"[{"response":{"usage":{"prompt_tokens_details":"#.repeat(1000);
        assert_eq!(counts(&nested), [None; 3]);
        let huge = format!(r#"{{"usage":{{"input_tokens":{}}}}}"#, "9".repeat(100));
        assert_eq!(counts(&huge)[0], Some(u64::MAX));
    }
}
