//! Callers that repeat calls, report late, lose responses or vanish, and a node that pauses.

use kvindex_proto::v1::{self, RequestState};
use kvindex_scheduler::{
    Candidate, EngineId, EngineScrape, Offer, Placement, Plan, Request, RequestId,
};
use std::sync::Arc;
use std::time::Duration;

use super::claim_faults::ClaimFault;
use super::progress::{HashBudget, HashUse};
use super::response::ResponseDraft;
use super::{MAX_CALLER_SILENCE, OpenRequests, Submitter};
use crate::access::Claimant;
use crate::schedule::TICK;
use crate::schedule::fleet::offer::PreparedRequest;
use crate::schedule::messages::{
    ClientKey, DecisionPoll, NamedPlacement, POLL_INTERVAL, PromptBlocks, Report, SchedulerReply,
};

const LEASE: Duration = Duration::from_secs(3);
/// A prefill of this length does not expire during a test.
const TOKENS: u32 = 4_000_000;

/// The client of the requests whose decisions a test does not poll.
const OTHER_CLIENT: u64 = 99;

/// A scheduler with one engine, and its clock.
struct Rig {
    all: OpenRequests,
    engine: EngineId,
    now: Duration,
}

fn client(number: u64) -> ClientKey {
    ClientKey::new(None, number)
}

fn is_waiting(reply: &SchedulerReply) -> bool {
    matches!(reply, SchedulerReply::Waiting(_))
}

fn is_decided(reply: &SchedulerReply) -> bool {
    matches!(reply, SchedulerReply::Decided(_))
}

impl Rig {
    fn new() -> Self {
        Self::sharing(HashBudget::default())
    }

    fn sharing(budget: HashBudget) -> Self {
        let mut all = OpenRequests::new(budget);
        let engine = all.scheduler.add_engine(Duration::ZERO);
        Self {
            all,
            engine,
            now: Duration::ZERO,
        }
    }

    fn prepared(&self) -> PreparedRequest {
        PreparedRequest {
            request: Request {
                queue_timeout: Duration::from_secs(300),
                ..Request::matched(TOKENS)
            },
            offer: Offer::new(Arc::new(
                [Candidate::new(self.engine)].into_iter().collect(),
            )),
            blocks: PromptBlocks::default(),
            claimant: Claimant::default(),
            draft: ResponseDraft {
                response: v1::ScheduleResponse::default(),
                matches: None,
                fleet: Arc::default(),
                others: Arc::default(),
            },
        }
    }

    fn submit_as(
        &mut self,
        id: u64,
        client: ClientKey,
        prepared: PreparedRequest,
    ) -> SchedulerReply {
        let submitter = Submitter {
            id: RequestId(id),
            client,
            lease: LEASE,
        };
        self.all.submit(self.now, submitter, prepared)
    }

    fn submit(&mut self, id: u64) -> SchedulerReply {
        self.submit_as(id, client(OTHER_CLIENT), self.prepared())
    }

    /// Submits a request that must wait, and returns the first poll of its list.
    fn enlist(&mut self, id: u64, client: ClientKey) -> DecisionPoll {
        let reply = self.submit_as(id, client, self.prepared());
        let SchedulerReply::Waiting(response) = reply else {
            panic!("{reply:?}");
        };
        DecisionPoll {
            client,
            list_id: response.wait_list_id,
            acknowledged: 0,
            left: Vec::new(),
        }
    }

    /// Returns `None` if the list is lost.
    fn poll(&mut self, poll: &DecisionPoll) -> Option<Vec<v1::WaitDecision>> {
        match self.all.poll(self.now, poll).reply {
            SchedulerReply::Decisions(polled) => Some(polled.decisions),
            SchedulerReply::Lost => None,
            other => panic!("{other:?}"),
        }
    }

    fn report(&mut self, id: u64, state: RequestState) {
        self.report_at(id, state, self.engine);
    }

    fn report_at(&mut self, id: u64, state: RequestState, engine: EngineId) {
        let named = NamedPlacement {
            steps: vec![v1::ReservedStep::new(v1::StepKind::Serve, "engine", 0)],
            cached_tokens: 0,
        };
        let report = Report {
            id: RequestId(id),
            state,
            placement: Some(named),
            tokens: TOKENS,
            sequences: 1,
            output_tokens: 0,
            conversation: None,
            lease: LEASE,
            ttft: None,
            per_token: None,
            cached_tokens: None,
        };
        let placement = Placement::new(Plan::serve(engine));
        let claimant = Claimant::default();
        if self.all.allow_report(self.now, &claimant, &report) {
            self.all
                .report(self.now, &claimant, &report, Some(placement));
        }
        self.all.dispatch(self.now);
    }

    /// Lets time pass on a node that runs.
    fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += TICK;
            self.all.tick(self.now);
        }
    }

    /// Returns the numbers of requests in flight and of waiting ones.
    fn counts(&self) -> (usize, usize) {
        let scheduler = &self.all.scheduler;
        (
            scheduler.load(self.engine).requests,
            scheduler.queue_load().requests,
        )
    }

    fn backlog_tokens(&self) -> u64 {
        self.all.scheduler.load(self.engine).backlog_tokens
    }
}

#[test]
fn repeated_calls_reserve_once() {
    let mut rig = Rig::new();
    assert_eq!(rig.submit(1), rig.submit(1));
    assert!(is_waiting(&rig.submit(2)) && is_waiting(&rig.submit(2)));
    assert_eq!(
        (rig.counts(), rig.backlog_tokens()),
        ((1, 1), TOKENS.into())
    );
    rig.report(1, RequestState::Prefilled);
    assert!(is_decided(&rig.submit(2)));
    assert_eq!(
        (rig.counts(), rig.backlog_tokens()),
        ((2, 0), TOKENS.into())
    );
}

#[test]
fn repetition_without_a_queue_timeout_ends_the_wait() {
    let mut rig = Rig::new();
    rig.submit(1);
    let poll = rig.enlist(2, client(1));
    let mut impatient = rig.prepared();
    impatient.request.queue_timeout = Duration::ZERO;
    assert!(is_decided(&rig.submit_as(2, client(1), impatient)));
    assert_eq!(rig.counts(), (2, 0));
    assert_eq!(rig.poll(&poll).unwrap()[0].request_id, 2);
}

#[test]
fn only_a_repetition_with_a_higher_age_replaces_a_waiting_request() {
    let mut rig = Rig::new();
    rig.submit(1);
    rig.enlist(2, client(1));
    // The second call is a late copy. The last two would be past their deadline.
    for (age, timeout, is_sent) in [(5, 300, false), (4, 1, false), (6, 1, true)] {
        let mut repeated = rig.prepared();
        repeated.request.age = Duration::from_secs(age);
        repeated.request.queue_timeout = Duration::from_secs(timeout);
        assert_eq!(is_decided(&rig.submit_as(2, client(1), repeated)), is_sent);
    }
    assert_eq!(rig.counts(), (2, 0));
}

#[test]
fn calls_in_any_order_leave_the_furthest_state() {
    let calls = [
        None,
        Some(RequestState::Sent),
        Some(RequestState::Prefilled),
        Some(RequestState::Ended),
    ];
    let tokens = u64::from(TOKENS);
    for order in 0..4_usize.pow(4) {
        let mut rig = Rig::new();
        let mut furthest = 0;
        for call in (0..4).map(|position| order >> (2 * position) & 3) {
            match calls[call] {
                None => drop(rig.submit(1)),
                Some(state) => rig.report(1, state),
            }
            furthest = furthest.max(call);
            assert_eq!(
                (rig.counts(), rig.backlog_tokens()),
                [((1, 0), tokens), ((1, 0), tokens), ((1, 0), 0), ((0, 0), 0)][furthest],
                "{order:b}"
            );
        }
    }
}

#[test]
fn silent_callers_lose_their_place_and_their_reservation() {
    let mut rig = Rig::new();
    rig.submit(1);
    rig.submit(2);
    let poll = rig.enlist(3, client(1));
    rig.run_for(MAX_CALLER_SILENCE - TICK);
    assert_eq!(rig.counts(), (1, 2));
    rig.run_for(TICK);
    assert_eq!(rig.counts(), (1, 0));
    assert_eq!(rig.all.ids().collect::<Vec<_>>(), [RequestId(1)]);
    assert_eq!(rig.poll(&poll), None);
    rig.run_for(LEASE - MAX_CALLER_SILENCE);
    assert_eq!(rig.counts(), (0, 0));

    assert!(is_decided(&rig.submit(2)));
    assert_ne!(rig.enlist(3, client(1)).list_id, poll.list_id);
    rig.report(1, RequestState::Prefilled);
    assert_eq!((rig.counts(), rig.all.statistics.expired), ((2, 1), 1));
}

#[test]
fn pause_of_the_node_ends_nothing() {
    let mut rig = Rig::new();
    rig.submit(1);
    rig.submit(2);
    let poll = rig.enlist(3, client(1));
    rig.now += 3 * LEASE;
    rig.run_for(TICK);
    assert_eq!(rig.counts(), (1, 2));
    assert_eq!(rig.poll(&poll), Some(Vec::new()));
}

#[test]
fn request_that_has_left_gets_no_lease_and_may_be_submitted_again() {
    for is_decided_first in [false, true] {
        let mut rig = Rig::new();
        rig.submit(1);
        let mut poll = rig.enlist(2, client(1));
        rig.enlist(3, client(2));
        if is_decided_first {
            rig.report(1, RequestState::Prefilled);
            assert_eq!(rig.poll(&poll).unwrap().len(), 1);
        }
        // A poll cannot give up the requests of another list.
        poll.left = [1, 2, 3].map(RequestId).into();
        assert_eq!(rig.poll(&poll), Some(Vec::new()));
        assert_eq!(rig.all.ids().collect::<Vec<_>>(), [1, 3].map(RequestId));
        assert_eq!(rig.all.statistics.expired, 0);
        assert_ne!(rig.submit(2), SchedulerReply::Settled);
    }
}

#[test]
fn request_belongs_to_the_list_of_its_last_submitter() {
    let mut rig = Rig::new();
    rig.submit(1);
    let first = rig.enlist(2, client(1));
    let second = rig.enlist(2, client(2));
    rig.report(1, RequestState::Ended);
    assert_eq!(rig.poll(&first), Some(Vec::new()));
    assert_eq!(rig.poll(&second).unwrap()[0].request_id, 2);
    assert_eq!(rig.counts(), (1, 0));
}

#[test]
fn one_poll_keeps_all_requests_of_its_client() {
    let mut rig = Rig::new();
    rig.submit(1);
    let polls: Vec<_> = (2..100).map(|id| rig.enlist(id, client(id % 2))).collect();
    for _ in 0..5 {
        rig.run_for(Duration::from_secs(1));
        rig.report(1, RequestState::Sent);
        assert_eq!(rig.poll(&polls[0]), Some(Vec::new()));
    }
    assert_eq!(rig.counts(), (1, 49));
    let foreign_poll = DecisionPoll {
        client: ClientKey::new(Some("other"), 0),
        ..polls[0].clone()
    };
    assert_eq!(rig.poll(&foreign_poll), None);
}

#[test]
fn decision_is_repeated_until_it_is_acknowledged() {
    for engine_leaves in [false, true] {
        let mut rig = Rig::new();
        rig.submit(1);
        let poll = rig.enlist(2, client(1));
        let change = rig.all.poll(rig.now, &poll).change.unwrap();
        if engine_leaves {
            rig.all.scheduler.remove_engine(rig.now, rig.engine);
        } else {
            rig.report(1, RequestState::Prefilled);
        }
        rig.run_for(POLL_INTERVAL);
        assert!(change.has_changed().unwrap());

        let decisions = rig.poll(&poll).unwrap();
        assert_eq!((decisions.len(), decisions[0].request_id), (1, 2));
        assert_eq!(decisions[0].response.is_none(), engine_leaves);
        rig.run_for(Duration::from_secs(1));
        assert_eq!(rig.poll(&poll).unwrap(), decisions);
        let acknowledged = decisions[0].number;
        assert_eq!(
            rig.poll(&DecisionPoll {
                acknowledged,
                ..poll
            }),
            Some(Vec::new())
        );
    }
}

#[test]
fn decision_that_no_caller_has_learnt_leaves_no_reservation() {
    let mut rig = Rig::new();
    rig.submit(1);
    rig.enlist(2, client(1));
    rig.report(1, RequestState::Ended);
    assert_eq!(rig.counts(), (1, 0));
    rig.run_for(MAX_CALLER_SILENCE);
    assert_eq!((rig.counts(), rig.all.statistics.expired), ((0, 0), 0));
}

#[test]
fn all_models_share_one_budget_for_hashes() {
    const HASHES: usize = 1 << 19;
    let budget = HashBudget::default();
    let mut rigs = [(); 2].map(|()| Rig::sharing(budget.clone()));
    for rig in &mut rigs {
        for id in 1..=6 {
            let mut prepared = rig.prepared();
            prepared.blocks.hashes = vec![0; HASHES];
            rig.submit_as(id, client(OTHER_CLIENT), prepared);
        }
        assert_eq!(rig.counts(), (1, 5));
        assert_eq!(rig.all.next_prefills(16).len(), 1);
    }
    // Waiting requests stop at half of the budget, which is four of these prompts.
    let untracked_prefills = rigs
        .each_ref()
        .map(|rig| rig.all.statistics.untracked_prefills);
    assert_eq!(untracked_prefills, [2, 5]);
    for rig in &mut rigs {
        rig.run_for(LEASE);
    }
    assert!(budget.charge(8 * HASHES, HashUse::Running).is_some());
    assert!(budget.charge(8 * HASHES + 1, HashUse::Running).is_none());
}

#[test]
fn prefill_is_followed_where_its_caller_has_sent_it_until_it_ends() {
    let mut rig = Rig::new();
    let mut prepared = rig.prepared();
    prepared.blocks.hashes = vec![1];
    rig.submit_as(1, client(OTHER_CLIENT), prepared);
    let other = rig.all.scheduler.add_engine(rig.now);
    rig.report_at(1, RequestState::Sent, other);
    assert_eq!(rig.all.next_prefills(16)[0].1, other);
    rig.report_at(1, RequestState::Prefilled, other);
    assert!(rig.all.next_prefills(16).is_empty());
}

#[test]
fn ledger_that_is_full_of_announced_requests_refuses_no_submission() {
    let mut rig = Rig::new();
    for id in 0..5000 {
        rig.report(id, RequestState::Prefilled);
    }
    assert_eq!(rig.counts(), (4096, 0));
    for id in 10_000..10_010 {
        let mut impatient = rig.prepared();
        impatient.request.queue_timeout = Duration::ZERO;
        assert!(is_decided(&rig.submit_as(
            id,
            client(OTHER_CLIENT),
            impatient
        )));
        assert!(rig.all.scheduler.placement(RequestId(id)).is_some());
    }
    assert_eq!(rig.counts(), (4096, 0));
    assert_eq!(rig.all.faults.total(ClaimFault::LedgerFull), 904 + 10);
}

#[test]
fn requests_end_although_their_caller_has_exceeded_its_rate() {
    let mut rig = Rig::new();
    rig.submit(1);
    rig.submit(2);
    for id in 100..10_000 {
        rig.report(id, RequestState::Cancelled);
    }
    assert!(rig.all.faults.total(ClaimFault::OverRate) > 0);
    assert_eq!(rig.counts(), (1, 1));
    rig.report(2, RequestState::Cancelled);
    rig.report(1, RequestState::Ended);
    assert_eq!(rig.counts(), (0, 0));
}

#[test]
fn node_that_stands_by_blames_no_caller() {
    let mut rig = Rig::new();
    for _ in 0..10 {
        rig.report(1, RequestState::Sent);
        rig.all.stand_by(rig.now);
        let idle = EngineScrape::default();
        rig.all
            .scheduler
            .record_scrape(rig.now, &[rig.engine], idle);
        rig.run_for(Duration::from_secs(1));
    }
    assert_eq!(rig.all.scheduler.load(rig.engine).discounted_requests, 1);
    assert_eq!(rig.all.faults.total(ClaimFault::Discounted), 0);
}

#[test]
fn caller_of_discounted_requests_is_named_once() {
    let mut rig = Rig::new();
    let mut warnings = Vec::new();
    for id in 0..20 {
        for open in 0..=id {
            rig.report(open, RequestState::Sent);
        }
        let idle = EngineScrape::default();
        rig.all
            .scheduler
            .record_scrape(rig.now, &[rig.engine], idle);
        rig.run_for(Duration::from_secs(1));
        warnings.extend(rig.all.faults.take_due_warnings(rig.now));
    }
    assert!(rig.all.faults.total(ClaimFault::Discounted) > 10);
    let named: Vec<_> = warnings.iter().map(|warning| &warning.claimant).collect();
    assert_eq!(named, [&Claimant::default()]);
}
