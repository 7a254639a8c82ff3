//! Estimates the hit rate of LRU caches of other sizes from the ages of the blocks that prompts ask
//! for.
//!
//! An LRU cache keeps a block for about the same time after each use. If that time is *t*, the
//! blocks younger than *t* are hits, and the cache's size is the integral of the miss rate from 0
//! to *t*. Source: the average eviction time model (Hu et al., USENIX ATC 2016). Unlike reuse
//! distances, ages can be measured on a sample of the queries.
//!
//! Time is measured in *turnovers*. In one turnover, a stream stores as many blocks as its cache
//! holds.
//!
//! The curve assumes the current routing, or routing by the longest match if routers report no
//! choices. It appears once half of the streams have evicted blocks, and underestimates large
//! caches at first. Queries by engine hashes give no curve. Its accuracy for hybrid models and
//! offload tiers is unknown.
//!
//! Exact reuse distances would need every query of every node, with its route. The blocks stored
//! since the last use are no good substitute, because hits move blocks too. Simulated caches of
//! each size would also have to simulate the router.

use serde::{Deserialize, Serialize};

/// Cache sizes on the curve, as multiples of the current size.
const CACHE_SIZES: [f64; 4] = [0.5, 1.0, 2.0, 4.0];
/// Number of buckets in an age histogram. Each bucket's upper bound is √2 times the previous one.
const BUCKETS: usize = 24;
/// Upper bound of the first bucket, in turnovers.
const FIRST_AGE: f64 = 1.0 / 32.0;
/// Largest cache size, as a multiple of the current one, that the ages of the blocks still cached
/// may imply: 1, plus a margin for noise.
const MAX_SIZE_TODAY: f64 = 1.1;
/// Lower bound on miss rates, which keeps their ratios finite.
const MIN_MISS_RATE: f64 = 0.001;

/// The age of a block that a prompt asks for, in turnovers. Ordered by the cache size that a hit
/// needs.
#[derive(Debug, Clone, Copy, PartialEq, PartialOrd)]
pub(super) enum BlockAge {
    /// Time since the last use of a cached block.
    Cached(f64),
    /// Time since the block's eviction.
    Evicted(f64),
}

/// Returns the age at which a bucket ends.
fn bucket_end(bucket: usize) -> f64 {
    FIRST_AGE * (bucket as f64 / 2.0).exp2()
}

/// Amounts of blocks or tokens by their age.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct AgeHistogram {
    cached: [f64; BUCKETS],
    evicted: [f64; BUCKETS],
}

impl AgeHistogram {
    pub(super) fn add(&mut self, age: BlockAge, amount: f64) {
        let (buckets, age) = match age {
            BlockAge::Cached(age) => (&mut self.cached, age),
            BlockAge::Evicted(age) => (&mut self.evicted, age),
        };
        // The cast turns negative values into 0.
        if let Some(sum) = buckets.get_mut((2.0 * (age / FIRST_AGE).log2()).ceil() as usize) {
            *sum += amount;
        }
    }

    /// Adds the amounts of `other`, times `factor`.
    pub(super) fn add_scaled(&mut self, other: &Self, factor: f64) {
        for i in 0..BUCKETS {
            self.cached[i] += factor * other.cached[i];
            self.evicted[i] += factor * other.evicted[i];
        }
    }
}

/// Matched tokens: exact for the current caches, and by age for other cache sizes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct MatchedTokens {
    pub(super) today: f64,
    pub(super) by_age: AgeHistogram,
}

impl MatchedTokens {
    fn merge(&mut self, other: &Self) {
        self.today += other.today;
        self.by_age.add_scaled(&other.by_age, 1.0);
    }
}

/// Hit rates with routing by the longest match, and with random routing.
#[derive(Debug, Clone, Copy)]
struct HitRange {
    best: f64,
    mean: f64,
}

impl HitRange {
    /// Returns the hit rate of routing with the given `affinity`: 0 is random, 1 follows the
    /// longest match.
    fn at(self, affinity: f64) -> f64 {
        self.mean + affinity * (self.best - self.mean)
    }

    /// Interpolates linearly towards `other` by the fraction `share`.
    fn towards(self, other: Self, share: f64) -> Self {
        Self {
            best: self.best + share * (other.best - self.best),
            mean: self.mean + share * (other.mean - self.mean),
        }
    }
}

/// Sums in tokens, over the queries that arrived while caches were full.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct CurveSums {
    pub(super) asked: f64,
    /// Longest match of any worker.
    pub(super) best: MatchedTokens,
    /// Mean match of all workers: the result of random routing.
    pub(super) mean: MatchedTokens,
    /// Tokens of the queries whose router reported its *route*: the worker that it chose. The
    /// following fields also cover only these queries.
    pub(super) reported: f64,
    pub(super) hits: f64,
    /// How far the chosen worker's match exceeds the mean.
    pub(super) chosen_gain: f64,
    /// How far the longest match exceeds the mean.
    pub(super) best_gain: f64,
}

/// Estimated hit rates for one cache size, from 0 to 1.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct CurvePoint {
    /// Cache size, as a multiple of the current size.
    pub size: f64,
    /// Hit rate with the current routing; `None` if no route was reported.
    pub routed: Option<f64>,
    /// Hit rate if every request went to the worker with the longest match in the current caches.
    /// This is not an upper bound: different routing would also fill the caches differently.
    pub longest_match: f64,
}

impl CurvePoint {
    /// Returns the hit rate with the current routing. If no route was reported, routing by the
    /// longest match is assumed.
    #[must_use]
    pub fn hit_rate(&self) -> f64 {
        self.routed.unwrap_or(self.longest_match)
    }
}

impl CurveSums {
    pub(super) fn merge(&mut self, other: &Self) {
        self.asked += other.asked;
        self.best.merge(&other.best);
        self.mean.merge(&other.mean);
        self.reported += other.reported;
        self.hits += other.hits;
        self.chosen_gain += other.chosen_gain;
        self.best_gain += other.best_gain;
    }

    /// Returns the curve; empty if caches were never full. `output` is the number of tokens, such
    /// as generated ones, that engines store in addition to missed prompt tokens, per queried
    /// token.
    pub(super) fn points(&self, output: f64) -> Vec<CurvePoint> {
        if self.asked < 1.0 {
            return Vec::new();
        }
        let point = |size: f64| {
            let range = self.range_at(size, output);
            let routed = (self.reported >= 1.0).then(|| self.routed(range));
            CurvePoint {
                size,
                routed,
                longest_match: range.best.clamp(routed.unwrap_or(0.0), 1.0),
            }
        };
        CACHE_SIZES.map(point).into()
    }

    fn today(&self) -> HitRange {
        self.changed(|_| 0.0)
    }

    /// Returns the hit rates after adding the tokens that `change` selects to the current matches.
    fn changed(&self, change: impl Fn(&AgeHistogram) -> f64) -> HitRange {
        let rate = |matched: &MatchedTokens| (matched.today + change(&matched.by_age)) / self.asked;
        HitRange {
            best: rate(&self.best),
            mean: rate(&self.mean),
        }
    }

    /// Returns the hit rates for a cache of `size` times the current size.
    fn range_at(&self, size: f64, output: f64) -> HitRange {
        if size >= 1.0 {
            let kept = |buckets| self.changed(|ages| ages.evicted[..buckets].iter().sum());
            return self
                .grow(size - 1.0, BUCKETS, output, kept)
                .unwrap_or_else(|| kept(BUCKETS));
        }
        let grow = |size, oldest| {
            let kept =
                |buckets| self.changed(|ages| -ages.cached[buckets..oldest].iter().sum::<f64>());
            self.grow(size, oldest, output, kept)
        };
        // If a block is still cached but seems too old for a cache of the current size, it had a
        // later use that was not recorded. Treat such blocks as young.
        let oldest = (1..BUCKETS)
            .find(|oldest| grow(MAX_SIZE_TODAY, *oldest).is_some())
            .unwrap_or(BUCKETS);
        grow(size, oldest).unwrap_or_else(|| self.today())
    }

    /// Extends the time for which blocks are kept until they fill `space` times the current cache
    /// size, and returns the hit rates at that point; `None` if even the ages of all `buckets` fill
    /// less. `kept(n)` returns the hit rates if blocks are kept for the first `n` age buckets.
    fn grow(
        &self,
        mut space: f64,
        buckets: usize,
        output: f64,
        kept: impl Fn(usize) -> HitRange,
    ) -> Option<HitRange> {
        let stored = |range| (1.0 - self.routed(range) + output).max(MIN_MISS_RATE);
        let mut age = 0.0;
        for bucket in 0..buckets {
            let from = kept(bucket);
            let to = kept(bucket + 1);
            // At the current miss rate, each additional turnover of retention needs one more
            // cache's worth of space.
            let needed =
                (bucket_end(bucket) - age) * stored(from.towards(to, 0.5)) / stored(self.today());
            if needed >= space {
                return Some(from.towards(to, space / needed));
            }
            space -= needed;
            age = bucket_end(bucket);
        }
        None
    }

    /// Returns the hit rate of the current routing within `range`. Assumes routing by the longest
    /// match if no route was reported.
    fn routed(&self, range: HitRange) -> f64 {
        let affinity = if self.best_gain >= 1.0 {
            (self.chosen_gain / self.best_gain).clamp(0.0, 1.0)
        } else {
            1.0
        };
        let expected = self.today().at(affinity);
        let today = if self.reported >= 1.0 {
            self.hits / self.reported
        } else {
            expected
        };
        let hit_rate = |affinity| (today + range.at(affinity) - expected).clamp(0.0, 1.0);
        // Routers sometimes skip the longest match to balance the load. Assume that the odds of
        // skipping grow linearly as the miss rate rises. The odds fall quadratically as the miss
        // rate drops, because an engine is then busy less often, and for a shorter time.
        let mut routed = hit_rate(affinity);
        for _ in 0..3 {
            let load = (1.0 - routed).max(MIN_MISS_RATE) / (1.0 - today).max(MIN_MISS_RATE);
            routed = hit_rate(affinity / (affinity + (1.0 - affinity) * load * load.min(1.0)));
        }
        routed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Prompts of one block each, drawn uniformly from four times as many as the cache holds.
    #[test]
    fn uniform_requests_hit_in_proportion_to_the_cache_size() {
        // Times between uses are exponentially distributed. 3/4 of the requests miss and store a
        // block, so one turnover takes 4/3 as many requests as the cache has blocks.
        let mean_age = 3.0;
        let eviction_age = 3.0 * (4.0_f64 / 3.0).ln();
        let mut matched = MatchedTokens {
            today: 250.0,
            ..MatchedTokens::default()
        };
        for i in 0..1000 {
            let age = -mean_age * (1.0 - (f64::from(i) + 0.5) / 1000.0).ln();
            let is_cached = age < eviction_age;
            matched.by_age.add(
                if is_cached {
                    BlockAge::Cached(age)
                } else {
                    BlockAge::Evicted(age - eviction_age)
                },
                1.0,
            );
        }
        let sums = CurveSums {
            asked: 1000.0,
            best: matched.clone(),
            mean: matched,
            ..CurveSums::default()
        };
        for point in sums.points(0.0) {
            assert!(
                (point.longest_match - point.size / 4.0).abs() < 0.015 && point.routed.is_none(),
                "{point:?}"
            );
        }
    }
}
