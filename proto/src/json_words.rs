//! serde adapters for enum fields, which are numbers in protobuf and strings in JSON.

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serializer};
use std::fmt::Display;
use std::marker::PhantomData;
use std::str::FromStr;

/// Adapter for a field with a single value of `E`.
pub(crate) struct Single<E>(PhantomData<E>);

impl<E: TryFrom<i32> + Into<i32> + FromStr<Err: Display> + Display + Default> Single<E> {
    pub(crate) fn serialize<S: Serializer>(number: &i32, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&E::try_from(*number).unwrap_or_default())
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<i32, D::Error> {
        String::deserialize(from)?
            .parse()
            .map(E::into)
            .map_err(Error::custom)
    }
}

/// Adapter for a repeated field of `E`.
pub(crate) struct Repeated<E>(PhantomData<E>);

impl<E: TryFrom<i32> + Into<i32> + FromStr<Err: Display> + Display + Default> Repeated<E> {
    pub(crate) fn serialize<S: Serializer>(numbers: &[i32], to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(
            numbers
                .iter()
                .map(|number| E::try_from(*number).unwrap_or_default().to_string()),
        )
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<i32>, D::Error> {
        Vec::<String>::deserialize(from)?
            .iter()
            .map(|word| word.parse().map(E::into).map_err(Error::custom))
            .collect()
    }
}
