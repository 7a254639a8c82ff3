//! Escapes control characters in untrusted text, such as worker IDs, labels and a node's messages.
//! On a terminal they could move the cursor, forge a line or set the title.

use std::borrow::Cow;

/// Escapes a text that is printed on one line, including its newlines.
pub(crate) fn name(text: &str) -> Cow<'_, str> {
    escape(text, is_harmful)
}

/// Escapes a name and shortens it to `width` characters. Removes the middle, because names of pods
/// differ at the end.
pub(crate) fn shortened(text: &str, width: usize) -> String {
    let mut chars: Vec<char> = name(text).chars().collect();
    if chars.len() > width.max(1) {
        let head = width / 3;
        chars.splice(head..=head + chars.len() - width.max(1), ['…']);
    }
    chars.into_iter().collect()
}

/// Escapes multi-line text, keeping its newlines.
pub(crate) fn lines(text: &str) -> Cow<'_, str> {
    escape(text, |c| c != '\n' && is_harmful(c))
}

/// Escapes characters that are valid in JSON strings but have an effect on a terminal. The JSON
/// value stays the same.
pub(crate) fn json(text: &str) -> Cow<'_, str> {
    if !text.contains(is_harmful) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if is_harmful(c) {
            // Four hex digits suffice, because every harmful character fits in 16 bits.
            escaped += &format!("\\u{:04x}", u32::from(c));
        } else {
            escaped.push(c);
        }
    }
    Cow::Owned(escaped)
}

fn escape(text: &str, harmful: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(&harmful) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if harmful(c) {
            escaped.extend(c.escape_unicode());
        } else {
            escaped.push(c);
        }
    }
    Cow::Owned(escaped)
}

/// Returns true for control characters, line and paragraph separators, and characters that change
/// the text direction.
fn is_harmful(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_keep_their_start_and_their_end() {
        assert_eq!(
            [0, 1, 9, 13].map(|width| shortened("vllm-llama-x7", width)),
            ["…", "…", "vll…ma-x7", "vllm-llama-x7"]
        );
    }

    #[test]
    fn terminal_control_characters_are_escaped() {
        assert_eq!(name("w\u{1b}[2J\nb"), "w\\u{1b}[2J\\u{a}b");
        assert_eq!(lines("w\u{9b}2J\nb\u{202e}c"), "w\\u{9b}2J\nb\\u{202e}c");
        assert_eq!(name("Wörker-0 日本"), "Wörker-0 日本");
    }

    #[test]
    fn escaped_json_keeps_its_value() {
        let text = serde_json::to_string("a\u{9b}b\u{1b}c\u{202e}é").unwrap();
        assert!(text.contains('\u{9b}'));
        let escaped = json(&text);
        assert!(!escaped.contains(is_harmful), "{escaped}");
        assert_eq!(
            serde_json::from_str::<String>(&escaped).unwrap(),
            "a\u{9b}b\u{1b}c\u{202e}é"
        );
    }
}
