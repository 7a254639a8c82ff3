//! The streams of each tenant and model, as bit masks that are kept up to date for queries. A
//! stream has four bits in a 64-bit *word*, one for each standard tier. Its *layout* lists its
//! KV-cache groups with the blocks that each one needs.

use smallvec::SmallVec;
use std::collections::BTreeMap;

use super::layout::{Lanes, LayoutWord, LayoutWords};
use super::stream::{MatchRule, Selection, Stream};
use crate::containers::Map;
use crate::heap::{allocated, btree_bytes, vec_bytes};
use crate::ids::StreamId;
use crate::role::EngineRole;
use crate::tree::owner_set::{OwnerSet, StreamNumber, Word};
use crate::worker::WorkerSpec;

/// Stream ids, indexed by stream number.
pub(crate) type StreamIds = Vec<Option<StreamId>>;

/// A worker attribute that a query can filter on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Attribute<S> {
    /// A worker's id or address.
    Name(S),
    Role(S),
    PdGroup(S),
    Label(S, S),
}

/// Bit masks for up to sixteen streams of a model. Every mask except `owners` sets all four bits of
/// a stream.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ModelWord {
    pub(crate) streams: Word,
    /// One bit for each tier in use, for the streams whose match length is read directly from the
    /// prefix tree. See [`Selection::owners`].
    pub(crate) owners: u64,
    /// Streams with [`MatchRule::WholeChunks`]: a slower tier serves only whole chunks of blocks.
    pub(crate) whole_chunks: u64,
    /// Streams with [`MatchRule::Layout`], which are matched together with other streams of the
    /// same layout.
    pub(crate) by_layout: u64,
    /// Streams with [`MatchRule::Alone`], which are matched one by one because they use a
    /// non-standard tier.
    pub(crate) alone: u64,
}

/// The streams of one tenant's model. A worker without streams counts as one stream of rank 0.
#[derive(Debug, Default)]
pub(crate) struct Model {
    /// The model's streams, sorted by stream id.
    ordered: Vec<StreamNumber>,
    /// The streams' masks, sorted by word index.
    words: Vec<ModelWord>,
    /// Layouts of the streams with [`MatchRule::WholeChunks`] or [`MatchRule::Layout`].
    layouts: LayoutWords,
    by_attribute: Map<Attribute<String>, OwnerSet>,
    by_block_size: SmallVec<[(u32, OwnerSet); 1]>,
    by_store: BTreeMap<String, OwnerSet>,
    with_missed_events: OwnerSet,
    with_partial_blocks: OwnerSet,
}

/// Models by tenant and name.
#[derive(Debug, Default)]
pub(crate) struct Models(BTreeMap<String, BTreeMap<String, Model>>);

impl<S> Attribute<S> {
    fn map<'a, T>(&'a self, convert: impl Fn(&'a S) -> T) -> Attribute<T> {
        match self {
            Self::Name(name) => Attribute::Name(convert(name)),
            Self::Role(role) => Attribute::Role(convert(role)),
            Self::PdGroup(group) => Attribute::PdGroup(convert(group)),
            Self::Label(key, value) => Attribute::Label(convert(key), convert(value)),
        }
    }
}

impl<'a> Attribute<&'a str> {
    /// Returns the attribute of a role. All spellings of a known role give the same one.
    pub(crate) fn role(label: &'a str) -> Self {
        Self::Role(EngineRole::parse(Some(label)).map_or(label, |role| role.name()))
    }
}

impl hashbrown::Equivalent<Attribute<String>> for Attribute<&str> {
    fn equivalent(&self, key: &Attribute<String>) -> bool {
        *self == key.map(String::as_str)
    }
}

fn attributes(spec: &WorkerSpec) -> impl Iterator<Item = Attribute<&str>> {
    let single = [
        Some(Attribute::Name(spec.id.as_str())),
        spec.address.as_deref().map(Attribute::Name),
        spec.role.as_deref().map(Attribute::role),
        spec.pd_group.as_deref().map(Attribute::PdGroup),
    ];
    let labels = spec
        .labels
        .iter()
        .map(|(key, value)| Attribute::Label(key.as_str(), value.as_str()));
    single.into_iter().flatten().chain(labels)
}

impl Model {
    /// Returns the streams, ordered by worker id and rank.
    pub(crate) fn ordered(&self) -> &[StreamNumber] {
        &self.ordered
    }

    pub(crate) fn words(&self) -> &[ModelWord] {
        &self.words
    }

    pub(crate) fn layouts(&self) -> &LayoutWords {
        &self.layouts
    }

    /// Returns true if the masks are consistent with the stream's [`Selection`] and groups.
    pub(super) fn describes(&self, stream: &Stream) -> bool {
        let Selection { rule, owners, .. } = stream.selection;
        let word = self.word_containing(stream.number);
        let bits = stream.number.word().bits;
        let layouts = self.layouts.in_word(word.streams.index).iter();
        let with_layout = layouts.fold(0, |all, layout| all | layout.streams.bits);
        let own_layout = || LayoutWord::from_stream(stream, Lanes::SixteenStreams);
        word.owners & bits == owners
            && (word.alone & bits != 0) == (rule == MatchRule::Alone)
            && (word.by_layout & bits != 0) == (rule == MatchRule::Layout)
            && (word.whole_chunks & bits != 0) == (rule == MatchRule::WholeChunks)
            && word.by_layout | word.whole_chunks == with_layout
            && self.with_missed_events.intersects(stream.number.word()) == stream.needs_recovery()
            && self.with_partial_blocks.intersects(stream.number.word())
                == stream.partial_unit().is_some()
            && (!rule.has_layout() || self.layouts.is_current(&own_layout()))
    }

    /// Returns the streams whose worker has an attribute.
    pub(crate) fn with(&self, attribute: Attribute<&str>) -> Option<&OwnerSet> {
        self.by_attribute.get(&attribute)
    }

    /// Returns the names of the external KV stores that workers share, each with the streams of its
    /// workers.
    pub(crate) fn stores(&self) -> impl Iterator<Item = (&String, &OwnerSet)> {
        self.by_store.iter()
    }

    /// Returns the streams that have missed events.
    pub(crate) fn with_missed_events(&self) -> &OwnerSet {
        &self.with_missed_events
    }

    /// Returns the streams whose hits can end inside a full-attention block.
    pub(crate) fn with_partial_blocks(&self) -> &OwnerSet {
        &self.with_partial_blocks
    }

    /// Returns the streams whose blocks have this many tokens.
    pub(crate) fn with_block_size(&self, tokens: u32) -> Option<&OwnerSet> {
        self.by_block_size
            .iter()
            .find(|(size, _)| *size == tokens)
            .map(|(_, streams)| streams)
    }

    /// Returns the word of masks that contains the stream, which must belong to this model.
    pub(crate) fn word_containing(&self, stream_number: StreamNumber) -> &ModelWord {
        &self.words[self.word_number(stream_number)]
    }

    fn word_number(&self, stream_number: StreamNumber) -> usize {
        self.words
            .partition_point(|word| word.streams.index < stream_number.word().index)
    }

    fn sorted_position(&self, stream_number: StreamNumber, ids: &StreamIds) -> usize {
        self.ordered
            .partition_point(|other| ids[other.0 as usize] < ids[stream_number.0 as usize])
    }

    fn set_selection(&mut self, stream_number: StreamNumber, selection: Selection) {
        let at = self.word_number(stream_number);
        let bits = stream_number.word().bits;
        let word = &mut self.words[at];
        let if_rule = |rule| if selection.rule == rule { bits } else { 0 };
        word.owners = word.owners & !bits | selection.owners;
        word.whole_chunks = word.whole_chunks & !bits | if_rule(MatchRule::WholeChunks);
        word.by_layout = word.by_layout & !bits | if_rule(MatchRule::Layout);
        word.alone = word.alone & !bits | if_rule(MatchRule::Alone);
        if !selection.rule.has_layout() {
            self.layouts.remove(stream_number.word());
        }
        for (streams, is_member) in [
            (&mut self.with_missed_events, selection.missed_events),
            (&mut self.with_partial_blocks, selection.partial_blocks),
        ] {
            if is_member {
                streams.insert(stream_number.word());
            } else {
                streams.remove(stream_number.word());
            }
        }
        self.by_block_size
            .retain(|(_, streams)| !(streams.remove(stream_number.word()) && streams.is_empty()));
        match self
            .by_block_size
            .iter_mut()
            .find(|(size, _)| *size == selection.block_size)
        {
            Some((_, streams)) => _ = streams.insert(stream_number.word()),
            None if selection.block_size == 0 => {}
            None => self.by_block_size.push((
                selection.block_size,
                OwnerSet::from_word(stream_number.word()),
            )),
        }
    }

    fn heap_bytes(&self) -> usize {
        let attributes = self.by_attribute.iter().map(|(attribute, streams)| {
            let names = match attribute.map(|name| allocated(name.len())) {
                Attribute::Name(name) | Attribute::Role(name) | Attribute::PdGroup(name) => name,
                Attribute::Label(key, value) => key + value,
            };
            names + streams.heap_bytes()
        });
        let stores = self.stores();
        let stores = stores.map(|(name, streams)| allocated(name.len()) + streams.heap_bytes());
        vec_bytes::<StreamNumber>(self.ordered.capacity())
            + btree_bytes::<String, OwnerSet>(self.by_store.len())
            + stores.sum::<usize>()
            + vec_bytes::<ModelWord>(self.words.capacity())
            + self.layouts.heap_bytes()
            + self.with_missed_events.heap_bytes()
            + self.with_partial_blocks.heap_bytes()
            + allocated(self.by_attribute.allocation_size())
            + attributes.sum::<usize>()
    }
}

impl Models {
    /// Adds a stream with the default [`Selection`]. O(streams of its model).
    pub(super) fn insert(
        &mut self,
        stream_number: StreamNumber,
        spec: &WorkerSpec,
        ids: &StreamIds,
    ) {
        let model = self
            .0
            .entry(spec.tenant.clone())
            .or_default()
            .entry(spec.model.clone())
            .or_default();
        model
            .ordered
            .insert(model.sorted_position(stream_number, ids), stream_number);
        let at = model.word_number(stream_number);
        let streams = stream_number.word();
        match model
            .words
            .get_mut(at)
            .filter(|word| word.streams.index == streams.index)
        {
            Some(word) => word.streams.bits |= streams.bits,
            None => model.words.insert(
                at,
                ModelWord {
                    streams,
                    owners: 0,
                    whole_chunks: 0,
                    by_layout: 0,
                    alone: 0,
                },
            ),
        }
        for attribute in attributes(spec) {
            model
                .by_attribute
                .entry(attribute.map(|name| (*name).to_owned()))
                .or_default()
                .insert(streams);
        }
        if let Some(name) = &spec.shared_store {
            let members = model.by_store.entry(name.clone()).or_default();
            members.insert(streams);
        }
    }

    /// Removes a stream that was added with this description. O(streams of its model).
    pub(super) fn remove(
        &mut self,
        stream_number: StreamNumber,
        spec: &WorkerSpec,
        ids: &StreamIds,
    ) {
        let model = self.model_mut(spec);
        model.set_selection(stream_number, Selection::default());
        model
            .ordered
            .remove(model.sorted_position(stream_number, ids));
        let at = model.word_number(stream_number);
        model.words[at].streams.bits &= !stream_number.word().bits;
        if model.words[at].streams.bits == 0 {
            model.words.remove(at);
        }
        for attribute in attributes(spec) {
            let streams = model.by_attribute.get_mut(&attribute);
            if streams
                .is_some_and(|streams| streams.remove(stream_number.word()) && streams.is_empty())
            {
                model.by_attribute.remove(&attribute);
            }
        }
        if let Some(name) = &spec.shared_store
            && let Some(members) = model.by_store.get_mut(name)
        {
            members.remove(stream_number.word());
            if members.is_empty() {
                model.by_store.remove(name);
            }
        }
        if model.ordered.is_empty()
            && let Some(models) = self.0.get_mut(&spec.tenant)
        {
            models.remove(&spec.model);
            if models.is_empty() {
                self.0.remove(&spec.tenant);
            }
        }
    }

    pub(super) fn set_selection(
        &mut self,
        stream_number: StreamNumber,
        spec: &WorkerSpec,
        selection: Selection,
    ) {
        self.model_mut(spec).set_selection(stream_number, selection);
    }

    /// Updates the layout of a stream with [`MatchRule::Layout`] or `MatchRule::WholeChunks`. O(its
    /// groups and owners).
    pub(super) fn set_layout(&mut self, stream: &Stream) {
        let own = LayoutWord::from_stream(stream, Lanes::SixteenStreams);
        self.model_mut(&stream.spec).layouts.set(own);
    }

    fn model_mut(&mut self, spec: &WorkerSpec) -> &mut Model {
        let model = self
            .0
            .get_mut(&spec.tenant)
            .and_then(|models| models.get_mut(&spec.model));
        model.expect("a registered worker has no model")
    }

    pub(crate) fn get(&self, tenant: &str, model: &str) -> Option<&Model> {
        self.0.get(tenant)?.get(model)
    }

    /// Returns the tenants that have a stream with missed events or partial blocks. O(models).
    pub(crate) fn tenants_needing_samples(&self) -> impl Iterator<Item = &String> {
        let needs_samples = |model: &Model| {
            !model.with_missed_events.is_empty() || !model.with_partial_blocks.is_empty()
        };
        self.0
            .iter()
            .filter(move |(_, models)| models.values().any(needs_samples))
            .map(|(tenant, _)| tenant)
    }

    /// Returns the names of a tenant's models, sorted.
    pub(crate) fn names(&self, tenant: &str) -> impl Iterator<Item = &String> {
        self.0.get(tenant).map(BTreeMap::keys).unwrap_or_default()
    }

    pub(super) fn heap_bytes(&self) -> usize {
        let bytes = |(name, model): (&String, &Model)| {
            name.len() + 2 * size_of::<Model>() + model.heap_bytes()
        };
        self.0.values().flatten().map(bytes).sum()
    }
}
