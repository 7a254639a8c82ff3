//! A query sampled to recover cached prefixes whose events the index missed, and the budget that
//! limits how many samples are hashed.

use std::time::Duration;

use kvindex_core::internal::SampleNeed;
use kvindex_core::query::{PromptItem, Tokens};
use kvindex_core::{EngineBlockHash, Query};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::chain::{Chain, ChainSource};

/// Tokens that may be hashed each second, for all tenants together. Without SHA instructions, that
/// takes nearly 3 % of a core.
pub(super) const TOKENS_PER_SECOND: usize = 150_000;
/// The higher limit for models with partial blocks, which need a sample of every prompt.
pub(super) const PARTIAL_TOKENS_PER_SECOND: usize = 1_000_000;
/// Burst allowance: unused budget accumulates for this long, so that a burst of queries is sampled.
const MAX_SAVED: Duration = Duration::from_secs(1);
/// One part in this many of the budget is not reserved for misses. Otherwise a steady flow of new
/// prompts would keep an engine from recovering a system prompt that another engine matches.
const UNRESERVED_DIVISOR: usize = 20;
/// Minimum cost of a sample, in tokens. Covers waking the hashing task and sending the hashes to
/// other nodes.
const MIN_SAMPLE_COST: usize = 2048;
/// Minimum cost of a block, in tokens, because smaller blocks take about as long to hash. Also
/// charged for each stream whose hash settings are examined.
pub(super) const MIN_BLOCK_COST: usize = 16;
/// Maximum length of a sample in tokens. Longer prompts are truncated.
const MAX_SAMPLE_TOKENS: usize = 1 << 18;
/// Maximum number of blocks in all chains of a sample.
pub(super) const MAX_SAMPLE_BLOCKS: usize = 1 << 16;

/// A copy of a query's prompt, which waits to be hashed.
#[derive(Debug)]
pub struct Sample {
    pub(super) tenant: String,
    pub(super) model: String,
    pub(super) prompt: SampledPrompt,
    pub(super) need: SampleNeed,
}

#[derive(Debug)]
pub(super) enum SampledPrompt {
    Tokens(TokenSample),
    EngineHashes(Vec<EngineBlockHash>),
}

#[derive(Debug)]
pub(super) struct TokenSample {
    pub(super) adapter: Option<String>,
    pub(super) tokens: Vec<u32>,
    pub(super) salt: Option<String>,
    pub(super) items: Vec<SampledItem>,
}

/// A multimodal item, truncated to the sample's tokens.
#[derive(Debug)]
pub(super) struct SampledItem {
    pub(super) identifier: String,
    pub(super) offset: usize,
    pub(super) length: usize,
}

impl TokenSample {
    pub(super) fn new(
        query: &Query<'_>,
        tokens: Tokens<'_>,
        salt: Option<&str>,
        items: &[PromptItem<'_>],
    ) -> Self {
        let end = tokens.len().min(MAX_SAMPLE_TOKENS);
        let items = items.iter().filter(|item| item.offset < end as u64);
        let cut_item = |item: &PromptItem<'_>| SampledItem {
            identifier: item.identifier.to_owned(),
            offset: item.offset as usize,
            length: item.length.min(end as u64 - item.offset) as usize,
        };
        Self {
            adapter: query.lora.map(str::to_owned),
            tokens: tokens.slice(0, end).to_vec(),
            // Drop an empty salt, as engines do. Otherwise the index would store the recovered
            // blocks as salted, although they are not.
            salt: salt.filter(|salt| !salt.is_empty()).map(str::to_owned),
            items: items.map(cut_item).collect(),
        }
    }
}

impl Sample {
    /// Returns the name of the query's LoRA adapter, if it is needed for hashing.
    #[must_use]
    pub fn adapter(&self) -> Option<&str> {
        match &self.prompt {
            SampledPrompt::Tokens(sample) => sample.adapter.as_deref(),
            SampledPrompt::EngineHashes(_) => None,
        }
    }

    /// Returns the sample's size in tokens. An engine hash counts like the smallest block.
    #[must_use]
    pub fn token_count(&self) -> usize {
        match &self.prompt {
            SampledPrompt::Tokens(sample) => sample.tokens.len(),
            SampledPrompt::EngineHashes(hashes) => hashes.len() * MIN_BLOCK_COST,
        }
    }
}

/// Returns the up-front cost of sampling a prompt, in tokens. The hash configurations to try are
/// not known yet.
pub(super) fn advance_cost(prompt_tokens: usize) -> usize {
    prompt_tokens.clamp(MIN_SAMPLE_COST, MAX_SAMPLE_TOKENS)
}

/// Returns the cost of hashing a sample for `streams` streams, in tokens, minus the
/// [advance](advance_cost) already charged.
pub(super) fn remaining_cost(sample: &Sample, streams: usize, chains: &[Chain]) -> usize {
    let chain_cost = |chain: &Chain| match chain.source {
        ChainSource::Tokens { block_size, .. } => {
            chain.len() * MIN_BLOCK_COST.max(block_size as usize)
        }
        ChainSource::Caller => chain.len() * MIN_BLOCK_COST,
    };
    let cost = streams * MIN_BLOCK_COST + chains.iter().map(chain_cost).sum::<usize>();
    cost.saturating_sub(advance_cost(sample.token_count()))
}

/// One tenant's token bucket, kept as the time at which its charges are paid off. A long prompt may
/// overdraw it.
#[derive(Debug, Default)]
pub(super) struct HashBudget {
    paid_off_at: Mutex<Option<Instant>>,
    /// The time from which the unreserved part of the budget is available again.
    unreserved_at: Mutex<Option<Instant>>,
}

impl HashBudget {
    /// Charges `tokens` if a query may be sampled now. While the budget has a debt, most of it is
    /// reserved for the queries for which `is_urgent` returns true.
    pub(super) fn try_charge(
        &self,
        tokens: usize,
        rate: HashRate,
        is_urgent: impl FnOnce() -> bool,
    ) -> bool {
        let now = Instant::now();
        let debt = |paid_off_at: Option<Instant>| {
            paid_off_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(now))
        };
        let present_debt = debt(*self.paid_off_at.lock());
        if present_debt >= MAX_SAVED {
            return false;
        }
        let takes_any_query = present_debt.is_zero() || debt(*self.unreserved_at.lock()).is_zero();
        if takes_any_query {
            *self.unreserved_at.lock() = Some(now + rate.time_for(tokens * UNRESERVED_DIVISOR));
        } else if !is_urgent() {
            return false;
        }
        self.charge(tokens, rate);
        true
    }

    /// Charges `tokens`, even if the budget is used up.
    pub(super) fn charge(&self, tokens: usize, rate: HashRate) {
        let now = Instant::now();
        let mut paid_off_at = self.paid_off_at.lock();
        let start = paid_off_at.map_or(now, |at| at.max(now));
        *paid_off_at = Some(start + rate.time_for(tokens));
    }
}

/// The rate at which one tenant may hash the samples of a model.
#[derive(Debug, Clone, Copy)]
pub(super) struct HashRate {
    pub(super) need: SampleNeed,
    /// The number of tenants that divide the budget.
    pub(super) shares: usize,
}

impl HashRate {
    fn time_for(self, tokens: usize) -> Duration {
        let tokens_per_second = match self.need {
            SampleNeed::MissedEvents => TOKENS_PER_SECOND,
            SampleNeed::PartialBlocks => PARTIAL_TOKENS_PER_SECOND,
        };
        Duration::from_secs_f64((tokens * self.shares) as f64 / tokens_per_second as f64)
    }
}
