//! Fetches the decisions about requests that wait in a node's queue.
//!
//! A node puts the waiting requests of one client and model into a *wait list*. The client keeps
//! one `PollDecisions` call open per list, regardless of its length. That call also serves as the
//! client's heartbeat.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kvindex_proto::v1;
use kvindex_proto::v1::schedule_service_client::ScheduleServiceClient;
use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::{Instant, sleep_until};
use tonic::Code;

use crate::balancer::{Balancer, Endpoint, EndpointHealth};
use crate::config::ClientConfig;
use crate::error::{CallError, with_timeout};
use crate::reports::Reports;

/// Longest time that a node holds a poll open before it responds.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Total duration of failed polls after which a node is considered frozen. It allows for busy
/// machines, which pause for up to about a second.
const MAX_SILENCE: Duration = Duration::from_secs(2);
/// Maximum number of requests that are resubmitted concurrently after a node has lost its queue. A
/// whole queue at once would overload the node that takes over.
const CONCURRENT_RESUBMISSIONS: usize = 8;
/// Maximum number of ids of abandoned requests to keep for cancelling them again. An engine
/// reservation for an older request simply expires.
const MAX_ABANDONED: usize = 4096;

/// Returns the timeout of a poll: the interval for which the node may hold it open, plus a margin
/// of one more interval or the routing timeout, whichever is longer.
pub(crate) fn poll_timeout(routing_timeout: Duration) -> Duration {
    POLL_INTERVAL + POLL_INTERVAL.max(routing_timeout)
}

/// How the wait of a request ends.
#[derive(Debug, Clone)]
pub(crate) enum WaitEnd {
    /// The node returned a plan, or a refusal with a retry delay.
    Decided(Box<v1::ScheduleResponse>),
    /// The nodes lost the request, but it can be resubmitted.
    Lost,
    Failed(CallError),
}

/// The requests of a client that have no decision yet.
#[derive(Debug)]
pub(crate) struct WaitLists {
    pub(crate) client_id: u64,
    pub(crate) resubmissions: Semaphore,
    table: Mutex<WaitTable>,
    has_new_lists: Notify,
}

#[derive(Debug, Default)]
struct WaitTable {
    requests: HashMap<u64, UndecidedRequest>,
    /// Maps each polled list's id to its requests, ordered by arrival time and request id.
    lists: HashMap<u64, BTreeSet<(Instant, u64)>>,
    /// Initial poll requests for the lists whose poller has not started yet.
    new_lists: Vec<v1::PollDecisionsRequest>,
    /// Requests abandoned by their callers, newest first. If a cancellation is lost, the polls keep
    /// the request alive, so it is cancelled again when its decision arrives.
    abandoned: VecDeque<u64>,
}

#[derive(Debug)]
struct UndecidedRequest {
    arrived: Instant,
    /// The request's wait list; `None` until `Schedule` has returned.
    list_id: Option<u64>,
    end: oneshot::Sender<WaitEnd>,
}

/// Receiver for one request's decision. Created before the `Schedule` call, because a poll may
/// deliver the decision before that call returns.
#[derive(Debug)]
pub(crate) struct ExpectedDecision<'a> {
    lists: &'a WaitLists,
    request_id: u64,
    end: oneshot::Receiver<WaitEnd>,
}

impl WaitLists {
    pub(crate) fn new(client_id: u64) -> Self {
        Self {
            client_id,
            resubmissions: Semaphore::new(CONCURRENT_RESUBMISSIONS),
            table: Mutex::default(),
            has_new_lists: Notify::new(),
        }
    }

    /// Registers a receiver for a request's decision.
    pub(crate) fn expect_decision(
        &self,
        request_id: u64,
        arrived: Instant,
    ) -> ExpectedDecision<'_> {
        ExpectedDecision {
            lists: self,
            request_id,
            end: self.insert(request_id, arrived),
        }
    }

    fn insert(&self, request_id: u64, arrived: Instant) -> oneshot::Receiver<WaitEnd> {
        let (sender, receiver) = oneshot::channel();
        let request = UndecidedRequest {
            arrived,
            list_id: None,
            end: sender,
        };
        self.table().requests.insert(request_id, request);
        receiver
    }

    /// Adds a request to the wait list named in the `Schedule` response, and starts polling the
    /// list if it is new.
    fn join(&self, request_id: u64, response: v1::ScheduleResponse) {
        let table = &mut *self.table();
        let Some(request) = table.requests.get_mut(&request_id) else {
            return;
        };
        if let Some(former) = request.list_id.replace(response.wait_list_id)
            && let Some(members) = table.lists.get_mut(&former)
        {
            members.remove(&(request.arrived, request_id));
        }
        let members = match table.lists.entry(response.wait_list_id) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                let record = response.reservation.unwrap_or_default();
                table.new_lists.push(v1::PollDecisionsRequest {
                    model: record.model,
                    tenant: record.tenant,
                    client_id: self.client_id,
                    wait_list_id: response.wait_list_id,
                    acknowledged: 0,
                });
                self.has_new_lists.notify_one();
                unknown.insert(BTreeSet::new())
            }
        };
        members.insert((request.arrived, request_id));
    }

    /// Delivers decisions to their requests. Returns the reservations of abandoned requests, which
    /// must be cancelled.
    fn deliver(&self, decisions: Vec<v1::WaitDecision>) -> Vec<v1::RoutedRequest> {
        let mut table = self.table();
        let mut unwanted = Vec::new();
        for decision in decisions {
            let id = decision.request_id;
            if !table.requests.contains_key(&id) && table.abandoned.contains(&id) {
                unwanted.extend(decision.response.and_then(|response| response.reservation));
                continue;
            }
            let end = match decision.response {
                Some(response) => WaitEnd::Decided(Box::new(response)),
                None => WaitEnd::Failed(CallError::Refused {
                    code: Code::FailedPrecondition,
                    message: "candidates: all have gone while the request waited".into(),
                    retry_after: None,
                }),
            };
            table.end_wait(id, end);
        }
        unwanted
    }

    /// Removes a list if it is empty. Returns true if the list is gone.
    fn close_if_empty(&self, list_id: u64) -> bool {
        let mut table = self.table();
        let is_empty = table.lists.get(&list_id).is_none_or(BTreeSet::is_empty);
        if is_empty {
            table.lists.remove(&list_id);
        }
        is_empty
    }

    /// Ends the wait of all requests of a list, oldest first.
    fn close(&self, list_id: u64, end: &WaitEnd) {
        let mut table = self.table();
        for (_, request_id) in table.lists.remove(&list_id).unwrap_or_default() {
            table.end_wait(request_id, end.clone());
        }
    }

    fn table(&self) -> MutexGuard<'_, WaitTable> {
        // No code panics while holding the lock.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl WaitTable {
    fn remove(&mut self, request_id: u64) -> Option<UndecidedRequest> {
        let request = self.requests.remove(&request_id)?;
        if let Some(list_id) = request.list_id
            && let Some(members) = self.lists.get_mut(&list_id)
        {
            members.remove(&(request.arrived, request_id));
        }
        Some(request)
    }

    fn end_wait(&mut self, request_id: u64, end: WaitEnd) {
        if let Some(request) = self.remove(request_id) {
            // Sending fails only if the caller is gone. Its dropped reservation reports the
            // cancellation.
            let _ = request.end.send(end);
        }
    }
}

impl ExpectedDecision<'_> {
    /// Polls the wait list that a response to `Schedule` names.
    pub(crate) fn join(&self, response: v1::ScheduleResponse) {
        self.lists.join(self.request_id, response);
    }

    /// Waits until the request is decided, is lost, or fails. Cancel safe.
    pub(crate) async fn end(&mut self) -> WaitEnd {
        (&mut self.end).await.unwrap_or(WaitEnd::Lost)
    }

    /// Registers the receiver again after [`WaitEnd::Lost`].
    pub(crate) fn renew(&mut self, arrived: Instant) {
        self.end = self.lists.insert(self.request_id, arrived);
    }
}

impl Drop for ExpectedDecision<'_> {
    fn drop(&mut self) {
        let mut table = self.lists.table();
        let request = table.remove(self.request_id);
        if request.is_some_and(|request| request.list_id.is_some()) {
            table.abandoned.truncate(MAX_ABANDONED - 1);
            table.abandoned.push_front(self.request_id);
        }
    }
}

/// Polls all wait lists of a client. Never returns.
pub(crate) async fn run(
    lists: Arc<WaitLists>,
    reports: Arc<Reports>,
    balancer: Arc<Balancer>,
    config: ClientConfig,
) {
    let mut pollers = FuturesUnordered::new();
    loop {
        let new_lists = std::mem::take(&mut lists.table().new_lists);
        for request in new_lists {
            let poller = Poller {
                lists: &lists,
                reports: &reports,
                balancer: &balancer,
                config: &config,
                request,
                last_endpoint: None,
            };
            pollers.push(poller.run());
        }
        tokio::select! {
            () = lists.has_new_lists.notified() => {}
            Some(()) = pollers.next() => {}
        }
    }
}

/// Polls one wait list. A failed poll does not count against its node: only routing calls and
/// probes exclude nodes.
struct Poller<'a> {
    lists: &'a WaitLists,
    reports: &'a Reports,
    balancer: &'a Balancer,
    config: &'a ClientConfig,
    request: v1::PollDecisionsRequest,
    /// The endpoint that answered the last poll.
    last_endpoint: Option<Arc<Endpoint>>,
}

impl Poller<'_> {
    /// Polls the list and delivers its decisions, until the list is empty or lost.
    async fn run(mut self) {
        let lists = self.lists;
        let list_id = self.request.wait_list_id;
        loop {
            let decisions = match self.next_decisions().await {
                Ok(decisions) => decisions,
                Err(end) => return lists.close(list_id, &end),
            };
            if let Some(last) = decisions.last() {
                // The next poll acknowledges these decisions. It is sent even if no request waits
                // any more.
                self.request.acknowledged = last.number;
                for reservation in lists.deliver(decisions) {
                    let request_id = reservation.request_id;
                    let cancellation = v1::RequestReport {
                        request: Some(reservation),
                        state: v1::RequestState::Cancelled.into(),
                        ..v1::RequestReport::default()
                    };
                    self.reports.end(request_id, cancellation);
                }
            } else if lists.close_if_empty(list_id) {
                return;
            }
        }
    }

    /// Polls until a node answers. An error ends the wait of every request in the list.
    async fn next_decisions(&mut self) -> Result<Vec<v1::WaitDecision>, WaitEnd> {
        let balancer = self.balancer;
        let timeout = poll_timeout(self.config.routing_timeout);
        // Sum the timeouts instead of reading the clock, so that a pause of this process is not
        // blamed on the node.
        let mut silence = Duration::ZERO;
        let mut tried = Vec::new();
        let mut silent = Vec::new();
        let mut down = Vec::new();
        loop {
            let endpoint = self.last_endpoint.take();
            let endpoint = endpoint.or_else(|| balancer.pick(EndpointHealth::Good, &tried));
            let endpoint = endpoint.or_else(|| balancer.pick(EndpointHealth::Open, &silent));
            let endpoint = endpoint.or_else(|| balancer.pick(EndpointHealth::Open, &down));
            let endpoint =
                endpoint.ok_or_else(|| WaitEnd::Failed(balancer.no_usable_endpoint()))?;
            let began = Instant::now();
            let mut service = ScheduleServiceClient::new(endpoint.call_channel(Some(timeout)))
                .max_decoding_message_size(self.config.max_answer_bytes);
            let call = service.poll_decisions(self.request.clone());
            let (error, verdict) = match with_timeout(timeout, call).await {
                Ok(response) if response.lost => return Err(WaitEnd::Lost),
                Ok(response) => {
                    self.last_endpoint = Some(endpoint);
                    return Ok(response.decisions);
                }
                Err(failure) => failure,
            };
            tracing::debug!(server = endpoint.server, %error, "decisions not polled");
            if !verdict.is_endpoint_failure() {
                return Err(WaitEnd::Failed(error));
            }
            tried.push(Arc::clone(&endpoint));
            match error {
                CallError::TimedOut { after } => {
                    silence += after;
                    silent.push(endpoint);
                }
                CallError::Unreachable { .. } if verdict.unsent => {
                    silent.push(Arc::clone(&endpoint));
                    down.push(endpoint);
                }
                CallError::Unreachable { .. } => {
                    silence += 2 * POLL_INTERVAL;
                    silent.push(endpoint);
                }
                // The polled node is overloaded, or cannot reach the node that schedules the model.
                CallError::Refused { .. } => {
                    sleep_until(began + POLL_INTERVAL).await;
                    silence += began.elapsed().min(2 * POLL_INTERVAL);
                }
            }
            if silence >= MAX_SILENCE || balancer.pick(EndpointHealth::Open, &down).is_none() {
                let has_other_node = balancer.pick(EndpointHealth::Open, &silent).is_some();
                return Err(if has_other_node {
                    WaitEnd::Lost
                } else {
                    WaitEnd::Failed(error)
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    impl ExpectedDecision<'_> {
        async fn wait(mut self, response: v1::ScheduleResponse) -> WaitEnd {
            self.join(response);
            self.end().await
        }
    }

    fn waiting_in(wait_list_id: u64) -> v1::ScheduleResponse {
        v1::ScheduleResponse {
            wait_list_id,
            ..Default::default()
        }
    }

    #[test]
    fn poll_of_a_frozen_node_ends_after_500_ms_by_default() {
        assert_eq!(
            poll_timeout(crate::DEFAULT_ROUTING_TIMEOUT),
            Duration::from_millis(500)
        );
    }

    #[test]
    fn decision_may_arrive_before_the_response_to_schedule() {
        let lists = WaitLists::new(1);
        let expected = lists.expect_decision(1, Instant::now());
        lists.deliver(vec![v1::WaitDecision {
            number: 1,
            request_id: 1,
            response: Some(v1::ScheduleResponse::default()),
        }]);
        let end = expected.wait(waiting_in(7)).now_or_never().unwrap();
        assert!(matches!(end, WaitEnd::Decided(_)), "{end:?}");
        assert!(lists.table().new_lists.is_empty());
    }

    #[test]
    fn decision_is_cancelled_only_if_its_caller_has_left_the_queue() {
        let lists = WaitLists::new(1);
        let expected = lists.expect_decision(1, Instant::now());
        assert!(expected.wait(waiting_in(7)).now_or_never().is_none());
        // Request 2 received its decision directly from `Schedule`.
        drop(lists.expect_decision(2, Instant::now()));
        let reservation = |request_id| v1::RoutedRequest {
            request_id,
            ..Default::default()
        };
        let decisions = [1, 2].map(|request_id| v1::WaitDecision {
            number: request_id,
            request_id,
            response: Some(v1::ScheduleResponse {
                reservation: Some(reservation(request_id)),
                ..Default::default()
            }),
        });
        assert_eq!(lists.deliver(decisions.into()), [reservation(1)]);
    }

    #[test]
    fn lost_list_ends_only_its_own_requests() {
        let lists = WaitLists::new(1);
        let wait = |request_id, list_id| {
            let expected = lists.expect_decision(request_id, Instant::now());
            let mut wait = Box::pin(expected.wait(waiting_in(list_id)));
            assert!(wait.as_mut().now_or_never().is_none());
            wait
        };
        let lost = [wait(1, 7), wait(2, 7)];
        let mut other = wait(3, 8);
        assert_eq!(lists.table().new_lists.len(), 2);
        lists.close(7, &WaitEnd::Lost);
        for wait in lost {
            assert!(matches!(wait.now_or_never(), Some(WaitEnd::Lost)));
        }
        assert!(other.as_mut().now_or_never().is_none());
        assert!(!lists.close_if_empty(8));
        drop(other);
        assert!(lists.close_if_empty(8));
        assert!(lists.table().requests.is_empty());
    }
}
