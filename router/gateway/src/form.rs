//! Reads a request whose body is a form (RFC 7578), such as a transcription. A form is forwarded
//! unchanged.
//!
//! Multipart parsers differ in corner cases, so a form is refused if an engine could parse
//! different field names from it.

use bytes::Bytes;
use kvindex_engines::{
    BodyError, EXTRA_ARGS, MAX_MODEL_BYTES, RequestBody, TransferOptions, overlong_name,
};
use memchr::memmem;

const MEDIA_TYPE: &str = "multipart/form-data";
/// Maximum length of a boundary. RFC 2046 allows 70 bytes.
const MAX_BOUNDARY_BYTES: usize = 256;
/// Maximum length of a part's headers, whose longest value is a file name.
const MAX_HEAD_BYTES: usize = 8 << 10;
/// Maximum number of parts. The engines' parser accepts 1,000 files and 1,000 other fields.
const MAX_PARTS: usize = 2000;
/// The values that engines read as true.
const TRUE_WORDS: [&str; 6] = ["true", "t", "yes", "y", "on", "1"];

/// The form fields that matter for routing. If a field is repeated, the last value wins, as in the
/// engines.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RequestForm {
    /// The model's name; `None` if it is missing or empty. A name above [`MAX_MODEL_BYTES`] is
    /// shortened.
    pub(crate) model: Option<String>,
    /// Whether the client asks for a streamed response.
    pub(crate) is_streamed: bool,
}

/// Why a form cannot be used. Its text never repeats the form.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)] // The texts explain the variants.
pub(crate) enum FormError {
    #[error("content-type: a form needs one boundary")]
    NoBoundary,
    #[error("the form has no part with the boundary of its content-type")]
    NoPart,
    #[error("the limit for a form is {MAX_PARTS} parts")]
    TooManyParts,
    #[error(
        "each part of a form needs one content-disposition header with one name, without escapes"
    )]
    InvalidPart,
    #[error("{EXTRA_ARGS}: {0}")]
    InvalidExtraArgs(BodyError),
    #[error(
        "{EXTRA_ARGS}: remove repeated keys, and those that only the gateway may set, such as most keys of kv_transfer_params"
    )]
    ReservedExtraArgs,
}

impl RequestForm {
    /// Returns true if a body with this `content-type` is a form.
    pub(crate) fn is_content_type(content_type: &str) -> bool {
        let media_type = content_type.split(';').next().unwrap_or_default();
        media_type.trim().eq_ignore_ascii_case(MEDIA_TYPE)
    }

    /// Reads a form. O(bytes).
    ///
    /// # Errors
    /// If the form is invalid or ambiguous, or sets a reserved key that `options` does not allow.
    /// The error never quotes the form.
    pub(crate) fn parse(
        content_type: &str,
        body: &Bytes,
        options: &TransferOptions,
    ) -> Result<Self, FormError> {
        let boundary = parameter(content_type, "boundary")
            .filter(|boundary| (1..=MAX_BOUNDARY_BYTES).contains(&boundary.len()))
            .ok_or(FormError::NoBoundary)?;
        let mut form = Self::default();
        for part in split_parts(body, boundary)? {
            let Part { name, value } = Part::parse(part).ok_or(FormError::InvalidPart)?;
            match name {
                b"model" if value.len() > MAX_MODEL_BYTES => {
                    form.model = Some(overlong_name(value));
                }
                b"model" if value.is_empty() => form.model = None,
                b"model" => form.model = short_text(value).map(str::to_owned),
                b"stream" => form.is_streamed = short_text(value).is_some_and(is_true),
                _ if name == EXTRA_ARGS.as_bytes() && !value.is_empty() => {
                    check_extra_args(&body.slice_ref(value), options)?;
                }
                _ => {}
            }
        }
        Ok(form)
    }
}

/// One field of a form.
struct Part<'a> {
    name: &'a [u8],
    value: &'a [u8],
}

impl<'a> Part<'a> {
    /// Parses a part; `None` unless it has exactly one name.
    fn parse(part: &'a [u8]) -> Option<Self> {
        const END_OF_HEAD: &[u8] = b"\r\n\r\n";
        let head_bytes = memmem::find(&part[..part.len().min(MAX_HEAD_BYTES)], END_OF_HEAD)?;
        let lines = part[..head_bytes].split(|byte| *byte == b'\r');
        let dispositions = lines.filter_map(|line| {
            let (header, value) = split_at_byte(line, b':')?;
            let is_disposition = header
                .trim_ascii()
                .eq_ignore_ascii_case(b"content-disposition");
            is_disposition.then_some(value)
        });
        Some(Self {
            name: parameter_bytes(only(dispositions)?, "name")?,
            value: &part[head_bytes + END_OF_HEAD.len()..],
        })
    }
}

/// Returns the headers and the value of each part.
fn split_parts<'a>(body: &'a [u8], boundary: &str) -> Result<Vec<&'a [u8]>, FormError> {
    let first = format!("--{boundary}\r\n");
    let next = format!("\r\n{first}");
    let last = format!("\r\n--{boundary}--");
    let start = memmem::find(body, first.as_bytes()).ok_or(FormError::NoPart)?;
    let mut rest = &body[start + first.len()..];
    let mut parts = Vec::new();
    while let Some(end) = memmem::find(rest, next.as_bytes()) {
        parts.push(&rest[..end]);
        rest = &rest[end + next.len()..];
        if parts.len() == MAX_PARTS {
            return Err(FormError::TooManyParts);
        }
    }
    let end = memmem::find(rest, last.as_bytes()).unwrap_or(rest.len());
    parts.push(&rest[..end]);
    Ok(parts)
}

fn parameter<'a>(header: &'a str, name: &str) -> Option<&'a str> {
    std::str::from_utf8(parameter_bytes(header.as_bytes(), name)?).ok()
}

/// Returns a parameter of a header value; `None` if it is missing, repeated, escaped or encoded
/// (RFC 2231). The header is passed as bytes, because a file name may have any encoding.
fn parameter_bytes<'a>(header: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let mut is_quoted = false;
    let mut previous = b' ';
    let pieces = header.split(|byte| {
        is_quoted ^= *byte == b'"' && previous != b'\\';
        previous = *byte;
        *byte == b';' && !is_quoted
    });
    let has_name = |key: &[u8]| {
        let base = split_at_byte(key, b'*').map_or(key, |(base, _)| base);
        base.trim_ascii().eq_ignore_ascii_case(name.as_bytes())
    };
    let pairs = pieces.filter_map(|piece| split_at_byte(piece, b'='));
    let (key, value) = only(pairs.filter(|(key, _)| has_name(key)))?;
    let value = match value.trim_ascii() {
        [b'"', quoted @ .., b'"'] => quoted,
        plain => plain,
    };
    let is_plain = !key.contains(&b'*') && !value.iter().any(|byte| b"\\\"".contains(byte));
    is_plain.then_some(value)
}

/// Returns the bytes before and after the first `separator`.
fn split_at_byte(text: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let position = memchr::memchr(separator, text)?;
    Some((&text[..position], &text[position + 1..]))
}

/// Returns the item if there is exactly one.
fn only<T>(mut items: impl Iterator<Item = T>) -> Option<T> {
    let first = items.next()?;
    items.next().is_none().then_some(first)
}

fn short_text(value: &[u8]) -> Option<&str> {
    if value.len() > MAX_MODEL_BYTES {
        return None;
    }
    std::str::from_utf8(value).ok()
}

fn is_true(value: &str) -> bool {
    TRUE_WORDS
        .iter()
        .any(|word| word.eq_ignore_ascii_case(value))
}

/// Checks that the extra arguments, which vLLM passes to its connectors, contain no reserved or
/// repeated keys.
fn check_extra_args(json: &Bytes, options: &TransferOptions) -> Result<(), FormError> {
    let extra_args = RequestBody::parse_with(json, options).map_err(FormError::InvalidExtraArgs)?;
    if extra_args.is_changed() {
        return Err(FormError::ReservedExtraArgs);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONTENT_TYPE: &str = "multipart/form-data; boundary=b";

    fn part(parameters: &str, value: &str) -> String {
        format!("--b\r\nContent-Disposition: form-data; {parameters}\r\n\r\n{value}\r\n")
    }

    fn parse(parts: &[String]) -> Result<RequestForm, FormError> {
        parse_with(parts, &TransferOptions::default())
    }

    fn parse_with(parts: &[String], options: &TransferOptions) -> Result<RequestForm, FormError> {
        let body = Bytes::from(parts.concat() + "--b--\r\n");
        RequestForm::parse(CONTENT_TYPE, &body, options)
    }

    #[test]
    fn model_is_found_as_each_client_writes_it() {
        let lookalike = "Content-Disposition: form-data; name=\"model\"\r\n\r\nother\r\n--bb\r\n";
        let file = part(
            r#"name="file"; filename="a\"; name=model; .wav""#,
            lookalike,
        );
        assert_eq!(parse(std::slice::from_ref(&file)).unwrap().model, None);
        for model in [
            part(r#"name="model""#, "whisper"),
            part("name=model", "whisper"),
            part("name=model", "other") + &part("NAME = \"model\"", "whisper"),
            "--b\r\nContent-Type: text/plain\r\ncontent-disposition:form-data;name=model\r\n\r\nwhisper\r\n".into(),
        ] {
            for parts in [[file.clone(), model.clone()], [model.clone(), file.clone()]] {
                let form = parse(&parts).unwrap();
                assert_eq!(form.model.as_deref(), Some("whisper"), "{model}");
            }
        }
    }

    #[test]
    fn overlong_model_name_does_not_count_as_absent() {
        let model = part("name=model", &"m".repeat(MAX_MODEL_BYTES + 1));
        let name = parse(&[model]).unwrap().model.unwrap();
        assert!(name.len() < 100 && name.ends_with('…'), "{name}");
    }

    #[test]
    fn empty_model_name_counts_as_absent() {
        assert_eq!(parse(&[part("name=model", "")]).unwrap().model, None);
    }

    #[test]
    fn boundary_may_be_quoted() {
        let content_type = r#"Multipart/Form-Data; charset=utf-8; boundary="b""#;
        assert!(RequestForm::is_content_type(content_type));
        let body = part("name=stream", "True") + "--b--";
        let form =
            RequestForm::parse(content_type, &body.into(), &TransferOptions::default()).unwrap();
        assert!(form.is_streamed);
    }

    #[test]
    fn no_spelling_lets_a_reserved_option_pass() {
        assert!(parse(&[part("name=vllm_xargs", r#"{"a": 1}"#)]).is_ok());
        let reserved = r#"{"kv_transfer_params": "a"}"#;
        for (parameters, value) in [
            ("name=vllm_xargs", reserved),
            (
                "name=vllm_xargs",
                r#"{"kv_c\u0061che_report_mode": "full"}"#,
            ),
            ("name=vllm_xargs", r#"{"a": NaN, "kv_transfer_params": 1}"#),
            ("name=a; name=vllm_xargs", reserved),
            ("name=a; name*=utf-8''vllm_xargs", reserved),
            (r#"name="vllm\_xargs""#, reserved),
            (
                "name=a\r\nContent-Disposition: a; name=vllm_xargs",
                reserved,
            ),
        ] {
            assert!(parse(&[part(parameters, value)]).is_err(), "{parameters}");
        }
    }

    #[test]
    fn form_has_the_same_transfer_options_as_json() {
        let options =
            TransferOptions::with_listed(vec!["ttl".into()]).without(vec!["lmcache.tag.*".into()]);
        for key in [
            "ttl",
            "lmcache.skip_save",
            "lmcache.tag.user",
            "remote_host",
        ] {
            let value = format!(r#"{{"kv_transfer_params": {{"{key}": 1}}}}"#);
            let form = parse_with(&[part("name=vllm_xargs", &value)], &options);
            assert_eq!(form.is_ok(), options.allows(key), "{key}");
        }
    }

    #[test]
    fn invalid_form_is_an_error() {
        let body = Bytes::from(part("name=model", "m"));
        for content_type in [MEDIA_TYPE, "multipart/form-data; boundary=c"] {
            assert!(RequestForm::parse(content_type, &body, &TransferOptions::default()).is_err());
        }
        assert!(parse(&vec![part("name=a", ""); MAX_PARTS]).is_ok());
        assert!(parse(&vec![part("name=a", ""); MAX_PARTS + 1]).is_err());
    }
}
