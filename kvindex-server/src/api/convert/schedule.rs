//! Converts the messages of `Schedule` and `ReportProgress` for the scheduler, and back.

use hashbrown::HashSet;
use kvindex_core::limits::{MAX_NAME_BYTES, MAX_PROMPT_TOKENS};
use kvindex_core::query::NoMatch;
use kvindex_proto::v1;
use kvindex_scheduler::{
    Assignment, Cached, Candidate, DEFAULT_MAX_HOLD, Ending, EngineId, Hint, Placement, Policy,
    Prefix, Request, RequestId, Role, Target,
};
use std::sync::Arc;
use std::time::Duration;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::api::error::{ApiError, ApiErrorKind};
use crate::config::ApiLimits;
use crate::node::{EngineMatches, TrustState};
use crate::pool::PoolAnswer;
use crate::schedule::{
    FleetEngine, ModelFleet, ModelKey, PromptBlocks, Report, RequestState, Submission,
    schedule_reason,
};

/// Maximum number of reports in one call.
pub(crate) const MAX_REPORTS: usize = 1024;
const MAX_FALLBACKS: u32 = 16;
const MAX_HOLD_MS: u32 = 300_000;
const MAX_WAIT_MS: u32 = 250;
const DEFAULT_LEASE_MS: u32 = 60_000;
const MAX_LEASE_MS: u32 = 600_000;
/// JavaScript reads a number of JSON exactly up to this one.
const MAX_EXACT: u64 = (1 << 53) - 1;

/// A validated call, without its prompt.
pub(crate) struct ValidatedSchedule<'a> {
    message: &'a v1::ScheduleRequest,
    prompt: &'a v1::Prompt,
    id: RequestId,
    policy: Policy,
    /// Number of names in all sets of candidates.
    pub(crate) name_count: usize,
}

/// What a node knows about a call's engines.
pub(crate) struct MatchedFleet<'a> {
    pub(crate) fleet: &'a ModelFleet,
    pub(crate) matches: EngineMatches,
    pub(crate) pool: Option<PoolAnswer>,
}

fn at_most(field: &str, value: u32, limit: u32) -> Result<(), ApiError> {
    if value <= limit {
        Ok(())
    } else {
        Err(ApiError::invalid(
            field,
            format!("is {value}, the limit is {limit}"),
        ))
    }
}

fn lease(lease_ms: u32) -> Duration {
    Duration::from_millis(
        if lease_ms == 0 {
            DEFAULT_LEASE_MS
        } else {
            lease_ms
        }
        .into(),
    )
}

fn capped(tokens: u64) -> u32 {
    tokens.min(MAX_PROMPT_TOKENS as u64) as u32
}

/// Returns the number of names.
fn check_candidates(sets: &[v1::CandidateSet], limits: &ApiLimits) -> Result<usize, ApiError> {
    let count = sets.iter().map(|set| set.names.len()).sum();
    if count > limits.candidates {
        let rule = format!("{count} names, the limit is {}", limits.candidates);
        return Err(ApiError::for_field(
            ApiErrorKind::TooLarge,
            "candidates",
            rule,
        ));
    }
    let is_valid = |set: &v1::CandidateSet| {
        !set.names.is_empty()
            && set
                .names
                .iter()
                .all(|name| (1..=MAX_NAME_BYTES).contains(&name.len()))
            && set.pd_group().len() <= MAX_NAME_BYTES
    };
    if let Some(position) = sets.iter().position(|set| !is_valid(set)) {
        let rule =
            format!("needs names of 1 to {MAX_NAME_BYTES} bytes; pd_group has the same limit");
        return Err(ApiError::invalid(format!("candidates[{position}]"), rule));
    }
    Ok(count)
}

impl<'a> ValidatedSchedule<'a> {
    pub(crate) fn new(
        message: &'a v1::ScheduleRequest,
        prompt: &'a v1::Prompt,
        limits: &ApiLimits,
    ) -> Result<Self, ApiError> {
        at_most("max_hold_ms", message.max_hold_ms.unwrap_or(0), MAX_HOLD_MS)?;
        at_most("wait_ms", message.wait_ms.unwrap_or(0), MAX_WAIT_MS)?;
        at_most("lease_ms", message.lease_ms, MAX_LEASE_MS)?;
        at_most("fallbacks", message.fallbacks, MAX_FALLBACKS)?;
        let name_count = check_candidates(&message.candidates, limits)?;
        let policy = v1::SchedulePolicy::checked(message.policy).map(|policy| match policy {
            v1::SchedulePolicy::Unspecified | v1::SchedulePolicy::Cost => Policy::Cost,
            v1::SchedulePolicy::Random => Policy::Random,
            v1::SchedulePolicy::LengthBuckets => Policy::LengthBuckets,
        });
        let id = RequestId(if message.request_id == 0 {
            fastrand::u64(1..=MAX_EXACT)
        } else {
            message.request_id
        });
        let policy = policy.map_err(|rule| ApiError::invalid("policy", rule))?;
        Ok(Self {
            message,
            prompt,
            id,
            policy,
            name_count,
        })
    }

    fn adapter(&self) -> Option<&str> {
        self.prompt
            .lora_name
            .as_deref()
            .filter(|name| !name.is_empty())
    }

    fn conversation(&self) -> Option<u64> {
        let v1::ScheduleRequest {
            conversation,
            scope,
            ..
        } = self.message;
        (!conversation.is_empty())
            .then(|| xxh3_64_with_seed(conversation.as_bytes(), *scope) & MAX_EXACT)
    }

    fn tokens(&self, matches: &EngineMatches) -> u32 {
        capped(self.message.total_tokens.max(matches.prompt_tokens as u64))
    }

    /// Returns the engines to choose from, with their matches.
    pub(crate) fn candidates(&self, known: &MatchedFleet<'_>) -> Vec<Candidate> {
        let mut all = if self.message.candidates.is_empty() {
            known
                .fleet
                .usable()
                .map(|engine| (engine.candidate.clone(), Some(engine)))
                .collect()
        } else {
            self.named_candidates(known.fleet)
        };
        let mut avoid = |is_bad: &dyn Fn(&FleetEngine) -> bool| {
            if all.iter().any(|(candidate, engine)| {
                candidate.role != Role::Prefill && !engine.is_some_and(is_bad)
            }) {
                all.retain(|(_, engine)| !engine.is_some_and(is_bad));
            }
        };
        avoid(&|engine| engine.is_drained);
        if let Some(adapter) = self.adapter() {
            avoid(&|engine| engine.lacks_adapter(adapter));
        }
        all.into_iter()
            .map(|(candidate, _)| Candidate {
                cached: known.cached(&candidate),
                ..candidate
            })
            .collect()
    }

    fn named_candidates<'f>(
        &self,
        fleet: &'f ModelFleet,
    ) -> Vec<(Candidate, Option<&'f FleetEngine>)> {
        let mut all = Vec::with_capacity(self.name_count);
        let mut seen = HashSet::with_capacity(self.name_count);
        for set in &self.message.candidates {
            let role = set.role.as_deref().map(|label| Role::of_label(Some(label)));
            let group = set.pd_group.as_deref().map(Arc::<str>::from);
            let mut add = |own: &Candidate, engine| {
                if seen.insert(own.engine) {
                    let role = role.unwrap_or(own.role);
                    let group = group.as_ref().or(own.group.as_ref()).cloned();
                    all.push((
                        Candidate {
                            role,
                            group,
                            ..*own
                        },
                        engine,
                    ));
                }
            };
            for name in &set.names {
                let mut ranks = fleet.named(name, set.dp_rank).peekable();
                if ranks.peek().is_none() {
                    add(&Candidate::new(EngineId::new(name, set.dp_rank())), None);
                }
                ranks.for_each(|engine| add(&engine.candidate, Some(engine)));
            }
        }
        all
    }

    /// Returns the name and the rank of a candidate that is no worker.
    fn name_of(&self, id: EngineId) -> Option<(String, u32)> {
        self.message.candidates.iter().find_map(|set| {
            let name = set
                .names
                .iter()
                .find(|name| EngineId::new(name, set.dp_rank()) == id)?;
            Some((name.clone(), set.dp_rank()))
        })
    }

    /// Returns why the index cannot help with these candidates.
    pub(crate) fn blind_reason(
        &self,
        matches: &EngineMatches,
        candidates: &[Candidate],
    ) -> Option<v1::BlindReason> {
        let states = candidates
            .iter()
            .filter_map(|candidate| Some(matches.engines.get(&candidate.engine)?.state));
        let mut states = states
            .filter(|state| *state != TrustState::Pending)
            .peekable();
        let cannot_match = matches
            .no_match
            .as_ref()
            .is_some_and(|why| !matches!(why, NoMatch::ShortPrompt { .. }));
        if !self.message.unmatched.is_empty() {
            None
        } else if cannot_match || states.peek().is_none() {
            Some(v1::BlindReason::NotIndexed)
        } else {
            states
                .all(|state| state == TrustState::Suspect)
                .then_some(v1::BlindReason::Suspect)
        }
    }

    /// Takes the hashes out of `known`. The call has already lasted for `elapsed`.
    pub(crate) fn submission(
        &self,
        known: &mut MatchedFleet<'_>,
        candidates: Vec<Candidate>,
        elapsed: Duration,
    ) -> Submission {
        let message = self.message;
        let matches = &mut known.matches;
        let adapter = self.adapter().map(|name| xxh3_64(name.as_bytes()));
        let max_hold = message
            .max_hold_ms
            .map_or(DEFAULT_MAX_HOLD, |ms| f64::from(ms) / 1e3);
        let request = Request {
            tokens: self.tokens(matches),
            known_tokens: if self.blind_reason(matches, &candidates).is_some() {
                0
            } else {
                matches.prompt_tokens as u32
            },
            prefix: Prefix::new(
                &matches.hashes,
                matches.block_size,
                message.scope ^ adapter.unwrap_or(0),
            ),
            conversation: self.conversation(),
            adapter,
            hint: message
                .previous
                .as_ref()
                .map(|it| Hint::Sent(EngineId::new(&it.worker_id, it.dp_rank), capped(it.tokens))),
            max_hold: max_hold - elapsed.as_secs_f64(),
            is_streamed: message.streamed,
            always_split: message.always_split || known.fleet.always_splits,
            fallbacks: message.fallbacks as usize,
            policy: self.policy,
        };
        let hashes = std::mem::take(&mut matches.hashes);
        let lora = self
            .adapter()
            .filter(|_| !hashes.is_empty())
            .map(str::to_owned);
        let blocks = PromptBlocks {
            hashes,
            block_size: matches.block_size,
            lora,
        };
        let wait = Duration::from_millis(message.wait_ms.unwrap_or(MAX_WAIT_MS).into());
        Submission {
            id: self.id,
            request,
            candidates,
            blocks,
            wait,
            lease: lease(message.lease_ms),
            sample_id: 0,
        }
    }

    fn reservation(&self, key: &ModelKey, known: &MatchedFleet<'_>) -> v1::Reservation {
        v1::Reservation {
            request_id: self.id.0,
            model: key.model.clone(),
            tenant: key.tenant.clone(),
            prompt_tokens: self.tokens(&known.matches).into(),
            conversation: self.conversation().unwrap_or(0),
            lease_ms: self.message.lease_ms,
            unmatched: self.message.unmatched.clone(),
            ..v1::Reservation::default()
        }
    }

    /// Returns the response for a held request.
    pub(crate) fn held_response(
        &self,
        key: &ModelKey,
        known: &MatchedFleet<'_>,
    ) -> v1::ScheduleResponse {
        v1::ScheduleResponse {
            reservation: Some(self.reservation(key, known)),
            ..v1::ScheduleResponse::default()
        }
    }

    /// Returns the response for an assignment.
    pub(crate) fn assigned_response(
        &self,
        key: &ModelKey,
        known: &MatchedFleet<'_>,
        assignment: &Assignment,
        sample_id: u64,
    ) -> v1::ScheduleResponse {
        let mut reservation = self.reservation(key, known);
        let describe = |Target {
                            engine,
                            cached,
                            backlog_tokens,
                        }| v1::ScheduledEngine {
            cached_tokens: cached.all.into(),
            backlog_tokens,
            ..self.describe(known, engine)
        };
        let engine = describe(assignment.prefill);
        let decode = assignment.decode.map(describe);
        reservation.worker_id = engine.worker_id.clone();
        reservation.dp_rank = engine.dp_rank;
        reservation.cached_tokens = engine.cached_tokens;
        reservation.sample_id = sample_id;
        if let Some(decode) = &decode {
            reservation.decode_worker_id = decode.worker_id.clone();
            reservation.decode_dp_rank = decode.dp_rank;
        }
        v1::ScheduleResponse {
            engine: Some(engine),
            decode,
            fallbacks: assignment
                .fallbacks
                .iter()
                .map(|engine| self.describe(known, *engine))
                .collect(),
            reason: schedule_reason(assignment.reason).into(),
            best_match_tokens: assignment.best_match.into(),
            held_ms: (assignment.held * 1e3) as u32,
            reservation: Some(reservation),
            ..v1::ScheduleResponse::default()
        }
    }

    /// The worker id is empty if the worker has left since it was chosen.
    fn describe(&self, known: &MatchedFleet<'_>, id: EngineId) -> v1::ScheduledEngine {
        let mut described = v1::ScheduledEngine::default();
        if let Some(engine) = known.fleet.get(id) {
            described.worker_id = engine.stream.worker.to_string();
            described.dp_rank = engine.stream.dp_rank.0;
            described.address.clone_from(&engine.address);
            described.cached_tokens = known.cached(&engine.candidate).all.into();
        } else if let Some(named) = self.name_of(id) {
            (described.worker_id, described.dp_rank) = named;
        }
        if let Some(matched) = known.matches.engines.get(&id) {
            described.device_tokens = matched.cached.device.into();
            described.block_size = matched.block_size;
            described.set_state(matched.state.into());
        }
        described
    }
}

impl MatchedFleet<'_> {
    /// Returns a candidate's match. The pool's answer replaces the blocks that it has announced on tier `external`.
    fn cached(&self, candidate: &Candidate) -> Cached {
        let (mut cached, local) = match self.matches.engines.get(&candidate.engine) {
            Some(matched) if matched.state == TrustState::Suspect => {
                (matched.cached.halved(), matched.local / 2)
            }
            Some(matched) => (matched.cached, matched.local),
            None => (Cached::default(), 0),
        };
        if let Some(tokens) = self
            .pool
            .as_ref()
            .and_then(|pool| pool.reachable_from(candidate.role.name(), local as usize))
        {
            cached.all = tokens as u32;
        }
        cached
    }
}

/// Checks and converts the state of one request.
pub(crate) fn report(
    progress: &v1::Progress,
    reservation: &v1::Reservation,
) -> Result<Report, ApiError> {
    let state = match progress.state() {
        v1::ProgressState::Sent => RequestState::Sent,
        v1::ProgressState::Prefilled => RequestState::Prefilled,
        v1::ProgressState::Ended => RequestState::Ended(Ending::Served),
        v1::ProgressState::Cancelled => RequestState::Ended(Ending::Cancelled),
        v1::ProgressState::Failed => RequestState::Ended(Ending::Failed),
        _ => {
            return Err(ApiError::invalid(
                "state",
                "must be one of sent, prefilled, ended, cancelled, failed",
            ));
        }
    };
    if reservation.request_id == 0 {
        return Err(ApiError::invalid("reservation.request_id", "is required"));
    }
    at_most("reservation.lease_ms", reservation.lease_ms, MAX_LEASE_MS)?;
    let time = |field, ms: Option<f64>| {
        let time = ms
            .map(|ms| Duration::try_from_secs_f64(ms / 1e3))
            .transpose();
        time.map_err(|_| ApiError::invalid(field, "must be a finite number, 0 or greater"))
    };
    let engine = |name: &str, dp_rank| (!name.is_empty()).then(|| EngineId::new(name, dp_rank));
    let placement = engine(&reservation.worker_id, reservation.dp_rank).map(|prefill| Placement {
        prefill,
        decode: engine(&reservation.decode_worker_id, reservation.decode_dp_rank)
            .filter(|decode| *decode != prefill),
        cached: Cached::on_device(capped(reservation.cached_tokens)),
    });
    Ok(Report {
        id: RequestId(reservation.request_id),
        state,
        placement,
        tokens: capped(reservation.prompt_tokens),
        conversation: Some(reservation.conversation).filter(|key| *key != 0),
        lease: lease(reservation.lease_ms),
        first_token: time("first_token_ms", progress.first_token_ms)?,
        per_token: time("token_ms", progress.token_ms)?,
    })
}
