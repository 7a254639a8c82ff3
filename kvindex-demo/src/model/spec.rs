//! The sizes and speeds of a simulated engine.

/// The model of [`ModelSpec::new`] has this many bytes of KV for each token, and a step reads them in these seconds.
const REFERENCE_TOKEN_BYTES: f64 = 256.0 * 1024.0;
const REFERENCE_CONTEXT_S: f64 = 25e-9;
/// Bytes a second from the host's memory to the device. Assumes two GPUs with PCIe 5.
const LOAD_BYTES_PER_S: f64 = 87e9;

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

/// The size and speed of a host tier: a second cache in the memory of the engine's machine.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct HostTierSpec {
    /// Its size in blocks.
    pub blocks: usize,
    /// Seconds for loading one token to the device.
    pub load_token_s: f64,
}

/// The sizes and speeds of an engine.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ModelSpec {
    /// Size of the KV cache in blocks.
    pub cache_blocks: usize,
    /// Its host tier. Without one, it neither pulls nor is a source.
    pub host_tier: Option<HostTierSpec>,
    /// Tokens in a block.
    pub block_tokens: u64,
    /// The stages that it computes.
    pub stages: Stages,
    /// When an answer gets its memory.
    pub answer_memory: AnswerMemory,
    /// The most requests that run at once.
    pub slots: usize,
    /// The most tokens in a step. It must exceed `slots`.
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
            host_tier: None,
            block_tokens,
            stages,
            answer_memory: AnswerMemory::Reserved,
            slots: 256,
            step_tokens: 8192,
            step_s: 0.012,
            token_s: 55e-6,
            context_s: REFERENCE_CONTEXT_S,
            attention_position: 32_768.0,
            slowness: 1.0,
        }
    }

    /// Returns the same engine with another factor on all times.
    #[must_use]
    pub fn with_slowness(self, slowness: f64) -> Self {
        Self { slowness, ..self }
    }

    /// Returns the same engine with a host tier that is `factor` times as large as its KV cache.
    #[must_use]
    pub fn with_host_tier(self, factor: f64) -> Self {
        let host_tier = HostTierSpec {
            blocks: (factor * self.cache_blocks as f64) as usize,
            load_token_s: self.token_bytes() / LOAD_BYTES_PER_S,
        };
        Self {
            host_tier: Some(host_tier),
            ..self
        }
    }

    /// Returns the bytes of one token's KV. They follow from the time in which a step reads them.
    #[must_use]
    pub fn token_bytes(&self) -> f64 {
        REFERENCE_TOKEN_BYTES * self.context_s / REFERENCE_CONTEXT_S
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
