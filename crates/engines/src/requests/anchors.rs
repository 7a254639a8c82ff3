//! Finds the same text in different prompts, wherever it lies.
//!
//! An *anchor* is the hash of 16 consecutive tokens. Only one in eight is kept, selected by its
//! hash value, so a text has the same anchors at any position.

const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// A rolling hash over the last 16 tokens.
#[derive(Debug, Default)]
pub struct AnchorHasher(u64);

impl AnchorHasher {
    /// Adds a token, and returns the anchor that ends with it, if that one is kept.
    #[inline]
    pub fn push(&mut self, token: u32) -> Option<u32> {
        self.0 = (self.0 << 4).wrapping_add((u64::from(token) + 1).wrapping_mul(MULTIPLIER));
        let anchor = ((self.0 ^ (self.0 >> 32)).wrapping_mul(MULTIPLIER) >> 32) as u32;
        (anchor >> 29 == 1).then_some(anchor)
    }
}
