//! Reads how a request asks its engine to truncate the prompt.

use kvindex_core::EngineKind;

use crate::requests::api::Api;
use crate::requests::body::RequestBody;
use crate::requests::json::integer;

/// How an engine truncates each prompt of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Truncation {
    /// The engine rejects a prompt that is too long.
    Never,
    /// The engine keeps this many tokens.
    To(u32),
    /// The engine keeps as many tokens as fit.
    ToFit,
}

impl Truncation {
    /// Reads vLLM's truncation field for `api`. vLLM ignores the fields of other APIs.
    #[must_use]
    pub fn read(api: Option<Api>, body: &RequestBody) -> Self {
        match api {
            None | Some(Api::Chat | Api::Completions) => {
                match body.text("truncate_prompt_tokens").and_then(integer) {
                    Some(-1) => Self::ToFit,
                    Some(tokens) => u32::try_from(tokens).map_or(Self::Never, Self::To),
                    None => Self::Never,
                }
            }
            Some(Api::Responses) if body.text("truncation") == Some(r#""auto""#) => Self::ToFit,
            Some(_) => Self::Never,
        }
    }

    /// Returns the truncation that an engine of this kind applies.
    #[deny(clippy::wildcard_enum_match_arm)]
    #[must_use]
    pub fn at(self, kind: EngineKind) -> Self {
        match kind {
            EngineKind::Vllm => self,
            // Other engines are not known to truncate prompts.
            EngineKind::Sglang | EngineKind::Other => Self::Never,
            _ => Self::Never,
        }
    }

    /// Returns the explicit truncation length in tokens, if the request sets one.
    #[must_use]
    pub fn tokens(self) -> Option<u32> {
        match self {
            Self::To(tokens) => Some(tokens),
            Self::Never | Self::ToFit => None,
        }
    }
}
