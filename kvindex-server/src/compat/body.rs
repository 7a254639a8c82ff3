//! Parses the typed bodies of Mooncake's, Dynamo's and kv-conductor's APIs from JSON or
//! MessagePack.

use axum::http::StatusCode;
use kvindex_core::limits::MAX_PROMPT_TOKENS;
use kvindex_proto::v1;
use rmp::Marker;
use rmp_serde::decode::ReadReader;
use serde::de::{DeserializeOwned, IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_path_to_error::{Path, Segment, Track};
use std::fmt;
use std::io::Cursor;
use std::marker::PhantomData;
use std::ops::RangeInclusive;

use super::refusal::Refusal;
use super::wire::WireFormat;
use crate::api::{ApiError, MAX_STRING_BYTES, ShortStrings, check_json};
use crate::config::ApiLimits;

/// Maximum nesting of lists and maps. No valid request has more than two levels.
const MAX_DEPTH: usize = 16;

const TRAILING_BYTES: &str = "more bytes follow the object";

/// A request's body.
#[derive(Debug, Clone, Copy)]
pub(super) struct DialectBody<'a> {
    pub(super) wire: WireFormat,
    pub(super) bytes: &'a [u8],
    pub(super) limits: &'a ApiLimits,
}

/// A body with the name of its first unknown field.
struct WithUnknown<T>(T, Option<String>);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for WithUnknown<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut unknown = None;
        let body = serde_ignored::deserialize(deserializer, |path| {
            if let serde_ignored::Path::Map {
                parent: serde_ignored::Path::Root,
                key,
            } = path
            {
                unknown.get_or_insert(key);
            }
        })?;
        Ok(Self(body, unknown))
    }
}

impl DialectBody<'_> {
    /// Parses a body in JSON or MessagePack. Only Mooncake refuses unknown fields.
    pub(super) fn parse<T: DeserializeOwned>(self) -> Result<T, Refusal> {
        self.check_limits()?;
        match self.decode() {
            Ok(WithUnknown(_, Some(name))) if self.wire.is_mooncake() => {
                Err(Refusal::unknown_field(&name))
            }
            Ok(WithUnknown(body, _)) => Ok(body),
            Err(message) => Err(self.explain(&message, Self::error_path::<T>)),
        }
    }

    /// Parses a JSON body, and ignores unknown fields. Unlike [`Self::parse`], it compiles no
    /// MessagePack decoder for `T`.
    pub(super) fn parse_json<T: DeserializeOwned>(self) -> Result<T, Refusal> {
        self.check_limits()?;
        self.decode_json()
            .map_err(|message| self.explain(&message, Self::json_error_path::<T>))
    }

    fn check_limits(self) -> Result<(), Refusal> {
        if !self.wire.is_msgpack() {
            check_json(self.bytes, self.limits)?;
        }
        if self.bytes.len() > MAX_STRING_BYTES {
            self.decode::<ShortStrings>()
                .map_err(|message| self.explain(&message, Self::error_path::<ShortStrings>))?;
        }
        Ok(())
    }

    fn decode<T: DeserializeOwned>(self) -> Result<T, String> {
        if !self.wire.is_msgpack() {
            return self.decode_json();
        }
        self.check_object()?;
        let mut msgpack = self.msgpack();
        let body = T::deserialize(&mut msgpack).map_err(|error| error.to_string())?;
        if msgpack.position() != self.bytes.len() as u64 {
            return Err(TRAILING_BYTES.into());
        }
        Ok(body)
    }

    fn decode_json<T: DeserializeOwned>(self) -> Result<T, String> {
        self.check_object()?;
        let mut json = serde_json::Deserializer::from_slice(self.bytes);
        let body = T::deserialize(&mut json).map_err(|error| error.to_string())?;
        json.end().map_err(|_| TRAILING_BYTES)?;
        Ok(body)
    }

    /// Checks that the body is an object, because serde would also deserialize a struct from an
    /// array.
    fn check_object(self) -> Result<(), &'static str> {
        let is_object = if self.wire.is_msgpack() {
            let marker = self.bytes.first().copied().map(Marker::from_u8);
            matches!(
                marker,
                Some(Marker::FixMap(_) | Marker::Map16 | Marker::Map32)
            )
        } else {
            self.bytes.trim_ascii_start().starts_with(b"{")
        };
        is_object.then_some(()).ok_or("the body must be an object")
    }

    fn msgpack(&self) -> rmp_serde::Deserializer<ReadReader<Cursor<&[u8]>>> {
        let mut msgpack = rmp_serde::Deserializer::new(Cursor::new(self.bytes));
        msgpack.set_max_depth(MAX_DEPTH);
        msgpack
    }

    /// Parses the body as a `T` again, and returns the path of the failing field. Tracking the path
    /// would slow down the first pass.
    fn error_path<T: DeserializeOwned>(self) -> Path {
        if self.wire.is_msgpack() {
            track_error::<T>(&mut self.msgpack())
        } else {
            self.json_error_path::<T>()
        }
    }

    fn json_error_path<T: DeserializeOwned>(self) -> Path {
        track_error::<T>(&mut serde_json::Deserializer::from_slice(self.bytes))
    }

    /// Returns the refusal for a body that failed to parse with `message`.
    fn explain(self, message: &str, error_path: fn(Self) -> Path) -> Refusal {
        let malformed = |message: &str| {
            let is_msgpack = self.wire.is_msgpack();
            let (reason, name) = if is_msgpack {
                ("invalid_msgpack", "MessagePack")
            } else {
                ("invalid_json", "JSON")
            };
            Refusal::new(
                StatusCode::BAD_REQUEST,
                reason,
                format!("Invalid {name}: {message}"),
            )
        };
        if let Err(message) = self.decode::<IgnoredAny>() {
            return malformed(&message);
        }
        field_refusal(&error_path(self), message).unwrap_or_else(|| malformed(message))
    }
}

fn track_error<'de, T: Deserialize<'de>>(from: impl Deserializer<'de>) -> Path {
    let mut track = Track::new();
    let _ = T::deserialize(serde_path_to_error::Deserializer::new(from, &mut track));
    track.path()
}

/// What a list of numbers tells serde that it expects.
const A_LIST: &str = "a list";

/// Converts a parse error to a refusal that names the field; `None` if the error concerns no field.
/// serde exposes the error kind only in the message.
fn field_refusal(path: &Path, message: &str) -> Option<Refusal> {
    if let Some((field, _)) = message
        .strip_prefix("missing field `")
        .and_then(|rest| rest.split_once('`'))
    {
        return Some(Refusal::missing(field));
    }
    let reason = match message {
        _ if message.starts_with("invalid value") => "out_of_range",
        _ if message.contains(&format!("expected {A_LIST}")) => "not_array",
        _ => "invalid_type",
    };
    match path.into_iter().collect::<Vec<_>>()[..] {
        [] => None,
        [Segment::Map { key }, Segment::Seq { index }] => Some(
            Refusal::for_field(key, reason, format!("value {index} is refused: {message}"))
                .at(*index),
        ),
        _ => Some(Refusal::for_field(&path.to_string(), reason, message)),
    }
}

/// A list of token ids or hashes. A number can take one byte in a body and eight in memory, so
/// values beyond the maximum prompt length are counted but not stored.
#[derive(Debug)]
pub(super) enum Numbers<T> {
    List {
        kept: Vec<T>,
        received: usize,
    },
    /// Values packed into a MessagePack binary field.
    Packed(Vec<u8>),
}

impl<T> Numbers<T> {
    /// Returns the values of the field `name`.
    pub(super) fn list(self, name: &str, limits: &ApiLimits) -> Result<Vec<T>, Refusal> {
        match self {
            Self::List { received, .. } if received > limits.prompt_tokens => {
                Err(ApiError::over_limit(name, "values", received, limits.prompt_tokens).into())
            }
            Self::List { kept, .. } => Ok(kept),
            Self::Packed(_) => Err(Refusal::for_field(name, "not_array", "must be a list")),
        }
    }
}

impl Numbers<u32> {
    /// Returns a prompt with only these token ids, in the form in which they arrived.
    pub(super) fn into_prompt(self, limits: &ApiLimits) -> Result<v1::Prompt, Refusal> {
        match self {
            Self::Packed(bytes) if bytes.len() % 4 != 0 => {
                let message = format!(
                    "{} bytes is not a multiple of 4, the size of a token id",
                    bytes.len()
                );
                Err(Refusal::for_field("token_ids", "invalid_value", message))
            }
            Self::Packed(bytes) => Ok(v1::Prompt {
                token_ids_le: bytes.into(),
                ..v1::Prompt::default()
            }),
            list => Ok(v1::Prompt {
                token_ids: list.list("token_ids", limits)?,
                ..v1::Prompt::default()
            }),
        }
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Numbers<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NumbersVisitor(PhantomData))
    }
}

struct NumbersVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for NumbersVisitor<T> {
    type Value = Numbers<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(A_LIST)
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Numbers<T>, E> {
        Ok(Numbers::Packed(bytes.to_vec()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Numbers<T>, A::Error> {
        let mut kept = Vec::new();
        let mut received = 0;
        while let Some(number) = list.next_element()? {
            received += 1;
            if received <= MAX_PROMPT_TOKENS {
                kept.push(number);
            }
        }
        Ok(Numbers::List { kept, received })
    }
}

pub(super) fn non_empty<'a>(name: &str, text: &'a str) -> Result<&'a str, Refusal> {
    if text.is_empty() {
        Err(Refusal::for_field(
            name,
            "invalid_value",
            "must not be empty",
        ))
    } else {
        Ok(text)
    }
}

pub(super) fn in_range(
    name: &str,
    number: u32,
    range: RangeInclusive<u32>,
) -> Result<u32, Refusal> {
    if range.contains(&number) {
        return Ok(number);
    }
    Err(Refusal::for_field(
        name,
        "out_of_range",
        format!(
            "is {number}, must be from {} to {}",
            range.start(),
            range.end()
        ),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Deserialize)]
    struct OneNumber {
        a: u32,
    }

    fn parse(wire: WireFormat, bytes: &[u8]) -> Result<OneNumber, Refusal> {
        DialectBody {
            wire,
            bytes,
            limits: &ApiLimits::default(),
        }
        .parse()
    }

    #[test]
    fn bytes_after_a_msgpack_map_are_refused() {
        assert_eq!(
            parse(WireFormat::MooncakeMsgPack, b"\x81\xa1a\x07")
                .unwrap()
                .a,
            7
        );
        // Trailing bytes to test: a complete value, the beginning of one, and an invalid byte.
        for behind in [
            &b"\x80"[..],
            b"\x01",
            b"\xcd",
            b"\x91",
            b"\x81\xa1",
            b"\xc1",
        ] {
            let refusal = parse(
                WireFormat::MooncakeMsgPack,
                &[b"\x81\xa1a\x07", behind].concat(),
            )
            .unwrap_err();
            assert_eq!(refusal.reason, "invalid_msgpack", "{behind:?}");
        }
        assert!(
            parse(WireFormat::MooncakeMsgPack, b"\x82\xa1a\x07").is_err(),
            "an entry is missing"
        );
    }

    #[test]
    fn long_strings_are_refused_before_serde_quotes_them() {
        let body = serde_json::json!({"a": "x".repeat(MAX_STRING_BYTES + 1)});
        let json = body.to_string().into_bytes();
        let msgpack = rmp_serde::to_vec(&body).unwrap();
        for (wire, bytes) in [
            (WireFormat::Mooncake, json),
            (WireFormat::MooncakeMsgPack, msgpack),
        ] {
            assert!(
                parse(wire, &bytes)
                    .unwrap_err()
                    .message
                    .contains("the limit"),
                "{wire:?}"
            );
        }
    }

    #[test]
    fn refusals_do_not_repeat_long_texts() {
        let long = "x".repeat(100_000);
        for body in [
            format!(r#"{{"a": "{long}"}}"#),
            format!(r#"{{"a": 1, "{long}": 1}}"#),
        ] {
            assert!(
                format!(
                    "{:?}",
                    parse(WireFormat::Mooncake, body.as_bytes()).unwrap_err()
                )
                .len()
                    < 5000
            );
        }
    }
}
