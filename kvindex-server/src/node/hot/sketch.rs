//! Finds the most frequent prompt prefixes of a tenant with a fixed number of counters (Space-Saving algorithm). Counts
//! have a half-life of one minute. Stores lengths and sequence hashes, never tokens. Has no clock: callers pass the
//! time.

use std::sync::Arc;
use std::time::Duration;

use kvindex_core::SequenceHash;
use kvindex_core::query::HeldPrefix;

/// Number of counters per tenant. Every prefix with more than 1/256 of the queries has one.
const COUNTERS: usize = 256;

/// Maximum number of new prefixes per query. Chains branch in few places, and the end of a prompt is mostly unique.
const MAX_NEW_PER_QUERY: usize = 4;

/// Maximum number of block hashes that a tenant's counters keep, so that their prefixes can be explained: 256 KiB.
const MAX_KEPT_HASHES: usize = 1 << 15;

/// Time after which the weight of a query has halved.
const HALF_LIFE: Duration = Duration::from_secs(60);

/// Maximum number of queries sampled per second, approximately. At higher rates one in `step` is sampled with the
/// weight `step`, so that the cost does not grow with the load.
const SAMPLES_PER_S: u64 = 256;

/// Number of half-lives after which weights are scaled down, long before `f64` overflows.
const RESCALE_AFTER: f64 = 64.0;

/// Prefixes with a lower current count are not listed.
const MIN_LISTED_COUNT: f64 = 0.05;

/// A prefix is not listed if at least this share of its queries continues with the same longer prefix.
const CONTINUATION_SHARE: f64 = 0.9;

/// A sampled query.
#[derive(Debug)]
pub(super) struct SampledQuery<'a> {
    pub(super) model: &'a str,
    pub(super) lora: Option<&'a str>,
    pub(super) held: HeldPrefix<'a>,
}

#[derive(Debug)]
struct PrefixCounter {
    model: Arc<str>,
    lora: Option<Arc<str>>,
    block_size: u32,
    blocks: usize,
    hash: SequenceHash,
    /// Weighted number of queries that begin with the prefix. Later queries weigh more.
    count: f64,
    /// Maximum part of `count` that may belong to the prefix that previously used this counter.
    error: f64,
    held_by: usize,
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
    /// Share of the tenant's queries in about the last minute that begin with the prefix; a lower bound.
    pub share: f64,
    /// Number of these queries per second.
    pub per_s: f64,
    /// Number of streams that held the whole prefix at the last sampled query.
    pub held_by: usize,
}

#[derive(Debug)]
pub(super) struct Sketch {
    counters: Vec<PrefixCounter>,
    total: f64,
    started: Duration,
    /// Time at which a query has the weight 1. The weight doubles with each half-life after it.
    origin: Duration,
    window_start: Duration,
    samples: u64,
    queries: u64,
    step: u64,
}

impl Sketch {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            counters: Vec::new(),
            total: 0.0,
            started: now,
            origin: now,
            window_start: now,
            samples: 0,
            queries: 0,
            step: 1,
        }
    }

    /// Returns `n` if one in `n` queries is to be sampled.
    pub(super) fn step(&self) -> u64 {
        self.step
    }

    /// Counts a sampled query that stands for `weight` queries. `query` is `None` if no worker holds a prefix of its
    /// prompt.
    pub(super) fn record(&mut self, now: Duration, weight: u64, query: Option<&SampledQuery<'_>>) {
        self.adapt_step(now, weight);
        let weight = weight as f64 * self.half_lives(now).exp2();
        self.total += weight;
        let Some(query) = query else { return };
        let mut known = self.count_known(query, weight);
        let new = query.held.branch_points().filter(|blocks| !known.iter().any(|(known, _)| known == blocks));
        let mut new: Vec<usize> = new.collect();
        // Always count the whole prefix: its length shows how much of the prompt is cached.
        let last = new.pop();
        new.truncate(MAX_NEW_PER_QUERY - 1);
        for blocks in new.into_iter().chain(last) {
            if let Some(hash) = query.held.hashes.get(blocks.wrapping_sub(1)) {
                self.insert(query, blocks, *hash, weight);
                known.push((blocks, *hash));
            }
        }
        self.link(query, &mut known);
        self.keep_hashes(query);
    }

    /// Keeps the block hashes of the most frequent prefixes, as far as they fit into [`MAX_KEPT_HASHES`].
    fn keep_hashes(&mut self, query: &SampledQuery<'_>) {
        // Fast, because the order changes little from one query to the next.
        self.counters.sort_by(|a, b| b.lower_bound().total_cmp(&a.lower_bound()));
        let mut free = MAX_KEPT_HASHES;
        for counter in &mut self.counters {
            let Some(left) = free.checked_sub(counter.blocks) else {
                counter.hashes = None;
                continue;
            };
            free = left;
            if counter.hashes.is_none() {
                let prefix = query.held.hashes.get(..counter.blocks);
                counter.hashes = prefix.filter(|prefix| prefix.last() == Some(&counter.hash)).map(Arc::from);
            }
        }
    }

    /// Returns the hot prefixes, most frequent first, and the number of queries per second.
    pub(super) fn list(&mut self, now: Duration) -> (Vec<HotPrefix>, f64) {
        self.adapt_step(now, 0);
        let unit = self.half_lives(now).exp2();
        let age = now.saturating_sub(self.started).max(Duration::from_secs(1));
        let half_lives = age.as_secs_f64() / HALF_LIFE.as_secs_f64();
        // Total weight that one query per second would have reached by now.
        let steady = HALF_LIFE.as_secs_f64() / std::f64::consts::LN_2 * (1.0 - (-half_lives).exp2());
        let per_s = |weight: f64| weight / unit / steady;
        let listed = self.counters.iter().filter(|counter| counter.lower_bound() / unit >= MIN_LISTED_COUNT);
        let listed = listed.filter(|counter| !self.is_continued(counter)).map(|counter| HotPrefix {
            model: Arc::clone(&counter.model),
            lora: counter.lora.clone(),
            block_size: counter.block_size,
            blocks: counter.blocks,
            hash: counter.hash,
            hashes: counter.hashes.clone(),
            share: (counter.lower_bound() / self.total).min(1.0),
            per_s: per_s(counter.lower_bound()),
            held_by: counter.held_by,
        });
        let mut listed: Vec<HotPrefix> = listed.collect();
        listed.sort_by(|a, b| {
            b.share.total_cmp(&a.share).then(b.blocks.cmp(&a.blocks)).then(a.hash.cmp(&b.hash))
        });
        (listed, per_s(self.total))
    }

    /// Removes the counters of a model.
    pub(super) fn forget_model(&mut self, model: &str) {
        self.counters.retain(|counter| *counter.model != *model);
    }

    /// Returns the number of half-lives since `origin`. Scales the weights down if there are too many.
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

    /// Adapts `step` to the rate of queries, within a second and from one second to the next.
    fn adapt_step(&mut self, now: Duration, weight: u64) {
        let elapsed = now.saturating_sub(self.window_start);
        if elapsed >= Duration::from_secs(1) {
            let seconds = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX).div_ceil(1000).max(1);
            self.step = (self.queries / seconds / SAMPLES_PER_S).max(1);
            (self.window_start, self.queries, self.samples) = (now, 0, 0);
        }
        self.queries = self.queries.saturating_add(weight);
        self.samples += u64::from(weight > 0);
        if self.samples >= SAMPLES_PER_S {
            self.step = self.step.saturating_mul(2);
            self.samples = 0;
        }
    }

    /// Counts the query for every prefix that it begins with and that has a counter. Returns these prefixes.
    fn count_known(&mut self, query: &SampledQuery<'_>, weight: f64) -> Vec<(usize, SequenceHash)> {
        let mut known = Vec::new();
        for counter in &mut self.counters {
            let here = query.held.hashes.get(counter.blocks.wrapping_sub(1));
            if here == Some(&counter.hash) && counter.same_namespace(query) {
                counter.count += weight;
                counter.held_by = query.held.holder_count(counter.blocks);
                known.push((counter.blocks, counter.hash));
            }
        }
        known
    }

    fn insert(&mut self, query: &SampledQuery<'_>, blocks: usize, hash: SequenceHash, weight: f64) {
        let mut counter = PrefixCounter {
            model: query.model.into(),
            lora: query.lora.map(Into::into),
            block_size: query.held.block_size,
            blocks,
            hash,
            count: weight,
            error: 0.0,
            held_by: query.held.holder_count(blocks),
            parent: None,
            hashes: None,
        };
        if self.counters.len() < COUNTERS {
            self.counters.push(counter);
            return;
        }
        let least = self.counters.iter_mut().min_by(|a, b| a.count.total_cmp(&b.count));
        if let Some(least) = least {
            counter.error = least.count;
            counter.count += least.count;
            *least = counter;
        }
    }

    /// Stores in each of the query's counters which shorter prefix it continues.
    fn link(&mut self, query: &SampledQuery<'_>, known: &mut [(usize, SequenceHash)]) {
        known.sort_unstable();
        for pair in known.windows(2) {
            let [(_, before), (blocks, hash)] = pair else { continue };
            let is_match =
                |c: &&mut PrefixCounter| c.hash == *hash && c.blocks == *blocks && c.same_namespace(query);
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
                && (&longer.model, &longer.lora) == (&shorter.model, &shorter.lora)
                && longer.lower_bound() >= CONTINUATION_SHARE * shorter.lower_bound()
        })
    }
}

impl PrefixCounter {
    fn same_namespace(&self, query: &SampledQuery<'_>) -> bool {
        self.block_size == query.held.block_size
            && *self.model == *query.model
            && self.lora.as_deref() == query.lora
    }

    /// Returns the part of the count that certainly belongs to this prefix.
    fn lower_bound(&self) -> f64 {
        self.count - self.error
    }
}

#[cfg(test)]
#[path = "sketch_test.rs"]
mod sketch_test;
