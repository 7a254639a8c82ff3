//! Detects which data-parallel ranks run in a pod.
//!
//! Engines number ranks across their deployment and publish rank r on the first port plus r. Of two
//! pods with two ranks each, the second one therefore publishes on the first port plus 2 and plus
//! 3, but its labels do not say that it is the second. If neither the engine nor its command line
//! provides the first rank, discovery assumes 0. If that port is closed although the pod is ready,
//! discovery probes the ports of the deployment's ranks. It accepts a result only if as many
//! consecutive ports publish as the pod has ranks, and none of them belongs to another engine.
//!
//! The first rank is not taken from the worker index of a `LeaderWorkerSet` or the ordinal of a
//! `StatefulSet`, because many fleets have neither, or number differently. A label cannot state it
//! either, because all pods of a template have the same labels. The worker's definition keeps the
//! ranks that were found, so the next leader does not probe again.
//!
//! On the host's network, an unselected engine may publish on one of the probed ports. It then
//! counts as that rank until its events name another one.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kvindex_core::WorkerId;
use kvindex_core::limits::MAX_DP_RANKS;
use tokio::task::{JoinError, JoinSet};

use super::definition::FoundEngine;
use super::plan::KnownWorker;
use super::probe::{PortState, probe};
use kvindex_net::Endpoint;

/// Maximum pods searched at the same time.
const MAX_CONCURRENT_SEARCHES: usize = 32;
/// Pause between probing two ports of one pod. Together with [`MAX_CONCURRENT_SEARCHES`], it limits
/// the connections per second.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum pods of a deployment whose ranks are probed.
const MAX_PODS: u32 = 64;
/// Time after which a pod is no longer searched. Loading a model takes less; engines with KV events
/// off never publish.
const GIVE_UP_AFTER: Duration = Duration::from_secs(3600);

/// First ranks of all discovered engines, and running searches for them.
#[derive(Debug, Default)]
pub struct DpRanks {
    engines: BTreeMap<WorkerId, EngineRanks>,
    searches: JoinSet<(WorkerId, u32, PortState)>,
}

#[derive(Debug)]
struct EngineRanks {
    first: u32,
    /// State of the first rank's port; `None` before the first search.
    port: Option<PortState>,
    /// Number of ranks in the deployment at the last search.
    deployment: u32,
    /// When the pod became ready.
    ready_since: Instant,
    next_search: Instant,
}

/// Search for `ranks` consecutive publishers.
#[derive(Debug)]
struct RankSearch {
    /// Endpoint on which rank 0 would publish.
    base: Endpoint,
    /// First rank assumed so far.
    first: u32,
    ranks: u32,
    /// Ranks that may run in the pod: all ranks of the deployment, except those whose endpoint
    /// belongs to another engine.
    candidates: Vec<u32>,
}

impl DpRanks {
    /// Renumbers each engine's ranks to start at the rank that a search has found, either on this
    /// node or on the node that ran discovery before. `known` must be sorted by worker id.
    pub fn assign(
        &mut self,
        engines: &mut BTreeMap<WorkerId, FoundEngine>,
        known: &[KnownWorker],
        now: Instant,
    ) {
        self.engines
            .retain(|worker, _| engines.contains_key(worker));
        let registered = |worker: &WorkerId| {
            let at = known
                .binary_search_by(|known| known.definition.spec.id.cmp(worker))
                .ok()?;
            Some(known.get(at)?.definition.streams.first()?.dp_rank.0)
        };
        for (worker, found) in engines {
            let engine = self
                .engines
                .entry(worker.clone())
                .or_insert_with(|| EngineRanks {
                    first: registered(worker).unwrap_or(0),
                    port: None,
                    deployment: 0,
                    ready_since: now,
                    next_search: now,
                });
            if !found.is_first_rank_known {
                found.start_at_rank(engine.first);
            }
        }
    }

    /// Returns the state of the engine's port at the last search.
    pub fn port(&self, worker: &WorkerId) -> Option<PortState> {
        self.engines.get(worker)?.port
    }

    /// Starts searches for engines that are ready but have sent no events.
    pub fn search(
        &mut self,
        found: &BTreeMap<WorkerId, FoundEngine>,
        has_events: impl Fn(&FoundEngine) -> bool,
        now: Instant,
    ) {
        let mut deployments: BTreeMap<_, u32> = BTreeMap::new();
        let mut owners = BTreeMap::new();
        for (worker, engine) in found {
            *deployments.entry(engine.deployment()).or_default() += engine.ranks();
            owners.extend(
                engine
                    .definition
                    .streams
                    .iter()
                    .map(|stream| (stream.endpoint.as_str(), worker)),
            );
        }
        let mut due = Vec::new();
        for (worker, engine) in found {
            let Some(state) = self.engines.get_mut(worker) else {
                continue;
            };
            let deployment = deployments.get(&engine.deployment()).copied().unwrap_or(0);
            if !engine.ready {
                state.ready_since = now;
                state.next_search = now;
            } else if state.deployment != deployment {
                state.deployment = deployment;
                state.next_search = now;
            }
            let is_open = state.port == Some(PortState::Publishes);
            let is_due = engine.ready
                && state.next_search <= now
                && now.duration_since(state.ready_since) < GIVE_UP_AFTER;
            if let Some(base) = &engine.base
                && is_due
                && !is_open
                && !has_events(engine)
            {
                let max_ranks = engine.ranks().saturating_mul(MAX_PODS).min(MAX_DP_RANKS);
                due.push((deployment.min(max_ranks), worker, engine, base));
            }
        }
        // Small deployments first, so that a large one with events off does not delay them.
        due.sort_by_key(|(ranks, ..)| *ranks);
        for (ranks, worker, engine, base) in due
            .into_iter()
            .take(MAX_CONCURRENT_SEARCHES.saturating_sub(self.searches.len()))
        {
            let Some(state) = self.engines.get_mut(worker) else {
                continue;
            };
            // Prevents a second search while this one runs.
            state.next_search = now + GIVE_UP_AFTER;
            let is_free = |rank: &u32| {
                let owner = base
                    .for_rank(*rank)
                    .map(|endpoint| owners.get(endpoint.to_string().as_str()));
                owner.is_ok_and(|owner| owner.is_none_or(|owner| *owner == worker))
            };
            // If the first rank is known, `base` is its endpoint, and only the state of this port
            // is needed.
            let is_known = engine.is_first_rank_known;
            let search = RankSearch {
                base: base.clone(),
                first: if is_known { 0 } else { state.first },
                ranks: engine.ranks(),
                candidates: (0..ranks)
                    .filter(|rank| !is_known && is_free(rank))
                    .collect(),
            };
            let worker = worker.clone();
            let assumed = state.first;
            self.searches.spawn(async move {
                let (first, port) = search.run().await;
                (worker, if is_known { assumed } else { first }, port)
            });
        }
    }

    /// Waits until a search finds a different first rank for an engine. A pod is searched again
    /// after `min_interval` at the earliest.
    pub async fn changed(&mut self, min_interval: Duration) {
        while let Some(searched) = self.searches.join_next().await {
            let (worker, first, port) = match searched.map_err(JoinError::try_into_panic) {
                Ok(found) => found,
                Err(Ok(panic)) => std::panic::resume_unwind(panic),
                Err(Err(_cancelled)) => continue,
            };
            let Some(engine) = self.engines.get_mut(&worker) else {
                continue;
            };
            engine.port = Some(port);
            engine.next_search =
                Instant::now() + (engine.ready_since.elapsed() / 4).max(min_interval);
            if engine.first != first {
                tracing::info!(%worker, first_rank = first, "found the engine's data-parallel ranks by its ports");
                engine.first = first;
                return;
            }
        }
        std::future::pending::<()>().await;
    }

    /// Forgets all engines, and ends their searches.
    pub fn clear(&mut self) {
        *self = Self::default();
    }
}

impl RankSearch {
    /// Returns the first rank and the state of its port. The assumed rank changes only if the
    /// search finds exactly one range of `ranks` consecutive publishers.
    async fn run(self) -> (u32, PortState) {
        let port = self.probe(self.first).await;
        if port != PortState::Closed {
            return (self.first, port);
        }
        // Probe only multiples of `ranks` first: any `ranks` consecutive numbers include exactly
        // one.
        let multiples = self
            .candidates
            .iter()
            .copied()
            .filter(|rank| rank % self.ranks == 0);
        let [hit] = self.publishing(multiples).await[..] else {
            return (self.first, port);
        };
        let around = hit.saturating_sub(self.ranks - 1)..hit + self.ranks;
        let around = self
            .candidates
            .iter()
            .copied()
            .filter(|rank| around.contains(rank));
        let found = self.publishing(around).await;
        match (found.first(), found.last()) {
            (Some(first), Some(last))
                if found.len() as u32 == self.ranks && last - first == self.ranks - 1 =>
            {
                (*first, PortState::Publishes)
            }
            _ => (self.first, port),
        }
    }

    /// Probes `ranks` in order, and returns the ranks whose ports have a publisher.
    async fn publishing(&self, ranks: impl Iterator<Item = u32>) -> Vec<u32> {
        let mut publishing = Vec::new();
        for rank in ranks {
            if self.probe(rank).await == PortState::Publishes {
                publishing.push(rank);
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
        publishing
    }

    async fn probe(&self, rank: u32) -> PortState {
        match self.base.for_rank(rank) {
            Ok(Endpoint::Tcp { host, port }) => probe(&format!("{host}:{port}")).await,
            _ => PortState::Closed,
        }
    }
}
