//! Finds the prefixes that an engine has cached and the index does not know.
//!
//! An index that missed an engine's first events never learns the prefixes that stay cached. Such a prefix shows when a
//! second request has the same first unknown block, because the first request would have stored it.

use kvindex_client::v1::{self, TrustState};
use quick_cache::sync::Cache;
use std::hash::{Hash, Hasher};
use std::time::{Duration, Instant};
use xxhash_rust::xxh3::Xxh3;

use super::caller::Caller;
use super::prompt::PreparedPrompt;
use super::route::{Route, RouteTarget};

/// Number of remembered prefixes.
const REMEMBERED: usize = 65_536;
/// Time after which a report is requested again for a prefix that is still unknown.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// Prefixes that were sent to a stream that the index knows only in part, with the time of the last report.
#[derive(Debug)]
pub(super) struct UnknownPrefixes(Cache<(Caller, u64), Option<Instant>>);

impl Default for UnknownPrefixes {
    fn default() -> Self {
        Self(Cache::new(REMEMBERED))
    }
}

impl UnknownPrefixes {
    /// Returns true if the engine should report this request's cache hit.
    pub(super) fn needs_report(&self, matched: &PreparedPrompt, route: &Route) -> bool {
        // Every engine of the plan must accept reports, because both engines of a pair get the same request.
        let accepts = |target: &RouteTarget| {
            let ranks = &target.engine.ranks;
            let is_rebuilding = target.scheduled.state() == TrustState::Rebuilding;
            is_rebuilding && !ranks.is_empty() && ranks.iter().all(|rank| rank.accepts_reports)
        };
        if !route.plan.engines().all(accepts) {
            return false;
        }
        let Some(caller) = matched.caller else {
            return false;
        };
        let Some(block) = first_unknown_block(matched, &route.plan.first().scheduled) else {
            return false;
        };
        let prefixes = &self.0;
        let key = (caller, block);
        let now = Instant::now();
        let seen = prefixes.get(&key);
        let is_due =
            seen.is_some_and(|reported| reported.is_none_or(|at| now > at + REPORT_INTERVAL));
        if seen.is_none() || is_due {
            prefixes.insert(key, is_due.then_some(now));
        }
        is_due
    }
}

/// Returns a hash of the stream, and of the prompt up to the end of the first block that the index lacks there.
fn first_unknown_block(prompt: &PreparedPrompt, engine: &v1::ScheduledEngine) -> Option<u64> {
    let query = prompt.query.as_ref()?;
    let known = engine.device_tokens as usize;
    let mut hasher = Xxh3::new();
    (&engine.worker_id, engine.dp_rank).hash(&mut hasher);
    match (known.checked_div(query.block_size as usize), prompt.hashing) {
        (Some(blocks), _) => query.sequence_hashes.get(blocks)?.hash(&mut hasher),
        // Use the block's hash, not its token ids, because the next turn's query may have only hashes.
        (None, Some(hashing)) => {
            let hashes = hashing.hashes(&query.token_ids_le, query.cache_salt.as_deref());
            hashes
                .get(known.checked_div(hashing.block_size as usize)?)?
                .hash(&mut hasher);
        }
        (None, None) => query
            .token_ids_le
            .get(..4 * (known + engine.block_size as usize))?
            .hash(&mut hasher),
    }
    Some(hasher.finish())
}
