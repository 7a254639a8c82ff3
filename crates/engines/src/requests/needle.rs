//! Searches bytes for a fixed string.

use memchr::memmem::Finder;
use std::sync::OnceLock;

/// A string to search for. Its finder is built once, because building it takes longer than
/// searching a short response.
pub struct Needle {
    text: &'static str,
    finder: OnceLock<Finder<'static>>,
}

impl Needle {
    /// Creates a needle for `text`.
    pub const fn new(text: &'static str) -> Self {
        Self {
            text,
            finder: OnceLock::new(),
        }
    }

    fn finder(&self) -> &Finder<'static> {
        self.finder.get_or_init(|| Finder::new(self.text))
    }

    /// Returns true if `text` contains the string.
    pub fn is_in(&self, text: &[u8]) -> bool {
        self.finder().find(text).is_some()
    }
}
