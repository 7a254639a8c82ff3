//! Generates the texts of a load. The same passage and salt always produce the same text.

use serde_json::{Value, json};

use super::load::{Message, Passage};

/// Common words of four letters, each of which is one token for nearly all models.
const WORDS: [&str; 32] = [
    "time", "year", "work", "life", "hand", "part", "home", "word", "side", "head", "line", "city",
    "name", "team", "idea", "body", "face", "door", "game", "book", "room", "road", "food", "land",
    "tree", "fire", "star", "ship", "plan", "song", "wind", "rain",
];

#[derive(Debug, Clone, Copy)]
pub(super) struct TextWriter {
    pub(super) salt: u64,
    /// Tokens per word, as the engines' tokenizer counts them.
    pub(super) tokens_per_word: f64,
}

impl TextWriter {
    /// Returns the `messages` of a chat request.
    pub(super) fn messages(self, messages: &[Message]) -> Value {
        let written = messages.iter().map(|message| {
            let passages = message.passages.iter().map(|passage| self.text(*passage));
            json!({"role": message.role, "content": passages.into_iter().collect::<Vec<_>>().join(" ")})
        });
        written.collect()
    }

    /// Returns a chat of one message that shares no text with any other.
    pub(super) fn fresh_chat(tokens: u32, tokens_per_word: f64) -> Value {
        let writer = Self {
            salt: fastrand::u64(..),
            tokens_per_word,
        };
        writer.messages(&[Message::new("user", Passage { id: 0, tokens })])
    }

    pub(super) fn words(tokens: u32, tokens_per_word: f64) -> usize {
        (f64::from(tokens) / tokens_per_word).ceil() as usize
    }

    fn text(self, passage: Passage) -> String {
        let seed = xxhash_rust::xxh3::xxh3_64_with_seed(&passage.id.to_le_bytes(), self.salt);
        let mut random = fastrand::Rng::with_seed(seed);
        let count = Self::words(passage.tokens, self.tokens_per_word);
        (0..count)
            .map(|_| WORDS[random.usize(..WORDS.len())])
            .collect::<Vec<_>>()
            .join(" ")
    }
}

/// Returns random words, of about this many tokens for a real model.
#[must_use]
pub fn fresh_text(tokens: u32) -> String {
    let writer = TextWriter {
        salt: fastrand::u64(..),
        tokens_per_word: 1.0,
    };
    writer.text(Passage { id: 0, tokens })
}
