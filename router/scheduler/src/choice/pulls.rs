//! Estimates the cost of a *pull*, in which an engine (the *puller*) fetches a prefix from the host
//! tier of another engine (the *source*) instead of computing it.
//!
//! ```text
//! saving = the work for the tokens that the pull brings
//! price  = wait for the two links + time of the pull
//! copy   = fill⁸ × the work for those of the tokens that a candidate has already
//! ```
//!
//! Here, `fill` is the share of the host tiers (CPU memory) that conversations occupy. An engine
//! pulls if `price + copy < saving`. When engines are compared, a puller is charged the lower of
//! `1.5 × price + copy` and the work that the pull saves.
//!
//! For example, A has 50,000 tokens of a prompt, and a backlog of 2 s. B is idle, and would compute
//! those tokens in 3.5 s. Pulling them takes 0.3 s, so B wins. But both then have the conversation.
//! If conversations fill 95 % of all host tiers, that copy will evict another one, and costs 0.95⁸
//! × 3.5 s = 2.3 s. So the request waits for A.
//!
//! A request may pull only if its caller accepts pulls, the index has looked up its prompt, and it
//! has no LoRA adapter. Nothing shows that two engines' adapters of one name are equal. A prefix
//! shorter than `MIN_PULL_TOKENS` is computed instead. Tokens that only a drained engine has are no
//! copy, so they are pulled even while the host tiers are full.

use std::cmp::Reverse;

use super::{Chooser, PricedEngine, Situation};
use crate::engine_set::{EngineId, EngineSet};
use crate::matches::Cached;
use crate::queue::Pending;
use crate::work::Work;

/// Minimum size of a pull. Computing fewer tokens takes less than one engine step.
const MIN_PULL_TOKENS: u32 = 256;
/// Minimum size of a trial pull, which is made to measure how long pulls take. The duration of a
/// smaller one would be lost in the noise.
const MIN_TRIAL_TOKENS: u32 = 1024;
/// Maximum number of distinct prefix lengths to consider, longest first. Bounds the time that a
/// choice takes.
const CONSIDERED_LENGTHS: usize = 16;
/// Number of pulling engines to shortlist for each of the best `LISTED_SOURCES` sources.
const LISTED_PULLERS: usize = 8;
const LISTED_SOURCES: usize = 4;
/// Exponent of the host tiers' fill in the cost of a copy. A copy is nearly free when the tiers are
/// two thirds full, and costs a cache miss when they are full.
const FILL_POWER: i32 = 8;

/// Weight of a pull's price when choosing an engine. Later prompts can overtake a request while it
/// pulls, so a small gain does not justify moving it.
const PRICE_IN_CHOICE: f64 = 1.5;

/// Engines that may currently be pulled from, and whose host tiers hold the same number of the
/// prompt's tokens.
#[derive(Debug)]
pub(super) struct Holders {
    tokens: u32,
    engines: EngineSet,
}

/// The best pull for one engine. Times are in seconds on a typical engine.
#[derive(Debug, Clone, Copy)]
pub(super) struct PricedPull {
    pub(super) source: EngineId,
    /// Length in tokens of the source's prefix, and of the part of it that the puller lacks.
    pub(super) prefix_tokens: u32,
    pub(super) tokens: u32,
    saving: f64,
    price: f64,
    copy: f64,
}

impl PricedPull {
    fn gain(&self) -> f64 {
        self.saving - self.price - self.copy
    }
}

impl PricedEngine {
    /// Returns the engine's pull, if pulling is cheaper than computing.
    fn gainful_pull(&self) -> Option<PricedPull> {
        self.pull.filter(|pull| pull.gain() > 0.0)
    }

    /// Returns the engine's match, including the tokens from `gainful_pull`.
    pub(super) fn cached_after_pull(&self) -> Cached {
        let tokens = self.gainful_pull().map_or(0, |pull| pull.tokens);
        self.cached.with_pulled(tokens)
    }
}

impl Chooser<'_> {
    /// Returns the sources that the request may pull from, longest prefix first.
    pub(super) fn find_holders(&self) -> Vec<Holders> {
        let Pending {
            request,
            offer,
            arrived,
            ..
        } = self.pending;
        // Never pull with an adapter: adapters with the same name may differ between engines, yet
        // their blocks have equal hashes.
        if offer.host_prefixes.is_empty() || request.adapter.is_some() {
            return Vec::new();
        }
        let Situation {
            now, pulls, ledger, ..
        } = self.situation;
        let holders_of = |tokens: u32, engines: &EngineSet| Holders {
            tokens: tokens.min(request.tokens),
            engines: pulls
                .readable(now, engines, *arrived)
                .difference(ledger.stalls.discredited()),
        };
        let indexed = offer
            .host_prefixes
            .groups()
            .map(|(tokens, engines)| holders_of(tokens, engines));
        let hinted = self.hinted_host_prefixes().map(|(engine, tokens)| {
            holders_of(tokens, &[engine].into_iter().collect::<EngineSet>())
        });
        let readable = hinted
            .chain(indexed)
            .filter(|holders| !holders.engines.is_empty());
        let mut holders: Vec<_> = readable.take(CONSIDERED_LENGTHS).collect();
        holders.sort_by_key(|holders| Reverse(holders.tokens));
        holders
    }

    /// Returns the engines of a large fleet that would be cheapest with a pull from one of the best
    /// sources.
    pub(super) fn shortlisted_pullers(&self, computing: &EngineSet) -> EngineSet {
        let pulls = self.situation.pulls;
        let sources = self.holders.iter().flat_map(|holders| {
            let engines = holders.engines.iter();
            engines.map(|source| (source, holders.tokens))
        });
        let mut listed = EngineSet::default();
        let mut covered = EngineSet::default();
        for (source, prefix_tokens) in sources.take(LISTED_SOURCES) {
            let Some(connected) = pulls.peers.connected_to(source) else {
                continue;
            };
            let pullers = connected.intersection(computing).difference(&covered);
            let work_of = |cached: Cached| {
                let tokens = prefix_tokens.saturating_sub(cached.all);
                let with_pull =
                    self.usual_work(cached.with_pulled(tokens)) + pulls.price.seconds(tokens);
                with_pull.min(self.usual_work(cached))
            };
            let matches = &self.pending.offer.matches;
            let shortlister = self.situation.shortlister;
            if !pullers.is_empty() {
                listed.extend(shortlister.cheapest(&pullers, LISTED_PULLERS, matches, work_of));
            }
            covered = covered.union(connected);
        }
        listed
    }

    /// Finds the best pull for each engine that computes prompts, even if it costs more than it
    /// saves.
    pub(super) fn price_pulls(&mut self) {
        if self.holders.is_empty() {
            return;
        }
        let longest_match = self.longest_match();
        for position in 0..self.engines.len() {
            let priced = &self.engines[position];
            if priced.role.computes_prompts() {
                self.engines[position].pull = self.best_pull(priced, longest_match);
            }
        }
    }

    fn best_pull(&self, priced: &PricedEngine, longest_match: u32) -> Option<PricedPull> {
        let now = self.situation.now;
        let pulls = self.situation.pulls;
        let reach = pulls.reachable_sources(now, priced.engine)?;
        let own_tokens = priced.cached.all;
        let saving_until = |end: u32| {
            let work = Work::for_range(own_tokens..end.max(own_tokens));
            self.situation.estimator.speeds.usual_seconds(work)
        };
        let copy_share = pulls.peers.host_fill(priced.engine).powi(FILL_POWER);
        let pull_from = |holders: &Holders| {
            let sources = holders.engines.common_with(reach);
            let waits =
                sources.map(|source| (pulls.links.wait(now, source, priced.engine), source));
            let (wait, source) = waits.min()?;
            let tokens = holders.tokens - own_tokens;
            Some(PricedPull {
                source,
                prefix_tokens: holders.tokens,
                tokens,
                saving: saving_until(holders.tokens),
                price: wait.as_secs_f64() + pulls.price.seconds(tokens),
                // Only tokens that a candidate holds count as a copy. Tokens held only by a
                // non-candidate, such as a drained engine, must move to another engine anyway.
                copy: copy_share * saving_until(holders.tokens.min(longest_match)),
            })
        };
        self.holders
            .iter()
            .take_while(|holders| holders.tokens.saturating_sub(own_tokens) >= MIN_PULL_TOKENS)
            .filter_map(pull_from)
            .max_by(|one, other| one.gain().total_cmp(&other.gain()))
    }

    /// Returns an engine's prefill cost in seconds on a typical engine, using its pull if that is
    /// cheaper.
    pub(super) fn work_with_pull(&self, priced: &PricedEngine) -> f64 {
        let without_pull = self.usual_work(priced.assumed);
        let Some(pull) = priced.gainful_pull() else {
            return without_pull;
        };
        let lacking = pull.prefix_tokens.saturating_sub(priced.assumed.all);
        let rest = self.usual_work(priced.assumed.with_pulled(lacking));
        without_pull.min(rest + PRICE_IN_CHOICE * pull.price + pull.copy)
    }

    /// Returns the chosen engine's pull if it saves time, or qualifies as a trial that measures the
    /// price of pulls.
    pub(super) fn planned_pull(&self, chosen: &PricedEngine) -> Option<PricedPull> {
        let pull = chosen.pull?;
        let is_trial = pull.tokens >= MIN_TRIAL_TOKENS
            && pull.price > pull.copy
            && pull.copy < pull.saving
            && -pull.gain() < self.situation.pulls.trial_budget(pull.tokens);
        (pull.gain() > 0.0 || is_trial).then_some(pull)
    }
}
