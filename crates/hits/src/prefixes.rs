//! Finds the most frequent prompt prefixes of a model with a fixed number of counters (Space-Saving
//! algorithm). Counts have a half-life of one minute. Stores lengths and sequence hashes, never
//! tokens. Has no clock: callers pass the time.
//!
//! The counted queries are the samples of the hit statistics, so counts are rough for short
//! prompts. A query counts at the positions where cached chains branch, and at its longest match. A
//! counter for every block would need thousands for one long prompt, and lengths that are powers of
//! two would miss the end of the shared part. Counting in the index would make every query write to
//! data that all readers share.
//!
//! Each tenant's model has its own counters, because a common table would show whose counters it
//! replaces. Counts are not replicated, because only people read them. An automatic function, such
//! as prefetching, would need those of the whole cluster.

use std::sync::Arc;
use std::time::Duration;

use kvindex_core::SequenceHash;
use kvindex_core::internal::HeldPrefix;

/// Number of counters per model. Every prefix with more than 1/256 of the queries has one.
const COUNTERS: usize = 256;

/// Maximum number of new prefixes per query. A few suffice, because cached prompts diverge at few
/// positions, and the end of a prompt is mostly unique.
const MAX_NEW_PER_QUERY: usize = 4;

/// Maximum number of block hashes (256 KiB) that a model's counters keep, so that their prefixes
/// can be passed to the `Explain` call.
const MAX_KEPT_HASHES: usize = 1 << 15;

/// Time after which the weight of a query has halved.
const HALF_LIFE: Duration = Duration::from_secs(60);

/// Number of half-lives after which weights are scaled down, long before `f64` overflows.
const RESCALE_AFTER: f64 = 64.0;

/// Prefixes with a lower current count are not listed.
const MIN_LISTED_COUNT: f64 = 0.05;

/// A prefix is not listed if at least this share of its queries continues with the same longer
/// prefix.
const CONTINUATION_SHARE: f64 = 0.9;

/// A sampled query.
#[derive(Debug)]
pub(super) struct SampledQuery<'a> {
    pub(super) lora: Option<&'a str>,
    pub(super) held: HeldPrefix<'a>,
}

#[derive(Debug)]
struct PrefixCounter {
    lora: Option<Arc<str>>,
    block_size: u32,
    blocks: usize,
    hash: SequenceHash,
    /// Weighted number of queries that begin with the prefix. Later queries weigh more.
    count: f64,
    /// Maximum overcount in `count`: the count inherited from the prefix that previously used this
    /// counter, plus all but one of the queries that this prefix's first sample represented.
    error: f64,
    /// Hash of the next shorter prefix that has a counter.
    parent: Option<SequenceHash>,
    hashes: Option<Arc<[SequenceHash]>>,
}

/// A frequent prompt prefix.
#[derive(Debug, Clone, PartialEq)]
pub struct HotPrefix {
    /// Model of the queries.
    pub model: Arc<str>,
    /// LoRA adapter of the queries.
    pub lora: Option<Arc<str>>,
    /// Tokens per block.
    pub block_size: u32,
    /// Length in blocks.
    pub blocks: usize,
    /// Sequence hash of the last block.
    pub hash: SequenceHash,
    /// Sequence hashes of all blocks; `None` if more frequent prefixes needed the memory.
    pub hashes: Option<Arc<[SequenceHash]>>,
    /// Share of the tenant's queries in about the last minute that begin with the prefix; a lower
    /// bound.
    pub share: f64,
    /// Number of these queries per second.
    pub per_s: f64,
}

/// Hot prefixes of a tenant.
#[derive(Debug, Clone, PartialEq)]
pub struct HotTenant {
    /// Name of the tenant.
    pub tenant: String,
    /// Queries per second, averaged over about the last minute.
    pub per_s: f64,
    /// Prefixes, model by model, each model's most frequent first.
    pub prefixes: Vec<HotPrefix>,
}

impl HotTenant {
    /// Combines the results of [`Sketch::list`] for a tenant's models.
    pub(super) fn new(tenant: String, models: Vec<(Vec<HotPrefix>, f64)>) -> Self {
        let per_s: f64 = models.iter().map(|(_, per_s)| per_s).sum();
        let within_tenant = |prefix: HotPrefix| HotPrefix {
            share: (prefix.per_s / per_s).min(1.0),
            ..prefix
        };
        let prefixes = models
            .into_iter()
            .flat_map(|(prefixes, _)| prefixes)
            .map(within_tenant)
            .collect();
        Self {
            tenant,
            per_s,
            prefixes,
        }
    }
}

#[derive(Debug)]
pub(super) struct Sketch {
    counters: Vec<PrefixCounter>,
    total: f64,
    started: Duration,
    /// Time at which a query has the weight 1. The weight doubles with each half-life after it.
    origin: Duration,
}

impl Sketch {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            counters: Vec::new(),
            total: 0.0,
            started: now,
            origin: now,
        }
    }

    /// Counts a sampled query that represents `weight` queries. `query` is `None` if no worker
    /// holds a prefix of its prompt.
    pub(super) fn record(&mut self, now: Duration, weight: f64, query: Option<&SampledQuery<'_>>) {
        let one = self.half_lives(now).exp2();
        let weight = weight * one;
        self.total += weight;
        let Some(query) = query else { return };
        let mut known = self.count_known(query, weight);
        let new = query
            .held
            .branch_points()
            .filter(|blocks| !known.iter().any(|(known, _)| known == blocks));
        let mut new: Vec<usize> = new.collect();
        // Always add a counter for the longest cached prefix: its length shows how much of the
        // prompt is cached.
        let last = new.pop();
        new.truncate(MAX_NEW_PER_QUERY - 1);
        for blocks in new.into_iter().chain(last) {
            if let Some(hash) = query.held.hashes.get(blocks.wrapping_sub(1)) {
                // Queries are sampled by their tokens, so a short prompt's sample can represent
                // thousands. Only one is known to have this prefix; the rest counts as error.
                self.insert(query, blocks, *hash, weight, (weight - one).max(0.0));
                known.push((blocks, *hash));
            }
        }
        self.link(query, &mut known);
        self.keep_hashes(query);
    }

    /// Keeps the block hashes of the most frequent prefixes, as far as they fit into
    /// [`MAX_KEPT_HASHES`].
    fn keep_hashes(&mut self, query: &SampledQuery<'_>) {
        // This sort is fast, because the order changes little from one query to the next.
        self.counters
            .sort_by(|a, b| b.lower_bound().total_cmp(&a.lower_bound()));
        let mut free = MAX_KEPT_HASHES;
        for counter in &mut self.counters {
            let Some(left) = free.checked_sub(counter.blocks) else {
                counter.hashes = None;
                continue;
            };
            free = left;
            if counter.hashes.is_none() {
                let prefix = query.held.hashes.get(..counter.blocks);
                counter.hashes = prefix
                    .filter(|prefix| prefix.last() == Some(&counter.hash))
                    .map(Arc::from);
            }
        }
    }

    /// Returns the hot prefixes, most frequent first, and the number of queries per second.
    pub(super) fn list(&mut self, model: &str, now: Duration) -> (Vec<HotPrefix>, f64) {
        let unit = self.half_lives(now).exp2();
        let age = now.saturating_sub(self.started).max(Duration::from_secs(1));
        let half_lives = age.as_secs_f64() / HALF_LIFE.as_secs_f64();
        // Total weight that one query per second would have reached by now.
        let steady =
            HALF_LIFE.as_secs_f64() / std::f64::consts::LN_2 * (1.0 - (-half_lives).exp2());
        let per_s = |weight: f64| weight / unit / steady;
        let listed = self
            .counters
            .iter()
            .filter(|counter| counter.lower_bound() / unit >= MIN_LISTED_COUNT);
        let listed = listed
            .filter(|counter| !self.is_continued(counter))
            .map(|counter| HotPrefix {
                model: model.into(),
                lora: counter.lora.clone(),
                block_size: counter.block_size,
                blocks: counter.blocks,
                hash: counter.hash,
                hashes: counter.hashes.clone(),
                share: (counter.lower_bound() / self.total).min(1.0),
                per_s: per_s(counter.lower_bound()),
            });
        let mut listed: Vec<HotPrefix> = listed.collect();
        listed.sort_by(|a, b| {
            b.share
                .total_cmp(&a.share)
                .then(b.blocks.cmp(&a.blocks))
                .then(a.hash.cmp(&b.hash))
        });
        (listed, per_s(self.total))
    }

    /// Returns the number of half-lives since `origin`. Scales the weights down if there are too
    /// many.
    fn half_lives(&mut self, now: Duration) -> f64 {
        let half_lives = now.saturating_sub(self.origin).as_secs_f64() / HALF_LIFE.as_secs_f64();
        if half_lives < RESCALE_AFTER {
            return half_lives;
        }
        let scale = (-half_lives).exp2();
        self.origin = now;
        self.total *= scale;
        for counter in &mut self.counters {
            counter.count *= scale;
            counter.error *= scale;
        }
        0.0
    }

    /// Increments the counter of every tracked prefix that the query begins with. Returns these
    /// prefixes.
    fn count_known(&mut self, query: &SampledQuery<'_>, weight: f64) -> Vec<(usize, SequenceHash)> {
        let mut known = Vec::new();
        for counter in &mut self.counters {
            let here = query.held.hashes.get(counter.blocks.wrapping_sub(1));
            if here == Some(&counter.hash) && counter.same_namespace(query) {
                counter.count += weight;
                known.push((counter.blocks, counter.hash));
            }
        }
        known
    }

    fn insert(
        &mut self,
        query: &SampledQuery<'_>,
        blocks: usize,
        hash: SequenceHash,
        weight: f64,
        error: f64,
    ) {
        let mut counter = PrefixCounter {
            lora: query.lora.map(Into::into),
            block_size: query.held.block_size,
            blocks,
            hash,
            count: weight,
            error,
            parent: None,
            hashes: None,
        };
        if self.counters.len() < COUNTERS {
            self.counters.push(counter);
            return;
        }
        let least = self
            .counters
            .iter_mut()
            .min_by(|a, b| a.count.total_cmp(&b.count));
        if let Some(least) = least {
            counter.error += least.count;
            counter.count += least.count;
            *least = counter;
        }
    }

    /// Links each of the query's counters to the next shorter prefix.
    fn link(&mut self, query: &SampledQuery<'_>, known: &mut [(usize, SequenceHash)]) {
        known.sort_unstable();
        for pair in known.windows(2) {
            let [(_, before), (blocks, hash)] = pair else {
                continue;
            };
            let is_match = |c: &&mut PrefixCounter| {
                c.hash == *hash && c.blocks == *blocks && c.same_namespace(query)
            };
            if let Some(counter) = self.counters.iter_mut().find(is_match) {
                counter.parent = Some(*before);
            }
        }
    }

    /// Returns true if nearly all queries of the prefix continue with the same longer one.
    fn is_continued(&self, shorter: &PrefixCounter) -> bool {
        self.counters.iter().any(|longer| {
            longer.parent == Some(shorter.hash)
                && longer.blocks > shorter.blocks
                && longer.block_size == shorter.block_size
                && longer.lora == shorter.lora
                && longer.lower_bound() >= CONTINUATION_SHARE * shorter.lower_bound()
        })
    }
}

impl PrefixCounter {
    fn same_namespace(&self, query: &SampledQuery<'_>) -> bool {
        self.block_size == query.held.block_size && self.lora.as_deref() == query.lora
    }

    /// Returns the part of the count that certainly belongs to this prefix.
    fn lower_bound(&self) -> f64 {
        self.count - self.error
    }
}

#[cfg(test)]
#[path = "prefixes_test.rs"]
mod tests;
