//! Validation of labels as in the API server: keys are `[prefix/]name`, values look like names or
//! are empty.

use serde_json::Value;

use crate::status::Refusal;

const MAX_NAME: usize = 63;
const MAX_PREFIX: usize = 253;

/// Checks an object's labels.
///
/// # Errors
/// 400 if a value is not text, such as `dpSize: 2` without quotes; 422 if a key or value has a
/// wrong form.
pub(crate) fn check(object: &Value) -> Result<(), Refusal> {
    for (key, value) in object["metadata"]["labels"]
        .as_object()
        .into_iter()
        .flatten()
    {
        let Some(value) = value.as_str() else {
            let message = format!("metadata.labels: {key}: {value} is not text: put it in quotes");
            return Err(Refusal::new(400, message));
        };
        let wrong = [(key.as_str(), is_key(key)), (value, is_value(value))]
            .into_iter()
            .find(|(_, fits)| !fits);
        if let Some((text, _)) = wrong {
            let message = format!(
                "metadata.labels: Invalid value: {text:?}: at most {MAX_NAME} letters, digits, '-', '_' and '.', with a \
                 letter or digit at both ends; a key may have a DNS name and '/' before it"
            );
            return Err(Refusal::new(422, message));
        }
    }
    Ok(())
}

pub(crate) fn is_value(text: &str) -> bool {
    text.is_empty() || is_name(text)
}

pub(crate) fn is_key(text: &str) -> bool {
    match text.split_once('/') {
        Some((prefix, name)) => is_prefix(prefix) && is_name(name),
        None => is_name(text),
    }
}

fn is_name(text: &str) -> bool {
    let is_end = |end: Option<char>| end.is_some_and(|c| c.is_ascii_alphanumeric());
    text.len() <= MAX_NAME
        && is_end(text.chars().next())
        && is_end(text.chars().next_back())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'))
}

fn is_prefix(text: &str) -> bool {
    let is_part = |part: &str| {
        let is_end = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
        part.starts_with(is_end)
            && part.ends_with(is_end)
            && part.chars().all(|c| is_end(c) || c == '-')
    };
    text.len() <= MAX_PREFIX && text.split('.').all(is_part)
}
