//! A query sampled to recover cached prefixes whose events the index missed, and the budget that
//! limits how many samples are hashed.

use std::time::Duration;

use kvindex_core::Query;
use kvindex_core::query::{PromptItem, Tokens};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::chain::Chain;

/// Tokens that may be hashed each second, for all tenants together. Without SHA instructions, that
/// takes nearly 3 % of a core.
pub(super) const TOKENS_PER_SECOND: usize = 150_000;
/// Burst allowance: unused budget accumulates for this long, so that a burst of queries is sampled.
const MAX_SAVED: Duration = Duration::from_secs(1);
/// Minimum cost of a sample, in tokens. Covers waking the hashing task and sending the hashes to
/// other nodes.
const MIN_SAMPLE_COST: usize = 2048;
/// Minimum cost of a block, in tokens, because smaller blocks take about as long to hash. Also
/// charged for each stream (engine rank) whose hash settings are examined.
const MIN_BLOCK_COST: usize = 16;
/// Maximum length of a sample in tokens. Longer prompts are truncated.
const MAX_SAMPLE_TOKENS: usize = 1 << 18;

/// A copy of a query's prompt, which waits to be hashed.
#[derive(Debug)]
pub struct Sample {
    pub(super) tenant: String,
    pub(super) model: String,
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

impl Sample {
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
            tenant: query.tenant.to_owned(),
            model: query.model.to_owned(),
            adapter: query.lora.map(str::to_owned),
            tokens: tokens.slice(0, end).to_vec(),
            // Drop an empty salt, as engines do. Otherwise the index would store the recovered
            // blocks as salted, although they are not.
            salt: salt.filter(|salt| !salt.is_empty()).map(str::to_owned),
            items: items.map(cut_item).collect(),
        }
    }

    /// Returns the name of the query's LoRA adapter.
    #[must_use]
    pub fn adapter(&self) -> Option<&str> {
        self.adapter.as_deref()
    }

    /// Returns the number of sampled tokens.
    #[must_use]
    pub fn token_count(&self) -> usize {
        self.tokens.len()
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
    let chain_cost = |chain: &Chain| chain.len() * MIN_BLOCK_COST.max(chain.block_size as usize);
    let cost = streams * MIN_BLOCK_COST + chains.iter().map(chain_cost).sum::<usize>();
    cost.saturating_sub(advance_cost(sample.tokens.len()))
}

/// One tenant's token bucket, kept as the time at which its charges are paid off. A long prompt may
/// overdraw it.
#[derive(Debug, Default)]
pub(super) struct HashBudget {
    paid_off_at: Mutex<Option<Instant>>,
}

impl HashBudget {
    /// Charges `tokens` unless the budget is used up. The tenant has one of `shares` equal shares.
    pub(super) fn try_charge(&self, tokens: usize, shares: usize) -> bool {
        let now = Instant::now();
        let mut paid_off_at = self.paid_off_at.lock();
        let is_available = paid_off_at.is_none_or(|at| at < now + MAX_SAVED);
        if is_available {
            *paid_off_at = Some(after_charge(*paid_off_at, now, tokens * shares));
        }
        is_available
    }

    /// Charges `tokens`, even if the budget is used up.
    pub(super) fn charge(&self, tokens: usize, shares: usize) {
        let mut paid_off_at = self.paid_off_at.lock();
        *paid_off_at = Some(after_charge(*paid_off_at, Instant::now(), tokens * shares));
    }
}

fn after_charge(paid_off_at: Option<Instant>, now: Instant, tokens: usize) -> Instant {
    let start = paid_off_at.map_or(now, |at| at.max(now));
    start + Duration::from_secs_f64(tokens as f64 / TOKENS_PER_SECOND as f64)
}
