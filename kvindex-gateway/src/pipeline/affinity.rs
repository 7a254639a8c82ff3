//! Estimates where the part of a prompt is cached that the index has not answered for.
//!
//! A conversation probably is where this replica has sent it last. Otherwise a hash of its beginning selects an engine
//! (rendezvous hashing). All replicas get the same one, so the conversation stays there without any shared state.

use kvindex_engines::{PartialPrompt, PrefixKey, PromptRequest};
use quick_cache::sync::Cache;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::caller::Caller;
use super::matching::{MatchedPrompt, Outcome};
use super::route::RankMatch;
use crate::choose::EngineRole;

/// Number of remembered keys. A conversation has about three at a time.
const REMEMBERED: usize = 1 << 18;
/// Number of a request's keys that are looked up, from its end.
const MAX_LOOKUPS: usize = 4096;
/// A rank whose match is this much shorter than the longest still holds the prompt. The end of a query may have tokens
/// of the template that the whole prompt lacks.
const TOLERANCE_BLOCKS: u64 = 2;

/// An engine's address, and the value of the rank header.
pub(super) type Destination = (String, Option<u32>);

/// Where this replica has sent requests, by their caller and the hashes of their leading parts.
#[derive(Debug)]
pub(super) struct LastRoutes(Cache<(Caller, u64), Destination>);

/// What a request's outline says about its place.
#[derive(Debug, Clone)]
pub(super) struct Affinity {
    caller: Caller,
    /// The keys under which the route is remembered.
    keys: Vec<u64>,
    /// Tokens that the index has answered for.
    queried_tokens: u64,
    /// Where the longest remembered beginning went, and its tokens.
    last: Option<(Destination, u64)>,
    /// The hash that selects an engine; `None` if the index will find the next turn.
    conversation: Option<u64>,
    has_history: bool,
}

impl Default for LastRoutes {
    fn default() -> Self {
        Self(Cache::new(REMEMBERED))
    }
}

impl LastRoutes {
    pub(super) fn affinity(
        &self,
        caller: Caller,
        request: &PromptRequest,
        matched: &MatchedPrompt,
        queried_tokens: u64,
    ) -> Affinity {
        let outline = &request.outline;
        // Shorter keys, such as that of a system prompt, are shared with other conversations.
        let own_keys = || outline.keys.iter().rev().take_while(|key| key.bytes > outline.conversation.bytes);
        let last_keys = |count| own_keys().take(count).chain([&outline.conversation]);
        let tokens_before =
            |key: &PrefixKey| matched.tokens * key.bytes as u64 / outline.end.bytes.max(1) as u64;
        let find = |key: &PrefixKey| Some((self.0.get(&(caller, key.hash))?, tokens_before(key)));
        let is_answered = [Outcome::Matched, Outcome::Partial(PartialPrompt::FirstOfBatch.name())];
        let stays_unknown = matches!(matched.outcome, Outcome::Blind(_))
            || request.partial == Some(PartialPrompt::BeforeMedia);
        Affinity {
            caller,
            // The next turn has the last key. Another question about the same document has the one before.
            keys: last_keys(2).map(|key| key.hash).collect(),
            queried_tokens,
            last: if is_answered.contains(&matched.outcome) {
                None
            } else {
                last_keys(MAX_LOOKUPS).find_map(find)
            },
            conversation: stays_unknown.then_some(outline.conversation.hash),
            has_history: outline.has_history,
        }
    }

    pub(super) fn record(&self, affinity: &Affinity, destination: &Destination) {
        for key in &affinity.keys {
            self.0.insert((affinity.caller, *key), destination.clone());
        }
    }
}

impl Affinity {
    /// Expects the prompt's `tokens` at `destination`, whatever is remembered.
    pub(super) fn follow(&mut self, destination: Destination, tokens: u64) {
        self.last = Some((destination, tokens));
    }

    /// Adds the estimate to one of the ranks with the longest match. The whole prompt has `tokens`.
    pub(super) fn apply(&self, ranks: &mut [RankMatch<'_>], tokens: u64) {
        let has_prefill = ranks.iter().any(|rank| rank.engine.role != EngineRole::Decode);
        let computes = |rank: &RankMatch<'_>| !has_prefill || rank.engine.role != EngineRole::Decode;
        // Not `matched`, in which a suspect stream counts half.
        let length = |rank: &RankMatch<'_>| rank.row.map_or(0, |row| row.length.matched_tokens);
        let tolerance = |rank: &RankMatch<'_>| {
            rank.row.map_or(0, |row| TOLERANCE_BLOCKS * u64::from(row.length.block_size))
        };
        let longest = ranks.iter().filter(|rank| computes(rank)).map(length).max().unwrap_or(0);
        let is_holder = |rank: &RankMatch<'_>| computes(rank) && length(rank) + tolerance(rank) >= longest;
        let mut holders = Vec::from_iter(ranks.iter_mut().filter(|rank| is_holder(rank)));
        let beyond_answer = |tokens: u64| tokens.saturating_sub(self.queried_tokens.max(longest));
        if let Some(((address, header), last_tokens)) = &self.last
            && let Some(holder) = holders.iter_mut().find(|rank| rank.is_at(address, *header))
        {
            holder.estimated = probably_cached(beyond_answer(*last_tokens));
        } else if let Some(conversation) = self.conversation
            && let Some(holder) = holders.into_iter().max_by_key(|rank| score(rank, conversation))
        {
            if self.has_history {
                holder.estimated = probably_cached(beyond_answer(tokens));
            } else {
                // Nothing is cached yet, but other replicas will send the next turn there.
                holder.preference = beyond_answer(tokens) / 2;
            }
        }
    }
}

/// Allows for eviction, and for a new end of the prompt.
fn probably_cached(tokens: u64) -> u64 {
    tokens - tokens / 8
}

fn score(rank: &RankMatch<'_>, conversation: u64) -> u64 {
    let seed = conversation.wrapping_add(rank.header.unwrap_or(0).into());
    xxh3_64_with_seed(rank.engine.address.authority.as_bytes(), seed)
}
