//! Visits the parts of a JSON text without building a tree. A tree would take many times the memory
//! of a huge request, and would lose the order of keys, which chat templates print.
//!
//! The texts come from a [`RequestBody`](crate::RequestBody), which has validated them. So these
//! functions only search for the end of each part. A parser would check every character of a prompt
//! again at each level of nesting.

use std::borrow::Cow;

/// The characters between two parts of an array or an object.
const SEPARATORS: [char; 6] = [',', ':', ' ', '\t', '\n', '\r'];
/// Maximum length of a JSON value that is parsed as a number. A 64-bit integer has up to 20 digits.
const MAX_NUMBER_BYTES: usize = 32;

/// Calls `visit` with the text of each item of a valid array. Does nothing for other values.
pub fn for_each_item<'a>(json: &'a str, visit: impl FnMut(&'a str)) {
    items(json).for_each(visit);
}

/// Calls `visit` with the name and the text of each field of a valid object. Returns false for
/// other values, and if a name is not valid Unicode.
pub fn for_each_field<'a>(json: &'a str, mut visit: impl FnMut(&str, &'a str)) -> bool {
    let Some(fields) = json.strip_prefix('{') else {
        return false;
    };
    let mut parts = parts(fields);
    while let (Some(name), Some(value)) = (parts.next(), parts.next()) {
        let Some(name) = unquote(name) else {
            return false;
        };
        visit(&name, value);
    }
    true
}

/// Returns the text of an array's item.
pub fn item_at(array: &str, position: usize) -> Option<&str> {
    items(array).nth(position)
}

/// Returns an array with the first `count` items of `array`, followed by `last`.
pub(crate) fn first_items(array: &str, count: usize, last: Option<&str>) -> String {
    let mut text = String::new();
    for item in items(array).take(count).chain(last) {
        if !text.is_empty() {
            text.push(',');
        }
        text.push_str(item);
    }
    format!("[{text}]")
}

fn items(json: &str) -> impl Iterator<Item = &str> {
    parts(json.strip_prefix('[').unwrap_or_default())
}

/// Returns the items of an array, or the names and values of an object. `rest` begins after the
/// opening bracket.
fn parts(mut rest: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let start = rest.trim_start_matches(SEPARATORS);
        let (part, after) = start.split_at(value_length(start.as_bytes()));
        rest = after;
        (!part.is_empty()).then_some(part)
    })
}

/// Returns the length of the value at the start of `json`; 0 at a closing bracket.
fn value_length(json: &[u8]) -> usize {
    let mut depth = 0_usize;
    let mut length = 0;
    while let Some(&byte) = json.get(length) {
        match byte {
            b'"' => length += string_length(&json[length + 1..]),
            b'[' | b'{' => depth += 1,
            b']' | b'}' if depth == 0 => break,
            b']' | b'}' => depth -= 1,
            _ if depth == 0 && SEPARATORS.contains(&char::from(byte)) => break,
            _ => {}
        }
        length += 1;
    }
    length
}

/// Returns the length of a string with its closing quote. `text` begins after the opening quote.
fn string_length(text: &[u8]) -> usize {
    let is_closing = |quote: &usize| {
        let before = text[..*quote].iter().rev();
        let backslashes = before.take_while(|byte| **byte == b'\\').count();
        backslashes.is_multiple_of(2)
    };
    let closing = memchr::memchr_iter(b'"', text).find(is_closing);
    closing.map_or(text.len(), |quote| quote + 1)
}

/// Returns the value of a JSON string; `None` if it is not valid Unicode.
fn unquote(json: &str) -> Option<Cow<'_, str>> {
    if json.contains('\\') {
        return serde_json::from_str::<String>(json).ok().map(Cow::Owned);
    }
    let text = json.strip_prefix('"')?.strip_suffix('"')?;
    Some(Cow::Borrowed(text))
}

/// Parses an integer as leniently as the engines, which also accept `4.0` and `"4"`.
pub fn integer(json: &str) -> Option<i64> {
    if json.len() > MAX_NUMBER_BYTES {
        return None;
    }
    let digits = json.trim_matches('"').trim();
    digits.parse().ok().or_else(|| {
        let number: f64 = digits.parse().ok()?;
        (number.fract() == 0.0).then_some(number as i64)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::value::RawValue;
    use std::collections::BTreeMap;

    use super::*;

    /// Returns all strings of three pieces that could mislead a search for quotes and brackets.
    fn strings() -> Vec<String> {
        let pieces = ["", r"\\", r#"\""#, r"\u0022", "]", "{", ", :", "é"];
        let mut strings = Vec::new();
        for first in pieces {
            for second in pieces {
                strings.extend(pieces.map(|third| format!("\"{first}{second}{third}\"")));
            }
        }
        strings
    }

    /// Returns arrays and objects with `string` in each position.
    fn containers(string: &str, space: &str) -> [String; 4] {
        [
            "[_]",
            "[_$_,_-1.5e3_,_[_$_,_[]_]_,_{_$_:_$_}_,_null_]",
            "{_}",
            r#"{_$_:_$_,_"a"_:_{_$_:_[_$_]_}_,_"b"_:_true_}"#,
        ]
        .map(|form| form.replace('_', space).replace('$', string))
    }

    #[test]
    fn parts_are_those_that_a_parser_finds() {
        for string in strings() {
            for json in ["", " \t\r\n"]
                .map(|space| containers(&string, space))
                .concat()
            {
                let array = serde_json::from_str::<Vec<&RawValue>>(&json).unwrap_or_default();
                let expected: Vec<_> = array.iter().map(|item| item.get()).collect();
                assert_eq!(items(&json).collect::<Vec<_>>(), expected, "{json}");

                let object = serde_json::from_str::<BTreeMap<String, &RawValue>>(&json).ok();
                let mut fields = BTreeMap::new();
                let is_object = for_each_field(&json, |name, value| {
                    fields.insert(name.to_owned(), value);
                });
                assert_eq!(is_object, object.is_some(), "{json}");
                let parsed = object.into_iter().flatten();
                let expected: BTreeMap<_, _> =
                    parsed.map(|(name, value)| (name, value.get())).collect();
                assert_eq!(fields, expected, "{json}");
            }
        }
    }

    #[test]
    fn a_name_that_is_no_unicode_makes_no_object() {
        assert!(!for_each_field(r#"{"\ud800": 1}"#, |_, _| {}));
    }

    #[test]
    fn a_text_that_is_cut_off_causes_no_panic() {
        for json in containers(r#""é\\\"""#, " ") {
            for (end, _) in json.char_indices() {
                assert!(items(&json[..end]).count() <= 5);
                for_each_field(&json[..end], |_, _| {});
            }
        }
    }
}
