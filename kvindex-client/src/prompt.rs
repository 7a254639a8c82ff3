//! Prompts for queries. A prompt can be reused for any number of calls.

use kvindex_proto::v1;

/// A prompt given as token ids.
///
/// ```
/// use kvindex_client::PromptTokens;
///
/// let prompt = PromptTokens::new("llama", &[1, 2, 3]).with_tenant("acme").with_cache_salt("s").with_item("4f1c", 1, 2);
/// assert_eq!(prompt.message().token_ids_le.len(), 12);
/// ```
#[derive(Debug, Clone, PartialEq)]
pub struct PromptTokens {
    prompt: v1::Prompt,
}

/// A prompt given as block hashes.
///
/// ```
/// use kvindex_client::PromptHashes;
///
/// let prompt = PromptHashes::sequence("llama", 16, vec![0x4cf1, 0x77aa]);
/// assert_eq!(prompt.message().block_size, 16);
/// ```
#[derive(Debug, Clone, PartialEq)]
pub struct PromptHashes {
    prompt: v1::Prompt,
}

impl PromptTokens {
    /// Creates a prompt for `model`, the name registered by the workers. The tokens are sent
    /// packed, 4 bytes each.
    #[must_use]
    pub fn new(model: impl Into<String>, tokens: &[u32]) -> Self {
        let packed: Vec<u8> = tokens
            .iter()
            .flat_map(|token| token.to_le_bytes())
            .collect();
        let prompt = v1::Prompt {
            model: model.into(),
            token_ids_le: packed.into(),
            ..v1::Prompt::default()
        };
        Self { prompt }
    }

    /// Sets the tenant. The default is `default`.
    #[must_use]
    pub fn with_tenant(mut self, tenant: impl Into<String>) -> Self {
        self.prompt.tenant = tenant.into();
        self
    }

    /// Sets the LoRA adapter that the prompt runs with.
    #[must_use]
    pub fn with_lora(mut self, name: impl Into<String>) -> Self {
        self.prompt.lora_name = Some(name.into());
        self
    }

    /// Sets the cache salt, which separates this prompt's blocks from those of equal tokens with
    /// another salt (vLLM's `cache_salt`).
    #[must_use]
    pub fn with_cache_salt(mut self, salt: impl Into<String>) -> Self {
        self.prompt.cache_salt = Some(salt.into());
        self
    }

    /// Adds an image, audio clip or other multimodal item: its content hash, the position of its
    /// first placeholder token, and the number of placeholder tokens.
    #[must_use]
    pub fn with_item(mut self, identifier: impl Into<String>, offset: u64, length: u64) -> Self {
        self.prompt.items.push(v1::PromptItem {
            identifier: identifier.into(),
            offset,
            length,
        });
        self
    }

    /// Matches only workers with this block size, in tokens.
    #[must_use]
    pub fn with_block_size(mut self, tokens: u32) -> Self {
        self.prompt.block_size = tokens;
        self
    }

    /// Returns the prompt as a protocol message.
    #[must_use]
    pub fn message(&self) -> &v1::Prompt {
        &self.prompt
    }
}

impl PromptHashes {
    /// Creates a prompt from sequence hashes (XXH3-64, seed 1337, as in the Mooncake indexer
    /// standard), first to last, of blocks of `block_size` tokens.
    #[must_use]
    pub fn sequence(model: impl Into<String>, block_size: u32, hashes: Vec<u64>) -> Self {
        let prompt = v1::Prompt {
            model: model.into(),
            block_size,
            sequence_hashes: hashes,
            ..v1::Prompt::default()
        };
        Self { prompt }
    }

    /// Creates a prompt from the engine's own block hashes, first to last, of blocks of
    /// `block_size` tokens.
    #[must_use]
    pub fn engine(model: impl Into<String>, block_size: u32, hashes: Vec<u64>) -> Self {
        let prompt = v1::Prompt {
            model: model.into(),
            block_size,
            engine_block_hashes: hashes,
            ..v1::Prompt::default()
        };
        Self { prompt }
    }

    /// Sets the tenant. The default is `default`.
    #[must_use]
    pub fn with_tenant(mut self, tenant: impl Into<String>) -> Self {
        self.prompt.tenant = tenant.into();
        self
    }

    /// Sets the LoRA adapter that the prompt runs with.
    #[must_use]
    pub fn with_lora(mut self, name: impl Into<String>) -> Self {
        self.prompt.lora_name = Some(name.into());
        self
    }

    /// Returns the prompt as a protocol message.
    #[must_use]
    pub fn message(&self) -> &v1::Prompt {
        &self.prompt
    }
}

/// Converts a prompt to requests with default options. Packed tokens are shared, not copied.
macro_rules! into_requests {
    ($prompt:ty => $($request:ty),*) => {$(
        impl From<$prompt> for $request {
            fn from(prompt: $prompt) -> Self {
                prompt.prompt.into()
            }
        }

        impl From<&$prompt> for $request {
            fn from(prompt: &$prompt) -> Self {
                prompt.clone().into()
            }
        }
    )*};
}
into_requests!(PromptTokens => v1::MatchRequest, v1::ExplainRequest, v1::ScheduleRequest);
into_requests!(PromptHashes => v1::MatchRequest, v1::ExplainRequest, v1::ScheduleRequest);
