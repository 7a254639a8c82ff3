//! Builds the response to a `Schedule` call. This runs on the scheduling node, because only that
//! node can map its engine ids to names.

use arc_swap::ArcSwap;
use kvindex_proto::v1;
use kvindex_scheduler::{Assignment, Decision, EngineId, Step, Target};
use prost::Message;
use std::sync::Arc;
use std::time::Duration;

use crate::node::api_trust_state;
use crate::schedule::fleet::ModelFleet;
use crate::schedule::fleet::matches::PromptMatches;
use crate::schedule::fleet::other_engines::OtherEngine;
use crate::schedule::plans::step_kind;
use crate::schedule::statistics::schedule_reason;

/// The parts of a response that are known before the decision. Its methods take no lock.
#[derive(Debug)]
pub(crate) struct ResponseDraft {
    /// The response, with no engines filled in.
    pub(crate) response: v1::ScheduleResponse,
    /// The prompt's matches; `None` if the caller sent no tokens.
    pub(crate) matches: Option<PromptMatches>,
    /// The current fleet snapshot. Loaded at decision time, so that waiting requests do not keep
    /// old snapshots alive.
    pub(crate) fleet: Arc<ArcSwap<ModelFleet>>,
    /// The candidates that are not registered workers.
    pub(crate) others: Arc<[Arc<OtherEngine>]>,
}

impl ResponseDraft {
    /// Returns the prompt's length in tokens.
    pub(crate) fn tokens(&self) -> u32 {
        let reservation = self.response.reservation.as_ref();
        reservation.map_or(0, |reservation| reservation.prompt_tokens as u32)
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        let matches = self.matches.as_ref().map_or(0, PromptMatches::heap_bytes);
        self.response.encoded_len() + matches + size_of_val(&*self.others)
    }

    /// Returns the response while the request waits.
    pub(crate) fn waiting(&self) -> v1::ScheduleResponse {
        self.response.clone()
    }

    /// Returns the response for a decision. Call it while the scheduler is still locked, so that no
    /// engine can be removed in between.
    pub(crate) fn decided(&self, decision: &Decision) -> v1::ScheduleResponse {
        match decision {
            Decision::Assigned(assignment) => self.assigned(assignment),
            Decision::Refused { retry_after, .. } => self.refused(*retry_after),
        }
    }

    fn refused(&self, retry_after: Duration) -> v1::ScheduleResponse {
        v1::ScheduleResponse {
            retry_after_ms: Some(millis(retry_after).max(1)),
            reservation: None,
            ..self.response.clone()
        }
    }

    fn assigned(&self, assignment: &Assignment) -> v1::ScheduleResponse {
        let fleet = self.fleet.load();
        let puller = assignment.plan.first();
        let steps = assignment.plan.steps();
        let plan: Vec<_> = steps
            .filter_map(|step| self.describe_step(&fleet, puller, &step))
            .collect();
        let fallbacks = assignment
            .fallbacks
            .iter()
            .map(|engine| self.describe(&fleet, *engine));

        let mut response = self.response.clone();
        let reservation = response.reservation.get_or_insert_default();
        reservation.plan = plan.iter().map(v1::ReservedStep::from).collect();
        reservation.cached_tokens = puller.cached.all.into();
        v1::ScheduleResponse {
            plan,
            fallbacks: fallbacks.collect(),
            reason: schedule_reason(assignment.reason).into(),
            best_match_tokens: assignment.best_match.into(),
            waited_ms: millis(assignment.waited),
            ..response
        }
    }

    /// Converts a plan step to its protocol form; `None` for a pull of KV blocks between two
    /// engines that may not exchange them. The scheduler never plans such a pull, but incompatible
    /// blocks would change the generated text, so it is checked again here.
    fn describe_step(
        &self,
        fleet: &ModelFleet,
        puller: &Target,
        step: &Step<&Target>,
    ) -> Option<v1::PlanStep> {
        let target = *step.engine();
        let pull = match step {
            Step::Pull(pull) => {
                let source = fleet.peers.source_for(puller.engine, target.engine)?;
                Some(v1::PullSource {
                    host: source.address.host.clone(),
                    port: source.address.port.into(),
                    tokens: pull.tokens.into(),
                })
            }
            Step::Prefill(_) | Step::Decode(_) | Step::Serve(_) => None,
        };
        let engine = v1::ScheduledEngine {
            cached_tokens: target.cached.all.into(),
            backlog_tokens: target.backlog_tokens,
            ..self.describe(fleet, target.engine)
        };
        Some(v1::PlanStep {
            kind: step_kind(step).into(),
            engine: Some(engine),
            pull,
        })
    }

    fn describe(&self, fleet: &ModelFleet, id: EngineId) -> v1::ScheduledEngine {
        let mut described = v1::ScheduledEngine::default();
        if let Some(engine) = fleet.get(id) {
            described.worker_id = engine.stream.worker.to_string();
            described.dp_rank = engine.stream.dp_rank.0;
            described.address.clone_from(&engine.address);
        } else if let Some(other) = self.others.iter().find(|other| other.id == id) {
            described.worker_id.clone_from(&other.name.name);
            described.dp_rank = other.name.dp_rank;
        }
        if let (Some(matches), Some(stream)) = (&self.matches, fleet.condition(id)) {
            let in_index = matches.in_index(id);
            described.cached_tokens = matches.cached(id).all.into();
            described.device_tokens = in_index.device.into();
            described.block_size = match in_index.block_size {
                0 => stream.block_size,
                from_match => from_match,
            };
            described.shows_evictions = stream.shows_evictions;
            described.set_state(api_trust_state(stream.state));
        }
        described
    }
}

fn millis(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}
