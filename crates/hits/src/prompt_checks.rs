//! Follows each sampled prompt until an engine stores it, or until it counts as missing.
//!
//! One look at the index would not do, because a request can wait in a queue for minutes, and a
//! small cache can evict it within seconds. So a *check* watches the store events for a few blocks
//! that no engine had when the prompt was queried:
//!
//! ```text
//! blocks of the prompt   0  1  2  3  4  5  6  7  8  9
//! matched by the query   ■  ■  ■
//! watched                                  ▲     ▲  ▲
//! ```
//!
//! Any of them proves the prompt, because a block's hash covers its whole prefix. The middle one is
//! enough if an engine leaves out the prompt's end, as with speculative decoding. The last ones are
//! needed for hybrid models, whose match can end before blocks that are still cached.
//!
//! A router's report only narrows the question. It withdraws a request that failed, ends the wait
//! for one that was served, and names the stream that must have delivered the events.
//! `mismatch.rs` judges the results of these checks.

use foldhash::HashMap;
use kvindex_core::hash::HashScheme;
use kvindex_core::{DpRank, Prompt, Query, WorkerId};
use kvindex_traffic::{StepRing, TimeStep, Window};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicUsize, Ordering::Relaxed};

use crate::counts::TopSums;
use crate::keys::name_hash;
use crate::keys::step_at;

/// Shortest wait for a prompt without a report. It covers a queue of a minute, and the prefill.
pub(super) const MIN_WAIT_MS: u64 = 75_000;
/// Longest wait. A missing prompt is watched this long, so that a long queue is noticed.
pub(super) const MAX_WAIT_MS: u64 = 300_000;
/// Longest usual delay from a query to the engine's queue, and from a request's end to its events.
const MAX_LAG_MS: u64 = 10_000;
/// Maximum number of ways in which a prompt is hashed. They differ if engines differ in their kind
/// or block size.
const MAX_HASHINGS: usize = 4;
/// A way of hashing is forgotten if no engine has stored a block with it for this long, unless it
/// is the latest.
const HASHING_EXPIRY_MS: u64 = 600_000;
const FILTER_BITS: u32 = 14;

/// How engines hash and store the blocks of a prompt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Hashing {
    pub(crate) block_size: u32,
    pub(crate) scheme: HashScheme,
    /// Blocks that an engine stores at once. Above 1 in some hybrid models.
    pub(crate) group_blocks: u32,
}

/// The keys of a prompt's watched blocks; see [`block_key`].
pub(crate) type WatchedKeys = SmallVec<[u64; 3]>;

/// What a query leaves to be checked.
#[derive(Debug)]
pub(crate) enum PromptProof {
    /// The query has matched at least half of the prompt, and the rest is too short to watch.
    Matched,
    /// The prompt is proven once an engine stores one of these blocks.
    Awaited(WatchedKeys),
    /// An engine need not store any block of the prompt.
    Impossible,
}

impl PromptProof {
    /// Chooses the blocks to watch. `matched_tokens` is the longest match. O(tokens × hashings).
    pub(crate) fn new(query: &Query<'_>, matched_tokens: usize, hashings: &[Hashing]) -> Self {
        let mut keys = WatchedKeys::new();
        let mut has_short_rest = false;
        let fits = |hashing: &&Hashing| {
            query
                .block_size
                .is_none_or(|size| size == hashing.block_size)
        };
        for hashing in hashings.iter().filter(fits) {
            let size = hashing.block_size.max(1) as usize;
            let group = hashing.group_blocks.max(1) as usize;
            let matched = matched_tokens / size;
            let blocks = query.prompt_tokens() / size / group * group;
            if blocks < matched + 2 * group {
                has_short_rest = true;
                continue;
            }
            let positions = [(matched + blocks - 1) / 2, blocks - 1 - group, blocks - 1];
            if let Prompt::EngineHashes(hashes) = query.prompt {
                keys.extend(positions.iter().filter_map(|at| Some(hashes.get(*at)?.0)));
                continue;
            }
            let hashes = query.block_hashes(hashing.block_size, hashing.scheme);
            let lora = name_hash(query.lora);
            let watched = positions.iter().filter_map(|at| hashes.get(*at));
            keys.extend(watched.map(|hash| block_key(hash.0, lora)));
        }
        keys.sort_unstable();
        keys.dedup();
        if has_short_rest && 2 * matched_tokens >= query.prompt_tokens().max(1) {
            Self::Matched
        } else if has_short_rest || keys.is_empty() {
            Self::Impossible
        } else {
            Self::Awaited(keys)
        }
    }
}

/// Returns the key of a block by its sequence hash and the hash of its adapter's name. The key of a
/// block that was queried by its engine hash is that hash.
#[inline]
pub(crate) fn block_key(sequence_hash: u64, lora: u64) -> u64 {
    sequence_hash ^ lora
}

/// A counting filter of the watched keys. The index's writers test each stored block against it
/// without a lock, and pass on only the few that may be watched.
#[derive(Debug)]
pub(crate) struct WatchFilter {
    counts: Box<[AtomicU16]>,
    keys: AtomicUsize,
    /// Whether any query has had engine hashes. Until then, writers need not test those.
    pub(crate) has_engine_hashes: AtomicBool,
}

impl Default for WatchFilter {
    fn default() -> Self {
        Self {
            counts: (0..1 << FILTER_BITS).map(|_| AtomicU16::new(0)).collect(),
            keys: AtomicUsize::new(0),
            has_engine_hashes: AtomicBool::new(false),
        }
    }
}

impl WatchFilter {
    /// Returns those of `keys` that may be watched.
    #[inline]
    pub(crate) fn select(&self, keys: impl Iterator<Item = u64>) -> impl Iterator<Item = u64> {
        let tested = if self.keys.load(Relaxed) == 0 {
            0
        } else {
            usize::MAX
        };
        keys.take(tested)
            .filter(|key| self.count(*key).load(Relaxed) > 0)
    }

    #[inline]
    fn count(&self, key: u64) -> &AtomicU16 {
        &self.counts[(key.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - FILTER_BITS)) as usize]
    }

    fn insert(&self, key: u64) {
        self.count(key).fetch_add(1, Relaxed);
        self.keys.fetch_add(1, Relaxed);
    }

    fn remove(&self, key: u64) {
        self.count(key).fetch_sub(1, Relaxed);
        self.keys.fetch_sub(1, Relaxed);
    }
}

/// The sampled queries of one time step, by the results of their checks.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct CheckSums {
    /// Estimated number of `Schedule` calls, whether or not they were checked.
    pub(super) scheduled: f64,
    /// Samples whose check has no result yet.
    pub(crate) waiting: u32,
    pub(super) stored: u32,
    /// Samples that were not stored, although a report says that an engine served them.
    pub(super) mismatched: u32,
    /// Other samples that were not stored. Their requests may never have reached an engine.
    pub(crate) missing: u32,
    /// The samples that were not stored, by the length of their longest match.
    pub(super) positions: TopSums<u32>,
}

impl CheckSums {
    pub fn merge(&mut self, other: &Self) {
        self.scheduled += other.scheduled;
        self.waiting += other.waiting;
        self.stored += other.stored;
        self.mismatched += other.mismatched;
        self.missing += other.missing;
        self.positions.merge(&other.positions);
    }
}

/// The result of one check. The names are the labels of `kvindex_prompt_checks_total`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum CheckResult {
    #[strum(serialize = "ok")]
    Stored,
    /// The engine that served the prompt stored other blocks.
    PromptMismatch,
    /// No engine stored the prompt, and no report says that one served it.
    Missing,
    /// The stream of the engine that served the prompt delivered no blocks.
    StaleStream,
}

/// A sampled query.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CheckedQuery {
    pub(crate) at_ms: u64,
    /// The number of queries that the sample stands for.
    pub(crate) queries: f64,
    pub(crate) matched_tokens: u32,
    pub(crate) is_scheduled: bool,
}

/// What a router has reported about a sampled query.
#[derive(Debug, Clone)]
pub(crate) enum RouteProgress {
    Unreported,
    /// An engine has got the request, but may not have computed its prompt.
    Sent,
    Served {
        worker: WorkerId,
        dp_rank: DpRank,
        at_ms: u64,
    },
}

#[derive(Debug)]
struct PromptCheck {
    query: CheckedQuery,
    keys: WatchedKeys,
    route: RouteProgress,
    /// Whether the check counts as [`CheckResult::Missing`]. A late store corrects that.
    is_missing: bool,
}

/// The open checks of one model on this node, and the sums of the recent ones.
#[derive(Debug, Default)]
pub(crate) struct PromptChecks {
    pub(crate) filter: Arc<WatchFilter>,
    /// The ways of hashing that engines use, each with the time of its last store; latest last.
    hashings: Vec<(Hashing, u64)>,
    /// The open checks by their sample's number, and so by age.
    open: BTreeMap<u64, PromptCheck>,
    /// Maps each watched key to the numbers of its checks.
    watched: HashMap<u64, SmallVec<[u64; 1]>>,
    /// The longest recent time from a query to its store, and the time of that store.
    longest_wait_ms: u64,
    longest_wait_at_ms: u64,
    sums: StepRing<CheckSums>,
}

impl PromptChecks {
    pub(crate) fn hashings(&self) -> SmallVec<[Hashing; MAX_HASHINGS]> {
        self.hashings.iter().map(|(hashing, _)| *hashing).collect()
    }

    /// Records that an engine has stored blocks on its device.
    pub(crate) fn add_hashing(&mut self, mut new: Hashing, now_ms: u64) {
        self.hashings.retain(|(known, at_ms)| {
            let is_same = (known.block_size, known.scheme) == (new.block_size, new.scheme);
            if is_same {
                new.group_blocks = new.group_blocks.max(known.group_blocks);
            }
            !is_same && now_ms < at_ms + HASHING_EXPIRY_MS
        });
        if self.hashings.len() == MAX_HASHINGS {
            self.hashings.remove(0);
        }
        self.hashings.push((new, now_ms));
    }

    /// Adds the sample with this number. It is not checked if `max_open` checks are waiting.
    pub(crate) fn add(
        &mut self,
        number: u64,
        query: CheckedQuery,
        proof: PromptProof,
        max_open: usize,
    ) {
        while self.open.len() >= max_open
            && let Some((&oldest, check)) = self.open.first_key_value()
            && check.is_missing
        {
            self.close(oldest);
        }
        let sums = self.sums.at(step_at(query.at_ms));
        if query.is_scheduled {
            sums.scheduled += query.queries;
        }
        let keys = match proof {
            _ if self.open.len() >= max_open => return,
            PromptProof::Impossible => return,
            PromptProof::Matched => {
                sums.stored += 1;
                return;
            }
            PromptProof::Awaited(keys) => keys,
        };
        sums.waiting += 1;
        for key in &keys {
            self.filter.insert(*key);
            self.watched.entry(*key).or_default().push(number);
        }
        let check = PromptCheck {
            query,
            keys,
            route: RouteProgress::Unreported,
            is_missing: false,
        };
        self.open.insert(number, check);
    }

    /// Records a report about a sample.
    pub(crate) fn narrow(&mut self, number: u64, route: RouteProgress) {
        if let Some(check) = self.open.get_mut(&number) {
            check.route = route;
        }
    }

    /// Ends a check. Unless it has a result already, it gets none.
    pub(crate) fn close(&mut self, number: u64) {
        self.take(number);
    }

    /// Ends the check of a request that no engine has served, also if it counts as missing already.
    pub(crate) fn withdraw(&mut self, number: u64) {
        if let Some(check) = self.take(number).filter(|check| check.is_missing) {
            let sums = self.sums.at(step_at(check.query.at_ms));
            sums.missing = sums.missing.saturating_sub(1);
        }
    }

    fn take(&mut self, number: u64) -> Option<PromptCheck> {
        let check = self.open.remove(&number)?;
        for key in &check.keys {
            self.filter.remove(*key);
            if let Some(numbers) = self.watched.get_mut(key) {
                numbers.retain(|other| *other != number);
                if numbers.is_empty() {
                    self.watched.remove(key);
                }
            }
        }
        if !check.is_missing {
            let sums = self.sums.at(step_at(check.query.at_ms));
            sums.waiting = sums.waiting.saturating_sub(1);
        }
        Some(check)
    }

    /// Ends the checks that a stored block proves. Calls `on_result` with the query's time for each
    /// that had no result.
    pub(crate) fn record_store(&mut self, key: u64, now_ms: u64, mut on_result: impl FnMut(u64)) {
        for number in self.watched.remove(&key).unwrap_or_default() {
            let Some(PromptCheck {
                query, is_missing, ..
            }) = self.take(number)
            else {
                continue;
            };
            let sums = self.sums.at(step_at(query.at_ms));
            sums.stored += 1;
            if is_missing {
                sums.missing = sums.missing.saturating_sub(1);
            } else {
                on_result(query.at_ms);
            }
            let wait_ms = now_ms.saturating_sub(query.at_ms);
            if wait_ms >= self.longest_recent_wait_ms(now_ms) {
                self.longest_wait_ms = wait_ms;
                self.longest_wait_at_ms = now_ms;
            }
        }
    }

    fn longest_recent_wait_ms(&self, now_ms: u64) -> u64 {
        if now_ms < self.longest_wait_at_ms + MAX_WAIT_MS {
            self.longest_wait_ms
        } else {
            0
        }
    }

    /// Ends the wait of the checks that are due. `judge` returns the result for a prompt that no
    /// engine has stored; `None` if that proves nothing. A prompt that was queried after
    /// `queued_since_ms` may wait in an engine's queue, so it is not missing. O(open checks).
    pub(crate) fn expire(
        &mut self,
        now_ms: u64,
        queued_since_ms: Option<u64>,
        mut judge: impl FnMut(&CheckedQuery, &RouteProgress) -> Option<CheckResult>,
    ) {
        // Wait half as long again as the slowest request, so that a growing queue stays covered.
        let wait_ms = (self.longest_recent_wait_ms(now_ms) * 3 / 2).clamp(MIN_WAIT_MS, MAX_WAIT_MS);
        let mut ended = Vec::new();
        for (&number, check) in &mut self.open {
            let query = &check.query;
            let may_be_queued = !matches!(check.route, RouteProgress::Served { .. })
                && queued_since_ms.is_some_and(|since_ms| since_ms < query.at_ms + MAX_LAG_MS);
            let is_only_watched = check.is_missing || may_be_queued;
            let due_ms = match check.route {
                _ if is_only_watched => query.at_ms + MAX_WAIT_MS,
                RouteProgress::Served { at_ms, .. } => at_ms + MAX_LAG_MS,
                RouteProgress::Unreported | RouteProgress::Sent => query.at_ms + wait_ms,
            };
            if now_ms < due_ms {
                continue;
            }
            let result = if is_only_watched {
                None
            } else {
                judge(query, &check.route)
            };
            let sums = self.sums.at(step_at(query.at_ms));
            match result {
                Some(CheckResult::Missing) => {
                    check.is_missing = true;
                    sums.waiting = sums.waiting.saturating_sub(1);
                    sums.missing += 1;
                    sums.positions.add(&query.matched_tokens, 1.0);
                }
                Some(CheckResult::PromptMismatch) => {
                    sums.mismatched += 1;
                    sums.positions.add(&query.matched_tokens, 1.0);
                    ended.push(number);
                }
                _ => ended.push(number),
            }
        }
        for number in ended {
            self.close(number);
        }
    }

    /// Returns the sums of the steps within a window.
    pub(crate) fn sums(&self, window: Window) -> Vec<(TimeStep, CheckSums)> {
        let steps = self.sums.within(window);
        steps.map(|(step, sums)| (step, sums.clone())).collect()
    }

    #[cfg(test)]
    pub(super) fn sizes(&self) -> [usize; 3] {
        [
            self.open.len(),
            self.watched.len(),
            self.filter.keys.load(Relaxed),
        ]
    }
}
