//! The sizes and speeds of a simulated engine.

/// The stages of a request that an engine computes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stages {
    /// A request leaves with its first token.
    Prefill,
    /// A request stays until its last token.
    PrefillAndDecode,
}

/// When an answer gets its memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AnswerMemory {
    /// When its request starts, so no request is preempted.
    Reserved,
    /// Token by token, as in vLLM. When memory runs out, the newest answer returns to the queue, and its tokens are
    /// computed again later.
    Growing,
}

/// The sizes and speeds of an engine.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ModelSpec {
    /// Size of the KV cache in blocks.
    pub cache_blocks: usize,
    /// Tokens in a block.
    pub block_tokens: u64,
    /// The stages that it computes.
    pub stages: Stages,
    /// When an answer gets its memory.
    pub answer_memory: AnswerMemory,
    /// The most requests that run at once.
    pub places: usize,
    /// The most tokens in a step. It must exceed `places`.
    pub step_tokens: u64,
    /// Seconds of an empty step.
    pub step_s: f64,
    /// Seconds for each token in a step.
    pub token_s: f64,
    /// Seconds in each step for each token in the context of its answers.
    pub context_s: f64,
    /// Position at which attention doubles the time of a prompt's token.
    pub attention_position: f64,
    /// Factor on all times.
    pub slowness: f64,
}

impl ModelSpec {
    /// Returns an engine with about the times of a dense model with 32 B parameters on two H100.
    #[must_use]
    pub fn new(cache_blocks: usize, block_tokens: u64, stages: Stages) -> Self {
        Self {
            cache_blocks,
            block_tokens,
            stages,
            answer_memory: AnswerMemory::Reserved,
            places: 256,
            step_tokens: 8192,
            step_s: 0.012,
            token_s: 55e-6,
            context_s: 25e-9,
            attention_position: 32_768.0,
            slowness: 1.0,
        }
    }

    /// Returns the same engine with another factor on all times.
    #[must_use]
    pub fn with_slowness(self, slowness: f64) -> Self {
        Self { slowness, ..self }
    }

    /// Returns the size of the KV cache in tokens.
    #[must_use]
    pub fn cache_tokens(&self) -> u64 {
        self.cache_blocks as u64 * self.block_tokens
    }

    /// Returns the seconds for computing the first `tokens` tokens of a prompt, without the factor `slowness`.
    #[must_use]
    pub fn prefill_s(&self, tokens: u64) -> f64 {
        self.token_s * tokens as f64 * (1.0 + tokens as f64 / (2.0 * self.attention_position))
    }
}
