//! The hashes by which a turn finds the previous turn of its conversation, even if the client has
//! changed a part of it.
//!
//! A turn repeats the previous request, and appends the model's answer and new input. So the parts
//! before its last answer correspond to the previous request. They are hashed in four ways, each of
//! which survives different edits:
//!
//! ```text
//!                 tools  system  user  answer  result  answer  result | answer  result
//! Whole           ├─────────────────────────────────────────────────┤
//! Dialogue                       ├──────────────────────────────────┤
//! LastExchange                                         ├────────────┤
//! LastAnswer                                           ├────┤
//! ```
//!
//! A first turn, a sub-task and a request for a title match no previous turn: they contain no
//! answer, or the messages before the answer differ. A retry or a new branch of turn 3 finds turn
//! 2, not the earlier version of turn 3.

use kvindex_engines::{RequestPart, Section};
use std::collections::HashSet;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// System prompts whose lengths differ by more than this factor suggest different tasks, such as
/// writing a title.
const MAX_SYSTEM_GROWTH: u64 = 2;
/// A turn must keep at least `1 / MAX_MESSAGES_PER_KEPT` of the previous turn's messages. Clearing
/// all tool results keeps about half; a summary that replaces the history keeps much less, and
/// starts a new conversation.
const MAX_MESSAGES_PER_KEPT: usize = 3;
/// Minimum size of the kept messages if there is no session id. Shorter ones, such as "OK" and "Go
/// on", may match by chance.
const MIN_KEPT_BYTES: u64 = 128;

/// The parts that a key covers, from the strongest evidence to the weakest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyParts {
    Whole,
    /// The messages. Survives changes to settings, tools and system prompts.
    Dialogue,
    /// The last answer and the input after it. Also survives changes to earlier messages, or their
    /// removal.
    LastExchange,
    /// The last answer alone. Also survives a change to the last input.
    LastAnswer,
}

/// The scope within which a previous turn is looked up.
#[derive(Debug, Clone, Copy)]
pub(super) struct TurnScope {
    /// A hash of the caller, and of the session id if there is one.
    pub(super) seed: u64,
    pub(super) has_session: bool,
}

/// One hash of a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct TurnKey {
    pub(super) anchor: KeyParts,
    pub(super) hash: u64,
}

/// Returns the index range of the last answer. An answer may span several messages, such as
/// reasoning and two tool calls.
pub(super) fn last_answer(parts: &[RequestPart]) -> Option<Range<usize>> {
    let end = parts.iter().rposition(|part| part.kind.is_answer())? + 1;
    let before = parts[..end].iter().rposition(|part| !part.kind.is_answer());
    Some(before.map_or(0, |position| position + 1)..end)
}

pub(super) fn sum_bytes<'a>(parts: impl IntoIterator<Item = &'a RequestPart>) -> u64 {
    parts.into_iter().map(|part| u64::from(part.bytes)).sum()
}

pub(super) fn parts_in_section(
    parts: &[RequestPart],
    section: Section,
) -> impl Iterator<Item = &RequestPart> {
    parts
        .iter()
        .filter(move |part| part.kind.section() == section)
}

/// Returns the messages of the conversation, which are the last parts.
pub(super) fn dialogue(parts: &[RequestPart]) -> &[RequestPart] {
    let start = parts.partition_point(|part| part.kind.section() != Section::Messages);
    &parts[start..]
}

impl TurnScope {
    /// Returns the keys of a request, strongest first. O(parts).
    pub(super) fn keys(self, parts: &[RequestPart]) -> Vec<TurnKey> {
        let messages = dialogue(parts);
        let answer = last_answer(messages);
        let mut keys = vec![self.key(KeyParts::Whole, parts)];
        if answer.is_some() || self.has_session {
            keys.push(self.key(KeyParts::Dialogue, messages));
        } else {
            // For a first turn without a session id, hash the system prompt too: many users send
            // the same first message, each with a system prompt of their own.
            let system_parts = parts_in_section(parts, Section::System).count();
            let start = parts.len() - messages.len() - system_parts;
            keys.push(self.key(KeyParts::Dialogue, &parts[start..]));
        }
        if let Some(answer) = answer {
            keys.push(self.key(KeyParts::LastExchange, &messages[answer.start..]));
            keys.push(self.key(KeyParts::LastAnswer, &messages[answer]));
        }
        keys
    }

    fn key(self, anchor: KeyParts, parts: &[RequestPart]) -> TurnKey {
        let mut hash = xxh3_64_with_seed(&[anchor as u8], self.seed);
        for part in parts {
            hash = xxh3_64_with_seed(&part.hash.to_le_bytes(), hash);
        }
        TurnKey { anchor, hash }
    }

    /// Returns true if `repeated`, the parts before a turn's last answer, can be an edited form of
    /// the request `earlier`. `anchor` is the kind of key on which the two matched. O(parts).
    pub(super) fn is_same_conversation(
        self,
        anchor: KeyParts,
        earlier: &[RequestPart],
        repeated: &[RequestPart],
    ) -> bool {
        match anchor {
            KeyParts::Whole => true,
            KeyParts::Dialogue => has_similar_system_prompt(earlier, repeated),
            KeyParts::LastExchange | KeyParts::LastAnswer => {
                has_similar_system_prompt(earlier, repeated)
                    && self.keeps_messages(earlier, repeated)
            }
        }
    }

    fn keeps_messages(self, earlier: &[RequestPart], repeated: &[RequestPart]) -> bool {
        let kept = kept_parts(earlier, repeated, Section::Messages);
        let keeps_enough = kept.len() * MAX_MESSAGES_PER_KEPT >= dialogue(earlier).len();
        keeps_enough && (self.has_session || sum_bytes(&kept) >= MIN_KEPT_BYTES)
    }
}

/// Returns true if the system prompt has about the same length, or has kept half of its text.
fn has_similar_system_prompt(earlier: &[RequestPart], repeated: &[RequestPart]) -> bool {
    let old_bytes = sum_bytes(parts_in_section(earlier, Section::System));
    let new_bytes = sum_bytes(parts_in_section(repeated, Section::System));
    if old_bytes.max(new_bytes) <= MAX_SYSTEM_GROWTH * old_bytes.min(new_bytes) {
        return true;
    }
    2 * sum_bytes(&kept_parts(earlier, repeated, Section::System)) > old_bytes
}

/// Returns the parts in a section of `earlier` that also appear in `repeated`, at any position.
fn kept_parts(
    earlier: &[RequestPart],
    repeated: &[RequestPart],
    section: Section,
) -> Vec<RequestPart> {
    let hashes: HashSet<u64> = parts_in_section(repeated, section)
        .map(|part| part.hash)
        .collect();
    let kept = parts_in_section(earlier, section).filter(|part| hashes.contains(&part.hash));
    kept.copied().collect()
}
