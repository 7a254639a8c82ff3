//! The APIs by which clients send prompts to engines.

use strum::VariantArray;

use crate::requests::body::RequestBody;

/// An API whose requests have a prompt.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Hash,
    strum::EnumString,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum Api {
    /// OpenAI's chat completions.
    Chat,
    /// OpenAI's completions.
    Completions,
    /// OpenAI's Responses.
    Responses,
    /// Anthropic's Messages.
    Messages,
    /// vLLM's generate call, which takes token ids.
    VllmGenerate,
    /// SGLang's native call.
    SglangGenerate,
}

/// Pairs of field and substring that occur in Messages requests, but never in chat requests.
const MESSAGES_MARKERS: [(&str, &str); 3] = [
    ("tools", r#""input_schema":"#),
    ("messages", r#""tool_use_id":"#),
    ("messages", r#""media_type":"#),
];

impl Api {
    /// Returns the path at which engines serve the API.
    #[must_use]
    pub fn path(self) -> &'static str {
        match self {
            Self::Chat => "/v1/chat/completions",
            Self::Completions => "/v1/completions",
            Self::Responses => "/v1/responses",
            Self::Messages => "/v1/messages",
            Self::VllmGenerate => "/inference/v1/generate",
            Self::SglangGenerate => "/generate",
        }
    }

    /// Returns the API's name in flags and calls.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the API of a path. Matches only the suffix, because a gateway may remove a prefix
    /// later.
    #[must_use]
    pub fn from_path(path: &str) -> Option<Self> {
        let path = path
            .split('?')
            .next()
            .unwrap_or_default()
            .trim_end_matches('/');
        Self::VARIANTS
            .iter()
            .copied()
            .find(|api| path.ends_with(api.path().trim_start_matches("/v1")))
    }

    /// Infers the API from a request's fields, for a request without a path.
    #[must_use]
    pub fn from_body(body: &RequestBody) -> Option<Self> {
        let has = |field| body.raw(field).is_some();
        let has_marker = |(field, marker): (&str, &str)| {
            body.text(field).is_some_and(|json| json.contains(marker))
        };
        if has("messages") {
            let is_messages = has("system") || MESSAGES_MARKERS.into_iter().any(has_marker);
            return Some(if is_messages {
                Self::Messages
            } else {
                Self::Chat
            });
        }
        let by_field = [
            ("prompt", Self::Completions),
            ("input", Self::Responses),
            ("token_ids", Self::VllmGenerate),
            ("input_ids", Self::SglangGenerate),
            ("text", Self::SglangGenerate),
        ];
        by_field
            .into_iter()
            .find(|(field, _)| has(field))
            .map(|(_, api)| api)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_is_found_by_the_end_of_the_path() {
        for &api in Api::VARIANTS {
            assert_eq!(Api::from_path(api.path()), Some(api));
            assert_eq!(
                Api::from_path(&format!("/team/model{}?beta=true", api.path())),
                Some(api)
            );
        }
        for other in [
            "/v1/embeddings",
            "/v1/messages/count_tokens",
            "/v1/responses/resp_1",
            "/",
        ] {
            assert_eq!(Api::from_path(other), None, "{other}");
        }
    }

    #[test]
    fn api_is_found_by_the_fields() {
        for (body, api) in [
            (
                r#"{"messages": [{"content": "say \"tool_use_id\":"}]}"#,
                Some(Api::Chat),
            ),
            (r#"{"messages": [], "system": "s"}"#, Some(Api::Messages)),
            (
                r#"{"messages": [], "tools": [{"input_schema": {}}]}"#,
                Some(Api::Messages),
            ),
            (
                r#"{"input": "a", "text": {"format": {}}}"#,
                Some(Api::Responses),
            ),
            (r#"{"text": "a"}"#, Some(Api::SglangGenerate)),
            (r#"{"model": "m"}"#, None),
        ] {
            assert_eq!(
                Api::from_body(&RequestBody::parse(&body.into()).unwrap()),
                api,
                "{body}"
            );
        }
    }
}
