//! A snapshot of one model's engines and their state, precomputed so that a call needs only bitset
//! operations.
//!
//! A change of a worker counts in the next call. Trust states, connections and adapters are read
//! again after a time that grows with the fleet, so that reading them takes a constant share of the
//! node's time. In a fleet of 4,000 engines, a stream can therefore be `suspect` for a second
//! before `Schedule` halves its match.

pub(super) mod candidates;
pub(super) mod engines;
#[cfg(test)]
mod engines_test;
mod kept_lists;
pub(super) mod matches;
pub(super) mod offer;
pub(super) mod other_engines;
pub(super) mod roster;

use hashbrown::HashMap;
use kvindex_core::StreamId;
use kvindex_scheduler::{EngineId, EngineRole, EngineSet, Scheduler};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

use crate::node::{EngineReport, Node, StreamCondition, TrustCounts, TrustState};
use crate::schedule::messages::ModelKey;
use crate::schedule::pulls::peers::FleetPeers;
use crate::schedule::requests::plausible::LengthLimit;
pub(crate) use roster::FleetEngine;
use roster::Roster;

/// Fleets of up to this many engines are refreshed on every call, which adds little to the cost of
/// the call.
const ALWAYS_READ_ENGINES: usize = 16;
/// How long the snapshot of a larger fleet stays valid, per engine above `ALWAYS_READ_ENGINES`.
/// This is several hundred times the cost of refreshing an engine.
const AGE_PER_ENGINE: Duration = Duration::from_micros(250);
const MAX_AGE: Duration = Duration::from_secs(1);
/// Tokens per block if no worker reports a block size: vLLM's default.
const DEFAULT_BLOCK_SIZE: u32 = 16;

/// A snapshot of a model's engines.
#[derive(Debug, Default)]
pub(crate) struct ModelFleet {
    pub(crate) roster: Arc<Roster>,
    /// The state of each engine's KV event stream, in the order of `roster.engines`.
    streams: Vec<StreamCondition>,
    reports: Vec<Option<Arc<EngineReport>>>,
    adapters: Arc<LoadedAdapters>,
    /// The engines that are drained, or whose pod is not ready.
    pub(crate) withdrawn: EngineSet,
    /// The engines that are excluded unless a caller lists them as candidates.
    pub(crate) unusable: EngineSet,
    /// The engines that have sent events.
    pub(crate) indexed: EngineSet,
    /// The engines whose matches show evictions. For any other engine, the index may lack blocks
    /// that are in use.
    pub(crate) seen: EngineSet,
    pub(crate) suspect: EngineSet,
    pub(crate) peers: FleetPeers,
    pub(crate) trust_counts: TrustCounts,
    /// Tokens per block, for a prompt that the index has no blocks for yet.
    pub(crate) block_size: u32,
    pub(crate) length_limit: LengthLimit,
    /// When the snapshot was taken; `None` before the first refresh.
    read_at: Option<Instant>,
}

/// The LoRA adapters that engines have listed.
#[derive(Debug, Default)]
struct LoadedAdapters {
    /// The engines whose adapter list is known.
    listing: EngineSet,
    by_name: HashMap<String, Vec<EngineId>>,
}

/// A change to an engine that must be applied to the scheduler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EngineChange {
    Removed(EngineId),
    Restarted(EngineId),
    Cleared(EngineId),
    CacheTokens(EngineId, Option<u64>),
    HostTokens(EngineId, Option<u64>),
}

impl EngineChange {
    pub(crate) fn apply(self, scheduler: &mut Scheduler, now: Duration) {
        match self {
            Self::Removed(engine) => scheduler.remove_engine(now, engine),
            Self::Restarted(engine) => scheduler.record_restart(now, engine),
            Self::Cleared(engine) => scheduler.record_clear(engine),
            Self::CacheTokens(engine, tokens) => scheduler.set_cache_tokens(engine, tokens),
            Self::HostTokens(engine, tokens) => scheduler.set_host_tokens(engine, tokens),
        }
    }
}

impl ModelFleet {
    /// Returns the engines, sorted by worker id and rank.
    pub(crate) fn engines(&self) -> &[FleetEngine] {
        &self.roster.engines
    }

    /// Returns an engine; `None` if it does not belong to a registered worker. O(1).
    pub(crate) fn get(&self, engine: EngineId) -> Option<&FleetEngine> {
        self.roster.get(engine)
    }

    /// Returns the ranks that the metrics at this address cover.
    pub(crate) fn scraped_at(&self, address: &str) -> Vec<&FleetEngine> {
        self.roster.scraped_at(address)
    }

    /// Returns one or all ranks of the worker with this id, or behind this address.
    pub(crate) fn named(
        &self,
        name: &str,
        dp_rank: Option<u32>,
    ) -> impl Iterator<Item = &FleetEngine> + use<'_> {
        self.roster.named(name, dp_rank)
    }

    pub(crate) fn condition(&self, engine: EngineId) -> Option<StreamCondition> {
        Some(self.streams[self.roster.position(engine)?])
    }

    /// Returns the engines whose adapter list is known and does not contain `name`.
    pub(crate) fn lacking_adapter(&self, name: &str) -> EngineSet {
        let mut lacking = self.adapters.listing.clone();
        for engine in self.adapters.by_name.get(name).into_iter().flatten() {
            lacking.remove(*engine);
        }
        lacking
    }
}

impl ModelFleet {
    /// Returns true if the snapshot needs no refresh. A change to a worker invalidates it
    /// immediately. The state of streams and engines may be stale for up to [`MAX_AGE`].
    pub(crate) fn is_current(&self, node: &Node) -> bool {
        let engines = self.engines().len().saturating_sub(ALWAYS_READ_ENGINES);
        let max_age = MAX_AGE.min(AGE_PER_ENGINE * engines as u32);
        self.read_at.is_some_and(|at| at.elapsed() < max_age) && self.roster.is_current(node)
    }

    /// Takes a new snapshot of the fleet. `add_engine` assigns ids to new engines. O(engines).
    pub(crate) fn read_next(
        &self,
        node: &Node,
        key: &ModelKey,
        add_engine: impl FnMut() -> EngineId,
    ) -> Self {
        let roster = if self.roster.is_current(node) {
            Arc::clone(&self.roster)
        } else {
            Arc::new(self.roster.read_next(node, key, add_engine))
        };
        let stream_ids = || roster.engines.iter().map(|engine| &engine.stream);
        let position_of = |stream: &StreamId| roster.position(roster.find_engine(stream)?);
        let streams = node.stream_conditions(&key.tenant, &key.model, stream_ids(), position_of);
        let reports: Vec<_> = stream_ids()
            .map(|stream| node.reports().get(&stream.worker))
            .collect();
        let registered_size = node
            .block_sizes(&key.tenant, &key.model)
            .into_iter()
            .flatten()
            .next();
        let mut next = Self {
            block_size: reported_block_size(&reports)
                .or(registered_size)
                .unwrap_or(DEFAULT_BLOCK_SIZE),
            length_limit: reported_length_limit(&reports),
            peers: self.peers.read_next(node, &roster.engines, &streams),
            roster,
            streams,
            reports,
            read_at: Some(Instant::now()),
            ..Self::default()
        };
        next.sort_engines(node);
        next.adapters = if next.has_same_reports(self) {
            Arc::clone(&self.adapters)
        } else {
            Arc::new(next.list_adapters())
        };
        next
    }

    fn sort_engines(&mut self, node: &Node) {
        for (engine, stream) in self.roster.engines.iter().zip(&self.streams) {
            self.trust_counts[stream.state as usize] += 1;
            if stream.state != TrustState::Pending {
                self.indexed.insert(engine.id);
            }
            if stream.shows_evictions {
                self.seen.insert(engine.id);
            }
            if stream.state == TrustState::Suspect {
                self.suspect.insert(engine.id);
            }
            if engine.is_withdrawn {
                self.withdrawn.insert(engine.id);
            }
        }
        self.unusable = self.withdrawn.union(&self.probably_down(node));
    }

    /// Returns the engines of workers with a disconnected event stream or an unresponsive metrics
    /// endpoint. Such an engine is probably down or frozen, and would look idle. If most engines of
    /// a role are affected, none of them is returned, because the fault is then probably on this
    /// node's side.
    fn probably_down(&self, node: &Node) -> EngineSet {
        let mut disconnected = EngineSet::default();
        for (engine, stream) in self.engines().iter().zip(&self.streams) {
            let scrape = engine.last_scrape(node);
            let is_silent = scrape.is_some_and(|scrape| scrape.outcome.is_unanswered());
            if (is_silent || !stream.is_connected) && !disconnected.contains(engine.id) {
                let worker = &engine.stream.worker;
                let ranks = self.named(worker.as_str(), None);
                disconnected.extend(
                    ranks
                        .filter(|rank| rank.stream.worker == *worker)
                        .map(|rank| rank.id),
                );
            }
        }
        let mut down = EngineSet::default();
        if disconnected.is_empty() {
            return down;
        }
        for role in [
            EngineRole::Aggregate,
            EngineRole::Prefill,
            EngineRole::Decode,
        ] {
            let role_members = self.roster.all.with_role(role).difference(&self.withdrawn);
            let missing = role_members.intersection(&disconnected);
            if 2 * missing.len() <= role_members.len() {
                down = down.union(&missing);
            }
        }
        down
    }

    fn has_same_reports(&self, other: &Self) -> bool {
        let address = |report: &Option<Arc<EngineReport>>| report.as_ref().map(Arc::as_ptr);
        let own = self.reports.iter().map(address);
        self.roster.version == other.roster.version && own.eq(other.reports.iter().map(address))
    }

    fn list_adapters(&self) -> LoadedAdapters {
        let mut adapters = LoadedAdapters::default();
        for (engine, report) in self.engines().iter().zip(&self.reports) {
            let Some(models) = report.as_ref().and_then(|report| report.models.as_ref()) else {
                continue;
            };
            adapters.listing.insert(engine.id);
            for name in &models.adapters {
                let engines = adapters.by_name.entry(name.clone()).or_default();
                engines.push(engine.id);
            }
        }
        adapters
    }

    fn cache_tokens(&self, position: usize) -> Option<u64> {
        self.reports[position]
            .as_ref()?
            .description
            .as_ref()?
            .cache_tokens
    }

    /// Returns the number of ranks whose engine reported neither a device nor a host cache size.
    pub(crate) fn ranks_without_capacity(&self) -> usize {
        let ranks = self.engines().iter().enumerate();
        let lacking = ranks.filter(|(position, engine)| {
            self.cache_tokens(*position)
                .or(engine.host_tokens)
                .is_none()
        });
        lacking.count()
    }

    /// Returns the changes that bring a scheduler from the snapshot `before` up to this one.
    pub(crate) fn changes_since(&self, before: &Self) -> Vec<EngineChange> {
        let gone = before
            .engines()
            .iter()
            .filter(|engine| self.get(engine.id).is_none());
        let mut changes: Vec<_> = gone
            .map(|engine| EngineChange::Removed(engine.id))
            .collect();
        for (position, engine) in self.engines().iter().enumerate() {
            let mut known_tokens = None;
            let mut known_host_tokens = None;
            if let Some(earlier) = before.roster.position(engine.id) {
                let stream = before.streams[earlier];
                let has_new_cache = stream.state != TrustState::Pending
                    && stream.generation != self.streams[position].generation;
                if has_new_cache || before.engines()[earlier].registration != engine.registration {
                    changes.push(EngineChange::Restarted(engine.id));
                } else if stream.has_missed_events && self.streams[position].clears > stream.clears
                {
                    changes.push(EngineChange::Cleared(engine.id));
                }
                known_tokens = before.cache_tokens(earlier);
                known_host_tokens = before.engines()[earlier].host_tokens;
            }
            if engine.host_tokens != known_host_tokens {
                changes.push(EngineChange::HostTokens(engine.id, engine.host_tokens));
            }
            let tokens = self.cache_tokens(position);
            if tokens != known_tokens {
                changes.push(EngineChange::CacheTokens(engine.id, tokens));
            }
        }
        changes
    }
}

fn reported_length_limit(reports: &[Option<Arc<EngineReport>>]) -> LengthLimit {
    let mut longest = None;
    for report in reports {
        let models = report.as_ref().and_then(|report| report.models.as_ref());
        let reported = models.and_then(|models| models.longest_sequence);
        if reported.is_none() {
            return LengthLimit(None);
        }
        longest = longest.max(reported);
    }
    LengthLimit(longest)
}

fn reported_block_size(reports: &[Option<Arc<EngineReport>>]) -> Option<u32> {
    let mut reports = reports.iter().flatten();
    reports.find_map(|report| report.description.as_ref()?.block_size)
}
