//! Maps a token range of a prompt to its text, and to the request fields that it comes from. The
//! engine decodes the tokens.

use kvindex_client::v1;
use kvindex_core::query::Tokens;
use serde::Serialize;
use std::ops::Range;

use super::marks::{MarkedRequest, Place};
use super::quote::{self, CONTEXT_CHARS, common_prefix};
use crate::prompt::PromptConverter;
use crate::wrap::wrapped;
use crate::{failure, printable};

/// Number of context tokens decoded after the excerpt. Most tokens have at least two characters, so
/// this fills [`CONTEXT_CHARS`].
const CONTEXT_TOKENS: usize = 64;
/// Maximum number of characters printed for an excerpt. A block of 16 tokens has about 70, but
/// hybrid models use larger blocks.
const MAX_PRINTED_CHARS: usize = 400;
/// Maximum number of fields listed in one sentence.
const MAX_NAMED_FIELDS: usize = 4;

/// A token range of a prompt, with its text and its location in the request.
#[derive(Debug, Serialize)]
pub(super) struct Excerpt {
    first_token: usize,
    tokens: usize,
    text: Option<ExcerptText>,
    place: Option<Place>,
    /// Why `text` or `place` is missing.
    problem: Option<String>,
}

/// The text of an excerpt, with its surrounding context.
#[derive(Debug, Serialize)]
struct ExcerptText {
    before: String,
    at: String,
    after: String,
}

/// The text of a prompt, decoded from its start to slightly past the excerpt.
struct DecodedPrompt {
    text: String,
    excerpt: Range<usize>,
}

impl Excerpt {
    /// Fetches the excerpt for the range `tokens` of `prompt`, which is the rendered `request`.
    /// Makes four calls to an engine. If one fails, `problem` holds the reason.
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

    /// Returns the lines to print: `lead` followed by the excerpt's location, then the excerpt,
    /// marked with `label`, between two lines of context.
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

/// Formats an excerpt's location as a clause that ends a sentence.
fn place_text(place: &Place) -> String {
    let named = place.fields.iter().take(MAX_NAMED_FIELDS);
    let mut sources: Vec<_> = named.map(|path| quote::path(path)).collect();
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

/// Finds the text of `tokens` by decoding three prefixes of the prompt. The range is not decoded on
/// its own, because it could start inside a character, or lose a space.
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
        // The last token ends inside a character, so include the whole character.
        end += text[end..].chars().next().map_or(0, char::len_utf8);
    }
    let excerpt = start..end;
    Ok(DecodedPrompt { text, excerpt })
}

/// Locates the excerpt in the request, or returns the reason why that failed.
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
