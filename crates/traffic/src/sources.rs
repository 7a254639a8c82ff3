//! Chooses between the two sources of a hit rate, for the `Traffic` and `Hits` RPCs.
//!
//! The engines' counters need no sampling and include every request, so they are preferred. But
//! they may describe only some of the engines, or lack the last second. Then the requests that
//! routers have reported give the better figure.

/// Largest difference between the two hit rates that is attributed to sampling.
pub const MAX_DIFFERENCE: f64 = 0.03;
/// The smallest share of tokens that rounds to 1 %.
pub const MIN_SHOWN_SHARE: f64 = 0.005;
/// If some routers' reports lack a count of cached tokens, the engines' counters are preferred
/// unless they miss more than this share of the reported tokens. Counters that miss more cover only
/// a few engines, or only the first of a few requests.
const MAX_UNREAD_SHARE: f64 = 0.5;

/// A comparison of the engines' counters with the routers' reports for the same period.
#[derive(Debug, Clone, Copy)]
pub struct SourceComparison {
    /// Prompt tokens by the engines' counters.
    pub counted_tokens: f64,
    /// Prompt tokens by the routers' reports.
    pub reported_tokens: f64,
    /// The share of the reported tokens whose responses did not include a count of cached tokens.
    pub unmeasured_share: f64,
    /// How far the engines' hit rate lies outside the range that the reports allow, given that
    /// unmeasured tokens may or may not have been cached.
    pub difference: f64,
}

impl SourceComparison {
    /// Returns the part of the difference that neither sampling nor missing counters explain; 0 or
    /// less if none.
    #[must_use]
    pub fn unexplained_difference(self) -> f64 {
        self.difference - MAX_DIFFERENCE - self.unread_share()
    }

    /// Returns true if the hit rate from the engines' counters should be shown: the counters cover
    /// enough of the reported tokens, or they contradict the reports.
    #[must_use]
    pub fn prefers_counters(self) -> bool {
        let max_unread = if self.unmeasured_share < MIN_SHOWN_SHARE {
            MAX_DIFFERENCE
        } else {
            MAX_UNREAD_SHARE
        };
        self.unread_share() <= max_unread || self.unexplained_difference() > 0.0
    }

    /// Returns the share of the reported tokens that the counters lack.
    fn unread_share(self) -> f64 {
        if self.counted_tokens >= self.reported_tokens {
            return 0.0;
        }
        1.0 - self.counted_tokens / self.reported_tokens
    }
}
