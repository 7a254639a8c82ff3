//! Keeps a scheduler correct although callers repeat calls, skip reports, report out of order, or vanish. Times are
//! seconds on the scheduler's clock.

use hashbrown::{HashMap, HashSet};
use kvindex_scheduler::{Assignment, Ending, Request, RequestId, Scheduler};
use std::collections::VecDeque;
use tokio::sync::watch;

use super::messages::{PromptBlocks, Report, RequestState, SchedulerReply, Submission};
use super::progress::{FollowedPrefills, FollowedPrompt};
use super::statistics::ScheduleStatistics;

/// A held request is dropped if its caller does not ask again within this time.
const POLL_GRACE: f64 = 0.5;
/// Bounds the time for which a tick holds the lock.
const EXPIRIES_PER_TICK: usize = 512;
/// Number of ended requests whose late calls are ignored.
const REMEMBERED_ENDS: usize = 16_384;
/// Limit of a model's requests, and of the engines that its callers name: a base, plus some for each of its engines.
const BASE_LIMIT: usize = 4096;
const LIMIT_PER_ENGINE: usize = 512;
const MAX_LIMIT: usize = 131_072;

#[derive(Debug, Default)]
pub(super) struct Reservations {
    pub(super) scheduler: Scheduler,
    pub(super) prefills: FollowedPrefills,
    pub(super) statistics: ScheduleStatistics,
    /// Number of the model's engines.
    pub(super) engines: usize,
    open: HashMap<RequestId, OpenRequest>,
    ended: HashSet<RequestId>,
    ended_in_order: VecDeque<RequestId>,
}

#[derive(Debug)]
struct OpenRequest {
    stage: RequestStage,
    expires_at: f64,
    sample_id: u64,
    has_first_token: bool,
}

#[derive(Debug)]
enum RequestStage {
    /// Dropping the sender wakes the waiting calls.
    Held {
        tokens: u32,
        blocks: PromptBlocks,
        waiting: watch::Sender<()>,
    },
    Assigned(Box<Assignment>),
    /// The caller has reported where the request is.
    Sent,
    Prefilled,
}

impl Reservations {
    /// Adds a request, or gives a held one new matches. While it is held, returns a channel that closes when that ends.
    pub(super) fn submit(
        &mut self,
        now: f64,
        submission: Submission,
    ) -> Result<Option<watch::Receiver<()>>, SchedulerReply> {
        let Submission {
            id,
            request,
            candidates,
            blocks,
            wait,
            sample_id,
            ..
        } = submission;
        if self.open.contains_key(&id) {
            self.scheduler.refresh(id, candidates);
        } else if !self.ended.contains(&id) {
            self.check_limit().map_err(SchedulerReply::Full)?;
            let stage = RequestStage::Held {
                tokens: request.tokens,
                blocks,
                waiting: watch::Sender::default(),
            };
            self.scheduler
                .submit(now, id, request, candidates)
                .map_err(|_| SchedulerReply::NoEngine)?;
            self.open.insert(
                id,
                OpenRequest {
                    stage,
                    expires_at: now + POLL_GRACE,
                    sample_id,
                    has_first_token: false,
                },
            );
            self.dispatch(now);
        }
        let Some(OpenRequest {
            stage: RequestStage::Held { waiting, .. },
            expires_at,
            ..
        }) = self.open.get_mut(&id)
        else {
            return Ok(None);
        };
        *expires_at = expires_at.max(now + wait.as_secs_f64() + POLL_GRACE);
        Ok(Some(waiting.subscribe()))
    }

    fn check_limit(&self) -> Result<(), usize> {
        let limit = MAX_LIMIT.min(BASE_LIMIT + LIMIT_PER_ENGINE * self.engines);
        if self.open.len().max(self.scheduler.engine_count()) < limit {
            Ok(())
        } else {
            Err(limit)
        }
    }

    /// Returns the reply to a submission. The lease begins when the caller learns its engine.
    pub(super) fn reply(&mut self, id: RequestId, lease_end: f64) -> SchedulerReply {
        match self.open.get_mut(&id) {
            Some(OpenRequest {
                stage: RequestStage::Held { .. },
                ..
            }) => SchedulerReply::Held,
            Some(OpenRequest {
                stage: RequestStage::Assigned(assignment),
                expires_at,
                sample_id,
                ..
            }) => {
                *expires_at = lease_end;
                SchedulerReply::Assigned(Assignment::clone(assignment), *sample_id)
            }
            _ => SchedulerReply::Settled,
        }
    }

    /// Assigns the requests that need not wait any longer.
    pub(super) fn dispatch(&mut self, now: f64) {
        for (id, assignment) in self.scheduler.dispatch(now) {
            let assigned = RequestStage::Assigned(Box::new(assignment.clone()));
            let before = self
                .open
                .get_mut(&id)
                .map(|open| std::mem::replace(&mut open.stage, assigned));
            if let Some(RequestStage::Held { tokens, blocks, .. }) = before {
                self.prefills.follow(id, assignment.prefill.engine, blocks);
                self.statistics.record_decision(now, tokens, assignment);
            }
        }
    }

    /// Takes the prefill that was checked least recently. Its caller may have moved it to another engine.
    pub(super) fn next_prefill(&mut self) -> Option<FollowedPrompt> {
        let mut prompt = self.prefills.pop()?;
        if let Some(placement) = self.scheduler.placement(prompt.id) {
            prompt.engine = placement.prefill;
        }
        Some(prompt)
    }

    pub(super) fn report(&mut self, now: f64, report: &Report) {
        let id = report.id;
        if self.ended.contains(&id) || !self.open.contains_key(&id) && self.check_limit().is_err() {
            return;
        }
        self.record_placement(now, report);
        if let RequestState::Ended(ending) = report.state {
            report
                .per_token
                .into_iter()
                .for_each(|time| self.statistics.per_token.observe(time.as_secs_f64()));
            self.scheduler.finish(now, id, ending);
            self.open.remove(&id);
            self.remember_end(id);
        }
    }

    fn record_placement(&mut self, now: f64, report: &Report) {
        let (id, Some(placement)) = (report.id, report.placement) else {
            return;
        };
        let is_known = self.open.contains_key(&id);
        if self.check_limit().is_ok() {
            let request = Request {
                tokens: report.tokens,
                conversation: report.conversation,
                ..Request::default()
            };
            self.scheduler.announce(now, id, request, placement);
        }
        // The previous node has counted the first token of a request that is announced again.
        let has_first_token = !is_known && report.first_token.is_some();
        let new = OpenRequest {
            stage: RequestStage::Sent,
            expires_at: now,
            sample_id: 0,
            has_first_token,
        };
        let open = self.open.entry(id).or_insert(new);
        open.expires_at = now + report.lease.as_secs_f64();
        if let Some(time) = report
            .first_token
            .filter(|_| !std::mem::replace(&mut open.has_first_token, true))
        {
            self.statistics.record_first_token(placement.prefill, time);
        }
        open.stage = match open.stage {
            RequestStage::Prefilled => return,
            _ if report.state == RequestState::Prefilled || report.first_token.is_some() => {
                self.scheduler.end_prefill(now, id);
                RequestStage::Prefilled
            }
            _ => RequestStage::Sent,
        };
    }

    fn remember_end(&mut self, id: RequestId) {
        self.ended.insert(id);
        self.ended_in_order.push_back(id);
        if self.ended_in_order.len() > REMEMBERED_ENDS {
            self.ended_in_order
                .pop_front()
                .map(|oldest| self.ended.remove(&oldest));
        }
    }

    /// Ends the requests whose callers are silent. A later report adds them again. O(requests + engines).
    pub(super) fn tick(&mut self, now: f64) {
        for (id, open) in self
            .open
            .extract_if(|_, open| open.expires_at <= now)
            .take(EXPIRIES_PER_TICK)
        {
            // A caller that never reports has probably sent its request, so its conversation is remembered.
            self.scheduler.finish(now, id, Ending::Served);
            self.statistics.expired += u64::from(!matches!(open.stage, RequestStage::Held { .. }));
        }
        self.scheduler.tick(now);
        self.dispatch(now);
    }
}
