//! Decides which hit rate a user is shown, and names its source.
//!
//! There are two hit rates. kvindex counts the requests that routers report; its rate is measured
//! where responses include `cached_tokens`, and estimated elsewhere. The engines count all their
//! requests, but up to a second later, and only if they expose metrics. The engines' rate is
//! normally shown, because it needs no sampling and no estimate. kvindex's rate is shown if the
//! engines counted too few tokens and do not contradict it. [`SourceComparison`] makes that
//! decision, also for the `Traffic` call.
//!
//! Only one figure is shown, because users and scripts would otherwise have to choose, and might
//! choose differently. kvindex's figure depends on every response being understood, so it normally
//! only validates the bins. If the engines contradict it, no cause is derived from the bins. The
//! difference is still named, so traffic that bypasses the router stays visible.
//!
//! For example, kvindex has measured a hit rate of 80 % over 1,000 tokens. The *bins* are kvindex's
//! token counts by cache outcome:
//!
//! | the engines have counted | shown | because |
//! |---|---|---|
//! | 79 % of 1,000 | 79 %, by engines | sampling explains 3 points, so the bins are valid |
//! | 60 % of 500 | 80 %, by responses | they lack half of the tokens, which explains up to 50 points |
//! | 50 % of 2,000 | 50 %, by engines | nothing explains the difference, so the bins are disputed |

use kvindex_traffic::{MIN_SHOWN_SHARE, SourceComparison};

use super::counts::{Bin, HitCounts, ratio};

/// Maximum share of tokens with an unknown outcome for which a lower bound is shown. Above it, the
/// bound would be misleading.
const MAX_UNKNOWN_SHARE: f64 = 0.5;

/// Where a hit rate comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RateSource {
    /// The `cached_tokens` of responses.
    Responses,
    /// The engines' own counters.
    Engines,
    /// Partly estimated from the matches in the index.
    Estimate,
    /// Like `Estimate`, with tokens of unknown outcome counted as computed.
    LowerBound,
    Unknown,
}

/// The hit rate that the `Hits` call reports.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct HitRate {
    /// Hit rate from 0 to 1; `None` if the source has counted nothing.
    pub share: Option<f64>,
    pub source: RateSource,
    /// Whether the engines' counters contradict kvindex's own hit rate. The bins (kvindex's token
    /// counts by cache outcome) then do not explain the rate.
    pub is_disputed: bool,
}

impl HitRate {
    /// Selects the most reliable hit rate from `counts`.
    pub fn from_counts(counts: &HitCounts) -> Self {
        let (own, theirs) = match (counts.hit_rate(), counts.engines.hit_rate()) {
            (Some(own), Some(theirs)) => (own, theirs),
            (Some(_), None) => return Self::by(own_source(counts), counts),
            (None, Some(_)) => return Self::by(RateSource::Engines, counts),
            (None, None) => return Self::by(RateSource::Unknown, counts),
        };
        let routed = counts.routed_tokens;
        let served = counts.engines.prompt as f64;
        // Running requests may explain part of the difference, because the engines count a request
        // at its first token, and kvindex at its end.
        let running = ratio(counts.running_tokens.min(served - routed), served).unwrap_or(0.0);
        let at_most = own + counts.routed_share(Bin::Unknown);
        let comparison = SourceComparison {
            counted_tokens: served,
            reported_tokens: routed,
            unmeasured_share: counts
                .unmeasured_share()
                .max(counts.routed_share(Bin::Unknown)),
            difference: (own - theirs).max(theirs - at_most),
        };
        let source = if comparison.prefers_counters() {
            RateSource::Engines
        } else {
            own_source(counts)
        };
        Self {
            is_disputed: comparison.unexplained_difference() > running,
            ..Self::by(source, counts)
        }
    }

    /// Returns the hit rate according to one source.
    fn by(source: RateSource, counts: &HitCounts) -> Self {
        let share = match source {
            RateSource::Engines => counts.engines.hit_rate(),
            RateSource::Responses | RateSource::Estimate | RateSource::LowerBound => {
                counts.hit_rate()
            }
            RateSource::Unknown => None,
        };
        Self {
            share,
            source,
            is_disputed: false,
        }
    }
}

/// Returns the source of kvindex's own hit rate.
fn own_source(counts: &HitCounts) -> RateSource {
    if counts.routed_share(Bin::Unknown) > MAX_UNKNOWN_SHARE {
        RateSource::Unknown
    } else if counts.routed_share(Bin::Unknown) >= MIN_SHOWN_SHARE {
        RateSource::LowerBound
    } else if counts.unmeasured_share() >= MIN_SHOWN_SHARE {
        RateSource::Estimate
    } else {
        RateSource::Responses
    }
}

#[cfg(test)]
mod tests {
    use super::super::advice::{findings, headline};
    use super::RateSource::{Engines, Estimate, LowerBound, Responses, Unknown};
    use super::*;
    use kvindex_traffic::TokenSums;

    /// Returns 1,000 reported tokens, of which 800 are in `bin` and the others were evicted.
    fn counts(bin: Bin, engines: [u32; 2]) -> HitCounts {
        let mut counts = HitCounts {
            samples: 100.0,
            block_size: 16,
            routed_tokens: if bin == Bin::Unreported { 0.0 } else { 1000.0 },
            measured_tokens: if bin == Bin::Reused { 1000.0 } else { 0.0 },
            engines: TokenSums {
                cached: engines[0].into(),
                prompt: engines[1].into(),
            },
            ..HitCounts::default()
        };
        counts.bins[bin as usize] = 800.0;
        counts.bins[Bin::Evicted as usize] = 200.0;
        counts
    }

    fn causes(counts: &HitCounts) -> Vec<&'static str> {
        findings(counts).iter().map(|found| found.cause).collect()
    }

    #[test]
    fn best_figure_is_shown_with_its_source() {
        for (bin, engines, source, start) in [
            (Bin::Reused, [0, 0], Responses, "80 %, by the cached_tokens"),
            (Bin::Reused, [790, 1000], Engines, "79 %"),
            (Bin::Reused, [300, 500], Responses, "80 %"),
            (Bin::Reused, [700, 1000], Engines, "70 %, by the engines'"),
            (Bin::Reused, [1000, 2000], Engines, "50 %"),
            (Bin::AtChosen, [0, 0], Estimate, "80 % by an estimate"),
            (Bin::AtChosen, [0, 100], Estimate, "80 % by an estimate"),
            (Bin::AtChosen, [790, 1000], Engines, "79 %"),
            (Bin::Unknown, [0, 0], Unknown, "unknown; for 80 %"),
            (Bin::Unknown, [600, 1000], Engines, "60 %"),
            (Bin::Unreported, [0, 0], Unknown, "unknown"),
            (Bin::Unreported, [600, 1000], Engines, "60 %"),
        ] {
            let counts = counts(bin, engines);
            assert_eq!(
                HitRate::from_counts(&counts).source,
                source,
                "{bin:?} {engines:?}"
            );
            let text = headline(&counts);
            let start = format!("The hit rate is {start}");
            assert!(text.starts_with(&start), "{bin:?} {engines:?}: {text}");
        }
    }

    #[test]
    fn some_unknown_outcomes_give_a_lower_bound() {
        let mut counts = counts(Bin::Reused, [0, 0]);
        counts
            .bins
            .swap(Bin::Evicted as usize, Bin::Unknown as usize);
        assert_eq!(HitRate::from_counts(&counts).source, LowerBound);
        assert!(headline(&counts).starts_with("The hit rate is at least 80 %"));
    }

    #[test]
    fn no_cause_rests_on_a_figure_that_the_engines_contradict() {
        for bin in [Bin::Reused, Bin::AtChosen] {
            assert_eq!(causes(&counts(bin, [800, 1000])), ["evicted"]);
            assert_eq!(causes(&counts(bin, [950, 1000])), ["engines_differ"]);
            assert_eq!(causes(&counts(bin, [100, 1000])), ["engines_differ"]);
        }
        assert_eq!(causes(&counts(Bin::Unknown, [600, 1000])), ["evicted"]);
    }

    #[test]
    fn running_requests_are_no_contradiction() {
        let mut counts = counts(Bin::Reused, [800, 2000]);
        counts.running_tokens = 1000.0;
        let rate = HitRate::from_counts(&counts);
        assert_eq!((rate.share, rate.is_disputed), (Some(0.4), false));
    }
}
