//! Detects text that repeats after different prefixes. This distinguishes a timestamp in a system
//! prompt, which prevents reuse of the rest of that prompt, from the end of the system prompt,
//! where requests differ anyway.
//! Texts are compared by their anchors; see [`AnchorHasher`].

use kvindex_core::SequenceHash;
use kvindex_engines::AnchorHasher;

/// Number of tokens to search after the point where a prompt diverges.
pub(super) const SEARCHED_TOKENS: usize = 512;
const TABLE_SLOTS: usize = 4096;
/// Minimum number of repeated anchors for a text to count as repeated: about 64 tokens.
const MIN_REPEATED_ANCHORS: usize = 8;

/// The difference between a repeated text's current and previous occurrence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RepeatCause {
    Prefix,
    Salt,
}

#[derive(Debug, Clone, Copy, Default)]
struct Anchor {
    text: u32,
    /// Sequence hash of the block in which the text ended.
    block: u32,
    salt: u32,
}

/// Fixed-size hash table of recent anchors. A new anchor overwrites the one in its slot.
#[derive(Debug, Default)]
pub(super) struct RepeatDetector(Vec<Anchor>);

impl RepeatDetector {
    /// Records tokens, each with the hash of its block. Returns a cause if most of the text was
    /// last seen in other blocks.
    pub(super) fn record(
        &mut self,
        tokens: impl Iterator<Item = (u32, SequenceHash)>,
        salt: u32,
    ) -> Option<RepeatCause> {
        self.0.resize(TABLE_SLOTS, Anchor::default());
        let mut hasher = AnchorHasher::default();
        let mut anchors = Vec::new();
        for (token, block) in tokens {
            if let Some(text) = hasher.push(token) {
                anchors.push(Anchor {
                    text,
                    block: block.0 as u32,
                    salt,
                });
            }
        }
        // A text that repeats within one prompt counts once.
        anchors.sort_by_key(|anchor| anchor.text);
        anchors.dedup_by_key(|anchor| anchor.text);
        let mut repeated = 0;
        let mut with_other_salt = 0;
        for anchor in &anchors {
            let before =
                std::mem::replace(&mut self.0[anchor.text as usize % TABLE_SLOTS], *anchor);
            if before.text == anchor.text && before.block != anchor.block {
                repeated += 1;
                with_other_salt += usize::from(before.salt != salt);
            }
        }
        let cause = if with_other_salt > repeated / 2 {
            RepeatCause::Salt
        } else {
            RepeatCause::Prefix
        };
        (repeated >= MIN_REPEATED_ANCHORS.max(anchors.len() / 2)).then_some(cause)
    }
}
