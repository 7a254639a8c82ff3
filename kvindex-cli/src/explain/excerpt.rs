//! The text of some tokens of a request's prompt, and the fields that it comes from. The engine decodes the tokens.

use kvindex_client::v1;
use kvindex_core::query::Tokens;
use serde::Serialize;
use std::ops::Range;

use super::marks::{MarkedRequest, Place};
use super::quote::{self, CONTEXT_CHARS, common_prefix};
use crate::prompt::PromptConverter;
use crate::wrap::wrapped;
use crate::{failure, printable};

/// Tokens that are decoded after the excerpt. Most have at least two characters, so they fill [`CONTEXT_CHARS`].
const CONTEXT_TOKENS: usize = 64;
/// Characters of the excerpt that are printed. A block of 16 tokens has about 70, but hybrid models have larger blocks.
const MAX_PRINTED_CHARS: usize = 400;
/// Fields that a sentence names.
const MAX_NAMED_FIELDS: usize = 4;

/// Some tokens of a prompt.
#[derive(Debug, Serialize)]
pub(super) struct Excerpt {
    first_token: usize,
    tokens: usize,
    text: Option<ExcerptText>,
    place: Option<Place>,
    /// Why `text` or `place` is missing.
    problem: Option<String>,
}

/// The text of an excerpt, and that around it.
#[derive(Debug, Serialize)]
struct ExcerptText {
    before: String,
    at: String,
    after: String,
}

/// The text of a prompt, up to a little after an excerpt.
struct DecodedPrompt {
    text: String,
    excerpt: Range<usize>,
}

impl Excerpt {
    /// Returns the `tokens` of `prompt`, which is the rendered `request`. Takes four calls to an engine. If one fails,
    /// the excerpt has the reason.
    pub(super) async fn fetch(
        converter: &PromptConverter<'_>,
        request: &str,
        prompt: &v1::Prompt,
        tokens: Range<usize>,
    ) -> Self {
        let mut excerpt = Self {
            first_token: tokens.start,
            tokens: tokens.len(),
            text: None,
            place: None,
            problem: None,
        };
        let decoded = match decode(converter, prompt, tokens).await {
            Ok(decoded) => decoded,
            Err(error) => {
                let cause = failure::cause(&error);
                excerpt.problem = Some(format!("The text is not available: {cause}."));
                return excerpt;
            }
        };
        let Range { start, end } = decoded.excerpt;
        excerpt.text = Some(ExcerptText {
            before: quote::ending(&decoded.text[..start], CONTEXT_CHARS),
            at: decoded.text[start..end].to_owned(),
            after: quote::beginning(&decoded.text[end..], CONTEXT_CHARS),
        });
        match locate(converter, request, &decoded).await {
            Ok(place) => excerpt.place = Some(place),
            Err(cause) => excerpt.problem = Some(format!("The field is not known: {cause}.")),
        }
        excerpt
    }

    /// Returns the tokens' positions, such as "tokens 16 to 31".
    pub(super) fn positions(&self) -> String {
        let last = (self.first_token + self.tokens).saturating_sub(1);
        format!("tokens {} to {last}", self.first_token)
    }

    /// Returns the lines to print: `lead` continued by the place, and then the text, whose middle line has `label`.
    pub(super) fn lines(&self, lead: &str, label: &str, width: usize) -> Vec<String> {
        let place = self.place.as_ref().map(place_text).unwrap_or_default();
        let mut lines = wrapped(&format!("{lead}{place}."), width);
        if let Some(text) = &self.text {
            let at = quote::beginning(&text.at, MAX_PRINTED_CHARS);
            lines.push(quote::labelled("  context", &text.before));
            lines.push(quote::labelled(&format!("> {label}"), &at));
            lines.push(quote::labelled("  context", &text.after));
        }
        if let Some(problem) = &self.problem {
            lines.extend(wrapped(&printable::name(problem), width));
        }
        lines
    }
}

/// Returns the place as the end of a sentence.
fn place_text(place: &Place) -> String {
    let named = place.fields.iter().take(MAX_NAMED_FIELDS);
    let mut sources = Vec::from_iter(named.map(|path| quote::path(path)));
    if place.fields.len() > MAX_NAMED_FIELDS {
        sources.push(format!(
            "{} more fields",
            place.fields.len() - MAX_NAMED_FIELDS
        ));
    }
    if !place.fields.is_empty() {
        if place.has_template_text {
            sources.push("the chat template's text".to_owned());
        }
        return format!(", in {}", sources.join(" or "));
    }
    let previous = place.previous_field.as_deref().map(quote::path);
    let next = place.next_field.as_deref().map(quote::path);
    let neighbours = match (previous, next) {
        (Some(previous), Some(next)) => format!(" between {previous} and {next}"),
        (Some(previous), None) => format!(" after {previous}"),
        (None, Some(next)) => format!(" before {next}"),
        (None, None) => String::new(),
    };
    format!(
        ", in the chat template's text{neighbours}. That includes the roles, keys and types that the template prints"
    )
}

/// Decodes three beginnings of the prompt. A piece from its middle could begin within a character, or lose a space.
async fn decode(
    converter: &PromptConverter<'_>,
    prompt: &v1::Prompt,
    tokens: Range<usize>,
) -> anyhow::Result<DecodedPrompt> {
    let ids = Tokens::LeBytes(&prompt.token_ids_le).to_vec();
    let first = |count: usize| &ids[..count.min(ids.len())];
    let model = &prompt.model;
    let text = converter
        .text_of_tokens(model, first(tokens.end + CONTEXT_TOKENS))
        .await?;
    let before = converter.text_of_tokens(model, first(tokens.start)).await?;
    let through = converter.text_of_tokens(model, first(tokens.end)).await?;
    let start = common_prefix(&before, &text);
    let mut end = common_prefix(&through, &text).max(start);
    if end < through.len() {
        // The last token has only a part of a character.
        end += text[end..].chars().next().map_or(0, char::len_utf8);
    }
    let excerpt = start..end;
    Ok(DecodedPrompt { text, excerpt })
}

/// Returns the place of the excerpt, or why it is not known.
async fn locate(
    converter: &PromptConverter<'_>,
    request: &str,
    decoded: &DecodedPrompt,
) -> Result<Place, String> {
    let marked = MarkedRequest::new(request).ok_or("the request has no field with text")?;
    let copy = converter
        .text_of_request(marked.json.clone())
        .await
        .map_err(|error| {
            let cause = failure::cause(&error);
            format!("a longer copy of the request, with marks around its texts, was not rendered: {cause}")
        })?;
    let place = marked.locate(&decoded.text, &copy, &decoded.excerpt);
    place.ok_or_else(|| {
        "marks around the request's texts change what the chat template prints".to_owned()
    })
}
