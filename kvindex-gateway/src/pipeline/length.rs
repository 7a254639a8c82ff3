//! How long a request's longest sequence is, which decides the engines that can serve it.

use kvindex_engines::Truncation;

use super::candidates::EligibleEngines;
use super::request::ClientRequest;

/// Bounds of the tokens that an engine must accept for a request's longest prompt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct PromptLength {
    /// The tokens that have been counted, of the prompt or its prefix; `None` if the length is only estimated, or an
    /// engine may cut the prompt to fit.
    pub(super) counted: Option<u64>,
    /// A number that the prompt hardly exceeds.
    pub(super) most: u64,
}

impl PromptLength {
    pub(super) fn at_most(most: u64) -> Self {
        Self {
            counted: None,
            most,
        }
    }

    /// Returns a bound by the size of a JSON body: a token has at least one byte. A form has sound or images.
    pub(super) fn of_body(request: &ClientRequest) -> Self {
        if request.body.is_none() {
            return Self::default();
        }
        let shorter_prompts = request.demand.shorter_prompts_bytes;
        Self::at_most(request.body_bytes.saturating_sub(shorter_prompts) as u64)
    }

    /// Turns the length of a request's first prompt, as it was sent, into what an engine must accept.
    pub(super) fn at_engines(mut self, request: &ClientRequest, engines: &EligibleEngines) -> Self {
        if request.demand.prompts > 1 {
            self.most = self.most.max(Self::of_body(request).most);
        }
        match request.demand.truncation_at(engines.kind()) {
            Truncation::Never => self,
            // Every engine accepts the prompt, but a larger one keeps more of it.
            Truncation::ToFit => Self::at_most(self.most),
            // An engine that does not accept so many tokens refuses the request, however short its prompt is.
            Truncation::To(kept) => Self {
                counted: request.api.is_ok().then_some(kept.into()),
                most: kept.into(),
            },
        }
    }
}

/// Returns the most tokens that an engine can compute for all prompts of a request, whatever the client has sent.
pub(super) fn most_computed_tokens(request: &ClientRequest, engines: &EligibleEngines) -> u64 {
    let kept = request.demand.truncation_at(engines.kind()).tokens();
    let limits = [kept, engines.selection.largest_limit];
    let of_one_prompt = limits.into_iter().flatten().min();
    of_one_prompt.map_or(u64::MAX, |tokens| {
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
