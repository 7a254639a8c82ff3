//! What a model's scheduler has decided, and the times that callers have reported.

use hashbrown::HashMap;
use kvindex_proto::v1;
use kvindex_scheduler::{Assignment, EngineId, Reason, Scheduler};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use std::collections::VecDeque;
use std::time::Duration;
use strum::VariantArray;

use super::fleet::{FleetEngine, ModelFleet};

const LAST_DECISIONS: usize = 20;
/// Weight of a request in its engine's mean time to first token.
const MEAN_WEIGHT: f64 = 0.05;

/// Histograms are in seconds.
#[derive(Debug)]
pub(super) struct ScheduleStatistics {
    pub(super) first_token: Histogram,
    pub(super) per_token: Histogram,
    pub(super) held: Histogram,
    pub(super) by_reason: [u64; Reason::VARIANTS.len()],
    /// Reservations whose lease has ended.
    pub(super) expired: u64,
    /// Calls that this node has handled because it did not reach the model's node.
    pub(super) unforwarded: u64,
    first_token_ms: HashMap<EngineId, f64>,
    /// With their time and their prompt's tokens, newest first.
    decisions: VecDeque<(f64, u32, Assignment)>,
}

impl Default for ScheduleStatistics {
    fn default() -> Self {
        Self {
            first_token: Histogram::new(exponential_buckets(1.0 / 64.0, 2.0, 14)),
            per_token: Histogram::new(exponential_buckets(0.0025, 2.0, 10)),
            held: Histogram::new(exponential_buckets(1.0 / 64.0, 4.0, 7)),
            by_reason: Default::default(),
            expired: 0,
            unforwarded: 0,
            first_token_ms: HashMap::new(),
            decisions: VecDeque::new(),
        }
    }
}

impl ScheduleStatistics {
    pub(super) fn record_decision(&mut self, now: f64, tokens: u32, assignment: Assignment) {
        self.held.observe(assignment.held);
        self.by_reason[assignment.reason as usize] += 1;
        self.decisions.push_front((now, tokens, assignment));
        self.decisions.truncate(LAST_DECISIONS);
    }

    pub(super) fn record_first_token(&mut self, engine: EngineId, time: Duration) {
        self.first_token.observe(time.as_secs_f64());
        let ms = time.as_secs_f64() * 1e3;
        self.first_token_ms
            .entry(engine)
            .and_modify(|mean| *mean += (ms - *mean) * MEAN_WEIGHT)
            .or_insert(ms);
    }

    pub(super) fn keep_engines_of(&mut self, fleet: &ModelFleet) {
        self.first_token_ms
            .retain(|engine, _| fleet.get(*engine).is_some());
    }

    pub(super) fn describe_engine(
        &self,
        scheduler: &Scheduler,
        engine: &FleetEngine,
    ) -> v1::EngineSchedule {
        let load = scheduler.load(engine.candidate.engine);
        v1::EngineSchedule {
            worker_id: engine.stream.worker.to_string(),
            dp_rank: engine.stream.dp_rank.0,
            requests: load.requests as u64,
            held_requests: load.held_requests as u64,
            backlog_tokens: load.backlog_tokens,
            context_tokens: load.context_tokens,
            other_requests: load.other_requests,
            slowness: load.slowness,
            first_token_ms: self.first_token_ms.get(&engine.candidate.engine).copied(),
        }
    }

    pub(super) fn describe_decisions(
        &self,
        now: f64,
        fleet: &ModelFleet,
    ) -> Vec<v1::ScheduleDecision> {
        let describe = |(at, tokens, assignment): &(f64, u32, Assignment)| {
            let stream = fleet
                .get(assignment.prefill.engine)
                .map(|engine| &engine.stream);
            v1::ScheduleDecision {
                age_ms: ((now - at) * 1e3) as u64,
                worker_id: stream
                    .map(|stream| stream.worker.to_string())
                    .unwrap_or_default(),
                dp_rank: stream.map_or(0, |stream| stream.dp_rank.0),
                reason: schedule_reason(assignment.reason).into(),
                prompt_tokens: (*tokens).into(),
                cached_tokens: assignment.prefill.cached.all.into(),
                best_match_tokens: assignment.best_match.into(),
                backlog_tokens: assignment.prefill.backlog_tokens,
                held_ms: (assignment.held * 1e3) as u32,
            }
        };
        self.decisions.iter().map(describe).collect()
    }
}

/// Converts the reason for a decision to the protocol's.
pub(crate) fn schedule_reason(reason: Reason) -> v1::ScheduleReason {
    match reason {
        Reason::BestMatch => v1::ScheduleReason::BestMatch,
        Reason::BestMatchBusy => v1::ScheduleReason::BestMatchBusy,
        Reason::SameConversation => v1::ScheduleReason::SameConversation,
        Reason::LeastLoaded => v1::ScheduleReason::LeastLoaded,
        Reason::Random => v1::ScheduleReason::Random,
        Reason::LengthBucket => v1::ScheduleReason::LengthBucket,
        // Only a gateway's own scheduler gives this reason.
        Reason::ConversationHash => v1::ScheduleReason::Unspecified,
    }
}
