//! The sizes and speeds of a simulated engine.

/// KV bytes per token in the model of [`ModelSpec::new`], and the seconds that a step takes to read
/// them.
const REFERENCE_TOKEN_BYTES: f64 = 256.0 * 1024.0;
const REFERENCE_CONTEXT_S: f64 = 25e-9;
/// Host-to-device bandwidth. Assumes two GPUs with PCIe 5.
const LOAD_BYTES_PER_S: f64 = 87e9;
/// Extra seconds for a step that includes prefill, with [`StepCost::Roofline`].
const EAGER_STEP_S: f64 = 0.015;
/// Noise of `StepCost::Roofline`. Step times are scaled by a uniform factor of 1 ± this value,
/// which gives a standard deviation of 20 %.
const NOISE: f64 = 0.35;

/// The stages of a request that an engine computes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stages {
    /// A request finishes at its first token.
    Prefill,
    /// A request stays until its last token.
    PrefillAndDecode,
}

/// When memory for output tokens is allocated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AnswerMemory {
    /// Memory is reserved when the request starts, so no request is preempted.
    Reserved,
    /// Memory is allocated token by token, as in vLLM. When it runs out, the newest decoding
    /// request is preempted, and its tokens are recomputed later.
    Growing,
}

/// The cost model for the duration of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepCost {
    /// The sum of the times for reading memory and for computing, without noise. kvindex's
    /// scheduler assumes this shape.
    Linear,
    /// The larger of the memory time and the compute time, as on a GPU. Batches are padded, a step
    /// with prefill runs without a CUDA graph, and step times are noisy. The scheduler's estimate
    /// cannot express any of this.
    Roofline,
}

/// The work of one step.
#[derive(Debug, Clone, Copy)]
pub(super) struct StepWork {
    /// Seconds spent on prefill chunks.
    pub(super) prompts_s: f64,
    pub(super) answers: u64,
    /// Total context tokens of the decoding requests.
    pub(super) context_tokens: u64,
}

/// The size and speed of a host tier: a second cache in the memory of the engine's machine.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct HostTierSpec {
    /// Capacity in blocks.
    pub blocks: usize,
    /// Seconds for loading one token to the device.
    pub load_token_s: f64,
}

/// The sizes and speeds of an engine.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ModelSpec {
    /// Size of the KV cache in blocks.
    pub cache_blocks: usize,
    /// The host tier. An engine without one can neither pull KV blocks from other engines nor serve
    /// their pulls.
    pub host_tier: Option<HostTierSpec>,
    /// Tokens in a block.
    pub block_tokens: u64,
    /// The stages that the engine computes.
    pub stages: Stages,
    /// When memory for output tokens is allocated.
    pub answer_memory: AnswerMemory,
    /// Maximum number of running requests (batch slots).
    pub slots: usize,
    /// Token budget of a step. It must exceed `slots`.
    pub step_tokens: u64,
    /// Seconds of an empty step.
    pub step_s: f64,
    /// Seconds for each token in a step.
    pub token_s: f64,
    /// Seconds per step for each context token of the decoding requests.
    pub context_s: f64,
    /// Token position in a prompt at which the cost of attention doubles the time per token.
    pub attention_position: f64,
    /// The cost model that combines these times.
    pub step_cost: StepCost,
    /// Slowdown factor applied to all times.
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
            step_cost: StepCost::Linear,
            slowness: 1.0,
        }
    }

    /// Returns this spec with the given slowdown factor.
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

    /// Returns the KV bytes per token, derived from the time that a step takes to read them.
    #[must_use]
    pub fn token_bytes(&self) -> f64 {
        REFERENCE_TOKEN_BYTES * self.context_s / REFERENCE_CONTEXT_S
    }

    /// Returns the size of the KV cache in tokens.
    #[must_use]
    pub fn cache_tokens(&self) -> u64 {
        self.cache_blocks as u64 * self.block_tokens
    }

    /// Returns the duration, in seconds, of a step that begins at `now`. `now` seeds the noise, so
    /// runs are reproducible.
    pub(super) fn step_seconds(&self, now: f64, work: StepWork) -> f64 {
        let memory_s = self.step_s + self.context_s * work.context_tokens as f64;
        let computing_s = |answers: u64| work.prompts_s + self.token_s * answers as f64;
        if self.step_cost == StepCost::Linear {
            return self.slowness * (memory_s + computing_s(work.answers));
        }
        let padding = if work.answers > 64 { 64 } else { 8 };
        let mut seconds = memory_s.max(computing_s(work.answers.next_multiple_of(padding)));
        if work.prompts_s > 0.0 {
            seconds += EAGER_STEP_S;
        }
        let uniform = fastrand::Rng::with_seed(now.to_bits()).f64();
        self.slowness * seconds * (1.0 + NOISE * (2.0 * uniform - 1.0))
    }

    /// Returns the seconds for computing the first `tokens` tokens of a prompt, without the factor
    /// `slowness`.
    #[must_use]
    pub fn prefill_s(&self, tokens: u64) -> f64 {
        self.token_s * tokens as f64 * (1.0 + tokens as f64 / (2.0 * self.attention_position))
    }
}
