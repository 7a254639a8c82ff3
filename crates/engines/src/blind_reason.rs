//! The reasons for which a gateway routes without a match. A node reads them to name a remedy.

use crate::prompt::PromptError;

/// Why the index has no reliable answer.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, strum::EnumString, strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum BlindReason {
    /// The request has no prompt.
    NoPrompt,
    /// An engine has stored a part of the prompt.
    StoredPrompt,
    /// The prompt has media.
    Multimodal,
    /// The request is too large to be rendered.
    TooLarge,
    /// The request names a part of its cache key that kvindex cannot reproduce.
    HiddenIdentity,
    /// The engines do not give the token ids of this API.
    NoRenderRoute,
    /// The request asks for a truncation that the tokenizer cannot apply.
    Truncated,
    /// An engine has refused to give the token ids.
    TokenizerRejected,
    /// The prompt exceeds the context length of every engine.
    TooLong,
    /// The call for the token ids has failed.
    TokenizerFailed,
    /// The token ids came too late.
    TokenizerLate,
    /// No engine was asked for the token ids.
    TokenizerSkipped,
    /// No engine has accepted the request's key yet.
    NewCredential,
    /// Other prompts have taken the memory for its token ids.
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
