//! Fields of a worker definition that have one of several values, such as `engine`.

use kvindex_core::EngineKind;
use kvindex_core::command::GapPolicy;
use kvindex_core::engine::{ClearPolicy, HiddenIdentity};
use kvindex_core::worker::CopyPolicy;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::str::FromStr;
use strum::VariantArray;

use super::kv_groups::RawGroupKind;
use super::{Connector, FieldError};

/// A value of the enum `T` as written. An unknown value is kept, so that the check can name its
/// field.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum WrittenChoice<T> {
    /// The field is missing or empty.
    #[default]
    Unset,
    /// The field has this value.
    Known(T),
    /// The field has a word or a protocol number that is no value of `T`.
    Unknown(String),
}

/// An enum whose values can be listed in an error message.
pub(super) trait Listed: Copy + Into<&'static str> + 'static {
    const VALUES: &'static [Self];
}

macro_rules! listed {
    ($($name:ty),*) => {
        $(impl Listed for $name {
            const VALUES: &'static [Self] = Self::ALL;
        })*
    };
}
listed!(
    EngineKind,
    CopyPolicy,
    GapPolicy,
    ClearPolicy,
    HiddenIdentity
);

impl Listed for RawGroupKind {
    const VALUES: &'static [Self] = Self::VARIANTS;
}

impl Listed for Connector {
    const VALUES: &'static [Self] = Self::VARIANTS;
}

impl<T> WrittenChoice<T> {
    /// Returns the value, or `None` if it is unset.
    pub(super) fn optional(&self, field: &str) -> Result<Option<T>, FieldError>
    where
        T: Listed,
    {
        match self {
            Self::Unset => Ok(None),
            Self::Known(_) | Self::Unknown(_) => self.required(field).map(Some),
        }
    }

    /// Returns the value, or an error for `field` that lists the accepted words.
    pub(super) fn required(&self, field: &str) -> Result<T, FieldError>
    where
        T: Listed,
    {
        let text = match self {
            Self::Known(value) => return Ok(*value),
            Self::Unset => "",
            Self::Unknown(text) => text.as_str(),
        };
        let known: Vec<&str> = T::VALUES.iter().map(|&value| value.into()).collect();
        let message = format!("is {text:?}, must be one of {}", known.join(", "));
        Err(FieldError::new(field, message))
    }
}

impl<T: FromStr> From<&str> for WrittenChoice<T> {
    fn from(text: &str) -> Self {
        if text.is_empty() {
            return Self::Unset;
        }
        match text.parse() {
            Ok(value) => Self::Known(value),
            Err(_) => Self::Unknown(text.to_owned()),
        }
    }
}

impl<'de, T: FromStr> Deserialize<'de> for WrittenChoice<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Ok(Self::from(String::deserialize(from)?.as_str()))
    }
}

impl<T: Copy + Into<&'static str>> Serialize for WrittenChoice<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Unset => to.serialize_str(""),
            Self::Known(value) => to.serialize_str((*value).into()),
            Self::Unknown(text) => to.serialize_str(text),
        }
    }
}
