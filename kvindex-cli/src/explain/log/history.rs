//! Remembers the prompts of a log by hashes: their prefixes, and their text at any position.
//!
//! Time and memory are linear in the tokens. A new token takes about 4 bytes.

use foldhash::quality::FixedState;
use foldhash::{HashMap, HashSet};
use kvindex_client::v1;
use kvindex_core::query::Tokens;
use kvindex_engines::AnchorHasher;
use std::hash::{BuildHasher, Hash};
use std::ops::Range;

/// Prefixes are compared in steps of this many tokens, the usual block size.
pub(super) const STEP: usize = 16;
/// Tokens before an anchor that identify its text. The anchor's own 16 often repeat by chance.
const PASSAGE: usize = 48;

pub(super) fn hash(value: impl Hash) -> u64 {
    FixedState::default().hash_one(value)
}

/// What earlier prompts have of a prompt. Lengths are in tokens, and prompts count from 0.
pub(super) struct Reuse {
    pub(super) tokens: usize,
    /// Length of the longest known prefix.
    pub(super) prefix: usize,
    /// Length of the longest known prefix if salts are ignored.
    pub(super) unsalted_prefix: usize,
    /// The first prompt that had the unsalted prefix.
    pub(super) unsalted_partner: usize,
    /// The known text after `unsalted_prefix`, in order.
    pub(super) repeats: Vec<RepeatedText>,
}

/// A stretch of a prompt that an earlier one had too.
pub(super) struct RepeatedText {
    pub(super) tokens: Range<usize>,
    /// The latest prompt with that text, and where the text begins there.
    pub(super) partner: usize,
    pub(super) partner_start: usize,
}

struct HashedPrompt {
    salt: u64,
    /// The hash of each prefix, with model and adapter, but without the salt.
    prefixes: Vec<u64>,
}

#[derive(Clone, Copy)]
struct Occurrence {
    prompt: u32,
    start: u32,
}

#[derive(Default)]
pub(super) struct PromptHistory {
    prompts: Vec<HashedPrompt>,
    /// Maps each prefix to the first prompt that had it.
    prefixes: HashMap<u64, u32>,
    /// Hashes of prefix and salt, for the salts of later prompts that differ from the first one's.
    other_salts: HashSet<u64>,
    /// Maps each passage to the latest prompt that had it.
    passages: HashMap<u64, Occurrence>,
}

impl PromptHistory {
    /// Compares a prompt with all earlier ones of its model and adapter, and adds it.
    pub(super) fn add(&mut self, prompt: &v1::Prompt) -> Reuse {
        let tokens = tokens_with_media(prompt);
        let namespace = hash((&prompt.model, &prompt.lora_name));
        let salt = hash(&prompt.cache_salt);
        let number = self.prompts.len() as u32;
        let mut reuse = Reuse {
            tokens: tokens.len(),
            prefix: 0,
            unsalted_prefix: 0,
            unsalted_partner: 0,
            repeats: Vec::new(),
        };
        let mut prefixes = Vec::with_capacity(tokens.len() / STEP);
        for step in tokens.chunks_exact(STEP) {
            let prefix = hash((prefixes.last().unwrap_or(&namespace), step));
            prefixes.push(prefix);
            let first = *self.prefixes.entry(prefix).or_insert(number) as usize;
            let Some(earlier) = self.prompts.get(first) else {
                continue;
            };
            reuse.unsalted_prefix += STEP;
            reuse.unsalted_partner = first;
            if earlier.salt == salt || !self.other_salts.insert(hash((prefix, salt))) {
                reuse.prefix += STEP;
            }
        }
        self.prompts.push(HashedPrompt { salt, prefixes });

        let passages = passages(namespace, &tokens);
        let reusable = passages.partition_point(|(start, _)| *start < reuse.unsalted_prefix);
        reuse.repeats = self.repeats(&passages[reusable..]);
        // In reverse, so that a text that repeats within the prompt keeps its first position.
        for &(start, passage) in passages.iter().rev() {
            self.passages.insert(
                passage,
                Occurrence {
                    prompt: number,
                    start: start as u32,
                },
            );
        }
        reuse
    }

    /// Joins consecutive passages that the same earlier prompt had.
    fn repeats(&self, passages: &[(usize, u64)]) -> Vec<RepeatedText> {
        let mut repeats: Vec<RepeatedText> = Vec::new();
        let mut previous_partner = None;
        for (start, passage) in passages {
            let found = self.passages.get(passage);
            let partner = found.map(|found| found.prompt);
            let continues = std::mem::replace(&mut previous_partner, partner) == partner;
            match (found, repeats.last_mut()) {
                (None, _) => {}
                (Some(_), Some(last)) if continues => last.tokens.end = start + PASSAGE,
                (Some(found), last) => {
                    // Passages overlap, but no token may count twice.
                    if let Some(last) = last {
                        last.tokens.end = last.tokens.end.min(*start);
                    }
                    repeats.push(RepeatedText {
                        tokens: *start..start + PASSAGE,
                        partner: found.prompt as usize,
                        partner_start: found.start as usize,
                    });
                }
            }
        }
        repeats
    }

    /// Returns the length of two prompts' common prefix, rounded down to a [`STEP`].
    pub(super) fn common_prefix(&self, one: usize, other: usize) -> usize {
        let pairs = self.prompts[one]
            .prefixes
            .iter()
            .zip(&self.prompts[other].prefixes);
        STEP * pairs.take_while(|(one, other)| one == other).count()
    }
}

/// Returns a prompt's tokens, with values of their own in place of each image's placeholders.
fn tokens_with_media(prompt: &v1::Prompt) -> Vec<u32> {
    let mut tokens = Tokens::LeBytes(&prompt.token_ids_le).to_vec();
    for item in &prompt.items {
        let placeholders = tokens.iter_mut().skip(item.offset as usize);
        for (token, position) in placeholders.zip(0..item.length) {
            *token = hash((&item.identifier, position)) as u32;
        }
    }
    tokens
}

/// Returns the start and the hash of the passage before every second anchor.
fn passages(namespace: u64, tokens: &[u32]) -> Vec<(usize, u64)> {
    let mut anchors = AnchorHasher::default();
    let mut passages = Vec::new();
    for (token, end) in tokens.iter().zip(1_usize..) {
        if anchors.push(*token).is_some_and(|anchor| anchor % 2 == 0)
            && let Some(start) = end.checked_sub(PASSAGE)
        {
            passages.push((start, hash((namespace, &tokens[start..end]))));
        }
    }
    passages
}
