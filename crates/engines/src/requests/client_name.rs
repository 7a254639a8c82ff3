//! The name of the program that has sent a request.

use std::str::FromStr;

/// Maximum length of a client name; longer ones are ignored. Known clients use up to 20 bytes.
const MAX_NAME_BYTES: usize = 32;

/// The error returned when a string is not a valid [`ClientName`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("must have at most {MAX_NAME_BYTES} letters, digits, dots, hyphens and underscores")]
pub struct InvalidClientName;

/// A product's name, such as `opencode`; empty if it is unknown. It is safe to show in a terminal
/// or a page.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct ClientName(String);

impl ClientName {
    /// Returns the first product of a `User-Agent` header, without its version.
    #[must_use]
    pub fn from_user_agent(header: &str) -> Self {
        let product = header.split(['/', ' ']).next().unwrap_or_default();
        product.parse().unwrap_or_default()
    }

    /// Returns the name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for ClientName {
    type Err = InvalidClientName;

    fn from_str(name: &str) -> Result<Self, InvalidClientName> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if name.len() > MAX_NAME_BYTES || !name.bytes().all(is_allowed) {
            return Err(InvalidClientName);
        }
        Ok(Self(name.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_is_the_first_product_or_empty() {
        for (header, name) in [
            (
                "opencode/1.19.0 ai-sdk/provider-utils/4.0 runtime/bun",
                "opencode",
            ),
            ("codex_cli_rs/0.177.0 (Debian 13; x86_64)", "codex_cli_rs"),
            ("claude-cli/2.1.0 (external, cli)", "claude-cli"),
            ("OpenAI/Python 3.76.0", "OpenAI"),
            ("node", "node"),
            ("<script>/1", ""),
            ("\u{1b}[2J", ""),
            ("a-name-that-is-longer-than-any-product", ""),
        ] {
            assert_eq!(ClientName::from_user_agent(header).as_str(), name);
        }
    }
}
