//! Wraps text to the width of the terminal.

use textwrap::core::{Word, break_words};
use textwrap::wrap_algorithms::wrap_first_fit;
use unicode_width::UnicodeWidthStr;

/// Wraps a text to lines of at most `max_width` columns. Longer words are split. A command in
/// backticks stays on one line if it fits, and so does a number with its percent sign.
pub(crate) fn wrapped(text: &str, max_width: usize) -> Vec<String> {
    let max_width = max_width.max(8);
    let spaced = words(text, max_width).into_iter().map(|text| {
        let mut word = Word::from(text);
        word.whitespace = " ";
        word
    });
    let fragments = break_words(spaced, max_width);
    let join = |line: &[Word<'_>]| {
        let parts = line.iter().flat_map(|word| [word.word, word.whitespace]);
        parts.collect::<String>().trim_end().to_owned()
    };
    let lines = wrap_first_fit(&fragments, &[max_width as f64]);
    lines.into_iter().map(join).collect()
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
