//! Remembers the prompts of a log, to find their common prefixes and their repeats.
//!
//! Prefixes are found by a chain of hashes, as in an engine. Repeats are found by *winnowing*
//! (Schleimer, Wilkerson and Aiken, 2003): of any 33 consecutive *passages* of 32 tokens, the one
//! with the smallest hash is remembered. So two prompts with 64 common tokens remember a common
//! passage, wherever it lies. The repeat is then extended to both sides in the prompts' *sketches*,
//! which have one byte for each token.
//!
//! Time and memory are linear in the tokens. A new token takes about 4 bytes.

use foldhash::quality::FixedState;
use foldhash::{HashMap, HashSet};
use kvindex_client::v1;
use kvindex_core::query::Tokens;
use std::hash::{BuildHasher, Hash};
use std::ops::Range;

/// Prefixes are hashed in steps of this many tokens, the usual block size.
pub(super) const STEP: usize = 16;
/// Tokens of a passage. Shorter texts often repeat by chance.
const PASSAGE: usize = 32;
/// Number of consecutive passages of which at least one is remembered.
const WINDOW: usize = 33;
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

pub(super) fn hash(value: impl Hash) -> u64 {
    FixedState::default().hash_one(value)
}

/// What earlier prompts have of a prompt. Lengths are in tokens, and a prompt is named by its
/// position in the log.
pub(super) struct Reuse {
    pub(super) tokens: usize,
    /// Length of the longest known prefix.
    pub(super) prefix: usize,
    /// Length of the longest known prefix if salts are ignored.
    pub(super) unsalted_prefix: usize,
    /// The first prompt that had the unsalted prefix.
    pub(super) unsalted_partner: usize,
    /// The known text after `unsalted_prefix`, in order and without overlaps.
    pub(super) repeats: Vec<RepeatedText>,
}

/// A stretch of a prompt that an earlier one had too.
#[derive(Debug)]
pub(super) struct RepeatedText {
    pub(super) tokens: Range<usize>,
    /// The earlier prompt, and where the text begins there.
    pub(super) partner: usize,
    pub(super) partner_start: usize,
}

/// A prompt of the log. That of a skipped request is empty.
#[derive(Default)]
struct KnownPrompt {
    /// The hash of the model and the adapter.
    namespace: u64,
    salt: u64,
    sketch: Vec<u8>,
}

struct Passage {
    start: usize,
    hash: u64,
}

#[derive(Clone, Copy)]
struct Occurrence {
    prompt: u32,
    start: u32,
}

#[derive(Default)]
pub(super) struct PromptHistory {
    prompts: Vec<KnownPrompt>,
    /// Maps each prefix, hashed without its salt, to the first prompt that had it.
    prefixes: HashMap<u64, u32>,
    /// Hashes of prefix and salt, for the salts of later prompts that differ from the first one's.
    other_salts: HashSet<u64>,
    /// Maps each passage to the latest prompt that had it.
    passages: HashMap<u64, Occurrence>,
}

impl PromptHistory {
    /// Compares a prompt with all earlier ones of its model and adapter, and adds it. Positions
    /// must ascend.
    pub(super) fn add(&mut self, position: usize, prompt: &v1::Prompt) -> Reuse {
        let tokens = tokens_with_media(prompt);
        let known = KnownPrompt {
            namespace: hash((&prompt.model, &prompt.lora_name)),
            salt: hash(&prompt.cache_salt),
            sketch: tokens.iter().map(|token| sketch_byte(*token)).collect(),
        };
        self.prompts.resize_with(position, KnownPrompt::default);
        let mut reuse = self.add_prefixes(&known, &tokens);
        let passages = known.passages(0);
        reuse.repeats = self.repeats(&known, reuse.unsalted_prefix, &passages, &self.passages);
        self.passages.extend(occurrences(position, &passages));
        self.prompts.push(known);
        reuse
    }

    fn add_prefixes(&mut self, prompt: &KnownPrompt, tokens: &[u32]) -> Reuse {
        let position = self.prompts.len() as u32;
        let mut reuse = Reuse {
            tokens: tokens.len(),
            prefix: 0,
            unsalted_prefix: 0,
            unsalted_partner: 0,
            repeats: Vec::new(),
        };
        let mut prefix = prompt.namespace;
        for step in tokens.chunks_exact(STEP) {
            prefix = hash((prefix, step));
            let first = *self.prefixes.entry(prefix).or_insert(position) as usize;
            let Some(earlier) = self.prompts.get(first) else {
                continue;
            };
            reuse.unsalted_prefix += STEP;
            reuse.unsalted_partner = first;
            if earlier.salt == prompt.salt || !self.other_salts.insert(hash((prefix, prompt.salt)))
            {
                reuse.prefix += STEP;
            }
        }
        if reuse.unsalted_prefix > 0 {
            let start = reuse.unsalted_prefix;
            let partner = &self.prompts[reuse.unsalted_partner];
            let in_last_step = common_start(&prompt.sketch[start..], &partner.sketch[start..]);
            reuse.unsalted_prefix += in_last_step.min(STEP - 1);
            if reuse.prefix == start {
                reuse.prefix = reuse.unsalted_prefix;
            }
        }
        reuse
    }

    /// Returns the text of `prompt` from token `start` on that has a passage in `known`.
    fn repeats(
        &self,
        prompt: &KnownPrompt,
        start: usize,
        passages: &[Passage],
        known: &HashMap<u64, Occurrence>,
    ) -> Vec<RepeatedText> {
        let own = &prompt.sketch;
        let mut repeats = Vec::new();
        let mut covered = start;
        for passage in passages {
            let end = passage.start + PASSAGE;
            if end <= covered {
                continue;
            }
            let Some(found) = known.get(&passage.hash) else {
                continue;
            };
            let partner = found.prompt as usize;
            let other = &self.prompts[partner].sketch;
            let other_end = found.start as usize + PASSAGE;
            let before = common_end(&own[covered..end], &other[..other_end]);
            covered = end + common_start(&own[end..], &other[other_end..]);
            repeats.push(RepeatedText {
                tokens: end - before..covered,
                partner,
                partner_start: other_end - before,
            });
        }
        repeats
    }

    /// Returns the text of `request` from token `start` on that `partner` had after their common
    /// prefix. Unlike [`Reuse::repeats`], this does not depend on the prompts in between.
    pub(super) fn moved_text(
        &self,
        partner: usize,
        request: usize,
        start: usize,
    ) -> Vec<Range<usize>> {
        let own = &self.prompts[request];
        let partners = self.prompts[partner].passages(self.common_prefix(partner, request));
        if partners.is_empty() {
            return Vec::new();
        }
        let known = occurrences(partner, &partners).collect();
        let repeats = self.repeats(own, start, &own.passages(start), &known);
        repeats.into_iter().map(|repeat| repeat.tokens).collect()
    }

    /// Returns the hash of a prompt's model and adapter, and its sketch. That of a skipped request is
    /// empty.
    pub(super) fn sketch(&self, prompt: usize) -> (u64, &[u8]) {
        let known = &self.prompts[prompt];
        (known.namespace, &known.sketch)
    }

    /// Returns the length of two prompts' common prefix. It is too long in one of 256 cases.
    pub(super) fn common_prefix(&self, one: usize, other: usize) -> usize {
        common_start(&self.prompts[one].sketch, &self.prompts[other].sketch)
    }
}

impl KnownPrompt {
    /// Returns the passages to remember from token `start` on, in order.
    fn passages(&self, start: usize) -> Vec<Passage> {
        // Each byte is shifted out of the rolling hash after one passage.
        let mut rolling = 0_u64;
        let ranks = self.sketch[start..].iter().map(|byte| {
            rolling = (rolling << (64 / PASSAGE)).wrapping_add(u64::from(*byte) + 1);
            rolling.wrapping_mul(MULTIPLIER)
        });
        let ranks: Vec<u64> = ranks.collect();
        let ranks = ranks.get(PASSAGE - 1..).unwrap_or_default();
        let mut chosen: Vec<usize> = Vec::new();
        for last in WINDOW - 1..ranks.len() {
            let first = last + 1 - WINDOW;
            match chosen.last() {
                Some(&smallest) if smallest >= first && ranks[smallest] <= ranks[last] => {}
                Some(&smallest) if smallest >= first => chosen.push(last),
                _ => chosen.extend((first..=last).rev().min_by_key(|at| ranks[*at])),
            }
        }
        let passage = |start: usize| Passage {
            start,
            hash: hash((self.namespace, &self.sketch[start..start + PASSAGE])),
        };
        chosen.iter().map(|at| passage(start + at)).collect()
    }
}

/// Returns the entries of a prompt's passages. They are reversed, so that a passage that repeats
/// within the prompt keeps its first position.
fn occurrences(prompt: usize, passages: &[Passage]) -> impl Iterator<Item = (u64, Occurrence)> {
    passages.iter().rev().map(move |passage| {
        let occurrence = Occurrence {
            prompt: prompt as u32,
            start: passage.start as u32,
        };
        (passage.hash, occurrence)
    })
}

fn sketch_byte(token: u32) -> u8 {
    (u64::from(token).wrapping_mul(MULTIPLIER) >> 56) as u8
}

fn common_start(one: &[u8], other: &[u8]) -> usize {
    let pairs = one.iter().zip(other);
    pairs.take_while(|(one, other)| one == other).count()
}

fn common_end(one: &[u8], other: &[u8]) -> usize {
    let pairs = one.iter().rev().zip(other.iter().rev());
    pairs.take_while(|(one, other)| one == other).count()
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
