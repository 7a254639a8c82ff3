//! Checks whether a request embeds the bytes of its images, audio or video.
//!
//! Only embedded media are sent to an engine for rendering (conversion to token ids). Media given
//! by URL would be downloaded twice, for rendering and for inference, and may change while the
//! request's text stays the same. The check accepts only known forms, because an unknown field
//! might contain a URL.
//!
//! Rendering a URL would also use up a link that works once. And through `Tokenize`, a token that
//! may only read could make engines call any address.

use crate::requests::fields::CACHE_MARKER;
use crate::requests::json::for_each_field;

/// Returns true if a content part of chat, Messages or Responses embeds its media, and names no
/// other source.
pub(crate) fn is_embedded(part: &str) -> bool {
    has_only_content(part, |name, value| match name {
        "image_url" | "audio_url" | "video_url" if is_data_url(value) => FieldRole::Content,
        "input_audio" if is_audio_data(value) => FieldRole::Content,
        "source" if is_base64_source(value) => FieldRole::Content,
        "type" | "uuid" | "detail" | CACHE_MARKER => FieldRole::Description,
        _ => FieldRole::Unknown,
    })
}

/// The role of a field in a media content part, or in an object nested in one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FieldRole {
    Content,
    Description,
    Unknown,
}

/// Returns true if `object` has content and no unknown field. A repeated field is checked each
/// time.
fn has_only_content(object: &str, role_of: impl Fn(&str, &str) -> FieldRole) -> bool {
    let mut has_content = false;
    let mut has_unknown = false;
    let is_object = for_each_field(object, |name, value| {
        if value != "null" {
            let role = role_of(name, value);
            has_content |= role == FieldRole::Content;
            has_unknown |= role == FieldRole::Unknown;
        }
    });
    is_object && has_content && !has_unknown
}

/// Returns true for a `data:` URL in either of OpenAI's forms: a string, or an object with a `url`
/// field.
fn is_data_url(json: &str) -> bool {
    let has_data = |url: &str| url.starts_with(r#""data:"#);
    has_data(json)
        || has_only_content(json, |name, value| match name {
            "url" if has_data(value) => FieldRole::Content,
            "detail" => FieldRole::Description,
            _ => FieldRole::Unknown,
        })
}

/// Returns true for an `input_audio` object with non-empty `data`, which vLLM always reads as
/// base64.
fn is_audio_data(json: &str) -> bool {
    has_only_content(json, |name, value| match name {
        "data" if value != r#""""# => FieldRole::Content,
        "format" => FieldRole::Description,
        _ => FieldRole::Unknown,
    })
}

/// Returns true for a base64 image source in Anthropic's format.
fn is_base64_source(json: &str) -> bool {
    has_only_content(json, |name, value| match name {
        "type" if value == r#""base64""# => FieldRole::Content,
        "data" | "media_type" => FieldRole::Description,
        _ => FieldRole::Unknown,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_found_in_each_api() {
        for part in [
            r#"{"type": "image_url", "image_url": {"url": "data:image/png;base64,AA", "detail": "low"}, "uuid": "a"}"#,
            r#"{"image_url": "data:image\/png;base64,AA"}"#,
            r#"{"type": "input_image", "image_url": "data:,AA", "detail": "auto", "file_id": null}"#,
            r#"{"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": "AA"}, "cache_control": {}}"#,
            r#"{"type": "input_audio", "input_audio": {"data": "AA", "format": "wav"}}"#,
            r#"{"type": "audio_url", "audio_url": {"url": "data:audio/wav;base64,AA"}}"#,
            r#"{"type": "video_url", "video_url": {"url": "data:video/mp4;base64,AA"}}"#,
        ] {
            assert!(is_embedded(part), "{part}");
        }
    }

    #[test]
    fn no_spelling_lets_another_source_pass() {
        for part in [
            r#"{"image_url": {"url": "http://a/data:"}, "uuid": "a"}"#,
            r#"{"image_url": "file:///a"}"#,
            r#"{"image_url": {"url": "data:,AA", "url": "http://a"}}"#,
            r#"{"image_url": {"url": "data:,AA", "\u0075rl": "http://a"}}"#,
            r#"{"image_url": "data:,AA", "image_url": "http://a"}"#,
            r#"{"image_url": "data:,AA", "video_url": "http://a"}"#,
            r#"{"image_url": "data:,AA", "content": [{"image_url": "http://a"}]}"#,
            r#"{"image_url": "data:,AA", "\ud800": 1, "video_url": "http://a"}"#,
            r#"{"type": "image", "source": {"type": "url", "url": "http://a"}}"#,
            r#"{"type": "image", "source": {"type": "base64", "url": "http://a"}}"#,
            r#"{"type": "input_image", "file_id": "a"}"#,
            r#"{"type": "image_embeds", "image_embeds": "AA"}"#,
            r#"{"type": "image_url", "image_url": null, "uuid": "a"}"#,
            r#"{"type": "input_audio", "input_audio": {"data": ""}, "uuid": "a"}"#,
            r#"["data:,AA"]"#,
        ] {
            assert!(!is_embedded(part), "{part}");
        }
    }
}
