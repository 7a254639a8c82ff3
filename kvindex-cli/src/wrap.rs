//! Wraps text to the width of the terminal.

use unicode_width::UnicodeWidthStr;

/// Wraps a text to lines of at most `max_width` columns. Longer words are split. A command in
/// backticks stays on one line if it fits, and so does a number with its percent sign.
pub(crate) fn wrapped(text: &str, max_width: usize) -> Vec<String> {
    let max_width = max_width.max(8);
    let mut lines = vec![String::new()];
    for word in words(text, max_width) {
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

/// Splits a text at white space, except before a percent sign and within a command of at most
/// `max_width` columns.
fn words(text: &str, max_width: usize) -> Vec<&str> {
    let word_end = |text: &str| text.find(char::is_whitespace).unwrap_or(text.len());
    let mut words = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let mut end = word_end(rest);
        if rest[..end].matches('`').count() == 1
            && let Some(closing) = rest[end..].find('`')
        {
            let command_end = end + closing + word_end(&rest[end + closing..]);
            if rest[..command_end].width() <= max_width {
                end = command_end;
            }
        }
        if rest[end..].starts_with(" %") {
            end += 1 + word_end(&rest[end + 1..]);
        }
        words.push(&rest[..end]);
        rest = rest[end..].trim_start();
    }
    words
}

/// Returns the length in bytes of the longest prefix that fits, which is at least one character.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percent_sign_stays_with_its_number() {
        assert_eq!(
            wrapped("it is only 70 %, or", 13),
            ["it is only", "70 %, or"]
        );
    }

    #[test]
    fn command_stays_on_one_line_if_it_fits() {
        let text = "then run `kvindex workers`, and look";
        assert_eq!(
            wrapped(text, 20),
            ["then run", "`kvindex workers`,", "and look"]
        );
        assert_eq!(
            wrapped(text, 17),
            ["then run `kvindex", "workers`, and", "look"]
        );
    }
}
