//! Rules for prompts whose block hashes are known only for a prefix: when to *render* the prompt
//! again (have an engine apply the chat template and tokenize it). Shared by gateways and the
//! routing benchmark.
//!
//! For example, a conversation grows by 5,000 tokens in each of 20 turns. Turns 1, 2, 4, 8 and 16
//! are rendered: 155,000 of the 1,050,000 tokens that are sent. Turn 15 is matched by the 40,000
//! tokens of turn 8.
//!
//! For a later turn, a known prefix that ends within the first turn, such as a system prompt, is
//! never enough for routing, because every engine may have it. A plain prompt has no recognisable
//! system prompt, so its known prefix must cover `LEAST_PERCENT` of it.
//!
//! # Why at a doubling
//!
//! Rendering a turn costs vLLM's API server as much as serving it, however little of it is new. So
//! rendering every turn would double that server's CPU time. With a doubling, any 20 or more equal
//! turns render less than a fifth of their tokens. Short conversations gain less, and each replica
//! renders for itself. A prefix that the chosen engine lacks is rendered again too, so while
//! engines evict most conversations, up to every second turn is rendered.
//!
//! A turn also waits for its token ids if it might exceed the limit of some engines, or if it
//! belongs to a branch of which the gateway knows only the trunk. A few wait so that a node that
//! has started after the engines can recover their prefixes, which needs queries with token ids.
//!
//! # Alternatives
//!
//! - Passing the ids on in `kv_transfer_params` would let the engine tokenize once. But each turn
//!   would wait for its rendering, vLLM 0.36 ignores the ids by default, and ids from an engine
//!   with another template would replace the prompt without a sign.
//! - With `return_token_ids`, the response would have the ids. But the gateway would have to remove
//!   them from every response, so a picker would have to see and change response bodies. Not every
//!   API and engine has that field.
//! - A long first turn of which only the system prompt is known could skip the wait. That gains
//!   nothing on average, and groups of equal prompts lose hits, because the scheduler does not see
//!   that they are equal.
//! - `vllm-rs render` is a faster render service, but its token ids differ from those of vLLM's
//!   Python frontend.

/// Length in tokens from which a prompt counts as long: an engine needs 6 ms or more to render it.
/// A shorter prompt is rendered before it is routed, even if its prefix is known.
pub const LONG_PROMPT_TOKENS: u32 = 2048;
/// A prompt is rendered again when it is this many times as long as its known prefix. All
/// renderings of a conversation then have at most twice the tokens of its last turn.
const GROWTH: u64 = 2;
/// Minimum share of the prompt, in percent, that a [`PartRelation::Other`] prefix must cover to be
/// used for routing. It is below half, so that a prompt that grows without new turns is rendered in
/// the background when it doubles, before routing would have to wait for the rendering.
const LEAST_PERCENT: u64 = 40;

/// The leading part of a request that was rendered for an earlier request. Both lengths use the
/// same unit, such as bytes of text.
#[derive(Debug, Clone, Copy)]
pub struct RenderedPart {
    /// The length of the part.
    pub length: u64,
    /// The length of the whole input that an engine would render.
    pub whole_length: u64,
    /// How the part relates to the request.
    pub relation: PartRelation,
    /// Whether the part was not found in the cache of an engine that had served a request
    /// containing it.
    pub was_missed: bool,
}

/// How a [`RenderedPart`] relates to its request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PartRelation {
    /// An earlier request of the same conversation.
    EarlierTurn,
    /// A part that ends before the conversation's first turn does, such as a system prompt. Its
    /// match says nothing about that turn.
    Opening,
    /// Anything else, such as a document before a new question, or the history that branches of a
    /// conversation share.
    Other,
}

/// When a long request with a known prefix is rendered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RenderTime {
    /// Before an engine is chosen, because the known prefix does not indicate where the prompt is
    /// cached.
    Now,
    /// After an engine is chosen, so that the conversation's next turns have a longer known prefix.
    Later,
    /// Not at all.
    Never,
}

impl RenderedPart {
    /// Returns when the request is rendered.
    #[must_use]
    pub fn render_time(self) -> RenderTime {
        let is_too_short = match self.relation {
            PartRelation::EarlierTurn => false,
            PartRelation::Opening => true,
            PartRelation::Other => 100 * self.length < LEAST_PERCENT * self.whole_length,
        };
        if is_too_short {
            return RenderTime::Now;
        }
        let is_outgrown = GROWTH * self.length <= self.whole_length;
        // Render again after a miss too: the known prefix may be out of date, because a template
        // now renders the earlier turns differently.
        if is_outgrown || self.was_missed {
            RenderTime::Later
        } else {
            RenderTime::Never
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the rendered tokens of a conversation whose turns have these lengths.
    fn rendered_tokens(lengths: &[u64]) -> u64 {
        let mut known = 0;
        let mut rendered = 0;
        for &whole_length in lengths {
            let part = RenderedPart {
                length: known,
                whole_length,
                relation: PartRelation::EarlierTurn,
                was_missed: false,
            };
            if part.render_time() != RenderTime::Never {
                known = whole_length;
                rendered += whole_length;
            }
            assert!(2 * known > whole_length, "half of each turn gets known");
        }
        rendered
    }

    #[test]
    fn twenty_turns_or_more_render_less_than_a_fifth_of_their_tokens() {
        for turns in 20..=200 {
            for first in (0..=100_000).step_by(500) {
                let lengths: Vec<_> = (1..=turns).map(|turn| first + 5000 * turn).collect();
                let sent: u64 = lengths.iter().sum();
                assert!(5 * rendered_tokens(&lengths) < sent, "{turns}, {first}");
            }
        }
    }

    #[test]
    fn only_an_uninformative_prefix_is_rendered_again() {
        use PartRelation::{EarlierTurn, Opening, Other};
        use RenderTime::{Later, Never, Now};
        for (length, relation, was_missed, expected) in [
            (51, EarlierTurn, false, Never),
            (51, Other, false, Never),
            (99, Opening, false, Now),
            (99, EarlierTurn, true, Later),
            (10, EarlierTurn, false, Later),
            (50, Other, false, Later),
            (39, Other, false, Now),
            (50, Opening, true, Now),
        ] {
            let part = RenderedPart {
                length,
                whole_length: 100,
                relation,
                was_missed,
            };
            assert_eq!(part.render_time(), expected, "{part:?}");
        }
    }
}
