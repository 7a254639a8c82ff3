//! The scope in which blocks can match.
//!
//! The namespace has the properties that apply to every block of a prompt, such as the LoRA
//! adapter. Those that change single blocks, such as a salt or an image, are part of the block's
//! hash.
//!
//! Engines differ in which of these their events show, so one prompt has different hashes on
//! different engines. Each `HashScheme` is therefore a namespace of its own, and a query is hashed
//! once for each block size and scheme of its model.

use serde::{Deserialize, Serialize};
use std::sync::Arc;

use crate::hash::HashScheme;

/// Scope in which equal prompts have equal blocks. Blocks of different namespaces never match.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Namespace {
    /// Tenant of the workers.
    pub tenant: Arc<str>,
    /// Model name.
    pub model: Arc<str>,
    /// LoRA adapter name; `None` for the base model.
    pub lora: Option<Arc<str>>,
    /// Tokens per block.
    pub block_size: u32,
    /// What the block hashes cover besides tokens.
    pub scheme: HashScheme,
}
