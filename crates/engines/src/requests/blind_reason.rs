//! The reasons why a gateway routes a request *blind*, that is, without a prefix match from the
//! index. A node uses them to suggest a remedy.

use crate::requests::prompt::PromptError;

/// Why the index has no reliable answer.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, strum::EnumString, strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum BlindReason {
    /// The request has no prompt.
    NoPrompt,
    /// Part of the prompt is a response that an engine has stored.
    StoredPrompt,
    /// The prompt has media.
    Multimodal,
    /// The request is too large to be rendered (converted to token ids by an engine).
    TooLarge,
    /// The request has a field that is part of the engine's cache key, and kvindex cannot reproduce
    /// that part.
    HiddenIdentity,
    /// The engines cannot render requests of this API.
    NoRenderRoute,
    /// The request asks for a truncation that the tokenizer cannot apply.
    Truncated,
    /// An engine rejected the render call.
    TokenizerRejected,
    /// The prompt exceeds the context length of every engine.
    TooLong,
    /// The render call failed.
    TokenizerFailed,
    /// The token ids arrived after the deadline.
    TokenizerLate,
    /// The request did not wait for token ids, because the tokenizers are slow.
    TokenizerSkipped,
    /// Matching is paused for the caller, because its token ids were not the engines' prompts.
    WrongTokenIds,
    /// No engine has accepted the request's API key yet.
    NewCredential,
    /// The render call was evicted to free memory for other prompts.
    Displaced,
    /// No node has answered in time.
    IndexUnavailable,
    /// The index has no events of the engines.
    NotIndexed,
    /// The engines' KV event streams are not reliable.
    Suspect,
}

impl From<PromptError> for BlindReason {
    fn from(error: PromptError) -> Self {
        match error {
            PromptError::NoPrompt => Self::NoPrompt,
            PromptError::Multimodal => Self::Multimodal,
            PromptError::TooLarge => Self::TooLarge,
            PromptError::HiddenIdentity => Self::HiddenIdentity,
            PromptError::NoRenderRoute => Self::NoRenderRoute,
            PromptError::Truncated => Self::Truncated,
            PromptError::Rejected(_) | PromptError::TooLong(_) => Self::TokenizerRejected,
            PromptError::Failed(_) => Self::TokenizerFailed,
        }
    }
}
