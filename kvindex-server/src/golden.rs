//! Compares messages between nodes with the files in `tests/golden`, which contain the messages of
//! the first release.
//!
//! A new field with `#[serde(default)]` needs no new file: give it its default in the examples. A
//! new kind of message needs a file with a new name, which `KVINDEX_WRITE_GOLDEN=1` writes.

use kvindex_core::internal::replication::{decode_response, encode_response};
use rmpv::Value;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::fmt::Debug;
use strum::VariantNames;

/// Length of the header before a response's body: the format version and one more byte.
const HEAD_BYTES: usize = 2;

fn path(name: &str) -> String {
    format!("{}/tests/golden/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// Returns a golden file. With `KVINDEX_WRITE_GOLDEN`, first replaces it by `current`.
pub(crate) fn file(name: &str, current: &[u8]) -> Vec<u8> {
    let path = path(name);
    if std::env::var_os("KVINDEX_WRITE_GOLDEN").is_some() {
        std::fs::write(&path, current).unwrap();
    }
    std::fs::read(path).unwrap()
}

/// Checks that each kind of message has an example, and that the examples are wire-compatible with
/// the golden file's release and with a later release that adds fields.
pub(crate) fn check_messages<T>(name: &str, examples: &[T])
where
    T: Serialize + DeserializeOwned + VariantNames + PartialEq + Debug,
{
    let bodies: Vec<_> = examples.iter().map(encode_body).collect();
    let released = parse_all(&file(name, &bodies.concat()));
    check_against(released, examples);
}

/// Like [`check_messages`], for a file that also has the messages of the type `Other`.
pub(crate) fn check_messages_beside<Other: VariantNames, T>(name: &str, examples: &[T])
where
    T: Serialize + DeserializeOwned + VariantNames + PartialEq + Debug,
{
    let mut released = parse_all(&std::fs::read(path(name)).unwrap());
    released.retain(|message| {
        let kind = variant_name(message);
        T::VARIANTS.contains(&kind.as_str()) || !Other::VARIANTS.contains(&kind.as_str())
    });
    check_against(released, examples);
}

fn check_against<T>(released: Vec<Value>, examples: &[T])
where
    T: Serialize + DeserializeOwned + VariantNames + PartialEq + Debug,
{
    let bodies: Vec<_> = examples.iter().map(encode_body).collect();
    let kinds: BTreeSet<_> = bodies
        .iter()
        .map(|body| variant_name(&parse(&mut &body[..])))
        .collect();
    assert_eq!(kinds, T::VARIANTS.iter().map(ToString::to_string).collect());

    assert_eq!(
        released.len(),
        examples.len(),
        "each message needs an example"
    );
    for ((example, body), released) in examples.iter().zip(&bodies).zip(released) {
        let current = parse(&mut &body[..]);
        assert!(
            contains(&current, &released),
            "{current} lacks a part of {released}"
        );
        assert_eq!(receive::<T>(&released), *example);
        assert_eq!(receive::<T>(&with_added_fields(current)), *example);
    }
}

/// Builds a value whose fields are private from another one with the same fields.
pub(crate) fn shaped_like<T: DeserializeOwned>(value: &impl Serialize) -> T {
    decode_response(&encode_response(value)).unwrap()
}

fn encode_body(message: &impl Serialize) -> Vec<u8> {
    encode_response(message)[HEAD_BYTES..].to_vec()
}

fn parse(bytes: &mut &[u8]) -> Value {
    rmpv::decode::read_value(bytes).unwrap()
}

fn parse_all(mut bytes: &[u8]) -> Vec<Value> {
    std::iter::from_fn(|| (!bytes.is_empty()).then(|| parse(&mut bytes))).collect()
}

fn receive<T: DeserializeOwned>(body: &Value) -> T {
    let mut bytes = encode_response(&())[..HEAD_BYTES].to_vec();
    rmpv::encode::write_value(&mut bytes, body).unwrap();
    decode_response(&bytes).unwrap_or_else(|_| panic!("cannot read {body}"))
}

/// Returns the name of an enum's variant.
fn variant_name(message: &Value) -> String {
    let name = message.as_map().map_or(message, |entries| &entries[0].0);
    name.as_str().unwrap().to_owned()
}

/// Returns true if `current` equals `released`, except that its maps may have more entries.
fn contains(current: &Value, released: &Value) -> bool {
    match (current, released) {
        (Value::Map(current), Value::Map(released)) => released.iter().all(|(name, released)| {
            let mut fields = current.iter();
            fields.any(|(other, current)| other == name && contains(current, released))
        }),
        (Value::Array(current), Value::Array(released)) => {
            let mut pairs = current.iter().zip(released);
            current.len() == released.len()
                && pairs.all(|(current, released)| contains(current, released))
        }
        _ => current == released,
    }
}

/// Adds an unknown field to each struct. Structs are recognized by a key that starts with a
/// lowercase letter, which no other map in the examples has.
fn with_added_fields(value: Value) -> Value {
    match value {
        Value::Map(entries) => {
            let first_key = entries.first().and_then(|(key, _)| key.as_str());
            let is_struct = first_key.is_some_and(|key| key.starts_with(char::is_lowercase));
            let mut entries: Vec<_> = entries
                .into_iter()
                .map(|(key, value)| (key, with_added_fields(value)))
                .collect();
            // `Duration` and `Range` are serde's own structs, which reject unknown fields.
            let is_of_serde = ["secs", "start"].into_iter().any(|key| {
                entries
                    .first()
                    .is_some_and(|(first, _)| first.as_str() == Some(key))
            });
            if is_struct && !is_of_serde {
                entries.insert(0, ("added_field".into(), 1.into()));
            }
            Value::Map(entries)
        }
        Value::Array(items) => Value::Array(items.into_iter().map(with_added_fields).collect()),
        other => other,
    }
}
