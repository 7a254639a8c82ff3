//! Sends streamed chat requests, and measures their TTFT.

use anyhow::{Context, bail, ensure};
use axum::http::HeaderMap;
use futures_util::future::{join_all, try_join_all};
use kvindex_engines::{AskedEngine, EngineAddress, EngineCall, EngineClient, EngineReader};
use kvindex_net::{NameOwner, ServerTrust, next_chunk, read_body};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

use super::text::TextWriter;

const CHAT_PATH: &str = "/v1/chat/completions";
/// Timeout of one request. Exceeding it aborts the comparison.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(300);
const METRICS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum bytes to read from an error body, and maximum characters to show.
const MAX_ERROR_BYTES: usize = 1 << 20;
const SHOWN_ERROR_CHARS: usize = 300;
/// Prompt tokens of the warm-up request to each address.
pub(super) const WARM_UP_TOKENS: u32 = 16;
/// The fields of a chunk's `delta` that contain generated text.
const TEXT_FIELDS: [&str; 3] = ["content", "reasoning", "reasoning_content"];

/// A client of engines and routers, for one model.
#[derive(Debug, Clone)]
pub struct ChatClient {
    http: EngineClient,
    reader: EngineReader,
    model: String,
    headers: HeaderMap,
    pub(super) answer_timeout: Duration,
}

/// The timings and token counts of one response, as the client observed them.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TimedAnswer {
    pub(super) ttft: Duration,
    pub(super) duration: Duration,
    pub(super) prompt_tokens: Option<u64>,
    pub(super) cached_tokens: Option<u64>,
}

/// Prompt tokens, and the part of them that was cached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct PromptTotals {
    pub(super) prompt: u64,
    pub(super) cached: u64,
}

impl PromptTotals {
    /// Returns the increase of counters; `None` if an engine has restarted in between.
    pub(super) fn since(self, earlier: Self) -> Option<Self> {
        Some(Self {
            prompt: self.prompt.checked_sub(earlier.prompt)?,
            cached: self.cached.checked_sub(earlier.cached)?,
        })
    }
}

impl std::iter::Sum for PromptTotals {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |sum, part| Self {
            prompt: sum.prompt.saturating_add(part.prompt),
            cached: sum.cached.saturating_add(part.cached),
        })
    }
}

impl ChatClient {
    /// Creates a client that adds `headers`, such as an API key, to each request.
    #[must_use]
    pub fn new(model: String, headers: HeaderMap) -> Self {
        Self {
            http: EngineClient::default(),
            reader: EngineReader::default(),
            model,
            headers,
            answer_timeout: ANSWER_TIMEOUT,
        }
    }

    /// Returns a copy that calls only the servers in `trust`. If `trust` contains CAs, every call
    /// uses TLS.
    #[must_use]
    pub fn with_trust(&self, trust: &ServerTrust) -> Self {
        Self {
            http: EngineClient::with_trust(trust.clone()),
            reader: EngineReader::with_trust(trust.clone()),
            ..self.clone()
        }
    }

    /// Sends a short warm-up request to each address, because an engine's first request is often
    /// slow. This also detects a wrong model or key early.
    pub(super) async fn warm_up(&self, addresses: &[EngineAddress]) -> anyhow::Result<()> {
        let warm_up = |address| self.ask(address, TextWriter::fresh_chat(WARM_UP_TOKENS, 1.0), 2);
        try_join_all(addresses.iter().map(warm_up)).await?;
        Ok(())
    }

    pub(super) async fn ask(
        &self,
        address: &EngineAddress,
        messages: Value,
        answer_tokens: u32,
    ) -> anyhow::Result<TimedAnswer> {
        let body = json!({
            "model": self.model,
            "messages": messages,
            "max_tokens": answer_tokens,
            // Force a fixed output length, which would otherwise vary with the prompt.
            "ignore_eos": true,
            "stream": true,
            "stream_options": {"include_usage": true},
        });
        let call = EngineCall::post(CHAT_PATH, body.to_string()).with_headers(self.headers.clone());
        timeout(self.answer_timeout, self.read_answer(address, call))
            .await
            .with_context(|| format!("no complete answer within {:?}", self.answer_timeout))
            .flatten()
            .with_context(|| format!("a request to {} has failed", address.authority))
    }

    async fn read_answer(
        &self,
        address: &EngineAddress,
        call: EngineCall,
    ) -> anyhow::Result<TimedAnswer> {
        let began = Instant::now();
        let response = self.http.send(address, call).await?;
        let status = response.status();
        if !status.is_success() {
            let body = read_body(response, MAX_ERROR_BYTES).await?.into_body();
            let remedy = match status.as_u16() {
                401 | 403 => "; put the API key into a file, and add --engine-key-file",
                _ => "",
            };
            bail!("status {status}: {}{remedy}", excerpt(&body));
        }
        let mut body = response.into_body();
        let mut stream = AnswerStream::default();
        while let Some(piece) = next_chunk(&mut body).await? {
            stream.read(&piece, began.elapsed())?;
        }
        stream.finish(began.elapsed())
    }

    /// Scrapes and sums the engines' prompt token counters; `None` unless all engines report them.
    pub(super) async fn counted_tokens(&self, engines: &[EngineAddress]) -> Option<PromptTotals> {
        let read = async |address: &EngineAddress| {
            let engine = AskedEngine {
                address: address.clone(),
                headers: self.headers.clone(),
                owner: NameOwner::default(),
                meter: Arc::default(),
            };
            let (_, metrics) = self.reader.metrics(engine, METRICS_TIMEOUT).await.ok()?;
            metrics.prompts.map(|counters| PromptTotals {
                prompt: counters.tokens,
                cached: counters.cached,
            })
        };
        let counters = join_all(engines.iter().map(read)).await;
        counters.into_iter().sum()
    }
}

/// Reads the events of a chat's stream.
///
/// The gateway's `ResponseReader` is not used, because it treats the first event as the first
/// token. That would favour a router that sends an empty chunk before its engine responds.
#[derive(Debug, Default)]
struct AnswerStream {
    /// The bytes after the last complete line.
    unread: Vec<u8>,
    ttft: Option<Duration>,
    usage: Value,
    is_complete: bool,
}

impl AnswerStream {
    fn read(&mut self, piece: &[u8], elapsed: Duration) -> anyhow::Result<()> {
        self.unread.extend_from_slice(piece);
        while let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
            let line: Vec<_> = self.unread.drain(..=end).collect();
            if let Some(data) = line.strip_prefix(b"data:") {
                self.read_event(data.trim_ascii(), elapsed)?;
            }
        }
        Ok(())
    }

    fn read_event(&mut self, data: &[u8], elapsed: Duration) -> anyhow::Result<()> {
        if data == b"[DONE]" {
            self.is_complete = true;
            return Ok(());
        }
        let chunk: Value = serde_json::from_slice(data).context("an event is not JSON")?;
        let is_error = !chunk["error"].is_null() || chunk["object"] == "error";
        ensure!(!is_error, "the stream has an error: {}", excerpt(data));
        let choice = &chunk["choices"][0];
        let texts = TEXT_FIELDS.map(|field| choice["delta"][field].as_str().unwrap_or_default());
        // A `finish_reason` also counts as the first token, because an answer may consist only of
        // special tokens, which have no text.
        if texts.iter().any(|text| !text.is_empty()) || choice["finish_reason"].is_string() {
            self.ttft.get_or_insert(elapsed);
        }
        if chunk["usage"].is_object() {
            self.usage = chunk["usage"].clone();
        }
        Ok(())
    }

    fn finish(self, duration: Duration) -> anyhow::Result<TimedAnswer> {
        ensure!(self.is_complete, "the stream has ended without [DONE]");
        Ok(TimedAnswer {
            ttft: self.ttft.context("the stream has no token")?,
            duration,
            prompt_tokens: self.usage["prompt_tokens"].as_u64(),
            cached_tokens: self.usage["prompt_tokens_details"]["cached_tokens"].as_u64(),
        })
    }
}

fn excerpt(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    text.trim().chars().take(SHOWN_ERROR_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `pieces` as if they arrived one second apart.
    fn parse_answer(pieces: &[&str]) -> anyhow::Result<TimedAnswer> {
        let mut stream = AnswerStream::default();
        for (piece, second) in pieces.iter().zip(0..) {
            stream.read(piece.as_bytes(), Duration::from_secs(second))?;
        }
        stream.finish(Duration::ZERO)
    }

    const TOKEN: &str = "data: {\"choices\": [{\"delta\": {\"content\": \"a\"}}]}\n\n";

    #[test]
    fn first_token_is_the_first_text() {
        let answer = parse_answer(&[
            ": keep-alive\n\n",
            "data: {\"choices\": [{\"delta\": {\"role\": \"assistant\", \"content\": \"\"}}]}\r\n\r\n",
            &TOKEN[..20],
            &TOKEN[20..],
            TOKEN,
            "data: {\"choices\": [], \"usage\": {\"prompt_tokens\": 9}}\n\ndata: [DONE]\n\n",
        ]);
        let answer = answer.unwrap();
        assert_eq!(answer.ttft, Duration::from_secs(3));
        assert_eq!(
            (answer.prompt_tokens, answer.cached_tokens),
            (Some(9), None)
        );
    }

    #[test]
    fn broken_answer_is_no_fast_one() {
        let error = "data: {\"error\": {\"code\": 429}}\n\n";
        let done = "data: [DONE]\n\n";
        for pieces in [&[TOKEN][..], &[TOKEN, error, done], &[done], &["{}"]] {
            assert!(parse_answer(pieces).is_err(), "{pieces:?}");
        }
    }
}
