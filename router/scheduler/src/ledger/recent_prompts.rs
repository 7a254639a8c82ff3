//! The prompts recently sent to an engine. They count as cached there although a request's index
//! lookup may have missed them, because the engine had not cached them yet.
//!
//! If the index cannot see an engine's cache, its prompts stay here, so that requests about the
//! same document match each other without KV events.
//!
//! That is one rule for fleets with no, some or all events. Such a cache may have evicted what the
//! scheduler expects there, so a longer match from the index still counts. An approximate prefix
//! tree of all sent prompts, as in SGLang's router, would be a second index with its own eviction.

use std::collections::VecDeque;
use std::time::Duration;

use crate::matches::Cached;
use crate::prefix::Prefix;
use crate::request::{Request, RequestId};

/// Number of an engine's recent prompts that a new one is compared with. Bounds the time that a
/// choice takes.
const COMPARED_PROMPTS: usize = 64;
/// How long a computed prompt counts as cached while the index does not show it.
const UNCONFIRMED_TIME: Duration = Duration::from_secs(2);
/// How long a prompt still counts as cached here after the index shows it. This covers a request
/// whose index lookup happened just before the prompt appeared.
const CONFIRMED_TIME: Duration = Duration::from_millis(100);

/// The prompts recently sent to one engine, newest first.
#[derive(Debug, Default)]
pub(crate) struct RecentPrompts(VecDeque<RecentPrompt>);

#[derive(Debug)]
struct RecentPrompt {
    id: RequestId,
    prefix: Prefix,
    visible_tokens: u32,
    /// Index lookups from this time on are trusted to show whether the prompt is cached. Earlier
    /// lookups may have missed it.
    indexed_at: Duration,
    /// Whether the prompt is retained because the index cannot see the engine's cache.
    is_kept: bool,
}

impl RecentPrompts {
    /// Extends `cached` with the prompts that the index could not yet show at `matched_at`.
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

    /// Estimates the match for a cache that the index cannot see, from as many recent prompts as
    /// fit into `cache_tokens`.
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

    /// Keeps a prompt until newer ones displace it.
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

    /// Records how many tokens of a prompt the index shows. Returns true if more are expected soon.
    pub(super) fn record_cached(&mut self, now: Duration, id: RequestId, tokens: u32) -> bool {
        let Some(prompt) = self.0.iter_mut().find(|prompt| prompt.id == id) else {
            return false;
        };
        // The index cannot confirm a prompt that was routed without a lookup. Such a prompt expires
        // `UNCONFIRMED_TIME` after its prefill ends.
        if prompt.visible_tokens == 0 {
            return false;
        }
        if tokens < prompt.visible_tokens {
            return now < prompt.indexed_at;
        }
        prompt.indexed_at = prompt.indexed_at.min(now + CONFIRMED_TIME);
        false
    }

    /// Records that a prompt's prefill completed or was abandoned.
    pub(super) fn record_end(&mut self, now: Duration, id: RequestId) {
        if let Some(prompt) = self.0.iter_mut().find(|prompt| prompt.id == id) {
            prompt.indexed_at = prompt.indexed_at.min(now + UNCONFIRMED_TIME);
        }
    }

    /// Removes a prompt that the engine has not computed.
    pub(super) fn remove(&mut self, id: RequestId) {
        self.0.retain(|prompt| prompt.id != id);
    }

    /// Removes the prompts that no waiting request's index lookup can have missed, unless they are
    /// marked `is_kept`. `oldest_match` is a lower bound on the times of those lookups.
    pub(super) fn forget_indexed(&mut self, oldest_match: Duration) {
        self.0
            .retain(|prompt| prompt.is_kept || prompt.indexed_at > oldest_match);
    }
}
