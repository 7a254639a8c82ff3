//! Counts answers that equal the engine's own, answers that differ, and which of these are marked.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use kvindex_core::Doubt;

use super::ask::IndexResult;

/// Maximum number of unmarked differences to print.
const SHOWN: usize = 5;

/// Counts for one case, one query form and one view.
#[derive(Debug, Clone, Default)]
pub(super) struct Score {
    pub(super) answers: usize,
    /// Answers with more tokens than the engine has.
    pub(super) high: usize,
    /// Answers with fewer tokens than the engine has.
    pub(super) low: usize,
    /// Marked answers, whether they differ or not.
    pub(super) marked: usize,
    /// Answers that differ and have no mark that covers the difference.
    pub(super) wrong: usize,
    /// Names of all marks that occurred.
    pub(super) marks: BTreeSet<&'static str>,
    /// Number of answers that differ, by the marks that cover the difference.
    pub(super) doubts: BTreeMap<&'static str, usize>,
    first_wrong: Vec<String>,
}

impl Score {
    /// Counts one answer. `place` describes its position in the recording, for messages.
    pub(super) fn add(&mut self, ours: IndexResult, theirs: usize, place: impl Fn() -> String) {
        self.answers += 1;
        self.marked += usize::from(!ours.doubts.is_empty());
        self.marks.extend(ours.doubts.iter().map(Doubt::name));
        if ours.tokens == theirs {
            return;
        }
        self.high += usize::from(ours.tokens > theirs);
        self.low += usize::from(ours.tokens < theirs);
        let high = ours.tokens > theirs;
        let allows = |doubt: &Doubt| {
            if high {
                doubt.may_be_too_long()
            } else {
                doubt.may_be_too_short()
            }
        };
        let mut allowed = false;
        for doubt in ours.doubts.iter().filter(allows) {
            allowed = true;
            *self.doubts.entry(doubt.name()).or_default() += 1;
        }
        if !allowed {
            self.wrong += 1;
            if self.first_wrong.len() < SHOWN {
                self.first_wrong.push(format!(
                    "{}: {} tokens, the engine {theirs}",
                    place(),
                    ours.tokens
                ));
            }
        }
    }

    pub(super) fn differing(&self) -> usize {
        self.high + self.low
    }

    pub(super) fn exact(&self) -> usize {
        self.answers - self.differing()
    }

    /// Returns the counts in one line, followed by the first unmarked differences.
    pub(super) fn text(&self) -> String {
        let Self {
            answers,
            high,
            low,
            marked,
            wrong,
            marks,
            doubts,
            first_wrong,
        } = self;
        let mut text =
            format!("{answers} answers, {high} high, {low} low, {marked} marked, {wrong} wrong");
        let _ = write!(text, ", marks {marks:?}, differing {doubts:?}");
        for line in first_wrong {
            let _ = write!(text, "\n    {line}");
        }
        text
    }

    /// Returns the differences in the page's wording, or an empty text if there are none.
    pub(super) fn differences(&self) -> String {
        let counts = [(self.high, "too high"), (self.low, "too low")];
        let counts: Vec<String> = counts
            .iter()
            .filter(|(n, _)| *n > 0)
            .map(|(n, word)| format!("{n} {word}"))
            .collect();
        let doubts: Vec<String> = self.doubts.keys().map(|name| format!("`{name}`")).collect();
        if counts.is_empty() {
            String::new()
        } else {
            format!("{} ({})", counts.join(", "), doubts.join(", "))
        }
    }
}
