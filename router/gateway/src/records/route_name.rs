//! Formats a refused route for the log. Operators need to see which unsupported routes clients
//! call, but a path may contain an id or a key.

use axum::http::Method;

/// Maximum number of logged path segments. The longest engine route has five.
const MAX_SEGMENTS: usize = 6;
/// Maximum length of a logged segment or method. The longest word in an engine's route has about 30
/// letters, and the longest method 7.
const MAX_WORD_BYTES: usize = 32;

/// Returns the method and the path, with `*` for each segment that is not a word or a version. For
/// example, it returns `GET /v1/files/*` for `/v1/files/file-9f2`.
pub(super) fn without_values(method: &Method, path: &str) -> String {
    let method = Some(method.as_str()).filter(|name| name.len() <= MAX_WORD_BYTES);
    let mut name = format!("{} ", method.unwrap_or("*"));
    for segment in path.split('/').skip(1).take(MAX_SEGMENTS) {
        name.push('/');
        name.push_str(if is_word(segment) { segment } else { "*" });
    }
    name
}

fn is_word(segment: &str) -> bool {
    let is_letter = |byte: u8| byte.is_ascii_lowercase() || byte == b'_';
    let is_version = matches!(segment.as_bytes(), [b'v', b'0'..=b'9']);
    is_version || segment.len() <= MAX_WORD_BYTES && segment.bytes().all(is_letter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_words_of_a_path_are_kept() {
        let long = format!("/{}", "a".repeat(33));
        for (path, expected) in [
            ("/", "GET /"),
            ("/v1/load_lora_adapter", "GET /v1/load_lora_adapter"),
            ("/sk-abc/v1/files/f9", "GET /*/v1/files/*"),
            ("/a/b/c/d/e/f/g", "GET /a/b/c/d/e/f"),
            (&long, "GET /*"),
        ] {
            assert_eq!(without_values(&Method::GET, path), expected);
        }
    }
}
