//! Estimates which engine caches the part of a prompt that the index has not answered for.
//!
//! A conversation is probably cached where this replica sent it last. If this replica has no record
//! of it, a node knows where its last turn went. Without a node, rendezvous hashing of the
//! conversation's first part selects an engine, on which all replicas agree.
//!
//! A session id distinguishes conversations that begin alike. It is only part of their key, because
//! unrelated prompts may share an id: sub-agents use their parent's session, and an application may
//! use a single `prompt_cache_key`.
//!
//! Branches share their conversation's key, as do the rollouts of one task. A node cannot
//! distinguish their turns, so its record of the last turn is ignored once this replica sees a
//! *fork*: two different requests that continue the same prefix.
//!
//! The rendezvous hash has no secret key, so that replicas agree without sharing state. It only
//! adds to an engine's match, so load can still move a conversation. A client can choose its engine
//! by trying first messages, as it can by a cached prefix.

use kvindex_engines::{PrefixKey, PromptRequest};
use kvindex_scheduler::Hint;
use quick_cache::sync::Cache;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::session::SessionId;
use super::turns::Turn;
use crate::fleet::Rank;
use crate::pipeline::caller::Caller;
use crate::pipeline::candidates::EligibleEngines;

/// Number of remembered keys. A conversation has about four at a time, or six with a session id.
const REMEMBERED: usize = 1 << 18;
/// Maximum number of a request's prefix keys to look up, longest first.
const MAX_LOOKUPS: usize = 4096;

/// An engine's address, and the value of the rank header.
pub(crate) type Destination = (String, Option<u32>);

/// The destinations of this replica's recent requests, keyed by caller and prefix hash.
#[derive(Debug)]
pub(crate) struct LastRoutes {
    destinations: Cache<(Caller, u64), Destination>,
    /// Maps a key of `destinations` to the hash of the last request that had it as its longest
    /// remembered prefix. Used to detect forks.
    continuations: Cache<(Caller, u64), u64>,
    /// The conversations with a fork.
    branched: Cache<(Caller, u64), ()>,
}

/// A request, and the remembered prefix that it continues.
#[derive(Debug, Clone, Copy)]
struct Continuation {
    prefix: u64,
    request: u64,
}

/// A prefix whose tokens are known, so that only the rest of a request is estimated from its bytes.
/// Empty by default.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CountedPart {
    pub(crate) bytes: usize,
    pub(crate) tokens: u64,
}

/// Where a request's prompt is probably cached, judged by the request's outline (the hashes of its
/// prefixes).
#[derive(Debug, Clone)]
pub(crate) struct Affinity {
    caller: Caller,
    /// The keys under which the route is remembered.
    keys: Vec<u64>,
    /// The destination and token count of the longest remembered prefix.
    last: Option<(Destination, u64)>,
    /// The conversation key, shared by all turns.
    pub(crate) conversation: u64,
    has_history: bool,
    continuation: Option<Continuation>,
    /// Whether to ignore the node's record of the conversation's last turn. True if this replica
    /// sent the previous turn, if there is no previous turn, or if the record may belong to another
    /// branch.
    pub(crate) outranks_node: bool,
    /// The length in bytes of the prefix before a fork, if the request continues with turns that
    /// this replica did not send. Only the index knows which engine caches those turns.
    pub(crate) unseen_branch: Option<usize>,
}

impl Default for LastRoutes {
    fn default() -> Self {
        Self {
            destinations: Cache::new(REMEMBERED),
            continuations: Cache::new(REMEMBERED),
            branched: Cache::new(REMEMBERED),
        }
    }
}

impl LastRoutes {
    pub(crate) fn affinity(
        &self,
        caller: Caller,
        session: Option<SessionId>,
        request: &PromptRequest,
        tokens: u64,
        counted: CountedPart,
    ) -> Affinity {
        let outline = &request.outline;
        // Skip keys shorter than the conversation key, such as that of a system prompt, because
        // other conversations share them.
        let own_keys = || {
            outline
                .keys
                .iter()
                .rev()
                .take_while(|key| key.bytes > outline.conversation.bytes)
        };
        let last_keys = |count| own_keys().take(count).chain([&outline.conversation]);
        let tokens_before = |key: &PrefixKey| counted.tokens_before(*key, outline.end, tokens);
        let in_session = |key: &PrefixKey| PrefixKey {
            hash: session.map_or(key.hash, |session| session.key(caller, key.hash)),
            bytes: key.bytes,
        };
        // Keys that extend past the first turn are also used without the session id, because a
        // client may change the id.
        let is_shared =
            |key: &&PrefixKey| session.is_some() && key.bytes > outline.first_turn.bytes;
        let route_keys = |count| {
            let shared = last_keys(count).filter(is_shared).copied();
            last_keys(count).map(in_session).chain(shared)
        };
        let find = |key: PrefixKey| Some((self.destinations.get(&(caller, key.hash))?, key));
        let last = route_keys(MAX_LOOKUPS).find_map(find);
        let found = last.as_ref().map(|(_, key)| *key);
        // An exact repeat of a request with history is a retry, so it continues no prefix. An exact
        // repeat of a first turn begins another conversation with the same key.
        let continued = found.filter(|key| key.bytes < outline.end.bytes || !outline.has_history);
        let continuation = continued.map(|key| Continuation {
            prefix: key.hash,
            request: outline.end.hash,
        });
        let is_fork = continuation.is_some_and(|continuation| self.is_fork(caller, continuation));
        let has_unseen_turn =
            outline.has_history && found.is_none_or(|key| key.bytes < outline.previous_turn.bytes);
        let conversation = in_session(&outline.conversation).hash;
        let is_branched = is_fork || self.branched.get(&(caller, conversation)).is_some();
        let first_turn = in_session(&outline.first_turn);
        Affinity {
            caller,
            // Remember three prefix keys: the longest for the next turn, the second longest for
            // another question about the same document, and that of the first turn for rollouts,
            // which fork there.
            keys: route_keys(2)
                .chain([first_turn])
                .map(|key| key.hash)
                .collect(),
            last: last.map(|(destination, key)| (destination, tokens_before(&key))),
            conversation,
            has_history: outline.has_history,
            continuation,
            outranks_node: !has_unseen_turn || is_branched,
            unseen_branch: found
                .filter(|_| is_fork && has_unseen_turn)
                .map(|key| key.bytes),
        }
    }

    fn is_fork(&self, caller: Caller, continuation: Continuation) -> bool {
        let earlier = self.continuations.get(&(caller, continuation.prefix));
        earlier.is_some_and(|request| request != continuation.request)
    }

    pub(crate) fn record(&self, affinity: &Affinity, destination: &Destination) {
        let caller = affinity.caller;
        for key in &affinity.keys {
            self.destinations
                .insert((caller, *key), destination.clone());
        }
        let Some(continuation) = affinity.continuation else {
            return;
        };
        if self.is_fork(caller, continuation) {
            self.branched.insert((caller, affinity.conversation), ());
        }
        self.continuations
            .insert((caller, continuation.prefix), continuation.request);
    }
}

impl CountedPart {
    /// Returns an estimate of the tokens before `key`, in a request that has `tokens` up to its key
    /// `end`.
    fn tokens_before(self, key: PrefixKey, end: PrefixKey, tokens: u64) -> u64 {
        let counted_tokens = self.tokens.min(tokens);
        let Some(further_bytes) = key.bytes.checked_sub(self.bytes) else {
            return counted_tokens * key.bytes as u64 / self.bytes as u64;
        };
        let rest_bytes = end.bytes.saturating_sub(self.bytes).max(1);
        counted_tokens + (tokens - counted_tokens) * further_bytes as u64 / rest_bytes as u64
    }
}

impl Affinity {
    /// Assumes that `tokens` of the prompt are cached at `destination`, overriding the remembered
    /// route.
    pub(crate) fn follow(&mut self, destination: Destination, tokens: u64) {
        self.last = Some((destination, tokens));
    }

    /// Assumes that a turn's unchanged prefix is cached at the previous turn's engine, if the
    /// client edited the conversation so that no remembered key matched.
    pub(crate) fn follow_changed_turn(&mut self, turn: &Turn) {
        if self.last.is_none() {
            self.last = turn.unchanged_prefix();
        }
    }

    /// Returns the rank that received the longest remembered prefix, and the prefix's length in
    /// tokens.
    pub(crate) fn last_rank<'a>(&self, engines: &'a EligibleEngines) -> Option<(&'a Rank, u64)> {
        let ((address, header), tokens) = self.last.as_ref()?;
        // A request that was sent without the rank header may have gone to any rank of its engine.
        let mut ranks = engines.ranks_at(address);
        let last = ranks.find(|rank| header.is_none() || *header == rank.header)?;
        Some((last, *tokens))
    }

    /// Returns the hint for this replica's own scheduler. `tokens` is the length of the whole
    /// prompt.
    pub(crate) fn hint(&self, engines: &EligibleEngines, tokens: u64) -> Option<Hint> {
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

#[cfg(test)]
mod tests {
    use axum::http::HeaderMap;
    use kvindex_core::EngineKind;
    use kvindex_engines::{Api, RequestBody};
    use serde_json::json;

    use super::*;
    use crate::pipeline::caller::Callers;

    struct Replica {
        routes: LastRoutes,
        callers: Callers,
    }

    impl Replica {
        /// Returns a replica that has sent these turns.
        fn after(turns: &[&str]) -> Self {
            let replica = Self {
                routes: LastRoutes::default(),
                callers: Callers::new(),
            };
            for answers in turns {
                let affinity = replica.affinity(answers);
                replica.routes.record(&affinity, &("engine".into(), None));
            }
            replica
        }

        /// Looks up the turn of a task that has one answer for each character of `answers`.
        fn affinity(&self, answers: &str) -> Affinity {
            let mut messages = vec![json!({"role": "user", "content": "task ".repeat(4000)})];
            for answer in answers.chars() {
                let text = answer.to_string().repeat(500);
                messages.push(json!({"role": "assistant", "content": text}));
                messages.push(json!({"role": "user", "content": "Go on."}));
            }
            let text = json!({"messages": messages}).to_string();
            let body = RequestBody::parse(&text.into()).unwrap();
            let request = PromptRequest::read(Api::Chat, &body, EngineKind::Vllm).unwrap();
            let caller = self.callers.identify(&HeaderMap::new(), &body);
            self.routes
                .affinity(caller, None, &request, 0, CountedPart::default())
        }
    }

    #[test]
    fn only_the_text_after_a_counted_part_is_estimated() {
        let key = |bytes| PrefixKey { hash: 0, bytes };
        let image = CountedPart {
            bytes: 2000,
            tokens: 64,
        };
        let before = |bytes| image.tokens_before(key(bytes), key(2400), 164);
        assert_eq!([1000, 2000, 2200, 2400].map(before), [32, 64, 114, 164]);
        let uncounted = CountedPart::default();
        assert_eq!(uncounted.tokens_before(key(100), key(400), 80), 20);
    }

    #[test]
    fn last_turn_of_a_node_counts_only_for_an_unseen_turn_without_a_fork() {
        for (sent, answers, outranks_node) in [
            (&["", "a"][..], "aa", true),
            (&["", "a"][..], "aaa", false),
            (&["", "a", "a"][..], "aaa", false),
            (&["", "a", "b"][..], "aaa", true),
        ] {
            let affinity = Replica::after(sent).affinity(answers);
            assert_eq!(affinity.outranks_node, outranks_node, "{sent:?} {answers}");
            assert_eq!(affinity.unseen_branch, None, "{sent:?} {answers}");
        }
    }

    #[test]
    fn branch_is_unseen_if_only_its_trunk_was_sent() {
        for (sent, answers, is_unseen) in [
            (&["", "a"][..], "b", false),
            (&["", "a"][..], "bb", true),
            (&["aa", "cc"][..], "bb", true),
            (&["a", "aa"][..], "abb", true),
            (&["", "a", "b"][..], "bbb", false),
        ] {
            let trunk_bytes = Replica::after(sent).affinity(answers).unseen_branch;
            assert_eq!(trunk_bytes.is_some(), is_unseen, "{sent:?} {answers}");
            assert!(trunk_bytes.is_none_or(|bytes| bytes > 20_000));
        }
    }
}
