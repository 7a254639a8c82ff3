//! Distinguishes a query that cannot match from an ordinary cache miss.

use super::prompt::{Prompt, Query};
use crate::ids::Tier;
use crate::index::{IndexReader, NamespaceKey, Stream};

/// Maximum number of models that [`NoMatch::UnknownModel`] lists.
const MAX_LISTED_MODELS: usize = 10;

/// Why a query cannot match, whatever the content of its prompt is.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoMatch {
    /// No worker of the query's tenant serves its model.
    #[error("no worker serves this model; {}", model_list(known, *more))]
    UnknownModel {
        /// The tenant's first ten models, by name.
        known: Vec<String>,
        /// Number of its other models.
        more: usize,
    },
    /// The filter accepts no worker of the model, or names an unknown tier.
    #[error("the filters exclude every worker of this model; check candidates, role, group, labels and tier")]
    FilteredOut,
    /// The prompt does not fill one block.
    #[error("the prompt has {tokens} tokens, but engines cache only whole blocks of {block_size} tokens")]
    ShortPrompt {
        /// Tokens of the prompt.
        tokens: usize,
        /// Tokens of the smallest block.
        block_size: u32,
    },
    /// No worker has a block of the query's LoRA adapter.
    #[error("no worker has cached a block of this LoRA adapter; check its name")]
    UnknownAdapter,
    /// No block has the query's block size.
    #[error("no worker has cached blocks of this size; the index has block size {block_size}")]
    OtherBlockSize {
        /// Tokens of the smallest block.
        block_size: u32,
    },
}

impl NoMatch {
    /// All values of [`Self::name`].
    pub const NAMES: [&str; 5] =
        ["unknown_model", "filtered_out", "short_prompt", "unknown_adapter", "other_block_size"];

    /// Returns why `query` cannot match, or `None` if it can. O(workers of the model), usually O(1).
    ///
    /// ```
    /// use kvindex_core::{Index, NoMatch, Query};
    /// let reason = NoMatch::of(&Index::default().reader(), &Query::tokens("llama", &[1, 2, 3]));
    /// assert!(matches!(reason, Some(NoMatch::UnknownModel { .. })));
    /// ```
    #[must_use]
    pub fn of(reader: &IndexReader<'_>, query: &Query<'_>) -> Option<Self> {
        let registry = reader.registry();
        let Some((_, workers)) = registry.workers_of(query.tenant, query.model) else {
            let mut models = registry.models_of(query.tenant);
            let known = models.by_ref().take(MAX_LISTED_MODELS).cloned().collect();
            return Some(Self::UnknownModel { known, more: models.len() });
        };
        let filter = query.filter.prepare();
        let mut accepted = workers.filter(|(_, worker)| filter.accepts(&worker.spec)).peekable();
        if accepted.peek().is_none() {
            return Some(Self::FilteredOut);
        }
        // A standard tier may just be empty.
        let standard = [Tier::Device, Tier::Host, Tier::Disk, Tier::External];
        if let Some(tier) =
            query.filter.tier.filter(|tier| standard.iter().all(|known| known.name() != *tier))
        {
            let has_tier = |stream: &Stream| {
                stream
                    .slots
                    .iter()
                    .filter_map(|slot| registry.owner(*slot))
                    .any(|owner| owner.tier.name() == tier)
            };
            let streams = accepted.flat_map(|(_, worker)| worker.streams.values());
            if !streams.filter_map(|stream| registry.stream(*stream)).any(has_tier) {
                return Some(Self::FilteredOut);
            }
        }
        // Engine hashes are looked up without a namespace.
        if matches!(query.prompt, Prompt::EngineHashes(_)) {
            return None;
        }
        let namespaces = reader.namespaces();
        let ids =
            namespaces.with_key(NamespaceKey { tenant: query.tenant, model: query.model, lora: query.lora });
        let sizes = || ids.iter().filter_map(|id| Some(namespaces.get(*id)?.block_size));
        let Some(block_size) = sizes().min() else { return query.lora.map(|_| Self::UnknownAdapter) };
        if query.block_size.is_some_and(|wanted| sizes().all(|size| size != wanted)) {
            return Some(Self::OtherBlockSize { block_size });
        }
        let tokens = query.prompt_tokens();
        (tokens < block_size as usize).then_some(Self::ShortPrompt { tokens, block_size })
    }

    /// Returns the name of the reason, as in the API and in metrics.
    #[must_use]
    pub fn name(&self) -> &'static str {
        let [model, filter, short, adapter, size] = Self::NAMES;
        match self {
            Self::UnknownModel { .. } => model,
            Self::FilteredOut => filter,
            Self::ShortPrompt { .. } => short,
            Self::UnknownAdapter => adapter,
            Self::OtherBlockSize { .. } => size,
        }
    }
}

fn model_list(known: &[String], more: usize) -> String {
    match more {
        _ if known.is_empty() => "no workers are registered for this tenant".into(),
        0 => format!("known models: {}", known.join(", ")),
        _ => format!("known models: {} and {more} more", known.join(", ")),
    }
}
