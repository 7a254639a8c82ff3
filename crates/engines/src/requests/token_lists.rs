//! Reads the lists of token ids in JSON, several times faster than `serde_json`.
//!
//! A long prompt's ids are nearly all of its message, and `serde_json` is slow even at skipping
//! them. So [`parse_message`] reads the lists itself, and gives the parser a short message with a
//! marker in place of each:
//!
//! ```text
//! the message       {"model": "m", "token_ids": [9906, 1917, …, 13]}
//! the parser gets   {"model": "m", "token_ids": [4294967295,0]}
//! ```
//!
//! The lists then replace their markers in the parsed value. If a marker is missing there, the
//! message is invalid or has a list in an unexpected place. In that case the original message is
//! parsed instead, so results and errors are always the same as without this optimization.
//!
//! A new message with token ids must name its lists, or it is parsed correctly but slowly.
//!
//! `simd-json` and `sonic-rs` are slower than `serde_json` on such lists. Taking a list as a
//! `RawValue` gains little, because `serde_json` needs nearly as long to skip a list as to read it.
//! This reader converts eight bytes at once.

use memchr::memmem;

/// The first number of a marker. The second is the position of its list in the message.
const MARKER: u32 = u32::MAX;
const MARKER_TEXT: &str = "4294967295";

/// The common prefix of the fields with token ids, `"token_ids"` and `"tokens"`.
const NAME_START: &[u8] = b"\"token";
const NAME_ENDS: [&[u8]; 2] = [b"_ids\"", b"s\""];

/// Minimum length of an extracted list. Shorter lists stay in the message, so that markers never
/// make it longer.
const MIN_IDS: usize = 16;

/// Returns the result of `parse(json)`, but reads the fields `token_ids` and `tokens` faster.
/// O(bytes).
///
/// `lists` returns the lists of token ids in a parsed value. `parse` must copy the ids into them
/// without looking at their values or their number, and may be called twice.
///
/// # Errors
/// Returns the error of `parse(json)`.
///
/// # Examples
/// ```
/// #[derive(serde::Deserialize)]
/// struct Prompt {
///     token_ids: Vec<u32>,
/// }
///
/// let ids: Vec<u32> = (0..1000).collect();
/// let json = format!(r#"{{"token_ids": {ids:?}}}"#);
/// let prompt = kvindex_engines::token_lists::parse_message(
///     json.as_bytes(),
///     |json| serde_json::from_slice::<Prompt>(json),
///     |prompt| vec![&mut prompt.token_ids],
/// )?;
/// assert_eq!(prompt.token_ids, ids);
/// # Ok::<(), serde_json::Error>(())
/// ```
pub fn parse_message<T, E>(
    json: &[u8],
    parse: impl Fn(&[u8]) -> Result<T, E>,
    lists: impl FnOnce(&mut T) -> Vec<&mut Vec<u32>>,
) -> Result<T, E> {
    if let Some(split) = SplitMessage::new(json)
        && let Ok(mut value) = parse(&split.with_markers)
        && split.restore(lists(&mut value))
    {
        return Ok(value);
    }
    parse(json)
}

/// Parses a JSON text that is one list of token ids. Returns `None` for any other text.
pub(crate) fn parse_list(json: &[u8]) -> Option<Vec<u32>> {
    let (ids, rest) = read_list(skip_whitespace(json))?;
    skip_whitespace(rest).is_empty().then_some(ids)
}

/// A message whose lists of token ids were extracted and replaced by markers.
#[derive(Debug, Default)]
struct SplitMessage {
    with_markers: Vec<u8>,
    lists: Vec<Vec<u32>>,
}

impl SplitMessage {
    /// Extracts the lists. Returns `None` if the message has no long list, or contains a number
    /// that could be mistaken for a marker.
    fn new(json: &[u8]) -> Option<Self> {
        let names = memmem::Finder::new(NAME_START);
        let mut split = Self::default();
        let mut uncopied = json;
        let mut unsearched = json;
        while let Some(name) = names.find(unsearched) {
            unsearched = &unsearched[name + NAME_START.len()..];
            if let Some(value) = field_value(unsearched)
                && let Some((ids, after_list)) = read_list(value)
                && ids.len() >= MIN_IDS
            {
                split.push_text(&uncopied[..uncopied.len() - value.len()])?;
                split.push_list(ids);
                uncopied = after_list;
                unsearched = after_list;
            }
        }
        if split.lists.is_empty() {
            return None;
        }
        split.push_text(uncopied)?;
        Some(split)
    }

    fn push_text(&mut self, text: &[u8]) -> Option<()> {
        let has_marker = memmem::find(text, MARKER_TEXT.as_bytes()).is_some();
        (!has_marker).then(|| self.with_markers.extend_from_slice(text))
    }

    fn push_list(&mut self, ids: Vec<u32>) {
        let marker = format!("[{MARKER},{}]", self.lists.len());
        self.with_markers.extend_from_slice(marker.as_bytes());
        self.lists.push(ids);
    }

    /// Replaces the markers in `fields` by their lists. Returns false if a list is left over.
    fn restore(mut self, fields: Vec<&mut Vec<u32>>) -> bool {
        for field in fields {
            if let [MARKER, position] = field[..]
                && let Some(ids) = self.lists.get_mut(position as usize)
            {
                *field = std::mem::take(ids);
            }
        }
        self.lists.iter().all(Vec::is_empty)
    }
}

/// Returns the text from a field's value on, if the field has token ids. `json` begins after
/// [`NAME_START`].
fn field_value(json: &[u8]) -> Option<&[u8]> {
    let after_name = NAME_ENDS.iter().find_map(|end| json.strip_prefix(*end))?;
    let after_colon = skip_whitespace(after_name).strip_prefix(b":")?;
    Some(skip_whitespace(after_colon))
}

/// Reads the list of `u32` that `json` begins with. Returns it with the text after it.
fn read_list(json: &[u8]) -> Option<(Vec<u32>, &[u8])> {
    let mut rest = skip_whitespace(json.strip_prefix(b"[")?);
    let mut ids = Vec::new();
    if let Some(after_list) = rest.strip_prefix(b"]") {
        return Some((ids, after_list));
    }
    loop {
        let (id, after_id) = read_number(rest)?;
        ids.push(id);
        match skip_whitespace(after_id) {
            [b',', after_comma @ ..] => rest = skip_whitespace(after_comma),
            [b']', after_list @ ..] => return Some((ids, after_list)),
            _ => return None,
        }
    }
}

#[inline]
fn skip_whitespace(mut json: &[u8]) -> &[u8] {
    while let [b' ' | b'\n' | b'\r' | b'\t', rest @ ..] = json {
        json = rest;
    }
    json
}

/// Parses the number at the start of `json`. Returns its value and the remaining text.
///
/// A loop over the digits would mispredict its end for most ids, because their lengths vary. So
/// this function treats eight bytes as one integer (SWAR), and has no branch that depends on the
/// length.
#[inline]
fn read_number(json: &[u8]) -> Option<(u32, &[u8])> {
    const fn in_each_byte(byte: u8) -> u64 {
        u64::from_le_bytes([byte; 8])
    }
    // JSON has no leading zeros. The caller rejects a digit that follows.
    if let [b'0', rest @ ..] = json {
        return Some((0, rest));
    }
    let Some(bytes) = json.first_chunk() else {
        return read_number_slowly(json);
    };
    let values = u64::from_le_bytes(*bytes) ^ in_each_byte(b'0');
    // Adding 118 sets the high bit of each byte whose value is 10 or more.
    let non_digits = (values | values.wrapping_add(in_each_byte(118))) & in_each_byte(0x80);
    let len = non_digits.trailing_zeros() / 8;
    if len == 0 || len == 8 {
        return read_number_slowly(json);
    }
    // Pad with leading zeros, then join neighbours: 0 0 0 1 2 3 4 5, 00 01 23 45, 0001
    // 2345, 00012345.
    let digits = values << (64 - 8 * len);
    let pairs = (digits * 10 + (digits >> 8)) & 0x00ff_00ff_00ff_00ff;
    let quads = (pairs * 100 + (pairs >> 16)) & 0x0000_ffff_0000_ffff;
    let number = quads as u32 * 10_000 + (quads >> 32) as u32;
    Some((number, &json[len as usize..]))
}

/// Reads a number with more than seven digits, or one at the end of the text.
#[cold]
fn read_number_slowly(json: &[u8]) -> Option<(u32, &[u8])> {
    let len = json.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let (digits, rest) = json.split_at(len);
    Some((str::from_utf8(digits).ok()?.parse().ok()?, rest))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::{Index, select};
    use serde::Deserialize;
    use serde_json::Value;
    use std::cell::RefCell;

    #[derive(Debug, PartialEq, Deserialize)]
    struct Message {
        #[serde(default, alias = "tokens")]
        token_ids: Vec<u32>,
        #[serde(default)]
        batch: Vec<Message>,
        other: Option<Value>,
    }

    fn lists(message: &mut Message) -> Vec<&mut Vec<u32>> {
        let inner = message.batch.iter_mut().flat_map(lists);
        inner.chain([&mut message.token_ids]).collect()
    }

    fn parse(json: &[u8]) -> Result<Message, String> {
        serde_json::from_slice(json).map_err(|error| error.to_string())
    }

    /// Lists with ids of all lengths and any whitespace. Some look like a marker.
    fn list() -> impl Strategy<Value = String> {
        let id = (any::<u32>(), 0..32_u32).prop_map(|(bits, shift)| bits >> shift);
        let space = || select(vec!["", "", " ", "\n\t\r "]);
        let item =
            (space(), id, space()).prop_map(|(before, id, after)| format!("{before}{id}{after}"));
        prop_oneof![
            9 => vec(item, 0..3 * MIN_IDS).prop_map(|items| format!("[{}]", items.join(","))),
            1 => Just(format!("[{MARKER},0]")),
        ]
    }

    /// Messages with lists where the parser expects them, and elsewhere.
    fn message() -> impl Strategy<Value = String> {
        let forms = vec![
            r#"{"token_ids":$}"#,
            r#"{ "tokens" : $ , "other": "\"tokens\":[1]" }"#,
            r#"{"batch":[{"token_ids":$},{"tokens":$}]}"#,
            r#"{"token_ids":$,"token_ids":$}"#,
            r#"{"other":{"token_ids":$},"token_ids":$}"#,
            r#"{"ignored":{"token_ids":$},"token\u005fids":$}"#,
            r#"{"x\"token_ids":$,"batch":[[$,[],null]]}"#,
        ];
        (select(forms), list(), list())
            .prop_map(|(form, first, second)| form.replacen('$', &first, 1).replace('$', &second))
    }

    /// Inserts or removes a few bytes in most texts.
    fn damaged(text: impl Strategy<Value = String>) -> impl Strategy<Value = Vec<u8>> {
        let bytes = b"0019-+.e,[]{}\": \\/\x0c\xb0\xff".to_vec();
        let edit = (any::<Index>(), proptest::option::of(select(bytes)));
        (text, vec(edit, 0..3)).prop_map(|(text, edits)| {
            let mut text = text.into_bytes();
            for (position, inserted) in edits {
                let position = position.index(text.len());
                match inserted {
                    Some(byte) => text.insert(position, byte),
                    None => drop(text.remove(position)),
                }
            }
            text
        })
    }

    proptest! {
        #![proptest_config(kvindex_testkit::cases(2000, 50_000))]

        #[test]
        fn list_is_read_as_by_serde_json(json in damaged(list())) {
            prop_assert_eq!(parse_list(&json), serde_json::from_slice(&json).ok());
        }

        #[test]
        fn message_has_the_value_or_the_error_of_serde_json(json in damaged(message())) {
            prop_assert_eq!(parse_message(&json, parse, lists), parse(&json));
        }
    }

    #[test]
    fn numbers_at_the_borders_are_read_as_by_serde_json() {
        let numbers =
            "0 00 01 -0 -1 +1 1.0 1e1 9999999 10000000 99999999 4294967295 4294967296 null";
        for number in numbers.split(' ') {
            for json in [format!("[{number}]"), format!("[{number},12345678]")] {
                let expected = serde_json::from_str(&json).ok();
                assert_eq!(parse_list(json.as_bytes()), expected, "{json}");
            }
        }
    }

    #[test]
    fn parser_sees_only_the_markers_of_an_ordinary_message() {
        let ids: Vec<u32> = (0..1000).collect();
        let json = format!(r#"{{"batch": [{{"token_ids": {ids:?}}}, {{"tokens": {ids:?}}}]}}"#);
        let seen = RefCell::new(String::new());
        let recording = |json: &[u8]| {
            seen.borrow_mut().push_str(str::from_utf8(json).unwrap());
            parse(json)
        };
        let message = parse_message(json.as_bytes(), recording, lists).unwrap();
        assert_eq!(message.batch[1].token_ids, ids);
        let marker = |position| format!("[{MARKER_TEXT},{position}]");
        assert_eq!(
            seen.into_inner(),
            format!(
                r#"{{"batch": [{{"token_ids": {}}}, {{"tokens": {}}}]}}"#,
                marker(0),
                marker(1)
            )
        );
    }
}
