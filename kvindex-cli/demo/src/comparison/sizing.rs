//! The size and speed of the engines, used to plan a load that keeps them busy without overloading
//! them.

use anyhow::Context;
use futures_util::future::try_join_all;
use kvindex_engines::EngineAddress;
use std::time::Duration;

use super::chat::{ChatClient, WARM_UP_TOKENS};
use super::text::TextWriter;

/// Target share of time that the engines spend on prefill under round robin.
const UTILISATION: f64 = 0.8;
/// Context length assumed for an engine that does not report its `max_model_len`.
const ASSUMED_MODEL_LEN: u32 = 4096;
/// Each prompt that measures an engine's speed is this many times longer than the previous one,
/// until the TTFT reaches [`LONG_PROBE`].
const PROBE_GROWTH: u32 = 4;
const FIRST_PROBE_TOKENS: u32 = 128;
const LONG_PROBE: Duration = Duration::from_millis(500);
const PROBE_ANSWER_TOKENS: u32 = 8;
/// The longest first prompt of a generated conversation.
pub(super) const MAX_PROMPT_TOKENS: u32 = 8192;

/// The sizes that the engines report.
#[derive(Debug, Clone, Copy)]
pub struct FleetSize {
    /// The number of caches: each data-parallel rank has its own.
    pub ranks: u32,
    /// The capacity of the smallest cache in tokens.
    pub cache_tokens: Option<u64>,
    /// The maximum length of prompt plus output that all engines accept, in tokens.
    pub max_model_len: Option<u32>,
}

/// The speed of an idle engine, as a client sees it.
#[derive(Debug, Clone, Copy)]
pub struct EngineSpeed {
    /// Prefill throughput, in tokens per second.
    pub prefill_rate: f64,
    /// Time per output token after the first.
    pub token_time: Duration,
    /// Tokens per generated word, with the engine's tokenizer.
    pub tokens_per_word: f64,
}

impl FleetSize {
    /// Returns the maximum length of a request in tokens, with a margin for the chat template.
    pub(super) fn longest_request(self) -> u32 {
        let by_model = self.max_model_len.unwrap_or(ASSUMED_MODEL_LEN);
        let by_cache = self
            .cache_tokens
            .map_or(u32::MAX, |tokens| u32::try_from(tokens).unwrap_or(u32::MAX));
        by_model.min(by_cache) / 10 * 9
    }

    /// Returns the fleet's target prefill rate, in tokens per second.
    pub(super) fn planned_rate(self, speed: EngineSpeed) -> f64 {
        UTILISATION * f64::from(self.ranks) * speed.prefill_rate
    }
}

impl EngineSpeed {
    /// Times all engines at once, and returns the speed of the slowest. Round robin gives that
    /// engine a full share of the load, so a load that is sized by a faster one would overload it.
    /// Takes a few seconds.
    ///
    /// # Errors
    /// Returns an error if a request fails, or if `engines` is empty.
    pub async fn measure_slowest(
        client: &ChatClient,
        engines: &[EngineAddress],
        fleet: FleetSize,
    ) -> anyhow::Result<Self> {
        let measure = |engine| Self::measure(client, engine, fleet);
        let speeds = try_join_all(engines.iter().map(measure)).await?;
        let slowest = speeds.into_iter().reduce(Self::slower);
        slowest.context("no engine is listed")
    }

    fn slower(self, other: Self) -> Self {
        Self {
            prefill_rate: self.prefill_rate.min(other.prefill_rate),
            token_time: self.token_time.max(other.token_time),
            tokens_per_word: self.tokens_per_word.max(other.tokens_per_word),
        }
    }

    /// Measures an engine's speed with prompts of increasing length.
    async fn measure(
        client: &ChatClient,
        engine: &EngineAddress,
        fleet: FleetSize,
    ) -> anyhow::Result<Self> {
        let short_chat = TextWriter::fresh_chat(WARM_UP_TOKENS, 1.0);
        let short_answer = client.ask(engine, short_chat, 2).await?;
        let longest = MAX_PROMPT_TOKENS.min(fleet.longest_request() / 2);
        let mut tokens_per_word = 1.0;
        let mut tokens = FIRST_PROBE_TOKENS;
        loop {
            let added_words = TextWriter::words(tokens, tokens_per_word) - WARM_UP_TOKENS as usize;
            let chat = TextWriter::fresh_chat(tokens, tokens_per_word);
            let answer = client.ask(engine, chat, PROBE_ANSWER_TOKENS).await?;
            // Subtract the warm-up request's count, to cancel out the chat template's tokens.
            if let Some((long, short)) = answer.prompt_tokens.zip(short_answer.prompt_tokens) {
                let measured = long.saturating_sub(short) as f64 / added_words as f64;
                tokens_per_word = measured.clamp(1.0, 5.0);
            }
            if answer.ttft >= LONG_PROBE || tokens * PROBE_GROWTH > longest {
                let computed = answer.prompt_tokens.unwrap_or(tokens.into());
                return Ok(Self {
                    prefill_rate: computed.max(1) as f64 / answer.ttft.as_secs_f64(),
                    token_time: (answer.duration - answer.ttft) / (PROBE_ANSWER_TOKENS - 1),
                    tokens_per_word,
                });
            }
            tokens *= PROBE_GROWTH;
        }
    }

    /// Returns the tokens that an engine generates in this time; at least one.
    pub(super) fn tokens_in(self, time: Duration) -> u32 {
        (time.div_duration_f64(self.token_time) as u32).max(1)
    }
}
