//! Lists and parses the values of enums. strum's derives would make its traits and its error type
//! part of the API.

/// Error for a word that names no value of an enum, such as an unknown engine.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{word:?} is unknown, must be one of {known}")]
pub struct UnknownValue {
    word: String,
    known: String,
}

/// Returns the value whose name is `word`.
pub(crate) fn parse<T: Copy + Into<&'static str>>(
    all: &[T],
    word: &str,
) -> Result<T, UnknownValue> {
    let names: Vec<&'static str> = all.iter().map(|&value| value.into()).collect();
    match names.iter().position(|name| *name == word) {
        Some(position) => Ok(all[position]),
        None => Err(UnknownValue {
            word: word.to_owned(),
            known: names.join(", "),
        }),
    }
}

/// Defines `ALL` and `FromStr` for an enum that converts into its name. Omitting a variant is a
/// compile error.
macro_rules! named_values {
    ($name:ident: $($variant:ident),+ $(,)?) => {
        impl $name {
            /// All values, in the order of their definition.
            pub const ALL: &'static [Self] = &[$(Self::$variant),+];
        }

        const _: fn($name) = |value| match value {
            $($name::$variant)|+ => {}
        };

        impl std::str::FromStr for $name {
            type Err = $crate::UnknownValue;

            fn from_str(word: &str) -> Result<Self, Self::Err> {
                $crate::named_values::parse(Self::ALL, word)
            }
        }
    };
}

pub(crate) use named_values;
