//! The scope in which blocks can match.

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
