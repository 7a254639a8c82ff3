//! Tracks open requests, so that a scheduler stays correct even if callers repeat calls, skip
//! reports, report out of order, or vanish.
//!
//! A request is *open* from its submission or first report until it ends. Its [`OpenRequest`] holds
//! all of this node's state for it, except its load, which is in the scheduler's ledger of running
//! requests. While queued, it is in its client's *wait list*, which the client polls for decisions.
//! Once it has an engine, it holds a *claim*: a slot in its caller's quota of ledger entries. Its
//! *lease* is how long it then stays open without a report. The other collections only index
//! request ids by expiry, wait list and caller, so that no call has to scan all open requests.
//!
//! ```text
//!  submit ──▶ Waiting ──▶ Assigned ──▶ Delivered ──▶ Sent ──▶ Prefilled ──▶ closed
//!                │       (decision)  (a reply       (report)  (report)     (an end, or the lease)
//!                ▼                    or poll)         ▲
//!             Refused                                  └── a report about an unknown request
//! ```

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
mod wait_lists;

use hashbrown::{HashMap, HashSet};
use kvindex_proto::v1::{self, RequestState};
use kvindex_scheduler::{
    Decision, Ending, EngineId, NoEngine, Placement, Request, RequestId, Scheduler,
};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;

use super::fleet::ModelFleet;
use super::fleet::offer::PreparedRequest;
use super::messages::{
    ClientKey, DecisionPoll, PolledDecisions, PromptBlocks, Report, SchedulerReply,
};
use super::pulls::connections::ConnectionProblems;
use super::statistics::ScheduleStatistics;
use crate::access::Claimant;
use claim_faults::{ClaimFault, ClaimFaults};
use claims::{Claim, ClaimOrigin, Claims, LedgerSpace};
use expiries::{Expiries, Expiry};
use plausible::{ClaimEvidence, LengthLimit, PlausibleReport};
use progress::{FollowedPrompt, HashBudget, HashUse};
use response::ResponseDraft;
use wait_lists::{ListEntry, WaitList};

/// Time without a poll after which a client is considered gone. Clients give up on a node slightly
/// earlier.
pub(crate) const MAX_CALLER_SILENCE: Duration = Duration::from_millis(2500);
/// How long this node assumes that another node schedules the model after a call to `stand_by`.
/// That call is repeated before each scrape of the engines' metrics.
const STAND_BY_TIME: Duration = Duration::from_secs(2);
/// Maximum number of expiries per `tick` (every 50 ms), which bounds how long a tick holds the
/// model's lock.
const EXPIRIES_PER_TICK: usize = 512;
/// Maximum number of claims reviewed per tick, which bounds how long a tick holds the lock.
const REVIEWS_PER_TICK: usize = 2048;
/// Number of ended request ids that are kept, so that late calls about them can be ignored.
const REMEMBERED_ENDS: usize = 16_384;
/// Memory limit for the response drafts of a model's waiting requests. A typical draft takes less
/// than 1 KiB.
const MAX_DRAFT_BYTES: usize = 16 << 20;
/// Prompt length for the prefill speed that is returned to callers. It is long enough that fixed
/// costs matter little.
const REFERENCE_TOKENS: u32 = 8192;

/// The request id, client and lease of a `Schedule` call.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Submitter {
    pub(crate) id: RequestId,
    pub(crate) client: ClientKey,
    pub(crate) lease: Duration,
}

/// The reply to a poll.
#[derive(Debug)]
pub(crate) struct InterimReply {
    pub(crate) reply: SchedulerReply,
    /// Notified or closed when a newer reply is available; `None` if this reply is final.
    pub(crate) change: Option<watch::Receiver<()>>,
}

/// The open requests of one model, and its scheduler.
#[derive(Debug, Default)]
pub(crate) struct OpenRequests {
    pub(crate) scheduler: Scheduler,
    pub(crate) statistics: ScheduleStatistics,
    pub(crate) faults: ClaimFaults,
    pub(crate) connection_problems: ConnectionProblems,
    open: BTreeMap<RequestId, OpenRequest>,
    claims: Claims,
    expiries: Expiries<Expiring>,
    lists: HashMap<ClientKey, WaitList>,
    /// The prompts being prefilled, least recently checked first. Each is owned by its request.
    prefills: VecDeque<Weak<FollowedPrompt>>,
    /// Cursor at which the next review of claims resumes; `None` to start at the first request.
    next_review: Option<RequestId>,
    /// End of the standby period, during which another node is assumed to schedule the model.
    standing_by_until: Duration,
    length_limit: LengthLimit,
    hash_budget: HashBudget,
    draft_bytes: usize,
    ended: HashSet<RequestId>,
    ended_in_order: VecDeque<RequestId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Expiring {
    Request(RequestId),
    WaitList(ClientKey),
}

/// The record of an open request.
#[derive(Debug)]
struct OpenRequest {
    stage: RequestStage,
    caller: Arc<Claimant>,
    /// The request's slot in its caller's ledger quota; `None` until it has an engine.
    claim: Option<Claim>,
    /// The request's wait list entry, from the start of its wait until the client acknowledges the
    /// decision.
    wait: Option<ListEntry>,
    lease: Duration,
    /// When the request expires. Unset while it waits, because it then expires with its wait list.
    expiry: Expiry,
    opened_at: Duration,
    /// The prompt, for as long as its prefill is tracked. Progress is inferred from its blocks
    /// appearing in the index.
    prompt: Option<Arc<FollowedPrompt>>,
    has_first_token: bool,
}

#[derive(Debug)]
enum RequestStage {
    Waiting(Box<WaitingStage>),
    /// Engines are reserved, but no call has returned them yet.
    Assigned(Box<v1::ScheduleResponse>),
    /// The plan was returned to the caller. The response is kept in case the reply was lost.
    Delivered(Box<v1::ScheduleResponse>),
    /// The request was shed, or all its engines are gone (`None`). The record is kept until the
    /// caller is notified.
    Refused(Option<Box<v1::ScheduleResponse>>),
    /// The caller reported that it sent the request to an engine.
    Sent,
    Prefilled,
}

#[derive(Debug)]
struct WaitingStage {
    draft: ResponseDraft,
    /// Bytes counted against [`MAX_DRAFT_BYTES`].
    bytes: usize,
    /// The request's age as stated in its submission.
    age: Duration,
    is_sheddable: bool,
}

impl OpenRequest {
    fn new(now: Duration, stage: RequestStage, caller: Arc<Claimant>, lease: Duration) -> Self {
        Self {
            stage,
            caller,
            claim: None,
            wait: None,
            lease,
            expiry: Expiry::default(),
            opened_at: now,
            prompt: None,
            has_first_token: false,
        }
    }

    /// Returns true if the caller knows the request's engine, and so may have sent it.
    fn may_be_sent(&self) -> bool {
        matches!(
            self.stage,
            RequestStage::Delivered(_) | RequestStage::Sent | RequestStage::Prefilled
        )
    }

    fn client(&self) -> Option<ClientKey> {
        self.wait.map(|entry| entry.client)
    }

    fn evidence(&self, now: Duration) -> Option<ClaimEvidence> {
        let claim = self.claim.as_ref()?;
        Some(ClaimEvidence {
            origin: claim.origin,
            strength: claim.strength,
            age: now.saturating_sub(self.opened_at),
        })
    }
}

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

    /// Handles a repeated submission of a known request. Returns `None` if the request must be
    /// submitted.
    ///
    /// A repeated submission replaces a waiting request if its `age` is higher, which lets a caller
    /// offer other engines, or if its `queue_timeout` is zero, which lets a caller end the wait.
    pub(crate) fn repeat(
        &mut self,
        now: Duration,
        submitter: Submitter,
        age: Duration,
        queue_timeout: Duration,
    ) -> Option<SchedulerReply> {
        if self.ended.contains(&submitter.id) {
            return Some(SchedulerReply::Settled);
        }
        self.dispatch(now);
        let open = self.open.get(&submitter.id)?;
        if let RequestStage::Waiting(waiting) = &open.stage
            && (age > waiting.age || queue_timeout.is_zero())
        {
            return None;
        }
        Some(self.reply_to(now, submitter))
    }

    /// Schedules or queues a request.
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
        if let Some(reply) = self.repeat(now, submitter, request.age, request.queue_timeout) {
            return reply;
        }
        let id = submitter.id;
        // If this call replaces a waiting request of the same client, keep the request in that
        // client's wait list. The caller may still wait for the decision through its first call.
        let listed_for = self.open.get(&id).and_then(OpenRequest::client);
        self.close(now, id, Ending::Cancelled);
        let bytes = size_of::<WaitingStage>() + draft.heap_bytes();
        if self.draft_bytes + bytes > MAX_DRAFT_BYTES && !request.queue_timeout.is_zero() {
            request.queue_timeout = Duration::ZERO;
            self.statistics.overflows += 1;
        }
        let age = request.age;
        let is_sheddable = request.precedence.is_sheddable;
        let Ok(submission) = self.scheduler.submit(now, id, request, offer) else {
            return SchedulerReply::NoEngine;
        };
        let decision = submission.decision();
        let stage = RequestStage::Waiting(Box::new(WaitingStage {
            draft,
            bytes,
            age,
            is_sheddable,
        }));
        let mut open = OpenRequest::new(now, stage, self.claims.shared(&claimant), submitter.lease);
        open.prompt = match decision {
            None => self.keep_prompt(id, blocks, HashUse::Waiting),
            Some(Decision::Assigned(_)) => self.keep_prompt(id, blocks, HashUse::Running),
            // Any other decision is a refusal, so there is no prefill to track.
            Some(_) => None,
        };
        self.draft_bytes += bytes;
        self.open.insert(id, open);
        if listed_for == Some(submitter.client) {
            self.join_list(now, id, submitter.client);
        }
        if let Some(decision) = decision {
            self.record_decision(now, id, Ok(decision));
        }
        self.dispatch(now);
        self.reply_to(now, submitter)
    }

    /// Returns a wait list's unacknowledged decisions, and renews its expiry.
    pub(crate) fn poll(&mut self, now: Duration, poll: &DecisionPoll) -> InterimReply {
        for id in &poll.left {
            if self.open.get(id).and_then(OpenRequest::client) == Some(poll.client) {
                self.close(now, *id, Ending::Cancelled);
            }
        }
        let list = self.lists.get_mut(&poll.client);
        let Some(list) = list.filter(|list| list.id == poll.list_id) else {
            return InterimReply {
                reply: SchedulerReply::Lost,
                change: None,
            };
        };
        let key = Expiring::WaitList(poll.client);
        self.expiries
            .renew(now, key, &mut list.expiry, MAX_CALLER_SILENCE);
        let changes = list.poll(poll.acknowledged);
        for id in changes.acknowledged {
            self.leave_list(id);
            self.close_if_refused(now, id);
        }
        let mut decisions = Vec::with_capacity(changes.decided.len());
        for (number, id) in changes.decided {
            decisions.push(v1::WaitDecision {
                number,
                request_id: id.0,
                response: self.deliver_decision(now, id).map(|response| *response),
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

    /// Records the scheduler's decisions for the requests that can leave the queue.
    pub(crate) fn dispatch(&mut self, now: Duration) {
        for (id, decision) in self.scheduler.dispatch(now) {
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
                    self.statistics.shed += u64::from(waiting.is_sheddable);
                    RequestStage::Refused(Some(response))
                }
            }
            Err(NoEngine { .. }) => RequestStage::Refused(None),
        };
        if let Some(entry) = &mut open.wait
            && let Some(list) = self.lists.get_mut(&entry.client)
        {
            list.record_decision(id, entry);
        }
        // The lease starts only when the decision is returned to the caller.
        self.expiries.renew(
            now,
            Expiring::Request(id),
            &mut open.expiry,
            MAX_CALLER_SILENCE,
        );
        if matches!(open.stage, RequestStage::Assigned(_)) {
            let caller = Arc::clone(&open.caller);
            self.free_space(now, &caller, ClaimOrigin::Scheduled);
            self.add_claim(id, ClaimOrigin::Scheduled);
        }
    }

    /// Builds the reply to a submission. A request belongs to the wait list of its last submitter,
    /// so that a blocking call can be retried on another node.
    fn reply_to(&mut self, now: Duration, submitter: Submitter) -> SchedulerReply {
        let Submitter { id, client, .. } = submitter;
        let is_listed = self.open.get(&id).and_then(OpenRequest::client) == Some(client);
        if !is_listed {
            self.leave_list(id);
        }
        match self.open.get(&id).map(|open| &open.stage) {
            // The request was already evicted from a full ledger.
            None => SchedulerReply::NoEngine,
            Some(RequestStage::Sent | RequestStage::Prefilled) => SchedulerReply::Settled,
            Some(RequestStage::Waiting(waiting)) => {
                let mut response = Box::new(waiting.draft.waiting());
                response.prefill_tokens_per_s = self.prefill_tokens_per_s();
                response.wait_list_id = self.join_list(now, id, client);
                SchedulerReply::Waiting(response)
            }
            Some(
                RequestStage::Assigned(_) | RequestStage::Delivered(_) | RequestStage::Refused(_),
            ) => {
                let response = self.deliver_decision(now, id);
                if !is_listed {
                    self.close_if_refused(now, id);
                }
                response.map_or(SchedulerReply::NoEngine, SchedulerReply::Decided)
            }
        }
    }

    /// Returns the response for a decided request, and starts its lease. Returns `None` if its
    /// engines are gone.
    fn deliver_decision(
        &mut self,
        now: Duration,
        id: RequestId,
    ) -> Option<Box<v1::ScheduleResponse>> {
        let open = self.open.get_mut(&id)?;
        let response = match &open.stage {
            RequestStage::Assigned(response) | RequestStage::Delivered(response) => {
                response.clone()
            }
            RequestStage::Refused(response) => return response.clone(),
            RequestStage::Waiting(_) | RequestStage::Sent | RequestStage::Prefilled => return None,
        };
        open.stage = RequestStage::Delivered(response.clone());
        let lifetime = match open.wait {
            // The response of the poll may be lost, and the next poll must still find the decision.
            Some(_) => open.lease.max(MAX_CALLER_SILENCE),
            None => open.lease,
        };
        self.expiries
            .renew(now, Expiring::Request(id), &mut open.expiry, lifetime);
        Some(response)
    }

    fn prefill_tokens_per_s(&self) -> u32 {
        let time = self.scheduler.prefill_time(REFERENCE_TOKENS);
        (f64::from(REFERENCE_TOKENS) / time.as_secs_f64()) as u32
    }
}

impl OpenRequests {
    /// Adds a waiting request to a client's list, and returns the list's id.
    fn join_list(&mut self, now: Duration, id: RequestId, client: ClientKey) -> u64 {
        let list = self.lists.entry(client).or_insert_with(WaitList::new);
        if let Some(open) = self.open.get_mut(&id) {
            open.wait = Some(list.join(id, client));
        }
        self.expiries.renew(
            now,
            Expiring::WaitList(client),
            &mut list.expiry,
            MAX_CALLER_SILENCE,
        );
        list.id
    }

    fn leave_list(&mut self, id: RequestId) {
        if let Some(entry) = self.open.get_mut(&id).and_then(|open| open.wait.take())
            && let Some(list) = self.lists.get_mut(&entry.client)
        {
            list.leave(id, entry);
        }
    }

    /// Closes the list in which a request has an unacknowledged decision. The client would
    /// otherwise go on polling for a decision that no longer exists.
    fn close_list_containing(&mut self, now: Duration, id: RequestId) {
        if let Some(client) = self.open.get(&id).and_then(OpenRequest::client) {
            self.close_list(now, client);
        }
    }

    fn close_list(&mut self, now: Duration, client: ClientKey) {
        let Some(mut list) = self.lists.remove(&client) else {
            return;
        };
        self.expiries
            .remove(Expiring::WaitList(client), &mut list.expiry);
        for id in list.into_requests() {
            self.leave_list(id);
            if !self.open.get(&id).is_some_and(OpenRequest::may_be_sent) {
                self.close(now, id, Ending::Cancelled);
            }
        }
    }
}

impl OpenRequests {
    /// Stores a prompt's block hashes to track its prefill. Returns `None` if there are none or
    /// they exceed the memory budget; the prefill then counts as running until the first token or
    /// until it expires.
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
            self.statistics.untracked_prefills += 1;
            return None;
        };
        Some(Arc::new(FollowedPrompt::new(id, blocks, charge)))
    }

    /// Returns up to `count` prompts that were checked least recently, and the engines that compute
    /// them. A caller may have moved its request to another engine.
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

impl OpenRequests {
    /// Applies a fleet snapshot: updates the limits that depend on the engines, and the engines
    /// that waiting requests should avoid.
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
        let open = self.open.get_mut(&report.id);
        // Always accept the final report of an open request. A waiting request has no claim, and so
        // lacks a claim's allowance of reports that are exempt from the rate limit.
        if report.state.is_end() && open.is_some() {
            return true;
        }
        let claim = open.and_then(|open| open.claim.as_mut());
        let is_allowed = self.claims.allow_report(now, claimant, claim, report.state);
        if !is_allowed {
            self.faults.record(ClaimFault::OverRate, claimant);
        }
        is_allowed
    }

    /// Frees ledger space for a new claim, evicting another claim if needed. Returns false if none
    /// can be evicted.
    fn free_space(&mut self, now: Duration, claimant: &Claimant, origin: ClaimOrigin) -> bool {
        match self.claims.space(claimant, origin) {
            LedgerSpace::Free => true,
            LedgerSpace::InPlaceOf(weaker) => {
                if let Some(open) = self.open.get(&weaker) {
                    self.faults.record(ClaimFault::LedgerFull, &open.caller);
                }
                self.close_list_containing(now, weaker);
                self.close(now, weaker, Ending::Cancelled);
                true
            }
            LedgerSpace::Full => {
                self.faults.record(ClaimFault::LedgerFull, claimant);
                false
            }
        }
    }

    fn add_claim(&mut self, id: RequestId, origin: ClaimOrigin) {
        if let Some(open) = self.open.get_mut(&id) {
            open.claim = Some(self.claims.add(id, &open.caller, origin));
        }
    }

    /// Records that another node schedules the model.
    pub(crate) fn stand_by(&mut self, now: Duration) {
        self.scheduler.stand_by(now);
        self.standing_by_until = now + STAND_BY_TIME;
    }

    /// Reviews the next batch of claims: marks those whose requests are missing from the engines'
    /// metrics as discounted (not counted as load), and restores the others.
    fn review_claims(&mut self, now: Duration) {
        // Do not blame callers while in standby: their final reports go to the scheduling node,
        // even for requests that this node placed.
        let is_standing_by = now < self.standing_by_until;
        let mut next = self
            .open
            .range_mut(self.next_review.unwrap_or(RequestId(0))..);
        for (&id, open) in next.by_ref().take(REVIEWS_PER_TICK) {
            let Some(claim) = &mut open.claim else {
                continue;
            };
            // Also discount a request that has no placement: the scheduler ignored the report that
            // announced it.
            let is_discounted =
                self.scheduler.is_discounted(id) || self.scheduler.placement(id).is_none();
            let is_new = self
                .claims
                .set_discounted(id, &open.caller, claim, is_discounted);
            if is_new && !is_standing_by {
                self.faults.record(ClaimFault::Discounted, &open.caller);
            }
        }
        self.next_review = next.next().map(|(id, _)| *id);
        self.claims.forget_idle_callers(now);
    }
}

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
        let evidence = self.open.get(&id).and_then(|open| open.evidence(now));
        let plausible = PlausibleReport::new(report, self.length_limit, evidence);
        // Fall back to the known placement, because a request keeps running after its engine leaves
        // the fleet.
        if report.placement.is_some()
            && let Some(placement) = placement.or_else(|| self.scheduler.placement(id))
        {
            if evidence.is_none() && !self.open_announced(now, claimant, report) {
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
        if let Some(ending) = ledger_ending(plausible.state) {
            if let Some(time) = plausible.per_token {
                self.statistics.record_token_time(time);
            }
            self.close(now, id, ending);
            self.remember_end(id);
        }
    }

    /// Opens a record for a request that this scheduler did not place. Returns false if the ledger
    /// is full.
    fn open_announced(&mut self, now: Duration, claimant: &Claimant, report: &Report) -> bool {
        // Cancel the request if it is still queued here. The report shows that another node has
        // scheduled it in this node's place.
        self.close(now, report.id, Ending::Cancelled);
        let goes_on = !report.state.is_end();
        if goes_on && !self.free_space(now, claimant, ClaimOrigin::Announced) {
            return false;
        }
        let caller = self.claims.shared(claimant);
        let mut open = OpenRequest::new(now, RequestStage::Sent, caller, report.lease);
        // If the announcement includes a TTFT, the previous scheduling node already counted it.
        open.has_first_token = report.ttft.is_some();
        self.open.insert(report.id, open);
        if goes_on {
            self.add_claim(report.id, ClaimOrigin::Announced);
        }
        true
    }

    fn record_placement(
        &mut self,
        now: Duration,
        report: &Report,
        plausible: &PlausibleReport,
        placement: Placement,
    ) {
        let id = report.id;
        self.leave_list(id);
        let Some(open) = self.open.get_mut(&id) else {
            return;
        };
        let request = Request {
            sequences: report.sequences,
            conversation: report.conversation,
            ..Request::unmatched(plausible.tokens)
        };
        self.scheduler.announce(now, id, request, placement);
        self.expiries
            .renew(now, Expiring::Request(id), &mut open.expiry, report.lease);
        if let Some(time) = plausible.ttft
            && !open.has_first_token
        {
            self.statistics
                .record_first_token(*placement.plan.first(), time);
        }
        open.has_first_token |= report.ttft.is_some();
        if matches!(open.stage, RequestStage::Prefilled) {
            return;
        }
        if report.state == RequestState::Prefilled || report.ttft.is_some() {
            self.scheduler.end_prefill(now, id);
            open.stage = RequestStage::Prefilled;
            open.prompt = None;
        } else {
            open.stage = RequestStage::Sent;
        }
    }

    /// Removes an open request from all tables and from the scheduler.
    fn close(&mut self, now: Duration, id: RequestId, ending: Ending) {
        self.leave_list(id);
        let Some(mut open) = self.open.remove(&id) else {
            return;
        };
        if let RequestStage::Waiting(waiting) = open.stage {
            self.draft_bytes -= waiting.bytes;
        }
        if let Some(claim) = &open.claim {
            self.claims.release(&open.caller, claim);
        }
        self.expiries
            .remove(Expiring::Request(id), &mut open.expiry);
        self.scheduler.finish(now, id, ending);
    }

    fn close_if_refused(&mut self, now: Duration, id: RequestId) {
        let stage = self.open.get(&id).map(|open| &open.stage);
        if matches!(stage, Some(RequestStage::Refused(_))) {
            self.close(now, id, Ending::Cancelled);
        }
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

    /// Runs periodic work, such as expiring the requests of silent callers. A later submission or
    /// report reopens them. O(engines).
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
        self.close_list_containing(now, id);
        if self.open.get(&id).is_some_and(OpenRequest::may_be_sent) {
            self.statistics.expired += 1;
            self.close(now, id, Ending::Expired);
        } else {
            self.close(now, id, Ending::Cancelled);
        }
    }
}

/// Converts a reported state to the ledger's `Ending`; `None` if the request has not ended.
fn ledger_ending(state: RequestState) -> Option<Ending> {
    match state {
        RequestState::Ended => Some(Ending::Served),
        RequestState::Cancelled => Some(Ending::Cancelled),
        RequestState::Failed => Some(Ending::Failed),
        RequestState::Sent | RequestState::Prefilled | RequestState::Unspecified => None,
    }
}
