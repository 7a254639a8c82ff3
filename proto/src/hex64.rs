//! serde adapters for `fixed64` fields, which are hashes and random ids. JSON has them as strings,
//! because JavaScript and jq round numbers above 2^53.

use serde::de::{Error, Unexpected, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use utoipa::openapi::schema::SchemaType;
use utoipa::openapi::{ObjectBuilder, RefOr, Schema, Type};

const DIGITS: usize = 16;

/// A 64-bit value that is written as 16 hexadecimal digits, and also read from a number.
pub(crate) struct Hex64(u64);

impl Serialize for Hex64 {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&format_args!("{:0DIGITS$x}", self.0))
    }
}

impl<'de> Deserialize<'de> for Hex64 {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(Hex64Visitor).map(Self)
    }
}

struct Hex64Visitor;

impl Visitor<'_> for Hex64Visitor {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "a string of {DIGITS} hexadecimal digits, or an unsigned 64-bit integer without quotes"
        )
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<u64, E> {
        Ok(number)
    }

    /// Reads only hexadecimal. Decimal would be ambiguous: one hash in 2,000 has 16 decimal digits.
    fn visit_str<E: Error>(self, text: &str) -> Result<u64, E> {
        match u64::from_str_radix(text, 16) {
            Ok(number) if text.len() == DIGITS && !text.starts_with('+') => Ok(number),
            _ => Err(E::invalid_value(Unexpected::Str(text), &self)),
        }
    }
}

impl utoipa::PartialSchema for Hex64 {
    fn schema() -> RefOr<Schema> {
        let description = "A 64-bit hash or id, as a string of 16 hexadecimal digits such as `2d7d9303707b5a37`. \
            A request may also have it as a number.";
        ObjectBuilder::new()
            .schema_type(SchemaType::Array(vec![Type::String, Type::Integer]))
            .pattern(Some("^[0-9a-fA-F]{16}$"))
            .minimum(Some(0))
            .description(Some(description))
            .into()
    }
}

impl utoipa::ToSchema for Hex64 {}

pub(crate) mod single {
    use super::{Deserialize, Deserializer, Hex64, Serialize, Serializer};

    pub(crate) fn serialize<S: Serializer>(value: &u64, to: S) -> Result<S::Ok, S::Error> {
        Hex64(*value).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
        Ok(Hex64::deserialize(from)?.0)
    }
}

pub(crate) mod optional {
    use super::{Deserialize, Deserializer, Hex64, Serialize, Serializer};

    pub(crate) fn serialize<S: Serializer>(value: &Option<u64>, to: S) -> Result<S::Ok, S::Error> {
        value.map(Hex64).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
        Ok(Option::<Hex64>::deserialize(from)?.map(|value| value.0))
    }
}

pub(crate) mod repeated {
    use super::{Deserialize, Deserializer, Hex64, Serializer};

    pub(crate) fn serialize<S: Serializer>(values: &[u64], to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(values.iter().copied().map(Hex64))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u64>, D::Error> {
        let values = Vec::<Hex64>::deserialize(from)?;
        Ok(values.into_iter().map(|value| value.0).collect())
    }
}

/// The adapter for a URL's parameter, which is decimal unless it has 16 digits.
pub(crate) mod parameter {
    pub(crate) use super::optional::serialize;
    use super::{Deserialize, Deserializer, Hex64Visitor, Visitor};

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
        let Some(text) = Option::<String>::deserialize(from)? else {
            return Ok(None);
        };
        let hexadecimal = Hex64Visitor.visit_str(&text);
        hexadecimal
            .or_else(|error| text.parse().map_err(|_| error))
            .map(Some)
    }
}
