//! The protocol's enums as words, for JSON, flags and messages: `TRUST_STATE_LIVE` is `live`, and
//! the unspecified value is empty.

use std::fmt;
use std::str::FromStr;

use crate::v1::{self, Doubt, Trust, TrustState, WorkerMatch};

/// Implements the string conversions of an enum. The generator emits one call for each enum,
/// with its names in numeric order.
macro_rules! words {
    ($name:ident, $words:expr) => {
        impl v1::$name {
            const WORDS: &[&str] = &$words;

            /// Returns the value as a word.
            #[must_use]
            pub fn name(self) -> &'static str {
                Self::WORDS[self as usize]
            }

            /// Returns the word for a field's number, or the number if this version does not know
            /// it.
            #[must_use]
            pub fn word(number: i32) -> String {
                Self::try_from(number)
                    .map_or_else(|_| number.to_string(), |value| value.name().into())
            }

            /// Converts the number in a request's field to the enum. Fails for an unknown number,
            /// which the field's getter would silently turn into the default.
            ///
            /// # Errors
            /// Returns the accepted words if this version does not know the number.
            pub fn checked(number: i32) -> Result<Self, UnknownWord> {
                Self::try_from(number)
                    .map_err(|_| UnknownWord::new(&number.to_string(), Self::WORDS))
            }
        }

        impl FromStr for v1::$name {
            type Err = UnknownWord;

            fn from_str(text: &str) -> Result<Self, UnknownWord> {
                let number = Self::WORDS.iter().position(|word| *word == text);
                Self::checked(number.ok_or_else(|| UnknownWord::new(text, Self::WORDS))? as i32)
            }
        }

        impl fmt::Display for v1::$name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.name())
            }
        }

        #[cfg(feature = "server")]
        impl serde::Serialize for v1::$name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.name())
            }
        }

        #[cfg(feature = "server")]
        impl<'de> serde::Deserialize<'de> for v1::$name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let word = String::deserialize(deserializer)?;
                word.parse().map_err(serde::de::Error::custom)
            }
        }

        #[cfg(feature = "server")]
        impl utoipa::PartialSchema for v1::$name {
            fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
                let text = utoipa::openapi::ObjectBuilder::new()
                    .schema_type(utoipa::openapi::Type::String);
                text.enum_values(Some(Self::WORDS.iter().copied())).into()
            }
        }

        #[cfg(feature = "server")]
        impl utoipa::ToSchema for v1::$name {}
    };
}

include!("generated/words.rs");

/// A text or number is no value of an enum. Displays with the accepted words.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnknownWord {
    text: String,
    accepted: &'static [&'static str],
}

impl UnknownWord {
    /// `words` begins with the unspecified value, which is not offered.
    fn new(text: &str, words: &'static [&'static str]) -> Self {
        Self {
            text: format!("{text:.64}"),
            accepted: &words[1..],
        }
    }
}

impl fmt::Display for UnknownWord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let accepted = self.accepted.join(", ");
        write!(f, "is \"{}\", must be one of {accepted}", self.text)
    }
}

impl std::error::Error for UnknownWord {}

impl WorkerMatch {
    /// Returns how reliable the match is.
    #[must_use]
    pub fn trust_state(&self) -> TrustState {
        self.trust.as_ref().map(Trust::state).unwrap_or_default()
    }

    /// Returns the names of the doubts, the reasons why the match may be wrong. A doubt that this
    /// version does not know is returned as its number.
    #[must_use]
    pub fn doubt_names(&self) -> Vec<String> {
        self.doubts.iter().copied().map(Doubt::word).collect()
    }
}
