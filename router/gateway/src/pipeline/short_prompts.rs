//! Decides which prompts are routed without token ids, because tokenizing would take longer than a
//! cache hit could save.
//!
//! The default limit of 2 KiB is about 500 tokens of English. An engine that computes 20,000 tokens
//! a second saves at most 25 ms by a match, and less in practice: a prefix that many prompts share
//! is soon cached everywhere, and a conversation stays at its engine without token ids too. A limit
//! of 1 KiB would miss the usual benchmark for short prompts, whose 256 tokens from
//! `vllm bench serve` can have about 1,700 bytes.
//!
//! The limit is a flag, `--short-prompt`. If it followed the engines' measured speed, whether a
//! prompt is matched would change with the load, and differ between replicas. A short prompt is not
//! rendered later either, because its next turn is either short too, or rendered anyway.

use kvindex_engines::{PartialPrompt, PromptRequest};

use super::candidates::EligibleEngines;
use super::length::PromptLength;
use super::request::ClientRequest;
use crate::records::{BlindReason, Coverage};

/// Default size below which a prompt is short: about 500 tokens, which a GPU computes in one step.
pub(super) const SHORT_PROMPT_BYTES: usize = 2 << 10;
/// A chat template adds at most this many tokens to a short text. Some add a whole system prompt.
const MAX_TEMPLATE_TOKENS: u64 = 1024;

/// Returns the outcome for a prompt that skips rendering because it has less than `short_bytes` to
/// match; `None` for any other prompt.
pub(super) fn outcome_without_rendering(
    request: &ClientRequest,
    prompt: &PromptRequest,
    engines: &EligibleEngines,
    short_bytes: usize,
) -> Option<Coverage> {
    let needs_engine = prompt.bytes_to_render().is_some();
    if !needs_engine || prompt.outline.rendered_end().bytes >= short_bytes {
        return None;
    }
    let length = PromptLength::at_most(prompt.most_tokens(None) + MAX_TEMPLATE_TOKENS);
    // Tokenize a prompt that may exceed some engines' context length, because only its token count
    // shows which engines accept it.
    if !engines.length_limits(request, length).is_empty() {
        return None;
    }
    // An engine may have cached the media and what follows, so this prompt is not short.
    if prompt.partial == Some(PartialPrompt::BeforeMedia) {
        return Some(Coverage::Blind(BlindReason::Multimodal));
    }
    Some(Coverage::TooShort)
}
