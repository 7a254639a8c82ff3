//! Converts the text of a prompt to an engine's token ids, for callers that have only the text. Uses the engine's own
//! `tokenizer.json`, and the library with which the engine reads it.

use std::path::{Path, PathBuf};

use tokenizers::Tokenizer;

/// Maximum length of a text in bytes: about 128,000 tokens of ordinary text. If every byte is a token, the conversion
/// needs about a hundred times the size of the text.
pub const MAX_TEXT_BYTES: usize = 512 << 10;

/// Number of words whose tokens a thread caches for each model: at most 8 MB, with words of 256 bytes. The library's
/// default is ten times as large.
const MAX_CACHED_WORDS: usize = 1000;

/// Maximum size of a tokenizer file in bytes. Those of the largest vocabularies have tens of megabytes.
const MAX_FILE_BYTES: u64 = 256 << 20;

/// Reason why a text cannot be converted to token ids.
#[derive(Debug, thiserror::Error)]
pub enum TokenizerError {
    /// The file cannot be read.
    #[error("cannot read the tokenizer {path}: {source}")]
    Unreadable {
        /// Path of the file.
        path: PathBuf,
        /// Error of the operating system.
        source: std::io::Error,
    },
    /// The file is too large for a tokenizer.
    #[error("the tokenizer {path} has {bytes} bytes, the limit is {MAX_FILE_BYTES}")]
    LargeFile {
        /// Path of the file.
        path: PathBuf,
        /// Size of the file in bytes.
        bytes: u64,
    },
    /// The file is not a valid tokenizer.
    #[error("{path} is not a Hugging Face tokenizer.json: {reason}")]
    Malformed {
        /// Path of the file.
        path: PathBuf,
        /// What is malformed.
        reason: String,
    },
    /// The text is too long.
    #[error("the text has {bytes} bytes, the limit is {MAX_TEXT_BYTES}; send token ids instead")]
    LongText {
        /// Length of the text in bytes.
        bytes: usize,
    },
    /// The tokenizer refused the text.
    #[error("the tokenizer refused the text: {0}")]
    Refused(String),
}

/// A model's tokenizer.
#[derive(Debug)]
pub struct TextTokenizer {
    inner: Tokenizer,
}

impl TextTokenizer {
    /// Loads a `tokenizer.json`.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read or is not a valid tokenizer.
    pub fn open(path: &Path) -> Result<Self, TokenizerError> {
        let unreadable = |source| TokenizerError::Unreadable { path: path.into(), source };
        let bytes = std::fs::metadata(path).map_err(unreadable)?.len();
        if bytes > MAX_FILE_BYTES {
            return Err(TokenizerError::LargeFile { path: path.into(), bytes });
        }
        let file = std::fs::read(path).map_err(unreadable)?;
        let malformed = |reason: String| TokenizerError::Malformed { path: path.into(), reason };
        let mut inner = Tokenizer::from_bytes(file).map_err(|error| malformed(error.to_string()))?;
        // The file may contain settings for truncation and padding, for training. Engines use neither.
        inner.with_truncation(None).map_err(|error| malformed(error.to_string()))?;
        inner.with_padding(None);
        // Each thread caches the first words that it converts. Malicious texts could fill the cache with a hundred
        // times their size.
        let mut model = inner.get_model().clone();
        model.resize_cache(MAX_CACHED_WORDS);
        inner.with_model(model);
        Ok(Self { inner })
    }

    /// Checks the length of a text, before it is converted.
    ///
    /// # Errors
    /// Returns an error if the text is longer than [`MAX_TEXT_BYTES`].
    pub fn check_length(text: &str) -> Result<(), TokenizerError> {
        if text.len() <= MAX_TEXT_BYTES {
            Ok(())
        } else {
            Err(TokenizerError::LongText { bytes: text.len() })
        }
    }

    /// Returns the token ids of a text, including the special tokens that the tokenizer adds, as engines do for the
    /// prompt of a completion.
    ///
    /// # Errors
    /// Returns an error if the text is too long, or if the tokenizer refuses it.
    pub fn token_ids(&self, text: &str) -> Result<Vec<u32>, TokenizerError> {
        Self::check_length(text)?;
        let encoded = self.inner.encode_fast(text, true);
        Ok(encoded.map_err(|error| TokenizerError::Refused(error.to_string()))?.get_ids().to_vec())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde::Deserialize;

    /// A text with its ids, as converted by another implementation of the same library.
    #[derive(Deserialize)]
    struct Vector {
        text: String,
        ids: Vec<u32>,
    }

    fn golden(name: &str) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/tokenizer").join(name)
    }

    /// The README.md of the folder describes the special cases: regular expressions of another library, and a
    /// truncation that engines do not make.
    #[test]
    fn token_ids_match_the_python_package() {
        let tokenizer = TextTokenizer::open(&golden("tokenizer.json")).unwrap();
        let vectors = std::fs::read(golden("vectors.json")).unwrap();
        let vectors: Vec<Vector> = serde_json::from_slice(&vectors).unwrap();
        assert!(vectors.iter().any(|vector| vector.ids.len() > 8));
        for Vector { text, ids } in vectors {
            assert_eq!(tokenizer.token_ids(&text).unwrap(), ids, "{text:?}");
        }
    }

    #[test]
    fn errors_name_the_file_or_the_limit() {
        let missing = TextTokenizer::open(&golden("none.json")).unwrap_err().to_string();
        assert!(missing.contains("none.json"), "{missing}");
        let other = TextTokenizer::open(&golden("vectors.json")).unwrap_err().to_string();
        assert!(other.contains("vectors.json is not a Hugging Face tokenizer.json"), "{other}");
        let tokenizer = TextTokenizer::open(&golden("tokenizer.json")).unwrap();
        let long = tokenizer.token_ids(&"a ".repeat(MAX_TEXT_BYTES)).unwrap_err().to_string();
        assert!(long.contains("has 1048576 bytes, the limit is 524288"), "{long}");
    }
}
