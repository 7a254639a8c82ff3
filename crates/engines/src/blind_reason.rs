//! The reasons why a gateway routes without a match. A node uses them to suggest a remedy.

use crate::prompt::PromptError;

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
    /// The request is too large to be rendered.
    TooLarge,
    /// The request names a part of its cache key that kvindex cannot reproduce.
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
    /// No engine has accepted the request's key yet.
    NewCredential,
    /// The render call was evicted to free memory for other prompts.
    Displaced,
    /// No node has answered in time.
    IndexUnavailable,
    /// The index has no events of the engines.
    NotIndexed,
    /// The event streams are not reliable.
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
