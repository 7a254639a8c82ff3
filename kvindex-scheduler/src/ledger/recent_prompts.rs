//! The prompts that an engine is about to cache, or has cached since a request was matched.
//!
//! The index never shows the prompts of an unseen cache. They stay here, so that requests about one document find each
//! other without events.

use std::collections::VecDeque;
use std::time::Duration;

use crate::matches::Cached;
use crate::prefix::Prefix;
use crate::request::{Request, RequestId};

/// Number of an engine's last prompts that a new one is compared with. Bounds the time of a choice.
const COMPARED_PROMPTS: usize = 64;
/// How long a computed prompt counts as cached while the index does not show it.
const UNCONFIRMED_TIME: Duration = Duration::from_secs(2);
/// The same after the index has shown it. A request may have been matched just before.
const CONFIRMED_TIME: Duration = Duration::from_millis(100);

/// Newest first.
#[derive(Debug, Default)]
pub(crate) struct RecentPrompts(VecDeque<RecentPrompt>);

#[derive(Debug)]
struct RecentPrompt {
    id: RequestId,
    prefix: Prefix,
    visible_tokens: u32,
    /// A match from this time on tells whether the engine has the prompt.
    indexed_at: Duration,
    /// Whether it went to an unseen cache.
    is_kept: bool,
}

impl RecentPrompts {
    /// Returns a match with the prompts that the index could not show at the time `matched_at`.
    pub(crate) fn extend_match(
        &self,
        prefix: &Prefix,
        matched_at: Duration,
        cached: Cached,
    ) -> Cached {
        if self.0.is_empty() {
            return cached;
        }
        let counts = |prompt: &&RecentPrompt| {
            prompt.indexed_at > matched_at && prompt.prefix.scope == prefix.scope
        };
        let others = self.0.iter().filter(counts).map(|prompt| &prompt.prefix);
        let common = prefix.longest_common(others, cached.device);
        cached.map(|tokens| tokens.max(common))
    }

    /// Returns the match of an unseen cache: with its last prompts, as far as they fit into `cache_tokens`.
    pub(crate) fn unseen_match(&self, prefix: &Prefix, cache_tokens: Option<u64>) -> u32 {
        let mut room = cache_tokens.unwrap_or(u64::MAX);
        let prompts = self.0.iter().map(|prompt| &prompt.prefix);
        let fitting = prompts.take_while(|other| {
            let has_room = room > 0;
            room = room.saturating_sub(other.tokens().into());
            has_room
        });
        prefix.longest_common(fitting.filter(|other| other.scope == prefix.scope), 0)
    }

    /// Keeps a prompt until newer ones take its place.
    pub(super) fn keep(&mut self, id: RequestId) {
        if let Some(prompt) = self.0.iter_mut().find(|prompt| prompt.id == id) {
            prompt.is_kept = true;
        }
    }

    pub(super) fn add(&mut self, id: RequestId, request: &Request) {
        if request.prefix.is_empty() {
            return;
        }
        self.0.push_front(RecentPrompt {
            id,
            prefix: request.prefix.clone(),
            visible_tokens: request.prefix.whole_blocks(request.known_tokens),
            indexed_at: Duration::MAX,
            is_kept: false,
        });
        self.0.truncate(COMPARED_PROMPTS);
    }

    /// Records the tokens of a prompt that the index shows. Returns true if it should show more soon.
    pub(super) fn record_cached(&mut self, now: Duration, id: RequestId, tokens: u32) -> bool {
        let Some(prompt) = self.0.iter_mut().find(|prompt| prompt.id == id) else {
            return false;
        };
        if tokens < prompt.visible_tokens {
            return now < prompt.indexed_at;
        }
        prompt.indexed_at = prompt.indexed_at.min(now + CONFIRMED_TIME);
        false
    }

    /// Records that the engine has computed a prompt, or no longer will.
    pub(super) fn record_end(&mut self, now: Duration, id: RequestId) {
        if let Some(prompt) = self.0.iter_mut().find(|prompt| prompt.id == id) {
            prompt.indexed_at = prompt.indexed_at.min(now + UNCONFIRMED_TIME);
        }
    }

    /// Removes a prompt that the engine has not computed.
    pub(super) fn remove(&mut self, id: RequestId) {
        self.0.retain(|prompt| prompt.id != id);
    }

    /// Removes the prompts that every match since `oldest_match` has seen in the index.
    pub(super) fn forget_indexed(&mut self, oldest_match: Duration) {
        self.0
            .retain(|prompt| prompt.is_kept || prompt.indexed_at > oldest_match);
    }
}
