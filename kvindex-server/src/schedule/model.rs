//! The scheduler of one model: its lock and its clock. The lock is never held during a query of the index.

use arc_swap::ArcSwap;
use kvindex_proto::v1;
use kvindex_scheduler::EngineId;
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

use super::fleet::ModelFleet;
use super::messages::{ModelKey, Report, SchedulerReply, Submission};
use super::reservations::Reservations;
use crate::node::Node;

/// For this long after a call, a model is shown and its engines' metrics are read.
const ACTIVE_TIME: Duration = Duration::from_secs(300);
/// Number of prefills whose progress is looked up in one tick.
const CHECKS_PER_TICK: usize = 256;
/// Number of remembered engines that callers have named and that are no workers.
const MAX_OTHER_ENGINES: usize = 1024;

#[derive(Debug)]
pub(crate) struct ModelScheduler {
    pub(crate) key: ModelKey,
    node: Arc<Node>,
    fleet: ArcSwap<ModelFleet>,
    reservations: Mutex<Reservations>,
    started: Instant,
    last_call: Mutex<Option<Instant>>,
}

impl ModelScheduler {
    pub(super) fn new(node: Arc<Node>, key: ModelKey) -> Self {
        let fleet = ArcSwap::from_pointee(ModelFleet::read(&node, &key));
        let model = Self {
            key,
            node,
            fleet,
            reservations: Mutex::default(),
            started: Instant::now(),
            last_call: Mutex::default(),
        };
        model.adopt(&model.fleet.load());
        model
    }

    /// Returns the model's engines.
    pub(crate) fn fleet(&self) -> Arc<ModelFleet> {
        if !self.fleet.load().is_current(&self.node) {
            let fleet = ModelFleet::read(&self.node, &self.key);
            self.adopt(&fleet);
            self.fleet.store(Arc::new(fleet));
        }
        self.fleet.load_full()
    }

    fn adopt(&self, fleet: &ModelFleet) {
        let mut all = self.reservations.lock();
        all.engines = fleet.engines.len();
        all.scheduler
            .set_cache_tokens(fleet.cache_tokens.unwrap_or(0));
        if all.scheduler.engine_count() > all.engines + MAX_OTHER_ENGINES {
            all.scheduler
                .retain_engines(|engine| fleet.get(engine).is_some());
        }
        all.statistics.keep_engines_of(fleet);
    }

    /// Returns the state and the time. The time is read under the lock, so that it never goes back.
    pub(super) fn lock(&self) -> (MutexGuard<'_, Reservations>, f64) {
        (
            self.reservations.lock(),
            self.started.elapsed().as_secs_f64(),
        )
    }

    fn with_lock<T>(&self, change: impl FnOnce(&mut Reservations, f64) -> T) -> T {
        let (mut all, now) = self.lock();
        change(&mut all, now)
    }

    pub(crate) fn is_active(&self) -> bool {
        self.last_call
            .lock()
            .is_some_and(|at| at.elapsed() < ACTIVE_TIME)
    }

    pub(super) async fn submit(&self, submission: Submission) -> SchedulerReply {
        *self.last_call.lock() = Some(Instant::now());
        let Submission {
            id, wait, lease, ..
        } = submission;
        match self.with_lock(|all, now| all.submit(now, submission)) {
            Err(refusal) => return refusal,
            Ok(Some(mut held)) if !wait.is_zero() => drop(timeout(wait, held.changed()).await),
            Ok(_) => {}
        }
        self.with_lock(|all, now| all.reply(id, now + lease.as_secs_f64()))
    }

    pub(super) fn report(&self, reports: &[Report]) {
        *self.last_call.lock() = Some(Instant::now());
        let (mut all, now) = self.lock();
        reports.iter().for_each(|report| all.report(now, report));
        all.dispatch(now);
    }

    pub(crate) fn record_metrics(&self, ranks: &[EngineId], waiting: u64, running: u64) {
        self.with_lock(|all, now| all.scheduler.record_metrics(now, ranks, waiting, running));
    }

    pub(crate) fn count_unforwarded(&self) {
        self.reservations.lock().statistics.unforwarded += 1;
    }

    pub(super) async fn tick(&self) {
        if self.is_active() {
            self.check_prefills().await;
        }
        self.with_lock(Reservations::tick);
    }

    async fn check_prefills(&self) {
        let fleet = self.fleet();
        let index = self.node.index();
        for _ in 0..self
            .with_lock(|all, _| all.prefills.len())
            .min(CHECKS_PER_TICK)
        {
            let Some(prompt) = self.with_lock(|all, _| all.next_prefill()) else {
                return;
            };
            let tokens = fleet.get(prompt.engine).map_or(0, |engine| {
                prompt.device_tokens(&index, &self.key, &engine.stream)
            });
            self.with_lock(|all, now| {
                if all
                    .scheduler
                    .record_cached(now, prompt.id, prompt.engine, tokens)
                {
                    all.prefills.push(prompt);
                }
            });
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Leaves the node's id 0.
    pub(super) fn status(&self) -> v1::ModelSchedule {
        let fleet = self.fleet();
        let (all, now) = self.lock();
        v1::ModelSchedule {
            tenant: self.key.tenant.clone(),
            model: self.key.model.clone(),
            node_id: 0,
            held_requests: all.scheduler.held().len() as u64,
            held_tokens: all
                .scheduler
                .held()
                .map(|(_, tokens)| u64::from(tokens))
                .sum(),
            engines: fleet
                .engines
                .iter()
                .map(|engine| all.statistics.describe_engine(&all.scheduler, engine))
                .collect(),
            decisions: all.statistics.describe_decisions(now, &fleet),
        }
    }
}
