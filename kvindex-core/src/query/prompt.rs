//! Queries: parameters, validation, and the hashes of a prompt's blocks in each *namespace*, a
//! combination of tenant, model, LoRA adapter, block size and hash scheme.

use std::borrow::Cow;

use crate::builders::builder_methods;
use crate::hash::{
    BlockHasher, EngineBlockHash, ExtraKey, HashScheme, ItemForm, LocalBlockHash, SequenceHash,
    hash_blocks, local_hash_of_le_bytes, to_le_bytes,
};
use crate::index::namespaces::NamespaceKey;
use crate::limits::{MAX_BLOCK_SIZE, MAX_HASHINGS_PER_QUERY, MAX_PROMPT_TOKENS};
use crate::worker::DEFAULT_TENANT;

/// Token ids of a prompt.
#[derive(Debug, Clone, Copy)]
pub enum Tokens<'a> {
    /// One integer per token.
    Ids(&'a [u32]),
    /// Packed little-endian 32-bit integers. Hashed without copying.
    LeBytes(&'a [u8]),
}

impl<'a> Tokens<'a> {
    /// Returns the number of tokens.
    #[must_use]
    pub fn len(&self) -> usize {
        match self {
            Self::Ids(ids) => ids.len(),
            Self::LeBytes(bytes) => bytes.len() / 4,
        }
    }

    /// Returns true if there are no tokens.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the tokens `from..to`; none if the range is out of bounds.
    #[must_use]
    pub fn slice(&self, from: usize, to: usize) -> Tokens<'a> {
        match self {
            Self::Ids(ids) => Tokens::Ids(ids.get(from..to).unwrap_or(&[])),
            Self::LeBytes(bytes) => Tokens::LeBytes(bytes.get(from * 4..to * 4).unwrap_or(&[])),
        }
    }

    /// Returns the token ids.
    #[must_use]
    pub fn to_vec(self) -> Vec<u32> {
        match self {
            Self::Ids(ids) => ids.to_vec(),
            Self::LeBytes(bytes) => bytes
                .as_chunks::<4>()
                .0
                .iter()
                .map(|word| u32::from_le_bytes(*word))
                .collect(),
        }
    }

    fn to_le_bytes(self) -> Cow<'a, [u8]> {
        match self {
            Self::Ids(ids) => to_le_bytes(ids),
            Self::LeBytes(bytes) => Cow::Borrowed(bytes),
        }
    }
}

/// An image or other multimodal item in a prompt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct PromptItem<'a> {
    /// Content hash of the item, as computed by the engine.
    pub identifier: &'a str,
    /// Position of the first placeholder token, counted from the start of the prompt.
    pub offset: u64,
    /// Number of placeholder tokens.
    pub length: u64,
}

impl<'a> PromptItem<'a> {
    /// Creates the item that has `length` placeholder tokens, the first of them at position
    /// `offset` of the prompt.
    #[must_use]
    pub fn new(identifier: &'a str, offset: u64, length: u64) -> Self {
        Self {
            identifier,
            offset,
            length,
        }
    }
}

/// A prompt, as token ids or as hashes of its blocks.
///
/// Token ids are the usual form, and [`Query::tokens`] is a shortcut for them. Call
/// [`Prompt::tokens`] if the request has a cache salt or images:
///
/// ```
/// use kvindex_core::query::Tokens;
/// use kvindex_core::{Prompt, Query};
///
#[doc = include_str!("two_workers.txt")]
/// // `vllm-0` has cached these tokens for a request without a salt, so they do not match.
/// let tokens = Tokens::Ids(&[1, 2, 3, 4, 5, 6, 7, 8]);
/// let salted = Prompt::tokens(tokens, Some("customer-7"), &[]);
/// assert_eq!(index.find(&Query::new("llama", salted))?.workers[0].matched_tokens, 0);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// Hashes are for callers that do not have the tokens. They need the block size:
///
/// ```
/// use kvindex_core::{EngineBlockHash, Prompt, Query};
///
#[doc = include_str!("two_workers.txt")]
/// // The hashes with which `vllm-0` has announced two blocks of four tokens.
/// let hashes = [EngineBlockHash(11), EngineBlockHash(12)];
/// let query = Query::new("llama", Prompt::EngineHashes(&hashes)).with_block_size(Some(4));
/// assert_eq!(index.find(&query)?.workers[0].matched_tokens, 8);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum Prompt<'a> {
    /// Token ids, with everything else that block hashes cover. [`Prompt::tokens`] creates it.
    #[non_exhaustive]
    Tokens {
        /// Token ids of the whole prompt.
        tokens: Tokens<'a>,
        /// Cache salt of the request.
        salt: Option<&'a str>,
        /// Multimodal items in the prompt.
        items: &'a [PromptItem<'a>],
    },
    /// Sequence hashes of the prompt's blocks, first to last; see [`SequenceHash::chain`]. Requires
    /// the query's block size.
    SequenceHashes(&'a [SequenceHash]),
    /// The engine's own block hashes, first to last. Requires the query's block size.
    EngineHashes(&'a [EngineBlockHash]),
}

impl<'a> Prompt<'a> {
    /// Creates a prompt of token ids, with the request's cache salt and its multimodal items.
    #[must_use]
    pub fn tokens(tokens: Tokens<'a>, salt: Option<&'a str>, items: &'a [PromptItem<'a>]) -> Self {
        Self::Tokens {
            tokens,
            salt,
            items,
        }
    }
}

/// Restricts a query to some workers, or to one tier. A worker must meet all conditions that are
/// set; the default filter accepts every worker.
///
/// ```
/// use kvindex_core::{Filter, Query};
///
#[doc = include_str!("two_workers.txt")]
/// // `vllm-0` has cached the tokens 1 to 8, and `vllm-1` the tokens 1 to 4, in blocks of four.
/// let filter = Filter::default().with_candidates(&["vllm-1"]);
/// let query = Query::tokens("llama", &[1, 2, 3, 4, 5, 6, 7, 8]).with_filter(filter);
/// let matches = index.find(&query)?;
/// assert_eq!(matches.workers.len(), 1);
/// assert_eq!(matches.workers[0].matched_tokens, 4);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Filter<'a> {
    /// Accepted worker ids or addresses.
    pub candidates: &'a [&'a str],
    /// Accepted role.
    pub role: Option<&'a str>,
    /// Accepted P/D group.
    pub pd_group: Option<&'a str>,
    /// Labels that a worker must all have.
    pub labels: &'a [(&'a str, &'a str)],
    /// Count only blocks on this tier, given by [`Tier::name`](crate::Tier::name).
    pub tier: Option<&'a str>,
}

impl<'a> Filter<'a> {
    builder_methods! {
        /// Accepts only the workers with one of these ids or
        /// [addresses](crate::WorkerSpec::address). An empty list accepts every worker.
        with_candidates(candidates: &'a [&'a str]),
        /// Accepts only the workers that were registered with this [role](crate::WorkerSpec::role).
        with_role(role: Option<&'a str>),
        /// Accepts only the workers of this [P/D group](crate::WorkerSpec::pd_group).
        with_pd_group(pd_group: Option<&'a str>),
        /// Accepts only the workers that have all of these [labels](crate::WorkerSpec::labels),
        /// each given as key and value.
        with_labels(labels: &'a [(&'a str, &'a str)]),
        /// Counts only the blocks on the tier with this [name](crate::Tier::name), such as
        /// `device`.
        with_tier(tier: Option<&'a str>),
    }
}

/// How a namespace splits a prompt into blocks and hashes them. Excludes the adapter's name, so
/// most namespaces share one hashing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BlockHashing {
    /// Tokens per block.
    pub(crate) block_size: u32,
    pub(crate) scheme: HashScheme,
    /// Whether salt and items are left out.
    pub(crate) without_extras: bool,
}

/// A prompt to look up, and the workers to search.
///
/// Create it with [`Query::tokens`], adjust it with the `with_*` methods, and pass it to
/// [`KvIndex::find`](crate::KvIndex::find) or [`KvIndex::explain`](crate::KvIndex::explain), which
/// check it. A query only borrows its parts, so creating one allocates nothing.
///
/// ```
/// use kvindex_core::Query;
///
#[doc = include_str!("two_workers.txt")]
/// // `vllm-0` has cached the tokens 1 to 8, and `vllm-1` the tokens 1 to 4, in blocks of four.
/// let query = Query::tokens("llama", &[1, 2, 3, 4, 5, 6, 7, 8]);
/// assert_eq!(index.find(&query)?.workers.len(), 2);
///
/// // Only streams that hold both blocks.
/// let long_matches = query.clone().with_min_blocks(2);
/// assert_eq!(index.find(&long_matches)?.workers.len(), 1);
///
/// // The blocks of the base model are of no use to a request with an adapter.
/// let with_adapter = query.with_lora(Some("sql"));
/// assert_eq!(index.find(&with_adapter)?.workers[0].matched_tokens, 0);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Query<'a> {
    /// Tenant to search, see [`DEFAULT_TENANT`].
    pub tenant: &'a str,
    /// Model name, as registered for the workers.
    pub model: &'a str,
    /// LoRA adapter name. Ignored with engine hashes, which already cover the adapter.
    pub lora: Option<&'a str>,
    /// The prompt to look up.
    pub prompt: Prompt<'a>,
    /// Tokens per block. Required with hashes; with tokens, an optional filter.
    pub block_size: Option<u32>,
    /// Workers to search.
    pub filter: Filter<'a>,
    /// Maximum number of streams to describe, best first; `None` for all. The lengths of all are
    /// returned anyway.
    pub top_k: Option<usize>,
    /// Minimum number of matched blocks. Streams with fewer are left out.
    pub min_blocks: usize,
    /// Whether to record each stream's [stamp](crate::query::Lengths::stamped) (how far its events
    /// are applied, and whether any were lost) with its length. O(streams).
    pub stamp_lengths: bool,
}

impl<'a> Query<'a> {
    /// Creates a query for all workers of a model, in the default tenant. `model` must equal the
    /// name that they were [registered](crate::WorkerSpec::new) with.
    ///
    /// Use it for a prompt with images, or one that is given as hashes. [`Prompt`] has
    /// examples.
    #[must_use]
    pub fn new(model: &'a str, prompt: Prompt<'a>) -> Self {
        Self {
            tenant: DEFAULT_TENANT,
            model,
            lora: None,
            prompt,
            block_size: None,
            filter: Filter::default(),
            top_k: None,
            min_blocks: 0,
            stamp_lengths: false,
        }
    }

    /// Like [`new`](Self::new), for the usual prompt: token ids, without a cache salt or images.
    ///
    /// The ids must be those that the engine will compute with, so they include the chat template.
    /// Add a salt with [`with_salt`](Self::with_salt).
    #[must_use]
    pub fn tokens(model: &'a str, tokens: &'a [u32]) -> Self {
        Self::new(
            model,
            Prompt::Tokens {
                tokens: Tokens::Ids(tokens),
                salt: None,
                items: &[],
            },
        )
    }

    /// Sets the request's `cache_salt`. It has no effect on a prompt of hashes, which already cover
    /// the salt.
    ///
    /// ```
    /// use kvindex_core::Query;
    ///
    #[doc = include_str!("two_workers.txt")]
    /// // `vllm-0` has cached these tokens for a request without a salt, so they do not match.
    /// let query = Query::tokens("llama", &[1, 2, 3, 4]).with_salt(Some("customer-7"));
    /// assert_eq!(index.find(&query)?.workers[0].matched_tokens, 0);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn with_salt(mut self, cache_salt: Option<&'a str>) -> Self {
        if let Prompt::Tokens { salt, .. } = &mut self.prompt {
            *salt = cache_salt;
        }
        self
    }

    builder_methods! {
        /// Searches the workers of this tenant instead of those of the default tenant. A query
        /// never sees two tenants.
        with_tenant(tenant: &'a str),
        /// Searches the workers of another model.
        with_model(model: &'a str),
        /// Looks for blocks that were computed with this LoRA adapter; `None`, the default, looks
        /// for those of the base model. vLLM before 0.14 announces only an adapter's number: name
        /// it as `lora_id:7` then.
        ///
        /// By default, hits with an adapter have the doubt
        /// [`HiddenIdentity`](crate::Doubt::HiddenIdentity), so they are not exact: vLLM 0.31 and
        /// later also hashes the adapter's path, which its events do not show. If each name always
        /// has the same path, declare that with
        /// [`with_hidden_identity`](crate::WorkerSpec::with_hidden_identity).
        with_lora(lora: Option<&'a str>),
        /// Looks up another prompt, with the same workers and options.
        with_prompt(prompt: Prompt<'a>),
        /// States how many tokens each hash of the prompt covers. A prompt of hashes needs it. A
        /// prompt of tokens does not, because the index hashes it for each block size in use; if it
        /// is given, only blocks of this size match.
        with_block_size(block_size: Option<u32>),
        /// Searches only the workers and the tier that the filter accepts. By default, all are
        /// searched.
        with_filter(filter: Filter<'a>),
        /// Leaves out the streams that hold fewer leading blocks than this. By default, even
        /// streams that hold nothing are listed; pass 1 to leave those out.
        with_min_blocks(min_blocks: usize),
        /// Records the state of every stream with its length, for
        /// [`Lengths::stamped`](crate::query::Lengths::stamped). This adds O(streams) to the query,
        /// so it is off by default.
        with_stamp_lengths(stamp_lengths: bool),
    }

    /// Describes only the best `top_k` streams in [`Matches::workers`](crate::Matches::workers).
    /// [`Matches::lengths`](crate::Matches::lengths) still has all streams, so with 0,
    /// [`KvIndex::find`](crate::KvIndex::find) returns only lengths. `FleetIndex::find` of
    /// `kvindex-ingest` has no lengths, so with 0 it returns nothing.
    ///
    /// By default, every stream is described. That is most of a query's cost in a large fleet, so
    /// set a limit such as 16 there.
    #[must_use]
    pub fn with_top_k(mut self, top_k: usize) -> Self {
        self.top_k = Some(top_k);
        self
    }
}

/// Why a query is invalid.
///
/// A query that cannot match, for example because of an unknown model, is no error. It returns no
/// matches or empty ones, and [`KvIndex::no_match`](crate::KvIndex::no_match) gives the reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum QueryError {
    /// The query has hashes, but no block size.
    #[error("block_size is required with hashes")]
    NoBlockSize,
    /// The block size is 0 or larger than [`MAX_BLOCK_SIZE`].
    #[error("block_size is {0}, must be 1 to {MAX_BLOCK_SIZE}")]
    BlockSize(u32),
    /// The prompt is longer than [`MAX_PROMPT_TOKENS`].
    #[error("the prompt has {0} tokens, the limit is {MAX_PROMPT_TOKENS}")]
    TooLong(usize),
    /// The length of the packed token ids is not a multiple of 4 bytes.
    #[error("packed token ids have {0} bytes, which is not a multiple of 4")]
    MisalignedTokens(usize),
    /// The prompt would have to be hashed in more than [`MAX_HASHINGS_PER_QUERY`] ways.
    #[error(
        "the model's workers use more than {MAX_HASHINGS_PER_QUERY} block sizes and hash schemes; set block_size"
    )]
    TooManyHashings,
}

impl<'a> Query<'a> {
    /// Returns the number of tokens in the prompt; with hashes, blocks times block size.
    #[must_use]
    pub fn prompt_tokens(&self) -> usize {
        let size = self.block_size.unwrap_or(0) as usize;
        match self.prompt {
            Prompt::Tokens { tokens, .. } => tokens.len(),
            Prompt::SequenceHashes(hashes) => hashes.len() * size,
            Prompt::EngineHashes(hashes) => hashes.len() * size,
        }
    }

    pub(crate) fn namespace_key(&self) -> NamespaceKey<'a> {
        NamespaceKey {
            tenant: self.tenant,
            model: self.model,
            lora: self.lora,
        }
    }

    pub(crate) fn check(&self) -> Result<(), QueryError> {
        if let Some(size) = self.block_size
            && !(1..=MAX_BLOCK_SIZE).contains(&size)
        {
            return Err(QueryError::BlockSize(size));
        }
        match self.prompt {
            Prompt::Tokens {
                tokens: Tokens::LeBytes(bytes),
                ..
            } if bytes.len() % 4 != 0 => {
                return Err(QueryError::MisalignedTokens(bytes.len()));
            }
            Prompt::SequenceHashes(_) | Prompt::EngineHashes(_) if self.block_size.is_none() => {
                return Err(QueryError::NoBlockSize);
            }
            _ => {}
        }
        let tokens = self.prompt_tokens();
        if tokens > MAX_PROMPT_TOKENS {
            Err(QueryError::TooLong(tokens))
        } else {
            Ok(())
        }
    }

    /// Returns true if events with this scheme do not show the prompt's salt or its items.
    pub(crate) fn hidden_from(&self, scheme: HashScheme) -> bool {
        match self.prompt {
            Prompt::Tokens { salt, items, .. } => {
                (salt.is_some() && !scheme.salt)
                    || (!items.is_empty() && scheme.items == ItemForm::Hidden)
            }
            _ => false,
        }
    }

    /// Returns the sequence hashes of the prompt's whole blocks; empty if the query has engine
    /// hashes. O(tokens).
    #[must_use]
    pub fn block_hashes(&self, block_size: u32, scheme: HashScheme) -> Cow<'a, [SequenceHash]> {
        self.sequence_hashes(BlockHashing {
            block_size,
            scheme,
            without_extras: false,
        })
    }

    /// Returns the prompt's sequence hashes for `hashing`; empty if the query has engine hashes.
    pub(super) fn sequence_hashes(&self, hashing: BlockHashing) -> Cow<'a, [SequenceHash]> {
        let BlockHashing {
            block_size,
            scheme,
            without_extras,
        } = hashing;
        let (tokens, salt, items) = match self.prompt {
            Prompt::EngineHashes(_) => return Cow::Borrowed(&[]),
            Prompt::SequenceHashes(hashes) => return Cow::Borrowed(hashes),
            Prompt::Tokens { tokens, .. } if without_extras => (tokens, None, &[][..]),
            Prompt::Tokens {
                tokens,
                salt,
                items,
            } => (tokens, salt, items),
        };
        let shows_salt = salt.is_some() && scheme.salt;
        let shows_items = !items.is_empty() && scheme.items != ItemForm::Hidden;
        let mut parent = None;
        let chain = move |local| *parent.insert(SequenceHash::chain(parent, local));
        let has_extra_keys = shows_salt || shows_items || scheme.lookahead > 0;
        Cow::Owned(if has_extra_keys || block_size == 0 {
            let hashes = local_hashes(tokens, salt, items, block_size, scheme);
            hashes.map(chain).collect()
        } else {
            hash_blocks(&tokens.to_le_bytes(), block_size as usize, chain)
        })
    }
}

/// Returns the local hashes (of each block's content, without its prefix) of a prompt's whole
/// blocks, equal to those that the index computes from events with this hash scheme. O(tokens).
pub fn local_hashes<'a>(
    tokens: Tokens<'a>,
    salt: Option<&'a str>,
    items: &'a [PromptItem<'a>],
    block_size: u32,
    scheme: HashScheme,
) -> impl Iterator<Item = LocalBlockHash> + use<'a> {
    let size = block_size as usize;
    let hashable = tokens.len().saturating_sub(scheme.lookahead.into());
    let blocks = hashable.checked_div(size).unwrap_or(0);
    let salt = salt.filter(|_| scheme.salt);
    let items = match scheme.items {
        ItemForm::Hidden => &[],
        ItemForm::Bare | ItemForm::WithOffset => items,
    };
    let only_tokens = items.is_empty() && scheme.lookahead == 0;
    let mut sweep = ItemSweep::new(items);
    let mut hasher = BlockHasher::new();
    (0..blocks).map(move |i| {
        let start = i * size;
        let end = (i + 1) * size;
        let block = tokens.slice(start, end);
        if only_tokens && (i > 0 || salt.is_none()) {
            return local_hash_of_le_bytes(&block.to_le_bytes());
        }
        let inputs = ExtraKeyInputs {
            salt,
            items: sweep.advance(start as u64, end as u64 + u64::from(scheme.lookahead)),
            scheme,
            tokens,
        };
        hasher.local(&block.to_vec(), &inputs.block_keys(start, end))
    })
}

/// Finds the items that overlap each block, in one pass over the prompt.
struct ItemSweep<'a> {
    items: &'a [PromptItem<'a>],
    /// Indexes into `items`, sorted by offset.
    order: Vec<usize>,
    started: usize,
    /// Indexes of the items that overlap the current block, ascending.
    open: Vec<usize>,
    overlapping: Vec<PromptItem<'a>>,
}

impl<'a> ItemSweep<'a> {
    fn new(items: &'a [PromptItem<'a>]) -> Self {
        let mut order: Vec<usize> = (0..items.len()).collect();
        order.sort_by_key(|position| items.get(*position).map(|item| item.offset));
        Self {
            items,
            order,
            started: 0,
            open: Vec::new(),
            overlapping: Vec::new(),
        }
    }

    /// Returns the items that overlap the tokens `from..to`. Blocks must be visited in ascending
    /// order.
    fn advance(&mut self, from: u64, to: u64) -> &[PromptItem<'a>] {
        let items = self.items;
        let item = |position: usize| items.get(position).copied();
        let before = (self.open.len(), self.started);
        self.open.retain(|position| {
            item(*position).is_some_and(|item| from < item.offset.saturating_add(item.length))
        });
        let any_ended = self.open.len() != before.0;
        while let Some(position) = self.order.get(self.started).copied() {
            let Some(next) = item(position).filter(|item| item.offset < to) else {
                break;
            };
            self.started += 1;
            if from < next.offset.saturating_add(next.length) {
                self.open.push(position);
            }
        }
        if any_ended || self.started != before.1 {
            self.open.sort_unstable();
            self.overlapping.clear();
            self.overlapping
                .extend(self.open.iter().filter_map(|position| item(*position)));
        }
        &self.overlapping
    }
}

/// Everything besides tokens that a block's hash covers.
struct ExtraKeyInputs<'a> {
    salt: Option<&'a str>,
    /// Items that overlap the block or its lookahead tokens.
    items: &'a [PromptItem<'a>],
    scheme: HashScheme,
    tokens: Tokens<'a>,
}

impl ExtraKeyInputs<'_> {
    /// Returns the extra keys of the block with the tokens `start..end`, in the order in which vLLM
    /// publishes them.
    fn block_keys(&self, start: usize, end: usize) -> Vec<ExtraKey> {
        let from = start as u64;
        let key = |item: &PromptItem<'_>| match self.scheme.items {
            ItemForm::WithOffset => ExtraKey::Item {
                identifier: item.identifier.to_owned(),
                offset: item.offset.cast_signed().wrapping_sub(from.cast_signed()),
            },
            ItemForm::Bare | ItemForm::Hidden => ExtraKey::Text(item.identifier.to_owned()),
        };
        let mut keys: Vec<ExtraKey> = self.items.iter().map(key).collect();
        if let Some(salt) = self.salt.filter(|_| start == 0) {
            keys.push(ExtraKey::Text(salt.to_owned()));
        }
        if self.scheme.lookahead > 0 {
            let after = self
                .tokens
                .slice(end, end + usize::from(self.scheme.lookahead));
            keys.push(ExtraKey::Lookahead(after.to_vec()));
        }
        keys
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    /// Source: vLLM's `generate_lookahead_block_hash_extra_keys`.
    #[test]
    fn block_covers_an_item_that_starts_in_its_lookahead() {
        let scheme = HashScheme {
            items: ItemForm::WithOffset,
            lookahead: 1,
            ..HashScheme::default()
        };
        let items = [PromptItem::new("image", 2, 2)];
        let first = local_hashes(Tokens::Ids(&[1, 2, 9, 9]), None, &items, 2, scheme).next();
        let keys = [
            ExtraKey::Item {
                identifier: "image".into(),
                offset: 2,
            },
            ExtraKey::Lookahead(vec![9]),
        ];
        assert_eq!(first, Some(BlockHasher::new().local(&[1, 2], &keys)));
    }

    proptest! {
        #![proptest_config(kvindex_testkit::cases(256, 10_000))]
        #[test]
        fn packed_tokens_have_the_hashes_of_their_ids(
            ids in vec(any::<u32>(), 0..100),
            block_size in prop_oneof![Just(16_u32), 1_u32..40],
            salted in any::<bool>(),
            lookahead in 0_u8..2,
        ) {
            let bytes: Vec<u8> = ids.iter().flat_map(|id| id.to_le_bytes()).collect();
            let scheme = HashScheme { salt: true, lookahead, ..HashScheme::default() };
            let [packed, listed] = [Tokens::LeBytes(&bytes), Tokens::Ids(&ids)].map(|tokens| {
                let prompt = Prompt::Tokens { tokens, salt: salted.then_some("s"), items: &[] };
                let query = Query { prompt, ..Query::tokens("m", &[]) };
                query.sequence_hashes(BlockHashing { block_size, scheme, without_extras: false })
            });
            prop_assert_eq!(packed, listed);
        }

        #[test]
        fn sweep_finds_the_same_items_as_a_linear_search(
            positions in vec((0_u64..60, prop_oneof![0_u64..30, Just(u64::MAX)]), 0..12),
            size in 1_u64..9,
        ) {
            let item = |(offset, length): &(u64, u64)| PromptItem { identifier: "i", offset: *offset, length: *length };
            let items: Vec<PromptItem<'_>> = positions.iter().map(item).collect();
            let mut sweep = ItemSweep::new(&items);
            for block in 0..12 {
                let from = block * size;
                let to = (block + 1) * size;
                let reaches = |item: &&PromptItem<'_>| {
                    to > item.offset && from < item.offset.saturating_add(item.length)
                };
                let expected: Vec<PromptItem<'_>> = items.iter().filter(reaches).copied().collect();
                prop_assert_eq!(sweep.advance(from, to), expected.as_slice());
            }
        }
    }
}
