//! Statistics of a model's scheduling decisions, and of the latencies that callers report.

use hashbrown::HashMap;
use kvindex_proto::v1;
use kvindex_scheduler::{
    Assignment, EngineId, EngineScrape, PullReport, Reason, Scheduler, Step, Target,
};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use std::collections::VecDeque;
use std::time::Duration;

use super::fleet::{FleetEngine, ModelFleet};
use super::messages::ModelKey;
use super::plans::step_kind;
use super::pulls::statistics::PullStatistics;

const LAST_DECISIONS: usize = 20;
/// Weight of each request in its engine's moving average (EWMA) of TTFT.
const MEAN_WEIGHT: f64 = 0.05;
/// The autoscaling signal is at most this many tokens for each busy engine. That is about ten
/// seconds of prefill, and already makes an autoscaler add engines as fast as it can.
const MAX_DEMAND_PER_ENGINE: u64 = 131_072;
/// How long an engine counts as idle after a scrape that showed no requests. Engines are scraped
/// about once a second.
const IDLE_SCRAPE_LIFETIME: Duration = Duration::from_secs(5);

/// Scheduling statistics of one model. Histograms are in seconds.
#[derive(Debug)]
pub(super) struct ScheduleStatistics {
    pub(super) ttft: Histogram,
    pub(super) per_token: Histogram,
    pub(super) waited: Histogram,
    pub(super) by_reason: [u64; Reason::ALL.len()],
    /// Scheduled requests that expired because their caller stopped reporting on them.
    pub(super) expired: u64,
    /// Calls that this node handled locally because the scheduling node was unreachable.
    pub(super) unforwarded: u64,
    /// Requests that were refused instead of waiting long, because their caller marked them as
    /// sheddable.
    pub(super) shed: u64,
    /// Requests that could not be queued because the memory for the partly built responses of
    /// queued requests was exhausted.
    pub(super) overflows: u64,
    /// Requests whose prefill progress is not tracked, because their block hashes exceeded the
    /// node's memory budget.
    pub(super) untracked_prefills: u64,
    pulls: PullStatistics,
    ttft_ms: HashMap<EngineId, f64>,
    /// The time of each engine's last scrape, if it showed the engine idle.
    read_idle_at: HashMap<EngineId, Duration>,
    /// The most recent decisions, newest first.
    decisions: VecDeque<PastDecision>,
}

#[derive(Debug)]
struct PastDecision {
    at: Duration,
    prompt_tokens: u32,
    assignment: Assignment,
}

impl Default for ScheduleStatistics {
    fn default() -> Self {
        Self {
            ttft: Histogram::new(exponential_buckets(1.0 / 64.0, 2.0, 14)),
            per_token: Histogram::new(exponential_buckets(0.0025, 2.0, 10)),
            waited: Histogram::new(exponential_buckets(1.0 / 64.0, 4.0, 7)),
            by_reason: Default::default(),
            expired: 0,
            unforwarded: 0,
            shed: 0,
            overflows: 0,
            untracked_prefills: 0,
            pulls: PullStatistics::default(),
            ttft_ms: HashMap::new(),
            read_idle_at: HashMap::new(),
            decisions: VecDeque::new(),
        }
    }
}

impl ScheduleStatistics {
    pub(super) fn record_decision(&mut self, now: Duration, tokens: u32, assignment: Assignment) {
        self.waited.observe(assignment.waited.as_secs_f64());
        self.by_reason[assignment.reason as usize] += 1;
        self.decisions.push_front(PastDecision {
            at: now,
            prompt_tokens: tokens,
            assignment,
        });
        self.decisions.truncate(LAST_DECISIONS);
    }

    pub(super) fn record_first_token(&mut self, engine: EngineId, time: Duration) {
        self.ttft.observe(time.as_secs_f64());
        let ms = time.as_secs_f64() * 1e3;
        self.ttft_ms
            .entry(engine)
            .and_modify(|mean| *mean += (ms - *mean) * MEAN_WEIGHT)
            .or_insert(ms);
    }

    pub(super) fn record_token_time(&mut self, time: Duration) {
        self.per_token.observe(time.as_secs_f64());
    }

    pub(super) fn record_pull(&mut self, report: &PullReport) {
        self.pulls.record(report);
    }

    /// Records whether a scrape shows these ranks as idle.
    pub(super) fn record_scrape(
        &mut self,
        now: Duration,
        ranks: &[EngineId],
        scrape: EngineScrape,
    ) {
        for rank in ranks {
            if scrape.running == 0 && scrape.waiting == 0 {
                self.read_idle_at.insert(*rank, now);
            } else {
                self.read_idle_at.remove(rank);
            }
        }
    }

    pub(super) fn retain_engines(&mut self, fleet: &ModelFleet) {
        self.pulls.retain_engines(fleet);
        self.ttft_ms
            .retain(|engine, _| fleet.get(*engine).is_some());
        self.read_idle_at
            .retain(|engine, _| fleet.get(*engine).is_some());
    }

    /// Returns the status of a model's scheduler, leaving `node_id` at 0 and `pull_problems` empty.
    /// O(engines).
    pub(super) fn status(
        &self,
        now: Duration,
        key: &ModelKey,
        scheduler: &Scheduler,
        fleet: &ModelFleet,
    ) -> v1::ModelSchedule {
        let queue = scheduler.queue_load();
        let engines = fleet.engines().iter();
        let backlogs = engines
            .clone()
            .map(|engine| (engine.id, scheduler.load(engine.id).backlog_tokens));
        let engines: Vec<_> = engines
            .map(|engine| self.describe_engine(now, scheduler, fleet, engine))
            .collect();
        v1::ModelSchedule {
            tenant: key.tenant.clone(),
            model: key.model.clone(),
            node_id: 0,
            waiting_requests: queue.requests as u64,
            waiting_tokens: queue.tokens,
            demand_tokens: self.demand_tokens(now, queue.tokens, backlogs),
            queue_bytes: queue.bytes as u64,
            queue_overflows: queue.overflows + self.overflows,
            shed_requests: self.shed,
            admission: scheduler
                .admission_load(now)
                .map(|load| v1::ModelAdmission {
                    admitted_conversations: load.admitted as u64,
                    waiting_conversations: load.waiting as u64,
                    hold_ms: load.hold_time.as_millis() as u64,
                    ranks_without_capacity: fleet.ranks_without_capacity() as u64,
                }),
            pull_problems: Vec::new(),
            pulls: self.pulls.describe_model(scheduler, fleet, &engines),
            engines,
            decisions: self
                .decisions
                .iter()
                .map(|decision| decision.describe(now, fleet))
                .collect(),
        }
    }

    /// Returns the autoscaling signal: the tokens in the queue and in the engines' backlogs. Both
    /// come from callers, so they are capped at what the engines' metrics make plausible.
    fn demand_tokens(
        &self,
        now: Duration,
        queue_tokens: u64,
        backlogs: impl Iterator<Item = (EngineId, u64)>,
    ) -> u64 {
        let mut claimed = queue_tokens;
        let mut plausible = 0;
        for (engine, backlog_tokens) in backlogs {
            if !self.is_idle(now, engine) {
                claimed = claimed.saturating_add(backlog_tokens.min(MAX_DEMAND_PER_ENGINE));
                plausible += MAX_DEMAND_PER_ENGINE;
            }
        }
        claimed.min(plausible)
    }

    fn is_idle(&self, now: Duration, engine: EngineId) -> bool {
        self.read_idle_at
            .get(&engine)
            .is_some_and(|read_at| now < *read_at + IDLE_SCRAPE_LIFETIME)
    }

    fn describe_engine(
        &self,
        now: Duration,
        scheduler: &Scheduler,
        fleet: &ModelFleet,
        engine: &FleetEngine,
    ) -> v1::EngineSchedule {
        let load = scheduler.load(engine.id);
        v1::EngineSchedule {
            worker_id: engine.stream.worker.to_string(),
            dp_rank: engine.stream.dp_rank.0,
            requests: load.requests as u64,
            waiting_requests: load.waiting_requests as u64,
            discounted_requests: load.discounted_requests as u64,
            other_requests: load.other_requests,
            backlog_tokens: load.backlog_tokens,
            backlog_ms: load.backlog.as_secs_f64() * 1e3,
            context_tokens: load.context_tokens,
            batch_slots: load.batch_slots,
            occupancy: load.occupancy,
            slowness: load.slowness,
            stalled_ms: load
                .stalled_since
                .and_then(|since| now.checked_sub(since))
                .map(|time| time.as_millis() as u64),
            ttft_ms: self.ttft_ms.get(&engine.id).copied(),
            peer: self.pulls.describe_engine(now, scheduler, fleet, engine.id),
        }
    }
}

impl PastDecision {
    fn describe(&self, now: Duration, fleet: &ModelFleet) -> v1::ScheduleDecision {
        let assignment = &self.assignment;
        let steps = assignment.plan.steps();
        v1::ScheduleDecision {
            age_ms: now.saturating_sub(self.at).as_millis() as u64,
            plan: steps.map(|step| describe_step(fleet, &step)).collect(),
            reason: schedule_reason(assignment.reason).into(),
            prompt_tokens: self.prompt_tokens.into(),
            cached_tokens: assignment.plan.first().cached.all.into(),
            best_match_tokens: assignment.best_match.into(),
            backlog_tokens: assignment.plan.first().backlog_tokens,
            waited_ms: assignment.waited.as_millis() as u32,
        }
    }
}

fn describe_step(fleet: &ModelFleet, step: &Step<&Target>) -> v1::ReservedStep {
    let mut described = v1::ReservedStep::new(step_kind(step), "", 0);
    if let Some(engine) = fleet.get(step.engine().engine) {
        described.worker_id = engine.stream.worker.to_string();
        described.dp_rank = engine.stream.dp_rank.0;
    }
    if let Step::Pull(pull) = step {
        described.pulled_tokens = pull.tokens.into();
    }
    described
}

/// Converts the reason for a decision to the protocol's.
pub(crate) fn schedule_reason(reason: Reason) -> v1::ScheduleReason {
    match reason {
        Reason::BestMatch => v1::ScheduleReason::BestMatch,
        Reason::BestMatchBusy => v1::ScheduleReason::BestMatchBusy,
        Reason::SameConversation => v1::ScheduleReason::SameConversation,
        Reason::LeastLoaded => v1::ScheduleReason::LeastLoaded,
        Reason::Random => v1::ScheduleReason::Random,
        Reason::RoundRobin => v1::ScheduleReason::RoundRobin,
        Reason::LengthBucket => v1::ScheduleReason::LengthBucket,
        Reason::Pull => v1::ScheduleReason::Pull,
        // Only a gateway's own scheduler gives this reason.
        Reason::ConversationHash => v1::ScheduleReason::Unspecified,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn demand_counts_only_what_the_engines_metrics_make_plausible() {
        let mut scheduler = Scheduler::default();
        let [first, second] = [(); 2].map(|()| scheduler.add_engine(Duration::ZERO));
        let idle = EngineScrape::default();
        let busy = idle.with_running(1);
        let demand = |statistics: &ScheduleStatistics, now, tokens| {
            let backlogs = [(first, tokens), (second, tokens)];
            statistics.demand_tokens(now, tokens, backlogs.into_iter())
        };
        let now = Duration::ZERO;
        let statistics = &mut ScheduleStatistics::default();
        assert_eq!(demand(statistics, now, 1000), 3000);
        assert_eq!(demand(statistics, now, u64::MAX), 2 * MAX_DEMAND_PER_ENGINE);
        let one_invented = [(first, u64::MAX), (second, 0)].into_iter();
        assert_eq!(
            statistics.demand_tokens(now, 0, one_invented),
            MAX_DEMAND_PER_ENGINE
        );

        statistics.record_scrape(now, &[first, second], idle);
        assert_eq!(demand(statistics, now, u64::MAX), 0);
        assert_eq!(demand(statistics, IDLE_SCRAPE_LIFETIME, 1000), 3000);

        statistics.record_scrape(now, &[first], busy);
        assert_eq!(demand(statistics, now, 1000), 2000);
        assert_eq!(demand(statistics, now, u64::MAX), MAX_DEMAND_PER_ENGINE);
    }
}
