//! The blocking form of `Schedule`, for callers that do not poll. The scheduler keeps a client's
//! queued requests in a *wait list*, which the client polls for decisions. This node polls on
//! behalf of the blocked callers, as a router would, with one poll for all blocked calls of a
//! model.
//!
//! One poll per call would exhaust the HTTP/2 streams to the node that schedules the model, and log
//! replication needs these streams too.
//!
//! Polling is the only way to wait. If each waiting request kept or repeated its own call, a long
//! queue would take all streams of its client's connection, and each repetition would match the
//! prompt again. A stream of decisions would save four small calls a second, but it would need a
//! second form for HTTP, and streams between nodes.
//!
//! A node that does not know a list's id replies that the list is lost. That one reply covers a
//! restart, a new scheduling node, and a client that was silent for too long. The requests are then
//! submitted again, a few at a time, and keep their age and their deadline.
//!
//! Silence counts only while the listener runs, so that neither side blames the other for its own
//! pause. The scheduling node's clock for leases and lists stops while that node is paused
//! (`requests/expiries.rs`), and a client adds up the timeouts of its failed polls. A client gives
//! up after 2 s, and the node after 2.5 s. So a frozen node delays waiting requests for up to 2 s,
//! but a shorter pause does not empty the queue onto the engines.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kvindex_proto::v1;
use kvindex_scheduler::{DeadlineAction, RequestId};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::Schedulers;
use super::messages::{
    ClientKey, DecisionPoll, ModelKey, POLL_INTERVAL, RequestTerms, SchedulerCall, SchedulerReply,
    SubmittedRequest,
};
use super::requests::progress::{HashCharge, HashUse};

/// Divides a caller's timeout to give the margin reserved for the final engine choice and the
/// response. The margin is clamped to the bounds below.
const DEADLINE_MARGIN_DIVISOR: u32 = 10;
const MIN_DEADLINE_MARGIN: Duration = Duration::from_millis(200);
const MAX_DEADLINE_MARGIN: Duration = Duration::from_secs(1);
/// Extra time that a blocked call waits, so that the scheduler can end the wait first: two of the
/// scheduler's 50 ms ticks.
const DISPATCH_TIME: Duration = Duration::from_millis(100);
/// The protocol's longest queue timeout. It also bounds the wait of a request that is held until an
/// engine has free KV-cache capacity.
const MAX_WAIT: Duration = Duration::from_millis(u32::MAX as u64);
/// A request stops waiting after it was lost this many times. For example, it is lost when the
/// scheduling node restarts and forgets its queue.
const MAX_LOSSES: u32 = 3;
/// A wait this long resets a request's loss count, so that the request survives a rolling restart.
const STABLE_WAIT: Duration = Duration::from_secs(10);
/// Time without a reply after which the scheduling node is considered down. Long enough for two
/// elections.
const MAX_SILENCE: Duration = Duration::from_secs(2);
/// Maximum number of lost requests that are resubmitted concurrently. A whole queue at once would
/// overload the new scheduling node.
const CONCURRENT_RESUBMISSIONS: usize = 32;

/// The blocking `Schedule` calls in progress on this node.
#[derive(Debug)]
pub(super) struct BlockedCalls {
    pub(super) client: ClientKey,
    resubmissions: Semaphore,
    table: Mutex<CallTable>,
    has_new_lists: Notify,
}

/// Sends a request's decision to a blocked call. `None` means that the call must resubmit the
/// request.
type DecisionSender = oneshot::Sender<Option<Box<v1::ScheduleResponse>>>;

#[derive(Debug, Default)]
struct CallTable {
    /// The blocked calls of each request. There are several if the caller repeated the call.
    calls: BTreeMap<(ModelKey, RequestId), Vec<DecisionSender>>,
    /// The wait lists being polled, keyed by id.
    lists: BTreeMap<u64, PolledList>,
    /// The lists whose poller has not started.
    new_lists: Vec<(ModelKey, u64)>,
}

#[derive(Debug)]
struct PolledList {
    model: ModelKey,
    waiting: BTreeSet<RequestId>,
    /// Requests abandoned by their callers. They stay here until a poll has reported them to the
    /// scheduler.
    left: BTreeSet<RequestId>,
}

/// Handle of a call that waits for a decision. Dropping it before the decision removes the request
/// from the queue.
#[derive(Debug)]
struct BlockedCall<'a> {
    calls: &'a BlockedCalls,
    request: (ModelKey, RequestId),
    decision: oneshot::Receiver<Option<Box<v1::ScheduleResponse>>>,
}

impl Schedulers {
    /// Submits a request, and returns the scheduler's last reply about it. The wait ends shortly
    /// before the caller's `deadline`. Calls `on_wait` if the request has to wait.
    pub(crate) async fn decide(
        &self,
        model: &ModelKey,
        mut submission: SubmittedRequest,
        deadline: Option<Instant>,
        on_wait: impl FnOnce(),
    ) -> SchedulerReply {
        let began = Instant::now();
        let time_left =
            || deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        let terms = &mut submission.terms;
        let first_age = terms.age;
        let longest_wait = within_deadline(longest_wait(terms), time_left());
        let wait_end = began + longest_wait + DISPATCH_TIME;
        terms.queue_timeout = terms.queue_timeout.min(first_age + longest_wait);
        let submit = |submission: &SubmittedRequest| {
            let call = SchedulerCall::Submit(Box::new(submission.clone()));
            self.call(model, call, time_left().map(|left| left / 2))
        };

        let mut call = self.blocked.begin(model, submission.id);
        let (mut reply, _) = submit(&submission).await;
        let mut _hashes = None;
        if matches!(reply, SchedulerReply::Waiting(_)) {
            on_wait();
            _hashes = self.keep_hashes(&mut submission);
        }
        let mut losses = 0;
        while let SchedulerReply::Waiting(waiting) = &reply {
            let submitted_at = Instant::now();
            if let Ok(Some(response)) =
                timeout_at(wait_end, call.wait_in(waiting.wait_list_id)).await
            {
                reply = SchedulerReply::Decided(response);
                break;
            }
            losses = if submitted_at.elapsed() < STABLE_WAIT {
                losses + 1
            } else {
                1
            };
            call = self.blocked.begin(model, submission.id);
            let _permit = timeout_at(wait_end, self.blocked.resubmissions.acquire()).await;
            submission.terms.age = first_age + began.elapsed();
            if losses >= MAX_LOSSES || Instant::now() >= wait_end {
                submission.terms.queue_timeout = Duration::ZERO;
            }
            (reply, _) = submit(&submission).await;
        }
        if let SchedulerReply::Decided(response) = &reply {
            let mut table = self.blocked.table.lock();
            table.end_wait(&call.request, Some(response));
        }
        reply
    }

    /// Charges the prompt's block hashes to the node's memory budget for hashes, to keep them for a
    /// resubmission. Drops the prompt if the budget is exhausted.
    fn keep_hashes(&self, submission: &mut SubmittedRequest) -> Option<HashCharge> {
        let prompt = submission.prompt.as_mut()?;
        let charge = self
            .hash_budget
            .charge(prompt.keys.hash_count(), HashUse::Waiting);
        if charge.is_none() {
            submission.prompt = None;
        }
        charge
    }

    /// Polls the wait lists of all blocked calls. Never returns.
    pub(super) async fn poll_for_blocked_calls(self: Arc<Self>) {
        let mut pollers = FuturesUnordered::new();
        loop {
            let new_lists = std::mem::take(&mut self.blocked.table.lock().new_lists);
            for (model, list_id) in new_lists {
                pollers.push(self.poll_list(model, list_id));
            }
            tokio::select! {
                () = self.blocked.has_new_lists.notified() => {}
                Some(()) = pollers.next() => {}
            }
        }
    }

    /// Polls a wait list and delivers its decisions, until the list is empty or lost.
    async fn poll_list(&self, model: ModelKey, list_id: u64) {
        let table = &self.blocked.table;
        let mut acknowledged = 0;
        let mut silence = Duration::ZERO;
        while silence < MAX_SILENCE {
            let began = Instant::now();
            let left = table.lock().left(list_id);
            let poll = DecisionPoll {
                client: self.blocked.client,
                list_id,
                acknowledged,
                left: left.clone(),
            };
            let decisions = match self.call(&model, SchedulerCall::Poll(poll), None).await {
                (SchedulerReply::Decisions(polled), _) => polled.decisions,
                (SchedulerReply::Lost, _) => break,
                _ => {
                    sleep_until(began + POLL_INTERVAL).await;
                    // Cap the increment, so that a stall of this node is not mistaken for an
                    // unresponsive scheduling node.
                    silence += began.elapsed().min(2 * POLL_INTERVAL);
                    continue;
                }
            };
            silence = Duration::ZERO;
            let mut table = table.lock();
            table.confirm_left(&model, list_id, &left);
            // Close the list only after an empty poll, because decisions are acknowledged by the
            // next poll.
            if decisions.is_empty() && table.close_if_idle(list_id) {
                return;
            }
            for decision in decisions {
                acknowledged = decision.number;
                let request = (model.clone(), RequestId(decision.request_id));
                table.end_wait(&request, decision.response.as_ref());
            }
        }
        table.lock().close(list_id);
    }
}

/// Returns the longest time that the scheduler may take to decide on a request.
fn longest_wait(terms: &RequestTerms) -> Duration {
    if terms.needs_admission && terms.at_deadline == DeadlineAction::Send {
        return MAX_WAIT;
    }
    terms.queue_timeout.saturating_sub(terms.age)
}

/// Returns how long a request may wait, so that a caller with `time_left` still gets an engine.
fn within_deadline(queue_timeout: Duration, time_left: Option<Duration>) -> Duration {
    let Some(left) = time_left else {
        return queue_timeout;
    };
    let margin = (left / DEADLINE_MARGIN_DIVISOR).clamp(MIN_DEADLINE_MARGIN, MAX_DEADLINE_MARGIN);
    queue_timeout.min(left.saturating_sub(margin + DISPATCH_TIME))
}

impl BlockedCalls {
    pub(super) fn new() -> Self {
        Self {
            client: ClientKey::for_node(),
            resubmissions: Semaphore::new(CONCURRENT_RESUBMISSIONS),
            table: Mutex::default(),
            has_new_lists: Notify::new(),
        }
    }

    /// Registers a blocked call. Call this before submitting, because a poll may deliver the
    /// decision before the submission returns.
    fn begin(&self, model: &ModelKey, id: RequestId) -> BlockedCall<'_> {
        let (sender, decision) = oneshot::channel();
        let request = (model.clone(), id);
        let mut table = self.table.lock();
        table.calls.entry(request.clone()).or_default().push(sender);
        // If the caller is retrying a call that it abandoned, the request must stay in the queue.
        for list in table.model_lists(model) {
            list.left.remove(&id);
        }
        BlockedCall {
            calls: self,
            request,
            decision,
        }
    }
}

impl BlockedCall<'_> {
    /// Joins a wait list, and waits for the decision. Returns `None` if the request is lost, or all
    /// its engines are gone.
    async fn wait_in(&mut self, list_id: u64) -> Option<Box<v1::ScheduleResponse>> {
        self.calls.table.lock().join(&self.request, list_id);
        self.calls.has_new_lists.notify_one();
        (&mut self.decision).await.ok()?
    }
}

impl Drop for BlockedCall<'_> {
    fn drop(&mut self) {
        self.decision.close();
        self.calls.table.lock().forget_closed_calls(&self.request);
    }
}

impl CallTable {
    fn join(&mut self, request: &(ModelKey, RequestId), list_id: u64) {
        if !self.calls.contains_key(request) {
            return;
        }
        let (model, id) = request;
        let list = self.lists.entry(list_id).or_insert_with(|| {
            self.new_lists.push((model.clone(), list_id));
            PolledList {
                model: model.clone(),
                waiting: BTreeSet::new(),
                left: BTreeSet::new(),
            }
        });
        list.waiting.insert(*id);
    }

    fn model_lists(&mut self, model: &ModelKey) -> impl Iterator<Item = &mut PolledList> {
        self.lists
            .values_mut()
            .filter(move |list| list.model == *model)
    }

    /// Wakes the calls of a request with its decision, or with `None`.
    fn end_wait(
        &mut self,
        request: &(ModelKey, RequestId),
        decision: Option<&v1::ScheduleResponse>,
    ) {
        for call in self.calls.remove(request).unwrap_or_default() {
            // Sending fails only if the caller has just left.
            let _ = call.send(decision.cloned().map(Box::new));
        }
        let (model, id) = request;
        for list in self.model_lists(model) {
            list.waiting.remove(id);
        }
    }

    /// Removes a request's closed calls. If none remains, marks the request for removal from the
    /// queue.
    fn forget_closed_calls(&mut self, request: &(ModelKey, RequestId)) {
        let Some(calls) = self.calls.get_mut(request) else {
            return;
        };
        calls.retain(|call| !call.is_closed());
        if !calls.is_empty() {
            return;
        }
        self.calls.remove(request);
        // Mark the request in every list of its model, because the reply that names its list may
        // not have arrived.
        let (model, id) = request;
        for list in self.model_lists(model) {
            list.waiting.remove(id);
            list.left.insert(*id);
        }
    }

    /// Returns the abandoned requests to report in a list's next poll.
    fn left(&self, list_id: u64) -> Vec<RequestId> {
        let list = self.lists.get(&list_id);
        list.into_iter()
            .flat_map(|list| &list.left)
            .copied()
            .collect()
    }

    /// Records that the scheduler dropped these requests. A call that was retried in the meantime
    /// resubmits its request.
    fn confirm_left(&mut self, model: &ModelKey, list_id: u64, left: &[RequestId]) {
        for id in left {
            self.end_wait(&(model.clone(), *id), None);
            if let Some(list) = self.lists.get_mut(&list_id) {
                list.left.remove(id);
            }
        }
    }

    /// Removes a list that has no waiting or abandoned requests. Returns true if the list is gone.
    fn close_if_idle(&mut self, list_id: u64) -> bool {
        let is_idle = |list: &PolledList| list.waiting.is_empty() && list.left.is_empty();
        let is_closed = self.lists.get(&list_id).is_none_or(is_idle);
        if is_closed {
            self.lists.remove(&list_id);
        }
        is_closed
    }

    /// Removes a lost list, and wakes its calls so that they resubmit their requests.
    fn close(&mut self, list_id: u64) {
        if let Some(list) = self.lists.remove(&list_id) {
            for id in list.waiting {
                self.end_wait(&(list.model.clone(), id), None);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    const LIST: u64 = 7;

    fn model() -> ModelKey {
        ModelKey {
            tenant: "default".into(),
            model: "m".into(),
        }
    }

    #[test]
    fn calls_share_one_poller_and_a_request_stays_until_its_last_call_ends() {
        let calls = BlockedCalls::new();
        let [mut first, mut repeated, mut other] =
            [1, 1, 2].map(|id| calls.begin(&model(), RequestId(id)));
        for call in [&mut first, &mut repeated, &mut other] {
            assert_eq!(call.wait_in(LIST).now_or_never(), None);
        }
        assert_eq!(calls.table.lock().new_lists.len(), 1);
        drop(first);
        assert_eq!(calls.table.lock().left(LIST), []);

        let decision = v1::ScheduleResponse::default();
        calls
            .table
            .lock()
            .end_wait(&repeated.request, Some(&decision));
        assert_eq!(
            repeated.wait_in(LIST).now_or_never(),
            Some(Some(decision.into()))
        );
        drop(repeated);
        assert!(!calls.table.lock().close_if_idle(LIST));

        drop(other);
        let mut table = calls.table.lock();
        assert_eq!(table.left(LIST), [RequestId(2)]);
        assert!(!table.close_if_idle(LIST));
        table.confirm_left(&model(), LIST, &[RequestId(2)]);
        assert!(table.close_if_idle(LIST) && table.calls.is_empty());
    }

    #[test]
    fn caller_that_returns_while_a_poll_gives_its_request_up_submits_again() {
        let calls = BlockedCalls::new();
        let _ = calls
            .begin(&model(), RequestId(1))
            .wait_in(LIST)
            .now_or_never();
        let left = calls.table.lock().left(LIST);
        let mut returned = calls.begin(&model(), RequestId(1));
        assert_eq!(returned.wait_in(LIST).now_or_never(), None);
        calls.table.lock().confirm_left(&model(), LIST, &left);
        assert_eq!(returned.wait_in(LIST).now_or_never(), Some(None));
    }

    #[test]
    fn request_is_not_given_up_after_its_caller_has_returned_and_got_a_decision() {
        let calls = BlockedCalls::new();
        let _ = calls
            .begin(&model(), RequestId(1))
            .wait_in(LIST)
            .now_or_never();
        let returned = calls.begin(&model(), RequestId(1));
        let decision = v1::ScheduleResponse::default();
        calls
            .table
            .lock()
            .end_wait(&returned.request, Some(&decision));
        drop(returned);
        assert_eq!(calls.table.lock().left(LIST), []);
    }

    #[test]
    fn wait_ends_before_any_deadline() {
        let queue_timeout = Duration::from_secs(30);
        assert_eq!(within_deadline(queue_timeout, None), queue_timeout);
        for (left_ms, expected_ms) in [
            (20, 0),
            (1000, 700),
            (5000, 4400),
            (30_000, 28_900),
            (60_000, 30_000),
        ] {
            let wait = within_deadline(queue_timeout, Some(Duration::from_millis(left_ms)));
            assert_eq!(
                wait,
                Duration::from_millis(expected_ms),
                "{left_ms} ms left"
            );
        }
    }
}
