//! The ranks of a model's workers, with the engine ids that its scheduler assigned to them.

use hashbrown::HashMap;
use kvindex_core::ids::Registration;
use kvindex_core::internal::StreamNumbering;
use kvindex_core::{DpRank, EngineKind, StreamId};
use kvindex_engines::workers::{PairProfile, Pairing};
use kvindex_scheduler::{Candidate, Candidates, EngineId, EngineRole};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use super::candidates::ResolvedSet;
use crate::node::{Node, RegisteredWorker, ScrapeTarget, TargetScrape};
use crate::schedule::messages::ModelKey;
use crate::schedule::pulls::peers::DefinedPeer;

/// One data-parallel rank of a worker.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FleetEngine {
    pub(crate) id: EngineId,
    pub(crate) stream: StreamId,
    pub(crate) address: Option<String>,
    /// The metrics endpoint that covers this rank.
    pub(crate) scrape_target: Option<ScrapeTarget>,
    /// Whether the worker is drained, or its pod is not ready.
    pub(crate) is_withdrawn: bool,
    /// The worker's role, if its definition sets one.
    pub(crate) role: Option<EngineRole>,
    pub(crate) group: Option<Arc<str>>,
    pair_profile: Arc<PairProfile>,
    pub(crate) registration: Registration,
    /// Capacity of the host tier in tokens; `None` if the engine has no host tier, or has not
    /// reported its size.
    pub(crate) host_tokens: Option<u64>,
    /// The rank's peer tier, through which engines pull cached blocks from each other; `None` if
    /// the definition allows no pulls.
    pub(crate) peer: Option<Arc<DefinedPeer>>,
}

impl FleetEngine {
    pub(crate) fn last_scrape(&self, node: &Node) -> Option<Arc<TargetScrape>> {
        node.scrapes().get(self.scrape_target.as_ref()?)
    }

    /// Returns the engine as a scheduling candidate. `role` and `group` apply only where its
    /// worker's definition sets none.
    pub(crate) fn candidate(
        &self,
        role: Option<EngineRole>,
        group: Option<&Arc<str>>,
    ) -> Candidate {
        Candidate {
            role: self.role.or(role).unwrap_or_default(),
            group: self.group.as_ref().or(group).cloned(),
            ..Candidate::new(self.id)
        }
    }
}

/// The engines of a model, with lookup tables. Rebuilt only when one of the node's workers or
/// streams changes.
#[derive(Debug, Default)]
pub(crate) struct Roster {
    /// The engines, sorted by worker id and rank.
    pub(crate) engines: Vec<FleetEngine>,
    /// Version number, incremented whenever `engines` changes.
    pub(crate) version: u64,
    /// All engines as a candidate set.
    pub(crate) all: Arc<ResolvedSet>,
    /// Whether P/D disaggregation is mandatory. True for SGLang, whose decode engines cannot
    /// compute a prompt.
    pub(crate) always_splits: bool,
    /// Which of `engines` may pair.
    pairing: Pairing,
    /// Each engine's position in `engines`, indexed by `EngineId`.
    positions: Vec<Option<usize>>,
    by_stream: HashMap<StreamId, EngineId>,
    /// Engine ids, keyed by both worker id and address.
    by_name: HashMap<String, Arc<[EngineId]>>,
    /// Maps each metrics endpoint to the positions in `engines` of the ranks that it covers.
    by_scrape_address: HashMap<String, Vec<usize>>,
    /// One stream-to-engine table for each shard of the index.
    tables: Vec<StreamEngines>,
    /// The node's fleet version when the workers were read; `None` before the first read.
    fleet_version: Option<u64>,
}

/// Maps one shard's stream numbers (the index's dense ids for engine ranks) to engine ids.
#[derive(Debug)]
struct StreamEngines {
    numbering: StreamNumbering,
    engines: Vec<Option<EngineId>>,
}

impl Roster {
    /// Returns the model's current engines. Engines in `self` keep their ids, and `add_engine`
    /// assigns ids to new ones. O(workers of the node).
    pub(crate) fn read_next(
        &self,
        node: &Node,
        key: &ModelKey,
        mut add_engine: impl FnMut() -> EngineId,
    ) -> Self {
        // Read the version before the workers, so that a change in between causes another refresh.
        let fleet_version = Some(node.fleet_version());
        let numberings: Vec<_> = node.index().internal().stream_numberings().collect();

        let shared_peers = node.workers_with_shared_peer_address();

        let mut next = Self {
            fleet_version,
            ..Self::default()
        };
        for worker in node.workers_of_model(&key.tenant, &key.model) {
            let spec = &worker.definition.spec;
            next.always_splits |= spec.engine == EngineKind::Sglang;
            let pair_profile = Arc::new(node.pair_profile(&worker.definition));
            for dp_rank in worker_ranks(node, &worker) {
                let stream = StreamId {
                    worker: spec.id.clone(),
                    dp_rank,
                };
                let own_address = worker.definition.rank_address(dp_rank);
                let address = own_address.or_else(|| spec.address.clone());
                let scrape_target = worker
                    .definition
                    .rank_metrics_address(dp_rank)
                    .or_else(|| spec.address.clone())
                    .map(|address| ScrapeTarget::new(spec, address));
                let mut peer = DefinedPeer::for_rank(&worker.definition, dp_rank);
                if shared_peers.contains(&spec.id) {
                    peer = None;
                }
                next.engines.push(FleetEngine {
                    id: self.find_engine(&stream).unwrap_or_else(&mut add_engine),
                    stream,
                    address,
                    scrape_target,
                    is_withdrawn: worker.is_withdrawn(),
                    role: spec
                        .role
                        .as_deref()
                        .map(|role| EngineRole::from_label(Some(role))),
                    group: spec.pd_group.as_deref().map(Arc::from),
                    pair_profile: Arc::clone(&pair_profile),
                    registration: worker.registration,
                    host_tokens: worker.definition.host_tier_tokens(),
                    peer: peer.map(Arc::new),
                });
            }
        }
        next.version = self.version + u64::from(next.engines != self.engines);
        next.index_engines();
        let tables = numberings.into_iter().map(|numbering| StreamEngines {
            engines: next.translate(&numbering),
            numbering,
        });
        next.tables = tables.collect();
        next
    }

    fn index_engines(&mut self) {
        let numbers = self.engines.iter().map(|engine| engine.id.index() + 1);
        self.positions = vec![None; numbers.max().unwrap_or(0)];
        let mut by_name = HashMap::<&str, Vec<EngineId>>::new();
        for (position, engine) in self.engines.iter().enumerate() {
            self.positions[engine.id.index()] = Some(position);
            self.by_stream.insert(engine.stream.clone(), engine.id);
            if let Some(target) = &engine.scrape_target {
                let ranks = self.by_scrape_address.entry(target.address.clone());
                ranks.or_default().push(position);
            }
            let worker = engine.stream.worker.as_str();
            by_name.entry(worker).or_default().push(engine.id);
            if let Some(address) = engine.address.as_deref().filter(|name| *name != worker) {
                by_name.entry(address).or_default().push(engine.id);
            }
        }
        let owned = by_name
            .into_iter()
            .map(|(name, ranks)| (name.to_owned(), ranks.into()));
        self.by_name = owned.collect();
        let candidates: Vec<_> = self
            .engines
            .iter()
            .map(|engine| engine.candidate(None, None))
            .collect();
        let known = self.engines.iter().map(|engine| &*engine.pair_profile);
        self.pairing = Pairing::new(&known.collect::<Vec<_>>());
        self.all = Arc::new(ResolvedSet::from_candidates(self, candidates));
    }

    /// Returns the scheduler's set of these candidates, with the pairs that they may form.
    pub(super) fn with_pairs(&self, mut candidates: Vec<Candidate>) -> Candidates {
        for candidate in &mut candidates {
            let position = self.position(candidate.engine);
            candidate.class = position.map_or(Pairing::UNKNOWN_CLASS, |at| self.pairing.class(at));
        }
        Candidates::new(candidates, |one, other| self.pairing.allows(one, other))
    }

    /// Returns true if the workers and the stream numbering are unchanged since they were read.
    /// O(shards).
    pub(crate) fn is_current(&self, node: &Node) -> bool {
        if self.fleet_version != Some(node.fleet_version()) {
            return false;
        }
        let index = node.index();
        let known = self.tables.iter().map(|table| table.numbering.clone());
        known.eq(index.internal().stream_numberings())
    }

    /// Returns the maximum size of an `EngineSet` of these engines, in bytes: one bit per id, in a
    /// buffer that doubles as it grows.
    pub(crate) fn set_bytes(&self) -> usize {
        2 * self.positions.len().div_ceil(8).max(size_of::<u64>())
    }

    pub(crate) fn position(&self, engine: EngineId) -> Option<usize> {
        *self.positions.get(engine.index())?
    }

    pub(crate) fn get(&self, engine: EngineId) -> Option<&FleetEngine> {
        Some(&self.engines[self.position(engine)?])
    }

    pub(crate) fn find_engine(&self, stream: &StreamId) -> Option<EngineId> {
        self.by_stream.get(stream).copied()
    }

    /// Returns all ranks of the worker with this id, or behind this address or URL.
    pub(crate) fn all_ranks(&self, name: &str) -> Option<&Arc<[EngineId]>> {
        self.by_name.get(name).or_else(|| {
            let (_, rest) = name.split_once("://")?;
            self.by_name.get(rest.split('/').next()?)
        })
    }

    /// Returns the ranks that the metrics at this address cover.
    pub(crate) fn scraped_at(&self, address: &str) -> Vec<&FleetEngine> {
        let positions = self.by_scrape_address.get(address).into_iter().flatten();
        positions.map(|position| &self.engines[*position]).collect()
    }

    /// Returns one or all ranks of the worker with this id, or behind this address.
    pub(crate) fn named(
        &self,
        name: &str,
        dp_rank: Option<u32>,
    ) -> impl Iterator<Item = &FleetEngine> + use<'_> {
        let ranks = self.all_ranks(name).map_or(&[][..], |ranks| &ranks[..]);
        let engines = ranks.iter().filter_map(|engine| self.get(*engine));
        engines.filter(move |engine| dp_rank.is_none_or(|rank| rank == engine.stream.dp_rank.0))
    }

    /// Returns a table that maps a shard's stream numbers to engine ids. O(shards), unless a stream
    /// was just added or removed.
    pub(crate) fn engines_by_number(
        &self,
        numbering: &StreamNumbering,
    ) -> Cow<'_, [Option<EngineId>]> {
        match self
            .tables
            .iter()
            .find(|table| table.numbering == *numbering)
        {
            Some(table) => Cow::Borrowed(&table.engines),
            None => Cow::Owned(self.translate(numbering)),
        }
    }

    fn translate(&self, numbering: &StreamNumbering) -> Vec<Option<EngineId>> {
        let streams = numbering.ids().iter();
        streams
            .map(|stream| self.find_engine(stream.as_ref()?))
            .collect()
    }
}

/// Returns the ranks that a worker is defined with or has pushed events for; at least one.
fn worker_ranks(node: &Node, worker: &RegisteredWorker) -> BTreeSet<DpRank> {
    let definition = &worker.definition;
    let mut ranks = definition.ranks();
    if let Some(indexed) = node.index().worker_streams(&definition.spec.id) {
        ranks.extend(indexed.streams.iter().map(|(dp_rank, ..)| *dp_rank));
    }
    if ranks.is_empty() {
        ranks.insert(DpRank(0));
    }
    ranks
}
