//! Refuses very long strings before a body is parsed into its type.
//!
//! If a field expects another type, serde quotes the whole string in its error. With escapes and
//! copies, that uses up to 30 times the string's size in memory.

use serde::de::{Deserialize, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use std::fmt;

/// Maximum length of a string in bytes. Bodies up to this size need no check.
pub(crate) const MAX_STRING_BYTES: usize = 1 << 20;

/// Fields that are exempt from the limit. Every request type that has one of these fields expects a
/// string there, so serde never quotes the value in a type error.
const LONG_FIELDS: [&str; 4] = ["token_ids_le", "payload", "text", "request"];

/// A deserialization target that accepts any value whose strings are within the limit.
#[derive(Debug, Default)]
pub(crate) struct ShortStrings {
    names_long_field: bool,
}

impl<'de> Deserialize<'de> for ShortStrings {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self::default())
    }
}

macro_rules! accept {
    ($($visit:ident($($value:ty)?)),*) => {
        $(fn $visit<E>(self $(, _: $value)?) -> Result<Self, E> { Ok(self) })*
    };
}

impl<'de> Visitor<'de> for ShortStrings {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    accept! { visit_unit(), visit_bool(bool), visit_i64(i64), visit_u64(u64), visit_f64(f64), visit_bytes(&[u8]) }

    fn visit_str<E: Error>(self, text: &str) -> Result<Self, E> {
        if text.len() > MAX_STRING_BYTES {
            return Err(E::custom(format!(
                "the string has {} bytes, the limit is {MAX_STRING_BYTES}",
                text.len()
            )));
        }
        Ok(Self {
            names_long_field: LONG_FIELDS.contains(&text),
        })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self, A::Error> {
        while list.next_element::<Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self, A::Error> {
        while let Some(key) = map.next_key::<Self>()? {
            if key.names_long_field {
                map.next_value::<IgnoredAny>()?;
            } else {
                map.next_value::<Self>()?;
            }
        }
        Ok(self)
    }
}
