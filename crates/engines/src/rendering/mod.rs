//! Has an engine convert a request to token ids, and token ids back to text.

pub(crate) mod detokenize;
pub(crate) mod render;
mod vllm_chat;
