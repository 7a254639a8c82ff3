//! Finds the previous turn of each request, from the requests' fields alone.
//!
//! Most clients only append, so a hash finds their previous turn. If a proxy renews the ids of tool
//! calls, a hash of the messages' words does. The other clients still keep something that ties a turn
//! to the one before it:
//!
//! ```text
//! earlier turn       system  q1 a1 q2 a2 q3+rules
//!
//! the same input     system           a2 q3+rules  a3 q4   The client dropped or edited messages.
//! a part of it       system        q2 a2 q3        a3 q4   It adds rules only to the latest input.
//! the same answers   system  q1 a1 q2 a2 q3'       a3 q4   It rewrites the latest input entirely.
//! ```
//!
//! The rules must not link two conversations that share few-shot examples, a file or a "continue",
//! because their differences would then count as edits.

use foldhash::{HashMap, HashSet};
use kvindex_engines::fields::has_message_text;
use kvindex_engines::{PartKind, RequestPart, Section};

use super::history::hash;
use super::words;
use crate::explain::changes::ComparedRequest;
use crate::explain::json::Json;

/// Maximum number of earlier requests that are considered as a request's previous turn.
const MAX_CANDIDATES: usize = 8;
/// Number of a request's latest unknown inputs that may be a rewritten one.
const MAX_REWRITTEN_INPUTS: usize = 4;
/// Shortest input that is recognized within a longer one. A shorter text may be there by chance.
const MIN_INPUT_BYTES: usize = 16;
/// Number of kept answers that show a conversation. Fewer may be few-shot examples from a pool.
const MIN_KEPT_ANSWERS: usize = 3;

/// The earlier requests that had a message.
#[derive(Clone, Copy)]
struct Holders {
    first: usize,
    latest: usize,
}

/// A request's place in its conversation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Turn {
    /// The request has no answers, or only few-shot examples.
    First,
    /// The request continues the one at this position.
    After(usize),
    /// The request continues one that was not found in the log.
    Unlinked,
}

impl Turn {
    pub(super) fn previous(self) -> Option<usize> {
        match self {
            Self::After(position) => Some(position),
            Self::First | Self::Unlinked => None,
        }
    }
}

/// Finds requests by the words of their messages.
#[derive(Default)]
struct Dialogues {
    /// Maps the hash of each message to that of its words.
    words: HashMap<u64, u64>,
    /// Maps the words of all messages to the latest request with answers that had them.
    requests: HashMap<u64, usize>,
}

impl Dialogues {
    /// Adds a request, and returns the one whose messages had the same words as its own before the
    /// last answer.
    fn add(&mut self, position: usize, request: &ComparedRequest) -> Option<usize> {
        request.previous_turn?;
        let mut dialogue = 0;
        let mut before_last_answer = 0;
        let mut is_in_answer = false;
        for part in messages(request) {
            if part.kind.is_answer() && !is_in_answer {
                before_last_answer = dialogue;
            }
            is_in_answer = part.kind.is_answer();
            let words = self.words.entry(part.hash);
            let words = words.or_insert_with(|| words::message_hash(request, *part));
            dialogue = hash((dialogue, *words));
        }
        let previous = self.requests.get(&before_last_answer).copied();
        self.requests.insert(dialogue, position);
        previous
    }
}

/// Tells the first turns from those whose previous turn was not found. An answer counts as a
/// few-shot example if different requests without a previous turn have it.
pub(super) fn classify(
    requests: &[&ComparedRequest],
    previous_turns: &[Option<usize>],
) -> Vec<Turn> {
    let answers = |position: usize| {
        let parts = requests[position].parts.iter();
        parts
            .filter(|part| part.kind.is_answer())
            .map(|part| part.hash)
    };
    let mut first_holders = HashMap::<u64, u64>::default();
    let mut examples = HashSet::default();
    for position in (0..requests.len()).filter(|position| previous_turns[*position].is_none()) {
        // A copy of a request may have another model.
        let messages = messages(requests[position]).iter();
        let request = hash(messages.map(|part| part.hash).collect::<Vec<_>>());
        for answer in answers(position) {
            if *first_holders.entry(answer).or_insert(request) != request {
                examples.insert(answer);
            }
        }
    }
    let turn = |(position, previous): (usize, &Option<usize>)| match previous {
        Some(previous) => Turn::After(*previous),
        None if answers(position).all(|answer| examples.contains(&answer)) => Turn::First,
        None => Turn::Unlinked,
    };
    previous_turns.iter().enumerate().map(turn).collect()
}

/// Returns for each request the position of the earlier request that it continues.
pub(super) fn previous_turns(requests: &[&ComparedRequest]) -> Vec<Option<usize>> {
    let mut by_hash = HashMap::<u64, usize>::default();
    let mut dialogues = Dialogues::default();
    let mut holders = HashMap::<u64, Holders>::default();
    let mut previous_turns = Vec::with_capacity(requests.len());
    for (position, request) in requests.iter().enumerate() {
        let with_same_words = dialogues.add(position, request);
        previous_turns.push(request.previous_turn.and_then(|hash| {
            let appends_to = by_hash.get(&hash).copied().or(with_same_words);
            appends_to.or_else(|| edited_turn(request, requests, &holders))
        }));
        by_hash.insert(request.hash, position);
        for part in request.parts.iter() {
            let new = Holders {
                first: position,
                latest: position,
            };
            holders.entry(part.hash).or_insert(new).latest = position;
        }
    }
    previous_turns
}

/// Returns how well an order of requests fits their `previous_turns`. Turns that only append are
/// certain, so they count before the others.
pub(super) fn evidence_for_order(
    requests: &[&ComparedRequest],
    previous_turns: &[Option<usize>],
) -> (usize, usize) {
    let pairs = requests.iter().zip(previous_turns);
    let linked = pairs.filter_map(|(now, earlier)| Some((now, requests[(*earlier)?])));
    let appending = linked
        .clone()
        .filter(|(now, earlier)| now.previous_turn == Some(earlier.hash));
    (appending.count(), linked.count())
}

/// Returns the previous turn of a request that does not only append to it.
fn edited_turn(
    request: &ComparedRequest,
    requests: &[&ComparedRequest],
    holders: &HashMap<u64, Holders>,
) -> Option<usize> {
    let mut candidates = Vec::new();
    for part in request.parts.iter().rev() {
        if let Some(Holders { latest, .. }) = holders.get(&part.hash)
            && !candidates.contains(latest)
            && candidates.len() < MAX_CANDIDATES
        {
            candidates.push(*latest);
        }
    }
    let ranked = candidates.into_iter().filter_map(|position| {
        let pair = TurnPair::new(requests[position], request);
        let continues = pair.answers_the_same_input()
            || pair.keeps_the_answers(position, holders)
            || pair.answers_a_part_of_the_input();
        continues.then(|| (pair.kept_messages(), position))
    });
    ranked.max().map(|(_, position)| position)
}

/// A request, and an earlier one that may be its previous turn.
struct TurnPair<'a> {
    earlier: &'a ComparedRequest,
    earlier_hashes: HashSet<u64>,
    now: &'a ComparedRequest,
    /// The messages of `now` up to its last answer.
    history: &'a [RequestPart],
}

impl<'a> TurnPair<'a> {
    fn new(earlier: &'a ComparedRequest, now: &'a ComparedRequest) -> Self {
        let messages = messages(now);
        let last_answer = messages.iter().rposition(|part| part.kind.is_answer());
        Self {
            earlier,
            earlier_hashes: earlier.parts.iter().map(|part| part.hash).collect(),
            now,
            history: &messages[..last_answer.map_or(0, |last| last + 1)],
        }
    }

    fn is_kept(&self, part: &RequestPart) -> bool {
        self.earlier_hashes.contains(&part.hash)
    }

    fn kept_messages(&self) -> usize {
        self.history.iter().filter(|it| self.is_kept(it)).count()
    }

    /// Returns the last input of `earlier`, and the one directly before it, because some clients
    /// end each request with a message that they replace in the next.
    fn latest_inputs(&self) -> impl Iterator<Item = &RequestPart> {
        let latest = self.earlier.parts.iter().rev().take(2);
        latest.take_while(|part| is_input(part))
    }

    /// Returns false if the messages before an input of `now` are those of another conversation.
    /// Different conversations often share inputs, but the model writes new answers for each.
    fn may_lead_to(&self, input: usize) -> bool {
        let before = &self.history[..input];
        let Some(last_answer) = before.iter().rfind(|part| part.kind.is_answer()) else {
            // Many conversations begin with the same question, so accept only one new turn.
            let later = &self.history[input + 1..];
            return later
                .iter()
                .all(|part| !is_input(part) || self.is_kept(part));
        };
        // A client may have edited all answers, for example by stripping their reasoning.
        let earlier = messages(self.earlier);
        let is_same_input = |(now, earlier): (&RequestPart, &RequestPart)| {
            !is_input(now) || now.hash == earlier.hash
        };
        let has_same_inputs = (1..=2).contains(&earlier.len().saturating_sub(input))
            && before.iter().zip(earlier).all(is_same_input);
        self.is_kept(last_answer) || has_same_inputs
    }

    fn answers_the_same_input(&self) -> bool {
        self.latest_inputs().any(|input| {
            let found = self.history.iter().rposition(|it| it.hash == input.hash);
            found.is_some_and(|position| self.may_lead_to(position))
        })
    }

    fn answers_a_part_of_the_input(&self) -> bool {
        let latest = self.latest_inputs();
        let latest: String = latest.map(|part| text(self.earlier, part)).collect();
        let newest_first = self.history.iter().enumerate().rev();
        let unknown = newest_first.filter(|(_, part)| is_input(part) && !self.is_kept(part));
        unknown.take(MAX_REWRITTEN_INPUTS).any(|(position, part)| {
            let input = text(self.now, part);
            input.len() >= MIN_INPUT_BYTES && latest.contains(&input) && self.may_lead_to(position)
        })
    }

    /// Returns true if `now` adds one unknown answer directly after an answer that only `earlier`
    /// had, and lacks none of the later answers of `earlier`.
    fn keeps_the_answers(&self, earlier: usize, holders: &HashMap<u64, Holders>) -> bool {
        let answers = self.history.iter().filter(|part| part.kind.is_answer());
        let answers: Vec<_> = answers.collect();
        let Some(new) = answers.iter().position(|part| !self.is_kept(part)) else {
            return false;
        };
        let kept = answers.iter().filter(|part| self.is_kept(part)).count();
        if new == 0 || kept < MIN_KEPT_ANSWERS || holders.contains_key(&answers[new].hash) {
            return false;
        }
        let before_new = answers[new - 1].hash;
        let is_only_holder = |it: &Holders| it.first == earlier && it.latest == earlier;
        let earlier_parts = self.earlier.parts.iter().rev();
        let mut later_answers = earlier_parts
            .take_while(|part| part.hash != before_new)
            .filter(|part| part.kind.is_answer());
        holders.get(&before_new).is_some_and(is_only_holder)
            && later_answers.all(|part| answers.iter().any(|it| it.hash == part.hash))
    }
}

/// Returns true if the last text of `now` begins with that of `earlier`.
pub(super) fn extends_last_text(earlier: &ComparedRequest, now: &ComparedRequest) -> bool {
    let last_text = |request: &ComparedRequest| Some(text(request, request.parts.last()?));
    let texts = last_text(earlier).zip(last_text(now));
    texts.is_some_and(|(earlier, now)| now.starts_with(&earlier))
}

fn messages(request: &ComparedRequest) -> &[RequestPart] {
    let is_message = |part: &RequestPart| part.kind.section() == Section::Messages;
    let start = request.parts.iter().position(is_message);
    &request.parts[start.unwrap_or(request.parts.len())..]
}

fn is_input(part: &RequestPart) -> bool {
    matches!(
        part.kind,
        PartKind::User | PartKind::Input | PartKind::LaterSystem
    )
}

/// Returns the joined texts of a message.
fn text(request: &ComparedRequest, message: &RequestPart) -> String {
    fn append(value: &Json, joined: &mut String) {
        if let Json::Text(text) = value {
            joined.push_str(text);
        }
        let fields = value.fields().filter(|(name, _)| has_message_text(name));
        for inner in fields.map(|(_, inner)| inner).chain(value.items()) {
            append(inner, joined);
        }
    }
    let mut joined = String::new();
    if let Some(value) = request.value(Some(*message)) {
        append(&value, &mut joined);
    }
    joined
}
