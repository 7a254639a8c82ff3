//! Polls the engine of every worker that has an address, and keeps the fields that came from an
//! engine in sync with what it reports.
//!
//! One task runs a future for each worker. Model names and adapters are polled often, with one
//! request. Everything else (the full description) changes only on a restart, so it is fetched
//! after a sign of a restart, and otherwise rarely. Discovery candidates, which are engine pods
//! that are not registered yet, are polled in the same way.

use arc_swap::ArcSwap;
use futures_util::StreamExt;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;
use kvindex_core::replication::Role;
use kvindex_core::{EngineKind, WorkerId};
use kvindex_engines::{
    DESCRIBE_TIMEOUT, DescribeError, EngineAddress, EngineError, ScrapeReader, ServedModels,
};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

use super::scrapes::CHANGE_INTERVAL;
use super::turns::{CallQueue, CallTurn};
use super::{Engines, problems, remedy};
use crate::cluster::Cluster;
use crate::node::{ConfirmedTransfer, EngineProblem, EngineReport, Node, ScrapeTarget};
use crate::node::{READ_INTERVAL, scrape_targets};
use kvindex_engines::workers::{EndpointUsers, WorkerDefinition};

/// Mean interval between requests for an engine's model names. Shorter than the idle timeout of
/// HTTP connections, so that they are reused.
const NAMES_INTERVAL: Duration = Duration::from_secs(3);
/// Interval between requests for an engine's full description.
const DESCRIBE_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between full descriptions after a failure. Also used while the worker has no event
/// streams or one is not connected, because a restart then does not show as a closed connection.
const DESCRIBE_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Time limit for the extra calls that ask an engine for its KV transfer settings. It can be long,
/// because no client waits for them.
const TRANSFER_TIME: Duration = Duration::from_secs(8);
/// Delay between a worker change and the update of the polls. It batches changes, because each
/// update reads all workers.
const CHANGE_DELAY: Duration = Duration::from_millis(50);

/// Polls the engines of all workers.
#[derive(Debug)]
pub(crate) struct Poller {
    engines: Arc<Engines>,
    node: Arc<Node>,
    cluster: Arc<Cluster>,
    /// The workers that use each event endpoint, as of the last worker change.
    endpoint_users: ArcSwap<EndpointUsers>,
}

/// Maps each polled worker to its definition and the handle that aborts its polling.
type Polled = HashMap<WorkerId, (WorkerDefinition, AbortHandle)>;

impl Poller {
    pub(crate) fn new(engines: Arc<Engines>, node: Arc<Node>, cluster: Arc<Cluster>) -> Self {
        Self {
            engines,
            node,
            cluster,
            endpoint_users: ArcSwap::default(),
        }
    }

    /// Starts and stops polls as the workers change. Never returns.
    pub(crate) async fn run(self) {
        let mut polled = Polled::new();
        let mut polls = FuturesUnordered::new();
        loop {
            self.endpoint_users
                .store(Arc::new(self.node.endpoint_users()));
            self.stop_outdated(&mut polled);
            {
                let mut start = |worker: &WorkerDefinition| {
                    if let Some(address) = worker
                        .engine_address()
                        .filter(|_| !polled.contains_key(&worker.spec.id))
                    {
                        let (poll, handle) = abortable(self.poll_forever(worker.clone(), address));
                        polled.insert(worker.spec.id.clone(), (worker.clone(), handle));
                        polls.push(poll);
                    }
                };
                self.node.for_each_worker(&mut start);
                self.node.reports().candidates().values().for_each(start);
            }
            let changed = async {
                self.node.workers_changed().await;
                sleep(CHANGE_DELAY).await;
            };
            let polling = async {
                while polls.next().await.is_some() {}
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = changed => {}
                () = polling => {}
            }
        }
    }

    /// Stops polling workers that were removed or changed. A worker's report is kept if it still
    /// describes the same engine.
    fn stop_outdated(&self, polled: &mut Polled) {
        polled.retain(|id, (before, handle)| {
            let now = self
                .node
                .registered_worker(id)
                .map(|known| known.definition);
            let now = now.or_else(|| self.node.reports().candidates().get(id).cloned());
            if now.as_ref() == Some(before) {
                return true;
            }
            handle.abort();
            let engine =
                |worker: &WorkerDefinition| (worker.engine_address(), worker.spec.tenant.clone());
            if now.as_ref().map(engine) != Some(engine(before)) {
                self.node.reports().remove(id);
            }
            false
        });
    }

    async fn poll_forever(&self, worker: WorkerDefinition, address: EngineAddress) {
        let report = self
            .node
            .reports()
            .get(&worker.spec.id)
            .as_deref()
            .cloned()
            .unwrap_or_default();
        let follows_engine = !worker.from_engine.is_empty()
            || worker.transfer.reported.is_some()
            || !worker.reported_cache.is_empty();
        if report.description.is_some() && follows_engine {
            // The poll restarted because the worker was just updated, so wait first. An engine that
            // keeps changing its answer must not flood the log with updates.
            sleep(NAMES_INTERVAL).await;
        }
        if report.models.is_none() && self.node.is_registered(&worker.spec.id) {
            let target = ScrapeTarget::new(&worker.spec, address.authority.clone());
            self.until_first_scrape(&target).await;
        }
        if let Some(problem) = self.node.pair_problem(&worker) {
            let EngineProblem {
                message, remedy, ..
            } = problem;
            tracing::warn!(worker = %worker.spec.id, cause = message, advice = remedy, "found a problem with a worker's P/D pairs");
        }
        let mut poll = WorkerPoll {
            poller: self,
            worker,
            address,
            report,
            not_connected_at: None,
            described_at: None,
            is_unsettled: false,
            had_unknown_chunks: false,
        };
        let mut queue = CallQueue::Healthy;
        let mut has_names = poll.report.models.is_some();
        loop {
            let turn = self
                .engines
                .turns
                .take(&poll.worker.spec.tenant, queue)
                .await;
            let ranks = self.node.tenant_rank_count(&poll.worker.spec.tenant);
            turn.meter().set_ranks(ranks);
            let began = Instant::now();
            let had_names = std::mem::replace(&mut has_names, poll.run(&turn).await);
            if had_names && !has_names {
                has_names = poll.run_until_judged(&turn).await;
            }
            drop(turn);
            let has_hung =
                began.elapsed() >= DESCRIBE_TIMEOUT || poll.report.metrics_problem.is_some();
            queue = if has_names && !has_hung {
                CallQueue::Healthy
            } else {
                CallQueue::Failing
            };
            // Add jitter, so that workers that were registered together are not polled together.
            sleep(NAMES_INTERVAL.mul_f32(0.8 + 0.4 * fastrand::f32())).await;
        }
    }

    /// Waits briefly for a target's first scrape, so that the hit statistics include the requests
    /// that routers send as soon as they see the engine's model names.
    async fn until_first_scrape(&self, target: &ScrapeTarget) {
        let began = Instant::now();
        while self.node.scrapes().get(target).is_none() && began.elapsed() < READ_INTERVAL {
            sleep(CHANGE_INTERVAL).await;
        }
    }

    fn without_shared_streams(&self, worker: WorkerDefinition) -> WorkerDefinition {
        self.endpoint_users.load().without_shared_streams(worker)
    }

    /// Replaces a definition, unless it was changed or removed in the meantime. Only the leader of
    /// the worker's shard applies the update, but every node returns an error if the new definition
    /// exceeds a limit.
    async fn update(
        &self,
        before: &WorkerDefinition,
        after: WorkerDefinition,
    ) -> Result<(), String> {
        // Skip unregistered workers: they are discovery candidates, which discovery registers
        // itself.
        if !self.node.is_registered(&before.spec.id) {
            return Ok(());
        }
        before
            .check_reported_ranks(&after)
            .map_err(|error| error.to_string())?;
        let claim = self.node.stream_budget().claim_for(&after);
        let within_limits = self.node.check_stream_limits(&claim, std::iter::empty());
        within_limits.map_err(|error| error.to_string())?;
        let cluster = &self.cluster;
        let shard = cluster
            .replica()
            .and_then(|replica| replica.shard_status(replica.worker_shard(&before.spec.id)));
        if shard.is_some_and(|shard| shard.role == Role::Leader) {
            cluster
                .update(before.clone(), after)
                .await
                .map_err(|error| error.to_string())?;
        }
        Ok(())
    }
}

/// The state of one worker's polls.
struct WorkerPoll<'a> {
    poller: &'a Poller,
    worker: WorkerDefinition,
    address: EngineAddress,
    report: EngineReport,
    /// Time of the first of the last calls that all got no connection.
    not_connected_at: Option<Instant>,
    /// Time of the last attempt at a full description; `None` if the engine may have restarted
    /// since.
    described_at: Option<Instant>,
    /// Whether the last attempt at a description failed, was incomplete, or showed that the
    /// definition must change.
    is_unsettled: bool,
    /// Whether the worker had a tier with chunks of unknown size at that attempt.
    had_unknown_chunks: bool,
}

impl WorkerPoll<'_> {
    /// Fetches the model names, and a full description if one is due. Returns false if the names
    /// cannot be fetched.
    async fn run(&mut self, turn: &CallTurn) -> bool {
        let Poller { engines, node, .. } = self.poller;
        let asked_at = Instant::now();
        let asked = engines.asked(&self.worker, &self.address, turn);
        let listed = engines.reader.list_models(asked).await;
        let is_lost = self.report.models.is_some()
            && matches!(
                listed,
                Err(DescribeError::Call(EngineError::Unreachable(_)))
            );
        // One failure may be a lost packet.
        let earlier = self.not_connected_at.or(self.report.unreachable_since);
        self.report.unreachable_since = earlier.filter(|_| is_lost);
        self.not_connected_at = is_lost.then(|| earlier.unwrap_or(asked_at));
        let models = match listed {
            Ok(models) => models.served(&self.worker.base_names),
            Err(error) => {
                // Keep the last known names: they are the best guess for an engine that is busy or
                // restarting.
                self.described_at = None;
                self.report.transfer = None;
                self.report.is_described = false;
                let problem = self.failure(&error);
                // Log a discovery candidate's problem, because no worker list shows it.
                let is_candidate = !self.poller.node.is_registered(&self.worker.spec.id);
                if is_candidate
                    && self.worker.needs_engine()
                    && !self.report.problems.contains(&problem)
                {
                    let worker = &self.worker.spec.id;
                    let advice = &problem.remedy;
                    tracing::info!(%worker, %error, advice, "a pod's engine did not describe itself; retrying");
                }
                self.report.problems = vec![problem];
                self.publish();
                return false;
            }
        };
        self.report.metrics_problem = self.metrics_problem();
        let is_due = self.needs_description(&models);
        self.report.models = Some(models);
        self.publish();
        if is_due {
            self.describe(turn).await;
            self.publish();
        }
        node.reports()
            .record_listing(&self.worker.spec.id, asked_at);
        true
    }

    /// Repeats a call that has just failed for the first time, to see at once whether the engine has
    /// vanished. That call may have used an open connection, and only new ones show that.
    async fn run_until_judged(&mut self, turn: &CallTurn) -> bool {
        if self.run(turn).await {
            return true;
        }
        let is_open = self.not_connected_at.is_some() && self.report.unreachable_since.is_none();
        is_open && self.run(turn).await
    }

    /// Returns the first problem among the worker's metrics endpoints.
    fn metrics_problem(&self) -> Option<EngineProblem> {
        scrape_targets(&self.worker).find_map(|target| {
            let scrape = self.poller.node.scrapes().get(&target)?;
            problems::scrape_problem(&scrape.outcome, &self.report)
        })
    }

    fn scrape_cost(&self) -> Duration {
        let target = ScrapeTarget::new(&self.worker.spec, self.address.authority.clone());
        let scrape = self.poller.node.scrapes().get(&target);
        scrape.map_or(Duration::ZERO, |scrape| scrape.cost)
    }

    fn needs_description(&self, models: &ServedModels) -> bool {
        let may_gain_events =
            self.worker.lacks_events() && self.worker.spec.engine != EngineKind::Other;
        let is_settled =
            !self.is_unsettled && !may_gain_events && self.poller.node.is_connected(&self.worker);
        let interval = if is_settled {
            DESCRIBE_INTERVAL
        } else {
            DESCRIBE_RETRY_INTERVAL
        };
        // A description includes a scrape.
        let interval = interval.max(ScrapeReader::Description.min_interval(self.scrape_cost()));
        let is_outdated =
            |at: Instant| at.elapsed() >= interval || self.may_have_restarted_since(at);
        // An event endpoint that several engines report may be left out of the worker's streams.
        // Adding or removing such an engine can change those streams, which requires a new
        // description.
        let has_other_streams =
            self.poller.without_shared_streams(self.worker.clone()) != self.worker;
        self.described_at.is_none_or(is_outdated)
            || has_other_streams
            || !self.had_unknown_chunks && self.has_unknown_chunks()
            || self
                .report
                .models
                .as_ref()
                .is_none_or(|before| before.names != models.names)
    }

    /// Returns true if the worker has offloaded blocks in chunks of unknown size. vLLM reports the
    /// size only after its first step, so an earlier description lacks it.
    fn has_unknown_chunks(&self) -> bool {
        let index = self.poller.node.index();
        index.internal().has_unknown_chunks(&self.worker.spec.id)
    }

    /// Returns true if the worker has KV transfer settings, and one of its event streams has
    /// connected since `time`. A restart changes these settings, so they are fetched again at once.
    /// Engines need them to fetch prefixes from each other, and to form prefill/decode pairs.
    fn may_have_restarted_since(&self, time: Instant) -> bool {
        self.worker.transfer.may_transfer()
            && self.poller.node.has_connected_since(&self.worker, time)
    }

    async fn describe(&mut self, turn: &CallTurn) {
        let Poller { engines, node, .. } = self.poller;
        let worker = &self.worker;
        let asked_at = Instant::now();
        self.described_at = Some(asked_at);
        self.is_unsettled = true;
        self.had_unknown_chunks = self.has_unknown_chunks();
        let asked = engines.asked(worker, &self.address, turn);
        let mut reported = match engines.describe(worker, asked, TRANSFER_TIME).await {
            Ok(reported) => reported,
            Err(error) => {
                self.report.is_described = false;
                self.report.problems = vec![self.failure(&error)];
                return;
            }
        };
        if let Some(earlier) = &self.report.description {
            reported.keep_metrics(earlier);
        }
        self.report.description = Some(Arc::new(reported.clone()));
        self.report.is_described = true;
        let concerns_worker = reported.transfer.concerns(worker);
        if reported.transfer.gap.is_none() {
            self.report.transfer = concerns_worker.then(|| ConfirmedTransfer {
                asked_at,
                settings: Arc::new(reported.transfer.settings.clone()),
            });
        }
        if let Err(error) = reported.check_version() {
            let problem = EngineProblem::error(
                "the engine is too old, so its matches are unreliable",
                error.to_string(),
            );
            if !self.report.problems.contains(&problem) {
                tracing::error!(worker = %worker.spec.id, %error, "engine is too old; its matches are unreliable");
            }
            self.report.problems = vec![problem];
            return;
        }
        let connected = if node.is_connected(worker) {
            problems::Connected::AllStreams
        } else {
            problems::Connected::NotAllStreams
        };
        let completed = worker.completed(&reported);
        let current = match completed.map(|completed| self.poller.without_shared_streams(completed))
        {
            Ok(completed) if completed == *worker => {
                // Ask again soon if the size of the host tier (the KV cache in CPU memory) is
                // missing: vLLM may report it only after its first request.
                let lacks_size = worker.pull_key().is_ok() && worker.host_tier_tokens().is_none();
                self.is_unsettled =
                    concerns_worker && (reported.transfer.gap.is_some() || lacks_size);
                Ok(completed)
            }
            Ok(completed) => {
                let updated = self.poller.update(worker, completed.clone()).await;
                updated.map(|()| completed)
            }
            Err(error) => Err(error.to_string()),
        };
        self.report.problems =
            problems::find(current.as_ref().unwrap_or(worker), &reported, connected);
        if let Err(reason) = current {
            let message =
                "the engine's settings have changed, and the worker still has the previous ones";
            self.report
                .problems
                .push(EngineProblem::error(message, reason));
        }
    }

    fn failure(&self, error: &DescribeError) -> EngineProblem {
        let message = format!("the node cannot ask the engine what it serves: {error}");
        EngineProblem::warning(message, remedy(error, &self.worker))
    }

    fn publish(&self) {
        self.poller
            .node
            .reports()
            .store(&self.worker.spec, &self.report);
    }
}
