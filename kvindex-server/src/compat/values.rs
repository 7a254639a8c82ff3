//! Deserializes the values of a request's fields from JSON or MessagePack. Of a value that no field accepts, only the
//! type is kept.

use serde::Deserializer;
use serde::de::{DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};
use std::fmt;

use super::fields::{ElementError, List, Scalar};

/// Reads a single value.
pub(super) struct ScalarSeed {
    /// Whether the value is inside a map. Maps nested there are not kept.
    pub(super) is_nested: bool,
}

impl<'de> DeserializeSeed<'de> for ScalarSeed {
    type Value = Scalar;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Scalar, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ScalarSeed {
    type Value = Scalar;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<Scalar, E> {
        Ok(Scalar::Null)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Scalar, E> {
        Ok(Scalar::Bool)
    }

    fn visit_i64<E>(self, value: i64) -> Result<Scalar, E> {
        Ok(Scalar::Int(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Scalar, E> {
        Ok(Scalar::Int(value.into()))
    }

    fn visit_f64<E>(self, _: f64) -> Result<Scalar, E> {
        Ok(Scalar::Float)
    }

    fn visit_str<E>(self, value: &str) -> Result<Scalar, E> {
        Ok(Scalar::Text(value.to_owned()))
    }

    fn visit_bytes<E>(self, _: &[u8]) -> Result<Scalar, E> {
        Ok(Scalar::List)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Scalar, A::Error> {
        while list.next_element::<IgnoredAny>()?.is_some() {}
        Ok(Scalar::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Scalar, A::Error> {
        /// Maximum entries that are kept. The only map in these APIs has four.
        const MAX_ENTRIES: usize = 16;
        let mut values = Vec::new();
        while let Some(name) = map.next_key::<String>()? {
            if self.is_nested || values.len() >= MAX_ENTRIES {
                map.next_value::<IgnoredAny>()?;
            } else {
                values.push((name, map.next_value_seed(ScalarSeed { is_nested: true })?));
            }
        }
        Ok(Scalar::Map(values))
    }
}

/// Reads a list of numbers.
pub(super) struct ListSeed {
    pub(super) is_tokens: bool,
    /// Maximum numbers that are kept.
    pub(super) limit: usize,
}

impl<'de> DeserializeSeed<'de> for ListSeed {
    type Value = List;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<List, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ListSeed {
    type Value = List;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_unit<E>(self) -> Result<List, E> {
        Ok(List::Null)
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<List, E> {
        Ok(List::Bytes(bytes.to_vec()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<List, A::Error> {
        if self.is_tokens { tokens(list, self.limit) } else { numbers(list, self.limit) }
    }

    fn visit_bool<E>(self, _: bool) -> Result<List, E> {
        Ok(List::Other)
    }

    fn visit_i64<E>(self, _: i64) -> Result<List, E> {
        Ok(List::Other)
    }

    fn visit_u64<E>(self, _: u64) -> Result<List, E> {
        Ok(List::Other)
    }

    fn visit_f64<E>(self, _: f64) -> Result<List, E> {
        Ok(List::Other)
    }

    fn visit_str<E>(self, _: &str) -> Result<List, E> {
        Ok(List::Other)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<List, A::Error> {
        while map.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {}
        Ok(List::Other)
    }
}

fn tokens<'de, A: SeqAccess<'de>>(mut list: A, limit: usize) -> Result<List, A::Error> {
    let (mut values, mut total_len, mut invalid) = (Vec::new(), 0, None);
    while let Some(scalar) = list.next_element_seed(NumberSeed)? {
        let token = scalar.and_then(|number| u32::try_from(number).map_err(|_| ElementError::OutOfRange));
        match token {
            Ok(token) if total_len < limit && invalid.is_none() => values.push(token),
            Ok(_) => {}
            Err(why) => invalid = invalid.or(Some((total_len, why))),
        }
        total_len += 1;
    }
    Ok(List::Tokens { values, total_len, invalid })
}

#[allow(clippy::cast_sign_loss)] // negative numbers stand for the hash with the same 64 bits
fn numbers<'de, A: SeqAccess<'de>>(mut list: A, limit: usize) -> Result<List, A::Error> {
    let (mut values, mut total_len, mut negative, mut invalid) = (Vec::new(), 0, None, None);
    while let Some(scalar) = list.next_element_seed(NumberSeed)? {
        match scalar {
            Ok(number) => {
                if number < 0 {
                    negative = negative.or(Some(total_len));
                }
                if total_len < limit && invalid.is_none() {
                    values.push(if number < 0 { number as i64 as u64 } else { number as u64 });
                }
            }
            Err(why) => invalid = invalid.or(Some((total_len, why))),
        }
        total_len += 1;
    }
    Ok(List::Numbers { values, total_len, negative, invalid })
}

/// Reads one number of a list.
struct NumberSeed;

impl<'de> DeserializeSeed<'de> for NumberSeed {
    type Value = Result<i128, ElementError>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for NumberSeed {
    type Value = Result<i128, ElementError>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a number")
    }

    fn visit_u64<E>(self, value: u64) -> Result<Self::Value, E> {
        Ok(Ok(value.into()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Self::Value, E> {
        Ok(Ok(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Self::Value, E> {
        // Integers that need more than 64 bits arrive as floating-point numbers.
        Ok(Err(if value.fract() == 0.0 && value.abs() >= 9e15 {
            ElementError::OutOfRange
        } else {
            ElementError::NotInteger
        }))
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(Err(ElementError::NotInteger))
    }

    fn visit_bool<E>(self, _: bool) -> Result<Self::Value, E> {
        Ok(Err(ElementError::NotInteger))
    }

    fn visit_str<E>(self, _: &str) -> Result<Self::Value, E> {
        Ok(Err(ElementError::NotInteger))
    }

    fn visit_bytes<E>(self, _: &[u8]) -> Result<Self::Value, E> {
        Ok(Err(ElementError::NotInteger))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
        while list.next_element::<IgnoredAny>()?.is_some() {}
        Ok(Err(ElementError::NotInteger))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        while map.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {}
        Ok(Err(ElementError::NotInteger))
    }
}
