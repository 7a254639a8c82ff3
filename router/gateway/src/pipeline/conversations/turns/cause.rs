//! Computes how many tokens of the previous turn's prompt a turn failed to reuse, and attributes
//! the loss to one cause.
//!
//! The loss follows from the engine's token counts. For example, the previous prompt had 18,000
//! tokens, and the engine reused 3,000 for this turn: 15,000 are lost. If `tools[6]` changed, and a
//! sixth of the previous request's text precedes it, that change explains the loss. Such positions
//! are estimated from bytes. They only select the cause, with wide margins, and never enter a
//! count.
//!
//! For the same reason, a loss is not split among several causes: the split would turn a count into
//! an estimate.

use kvindex_client::v1::{self, LossCause, PartEdit};
use kvindex_engines::{Edit, PartChange, PartKind, RequestPart, Section, changes};

use super::TokenCount;
use super::keys::{dialogue, last_answer, sum_bytes};

/// Losses up to this size are normal, because the next prompt renders the end of the previous one
/// differently.
const MIN_LOST_TOKENS: u64 = 128;
/// Approximate size of the largest blocks, those of hybrid models. Engines reuse only whole blocks.
const MAX_BLOCK_TOKENS: u64 = 2304;
/// An estimated loss counts only above `1 / MAX_TOKENS_PER_ESTIMATED` of the previous prompt's
/// tokens, which exceeds the estimate's own error.
const MAX_TOKENS_PER_ESTIMATED: u64 = 4;
/// Assumed upper bound on one text's tokens per byte, relative to the rest of its request.
const MAX_DENSITY: u64 = 2;
/// The order in which changed sections are considered as the cause. Settings come last, because
/// many do not affect the prompt.
const SUSPECTS: [Section; 4] = [
    Section::Tools,
    Section::System,
    Section::Messages,
    Section::Settings,
];

/// Where a turn was computed, compared with its previous turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TurnLocation {
    SameCache,
    /// The same engine, but it chose the rank itself.
    UnknownRank,
    /// Another engine or rank, although the previous one could serve.
    Detour,
    /// Another engine, because the previous one could not serve.
    Displaced,
}

/// The index's matches for a turn, in tokens.
#[derive(Debug, Clone, Copy)]
pub(super) struct IndexAnswer {
    /// The prefix of the prompt that the index was asked about.
    pub(super) queried: u64,
    /// The longest match that the scheduler expected at any engine; `None` unless the previous
    /// turn's engine publishes KV events.
    pub(super) best: Option<u64>,
    /// The expected match at the chosen engine; `None` unless that engine publishes KV events. Any
    /// part of `chosen` or `best` beyond the `queried` tokens is only an assumption.
    pub(super) chosen: Option<u64>,
    /// The part of `chosen` that the engine was to pull from another engine.
    pub(super) pulled: u64,
}

/// A turn that has ended, and its previous turn.
#[derive(Debug, Clone, Copy)]
pub(super) struct TurnPair<'a> {
    pub(super) previous: &'a [RequestPart],
    pub(super) previous_length: TokenCount,
    pub(super) next: &'a [RequestPart],
    pub(super) next_length: TokenCount,
    pub(super) reused: TokenCount,
    pub(super) location: TurnLocation,
    pub(super) index: Option<IndexAnswer>,
    /// The block size in tokens; `None` if the index did not answer.
    pub(super) block_tokens: Option<u64>,
}

impl TurnPair<'_> {
    /// Returns the loss, if any, with its `client` field unset. O(parts), but O(1) without a loss.
    pub(super) fn loss(&self) -> Option<v1::LostPrefix> {
        let counts = [self.previous_length, self.next_length, self.reused];
        let is_estimate = counts
            .iter()
            .any(|count| matches!(count, TokenCount::Estimated(_)));
        let lost = self.lost_tokens();
        let mut noise = MIN_LOST_TOKENS.max(self.block_tokens.unwrap_or(0));
        if is_estimate {
            noise = noise.max(self.reusable_tokens() / MAX_TOKENS_PER_ESTIMATED);
        }
        if lost <= noise {
            return None;
        }
        let mut loss = v1::LostPrefix {
            tokens: lost,
            estimated: is_estimate,
            ..v1::LostPrefix::default()
        };
        let found = changes(self.previous, self.next);
        if let Some(change) = self.change_to_blame(&found) {
            loss.set_cause(cause_for_section(change.section));
            loss.set_edit(edit_to_proto(change.edit));
            loss.part = change.path.to_string();
            return Some(loss);
        }
        if self.may_be_partial_block() {
            return None;
        }
        let cause = self.cause_besides(&found);
        // Do not report an estimated loss that has no known cause: the estimate is probably wrong.
        if is_estimate && cause == LossCause::Unexplained {
            return None;
        }
        loss.set_cause(cause);
        Some(loss)
    }

    /// Returns the tokens that could have been reused from the previous prompt, rounded down to
    /// whole blocks.
    fn reusable_tokens(&self) -> u64 {
        let tokens = self.previous_length.tokens().min(self.next_length.tokens());
        tokens - tokens % self.block_tokens.unwrap_or(1).max(1)
    }

    fn lost_tokens(&self) -> u64 {
        self.reusable_tokens().saturating_sub(self.reused.tokens())
    }

    /// Returns true if the block size is unknown and the loss may just be a final partial block. A
    /// block cannot be larger than the reused prefix.
    fn may_be_partial_block(&self) -> bool {
        self.block_tokens.is_none()
            && self.lost_tokens() < MAX_BLOCK_TOKENS.min(self.reused.tokens())
    }

    /// Returns an estimate of the tokens in the first `bytes` of the previous request.
    fn tokens_before(&self, bytes: u64) -> u64 {
        let share = bytes as f64 / sum_bytes(self.previous).max(1) as f64;
        (self.previous_length.tokens() as f64 * share) as u64
    }

    /// Returns the first change that may have affected the prompt, and that alone explains at least
    /// half of the loss.
    fn change_to_blame(&self, found: &[PartChange]) -> Option<PartChange> {
        let in_section = |section: Section| {
            found
                .iter()
                .find(|change| change.section == section)
                .copied()
        };
        let mut suspects = SUSPECTS.into_iter().filter_map(in_section);
        suspects.find(|change| self.may_have_broken(change) && self.explains_half(change))
    }

    /// Returns true if the change may have broken the prefix. It did not if the engine reused
    /// tokens far beyond it.
    fn may_have_broken(&self, change: &PartChange) -> bool {
        // Blame a changed setting only if both turns used the same cache. Another cache lacks the
        // prompt in any case.
        if change.section == Section::Settings && self.location != TurnLocation::SameCache {
            return false;
        }
        let end_bytes = if change.section == Section::Messages {
            change.bytes_before + sum_bytes(&change.previous)
        } else {
            // For a change outside the messages, take the end of all settings, tools and system
            // prompts, because chat templates print these in any order.
            sum_bytes(self.previous) - sum_bytes(dialogue(self.previous))
        };
        self.reused.tokens() <= MAX_DENSITY * self.tokens_before(end_bytes) + MIN_LOST_TOKENS
    }

    fn explains_half(&self, change: &PartChange) -> bool {
        let unchanged = self.tokens_before(change.bytes_before);
        let behind = self.previous_length.tokens().saturating_sub(unchanged);
        2 * behind >= self.lost_tokens()
    }

    /// Returns the cause of a loss that none of the changes explains.
    fn cause_besides(&self, found: &[PartChange]) -> LossCause {
        if self.has_failed_pull() {
            return LossCause::PullFailed;
        }
        match self.location {
            TurnLocation::Displaced => LossCause::EngineUnavailable,
            TurnLocation::UnknownRank => LossCause::Unexplained,
            TurnLocation::Detour if self.is_absent_everywhere() => self.cause_of_absence(found),
            TurnLocation::Detour => LossCause::Detour,
            TurnLocation::SameCache if self.index_doubts_eviction() => LossCause::Unexplained,
            TurnLocation::SameCache => self.cause_of_absence(found),
        }
    }

    /// Returns true if the plan included a pull whose success would have avoided at least half of
    /// the loss.
    fn has_failed_pull(&self) -> bool {
        let Some(index) = self.index else {
            return false;
        };
        let planned = index.chosen.unwrap_or(0);
        index.pulled > 0 && planned >= self.reused.tokens() + self.lost_tokens() / 2
    }

    /// Returns true if the index shows that the previous engine would not have helped.
    fn is_absent_everywhere(&self) -> bool {
        self.index
            .is_some_and(|index| index.best.is_some_and(|best| self.lacks(index, best)))
    }

    /// Returns true if the chosen engine's KV events contradict an eviction. They say nothing about
    /// the tokens beyond the queried prefix, which an engine evicts first.
    fn index_doubts_eviction(&self) -> bool {
        let Some(index) = self.index else {
            return false;
        };
        let Some(chosen) = index.chosen else {
            return false;
        };
        match self.reused {
            TokenCount::Counted(reused) => {
                chosen.min(index.queried) >= reused + self.lost_tokens() / 2
            }
            // The engine did not report its cached tokens, so the match is the only evidence and
            // must itself show the eviction.
            TokenCount::Estimated(_) => !self.lacks(index, chosen),
        }
    }

    /// Returns true if a match of `matched` tokens ends before the previous prompt does, and
    /// reusing it would have avoided less than half of the loss.
    fn lacks(&self, index: IndexAnswer, matched: u64) -> bool {
        let expected = index.queried.min(self.reusable_tokens());
        let is_short = matched + MIN_LOST_TOKENS < expected;
        is_short && matched < self.reused.tokens() + self.lost_tokens() / 2
    }

    /// Returns why the previous engine lacks the prompt: `Evicted`, or `Unexplained` if the prompt
    /// itself may have changed.
    fn cause_of_absence(&self, found: &[PartChange]) -> LossCause {
        let has_large_change = found.iter().any(|change| self.explains_half(change));
        let has_shrunk =
            found.is_empty() && self.next_length.tokens() < self.previous_length.tokens();
        if has_large_change || has_shrunk || self.may_be_rewritten() {
            return LossCause::Unexplained;
        }
        LossCause::Evicted
    }

    /// Returns true if the loss begins where a chat template may now render the previous request
    /// differently. After a new user message, templates drop earlier reasoning, or move text that
    /// they insert before the last user message. Many move a new system message to the top.
    fn may_be_rewritten(&self) -> bool {
        let input_start = last_answer(self.next).map_or(0, |answer| answer.end);
        let has_new = |kind| {
            self.next[input_start..]
                .iter()
                .any(|part| part.kind == kind)
        };
        if has_new(PartKind::LaterSystem) {
            return true;
        }
        if !has_new(PartKind::User) {
            return false;
        }
        let previous = self.previous;
        let first_thought = previous
            .iter()
            .position(|part| part.kind == PartKind::Reasoning);
        let last_user = previous
            .iter()
            .rposition(|part| part.kind == PartKind::User);
        // Ignore a user message of the first turn. An eviction also leaves the text before that
        // message cached, because conversations share it.
        let later_user = last_user.filter(|position| last_answer(&previous[..*position]).is_some());
        let Some(position) = first_thought.into_iter().chain(later_user).min() else {
            return false;
        };
        let unchanged = self.tokens_before(sum_bytes(&previous[..position]));
        self.reused.tokens() >= unchanged - unchanged / 4
    }
}

fn cause_for_section(section: Section) -> LossCause {
    match section {
        Section::Settings => LossCause::SettingChanged,
        Section::Tools => LossCause::ToolsChanged,
        Section::System => LossCause::SystemChanged,
        Section::Messages => LossCause::MessageChanged,
    }
}

fn edit_to_proto(edit: Edit) -> PartEdit {
    match edit {
        Edit::Changed => PartEdit::Changed,
        Edit::Added => PartEdit::Added,
        Edit::Removed => PartEdit::Removed,
        Edit::Reordered => PartEdit::Reordered,
    }
}
