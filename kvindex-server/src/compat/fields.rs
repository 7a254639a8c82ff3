//! Reads the fields of a request from JSON or MessagePack in one pass. Dialects treat missing, unknown and invalid
//! fields differently, so nothing is rejected here. Only known fields, lists up to a limit, and strings are kept, so
//! that a request uses no more memory than allowed.

use rmp_serde::decode;
use serde::Deserializer;
use serde::de::{DeserializeSeed, Error, IgnoredAny, MapAccess, Visitor};
use std::fmt;

use super::values::{ListSeed, ScalarSeed};

/// Maximum nesting of lists and maps. No valid request has more than two levels.
const MAX_DEPTH: usize = 16;

/// Maximum characters of an unknown field's name that are repeated in an error.
const MAX_SHOWN: usize = 64;

/// A value other than a list of numbers.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Scalar {
    Null,
    Bool,
    Int(i128),
    Float,
    Text(String),
    /// A list or bytes, which are invalid here.
    List,
    /// The entries of a map, without nested maps.
    Map(Vec<(String, Scalar)>),
}

/// Why a value in a list is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ElementError {
    /// The value is not an integer.
    NotInteger,
    /// The number is out of range.
    OutOfRange,
}

/// A list of numbers as received.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum List {
    /// Integers of at most 64 bits. Negative numbers are stored as their two's complement.
    Numbers {
        values: Vec<u64>,
        /// Length of the received list, which may exceed the limit on `values`.
        total_len: usize,
        /// Index of the first negative number.
        negative: Option<usize>,
        /// Index of the first invalid value, and why it is invalid. Later values are not kept.
        invalid: Option<(usize, ElementError)>,
    },
    /// Token ids: integers from 0 to 2^32 - 1.
    Tokens {
        values: Vec<u32>,
        /// Length of the received list, which may exceed the limit on `values`.
        total_len: usize,
        /// Index of the first invalid value, and why it is invalid. Later values are not kept.
        invalid: Option<(usize, ElementError)>,
    },
    /// Bytes, which only MessagePack has.
    Bytes(Vec<u8>),
    /// `null`.
    Null,
    /// Something else.
    Other,
}

/// Type of a known field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FieldType {
    /// A single value.
    Scalar,
    /// A list of token ids.
    Tokens,
    /// A list of hashes.
    Numbers,
}

/// The known fields of a call, with their types.
pub(super) type FieldSchema = &'static [(&'static str, FieldType)];

/// The fields of a request's body.
#[derive(Debug, Default, PartialEq)]
pub(super) struct RequestFields {
    scalars: Vec<(&'static str, Scalar)>,
    lists: Vec<(&'static str, List)>,
    /// Name of the first unknown field.
    pub(super) unknown: Option<String>,
}

impl RequestFields {
    /// Reads a JSON object. Returns the parser's message if it is invalid.
    pub(super) fn from_json(bytes: &[u8], known: FieldSchema, limit: usize) -> Result<Self, String> {
        let mut json = serde_json::Deserializer::from_slice(bytes);
        let fields = FieldsSeed { known, limit }.deserialize(&mut json).map_err(|error| error.to_string())?;
        json.end().map_err(|error| error.to_string())?;
        Ok(fields)
    }

    /// Reads a MessagePack map without copying the body. Returns the parser's message if it is invalid.
    pub(super) fn from_msgpack(bytes: &[u8], known: FieldSchema, limit: usize) -> Result<Self, String> {
        let mut msgpack = rmp_serde::Deserializer::from_read_ref(bytes);
        msgpack.set_max_depth(MAX_DEPTH);
        let fields =
            FieldsSeed { known, limit }.deserialize(&mut msgpack).map_err(|error| error.to_string())?;
        match msgpack.deserialize_any(EndOfInput) {
            // The input has ended.
            Err(decode::Error::InvalidMarkerRead(_)) => Ok(fields),
            Ok(()) | Err(_) => Err("more bytes follow the map".into()),
        }
    }

    /// Returns a field with a single value, or `None` if it is missing.
    pub(super) fn scalar(&self, name: &str) -> Option<&Scalar> {
        self.scalars.iter().find(|(known, _)| *known == name).map(|(_, value)| value)
    }

    /// Returns the names of the known fields in the body.
    pub(super) fn names(&self) -> impl Iterator<Item = &'static str> {
        self.scalars.iter().map(|(name, _)| *name).chain(self.lists.iter().map(|(name, _)| *name))
    }

    /// Removes and returns a list, or `None` if it is missing.
    pub(super) fn take_list(&mut self, name: &str) -> Option<List> {
        let index = self.lists.iter().position(|(known, _)| *known == name)?;
        Some(self.lists.swap_remove(index).1)
    }
}

/// Reads a whole body.
struct FieldsSeed {
    known: FieldSchema,
    limit: usize,
}

impl<'de> DeserializeSeed<'de> for FieldsSeed {
    type Value = RequestFields;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<RequestFields, D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for FieldsSeed {
    type Value = RequestFields;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<RequestFields, A::Error> {
        let mut fields = RequestFields::default();
        while let Some(name) = map.next_key::<String>()? {
            let known = self.known.iter().find(|(known, _)| *known == name);
            let Some((name, field_type)) = known.copied() else {
                map.next_value::<IgnoredAny>()?;
                fields.unknown.get_or_insert_with(|| name.chars().take(MAX_SHOWN).collect());
                continue;
            };
            if fields.scalars.iter().any(|(known, _)| *known == name)
                || fields.lists.iter().any(|(known, _)| *known == name)
            {
                return Err(A::Error::custom(format_args!("duplicate field {name}")));
            }
            match field_type {
                FieldType::Scalar => {
                    fields.scalars.push((name, map.next_value_seed(ScalarSeed { is_nested: false })?));
                }
                FieldType::Tokens | FieldType::Numbers => {
                    let seed = ListSeed { is_tokens: field_type == FieldType::Tokens, limit: self.limit };
                    fields.lists.push((name, map.next_value_seed(seed)?));
                }
            }
        }
        Ok(fields)
    }
}

/// Accepts no value. It detects trailing bytes, because the parser does not report how much it has read.
struct EndOfInput;

impl Visitor<'_> for EndOfInput {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("nothing")
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn bytes_after_a_msgpack_map_are_refused() {
        let known: FieldSchema = &[("a", FieldType::Scalar), ("ids", FieldType::Tokens)];
        let read = |bytes: &[u8]| RequestFields::from_msgpack(bytes, known, 8);
        let fields = read(b"\x82\xa1a\x07\xa3ids\xc4\x04\x01\x00\x00\x00").unwrap();
        assert_eq!(fields.scalar("a"), Some(&Scalar::Int(7)));
        assert_eq!(fields.lists, [("ids", List::Bytes(vec![1, 0, 0, 0]))]);
        // A complete value, the beginning of one, and an invalid byte.
        for behind in [&b"\x80"[..], b"\x01", b"\xcd", b"\x91", b"\x81\xa1", b"\xc1"] {
            let error = read(&[b"\x81\xa1a\x07", behind].concat()).unwrap_err();
            assert_eq!(error, "more bytes follow the map", "{behind:?}");
        }
        assert!(read(b"\x82\xa1a\x07").is_err(), "an entry is missing");
    }
}
