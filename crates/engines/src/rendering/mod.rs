//! Has an engine convert a request to token ids, and token ids back to text.
//!
//! The engine gets the whole request. Chat templates, and the conversion of Messages and Responses,
//! change with every engine release, so a list of known fields would be wrong for most requests
//! with tools. Rendering only a conversation's new messages would be wrong too: a template is no
//! concatenation, and tokens can span the cut.

pub(crate) mod detokenize;
pub(crate) mod render;
mod vllm_chat;
