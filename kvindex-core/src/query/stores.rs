//! Shared stores: lets a worker use the blocks that other workers have written to its store.
//!
//! A block is indexed under the worker that wrote it, on that worker's external tier and in its
//! shard. So a query first visits all shards to collect the parts of the prompt that each store
//! holds. It then extends each reader's own match with the content of its store.
//!
//! An engine writes only the blocks that the store lacks, so one prompt often has several writers.
//! For example:
//!
//! | worker | has written | has on its device | own match | with the store |
//! |---|---|---|---:|---:|
//! | A | tokens 0 to 400, a system prompt | nothing | 400 | 900 |
//! | B | tokens 400 to 900 | nothing | 0 | 900 |
//! | C | nothing | tokens 0 to 400 | 400 | 900 |
//!
//! A's blocks in the store survive its restart. After A is unregistered, the index no longer knows
//! that the store holds the system prompt. C still matches 900 tokens.
//!
//! Parts of a prompt are joined only for writers whose match length is read directly from the
//! prefix tree, and never in a query by engine hashes. Any other writer, such as a hybrid model's,
//! contributes only the prefix that it wrote starting at token 0.
//!
//! # Why a store is a name
//!
//! A store is a name that workers have in common. If it were a worker of its own, one batch would
//! change two shards, and so two logs. The price is that a query measures each shard twice. Equal
//! paths do not identify a store, because two machines can have the same path on their own disks.
//!
//! Only the external tier, which announces no removals, can be shared: one engine's removal would
//! say nothing about the copies of others. vLLM's medium `STORAGE` maps to that tier, because its
//! events do not tell a folder from a disk with removals. Learning that from the first removal
//! would need more replicated state, and a large disk announces none for days. Blocks do not expire
//! either, because only the operator's cleaning job knows their lifetime.

use std::collections::BTreeMap;
use std::ops::{Deref, Range};

use super::answer::{FoundBy, Length};
use super::hashed::HashedQuery;
use super::measure::Measured;
use super::prompt::Filter;
use crate::ids::Tier;
use crate::index::Index;
use crate::index::workers::models::Model;
use crate::tree::owner_set::{LAST_TIER, OwnerSet, Word};

/// The parts of one prompt that each of a model's shared stores holds, keyed by store name. Empty
/// if the model has no shared store.
#[derive(Debug, Default)]
pub(super) struct StoreContents(BTreeMap<String, StoreContent>);

#[derive(Debug)]
struct StoreContent {
    /// Block size of the first writer found, in tokens.
    block_size: u32,
    /// Token ranges of the prompt that the store holds. They may overlap, and are sorted by start
    /// once all shards are read.
    ranges: Vec<Range<u32>>,
}

impl StoreContent {
    /// Returns the length to which the store extends a prefix of `tokens` tokens.
    fn end_from(&self, tokens: u32) -> u32 {
        let mut end = tokens;
        for range in &self.ranges {
            if range.start > end {
                break;
            }
            end = end.max(range.end);
        }
        end
    }
}

impl StoreContents {
    /// Collects the stores' contents from all shards, regardless of which workers the query
    /// selects. Overwrites `measured`. If the model has a store, the query thus measures match
    /// lengths a second time. In each shard that has a writer, it also looks up every block of the
    /// prompt that the shard lacks.
    pub(super) fn read(
        shards: impl Iterator<Item: Deref<Target = Index>>,
        hashed: &HashedQuery<'_>,
        measured: &mut Measured,
    ) -> Self {
        let query = hashed.query;
        let mut contents = Self::default();
        let external = Tier::External;
        if query
            .filter
            .tier
            .is_some_and(|name| name != external.name())
        {
            return contents;
        }
        for index in shards {
            let model = index.workers.models().get(query.tenant, query.model);
            let Some(model) = model.filter(|model| model.stores().next().is_some()) else {
                continue;
            };
            let only_external = Filter::default().with_tier(Some(external.name()));
            let writers_query = query.clone().with_filter(only_external);
            let mut hashed = hashed.for_query(&writers_query);
            measured.measure(&index, model, &mut hashed);
            for (name, members) in model.stores() {
                contents.add_prefixes(name, members, measured);
                contents.add_parts(
                    name,
                    &plain_writers(model, members),
                    &index,
                    &hashed,
                    measured,
                );
            }
        }
        for content in contents.0.values_mut() {
            content.ranges.sort_unstable_by_key(|range| range.start);
        }
        contents
    }

    /// Adds the longest prefix of the prompt that any one of `members` wrote to the store.
    fn add_prefixes(&mut self, name: &str, members: &OwnerSet, measured: &Measured) {
        let is_of_member = |length: &&Length| whole_matches(length, members) != 0;
        let longest = measured.lengths.iter().rfind(is_of_member);
        if let Some(length) = longest.filter(|length| length.blocks > 0) {
            self.add(name, length.tokens / length.blocks, 0..length.tokens);
        }
    }

    /// Adds each range of the prompt that one of `writers` holds on its external tier.
    fn add_parts(
        &mut self,
        name: &str,
        writers: &OwnerSet,
        index: &Index,
        hashed: &HashedQuery<'_>,
        measured: &mut Measured,
    ) {
        if writers.is_empty() {
            return;
        }
        let has_writer = |owners: &OwnerSet| {
            let is_writer = |word: &Word| word.bits & writers.bits(word.index) != 0;
            owners.words().iter().any(is_writer)
        };
        let searches = measured.searches.all.iter_mut();
        for search in searches.filter(|search| search.has_namespace()) {
            search.skip_holes(index, hashed, usize::MAX);
            let block_size = search.hashing.block_size;
            let mut start = 0;
            for (end_block, owners) in index.blocks.tree().segments(&search.path) {
                let end = end_block as u32 * block_size;
                if owners.is_some_and(has_writer) {
                    self.add(name, block_size, start..end);
                }
                start = end;
            }
        }
    }

    fn add(&mut self, name: &str, block_size: u32, range: Range<u32>) {
        if let Some(content) = self.0.get_mut(name) {
            content.ranges.push(range);
        } else {
            let ranges = Vec::from([range]);
            let content = StoreContent { block_size, ranges };
            self.0.insert(name.to_owned(), content);
        }
    }

    /// Extends one shard's measured matches with the content of their workers' stores. Only the
    /// length that includes the last (external) tier grows.
    pub(super) fn extend_matches(&self, model: &Model, measured: &mut Measured) {
        let own_count = measured.lengths.len();
        for (name, members) in model.stores() {
            let Some(content) = self.0.get(name) else {
                continue;
            };
            for at in 0..own_count {
                let own = measured.lengths[at];
                let bits = whole_matches(&own, members);
                if bits == 0 {
                    continue;
                }
                let own_block_size = own.tokens.checked_div(own.blocks);
                let block_size = own_block_size.unwrap_or(content.block_size);
                let blocks = content.end_from(own.tokens) / block_size;
                if blocks <= own.blocks {
                    continue;
                }
                measured.lengths[at].tiers.bits &= !bits;
                measured.lengths.push(Length {
                    tiers: Word { bits, ..own.tiers },
                    tokens: blocks * block_size,
                    blocks,
                    found_by: FoundBy::Store(measured.before_store.len() as u32),
                });
                measured.before_store.push(own);
            }
        }
        if measured.lengths.len() > own_count {
            measured.sort_lengths();
        }
    }
}

/// Returns a mask of those `streams` whose match over all tiers is `length`. Each is represented by
/// the bit of its last tier.
fn whole_matches(length: &Length, streams: &OwnerSet) -> u64 {
    length.tiers.bits & LAST_TIER & streams.bits(length.tiers.index)
}

/// Returns the external-tier bits of those streams in `members` whose match length is read directly
/// from the prefix tree.
fn plain_writers(model: &Model, members: &OwnerSet) -> OwnerSet {
    let mut writers = OwnerSet::default();
    for word in model.words() {
        let index = word.streams.index;
        let bits = word.owners & LAST_TIER & members.bits(index);
        if bits != 0 {
            writers.insert(Word { index, bits });
        }
    }
    writers
}
