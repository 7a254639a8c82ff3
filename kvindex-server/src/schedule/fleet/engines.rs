//! Maps the names of a model's engines to the scheduler's engine ids, and keeps the two in sync.
//!
//! Lock order: `refreshing`, the scheduler, `others`. No other lock is taken while `lists` is held.

use arc_swap::ArcSwap;
use kvindex_proto::v1;
use kvindex_scheduler::{Cached, EngineId, Placement, Plan, Pull, Scheduler};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

use super::ModelFleet;
use super::candidates::{CandidateList, ListId, ResolvedSet};
use super::kept_lists::{KeptLists, KnownList};
use super::offer::{self, ChosenSet, PreparedRequest};
use super::other_engines::OtherEngines;
use crate::access::Claimant;
use crate::node::Node;
use crate::schedule::messages::{
    CandidateError, CandidateSource, EngineName, ModelKey, NamedPlacement, SubmittedRequest,
};
use crate::schedule::plans::reserved_plan;

/// Interval between sweeps for unused candidate lists and engine names, which expire after minutes.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// Locks a model's scheduler on demand. Do not pass it to a method while holding the scheduler's
/// lock.
pub(crate) trait SchedulerLock {
    /// Calls `change` with the locked scheduler and the current time.
    fn with_scheduler<T>(&self, change: impl FnOnce(&mut Scheduler, Duration) -> T) -> T;
}

/// The engines of one model: its workers' ranks, unregistered engines named by callers, and the
/// callers' candidate lists.
#[derive(Debug)]
pub(crate) struct SchedulerEngines {
    pub(crate) node: Arc<Node>,
    pub(crate) key: ModelKey,
    /// The latest fleet snapshot, which contains every worker that the scheduler may choose.
    pub(crate) current: Arc<ArcSwap<ModelFleet>>,
    refreshing: Mutex<()>,
    others: Mutex<OtherEngines>,
    lists: Mutex<KeptLists>,
    swept_at: Mutex<Instant>,
}

impl SchedulerEngines {
    pub(crate) fn new(node: Arc<Node>, key: ModelKey) -> Self {
        Self {
            node,
            key,
            current: Arc::default(),
            refreshing: Mutex::default(),
            others: Mutex::default(),
            lists: Mutex::default(),
            swept_at: Mutex::new(Instant::now()),
        }
    }

    /// Returns the current fleet snapshot. A stale snapshot is refreshed first, and its changes are
    /// applied to the scheduler.
    pub(crate) fn fleet(&self, lock: &impl SchedulerLock) -> Arc<ModelFleet> {
        let known = self.current.load_full();
        if known.is_current(&self.node) {
            return known;
        }
        let _refreshing = self.refreshing.lock();
        let known = self.current.load_full();
        if known.is_current(&self.node) {
            return known;
        }
        let add_engine = || lock.with_scheduler(Scheduler::add_engine);
        let fleet = Arc::new(known.read_next(&self.node, &self.key, add_engine));
        let changes = fleet.changes_since(&known);
        if !changes.is_empty() || fleet.peers.differs_from(&known.peers) {
            lock.with_scheduler(|scheduler, now| {
                fleet.peers.update(&known.peers, scheduler, now);
                for change in changes {
                    change.apply(scheduler, now);
                }
            });
        }
        if !Arc::ptr_eq(&fleet.roster, &known.roster) {
            self.mark_sleeping(lock, &fleet);
        }
        self.current.store(Arc::clone(&fleet));
        fleet
    }

    /// Marks sleeping engines as unavailable in the scheduler. This is needed because the scrape
    /// that found an engine asleep may predate the engine's addition to the scheduler.
    fn mark_sleeping(&self, lock: &impl SchedulerLock, fleet: &ModelFleet) {
        let scrapes = self.node.scrapes();
        let sleeping = scrapes.sleeping_addresses(&self.key.tenant, &self.key.model);
        lock.with_scheduler(|scheduler, _| {
            for engine in fleet.engines() {
                let address = engine.address.as_ref();
                let is_asleep = address.is_some_and(|address| sleeping.contains(address));
                scheduler.set_available(engine.id, !is_asleep);
            }
        });
    }

    /// Refreshes a stale fleet snapshot, so that calls rarely have to, and removes unused lists and
    /// names.
    pub(crate) fn tick(&self, lock: &impl SchedulerLock) {
        self.fleet(lock);
        if self.swept_at.lock().elapsed() < SWEEP_INTERVAL {
            return;
        }
        *self.swept_at.lock() = Instant::now();
        self.lists.lock().forget_unused();
        lock.with_scheduler(|scheduler, now| self.others.lock().forget_unused(scheduler, now));
    }

    /// Looks up an engine by worker id, by address, or by a name that a call listed as a candidate.
    pub(crate) fn engine_named(&self, name: &EngineName) -> Option<EngineId> {
        let fleet = self.current.load();
        let worker = fleet.named(&name.name, Some(name.dp_rank)).next();
        match worker {
            Some(engine) => Some(engine.id),
            None => self.others.lock().get(name),
        }
    }

    /// Converts a caller's report of where it sent a request from engine names to ids; `None` if
    /// the engine that computes the prompt is unknown.
    pub(crate) fn resolve(&self, named: &NamedPlacement) -> Option<Placement> {
        let engine_of = |step: &v1::ReservedStep| {
            self.engine_named(&EngineName {
                name: step.worker_id.clone(),
                dp_rank: step.dp_rank,
            })
        };
        let reported = reserved_plan(&named.steps)?.map(engine_of);
        let first = (*reported.first())?;
        let plan = match reported.decoder() {
            Some(Some(decoder)) if *decoder != first => Plan::pair(first, *decoder),
            _ => Plan::serve(first),
        };
        let pull = reported.pull().and_then(|pull| {
            Some(Pull {
                source: pull.source?,
                tokens: pull.tokens,
            })
        });
        let cached = Cached::on_device(named.cached_tokens);
        Some(Placement {
            cached,
            ..Placement::new(plan.with_pull(pull))
        })
    }

    /// Finds a request's candidates and their matches.
    pub(crate) fn prepare(
        &self,
        lock: &impl SchedulerLock,
        submission: SubmittedRequest,
    ) -> Result<PreparedRequest, CandidateError> {
        let fleet = self.fleet(lock);
        let chosen = self.chosen_set(lock, &fleet, &submission)?;
        Ok(offer::prepare(self, &fleet, chosen, submission))
    }

    /// Caches the candidate list of a call that is forwarded to the model's scheduling node,
    /// because this node must schedule locally if that node is unreachable.
    pub(crate) fn keep_names(&self, lock: &impl SchedulerLock, submission: &SubmittedRequest) {
        let CandidateSource::ToKeep { id, list: names } = &submission.candidates else {
            return;
        };
        let engines = self.fleet(lock).engines().len();
        let list = KnownList {
            names: Arc::clone(names),
            resolved: None,
        };
        self.lists
            .lock()
            .keep(*id, list, &submission.claimant, engines);
    }

    fn chosen_set(
        &self,
        lock: &impl SchedulerLock,
        fleet: &ModelFleet,
        submission: &SubmittedRequest,
    ) -> Result<ChosenSet, CandidateError> {
        let claimant = &submission.claimant;
        let (set, kept_as) = match &submission.candidates {
            CandidateSource::Workers => {
                return Ok(ChosenSet {
                    set: Arc::clone(&fleet.roster.all),
                    excluded: fleet.unusable.clone(),
                    kept_as: None,
                });
            }
            CandidateSource::Listed(names) => (self.look_up(lock, fleet, names, claimant)?, None),
            CandidateSource::Kept(id) => {
                let list = self
                    .lists
                    .lock()
                    .get(*id)
                    .ok_or(CandidateError::UnknownList)?;
                let (set, _) = self.refresh_list(lock, fleet, *id, list, claimant)?;
                (set, None)
            }
            CandidateSource::ToKeep { id, list: names } => {
                let known = self.lists.lock().get(*id);
                let list = known.unwrap_or_else(|| KnownList {
                    names: Arc::clone(names),
                    resolved: None,
                });
                self.refresh_list(lock, fleet, *id, list, claimant)?
            }
        };
        Ok(ChosenSet {
            excluded: set.engines_at(&submission.excluded)?,
            set,
            kept_as,
        })
    }

    /// Returns a list's engines, resolving them again if the fleet changed, and the list's id if it
    /// is cached.
    fn refresh_list(
        &self,
        lock: &impl SchedulerLock,
        fleet: &ModelFleet,
        id: ListId,
        mut list: KnownList,
        claimant: &Claimant,
    ) -> Result<(Arc<ResolvedSet>, Option<ListId>), CandidateError> {
        if let Some(set) = list
            .resolved
            .take_if(|set| set.version == fleet.roster.version)
        {
            return Ok((set, Some(id)));
        }
        let set = self.look_up(lock, fleet, &list.names, claimant)?;
        list.resolved = Some(Arc::clone(&set));
        let is_kept = self
            .lists
            .lock()
            .keep(id, list, claimant, fleet.engines().len());
        Ok((set, is_kept.then_some(id)))
    }

    fn look_up(
        &self,
        lock: &impl SchedulerLock,
        fleet: &ModelFleet,
        names: &CandidateList,
        claimant: &Claimant,
    ) -> Result<Arc<ResolvedSet>, CandidateError> {
        let number = |names: &[EngineName]| {
            lock.with_scheduler(|scheduler, now| {
                self.others.lock().number(scheduler, now, claimant, names)
            })
        };
        let number_or_release = |names: &[EngineName]| {
            number(names).or_else(|_| {
                self.lists.lock().release_others(claimant);
                number(names)
            })
        };
        names
            .resolve(&fleet.roster, number_or_release)
            .map(Arc::new)
    }
}
