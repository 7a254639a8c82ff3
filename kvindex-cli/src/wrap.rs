//! Wraps text to the width of the terminal.

use unicode_width::UnicodeWidthStr;

/// Wraps a text to lines of at most `max_width` columns. Longer words are split.
pub(crate) fn wrapped(text: &str, max_width: usize) -> Vec<String> {
    let max_width = max_width.max(8);
    let mut lines = vec![String::new()];
    for word in text.split_whitespace() {
        let mut rest = word;
        while let Some(line) = lines.last_mut() {
            let blank = usize::from(!line.is_empty());
            if line.width() + blank + rest.width() <= max_width {
                line.push_str(if blank == 1 { " " } else { "" });
                line.push_str(rest);
                break;
            }
            if line.is_empty() {
                let (part, left) = rest.split_at(fitting_len(rest, max_width));
                line.push_str(part);
                rest = left;
            }
            lines.push(String::new());
        }
    }
    lines
}

/// Returns the length in bytes of the longest start of the text that fits, at least one character.
fn fitting_len(text: &str, max_width: usize) -> usize {
    let mut end = 0;
    for (at, c) in text.char_indices() {
        let after = at + c.len_utf8();
        if end > 0
            && text
                .get(..after)
                .is_some_and(|part| part.width() > max_width)
        {
            break;
        }
        end = after;
    }
    end
}
