//! The size of a prefill. The `estimate` module converts it to seconds.

use std::iter::Sum;
use std::ops::{Add, Range, Sub};

use crate::matches::Cached;

/// Cost of loading a token from host memory or another engine, relative to computing it.
pub(crate) const TRANSFER_SHARE: f64 = 0.1;
/// Cost of loading a token from a disk or a shared pool, relative to computing it.
const STORAGE_SHARE: f64 = 0.3;

/// The prefill work that an engine must do before the first token.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Work {
    /// Tokens to compute. A loaded token counts as a fraction of one.
    pub(crate) tokens: f64,
    /// Pairs of tokens in attention: each computed token attends to all before it.
    pub(crate) pairs: f64,
}

impl Work {
    /// Returns the work for a prompt: loading its cached part, and computing the rest.
    pub(crate) fn for_prompt(tokens: u32, cached: Cached) -> Self {
        let Cached { device, host, all } = cached.map(|length| length.min(tokens));
        let from_host = TRANSFER_SHARE * f64::from(host.saturating_sub(device));
        let from_storage = STORAGE_SHARE * f64::from(all.saturating_sub(host));
        let start = f64::from(all);
        let end = f64::from(tokens);
        Self {
            tokens: end - start + from_host + from_storage,
            pairs: (end * end - start * start) / 2.0,
        }
    }

    /// Returns the work for computing these positions of a prompt.
    pub(crate) fn for_range(tokens: Range<u32>) -> Self {
        Self::for_prompt(tokens.end, Cached::on_device(tokens.start))
    }

    /// Returns the work for tokens that need no attention, such as transferred ones.
    pub(crate) fn from_tokens(tokens: f64) -> Self {
        Self { tokens, pairs: 0.0 }
    }
}

impl Add for Work {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            tokens: self.tokens + other.tokens,
            pairs: self.pairs + other.pairs,
        }
    }
}

/// Subtraction saturates at zero.
impl Sub for Work {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            tokens: (self.tokens - other.tokens).max(0.0),
            pairs: (self.pairs - other.pairs).max(0.0),
        }
    }
}

impl Sum for Work {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), Add::add)
    }
}
