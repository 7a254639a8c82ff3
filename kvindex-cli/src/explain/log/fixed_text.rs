//! Finds *fixed text* behind changing text: what nearly all first turns of an application have, but
//! only after the point at which they differ.
//!
//! ```text
//! task  review 1  answer format        The format is in each request, and never reused.
//! task  review 2, a longer one  answer format
//! ```
//!
//! A log does not name its applications. So the *application* of a passage is all first turns that
//! begin like those with the passage: here, with the task. A retrieved document is in few of them,
//! and an instruction in nearly all. If too few have it, the same test applies to each way in which
//! they go on, because two applications may share an instruction.
//!
//! A passage of 16 tokens is fixed if four fifths of its application have it behind their prefix.
//! It must also be frequent: in 16 first turns, or in half of those of a shorter log, but at least
//! four. The report names the fixed text if it is a tenth of what its application computes.
//!
//! Time is O(tokens) after sorting the first turns. The counters take 2 bytes for each token behind
//! a prefix.

use foldhash::HashMap;
use std::collections::BTreeMap;
use std::ops::Range;

use super::history::{PromptHistory, hash};

/// Tokens of a passage.
const PASSAGE: usize = 16;
/// Share of an application's first turns that must have a passage. With a half, documents from a
/// small collection would count.
const MIN_SHARE: f64 = 0.8;
/// A passage is *frequent* if this many first turns have it, or half of those in a short log. Fewer
/// often begin with the same document, and share another by chance.
const MIN_HOLDERS: usize = 16;
const MIN_HOLDERS_IN_SHORT_LOG: usize = 4;

/// A first turn: its position in the log, and the length of its known prefix.
#[derive(Debug, Clone, Copy)]
pub(super) struct FirstTurn {
    pub(super) request: usize,
    pub(super) prefix: usize,
}

/// The text of frequent passages behind the prefixes.
#[derive(Debug, Default)]
pub(super) struct FrequentText {
    /// Maps each request to its ranges of such text, each with an earlier request that had it.
    pub(super) repeats: BTreeMap<usize, Vec<(usize, Range<usize>)>>,
    pub(super) fixed: Vec<FixedText>,
}

/// The fixed text of one application.
#[derive(Debug)]
pub(super) struct FixedText {
    /// All first turns of the application.
    pub(super) requests: Vec<usize>,
    /// Maps each request that has fixed text behind its prefix to the ranges of that text.
    pub(super) ranges: BTreeMap<usize, Vec<Range<usize>>>,
}

/// What the first turns with a frequent passage show.
#[derive(Debug, Clone)]
struct FrequentPassage {
    first_request: usize,
    /// The applications in which it is fixed text.
    applications: Vec<Range<usize>>,
}

/// The first turns, sorted so that those with a common beginning are neighbours. A *rank* is a
/// position in this list, so an application is a range of ranks.
struct SortedTurns<'a> {
    history: &'a PromptHistory,
    turns: Vec<FirstTurn>,
    min_holders: usize,
}

/// Returns the frequent text of a log, and the part of it that is fixed.
pub(super) fn find(history: &PromptHistory, mut turns: Vec<FirstTurn>) -> FrequentText {
    turns.sort_by_key(|turn| history.sketch(turn.request));
    let sorted = SortedTurns {
        history,
        min_holders: (turns.len() / 2).clamp(MIN_HOLDERS_IN_SHORT_LOG, MIN_HOLDERS),
        turns,
    };
    let frequent = sorted.frequent_passages();
    let mut text = FrequentText::default();
    if frequent.is_empty() {
        return text;
    }
    let mut applications = BTreeMap::<(usize, usize), FixedText>::new();
    for (rank, turn) in sorted.turns.iter().enumerate() {
        for (start, passage) in sorted.passages(*turn) {
            let Some(passage) = frequent.get(&passage) else {
                continue;
            };
            let tokens = start..start + PASSAGE;
            if passage.first_request != turn.request {
                let repeats = text.repeats.entry(turn.request).or_default();
                match repeats.last_mut() {
                    Some((_, last)) if last.end >= start => last.end = tokens.end,
                    _ => repeats.push((passage.first_request, tokens.clone())),
                }
            }
            let Some(ranks) = passage
                .applications
                .iter()
                .find(|ranks| ranks.contains(&rank))
            else {
                continue;
            };
            let fixed = applications.entry((ranks.start, ranks.end));
            let fixed = fixed.or_insert_with(|| FixedText {
                requests: ranks.clone().map(|rank| sorted.request(rank)).collect(),
                ranges: BTreeMap::new(),
            });
            let ranges = fixed.ranges.entry(turn.request).or_default();
            match ranges.last_mut() {
                Some(last) if last.end >= start => last.end = tokens.end,
                _ => ranges.push(tokens),
            }
        }
    }
    text.fixed = applications.into_values().collect();
    text
}

impl SortedTurns<'_> {
    fn request(&self, rank: usize) -> usize {
        self.turns[rank].request
    }

    /// Returns the start and the hash of each passage behind a turn's prefix.
    fn passages(&self, turn: FirstTurn) -> impl Iterator<Item = (usize, u64)> {
        let (namespace, sketch) = self.history.sketch(turn.request);
        let passages = sketch[turn.prefix..].windows(PASSAGE);
        (turn.prefix..).zip(passages.map(move |passage| hash((namespace, passage))))
    }

    fn frequent_passages(&self) -> HashMap<u64, FrequentPassage> {
        // All passages of one text have the same holders.
        let mut by_holders = HashMap::<Vec<u32>, FrequentPassage>::default();
        let mut frequent = HashMap::default();
        for (passage, holders) in self.holders() {
            if holders.len() < self.min_holders {
                continue;
            }
            let known = by_holders.entry(holders).or_insert_with_key(|holders| {
                let requests = holders.iter().map(|rank| self.request(*rank as usize));
                FrequentPassage {
                    first_request: requests.min().unwrap_or_default(),
                    applications: self.applications(holders),
                }
            });
            frequent.insert(passage, known.clone());
        }
        frequent
    }

    /// Maps at least the frequent passages to the ranks of the turns that have them. Most passages
    /// occur once, so shared counters filter them out first.
    fn holders(&self) -> HashMap<u64, Vec<u32>> {
        let behind_prefix =
            |turn: &FirstTurn| self.history.sketch(turn.request).1.len() - turn.prefix;
        let slots = 1 + 2 * self.turns.iter().map(behind_prefix).sum::<usize>();
        let mut counters = vec![0_u8; slots];
        for (_, passage) in self.turns.iter().flat_map(|turn| self.passages(*turn)) {
            let counter = &mut counters[passage as usize % slots];
            *counter = counter.saturating_add(1);
        }
        let mut holders = HashMap::<u64, Vec<u32>>::default();
        for (rank, turn) in (0..).zip(&self.turns) {
            for (_, passage) in self.passages(*turn) {
                if usize::from(counters[passage as usize % slots]) < self.min_holders {
                    continue;
                }
                let ranks = holders.entry(passage).or_default();
                if ranks.last() != Some(&rank) {
                    ranks.push(rank);
                }
            }
        }
        holders
    }

    /// Returns the applications in which nearly all turns are among `holders`.
    fn applications(&self, holders: &[u32]) -> Vec<Range<usize>> {
        let request = |rank: &u32| self.request(*rank as usize);
        let mut applications = Vec::new();
        let mut groups = vec![holders];
        while let Some(group @ [first, .., last]) = groups.pop() {
            let length = self.history.common_prefix(request(first), request(last));
            let ranks = self.ranks_with_opening(request(first), length);
            if group.len() as f64 >= MIN_SHARE * ranks.len() as f64 {
                applications.push(ranks);
                continue;
            }
            let next_token = |rank: &u32| self.history.sketch(request(rank)).1.get(length);
            let parts = group.chunk_by(|one, other| next_token(one) == next_token(other));
            groups
                .extend(parts.filter(|part| (self.min_holders..group.len()).contains(&part.len())));
        }
        applications
    }

    /// Returns the ranks of all turns that begin with the first `length` tokens of a request.
    fn ranks_with_opening(&self, request: usize, length: usize) -> Range<usize> {
        let opening = |request: usize| {
            let (namespace, sketch) = self.history.sketch(request);
            (namespace, &sketch[..length.min(sketch.len())])
        };
        let start = self
            .turns
            .partition_point(|turn| opening(turn.request) < opening(request));
        let end = self
            .turns
            .partition_point(|turn| opening(turn.request) <= opening(request));
        start..end
    }
}
