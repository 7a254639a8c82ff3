//! The engines of one model, prepared for the scheduler.

use hashbrown::HashMap;
use kvindex_core::{DpRank, EngineKind, StreamId};
use kvindex_scheduler::{Candidate, EngineId, Role};
use smallvec::SmallVec;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::messages::ModelKey;
use crate::node::{EngineReport, Node, RegisteredWorker, engine_id};

/// Time after which a fleet is read again. Pushed streams and adapters appear without a change of the registry.
const MAX_AGE: Duration = Duration::from_secs(1);
/// Tokens per block if no worker tells: vLLM's default.
const DEFAULT_BLOCK_SIZE: u32 = 16;

/// One data-parallel rank of a worker.
#[derive(Debug)]
pub(crate) struct FleetEngine {
    /// Without a match.
    pub(crate) candidate: Candidate,
    pub(crate) stream: StreamId,
    pub(crate) address: Option<String>,
    pub(crate) is_drained: bool,
    is_connected: bool,
    report: Option<Arc<EngineReport>>,
}

impl FleetEngine {
    /// Returns true if the engine has listed its adapters, and this one is not among them.
    pub(crate) fn lacks_adapter(&self, name: &str) -> bool {
        let models = self
            .report
            .as_ref()
            .and_then(|report| report.models.as_ref());
        models.is_some_and(|models| models.adapters.iter().all(|adapter| adapter != name))
    }
}

#[derive(Debug)]
pub(crate) struct ModelFleet {
    /// By worker id and rank.
    pub(crate) engines: Vec<FleetEngine>,
    by_id: HashMap<EngineId, usize>,
    /// By the hash of the worker id, and of the address. A call may look up every engine, so an entry has no pointers.
    by_name: HashMap<u64, SmallVec<[usize; 2]>>,
    pub(crate) block_size: u32,
    /// The smallest capacity that an engine has told.
    pub(super) cache_tokens: Option<u64>,
    /// SGLang's decode engines cannot compute a prompt.
    pub(crate) always_splits: bool,
    registry_version: u64,
    read_at: Instant,
}

impl ModelFleet {
    /// O(workers of the node).
    pub(super) fn read(node: &Node, key: &ModelKey) -> Self {
        let mut fleet = Self {
            engines: Vec::new(),
            by_id: HashMap::new(),
            by_name: HashMap::new(),
            block_size: node
                .block_sizes(&key.tenant, &key.model)
                .into_iter()
                .flatten()
                .next()
                .unwrap_or(DEFAULT_BLOCK_SIZE),
            cache_tokens: None,
            always_splits: false,
            registry_version: node.registry_version(),
            read_at: Instant::now(),
        };
        node.workers_of_model(&key.tenant, &key.model)
            .iter()
            .for_each(|worker| fleet.add(node, worker));
        fleet
    }

    fn add(
        &mut self,
        node: &Node,
        RegisteredWorker {
            definition,
            drained,
            ..
        }: &RegisteredWorker,
    ) {
        let spec = &definition.spec;
        let report = node.reports().get(&definition.spec.id);
        if let Some(told) = report
            .as_ref()
            .and_then(|report| report.description.as_ref())
        {
            self.cache_tokens = self.cache_tokens.into_iter().chain(told.cache_tokens).min();
            self.block_size = told.block_size.unwrap_or(self.block_size);
        }
        self.always_splits |= spec.engine == EngineKind::Sglang;
        let indexed = node
            .index()
            .worker_streams(&spec.id)
            .into_iter()
            .flat_map(|worker| worker.streams);
        let mut ranks = BTreeSet::from_iter(
            definition
                .streams
                .iter()
                .map(|it| it.dp_rank)
                .chain(indexed.map(|it| it.0)),
        );
        ranks.extend(ranks.is_empty().then_some(DpRank(0)));
        let is_connected = node.is_connected(definition);
        for dp_rank in ranks {
            let stream = StreamId {
                worker: spec.id.clone(),
                dp_rank,
            };
            let role = Role::of_label(spec.role.as_deref());
            let group = spec.pd_group.as_deref().map(Arc::from);
            let candidate = Candidate {
                role,
                group,
                ..Candidate::new(engine_id(&stream))
            };
            let address = definition
                .rank_address(dp_rank)
                .or_else(|| spec.address.clone());
            self.by_id.insert(candidate.engine, self.engines.len());
            for name in
                BTreeSet::from_iter(address.as_deref().into_iter().chain([spec.id.as_str()]))
            {
                self.by_name
                    .entry(xxh3_64(name.as_bytes()))
                    .or_default()
                    .push(self.engines.len());
            }
            self.engines.push(FleetEngine {
                candidate,
                stream,
                address,
                is_drained: *drained,
                is_connected,
                report: report.clone(),
            });
        }
    }

    pub(super) fn is_current(&self, node: &Node) -> bool {
        self.registry_version == node.registry_version() && self.read_at.elapsed() < MAX_AGE
    }

    pub(crate) fn get(&self, id: EngineId) -> Option<&FleetEngine> {
        Some(&self.engines[*self.by_id.get(&id)?])
    }

    /// Returns the engines for a caller that names none. A disconnected engine is probably down, and would look idle. If
    /// most engines of its role are disconnected, the fault is probably on this node's side.
    pub(crate) fn usable(&self) -> impl Iterator<Item = &FleetEngine> {
        let undrained = || self.engines.iter().filter(|engine| !engine.is_drained);
        let are_most_disconnected = |role: &Role| {
            let of_role = || undrained().filter(|engine| engine.candidate.role == *role);
            2 * of_role().filter(|engine| engine.is_connected).count() < of_role().count()
        };
        let roles = [Role::Aggregate, Role::Prefill, Role::Decode].into_iter();
        let exempt = Vec::from_iter(roles.filter(are_most_disconnected));
        undrained()
            .filter(move |engine| engine.is_connected || exempt.contains(&engine.candidate.role))
    }

    /// Returns one or all ranks of the worker with this id, or behind this address.
    pub(crate) fn named(
        &self,
        name: &str,
        dp_rank: Option<u32>,
    ) -> impl Iterator<Item = &FleetEngine> + use<'_> {
        let positions = self
            .by_name
            .get(&xxh3_64(name.as_bytes()))
            .map_or(&[][..], SmallVec::as_slice);
        let ranks = positions.iter().map(|position| &self.engines[*position]);
        ranks.filter(move |engine| dp_rank.is_none_or(|rank| rank == engine.stream.dp_rank.0))
    }
}
