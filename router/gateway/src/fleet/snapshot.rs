//! A snapshot of the fleet, indexed so that a request neither sorts nor copies its engines.
//!
//! Each rank is identified by its id in the local scheduler, so a request's candidate engines can
//! be stored as a bit set.

use kvindex_client::{EngineList, EngineSelection, ListedEngine};
use kvindex_core::EngineKind;
use kvindex_engines::workers::Pairing;
use kvindex_engines::{
    ModelSelection, NameListing, UnknownModel, UnlistedNames, distinct_models, select_model,
};
use kvindex_scheduler::{Candidate, Candidates, EngineId, EngineSet};
use quick_cache::sync::Cache;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use super::{Engine, LocalScheduler};

/// Maximum number of cached selections, one per model or adapter name. Clients choose the names,
/// and each takes 8 bytes per engine.
const MAX_SELECTIONS: usize = 512;

/// A snapshot of all engines. Replaced whenever one joins, leaves, or changes its definition.
#[derive(Debug)]
pub(crate) struct FleetSnapshot {
    engines: Vec<Arc<NumberedEngine>>,
    /// All ranks, indexed by [`EngineId`].
    ranks: Vec<Option<Rank>>,
    by_name: HashMap<String, Vec<EngineId>>,
    by_address: HashMap<String, Vec<EngineId>>,
    /// The engines of each model, keyed by its name in the index. `None` maps to all engines.
    models: HashMap<Option<String>, Arc<ModelEngines>>,
    /// Cached selections, keyed by the model name in a request.
    selections: Cache<Option<String>, Arc<Selection>>,
    unlisted_names: UnlistedNames,
}

/// An engine with the ids of its ranks.
#[derive(Debug)]
pub(crate) struct NumberedEngine {
    pub(crate) engine: Arc<Engine>,
    /// One id per rank. Never empty.
    pub(crate) ids: Vec<EngineId>,
}

/// One rank of an engine, which is the unit that a scheduler chooses.
#[derive(Debug)]
pub(crate) struct Rank {
    pub(crate) id: EngineId,
    pub(crate) engine: Arc<Engine>,
    /// The rank's worker, or the address of an engine that the index does not know.
    pub(crate) name: String,
    pub(crate) dp_rank: u32,
    /// The value of the rank header; `None` if the engine has one rank.
    pub(crate) header: Option<u32>,
}

/// The engines that may serve a model: those of its workers, and those that the index does not
/// know.
#[derive(Debug)]
pub(crate) struct ModelEngines {
    /// The engines as candidates for the local scheduler.
    pub(crate) candidates: Arc<Candidates>,
    /// The engines in the form that is sent to a kvindex node for scheduling. The node receives
    /// their names only once, not with each request. `None` if the fleet is empty.
    list: Option<EngineList>,
    /// The position of each rank in `list`.
    positions: HashMap<EngineId, usize>,
}

/// The engines that serve a requested model name, regardless of their health.
#[derive(Debug)]
pub(crate) struct Selection {
    pub(crate) engines: Vec<Arc<NumberedEngine>>,
    pub(crate) ranks: EngineSet,
    /// The index's name for the model whose cached blocks prompts are matched against; see
    /// [`ModelSelection::model`].
    pub(crate) model: Option<String>,
    /// The LoRA adapter, as the engines' events name it.
    pub(crate) adapter: Option<String>,
    pub(crate) listing: NameListing,
    /// The names of the models that `engines` serve, without aliases and adapters.
    pub(super) distinct_models: Vec<String>,
    /// The smallest `max_model_len` reported by any of `engines`.
    pub(crate) smallest_limit: Option<u32>,
    /// The largest `max_model_len`; `None` unless all engines reported theirs.
    pub(crate) largest_limit: Option<u32>,
    /// Whether all engines that respond to clients may pull KV blocks from the same source engines.
    /// Engines known to lack a peer tier (the cache tier that transfers blocks between engines) are
    /// ignored.
    pub(crate) has_equal_peers: bool,
    /// All engines that may serve the model: a superset of `engines`.
    pub(crate) model_engines: Arc<ModelEngines>,
    /// This selection plus the engines that could load the requested adapter on demand. `None` if
    /// there are no such engines, or the name is not a listed adapter.
    pub(crate) with_loaders: Option<Arc<Selection>>,
}

impl ModelEngines {
    /// Returns these engines for a call to a node, without the `excluded` ranks. O(excluded).
    pub(crate) fn for_node(&self, excluded: &EngineSet) -> Option<EngineSelection> {
        let positions = excluded.iter().filter_map(|id| self.positions.get(&id));
        Some(self.list.as_ref()?.without(positions.copied()))
    }
}

impl Default for FleetSnapshot {
    fn default() -> Self {
        Self::new(Vec::new(), &LocalScheduler::new(), UnlistedNames::default())
    }
}

impl FleetSnapshot {
    /// Builds a snapshot of `engines`, and registers them with `scheduler`. O(ranks × models).
    pub(super) fn new(
        engines: Vec<Arc<Engine>>,
        scheduler: &LocalScheduler,
        unlisted_names: UnlistedNames,
    ) -> Self {
        let ids = scheduler.set_engines(&engines);
        let mut snapshot = Self {
            engines: Vec::new(),
            ranks: Vec::new(),
            by_name: HashMap::new(),
            by_address: HashMap::new(),
            models: HashMap::new(),
            selections: Cache::new(MAX_SELECTIONS),
            unlisted_names,
        };
        let indexed = engines.iter().map(|engine| engine.model.indexed.clone());
        let models: BTreeSet<_> = indexed.chain([None]).collect();
        for (engine, ids) in engines.into_iter().zip(ids) {
            snapshot.add(NumberedEngine { engine, ids });
        }
        for model in models {
            let model_engines = snapshot.model_engines(model.as_ref(), &EngineSet::default());
            snapshot.models.insert(model, Arc::new(model_engines));
        }
        snapshot
    }

    fn add(&mut self, numbered: NumberedEngine) {
        let engine = &numbered.engine;
        for (named, &id) in engine.rank_names().zip(&numbered.ids) {
            let address = engine.address.authority.clone();
            self.by_address.entry(address).or_default().push(id);
            self.by_name.entry(named.name.clone()).or_default().push(id);
            if self.ranks.len() <= id.index() {
                self.ranks.resize_with(id.index() + 1, || None);
            }
            self.ranks[id.index()] = Some(Rank {
                id,
                engine: Arc::clone(engine),
                name: named.name,
                dp_rank: named.dp_rank,
                header: named.header,
            });
        }
        self.engines.push(Arc::new(numbered));
    }

    /// Returns the ranks that may serve `model`, plus `others`.
    fn model_engines(&self, model: Option<&String>, others: &EngineSet) -> ModelEngines {
        let may_have_model = |rank: &&Rank| {
            let indexed = rank.engine.model.indexed.as_ref();
            model.is_none() || indexed.is_none() || indexed == model || others.contains(rank.id)
        };
        let mut ranks: Vec<_> = self.ranks.iter().flatten().filter(may_have_model).collect();
        // Sort the ranks, so that all replicas send the same list and a node keeps it only once.
        ranks.sort_by_key(|rank| (rank.name.clone(), rank.dp_rank));
        let listed = ranks.iter().map(|rank| {
            ListedEngine::new(&rank.name)
                .with_dp_rank(rank.dp_rank)
                .with_role(rank.engine.role.name())
                .with_pd_group(rank.engine.group.as_deref())
        });
        let profiles = ranks.iter().map(|rank| &*rank.engine.pair_profile);
        let pairing = Pairing::new(&profiles.collect::<Vec<_>>());
        let candidates = ranks.iter().enumerate().map(|(position, rank)| Candidate {
            role: rank.engine.role,
            group: rank.engine.group.clone(),
            class: pairing.class(position),
            ..Candidate::new(rank.id)
        });
        let may_pair = |prefill, decode| pairing.allows(prefill, decode);
        ModelEngines {
            candidates: Arc::new(Candidates::new(candidates, may_pair)),
            list: EngineList::new(listed),
            positions: ranks.iter().map(|rank| rank.id).zip(0..).collect(),
        }
    }

    /// Returns all engines.
    pub(crate) fn engines(&self) -> impl Iterator<Item = &Arc<Engine>> {
        self.engines.iter().map(|numbered| &numbered.engine)
    }

    pub(crate) fn rank(&self, id: EngineId) -> Option<&Rank> {
        self.ranks.get(id.index())?.as_ref()
    }

    /// Returns the ranks with the given [name](Rank::name).
    pub(crate) fn ranks_named(&self, name: &str) -> impl Iterator<Item = &Rank> + use<'_> {
        self.ranks_by_id(self.by_name.get(name))
    }

    /// Returns the ranks at `host:port`.
    pub(crate) fn ranks_at(&self, address: &str) -> impl Iterator<Item = &Rank> + use<'_> {
        self.ranks_by_id(self.by_address.get(address))
    }

    fn ranks_by_id<'a>(&'a self, ids: Option<&'a Vec<EngineId>>) -> impl Iterator<Item = &'a Rank> {
        ids.into_iter().flatten().filter_map(|id| self.rank(*id))
    }

    /// Returns the engines that serve a name. O(1), except for the first request with that name.
    pub(crate) fn select(&self, name: Option<&str>) -> Result<Arc<Selection>, UnknownModel> {
        let key = name.map(str::to_owned);
        if let Some(selection) = self.selections.get(&key) {
            return Ok(selection);
        }
        let selection = self.select_among(name, |_| true)?;
        self.selections.insert(key, Arc::clone(&selection));
        Ok(selection)
    }

    /// Like [`select`](Self::select), as if the fleet had only the allowed engines. O(engines).
    pub(crate) fn select_among(
        &self,
        name: Option<&str>,
        is_allowed: impl Fn(&Engine) -> bool,
    ) -> Result<Arc<Selection>, UnknownModel> {
        let mut allowed = self.engines.clone();
        allowed.retain(|numbered| is_allowed(&numbered.engine));
        let selected = select_model(allowed.clone(), name, self.unlisted_names, |numbered| {
            &numbered.engine.model
        })?;
        let mut selection = self.prepare(selected.clone());
        if selected.listing == NameListing::Adapter && selected.model.is_some() {
            allowed.retain(|numbered| {
                let model = &numbered.engine.model;
                // Only vLLM loads an adapter on demand. SGLang would answer with the base model.
                let could_load = model.kind == EngineKind::Vllm && model.indexed == selected.model;
                could_load || selection.ranks.contains(numbered.ids[0])
            });
            if allowed.len() > selected.engines.len() {
                let widened = ModelSelection {
                    engines: allowed,
                    ..selected
                };
                selection.with_loaders = Some(Arc::new(self.prepare(widened)));
            }
        }
        Ok(Arc::new(selection))
    }

    fn prepare(&self, selected: ModelSelection<Arc<NumberedEngine>>) -> Selection {
        let ids = selected.engines.iter().flat_map(|numbered| &numbered.ids);
        let ranks: EngineSet = ids.copied().collect();
        // Indexing cannot panic: `new` adds an entry for each engine's model, and for `None`.
        let mut model_engines = Arc::clone(&self.models[&selected.model]);
        if !ranks
            .difference(model_engines.candidates.engines())
            .is_empty()
        {
            // Add the selected engines that the index lists under another model. A node schedules
            // them by their load, as it does unknown engines.
            model_engines = Arc::new(self.model_engines(selected.model.as_ref(), &ranks));
        }
        let limits: Vec<_> = selected
            .engines
            .iter()
            .filter_map(|numbered| numbered.engine.model.longest_sequence())
            .collect();
        let are_all_limits_known = limits.len() == selected.engines.len();
        let largest = limits.iter().copied().max();
        let models = selected
            .engines
            .iter()
            .map(|numbered| &numbered.engine.model);
        let models = distinct_models(&models.collect::<Vec<_>>());
        Selection {
            ranks,
            distinct_models: models.into_iter().map(str::to_owned).collect(),
            model_engines,
            has_equal_peers: have_equal_peers(
                selected.engines.iter().map(|numbered| &*numbered.engine),
            ),
            smallest_limit: limits.iter().copied().min(),
            largest_limit: if are_all_limits_known { largest } else { None },
            engines: selected.engines,
            model: selected.model,
            adapter: selected.adapter,
            listing: selected.listing,
            with_loaders: None,
        }
    }
}

fn have_equal_peers<'a>(engines: impl Iterator<Item = &'a Engine>) -> bool {
    let mut keys = engines
        .filter(|engine| engine.role.responds() && may_have_peer_tier(engine))
        .map(|engine| &engine.transfer.pull_key);
    let first = keys.next();
    keys.all(|key| Some(key) == first)
}

/// Returns true unless the engine is known to lack a peer tier. If no node has polled the engine,
/// neither its peer tier nor its model weights are known.
fn may_have_peer_tier(engine: &Engine) -> bool {
    let is_known = engine.model.indexed.is_some() && engine.model.served.is_some();
    !is_known || engine.transfer.has_peer_tier()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvindex_engines::ServedModels;

    #[test]
    fn only_a_known_engine_is_trusted_to_have_no_peer_tier() {
        let unknown = Engine::unlisted("a:1".into(), None);
        let mut unasked = unknown.clone();
        unasked.model.indexed = Some("m".into());
        let mut plain = unasked.clone();
        plain.model.served = Some(ServedModels::default());
        let mut peer = plain.clone();
        peer.transfer.pull_key = Some("key".into());
        let is_equal = |other: &Engine| have_equal_peers([&peer, other].into_iter());
        assert!(is_equal(&peer) && is_equal(&plain));
        assert!(!is_equal(&unknown) && !is_equal(&unasked));
    }
}
