//! Reads an engine's response while it passes, without parsing it: its first token, its id and its usage.
//!
//! Generated text cannot contain a JSON key, because its quotes are escaped.

/// Number of bytes kept from the start of a response, and from its end. Engines put the id and the usage there.
const HEAD_BYTES: usize = 1024;
const TAIL_BYTES: usize = 4096;
/// Streams of Messages and Responses begin with events that an engine sends before it has computed anything.
const OPENING_EVENTS: [&str; 2] = ["event: message_start", "event: response.created"];
const LATER_EVENTS: [&str; 4] =
    ["event: content_block", "event: message_delta", "event: response.output", "event: response.completed"];
/// The ends of complete streams.
const LAST_EVENTS: [&str; 3] = ["data: [DONE]", "message_stop", "response.completed"];

/// The start and the end of a response.
#[derive(Debug, Default)]
pub(super) struct ResponseEnds {
    head: Vec<u8>,
    tail: Vec<u8>,
    has_output: bool,
}

/// The tokens of a prompt by the engine's own count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct PromptUsage {
    pub(super) tokens: Option<u64>,
    pub(super) cached: Option<u64>,
    /// Whether no later event can change the numbers.
    pub(super) is_final: bool,
}

/// Returns true if a stream with status 200 begins with an error of the engine.
pub(crate) fn is_server_error_event(first_piece: &[u8]) -> bool {
    let code = || number_after(&String::from_utf8_lossy(first_piece), r#""code":"#);
    first_piece.starts_with(br#"data: {"error""#) && matches!(code(), Some(500 | 502..600))
}

/// Returns the number after the last occurrence of a key.
fn number_after(text: &str, key: &str) -> Option<u64> {
    text.rsplit_once(key)?.1.trim_start().split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

impl ResponseEnds {
    pub(super) fn read(&mut self, piece: &[u8]) {
        self.head.extend_from_slice(&piece[..piece.len().min(HEAD_BYTES - self.head.len())]);
        self.tail.extend_from_slice(&piece[piece.len().saturating_sub(TAIL_BYTES)..]);
        if self.tail.len() > 2 * TAIL_BYTES {
            self.tail.drain(..self.tail.len() - TAIL_BYTES);
        }
        if !self.has_output {
            let has_opening = OPENING_EVENTS.iter().any(|event| self.head.starts_with(event.as_bytes()));
            let text = || String::from_utf8_lossy(&self.tail);
            self.has_output = !has_opening || LATER_EVENTS.iter().any(|event| text().contains(event));
        }
    }

    /// Returns true once a piece has shown that the engine has computed the prompt.
    pub(super) fn has_output(&self) -> bool {
        self.has_output
    }

    /// Returns the first id in the response.
    pub(super) fn id(&self) -> Option<String> {
        let head = String::from_utf8_lossy(&self.head);
        let (id, _) = head.split_once(r#""id":"#)?.1.trim_start().strip_prefix('"')?.split_once('"')?;
        Some(id.into())
    }

    /// Returns `None` if the engine has not served the request: a stream may have only an error, and a client may leave
    /// before the first token.
    pub(super) fn usage(&self) -> Option<PromptUsage> {
        let (head, tail) = (String::from_utf8_lossy(&self.head), String::from_utf8_lossy(&self.tail));
        let number = |key| number_after(&tail, key).or_else(|| number_after(&head, key));
        // Messages does not count these in `input_tokens`.
        let (read, created) =
            (number(r#""cache_read_input_tokens":"#), number(r#""cache_creation_input_tokens":"#));
        let with_cache = |tokens: u64| read.into_iter().chain(created).fold(tokens, u64::saturating_add);
        let usage = PromptUsage {
            tokens: number(r#""prompt_tokens":"#).or(number(r#""input_tokens":"#).map(with_cache)),
            cached: number(r#""cached_tokens":"#).or(read),
            is_final: !tail.contains("\n\n") || LAST_EVENTS.iter().any(|event| tail.contains(event)),
        };
        let has_answer =
            usage.tokens.is_some() || [r#""choices""#, r#""delta""#].iter().any(|key| tail.contains(key));
        (self.has_output && has_answer).then_some(usage)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(pieces: &[&str]) -> ResponseEnds {
        let mut ends = ResponseEnds::default();
        pieces.iter().for_each(|piece| ends.read(piece.as_bytes()));
        ends
    }

    #[test]
    fn usage_of_every_api_is_read() {
        let start = "event: message_start\ndata: {\"usage\":{\"input_tokens\":26,\"cache_read_input_tokens\":64}}\n\n";
        let deltas = "event: content_block_delta\ndata: {\"delta\":{}}\n\n".repeat(1000);
        for pieces in [
            &[r#"{"usage":{"prompt_tokens":90,"prompt_tokens_details":{"cached_tokens": 64}}}"#][..],
            &[r#"{"usage":{"input_tokens":90,"input_tokens_details":{"cached_tokens":64}}}"#],
            &[
                r#"{"usage":{"input_tokens":10,"cache_read_input_tokens":64,"cache_creation_input_tokens":16}}"#,
            ],
            &[r#"{"text":"\"cached_tokens\":7","meta_info":{"prompt_tok"#, r#"ens":90,"cached_tokens":64}}"#],
            &[start, &deltas, "event: message_stop\n\n"],
        ] {
            let expected = PromptUsage { tokens: Some(90), cached: Some(64), is_final: true };
            assert_eq!(read(pieces).usage(), Some(expected), "{}", pieces[0]);
        }
        assert_eq!(read(&[start]).usage(), None, "the client left before the first token");
        assert_eq!(read(&["data: {\"choices\":[]}\n\n"]).usage(), Some(PromptUsage::default()));
    }

    #[test]
    fn opening_events_and_errors_are_no_output() {
        let created = "event: response.created\ndata: {\"response\":{\"id\": \"resp_1\"}}\n\n";
        assert_eq!(
            (read(&[created]).has_output(), read(&[created]).id().as_deref()),
            (false, Some("resp_1"))
        );
        assert!(read(&[created, "event: response.out", "put_item.added\n"]).has_output());
        let error = |code: u16| format!("data: {{\"error\": {{\"code\": {code}}}}}\n\n");
        assert_eq!([400, 500].map(|code| is_server_error_event(error(code).as_bytes())), [false, true]);
        assert_eq!(read(&[&error(400)]).usage(), None);
    }
}
