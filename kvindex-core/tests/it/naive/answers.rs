//! Queries of the naive model, block by block.

use std::collections::{BTreeMap, BTreeSet};

use kvindex_core::internal::Namespace;
use kvindex_core::{DpRank, EngineBlockHash, SequenceHash, StreamId, Tier, WorkerId, WorkerMatch};

use super::compare::hold;
use super::fleet::TenantModel;
use super::{Naive, Name, Place};
use crate::rig::PlacedBlock;

/// The part of a prompt that a stream serves.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Served {
    pub(crate) blocks: usize,
    /// Empty if the stream serves no block.
    tiers: Vec<ServedByTier>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct ServedByTier {
    tier: Tier,
    /// Blocks of the served prefix on this tier.
    blocks: usize,
    /// Length of the prefix on this tier and all faster ones.
    prefix_blocks: usize,
}

impl Served {
    /// Returns the part that the index reports in a match.
    pub(crate) fn from_match(found: &WorkerMatch) -> Self {
        if found.matched_blocks == 0 {
            return Self::default();
        }
        let tiers = found.tiers.iter().map(|part| ServedByTier {
            tier: part.tier.clone(),
            blocks: part.blocks,
            prefix_blocks: part.prefix_blocks,
        });
        Self {
            blocks: found.matched_blocks,
            tiers: tiers.collect(),
        }
    }

    /// Returns true if the prefix needs a block of a tier that announces no removals.
    pub(crate) fn needs_external_tier(&self) -> bool {
        let local = self.tiers.iter().filter(|part| part.tier < Tier::External);
        local.map(|part| part.prefix_blocks).max().unwrap_or(0) < self.blocks
    }

    /// Adds the next blocks for as long as the stream's shared store has them.
    fn continue_in_store(&mut self, is_in_store: impl Fn(usize) -> bool) {
        while is_in_store(self.blocks) {
            if self
                .tiers
                .last()
                .is_none_or(|last| last.tier != Tier::External)
            {
                self.tiers.push(ServedByTier {
                    tier: Tier::External,
                    blocks: 0,
                    prefix_blocks: 0,
                });
            }
            self.blocks += 1;
            let external = self.tiers.last_mut().unwrap();
            external.blocks += 1;
            external.prefix_blocks = self.blocks;
        }
    }
}

/// Match of a stream. Several if several namespaces serve equally long prefixes.
pub(crate) type Answer = ((WorkerId, DpRank), Vec<Served>);

/// A held block with known position.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Entry<'a> {
    worker: &'a WorkerId,
    rank: DpRank,
    tier: &'a Tier,
    namespace: &'a Namespace,
    hash: SequenceHash,
    copies: u32,
}

impl<'a> Entry<'a> {
    pub(crate) fn from_block(block: &'a PlacedBlock) -> Self {
        Self {
            worker: &block.stream.worker,
            rank: block.stream.dp_rank,
            tier: &block.tier,
            namespace: &block.namespace,
            hash: block.hash,
            copies: block.copies,
        }
    }
}

/// Blocks known to a consumer of the index's change events, by stream and tier.
pub(crate) type Followed = BTreeMap<(StreamId, Tier), BTreeSet<(Namespace, SequenceHash)>>;

/// The state of the model, indexed by position.
pub(crate) struct View<'a> {
    naive: &'a Naive,
    streams: Vec<StreamView<'a>>,
}

struct StreamView<'a> {
    worker: &'a WorkerId,
    rank: DpRank,
    model: TenantModel<'a>,
    store: Option<&'a str>,
    size_known: bool,
    tiers: Vec<TierView<'a>>,
}

struct TierView<'a> {
    tier: &'a Tier,
    names: &'a BTreeMap<EngineBlockHash, Name>,
    places: BTreeSet<Place>,
}

impl<'a> View<'a> {
    pub(crate) fn new(naive: &'a Naive) -> Self {
        let streams = naive.workers.values().flat_map(|worker| {
            // A worker without a stream has an empty one in answers.
            let empty = worker
                .streams
                .is_empty()
                .then_some((&DpRank(0), &naive.empty_stream));
            let streams = worker.streams.iter().chain(empty);
            streams.map(move |stream| (&worker.spec, stream))
        });
        let streams = streams.map(|(spec, (rank, stream))| {
            let held = stream.tiers.iter().map(|(tier, held)| {
                let places = held.names.values().filter_map(|name| name.place).collect();
                TierView {
                    tier,
                    names: &held.names,
                    places,
                }
            });
            let tiers = held.collect();
            let size_known = stream.size_known;
            let model = TenantModel {
                tenant: &spec.tenant,
                model: &spec.model,
            };
            StreamView {
                worker: &spec.id,
                rank: *rank,
                model,
                store: spec.shared_store.as_deref(),
                size_known,
                tiers,
            }
        });
        Self {
            naive,
            streams: streams.collect(),
        }
    }

    /// Returns all held blocks with known position, sorted.
    pub(crate) fn placed(&self) -> Vec<Entry<'a>> {
        let mut all: Vec<Entry<'a>> = Vec::new();
        for stream in &self.streams {
            for held in &stream.tiers {
                let names = held
                    .names
                    .values()
                    .filter_map(|name| Some((name.place?, name.copies)));
                all.extend(names.map(|((space, hash), copies)| Entry {
                    worker: stream.worker,
                    rank: stream.rank,
                    tier: held.tier,
                    namespace: &self.naive.spaces[space],
                    hash,
                    copies,
                }));
            }
        }
        all.sort_unstable();
        all
    }

    /// Returns the namespaces with held blocks or orphans, sorted.
    pub(crate) fn namespaces(&self) -> Vec<&'a Namespace> {
        let tiers = self
            .naive
            .streams()
            .flat_map(|stream| stream.tiers.values());
        let numbers = tiers.flat_map(|held| {
            let places = held.names.values().filter_map(|name| Some(name.place?.0));
            places.chain(held.orphans.values().map(|waiting| waiting.space))
        });
        let namespaces: BTreeSet<&Namespace> =
            numbers.map(|number| &self.naive.spaces[number]).collect();
        namespaces.into_iter().collect()
    }

    /// Checks that a consumer of change events knows exactly the held blocks with known position.
    pub(crate) fn followed(&self, followed: &Followed) -> Result<(), String> {
        let nothing = BTreeSet::new();
        let mut held = 0;
        for stream in &self.streams {
            for TierView { tier, places, .. } in &stream.tiers {
                let id = StreamId {
                    worker: stream.worker.clone(),
                    dp_rank: stream.rank,
                };
                let known = followed.get(&(id, (*tier).clone())).unwrap_or(&nothing);
                let place = |(space, hash): &Place| (self.naive.spaces[*space].clone(), *hash);
                let missed = places
                    .iter()
                    .map(place)
                    .find(|place| !known.contains(place));
                let worker = stream.worker;
                let rank = stream.rank;
                hold(missed.is_none(), || {
                    format!("no change event reported {missed:?} of {worker}/{rank} {tier}")
                })?;
                held += places.len();
            }
        }
        let known: usize = followed.values().map(BTreeSet::len).sum();
        hold(known == held, || {
            format!("change events reported {known} blocks, {held} are held")
        })
    }

    /// Returns what each stream of a tenant's model serves of a chain of sequence hashes: the best
    /// result over the namespaces of the model and adapter.
    pub(crate) fn by_hashes(
        &self,
        model: TenantModel<'_>,
        lora: Option<&str>,
        chain: &[SequenceHash],
    ) -> Vec<Answer> {
        let asked = |space: &Namespace| {
            *space.tenant == *model.tenant
                && *space.model == *model.model
                && space.lora.as_deref() == lora
        };
        let numbers = 0..self.naive.spaces.len();
        let spaces: Vec<usize> = numbers
            .filter(|number| asked(&self.naive.spaces[*number]))
            .collect();
        let answer = |stream: &StreamView<'_>| {
            let one = |space: &usize| {
                stream.serves(chain, |held, hash| held.places.contains(&(*space, hash)))
            };
            let all: Vec<Served> = spaces.iter().map(one).collect();
            let best = all.iter().map(|served| served.blocks).max().unwrap_or(0);
            let is_in_store = |at: usize| {
                let Some(hash) = chain.get(at) else {
                    return false;
                };
                let holds = |held: &TierView<'_>| {
                    spaces
                        .iter()
                        .any(|space| held.places.contains(&(*space, *hash)))
                };
                self.store_view(stream).any(|(_, held)| holds(held))
            };
            let mut longest: Vec<_> = all
                .into_iter()
                .filter(|served| served.blocks == best)
                .collect();
            for served in &mut longest {
                served.continue_in_store(is_in_store);
            }
            (stream.id(), longest)
        };
        self.streams
            .iter()
            .filter(|stream| stream.model == model)
            .map(answer)
            .collect()
    }

    /// Returns each writer of a stream's shared store, with what it has written.
    fn store_view(
        &self,
        reader: &StreamView<'_>,
    ) -> impl Iterator<Item = (&StreamView<'a>, &TierView<'a>)> {
        let shares = |writer: &&StreamView<'_>| {
            reader.store.is_some() && writer.store == reader.store && writer.model == reader.model
        };
        let writers: Vec<_> = self.streams.iter().filter(shares).collect();
        writers.into_iter().filter_map(|writer| {
            let mut tiers = writer.tiers.iter();
            Some((writer, tiers.find(|held| *held.tier == Tier::External)?))
        })
    }

    /// Like [`Self::by_hashes`] for engine hashes. A stream's blocks match nothing until its block
    /// size is known. A shared store has only the longest prefix that one writer has.
    pub(crate) fn by_names(
        &self,
        model: TenantModel<'_>,
        chain: &[EngineBlockHash],
    ) -> Vec<Answer> {
        let answer = |stream: &StreamView<'_>| {
            let own_chain = if stream.size_known { chain } else { &[] };
            let mut served = stream.serves(own_chain, |held, name| held.names.contains_key(&name));
            let writers = self
                .store_view(stream)
                .filter(|(writer, _)| writer.size_known);
            let written = writers.map(|(_, held)| {
                let is_held = |name: &&EngineBlockHash| held.names.contains_key(name);
                chain.iter().take_while(is_held).count()
            });
            let in_store = written.max().unwrap_or(0);
            served.continue_in_store(|at| at < in_store);
            (stream.id(), vec![served])
        };
        self.streams
            .iter()
            .filter(|stream| stream.model == model)
            .map(answer)
            .collect()
    }
}

impl StreamView<'_> {
    fn id(&self) -> (WorkerId, DpRank) {
        (self.worker.clone(), self.rank)
    }

    /// Returns the longest prefix of which every block is held on some tier.
    fn serves<T: Copy>(&self, chain: &[T], holds: impl Fn(&TierView<'_>, T) -> bool) -> Served {
        let prefix = |tiers: &[TierView<'_>]| {
            chain
                .iter()
                .take_while(|block| tiers.iter().any(|held| holds(held, **block)))
                .count()
        };
        let whole = prefix(&self.tiers);
        if whole == 0 {
            return Served::default();
        }
        let tiers = self.tiers.iter().enumerate().map(|(i, held)| {
            let here = chain[..whole]
                .iter()
                .filter(|block| holds(held, **block))
                .count();
            ServedByTier {
                tier: held.tier.clone(),
                blocks: here,
                prefix_blocks: prefix(&self.tiers[..=i]),
            }
        });
        Served {
            blocks: whole,
            tiers: tiers.collect(),
        }
    }
}
