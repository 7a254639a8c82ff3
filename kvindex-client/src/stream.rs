//! Many queries on one connection. Fails open like every routing call: each query gets exactly one answer within its
//! deadline, even if the connection fails. A stream stays with one node while that node answers.

use std::collections::VecDeque;
use std::sync::Arc;

use futures_util::FutureExt;
use kvindex_proto::v1;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::answer::Answer;
use crate::balancer::{Endpoint, Health};
use crate::calls::query_client;
use crate::error::{self, CallError, Verdict};
use crate::routing::{Client, age_of};

/// Capacity of the send queue. More queries would only wait here until their deadline.
const QUEUE_CAPACITY: usize = 64;

/// Maximum number of nodes tried to open a stream.
const MAX_ATTEMPTS: usize = 2;

/// A stream of queries and answers. Connects at the first query, and reconnects after a failure, to another node if the
/// previous one is excluded.
///
/// Send any number of queries, then read as many answers. Answers are only read by [`MatchStream::next`]: after many
/// thousand queries without reading, late answers time out. This does not count as a failure of the node.
///
/// ```no_run
/// use kvindex_client::{Client, PromptTokens};
///
/// # async fn ask(client: Client) {
/// let mut stream = client.match_stream();
/// let id = stream.send((&PromptTokens::new("llama", &[1, 2, 3])).into()).await;
/// let answered = stream.next().await;
/// assert_eq!(answered.map(|answered| answered.id), Some(id));
/// # }
/// ```
#[derive(Debug)]
pub struct MatchStream {
    client: Client,
    open: Option<OpenStream>,
    pending: VecDeque<Pending>,
    next_id: u64,
}

/// The answer to one query of a stream.
#[derive(Debug, Clone, PartialEq)]
pub struct StreamAnswer {
    /// The id returned by [`MatchStream::send`].
    pub id: u64,
    /// The answer.
    pub answer: Answer,
}

#[derive(Debug)]
struct OpenStream {
    endpoint: Arc<Endpoint>,
    queries: mpsc::Sender<v1::MatchStreamRequest>,
    answers: Streaming<v1::MatchStreamResponse>,
    /// The id of the last late answer.
    last_late: Option<u64>,
}

#[derive(Debug)]
struct Pending {
    id: u64,
    sent: Instant,
    deadline: Instant,
    /// Why the query will get no answer, if that is already known.
    failed: Option<CallError>,
}

impl MatchStream {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            client,
            open: None,
            pending: VecDeque::new(),
            next_id: 0,
        }
    }

    /// Sends a query and returns its id. Returns within the routing timeout; a query that could not be sent gets the
    /// answer [`Answer::Unknown`].
    pub async fn send(&mut self, mut request: v1::MatchRequest) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        request.will_report |= self.client.will_report();
        let sent = Instant::now();
        let deadline = sent + self.client.config.routing_timeout;
        let failed = self.try_send(id, request, deadline).await.err();
        self.pending.push_back(Pending {
            id,
            sent,
            deadline,
            failed,
        });
        id
    }

    /// Returns the answer to the oldest unanswered query, at its deadline at the latest, or `None` if every query is
    /// answered.
    pub async fn next(&mut self) -> Option<StreamAnswer> {
        let front = self.pending.front()?;
        let id = front.id;
        let sent = front.sent;
        let deadline = front.deadline;
        let failed = front.failed.clone();
        let answer = match failed {
            Some(error) => Answer::unknown(error),
            None => self.receive(id, sent, deadline).await,
        };
        self.pending.pop_front();
        if let Answer::Known(response) = &answer {
            self.close_if_stale(response);
        }
        Some(StreamAnswer { id, answer })
    }

    /// Returns the number of unanswered queries.
    #[must_use]
    pub fn unanswered(&self) -> usize {
        self.pending.len()
    }

    async fn try_send(
        &mut self,
        id: u64,
        request: v1::MatchRequest,
        deadline: Instant,
    ) -> Result<(), CallError> {
        let after = self.client.config.routing_timeout;
        if self.open.is_none() {
            self.open = Some(self.connect(deadline).await?);
        }
        let Some(open) = &self.open else {
            return Err(stream_closed());
        };
        let left = deadline.saturating_duration_since(Instant::now());
        let timeout_ms = u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1);
        let message = v1::MatchStreamRequest {
            id,
            request: Some(request),
            timeout_ms,
        };
        match timeout_at(deadline, open.queries.send(message)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => {
                self.fail_pending(&stream_closed());
                Err(stream_closed())
            }
            Err(_) => Err(CallError::TimedOut { after }),
        }
    }

    async fn connect(&self, deadline: Instant) -> Result<OpenStream, CallError> {
        let balancer = self.client.balancer();
        let mut tried: Vec<Arc<Endpoint>> = Vec::new();
        balancer.retries.earn();
        loop {
            // Prefer a good endpoint: a trial call at a broken one would put all waiting queries at risk.
            let good = balancer.pick(Health::Good, &tried);
            let endpoint = good.or_else(|| balancer.first().filter(|_| tried.is_empty()));
            let endpoint = endpoint.ok_or_else(|| balancer.no_usable_endpoint())?;
            let (queries, receiver) = mpsc::channel(QUEUE_CAPACITY);
            let attempt = endpoint.begin(true);
            let mut query = query_client(
                endpoint.call_channel(None),
                self.client.config.max_answer_bytes,
            );
            let call = query.match_stream(ReceiverStream::new(receiver));
            let left = deadline.saturating_duration_since(Instant::now());
            match error::with_timeout(left, call).await {
                Ok(answers) => {
                    attempt.end(&Verdict::opened());
                    return Ok(OpenStream {
                        endpoint,
                        queries,
                        answers,
                        last_late: None,
                    });
                }
                Err((error, verdict)) => {
                    attempt.end(&verdict);
                    tried.push(endpoint);
                    let may_retry = verdict.is_endpoint_failure()
                        && tried.len() < MAX_ATTEMPTS
                        && Instant::now() < deadline;
                    if !may_retry
                        || balancer.pick(Health::Good, &tried).is_none()
                        || !balancer.retries.spend()
                    {
                        return Err(match error {
                            CallError::TimedOut { .. } => self.timed_out(),
                            other => other,
                        });
                    }
                }
            }
        }
    }

    async fn receive(&mut self, id: u64, sent: Instant, deadline: Instant) -> Answer {
        // A caller that reads after the deadline did not wait, so a timeout is not the node's fault.
        let in_time = Instant::now() < deadline;
        loop {
            let Some(open) = &mut self.open else {
                return Answer::unknown(stream_closed());
            };
            // A buffered answer arrived at an unknown time before.
            let (received, waited) = match open.answers.message().now_or_never() {
                Some(received) => (Ok(received), false),
                None => (timeout_at(deadline, open.answers.message()).await, in_time),
            };
            match received {
                Ok(Ok(Some(answer))) if answer.id == id => {
                    let verdict = if waited {
                        Verdict::answered()
                    } else {
                        Verdict::read_late()
                    };
                    open.endpoint.record_call(&verdict, sent.elapsed(), waited);
                    return Answer::from_parts(answer.response, answer.error);
                }
                // A late answer to an earlier query that has timed out: answers arrive in order. A node that
                // repeats answers would keep this loop busy without end.
                Ok(Ok(Some(answer))) if answer.id < id && Some(answer.id) > open.last_late => {
                    open.last_late = Some(answer.id);
                }
                Ok(Ok(_)) => return self.fail_pending(&stream_closed()),
                Ok(Err(status)) => {
                    let error = CallError::from_status(&status);
                    let verdict = Verdict::of(&status, &error, self.client.config.routing_timeout);
                    open.endpoint.record_call(&verdict, sent.elapsed(), waited);
                    return self.fail_pending(&error);
                }
                Err(_) => {
                    if waited {
                        open.endpoint
                            .record_call(&Verdict::timed_out(), sent.elapsed(), true);
                    }
                    let error = self.timed_out();
                    let current = self.open.as_ref().map(|open| &open.endpoint);
                    if current
                        .is_some_and(|endpoint| self.client.balancer().should_fail_over(endpoint))
                    {
                        return self.fail_pending(&error);
                    }
                    return Answer::unknown(error);
                }
            }
        }
    }

    /// Closes the stream if its node's answers are too old, so that the next query goes to another node.
    fn close_if_stale(&mut self, response: &v1::MatchResponse) {
        let (Some(max_age), Some(open)) = (self.client.config.max_age, &self.open) else {
            return;
        };
        if age_of(response).is_none_or(|age| age > max_age) {
            open.endpoint.record_call(&Verdict::stale(), max_age, false);
            if self.pending.is_empty() {
                self.open = None;
            }
        }
    }

    fn timed_out(&self) -> CallError {
        CallError::TimedOut {
            after: self.client.config.routing_timeout,
        }
    }

    /// Closes the stream and fails all pending queries.
    fn fail_pending(&mut self, error: &CallError) -> Answer {
        self.open = None;
        for pending in &mut self.pending {
            pending.failed.get_or_insert_with(|| error.clone());
        }
        Answer::unknown(error.clone())
    }
}

fn stream_closed() -> CallError {
    CallError::Unreachable {
        reason: "the match stream was closed".into(),
    }
}
