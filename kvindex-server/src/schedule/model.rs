//! The scheduler of one model: its lock and its clock. The lock is never held during a query of the
//! index.

use kvindex_engines::{EngineMetrics, ScheduledRank};
use kvindex_proto::v1;
use kvindex_scheduler::{ConnectionOutcome, EngineRole, Scheduler};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

use super::fleet::ModelFleet;
use super::fleet::engines::{SchedulerEngines, SchedulerLock};
use super::messages::{
    DecisionPoll, ModelKey, POLL_INTERVAL, Report, RequestTerms, SchedulerReply, SubmittedRequest,
};
use super::pulls::connections::{ConnectionOrder, ConnectionResult};
use super::requests::progress::HashBudget;
use super::requests::{InterimReply, OpenRequests, Submitter};
use crate::access::Claimant;
use crate::node::Node;

/// How long a model stays active, and appears in the status, after a call. Also how long the node
/// keeps connecting the model's engines to each other after a call that accepts pulls (fetches of
/// cached blocks from another engine).
const ACTIVE_TIME: Duration = Duration::from_secs(300);
/// Number of prefills whose progress is checked in one tick (every 50 ms). Progress is inferred
/// from the prompt's blocks appearing in the index.
const CHECKS_PER_TICK: usize = 256;

/// A summary of one scheduler's state, for checking invariants in simulations.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SchedulerState {
    /// The ids of the requests that this node tracks as waiting or running.
    pub open_requests: Vec<u64>,
    /// Number of requests in the scheduler's ledger (its record of requests in flight) and queue.
    pub ledger_requests: usize,
    /// The prompt tokens in the ledger that are not computed yet.
    pub backlog_tokens: u64,
    /// Number of `Schedule` calls that this node decided locally because the scheduling node was
    /// unreachable.
    pub unforwarded: u64,
}

#[derive(Debug)]
pub(crate) struct ModelScheduler {
    pub(crate) key: ModelKey,
    node: Arc<Node>,
    pub(super) engines: SchedulerEngines,
    reservations: Mutex<OpenRequests>,
    started: Instant,
    last_call: Mutex<Option<Instant>>,
    last_pulling_call: Mutex<Option<Instant>>,
}

impl SchedulerLock for ModelScheduler {
    fn with_scheduler<T>(&self, change: impl FnOnce(&mut Scheduler, Duration) -> T) -> T {
        self.with_lock(|all, now| change(&mut all.scheduler, now))
    }
}

impl ModelScheduler {
    pub(super) fn new(node: Arc<Node>, key: ModelKey, hash_budget: HashBudget) -> Self {
        Self {
            engines: SchedulerEngines::new(Arc::clone(&node), key.clone()),
            key,
            node,
            reservations: Mutex::new(OpenRequests::new(hash_budget)),
            started: Instant::now(),
            last_call: Mutex::default(),
            last_pulling_call: Mutex::default(),
        }
    }

    /// Returns the model's engines.
    pub(crate) fn fleet(&self) -> Arc<ModelFleet> {
        self.engines.fleet(self)
    }

    /// Locks the state, and returns it with the current time. The clock is read under the lock, so
    /// that time never goes backwards.
    pub(super) fn lock(&self) -> (MutexGuard<'_, OpenRequests>, Duration) {
        (self.reservations.lock(), self.started.elapsed())
    }

    fn with_lock<T>(&self, change: impl FnOnce(&mut OpenRequests, Duration) -> T) -> T {
        let (mut all, now) = self.lock();
        change(&mut all, now)
    }

    pub(crate) fn is_active(&self) -> bool {
        self.last_call
            .lock()
            .is_some_and(|at| at.elapsed() < ACTIVE_TIME)
    }

    fn record_call(&self) {
        *self.last_call.lock() = Some(Instant::now());
    }

    /// Schedules or queues a request. A repeated submission is not matched again.
    pub(super) fn submit(&self, submission: SubmittedRequest) -> SchedulerReply {
        self.record_call();
        if submission.terms.accepts_pulls {
            *self.last_pulling_call.lock() = Some(Instant::now());
        }
        let submitter = Submitter {
            id: submission.id,
            client: submission.client,
            lease: submission.lease,
        };
        let RequestTerms {
            age, queue_timeout, ..
        } = submission.terms;
        if let Some(reply) =
            self.with_lock(|all, now| all.repeat(now, submitter, age, queue_timeout))
        {
            return reply;
        }
        match self.engines.prepare(self, submission) {
            Ok(prepared) => self.with_lock(|all, now| all.submit(now, submitter, prepared)),
            Err(error) => SchedulerReply::BadCandidates(error),
        }
    }

    /// Returns the decisions about a client's queued requests (its wait list) as soon as there is
    /// one, or none after [`POLL_INTERVAL`].
    pub(super) async fn poll(&self, poll: &DecisionPoll) -> SchedulerReply {
        self.record_call();
        let InterimReply { reply, change } = self.with_lock(|all, now| all.poll(now, poll));
        let Some(mut change) = change else {
            return reply;
        };
        // Ignore the result: whether the wait was woken or timed out, the second poll reads the
        // current state.
        let _ = timeout(POLL_INTERVAL, change.changed()).await;
        self.with_lock(|all, now| all.poll(now, poll)).reply
    }

    pub(super) fn report(&self, claimant: &Claimant, reports: &[Report]) -> SchedulerReply {
        self.record_call();
        // A node that has just taken over a model may not have read its engines yet.
        let fleet = self.fleet();
        let placements: Vec<_> = reports
            .iter()
            .map(|report| {
                let named = report.placement.as_ref()?;
                self.engines.resolve(named)
            })
            .collect();
        let (mut all, now) = self.lock();
        all.adopt(&fleet);
        let mut ignored = 0;
        for (report, placement) in reports.iter().zip(placements) {
            if all.allow_report(now, claimant, report) {
                all.report(now, claimant, report, placement);
            } else {
                ignored += 1;
            }
        }
        all.dispatch(now);
        match ignored {
            0 => SchedulerReply::Done,
            _ => SchedulerReply::TooManyReports(ignored),
        }
    }

    /// Records a scrape of the engines at `address`. `metrics` is `None` if the scrape failed,
    /// which does not mark them unavailable.
    pub(crate) fn record_scrape(&self, address: &str, metrics: Option<&EngineMetrics>) {
        let fleet = self.fleet();
        let at_address = fleet.scraped_at(address);
        // Ignore a decode engine's token counters below, because it also counts the tokens from its
        // prefill engines as pulled.
        let is_decode = at_address
            .iter()
            .any(|engine| engine.role == Some(EngineRole::Decode));
        let ranks: Vec<_> = at_address
            .iter()
            .map(|engine| ScheduledRank {
                dp_rank: engine.stream.dp_rank.0,
                engine: engine.id,
            })
            .collect();
        let is_asleep = metrics.is_some_and(|metrics| metrics.is_asleep);
        self.with_lock(|all, now| {
            for rank in &ranks {
                all.scheduler.set_available(rank.engine, !is_asleep);
            }
            let Some(metrics) = metrics else {
                return;
            };
            if let Some(prompts) = metrics.prompts
                && !is_decode
            {
                let engines: Vec<_> = ranks.iter().map(|rank| rank.engine).collect();
                let computed = prompts.tokens.saturating_sub(prompts.cached);
                all.scheduler
                    .record_computed_tokens(now, &engines, computed);
            }
            metrics.load.for_each_scrape(ranks, |engines, mut scrape| {
                // Pass on the pulled tokens only if this scrape covers all ranks at the address,
                // because the counter is their sum.
                if engines.len() == at_address.len() && !is_decode {
                    scrape = scrape.with_pulled_tokens(metrics.pulls.map(|pulls| pulls.tokens));
                }
                all.scheduler.record_scrape(now, engines, scrape);
                all.statistics.record_scrape(now, engines, scrape);
            });
        });
    }

    /// Records that this node does not schedule the model at the moment.
    pub(crate) fn stand_by(&self) {
        self.with_lock(OpenRequests::stand_by);
    }

    pub(crate) fn count_unforwarded(&self) {
        self.reservations.lock().statistics.unforwarded += 1;
    }

    pub(super) async fn tick(&self) {
        if self.is_active() {
            self.engines.tick(self);
            let fleet = self.fleet();
            self.check_prefills(&fleet).await;
            self.with_lock(|all, now| {
                all.adopt(&fleet);
                all.connection_problems
                    .forget_solved(now, &all.scheduler, &fleet);
                all.statistics.retain_engines(&fleet);
            });
        } else if !self.engines.current.load().peers.is_empty() {
            // If the engines can pull from each other (are peers), refresh the fleet even without
            // calls. An idle engine that restarts sends no event, so its lost connections to its
            // peers would otherwise go unnoticed.
            self.engines.tick(self);
        }
        self.with_lock(OpenRequests::tick);
        for warning in self.with_lock(|all, now| all.faults.take_due_warnings(now)) {
            warning.log(&self.key);
        }
    }

    async fn check_prefills(&self, fleet: &ModelFleet) {
        let index = self.node.index();
        let prefills = self.with_lock(|all, _| all.next_prefills(CHECKS_PER_TICK));
        for (prompt, engine) in prefills {
            let tokens = fleet.get(engine).map_or(0, |worker| {
                prompt.device_tokens(&index, &self.key, &worker.stream)
            });
            self.with_lock(|all, now| all.record_cached(now, prompt.id, engine, tokens));
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Returns a summary of the scheduler's state. O(engines + open requests).
    pub(crate) fn state(&self) -> SchedulerState {
        let fleet = self.engines.current.load();
        let (all, _) = self.lock();
        let mut state = SchedulerState {
            open_requests: all.ids().map(|id| id.0).collect(),
            ledger_requests: all.scheduler.queue_load().requests,
            backlog_tokens: 0,
            unforwarded: all.statistics.unforwarded,
        };
        for engine in fleet.engines() {
            let load = all.scheduler.load(engine.id);
            state.ledger_requests += load.requests;
            state.backlog_tokens += load.backlog_tokens;
        }
        state
    }

    /// Returns the model's scheduling status, with the node id left at 0.
    pub(super) fn status(&self) -> v1::ModelSchedule {
        let fleet = self.fleet();
        let has_pulling_callers = self.has_pulling_callers();
        let (all, now) = self.lock();
        let mut status = all
            .statistics
            .status(now, &self.key, &all.scheduler, &fleet);
        status.pull_problems = all.connection_problems.describe();
        if let Some(pulls) = &mut status.pulls {
            pulls.accepted = has_pulling_callers;
        }
        status
    }
}

impl ModelScheduler {
    /// Returns true if a caller has recently accepted pulls. Otherwise no engine needs a
    /// connection.
    pub(crate) fn has_pulling_callers(&self) -> bool {
        self.last_pulling_call
            .lock()
            .is_some_and(|at| at.elapsed() < ACTIVE_TIME)
    }

    /// Returns the connections between engines to open now, for pulls. Pass the result of each to
    /// [`Self::record_connection`].
    pub(crate) fn take_connections(&self) -> Vec<ConnectionOrder> {
        // The stored fleet is recent enough, because each tick refreshes a fleet that has peers.
        let fleet = self.engines.current.load_full();
        if fleet.peers.is_empty() {
            return Vec::new();
        }
        let (mut all, now) = self.lock();
        let mut orders = Vec::new();
        for connection in all.scheduler.take_connections(now) {
            match ConnectionOrder::new(&fleet, connection) {
                Some(order) => orders.push(order),
                None => {
                    all.scheduler
                        .record_connection(now, connection, ConnectionOutcome::Failed);
                }
            }
        }
        orders
    }

    pub(crate) fn record_connection(&self, order: &ConnectionOrder, result: ConnectionResult) {
        let worker = &order.from.worker;
        let outcome = match result {
            ConnectionResult::Opened => {
                self.reservations.lock().connection_problems.remove(worker);
                ConnectionOutcome::Opened
            }
            ConnectionResult::NotSent => ConnectionOutcome::Failed,
            ConnectionResult::Failed(problem) => {
                let is_new =
                    self.with_lock(|all, _| all.connection_problems.add(worker, problem.clone()));
                if is_new {
                    let error = problem.message;
                    let advice = problem.remedy;
                    tracing::warn!(%worker, error, advice, "peers not connected; retrying");
                }
                ConnectionOutcome::Failed
            }
        };
        self.with_scheduler(|scheduler, now| {
            scheduler.record_connection(now, order.connection, outcome);
        });
    }
}
