//! Bounds the length of a request's longest sequence, which determines the engines that can serve
//! it.
//!
//! Engines of one model may accept different lengths, for example during a rolling update. An
//! engine's `max_model_len` must hold the prompt and its `max_tokens`. Suppose that two engines
//! accept 8,192 tokens, and two accept 131,072:
//!
//! | request | engines |
//! |---|---|
//! | 7,000 tokens, `max_tokens: 500` | all four |
//! | the next turn, with 9,000 tokens | the large ones, although a small one has the prefix |
//! | 20 kB of text without token ids | the large ones; if they are unusable, the small ones |
//! | 200,000 tokens | the large ones, which refuse it with their own error |
//! | 1 MB of text with `truncate_prompt_tokens: 16` | all four |
//! | 100 tokens with `truncate_prompt_tokens: 100000` | the large ones |
//!
//! An engine that has not reported its limit is taken for one of the smallest, but it also gets the
//! requests that no other engine accepts.

use kvindex_engines::Truncation;

use super::candidates::EligibleEngines;
use super::request::ClientRequest;

/// Bounds on the number of tokens that an engine must accept for a request's longest prompt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct PromptLength {
    /// Exact token count of the prompt or its prefix; `None` if the length is only estimated, or an
    /// engine may truncate the prompt to fit.
    pub(super) counted: Option<u64>,
    /// Approximate upper bound on the token count.
    pub(super) most: u64,
}

impl PromptLength {
    pub(super) fn at_most(most: u64) -> Self {
        Self {
            counted: None,
            most,
        }
    }

    /// Derives an upper bound from the size of a JSON body, since a token takes at least one byte.
    /// The size of a form is ignored, because it contains audio or images.
    pub(super) fn from_body(request: &ClientRequest) -> Self {
        if request.body.is_none() {
            return Self::default();
        }
        let shorter_prompts = request.demand.shorter_prompts_bytes;
        Self::at_most(request.body_bytes.saturating_sub(shorter_prompts) as u64)
    }

    /// Converts the length of a request's first prompt into the length that an engine must accept,
    /// allowing for batches and truncation.
    pub(super) fn at_engines(mut self, request: &ClientRequest, engines: &EligibleEngines) -> Self {
        if request.demand.prompts > 1 {
            self.most = self.most.max(Self::from_body(request).most);
        }
        match request.demand.truncation_at(engines.kind()) {
            Truncation::Never => self,
            // Every engine accepts the prompt, but one with a higher limit truncates less.
            Truncation::ToFit => Self::at_most(self.most),
            // An engine whose limit is below `kept` rejects the request, however short the prompt
            // is.
            Truncation::To(kept) => Self {
                counted: request.api.is_ok().then_some(kept.into()),
                most: kept.into(),
            },
        }
    }
}

/// Returns the maximum number of tokens that an engine can compute for all prompts of a request,
/// however long they are.
pub(super) fn most_computed_tokens(request: &ClientRequest, engines: &EligibleEngines) -> u64 {
    let kept = request.demand.truncation_at(engines.kind()).tokens();
    let limits = [kept, engines.selection.largest_limit];
    let prompt_limit = limits.into_iter().flatten().min();
    prompt_limit.map_or(u64::MAX, |tokens| {
        u64::from(tokens) * u64::from(request.demand.prompts)
    })
}

/// Returns the number of tokens above which every engine rejects a request; `None` if an engine
/// would truncate the prompt, or has reported no limit.
pub(super) fn rejected_above(request: &ClientRequest, engines: &EligibleEngines) -> Option<u32> {
    let truncates = request.demand.truncation_at(engines.kind()) != Truncation::Never;
    let mut limits = engines
        .engines()
        .map(|engine| engine.model.longest_sequence());
    if truncates || limits.any(|limit| limit.is_none()) {
        return None;
    }
    engines.selection.largest_limit
}
