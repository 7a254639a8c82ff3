//! Distinguishes a query that cannot match from an ordinary cache miss.

use std::collections::BTreeSet;

use super::prompt::{Prompt, Query};
use super::select::selected;
use crate::index::Index;
use crate::index::workers::stream::{STANDARD_TIERS, Stream};
use crate::tree::owner_set::LAST_TIER;

/// Maximum number of models that [`NoMatch::UnknownModel`] lists.
const MAX_LISTED_MODELS: usize = 10;

/// Why a query cannot match, whatever the content of its prompt is.
/// [`KvIndex::no_match`](crate::KvIndex::no_match) returns it, to distinguish a mistake in the
/// query from an ordinary cache miss.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, strum::IntoStaticStr)]
#[cfg_attr(test, derive(strum::VariantNames))]
#[strum(serialize_all = "snake_case")]
#[non_exhaustive]
pub enum NoMatch {
    /// No worker of the query's tenant serves its model.
    #[error("no worker serves this model; {}", model_list(known, *more))]
    UnknownModel {
        /// The tenant's first ten models, by name.
        known: Vec<String>,
        /// Number of the tenant's models that `known` omits.
        more: usize,
    },
    /// The filter accepts no worker of the model, or names an unknown tier.
    #[error(
        "the filters exclude every worker of this model; check candidates, role, group, labels and tier"
    )]
    FilteredOut,
    /// The prompt does not fill one block.
    #[error(
        "the prompt has {tokens} tokens, but engines cache only whole blocks of {block_size} tokens"
    )]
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
    /// The [names](Self::name) of all reasons, for example to create their metrics in advance.
    pub const NAMES: &'static [&'static str] = &[
        "unknown_model",
        "filtered_out",
        "short_prompt",
        "unknown_adapter",
        "other_block_size",
    ];

    /// Returns the name of the reason, as in the API and in metrics.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.into()
    }
}

fn model_list(known: &[String], more: usize) -> String {
    match more {
        _ if known.is_empty() => "no workers are registered for this tenant".into(),
        0 => format!("known models: {}", known.join(", ")),
        _ => format!("known models: {} and {more} more", known.join(", ")),
    }
}

/// Tracks which preconditions for a match (model, filter, tier, block size) any shard meets.
#[derive(Debug, Default)]
pub(crate) struct Preconditions {
    has_model: bool,
    /// Names of the tenant's models. Collected only until a shard with the query's model is found.
    models: BTreeSet<String>,
    has_selected: bool,
    has_tier: bool,
    /// Smallest block size found, in tokens.
    smallest_block: Option<u32>,
    has_block_size: bool,
}

impl Preconditions {
    /// Records which preconditions one shard meets. Tests the model's streams sixteen at a time, or
    /// one by one if the filter names a non-standard tier.
    pub(crate) fn add(&mut self, index: &Index, query: &Query<'_>) {
        let Some(model) = index.workers.models().get(query.tenant, query.model) else {
            return self.models.extend(
                index
                    .workers
                    .models()
                    .names(query.tenant)
                    .filter(|_| !self.has_model)
                    .cloned(),
            );
        };
        self.has_model = true;
        let mut streams = selected(model, &query.filter)
            .flat_map(|word| word.streams.stream_numbers(LAST_TIER))
            .peekable();
        self.has_selected |= streams.peek().is_some();
        // Check that the tier exists only if its name is not standard. A standard tier (device,
        // host, disk, external) is valid even if it is empty.
        let named = query
            .filter
            .tier
            .filter(|tier| STANDARD_TIERS.iter().all(|known| known.name() != *tier));
        self.has_tier |= named.is_none_or(|tier| {
            let has_tier =
                |stream: &Stream| stream.owners.iter().any(|owner| owner.tier.name() == tier);
            streams
                .filter_map(|stream_number| index.workers.stream(stream_number))
                .any(has_tier)
        });
        let namespaces = index.blocks.namespaces();
        for size in namespaces
            .with_key(query.namespace_key())
            .iter()
            .map(|id| namespaces[*id].block_size)
        {
            self.smallest_block = Some(
                self.smallest_block
                    .map_or(size, |smallest| smallest.min(size)),
            );
            self.has_block_size |= query.block_size.is_none_or(|wanted| wanted == size);
        }
    }

    /// Returns why the query cannot match, or `None` if it can.
    pub(crate) fn no_match(self, query: &Query<'_>) -> Option<NoMatch> {
        if !self.has_model {
            let more = self.models.len().saturating_sub(MAX_LISTED_MODELS);
            return Some(NoMatch::UnknownModel {
                known: self.models.into_iter().take(MAX_LISTED_MODELS).collect(),
                more,
            });
        }
        if !self.has_selected || !self.has_tier {
            return Some(NoMatch::FilteredOut);
        }
        // A query by engine hashes is not looked up by LoRA adapter and block size, so the
        // remaining checks do not apply.
        if matches!(query.prompt, Prompt::EngineHashes(_)) {
            return None;
        }
        let Some(block_size) = self.smallest_block else {
            return query.lora.map(|_| NoMatch::UnknownAdapter);
        };
        if !self.has_block_size {
            return Some(NoMatch::OtherBlockSize { block_size });
        }
        let tokens = query.prompt_tokens();
        (tokens < block_size as usize).then_some(NoMatch::ShortPrompt { tokens, block_size })
    }
}

#[cfg(test)]
mod tests {
    use super::NoMatch;

    #[test]
    fn every_reason_is_among_the_names() {
        assert_eq!(NoMatch::NAMES, <NoMatch as strum::VariantNames>::VARIANTS);
    }
}
