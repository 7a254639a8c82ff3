//! Reads the operator's API key for the engines.

use http::{HeaderMap, HeaderValue, header};
use kvindex_net::{MAX_CREDENTIAL_BYTES, read_text_file};
use std::path::Path;

/// Reads an API key from a file, and returns the headers that carry it.
///
/// # Errors
/// Returns the reason if the file cannot be read, or is not one line of text.
pub fn read_api_key(path: &Path) -> Result<HeaderMap, String> {
    let text = read_text_file(path, MAX_CREDENTIAL_BYTES).map_err(|error| error.to_string())?;
    let key = Some(text.trim()).filter(|key| !key.is_empty());
    let value = key.and_then(|key| HeaderValue::try_from(format!("Bearer {key}")).ok());
    let mut value = value.ok_or("it must contain the API key, in one line")?;
    value.set_sensitive(true);
    Ok(HeaderMap::from_iter([(header::AUTHORIZATION, value)]))
}
