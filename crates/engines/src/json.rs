//! Visits the parts of a JSON text without building a tree. A tree would take many times the memory of a huge request,
//! and would lose the order of keys, which chat templates print.

use serde::de::{Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;
use std::fmt;

/// Calls `visit` with the text of each item of a valid array. Does nothing for other values.
pub(crate) fn for_each_item<'a>(json: &'a str, mut visit: impl FnMut(&'a str)) {
    if json.starts_with('[') {
        let _ = serde_json::Deserializer::from_str(json)
            .deserialize_seq(Parts(|_: &str, item| visit(item)));
    }
}

/// Calls `visit` with the name and the text of each field of a valid object. Returns false for other values, and if a
/// name is no valid Unicode.
pub(crate) fn for_each_field<'a>(json: &'a str, visit: impl FnMut(&str, &'a str)) -> bool {
    json.starts_with('{')
        && serde_json::Deserializer::from_str(json)
            .deserialize_map(Parts(visit))
            .is_ok()
}

/// Returns the text of an array's item.
pub(crate) fn item_at(array: &str, position: usize) -> Option<&str> {
    let mut found = None;
    let mut next = 0;
    for_each_item(array, |item| {
        found = found.or((next == position).then_some(item));
        next += 1;
    });
    found
}

/// Returns an array with the first `count` items of `array`, followed by `last`.
pub(crate) fn first_items(array: &str, count: usize, last: Option<&str>) -> String {
    let mut items = String::new();
    let mut left = count;
    let mut push = |item: &str| items.extend([if items.is_empty() { "" } else { "," }, item]);
    for_each_item(array, |item| {
        if left > 0 {
            left -= 1;
            push(item);
        }
    });
    last.into_iter().for_each(push);
    format!("[{items}]")
}

struct Parts<F>(F);

impl<'a, F: FnMut(&str, &'a str)> Visitor<'a> for Parts<F> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array or an object")
    }

    fn visit_seq<A: SeqAccess<'a>>(mut self, mut items: A) -> Result<(), A::Error> {
        while let Some(item) = items.next_element::<&RawValue>()? {
            self.0("", item.get());
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut fields: A) -> Result<(), A::Error> {
        while let Some((name, value)) = fields.next_entry::<String, &RawValue>()? {
            self.0(&name, value.get());
        }
        Ok(())
    }
}
