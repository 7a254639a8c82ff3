//! Estimates where the part of a prompt is cached that the index has not answered for.
//!
//! A conversation probably is where this replica has sent it last. Otherwise a node knows its last turn. Without a node,
//! a hash of its beginning selects an engine (rendezvous hashing), on which all replicas agree.
//!
//! A session id tells conversations apart that begin alike. It is only a part of their key, because unrelated prompts
//! may share an id: an agent's helpers have its session, and an application may have one `prompt_cache_key`.

use kvindex_engines::{PrefixKey, PromptRequest};
use kvindex_scheduler::Hint;
use quick_cache::sync::Cache;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::caller::Caller;
use super::candidates::EligibleEngines;
use super::session::SessionId;
use crate::fleet::Rank;

/// Number of remembered keys. A conversation has about three at a time, or five with a session id.
const REMEMBERED: usize = 1 << 18;
/// Number of a request's keys that are looked up, from its end.
const MAX_LOOKUPS: usize = 4096;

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
    /// Where the longest remembered beginning went, and its tokens.
    last: Option<(Destination, u64)>,
    /// Equal for all turns.
    pub(super) conversation: u64,
    pub(super) has_history: bool,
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
        session: Option<SessionId>,
        request: &PromptRequest,
        tokens: u64,
    ) -> Affinity {
        let outline = &request.outline;
        // Shorter keys, such as that of a system prompt, are shared with other conversations.
        let own_keys = || {
            outline
                .keys
                .iter()
                .rev()
                .take_while(|key| key.bytes > outline.conversation.bytes)
        };
        let last_keys = |count| own_keys().take(count).chain([&outline.conversation]);
        let tokens_before =
            |key: &PrefixKey| tokens * key.bytes as u64 / outline.end.bytes.max(1) as u64;
        let in_session = |key: &PrefixKey| PrefixKey {
            hash: session.map_or(key.hash, |session| session.key(caller, key.hash)),
            bytes: key.bytes,
        };
        // A key after an answer also counts outside its session, because a client may change the id.
        let is_shared =
            |key: &&PrefixKey| session.is_some() && key.bytes > outline.first_turn.bytes;
        let route_keys = |count| {
            let shared = last_keys(count).filter(is_shared).copied();
            last_keys(count).map(in_session).chain(shared)
        };
        let find = |key: PrefixKey| Some((self.0.get(&(caller, key.hash))?, tokens_before(&key)));
        Affinity {
            caller,
            // The next turn has the last key. Another question about the same document has the one before.
            keys: route_keys(2).map(|key| key.hash).collect(),
            last: route_keys(MAX_LOOKUPS).find_map(find),
            conversation: in_session(&outline.conversation).hash,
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

    /// Returns where the longest remembered beginning went, and its tokens.
    pub(super) fn last_rank<'a>(&self, engines: &'a EligibleEngines) -> Option<(&'a Rank, u64)> {
        let ((address, header), tokens) = self.last.as_ref()?;
        // A request without the header may have gone to any rank.
        let mut ranks = engines.ranks_at(address);
        let last = ranks.find(|rank| header.is_none() || *header == rank.header)?;
        Some((last, *tokens))
    }

    /// Returns the hint for this replica's own scheduler. The whole prompt has `tokens`.
    pub(super) fn hint(&self, engines: &EligibleEngines, tokens: u64) -> Option<Hint> {
        if let Some((rank, tokens)) = self.last_rank(engines) {
            return Some(Hint::Sent(rank.id, tokens as u32));
        }
        let agreed = engines
            .all_ranks()
            .max_by_key(|rank| {
                (
                    rank.engine.role.computes_prompts(),
                    score(rank, self.conversation),
                )
            })?
            .id;
        Some(if self.has_history {
            Hint::Sent(agreed, tokens as u32)
        } else {
            Hint::Agreed(agreed)
        })
    }
}

fn score(rank: &Rank, conversation: u64) -> u64 {
    let seed = conversation.wrapping_add(rank.header.unwrap_or(0).into());
    xxh3_64_with_seed(rank.engine.address.authority.as_bytes(), seed)
}
