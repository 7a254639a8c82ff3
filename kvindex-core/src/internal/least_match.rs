//! How long a match must be to show that an engine holds a prefix. The hit statistics and the
//! scheduler share this rule.

/// Maximum number of trailing chat-template blocks in a prompt that the next turn does not repeat.
pub const TEMPLATE_BLOCKS: u32 = 2;
/// Minimum allowance for the tokens that a chat template appends to a prompt. Matters with small
/// blocks.
const TEMPLATE_TOKENS: u32 = 64;
/// A prefix's length in tokens is estimated from its length in bytes, so it may be off by
/// `1 / POSITION_ERROR` of that length.
const POSITION_ERROR: u32 = 16;

/// Returns the minimum match that shows that an engine holds a prefix of `tokens`. All arguments
/// are in tokens.
#[must_use]
pub fn least_match_of_prefix(tokens: u32, block_size: u32) -> u32 {
    let template = TEMPLATE_TOKENS.max(block_size.saturating_mul(TEMPLATE_BLOCKS));
    tokens.saturating_sub(template.max(tokens / POSITION_ERROR))
}
