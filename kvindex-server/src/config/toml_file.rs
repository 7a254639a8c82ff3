//! Parses TOML files via a JSON value, to keep the compiled code small. TOML's own deserializer
//! would be instantiated several times per struct, once for each kind of table and each of its
//! special types.

use serde::de::DeserializeOwned;
use serde_json::Value;

/// Error from parsing a TOML file.
#[derive(Debug, thiserror::Error)]
pub enum TomlError {
    /// The text is not valid TOML. The message includes the line and column.
    #[error("{0}")]
    Syntax(Box<toml::de::Error>),
    /// A field is unknown, missing or of the wrong type. The message includes its path, such as
    /// `workers[0].block_size`.
    #[error("{0}")]
    Field(serde_path_to_error::Error<serde_json::Error>),
}

/// Parses the text of a TOML file.
pub(crate) fn parse_toml<T: DeserializeOwned>(text: &str) -> Result<T, TomlError> {
    let table: Value = toml::from_str(text).map_err(|error| TomlError::Syntax(error.into()))?;
    serde_path_to_error::deserialize(table).map_err(TomlError::Field)
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

    #[test]
    fn errors_say_where_the_file_is_wrong() {
        for (text, place) in [
            ("[server]\nlisten = ", "line 2"),
            (
                "[[workers]]\n[[workers]]\nmodel = 7",
                "workers[1].model: invalid type",
            ),
            (
                "[[workers]]\nadress = 'a'",
                "workers[0].adress: unknown field",
            ),
            ("pools = 1", "pools: invalid type"),
        ] {
            let message = Config::from_toml(text).unwrap_err().to_string();
            assert!(message.contains(place), "{text:?}: {message}");
        }
    }
}
