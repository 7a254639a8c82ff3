//! Keeps a scheduler correct although callers repeat calls, skip reports, report out of order, or vanish.
//!
//! A request is *open* from its submission or its first report until its end. Each open request has a time limit: its
//! own, or that of its client's wait list. No call here visits all open requests.

pub(super) mod claim_faults;
mod claims;
#[cfg(test)]
mod claims_test;
mod expiries;
pub(super) mod plausible;
pub(super) mod progress;
#[cfg(test)]
mod requests_test;
pub(super) mod response;
pub(super) mod wait_ends;
pub(super) mod wait_lists;

use hashbrown::{HashMap, HashSet};
use kvindex_proto::v1;
use kvindex_scheduler::{
    Decision, Ending, EngineId, NoEngine, Placement, Request, RequestId, Scheduler,
};
use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;

use crate::access::Claimant;
use crate::schedule::fleet::ModelFleet;
use crate::schedule::fleet::offer::PreparedRequest;
use crate::schedule::messages::{PromptBlocks, Report, RequestState, SchedulerReply};
use crate::schedule::pulls::connections::ConnectionProblems;
use crate::schedule::statistics::ScheduleStatistics;
use claim_faults::{ClaimFault, ClaimFaults};
use claims::{ClaimOrigin, ClaimOutcome, Claims};
use expiries::Expiries;
use plausible::{Evidence, LengthLimit, PlausibleReport};
use progress::{FollowedPrompt, HashBudget, HashUse};
use response::ResponseDraft;
use wait_ends::WaitEnds;
use wait_lists::{ClientKey, DecisionPoll, PolledDecisions, WaitLists};

/// A caller that does not ask for its decision for this long has gone. Clients give up on a node a little earlier.
pub(crate) const MAX_CALLER_SILENCE: Duration = Duration::from_millis(2500);
/// A node counts as standing by for this long after it was told so, which happens before each reading.
const STAND_BY_TIME: Duration = Duration::from_secs(2);
/// Bounds the time for which a tick holds the lock.
const EXPIRIES_PER_TICK: usize = 512;
/// Number of ended requests whose late calls are ignored.
const REMEMBERED_ENDS: usize = 16_384;
/// Memory for the drafts of a model's waiting requests. A usual one takes less than 1 KiB.
const MAX_DRAFT_BYTES: usize = 16 << 20;
/// Callers learn the prefill speed for a prompt of this many tokens, in whose time the fixed costs matter little.
const REFERENCE_TOKENS: u32 = 8192;

/// What the caller of `Schedule` says about itself.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Submitter {
    pub(crate) id: RequestId,
    /// `None` if the caller does not poll.
    pub(crate) client: Option<ClientKey>,
    pub(crate) lease: Duration,
}

/// The reply to a call that may wait.
#[derive(Debug)]
pub(crate) struct InterimReply {
    pub(crate) reply: SchedulerReply,
    /// Changes or closes when there is a better reply; `None` if this one is final.
    pub(crate) change: Option<watch::Receiver<()>>,
}

#[derive(Debug, Default)]
pub(crate) struct OpenRequests {
    pub(crate) scheduler: Scheduler,
    pub(crate) statistics: ScheduleStatistics,
    pub(crate) faults: ClaimFaults,
    pub(crate) connection_problems: ConnectionProblems,
    /// The open requests that have an engine.
    claims: Claims,
    /// Until this time, another node counts as scheduling the model.
    standing_by_until: Duration,
    length_limit: LengthLimit,
    hash_budget: HashBudget,
    open: HashMap<RequestId, OpenRequest>,
    expiries: Expiries<Expiring>,
    lists: WaitLists,
    wait_ends: WaitEnds,
    /// The prompts that are being computed, least recently checked first. Their requests own them.
    prefills: VecDeque<Weak<FollowedPrompt>>,
    draft_bytes: usize,
    ended: HashSet<RequestId>,
    ended_in_order: VecDeque<RequestId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Expiring {
    Request(RequestId),
    WaitList(ClientKey),
}

#[derive(Debug)]
struct OpenRequest {
    stage: RequestStage,
    opened_at: Duration,
    lease: Duration,
    /// `None` if the prefill is not followed in the index, or no longer.
    prompt: Option<Arc<FollowedPrompt>>,
    has_first_token: bool,
}

#[derive(Debug)]
enum RequestStage {
    Waiting(Box<WaitingStage>),
    /// Engines are reserved, but no call has returned them yet.
    Assigned(Box<v1::ScheduleResponse>),
    /// A call has returned the engines. The response is kept in case that was lost.
    Told(Box<v1::ScheduleResponse>),
    /// The request was shed, or all its engines have gone (`None`). It stays until its caller knows that.
    Refused(Option<Box<v1::ScheduleResponse>>),
    /// The caller has reported where the request is.
    Sent,
    Prefilled,
}

#[derive(Debug)]
struct WaitingStage {
    draft: ResponseDraft,
    claimant: Claimant,
    /// Its part of [`MAX_DRAFT_BYTES`].
    bytes: usize,
}

/// Submissions and decisions.
impl OpenRequests {
    pub(crate) fn new(hash_budget: HashBudget) -> Self {
        Self {
            hash_budget,
            ..Self::default()
        }
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = RequestId> {
        self.open.keys().copied()
    }

    /// Returns the reply to a submission whose request is known; `None` if the request must be submitted.
    ///
    /// A repetition whose `queue_timeout` is zero replaces a waiting request, so that a caller can end the wait.
    pub(crate) fn repeat(
        &mut self,
        now: Duration,
        submitter: Submitter,
        queue_timeout: Duration,
    ) -> Option<SchedulerReply> {
        if self.ended.contains(&submitter.id) {
            return Some(SchedulerReply::Settled);
        }
        self.dispatch(now);
        let open = self.open.get(&submitter.id)?;
        if queue_timeout.is_zero() && matches!(open.stage, RequestStage::Waiting(_)) {
            return None;
        }
        Some(self.reply_to(now, submitter))
    }

    /// Decides about a request, or puts it into the queue.
    pub(crate) fn submit(
        &mut self,
        now: Duration,
        submitter: Submitter,
        prepared: PreparedRequest,
    ) -> SchedulerReply {
        let PreparedRequest {
            mut request,
            offer,
            blocks,
            draft,
            claimant,
        } = prepared;
        if let Some(reply) = self.repeat(now, submitter, request.queue_timeout) {
            return reply;
        }
        let id = submitter.id;
        if self.open.contains_key(&id) {
            self.close(now, id, Ending::Cancelled);
        }
        let bytes = size_of::<WaitingStage>() + draft.heap_bytes();
        if self.draft_bytes + bytes > MAX_DRAFT_BYTES && !request.queue_timeout.is_zero() {
            request.queue_timeout = Duration::ZERO;
            self.statistics.overflows += 1;
        }
        let Ok(submission) = self.scheduler.submit(now, id, request, offer) else {
            return SchedulerReply::NoEngine;
        };
        let decision = submission.decision();
        let prompt = match decision {
            None => self.keep_prompt(id, blocks, HashUse::Waiting),
            Some(Decision::Assigned(_)) => self.keep_prompt(id, blocks, HashUse::Running),
            // Every other decision is answered as a refusal.
            Some(_) => None,
        };
        self.draft_bytes += bytes;
        let waiting = WaitingStage {
            draft,
            claimant,
            bytes,
        };
        let open = OpenRequest {
            stage: RequestStage::Waiting(Box::new(waiting)),
            opened_at: now,
            lease: submitter.lease,
            prompt,
            has_first_token: false,
        };
        self.open.insert(id, open);
        if let Some(decision) = decision {
            self.record_decision(now, id, Ok(decision));
        }
        self.dispatch(now);
        self.reply_to(now, submitter)
    }

    /// Records that the callers of these requests are alive. Returns the requests that are not in the queue.
    pub(crate) fn keep_waiting(&mut self, now: Duration, ids: &[RequestId]) -> Vec<RequestId> {
        let mut gone = Vec::new();
        for &id in ids {
            if !self.is_waiting(id) {
                gone.push(id);
            } else if self.lists.client_of(id).is_none() {
                self.expiries
                    .renew(now, Expiring::Request(id), MAX_CALLER_SILENCE);
            }
        }
        gone
    }

    /// Returns the requests that have left the queue after the first `count`.
    pub(crate) fn ended_waits(&self, count: u64) -> InterimReply {
        let ended = self.wait_ends.after(count);
        InterimReply {
            change: ended.requests.is_empty().then(|| self.wait_ends.next_end()),
            reply: SchedulerReply::Ended(ended),
        }
    }

    /// Returns the decisions of a wait list, whose client is thereby known to be alive.
    pub(crate) fn poll(&mut self, now: Duration, poll: DecisionPoll) -> InterimReply {
        let Some(changes) = self.lists.poll(poll) else {
            return InterimReply {
                reply: SchedulerReply::Lost,
                change: None,
            };
        };
        self.expiries
            .renew(now, Expiring::WaitList(poll.client), MAX_CALLER_SILENCE);
        for id in changes.acknowledged {
            self.close_if_refused(now, id);
        }
        let mut decisions = Vec::with_capacity(changes.decided.len());
        for (number, id) in changes.decided {
            decisions.push(v1::WaitDecision {
                number,
                request_id: id.0,
                response: self.tell(now, id).map(|response| *response),
            });
        }
        InterimReply {
            change: decisions.is_empty().then_some(changes.next_decision),
            reply: SchedulerReply::Decisions(PolledDecisions {
                decisions,
                has_repeats: changes.has_repeats,
            }),
        }
    }

    /// Takes the decisions about the requests that need not wait any longer.
    pub(crate) fn dispatch(&mut self, now: Duration) {
        for (id, decision) in self.scheduler.dispatch(now) {
            self.wait_ends.record(id);
            self.record_decision(now, id, decision);
        }
    }

    fn record_decision(
        &mut self,
        now: Duration,
        id: RequestId,
        decision: Result<Decision, NoEngine>,
    ) {
        let prefill_tokens_per_s = self.prefill_tokens_per_s();
        let Some(open) = self.open.get_mut(&id) else {
            return;
        };
        let RequestStage::Waiting(waiting) = &open.stage else {
            return;
        };
        self.draft_bytes -= waiting.bytes;
        let tokens = waiting.draft.tokens();
        let claimant = waiting.claimant.clone();
        open.stage = match decision {
            Ok(decision) => {
                let response = Box::new(v1::ScheduleResponse {
                    prefill_tokens_per_s,
                    ..waiting.draft.decided(&decision)
                });
                if let Decision::Assigned(assignment) = decision {
                    self.statistics.record_decision(now, tokens, assignment);
                    self.prefills
                        .extend(open.prompt.as_ref().map(Arc::downgrade));
                    RequestStage::Assigned(response)
                } else {
                    self.statistics.shed += 1;
                    RequestStage::Refused(Some(response))
                }
            }
            Err(NoEngine { .. }) => RequestStage::Refused(None),
        };
        let has_engine = matches!(open.stage, RequestStage::Assigned(_));
        if self.lists.client_of(id).is_some() {
            self.lists.record_decision(id);
            self.expiries
                .renew(now, Expiring::Request(id), MAX_CALLER_SILENCE);
        }
        if has_engine {
            self.claim(now, id, &claimant, ClaimOrigin::Scheduled);
        }
    }

    /// Like [`reply`](Self::reply), and puts a waiting request into the list of its submitter.
    fn reply_to(&mut self, now: Duration, submitter: Submitter) -> SchedulerReply {
        let id = submitter.id;
        let mut reply = self.reply(now, id);
        if let SchedulerReply::Waiting(response) = &mut reply
            && let Some(client) = submitter.client
            && let Some(list_id) = self.lists.join(id, client)
        {
            response.wait_list_id = list_id;
            self.expiries.remove(Expiring::Request(id));
            self.expiries
                .renew(now, Expiring::WaitList(client), MAX_CALLER_SILENCE);
        }
        reply
    }

    /// Returns the state of a request to its submitter, who is thereby known to be alive.
    pub(crate) fn reply(&mut self, now: Duration, id: RequestId) -> SchedulerReply {
        let is_listed = self.lists.client_of(id).is_some();
        match self.open.get(&id).map(|open| &open.stage) {
            None if self.ended.contains(&id) => SchedulerReply::Settled,
            None => SchedulerReply::Lost,
            Some(RequestStage::Sent | RequestStage::Prefilled) => SchedulerReply::Settled,
            Some(RequestStage::Waiting(waiting)) => {
                let response = v1::ScheduleResponse {
                    prefill_tokens_per_s: self.prefill_tokens_per_s(),
                    ..waiting.draft.waiting()
                };
                if !is_listed {
                    self.expiries
                        .renew(now, Expiring::Request(id), MAX_CALLER_SILENCE);
                }
                SchedulerReply::Waiting(Box::new(response))
            }
            Some(RequestStage::Assigned(_) | RequestStage::Told(_) | RequestStage::Refused(_)) => {
                let response = self.tell(now, id);
                if !is_listed {
                    self.close_if_refused(now, id);
                }
                response.map_or(SchedulerReply::NoEngine, SchedulerReply::Decided)
            }
        }
    }

    /// Returns the response for a decided request; `None` if its engines have gone. The lease begins now.
    fn tell(&mut self, now: Duration, id: RequestId) -> Option<Box<v1::ScheduleResponse>> {
        let open = self.open.get_mut(&id)?;
        let response = match &open.stage {
            RequestStage::Assigned(response) | RequestStage::Told(response) => response.clone(),
            RequestStage::Refused(response) => return response.clone(),
            RequestStage::Waiting(_) | RequestStage::Sent | RequestStage::Prefilled => return None,
        };
        open.stage = RequestStage::Told(response.clone());
        let lifetime = match self.lists.client_of(id) {
            // The response of the poll may be lost, and the next poll must still find the decision.
            Some(_) => open.lease.max(MAX_CALLER_SILENCE),
            None => open.lease,
        };
        self.expiries.renew(now, Expiring::Request(id), lifetime);
        Some(response)
    }

    fn prefill_tokens_per_s(&self) -> u32 {
        let time = self.scheduler.prefill_time(REFERENCE_TOKENS);
        (f64::from(REFERENCE_TOKENS) / time.as_secs_f64()) as u32
    }
}

/// Prefills.
impl OpenRequests {
    /// Beyond the budget, a prefill ends with its first token or its expiry.
    fn keep_prompt(
        &mut self,
        id: RequestId,
        blocks: PromptBlocks,
        usage: HashUse,
    ) -> Option<Arc<FollowedPrompt>> {
        if blocks.hashes.is_empty() {
            return None;
        }
        let Some(charge) = self.hash_budget.charge(blocks.hashes.len(), usage) else {
            self.statistics.unfollowed += 1;
            return None;
        };
        Some(Arc::new(FollowedPrompt::new(id, blocks, charge)))
    }

    /// Returns up to `count` prompts that were checked least recently, and the engines that compute them. A caller may
    /// have moved its request to another engine.
    pub(crate) fn next_prefills(&mut self, count: usize) -> Vec<(Arc<FollowedPrompt>, EngineId)> {
        let mut next = Vec::new();
        while next.len() < count
            && let Some(prompt) = self.prefills.pop_front()
        {
            if let Some(prompt) = prompt.upgrade()
                && let Some(placement) = self.scheduler.placement(prompt.id)
            {
                next.push((prompt, *placement.plan.first()));
            }
        }
        self.prefills
            .extend(next.iter().map(|(prompt, _)| Arc::downgrade(prompt)));
        next
    }

    /// Records how many tokens of a prompt the index shows on its engine's device.
    pub(crate) fn record_cached(
        &mut self,
        now: Duration,
        id: RequestId,
        engine: EngineId,
        tokens: u32,
    ) {
        let is_of_use = self.scheduler.record_cached(now, id, engine, tokens);
        if !is_of_use && let Some(open) = self.open.get_mut(&id) {
            open.prompt = None;
        }
    }
}

/// Claims.
impl OpenRequests {
    /// Takes the limits that depend on the model's engines, and the engines that waiting requests should avoid.
    pub(crate) fn adopt(&mut self, fleet: &ModelFleet) {
        self.claims.set_engine_count(fleet.engines().len());
        self.length_limit = fleet.length_limit;
        self.scheduler.set_unwanted(&fleet.unusable);
    }

    /// Returns whether a report is within its caller's rate limit, and counts it if so.
    pub(crate) fn allow_report(
        &mut self,
        now: Duration,
        claimant: &Claimant,
        report: &Report,
    ) -> bool {
        let id = report.id;
        // A waiting request has no claim yet that could pay for its end.
        if matches!(report.state, RequestState::Ended(_)) && self.open.contains_key(&id) {
            return true;
        }
        let is_allowed = self.claims.allow_report(now, claimant, id, report.state);
        if !is_allowed {
            self.faults.record(ClaimFault::OverRate, claimant);
        }
        is_allowed
    }

    /// Enters a request into the ledger, perhaps in place of another. Returns false if it is refused.
    fn claim(
        &mut self,
        now: Duration,
        id: RequestId,
        claimant: &Claimant,
        origin: ClaimOrigin,
    ) -> bool {
        match self.claims.add(id, claimant, origin) {
            ClaimOutcome::Added => true,
            ClaimOutcome::Replaced(replaced, its_claimant) => {
                self.faults.record(ClaimFault::LedgerFull, &its_claimant);
                self.close_list_of(now, replaced);
                self.close(now, replaced, Ending::Cancelled);
                true
            }
            ClaimOutcome::Refused => {
                self.faults.record(ClaimFault::LedgerFull, claimant);
                false
            }
        }
    }

    fn evidence(&self, now: Duration, id: RequestId) -> Option<Evidence> {
        Some(Evidence {
            origin: self.claims.origin(id)?,
            standing: self.claims.standing(id)?,
            age: now.saturating_sub(self.open.get(&id)?.opened_at),
        })
    }

    /// Records that another node schedules the model.
    pub(crate) fn stand_by(&mut self, now: Duration) {
        self.scheduler.stand_by(now);
        self.standing_by_until = now + STAND_BY_TIME;
    }

    fn review_claims(&mut self, now: Duration) {
        let scheduler = &self.scheduler;
        // An announcement that the scheduler has ignored has no placement.
        let is_discounted = |id| scheduler.is_discounted(id) || scheduler.placement(id).is_none();
        let discounted = self.claims.review(now, is_discounted);
        // The ends of the requests that this node has placed go to the scheduling node, so their callers are not to blame.
        if now < self.standing_by_until {
            return;
        }
        for claimant in discounted {
            self.faults.record(ClaimFault::Discounted, &claimant);
        }
    }
}

/// Reports and ends.
impl OpenRequests {
    /// Records a report. `placement` is `None` if the report names no engine that is known.
    pub(crate) fn report(
        &mut self,
        now: Duration,
        claimant: &Claimant,
        report: &Report,
        placement: Option<Placement>,
    ) {
        let id = report.id;
        if self.ended.contains(&id) {
            return;
        }
        let plausible = PlausibleReport::new(report, self.length_limit, self.evidence(now, id));
        // A request goes on although its engine has left the fleet.
        if report.placement.is_some()
            && let Some(placement) = placement.or_else(|| self.scheduler.placement(id))
        {
            if self.is_waiting(id) {
                // Another node has decided in place of this one.
                self.close(now, id, Ending::Cancelled);
            }
            let goes_on = !matches!(report.state, RequestState::Ended(_));
            let needs_claim = goes_on && self.claims.standing(id).is_none();
            if needs_claim && !self.claim(now, id, claimant, ClaimOrigin::Announced) {
                return;
            }
            self.record_placement(now, report, &plausible, placement);
        }
        if let Some(tokens) = plausible.cached_tokens {
            self.scheduler.record_cached_tokens(now, id, tokens);
        }
        if plausible.output_tokens > 0 {
            self.scheduler
                .record_output(now, id, plausible.output_tokens);
        }
        if let RequestState::Ended(ending) = plausible.state {
            if let Some(time) = plausible.per_token {
                self.statistics.record_token_time(time);
            }
            self.close(now, id, ending);
            self.remember_end(id);
        }
    }

    fn is_waiting(&self, id: RequestId) -> bool {
        let stage = self.open.get(&id).map(|open| &open.stage);
        matches!(stage, Some(RequestStage::Waiting(_)))
    }

    fn record_placement(
        &mut self,
        now: Duration,
        report: &Report,
        plausible: &PlausibleReport,
        placement: Placement,
    ) {
        let id = report.id;
        self.lists.leave(id);
        let request = Request::unmatched(plausible.tokens)
            .with_sequences(report.sequences)
            .with_conversation(report.conversation);
        self.scheduler.announce(now, id, request, placement);
        self.expiries
            .renew(now, Expiring::Request(id), report.lease);
        let open = self.open.entry(id).or_insert(OpenRequest {
            stage: RequestStage::Sent,
            opened_at: now,
            lease: report.lease,
            prompt: None,
            // The previous node has counted the first token of a request that is announced again.
            has_first_token: report.first_token.is_some(),
        });
        if let Some(time) = plausible.first_token
            && !open.has_first_token
        {
            self.statistics
                .record_first_token(*placement.plan.first(), time);
        }
        open.has_first_token |= report.first_token.is_some();
        if matches!(open.stage, RequestStage::Prefilled) {
            return;
        }
        if report.state == RequestState::Prefilled || report.first_token.is_some() {
            self.scheduler.end_prefill(now, id);
            open.stage = RequestStage::Prefilled;
            open.prompt = None;
        } else {
            open.stage = RequestStage::Sent;
        }
    }

    /// Removes every trace of an open request.
    fn close(&mut self, now: Duration, id: RequestId, ending: Ending) {
        let Some(open) = self.open.remove(&id) else {
            return;
        };
        if let RequestStage::Waiting(waiting) = open.stage {
            self.draft_bytes -= waiting.bytes;
        }
        self.scheduler.finish(now, id, ending);
        self.claims.release(id);
        self.lists.leave(id);
        self.expiries.remove(Expiring::Request(id));
    }

    fn close_if_refused(&mut self, now: Duration, id: RequestId) {
        let stage = self.open.get(&id).map(|open| &open.stage);
        if matches!(stage, Some(RequestStage::Refused(_))) {
            self.close(now, id, Ending::Cancelled);
        }
    }

    /// Returns true if a request's caller knows its engine, and so may have sent it.
    pub(crate) fn may_be_sent(&self, id: RequestId) -> bool {
        matches!(
            self.open.get(&id).map(|open| &open.stage),
            Some(RequestStage::Told(_) | RequestStage::Sent | RequestStage::Prefilled)
        )
    }

    fn remember_end(&mut self, id: RequestId) {
        self.ended.insert(id);
        self.ended_in_order.push_back(id);
        if self.ended_in_order.len() > REMEMBERED_ENDS
            && let Some(oldest) = self.ended_in_order.pop_front()
        {
            self.ended.remove(&oldest);
        }
    }

    /// Ends the requests whose callers are silent. A later submission or report adds them again. O(engines).
    pub(crate) fn tick(&mut self, now: Duration) {
        for _ in 0..EXPIRIES_PER_TICK {
            match self.expiries.pop_expired(now) {
                Some(Expiring::Request(id)) => self.expire_request(now, id),
                Some(Expiring::WaitList(client)) => self.close_list(now, client),
                None => break,
            }
        }
        self.scheduler.tick(now);
        for report in self.scheduler.take_pull_reports() {
            self.statistics.record_pull(&report);
        }
        self.review_claims(now);
        self.dispatch(now);
    }

    fn expire_request(&mut self, now: Duration, id: RequestId) {
        self.close_list_of(now, id);
        if self.may_be_sent(id) {
            self.statistics.expired += 1;
            self.close(now, id, Ending::Expired);
        } else {
            self.close(now, id, Ending::Cancelled);
        }
    }

    /// If a request's client has not acknowledged the decision, it must not go on polling for it.
    fn close_list_of(&mut self, now: Duration, id: RequestId) {
        if let Some(client) = self.lists.client_of(id) {
            self.close_list(now, client);
        }
    }

    fn close_list(&mut self, now: Duration, client: ClientKey) {
        self.expiries.remove(Expiring::WaitList(client));
        for id in self.lists.close(client) {
            if !self.may_be_sent(id) {
                self.close(now, id, Ending::Cancelled);
            }
        }
    }
}
