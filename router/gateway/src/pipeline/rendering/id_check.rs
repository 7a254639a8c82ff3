//! Decides whether the rendered ids of one request were its engine's prompt.
//!
//! A short match alone proves nothing, because an eviction, a drain or a restart causes one too. So
//! only the engine's own counts in the response show that ids were wrong:
//!
//! | the engine counts | verdict |
//! |---|---|
//! | a prompt of clearly another length than the ids | wrong |
//! | a prompt of slightly another length, and the earlier turns did not match | wrong, unless they have matched with that difference |
//! | the previous turn as cached, although it did not match | wrong |
//! | anything else, and the earlier turns matched | right |
//!
//! Other requests, and all whose response has no usage, have no verdict.

use kvindex_scheduler::internal::least_match_of_prefix;
use std::sync::{Arc, OnceLock};

use super::id_credit::IdCredit;

/// Lengths that differ by at most this many tokens may differ only in the template's last tokens,
/// which shorten no match.
const MAX_SUFFIX_TOKENS: u64 = 64;

/// Collects the evidence about one request's ids. Dropping it charges the verdict to the caller's
/// credit, because a background render call may end before or after the response.
#[derive(Debug)]
pub(in crate::pipeline) struct IdCheck {
    credit: Arc<IdCredit>,
    rendered_tokens: OnceLock<u64>,
    served: OnceLock<ServedPrompt>,
}

/// What the index and the engine have said about a prompt.
#[derive(Debug, Clone, Copy)]
pub(in crate::pipeline) struct ServedPrompt {
    /// `None` in a conversation's first turn, which no engine needs to have cached.
    pub(in crate::pipeline) history: Option<HistoryMatch>,
    /// The engine's count of the whole prompt.
    pub(in crate::pipeline) prompt_tokens: Option<u64>,
    /// The engine's count of its cache hit.
    pub(in crate::pipeline) cached_tokens: Option<u64>,
}

/// The match of a conversation's earlier turns at the chosen engine. Lengths are in tokens.
#[derive(Debug, Clone, Copy)]
pub(in crate::pipeline) struct HistoryMatch {
    /// The part of the query that belongs to earlier turns.
    pub(in crate::pipeline) queried: u64,
    /// The index's match. Only this confirms ids.
    pub(in crate::pipeline) matched: u64,
    /// The node's expected hit. It also includes prompts that the node has just routed to the
    /// engine, even if their ids are wrong.
    pub(in crate::pipeline) expected: u64,
    pub(in crate::pipeline) block_size: u32,
    /// Whether right ids would have predicted the engine's hit: its stream is `live` and shows all
    /// tiers, and the query includes the previous turn. An older turn may be gone while a later one is cached, because a
    /// hybrid model keeps only its latest states, and a template may rewrite earlier turns.
    pub(in crate::pipeline) is_exact: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum IdVerdict {
    /// The ids matched, although their number differs by so many tokens from the engine's.
    Right {
        difference: u64,
    },
    Wrong,
}

impl IdCheck {
    pub(super) fn new(credit: Arc<IdCredit>) -> Arc<Self> {
        Arc::new(Self {
            credit,
            rendered_tokens: OnceLock::new(),
            served: OnceLock::new(),
        })
    }

    /// Records the number of token ids of the whole prompt.
    pub(super) fn record_rendered(&self, tokens: u64) {
        self.rendered_tokens.get_or_init(|| tokens);
    }

    /// Records the response of the engine that served the request.
    pub(in crate::pipeline) fn record_served(&self, served: ServedPrompt) {
        self.served.get_or_init(|| served);
    }
}

impl Drop for IdCheck {
    fn drop(&mut self) {
        let Some(served) = self.served.get() else {
            return;
        };
        let rendered_tokens = self.rendered_tokens.get().copied();
        match served.verdict(rendered_tokens, self.credit.harmless_difference()) {
            Some(IdVerdict::Right { difference }) => self.credit.record_right(difference),
            Some(IdVerdict::Wrong) => self.credit.record_wrong(),
            None => {}
        }
    }
}

impl ServedPrompt {
    fn verdict(&self, rendered_tokens: Option<u64>, harmless_difference: u64) -> Option<IdVerdict> {
        let difference = match (rendered_tokens, self.prompt_tokens) {
            (Some(rendered), Some(counted)) => rendered.abs_diff(counted),
            _ => 0,
        };
        if difference > MAX_SUFFIX_TOKENS {
            return Some(IdVerdict::Wrong);
        }
        let history = self.history?;
        let least_match = |tokens: u64| {
            let tokens = tokens.min(history.queried) as u32;
            u64::from(least_match_of_prefix(tokens, history.block_size))
        };
        if history.matched >= least_match(history.queried) {
            return Some(IdVerdict::Right { difference });
        }
        let cached_tokens = self.cached_tokens.unwrap_or(0);
        let is_unexpected_hit = history.is_exact && history.expected < least_match(cached_tokens);
        let is_suspicious = ![0, harmless_difference].contains(&difference);
        let is_unexpected_miss = history.expected < least_match(history.queried);
        (is_suspicious && is_unexpected_miss || is_unexpected_hit).then_some(IdVerdict::Wrong)
    }
}

#[cfg(test)]
mod tests {
    use super::IdVerdict::{Right, Wrong};
    use super::*;

    /// Returns a turn of 9,000 tokens that follows one of 8,000.
    fn later_turn(matched: u64, cached_tokens: Option<u64>) -> ServedPrompt {
        let history = HistoryMatch {
            queried: 8000,
            matched,
            expected: matched,
            block_size: 16,
            is_exact: true,
        };
        ServedPrompt {
            history: Some(history),
            prompt_tokens: Some(9000),
            cached_tokens,
        }
    }

    #[test]
    fn short_match_is_wrong_only_if_the_engine_contradicts_it() {
        let right = |difference| Some(Right { difference });
        for (name, matched, cached, rendered, expected) in [
            ("hit", 8000, Some(8000), Some(9000), right(0)),
            ("cached answer", 8000, Some(8900), None, right(0)),
            ("evicted", 0, Some(0), Some(9000), None),
            ("partly evicted", 4000, Some(4016), Some(9000), None),
            ("no counts", 0, None, None, None),
            ("other ids", 4000, Some(8000), Some(9000), Some(Wrong)),
            ("dropped field", 8000, None, Some(8800), Some(Wrong)),
            ("other first token", 0, None, Some(8999), Some(Wrong)),
            ("other last tokens", 8000, None, Some(8996), right(4)),
            (
                "evicted, with other last tokens",
                0,
                Some(0),
                Some(8996),
                None,
            ),
        ] {
            let verdict = later_turn(matched, cached).verdict(rendered, 4);
            assert_eq!(verdict, expected, "{name}");
        }
    }

    #[test]
    fn hit_that_right_ids_need_not_match_is_no_evidence() {
        let mut served = later_turn(0, Some(8000));
        let history = served.history.unwrap();
        let inexact = HistoryMatch {
            is_exact: false,
            ..history
        };
        let just_routed = HistoryMatch {
            expected: 8000,
            ..history
        };
        for history in [Some(inexact), Some(just_routed), None] {
            served.history = history;
            assert_eq!(served.verdict(Some(9000), 0), None, "{history:?}");
        }
    }
}
