//! Tokens: creation, parsing of the `authorization` header, and the digest, which is all that a
//! node stores of a token.
//!
//! Digests are compared in constant time, so that a client cannot guess a token byte by byte.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest as _, Sha256};
use std::fmt;
use subtle::ConstantTimeEq;

/// Prefix of every token, so that scanners for leaked secrets can find them.
const PREFIX: &str = "kvi_";

/// Number of random bytes in a token. Such a token cannot be guessed, so its digest is safe to
/// store without salt or key stretching.
const RANDOM_BYTES: usize = 32;

/// Maximum length of an accepted token, in bytes.
const MAX_TOKEN_BYTES: usize = 512;

/// The SHA-256 digest of a token.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Digest([u8; 32]);

impl Digest {
    pub(super) fn from_token(bytes: &[u8]) -> Self {
        Self(Sha256::digest(bytes).into())
    }

    /// Parses 64 hex digits.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (pairs, rest) = text.as_bytes().as_chunks::<2>();
        if !rest.is_empty() || pairs.len() != 32 {
            return None;
        }
        let mut digest = [0; 32];
        for (byte, [high, low]) in digest.iter_mut().zip(pairs) {
            let digit = |ascii: u8| char::from(ascii).to_digit(16);
            *byte = u8::try_from(digit(*high)? << 4 | digit(*low)?).ok()?;
        }
        Some(Self(digest))
    }

    /// Compares two digests in constant time.
    pub(super) fn constant_time_eq(&self, other: &Self) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// Returns the bearer token in an `authorization` header. The scheme is not case-sensitive.
pub(super) fn parse_bearer(header: &[u8]) -> Option<&[u8]> {
    let (scheme, token) = header.split_at_checked("bearer ".len())?;
    let token = token.trim_ascii();
    let fits = !token.is_empty() && token.len() <= MAX_TOKEN_BYTES;
    (scheme.eq_ignore_ascii_case(b"bearer ") && fits).then_some(token)
}

/// Returns a token's digest, as the access file has it.
#[must_use]
pub fn token_sha256(token: &str) -> String {
    Digest::from_token(token.as_bytes()).to_string()
}

/// A new random token and its digest.
pub struct NewToken {
    secret: String,
}

/// The operating system returned no random bytes.
#[derive(Debug, thiserror::Error)]
#[error("the operating system returned no random bytes: {0}")]
pub struct RandomError(String);

impl NewToken {
    /// Creates a random token.
    ///
    /// # Errors
    /// Returns an error if the operating system returns no random bytes.
    pub fn generate() -> Result<Self, RandomError> {
        let mut bytes = [0; RANDOM_BYTES];
        getrandom::fill(&mut bytes).map_err(|error| RandomError(error.to_string()))?;
        Ok(Self {
            secret: format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes)),
        })
    }

    /// Returns the token that callers send. kvindex does not store it.
    #[must_use]
    pub fn secret(&self) -> &str {
        &self.secret
    }

    /// Returns the token's SHA-256 digest in hex, for the access file.
    #[must_use]
    pub fn sha256(&self) -> String {
        token_sha256(&self.secret)
    }
}

impl fmt::Debug for NewToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NewToken").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_round_trips_through_text() {
        let abc = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(Digest::from_token(b"abc").to_string(), abc);
        let read = Digest::parse(&abc.to_uppercase()).unwrap();
        assert!(
            read.constant_time_eq(&Digest::from_token(b"abc"))
                && !read.constant_time_eq(&Digest::from_token(b"abd"))
        );
        for wrong in [
            "",
            "ba78",
            &abc[1..],
            &format!("{abc}0"),
            &abc.replace('b', "g"),
            &"é".repeat(32),
        ] {
            assert_eq!(Digest::parse(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn only_bearer_headers_contain_a_token() {
        assert_eq!(parse_bearer(b"Bearer abc"), Some(&b"abc"[..]));
        assert_eq!(parse_bearer(b"bEARER  abc "), Some(&b"abc"[..]));
        let long = format!("Bearer {}", "a".repeat(MAX_TOKEN_BYTES + 1));
        for wrong in [
            &b""[..],
            b"Bearer",
            b"Bearer ",
            b"Bearer   ",
            b"Basic abc",
            b"abc",
            long.as_bytes(),
        ] {
            assert_eq!(parse_bearer(wrong), None, "{wrong:?}");
        }
    }

    #[test]
    fn new_tokens_are_unique_and_hidden_in_debug_output() {
        let one = NewToken::generate().unwrap();
        let other = NewToken::generate().unwrap();
        assert_ne!(one.secret(), other.secret());
        assert!(
            one.secret().len() >= 46 && one.secret().starts_with(PREFIX),
            "{}",
            one.secret()
        );
        assert!(
            Digest::parse(&one.sha256())
                .unwrap()
                .constant_time_eq(&Digest::from_token(one.secret().as_bytes()))
        );
        assert!(!format!("{one:?}").contains(one.secret()));
    }
}
