//! Finds where two texts differ, and quotes a user's text on one line.

use crate::printable;

/// Number of context characters shown on each side of a position. With a label, they fit in 80
/// columns.
pub(super) const CONTEXT_CHARS: usize = 60;
/// Maximum number of characters shown for a path. Keys in a tool's schema can be arbitrarily long.
const MAX_PATH_CHARS: usize = 100;

/// Returns the length in bytes of the longest common prefix.
pub(super) fn common_prefix(one: &str, other: &str) -> usize {
    let pairs = one.chars().zip(other.chars());
    let equal = pairs.take_while(|(one, other)| one == other);
    equal.map(|(letter, _)| letter.len_utf8()).sum()
}

/// Returns the length in bytes of the longest common suffix.
pub(super) fn common_suffix(one: &str, other: &str) -> usize {
    let pairs = one.chars().rev().zip(other.chars().rev());
    let equal = pairs.take_while(|(one, other)| one == other);
    equal.map(|(letter, _)| letter.len_utf8()).sum()
}

/// Returns the first `count` characters, and an ellipsis if there are more.
pub(super) fn beginning(text: &str, count: usize) -> String {
    match text.char_indices().nth(count) {
        Some((cut, _)) => format!("{}…", &text[..cut]),
        None => text.to_owned(),
    }
}

/// Returns the last `count` characters, after an ellipsis if there are more.
pub(super) fn ending(text: &str, count: usize) -> String {
    match text.char_indices().nth_back(count) {
        Some((last_cut, letter)) => format!("…{}", &text[last_cut + letter.len_utf8()..]),
        None => text.to_owned(),
    }
}

/// Formats a label and a quoted text on one line. The quotes make leading and trailing whitespace
/// visible.
pub(super) fn labelled(label: &str, text: &str) -> String {
    let one_line = text.replace('\n', "\\n").replace('\t', "\\t");
    format!("{label:<11}\"{}\"", printable::name(&one_line))
}

/// Formats a field's path in backticks, shortening it if necessary.
pub(super) fn path(path: &str) -> String {
    format!("`{}`", printable::shortened(path, MAX_PATH_CHARS))
}
