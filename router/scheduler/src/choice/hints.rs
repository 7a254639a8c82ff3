//! Estimates which engine caches the part of a prompt that the index lookup did not cover. A *hint*
//! names the likely engine, such as the one that served the conversation's previous turn.
//!
//! For example, the lookup covered the first 40,000 of 75,000 tokens, and the previous turn had
//! 70,000. If that turn's engine matches the 40,000, it is assumed to cache 70,000. Otherwise the
//! whole prompt counts as work for that engine. For a cache that the index cannot see, the lookup
//! covers nothing, but a match still counts if it exceeds the estimate.
//!
//! If the unconfirmed rest of the turn is longer than the matched prefix, only `SENT_SHARE` of that
//! rest counts. If no engine matches the prefix, the cost still assumes `PREFERRED_SHARE` of the
//! rest at the hinted engine, because the chat template may only have rendered the prefix
//! differently.
//!
//! The estimate holds because an engine last used the prefix and the rest of the turn together, so
//! it evicts them at about the same time. An eviction of only the rest is not seen. That engine is
//! still the best one, but its work is underestimated for one turn.
//!
//! The caller's previous turn always counts, because only the caller can distinguish a
//! conversation's branches. The scheduler's own last turn counts too if the caller may have missed
//! it, as when another replica has sent it.

use kvindex_core::internal::least_match_of_prefix;

use super::Chooser;
use crate::assignment::Reason;
use crate::engine_set::EngineId;
use crate::queue::Pending;
use crate::request::{Hint, Request};

/// Share of an earlier turn's tokens that is assumed to be cached when the index cannot confirm
/// them. The remainder allows for eviction and for changes at the end of the prompt.
const SENT_SHARE: f64 = 0.875;
/// Replaces `SENT_SHARE` at an engine with a slower tier, which keeps what the device evicts.
const SENT_SHARE_WITH_SLOWER_TIER: f64 = 0.99;
/// Share of the tokens beyond the index lookup that the cost estimate treats as cached on a hinted
/// engine when no match supports the hint. These tokens are not reported to the caller as cached.
const PREFERRED_SHARE: f64 = 0.5;

impl Chooser<'_> {
    /// Returns the hints for preferring an engine: the caller's, this scheduler's own, or both.
    pub(super) fn hints(&self) -> [Option<Hint>; 2] {
        let request = &self.pending.request;
        let Some(turn) = self.last_turn else {
            return [request.hint, None];
        };
        // Unrelated prompts may share a conversation key, and must not all go to one engine. While
        // the last turn is unanswered, this request cannot be the next turn, so it counts as
        // related only if the two prompts have about the same length.
        let shorter = f64::from(turn.tokens.min(request.tokens));
        let is_as_long = shorter >= SENT_SHARE * f64::from(turn.tokens.max(request.tokens));
        let is_related = is_as_long || !self.situation.ledger.is_unanswered(turn);
        let own = is_related.then_some(Hint::Sent(turn.engine, turn.tokens));
        match request.hint {
            // Branches of a conversation share a key and a prefix, and only the caller can
            // distinguish them. The scheduler's last turn may belong to another branch, so use it
            // only if it could be a turn that the caller missed: longer than the caller's last
            // turn, and no longer than this request.
            Some(Hint::Sent(_, sent)) => {
                let is_between = sent < turn.tokens && turn.tokens <= request.tokens;
                [request.hint, if is_between { own } else { None }]
            }
            Some(Hint::SentOnly(..)) => [request.hint, None],
            // Prefer the scheduler's own hint, because the scheduler sees the turns from all router
            // replicas.
            _ => [own, None],
        }
    }

    /// Returns the engines that served earlier turns and hold the looked-up part of the prompt on
    /// their host tier (CPU memory), each with its estimated cached length.
    ///
    /// The estimate matters when another engine pulls (fetches) the prefix: a pull transfers as
    /// much of the prompt as its source holds, even beyond the part that the index lookup covered.
    pub(super) fn hinted_host_prefixes(&self) -> impl Iterator<Item = (EngineId, u32)> {
        let Pending { request, offer, .. } = self.pending;
        let answered = request.known_tokens;
        let least = least_match_of_prefix(answered, request.prefix.block_size).max(1);
        let computing_turn = self
            .last_turn
            .filter(|turn| self.situation.ledger.is_unanswered(*turn));
        self.hints().into_iter().flatten().filter_map(move |hint| {
            let (Hint::Sent(engine, sent) | Hint::SentOnly(engine, sent)) = hint else {
                return None;
            };
            let end = sent.min(request.tokens);
            let is_computed = computing_turn.is_none_or(|turn| turn.engine != engine);
            let has_more =
                end > answered && is_computed && offer.host_prefixes.get(engine) >= least;
            has_more.then(|| (engine, expected_length(request, answered, end)))
        })
    }

    pub(super) fn apply_hints(&mut self) {
        let longest = self.longest_match();
        for hint in self.hints().into_iter().flatten() {
            self.apply_hint(hint, longest);
        }
    }

    /// Extends the hinted engine's match into the part of the prompt that the index lookup did not
    /// cover. `longest` is the longest match without hints.
    fn apply_hint(&mut self, hint: Hint, longest: u32) {
        let request = &self.pending.request;
        let (engine, end, reason) = match hint {
            Hint::Sent(engine, sent) | Hint::SentOnly(engine, sent) => {
                (engine, sent, Reason::SameConversation)
            }
            Hint::Agreed(engine) => (engine, request.tokens, Reason::ConversationHash),
        };
        let end = end.min(request.tokens);
        let answered = request.known_tokens.max(longest);
        let unknown = end.saturating_sub(answered);
        let least_match = |tokens| least_match_of_prefix(tokens, request.prefix.block_size);
        let mut engines = self.engines.iter_mut();
        let Some(priced) = engines.find(|priced| priced.engine == engine) else {
            return;
        };
        if reason == Reason::SameConversation && self.pending.offer.unseen_caches.contains(engine) {
            // The index cannot see this engine's cache. A prefix that another engine also caches is
            // widely used, so this engine has probably kept it too.
            let shared = longest.min(end);
            let share = if self.situation.ledger.engine(engine).has_slower_tier() {
                SENT_SHARE_WITH_SLOWER_TIER
            } else {
                SENT_SHARE
            };
            let expected = shared + (share * f64::from(end - shared)) as u32;
            priced.hinted = Some(reason);
            priced.cached = priced.cached.map(|tokens| tokens.max(expected));
            priced.assumed = priced.cached;
            return;
        }
        if unknown == 0 || priced.cached.all < least_match(longest) {
            return;
        }
        priced.hinted = Some(reason);
        let share_of_unknown = |share: f64| (share * f64::from(unknown)) as u32;
        let least = least_match(answered);
        if reason == Reason::ConversationHash || priced.cached.all < least {
            // Prefer the hinted engine even without a supporting match. A prefix that no engine
            // matches need not have been evicted: the chat template may render it differently now,
            // and a hybrid model keeps state only for the latest turns.
            let extra = share_of_unknown(PREFERRED_SHARE);
            priced.assumed = priced.cached.map(|tokens| tokens.saturating_add(extra));
            return;
        }
        let expected = expected_length(request, answered, end);
        let extended = |tokens: u32| {
            if tokens >= least {
                tokens.max(expected)
            } else {
                tokens
            }
        };
        priced.cached = priced.cached.map(extended);
        priced.assumed = priced.cached;
    }
}

/// Estimates how many tokens of an earlier turn of length `end` are cached, given that the first
/// `answered` are.
fn expected_length(request: &Request, answered: u32, end: u32) -> u32 {
    let unknown = end - answered;
    // The matched prefix and the rest of the turn were last used together. So if the prefix is the
    // larger part, the rest is probably cached too.
    if answered >= unknown {
        request.prefix.whole_blocks(end)
    } else {
        answered + (SENT_SHARE * f64::from(unknown)) as u32
    }
}
