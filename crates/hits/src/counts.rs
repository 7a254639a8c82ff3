//! Hit counts for one model. All values are sums, so counts from different periods and nodes can be
//! added.

use kvindex_traffic::TokenSums;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use strum::VariantArray;

use super::RETENTION_MS;
use super::curve::{CurvePoint, CurveSums};
use super::losses::Losses;
use super::requests::{QueryScope, RequestGroups, UnmatchedRequest};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;

/// Cache outcome of a prompt token. Each token counts in the first bin that applies. Several bins
/// depend on the router's report, which names the chosen worker and may include the response's
/// `cached_tokens`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
#[allow(missing_docs)] // see `description`
pub enum Bin {
    Reused,
    /// Reused beyond the chosen worker's own match, in a request for which that worker was
    /// instructed to pull (fetch) cached blocks from another worker.
    Pulled,
    Unused,
    /// `Reused` and `Unused` combined, if the report has no `cached_tokens`.
    AtChosen,
    /// `Pulled` and `PullFailed` combined, if the report has no `cached_tokens`.
    PullPlanned,
    PullFailed,
    Elsewhere,
    /// All bins above combined, if there is no report.
    Unreported,
    Evicted,
    Cleared,
    NeverSeen,
    PartialBlock,
    /// Computed by the engine, in a request or a part of a request that the router did not look up
    /// in the index.
    NotQueried,
    /// `Reused` and `NotQueried` combined, if the report has no `cached_tokens`.
    Unknown,
}

impl Bin {
    /// Returns the name in the API and in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the label in tables.
    #[must_use]
    pub fn description(self) -> &'static str {
        match self {
            Self::Reused => "reused at the chosen engine",
            Self::Pulled => "pulled from another engine",
            Self::Unused => "cached there, but not used",
            Self::AtChosen => "cached at the chosen engine (estimate)",
            Self::PullPlanned => "pulled from another engine (estimate)",
            Self::PullFailed => "not pulled as planned, and computed",
            Self::Elsewhere => "cached at another engine",
            Self::Unreported => "cached, but no route reported",
            Self::Evicted => "evicted before",
            Self::Cleared => "cleared, or lost in a restart",
            Self::NeverSeen => "never seen",
            Self::PartialBlock => "in the last partial block",
            Self::NotQueried => "not queried, and computed",
            Self::Unknown => "not queried, outcome unknown",
        }
    }

    /// Returns true if the bin's tokens are cache hits, whether measured or estimated.
    fn is_hit(self) -> bool {
        matches!(
            self,
            Self::Reused | Self::Pulled | Self::AtChosen | Self::PullPlanned
        )
    }

    fn is_of_pulls(self) -> bool {
        matches!(self, Self::Pulled | Self::PullPlanned | Self::PullFailed)
    }
}

/// Sums by key. Keeps only the largest ones.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct TopSums<K>(Vec<(K, f64)>);

impl<K: PartialEq + Clone> TopSums<K> {
    const MAX_KEYS: usize = 16;

    pub(super) fn add(&mut self, key: &K, amount: f64) {
        if let Some((_, sum)) = self.0.iter_mut().find(|(known, _)| known == key) {
            *sum += amount;
        } else {
            // Drop the smaller half, so that a new frequent key has time to grow.
            if self.0.len() == Self::MAX_KEYS {
                self.0.truncate(Self::MAX_KEYS / 2);
            }
            self.0.push((key.clone(), amount));
        }
        self.0.sort_by(|a, b| b.1.total_cmp(&a.1));
    }

    pub(super) fn merge(&mut self, other: &Self) {
        other.0.iter().for_each(|(key, sum)| self.add(key, *sum));
    }

    pub fn get(&self, key: &K) -> f64 {
        self.0
            .iter()
            .find(|(known, _)| known == key)
            .map_or(0.0, |(_, sum)| *sum)
    }

    /// Returns the sums, largest first.
    pub fn sorted(&self) -> &[(K, f64)] {
        &self.0
    }
}

/// Sampled requests whose engine's stream delivered no blocks.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct FailedChecks {
    pub requests: f64,
    pub(super) workers: TopSums<String>,
}

impl FailedChecks {
    fn merge(&mut self, other: &Self) {
        self.requests += other.requests;
        self.workers.merge(&other.workers);
    }
}

/// Tokens that engines computed, estimated from their events alone.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct ComputedTokens {
    /// Prompt and output tokens, without transferred blocks.
    pub all: f64,
    /// The part that another engine had cached.
    pub recomputed: f64,
    /// The part that engines had evicted before.
    pub evicted: f64,
    /// Number of sampled (*tracked*) blocks from which these are extrapolated.
    pub(super) blocks: u64,
}

impl ComputedTokens {
    /// Adds a tracked block that represents `tokens` tokens, and that no other engine had cached.
    pub(super) fn add_new_block(&mut self, tokens: f64) {
        self.merge(Self {
            all: tokens,
            blocks: 1,
            ..Self::default()
        });
    }

    /// Adds a tracked block that represents `tokens` tokens, and that another engine had cached.
    pub(super) fn add_recomputed_block(&mut self, tokens: f64) {
        self.merge(Self {
            all: tokens,
            recomputed: tokens,
            blocks: 1,
            ..Self::default()
        });
    }

    /// Adds a tracked block that represents `tokens` tokens, and that engines had evicted.
    pub(super) fn add_evicted_block(&mut self, tokens: f64) {
        self.merge(Self {
            all: tokens,
            evicted: tokens,
            blocks: 1,
            ..Self::default()
        });
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.all += other.all;
        self.recomputed += other.recomputed;
        self.evicted += other.evicted;
        self.blocks += other.blocks;
    }
}

/// The counts of one period. Token and prompt counts are scaled up from the sampled queries to
/// estimate all traffic; the numbers of samples and checks are not scaled.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct HitCounts {
    pub(super) bins: [f64; Bin::VARIANTS.len()],
    /// Tokens of requests with a reported route, summed over all bins.
    pub(super) routed_tokens: f64,
    /// The part of `routed_tokens` whose responses had `cached_tokens`.
    pub(super) measured_tokens: f64,
    /// The part of `routed_tokens` whose responses had no `usage` at all, such as streamed
    /// responses whose request did not ask for it.
    pub(super) tokens_without_usage: f64,
    /// Tokens of scheduled requests whose end has not been reported. They are in no bin.
    pub(super) running_tokens: f64,
    pub requests: RequestGroups,
    /// Tokens that conversation turns failed to reuse from their previous turn, by cause. Counted
    /// for all requests, and separately from the bins.
    pub(crate) losses: Losses,
    pub(super) curve: CurveSums,
    pub samples: f64,
    pub prompts: f64,
    /// Tokens per block; 0 if no engine has announced a block.
    pub block_size: u32,
    /// Sampled queries for which no engine had reported any block yet, although at least one worker
    /// should publish events.
    pub(super) blockless_samples: f64,
    pub(super) short_prompts: f64,
    /// Prompts that miss from token 0 on, and whose text was seen with another salt.
    pub(super) resalted_prompts: f64,
    /// Prompt counts by the token position at which the first never-seen block starts.
    pub breaks: TopSums<u32>,
    /// The part of `breaks` whose remaining text was seen before, after a different prefix.
    pub repeats: TopSums<u32>,
    /// Sampled prompts whose check has a result.
    pub checks: f64,
    /// Checks that failed because the index lacks the engine's events.
    pub(crate) stale: FailedChecks,
    /// Tokens that engines computed.
    pub computed: ComputedTokens,
    pub engines: TokenSums,
    /// The part of the engines' cached tokens that they pulled, according to their own counters.
    pub engines_pulled: u64,
}

/// Returns `part / whole` between 0 and 1; `None` if `whole` is no more than a rounding error.
pub(super) fn ratio(part: f64, whole: f64) -> Option<f64> {
    (whole > 0.5).then(|| (part / whole).clamp(0.0, 1.0))
}

impl HitCounts {
    pub(super) fn merge(&mut self, other: &Self) {
        self.bins
            .iter_mut()
            .zip(other.bins)
            .for_each(|(sum, tokens)| *sum += tokens);
        self.routed_tokens += other.routed_tokens;
        self.measured_tokens += other.measured_tokens;
        self.tokens_without_usage += other.tokens_without_usage;
        self.running_tokens += other.running_tokens;
        self.blockless_samples += other.blockless_samples;
        self.requests.merge(&other.requests);
        self.losses.merge(&other.losses);
        self.curve.merge(&other.curve);
        self.samples += other.samples;
        self.prompts += other.prompts;
        self.block_size = self.block_size.max(other.block_size);
        self.short_prompts += other.short_prompts;
        self.resalted_prompts += other.resalted_prompts;
        self.breaks.merge(&other.breaks);
        self.repeats.merge(&other.repeats);
        self.checks += other.checks;
        self.stale.merge(&other.stale);
        self.computed.merge(other.computed);
        self.engines.merge(other.engines);
        self.engines_pulled = self.engines_pulled.saturating_add(other.engines_pulled);
    }

    /// Adds `weight` requests for which the index had no match.
    pub(super) fn add_unmatched(&mut self, request: &UnmatchedRequest, weight: f64) {
        let tokens = weight * request.prompt_tokens as f64;
        let cached = request.cached_tokens.unwrap_or(0);
        let reused = weight * cached.min(request.prompt_tokens) as f64;
        let rest = if request.cached_tokens.is_some() {
            self.measured_tokens += tokens;
            Bin::NotQueried
        } else {
            Bin::Unknown
        };
        if !request.has_usage {
            self.tokens_without_usage += tokens;
        }
        self.bins[Bin::Reused as usize] += reused;
        self.bins[rest as usize] += tokens - reused;
        self.routed_tokens += tokens;
        let scope = QueryScope::Unmatched(request.reason.clone());
        self.requests.add(scope, weight, tokens);
    }

    /// Returns the tokens in a bin.
    #[must_use]
    pub fn tokens(&self, bin: Bin) -> u64 {
        self.bins[bin as usize].round() as u64
    }

    /// Returns the bins to show. The pull bins are included only if a pull was planned.
    pub fn shown_bins(&self) -> Vec<Bin> {
        let mut bins = Bin::VARIANTS.to_vec();
        if !self.has_planned_pulls() {
            bins.retain(|bin| !bin.is_of_pulls());
        }
        bins
    }

    /// Returns true if a worker was instructed to pull blocks for any sampled request.
    pub(super) fn has_planned_pulls(&self) -> bool {
        Bin::VARIANTS
            .iter()
            .any(|bin| bin.is_of_pulls() && self.tokens(*bin) > 0)
    }

    /// Returns the tokens in all bins.
    #[must_use]
    pub fn prompt_tokens(&self) -> u64 {
        Bin::VARIANTS.iter().map(|bin| self.tokens(*bin)).sum()
    }

    /// Returns a bin's share of the prompt tokens, from 0 to 1.
    #[must_use]
    pub fn share(&self, bin: Bin) -> f64 {
        ratio(self.tokens(bin) as f64, self.prompt_tokens() as f64).unwrap_or(0.0)
    }

    /// Returns a bin's share of the tokens whose route was reported.
    pub(super) fn routed_share(&self, bin: Bin) -> f64 {
        ratio(self.bins[bin as usize], self.routed_tokens).unwrap_or(0.0)
    }

    /// Returns the share of the reported tokens whose responses had no `cached_tokens`.
    pub(super) fn unmeasured_share(&self) -> f64 {
        let unmeasured = self.routed_tokens - self.measured_tokens;
        ratio(unmeasured, self.routed_tokens).unwrap_or(0.0)
    }

    /// Returns the share of the prompt tokens that any worker had cached.
    pub(super) fn cached_share(&self) -> f64 {
        Bin::VARIANTS
            .iter()
            .copied()
            .take_while(|bin| *bin != Bin::Evicted)
            .map(|bin| self.share(bin))
            .sum()
    }

    /// Returns kvindex's own figure for the share of the prompt tokens that were not computed
    /// again; `None` if most routes were not reported. It may be an estimate, so `rate.rs` may show
    /// users the engines' own figure instead.
    #[must_use]
    pub fn hit_rate(&self) -> Option<f64> {
        // Leave out queries without a route report. Such a request may still be running, or may
        // already count as unmatched because the query's answer reached the router too late.
        let hit_bins = Bin::VARIANTS.iter().filter(|bin| bin.is_hit());
        let hits: f64 = hit_bins.map(|bin| self.bins[*bin as usize]).sum();
        if self.routed_tokens.round() < self.tokens(Bin::Unreported) as f64 {
            return None;
        }
        ratio(hits, self.routed_tokens)
    }

    /// Returns the hit rate by cache size; empty while the caches are not full, because their size
    /// is unknown.
    #[must_use]
    pub fn curve(&self) -> Vec<CurvePoint> {
        let stored = self.computed.all / self.prompt_tokens().max(1) as f64;
        let missed = 1.0 - self.hit_rate().unwrap_or_else(|| self.cached_share());
        self.curve.points((stored - missed).max(0.0))
    }
}

/// Hit counts keyed by the start of their period. Periods are minutes for at least the last hour,
/// and hours before that.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Timeline(BTreeMap<u64, HitCounts>);

impl Timeline {
    /// Returns the counts of the minute that contains `at_ms`.
    pub(super) fn at(&mut self, at_ms: u64) -> &mut HitCounts {
        let minute = at_ms - at_ms % MINUTE_MS;
        if !self.0.contains_key(&minute) {
            self.compact(minute);
        }
        self.0.entry(minute).or_default()
    }

    /// Merges old minutes into hours, and removes expired hours.
    fn compact(&mut self, now_ms: u64) {
        let mut recent = self.0.split_off(&now_ms.saturating_sub(HOUR_MS));
        *self = self.window(RETENTION_MS, now_ms);
        self.0.append(&mut recent);
    }

    /// Returns the length of the periods in a window.
    pub fn period_ms(window_ms: u64) -> u64 {
        if window_ms <= HOUR_MS {
            MINUTE_MS
        } else {
            HOUR_MS
        }
    }

    /// Returns the periods that overlap the last `window_ms`, all of the same length.
    pub(super) fn window(&self, window_ms: u64, now_ms: u64) -> Self {
        let start_of = |at_ms: u64| at_ms - at_ms % Self::period_ms(window_ms);
        let mut window = Self::default();
        for (at_ms, counts) in self.0.range(start_of(now_ms.saturating_sub(window_ms))..) {
            window.0.entry(start_of(*at_ms)).or_default().merge(counts);
        }
        window
    }

    /// Adds the query counts of another node. Counts from events and engine metrics are the same on
    /// every node, so they are skipped.
    pub fn add_node(&mut self, other: Self) {
        for (at_ms, counts) in other.0 {
            let queries = HitCounts {
                computed: ComputedTokens::default(),
                engines: TokenSums::default(),
                engines_pulled: 0,
                ..counts
            };
            self.0.entry(at_ms).or_default().merge(&queries);
        }
    }

    /// Returns the periods with their start, oldest first.
    pub fn periods(&self) -> impl Iterator<Item = (u64, &HitCounts)> {
        self.0.iter().map(|(at_ms, counts)| (*at_ms, counts))
    }

    /// Returns true if a query, an event or an engine's counter has added to any period.
    pub fn has_counts(&self) -> bool {
        let nothing = HitCounts::default();
        self.0.values().any(|counts| *counts != nothing)
    }

    /// Returns the sum of all periods.
    #[must_use]
    pub fn total(&self) -> HitCounts {
        let mut total = HitCounts::default();
        self.0.values().for_each(|counts| total.merge(counts));
        total
    }
}
