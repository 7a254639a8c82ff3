//! Watchers: calls that stream changes of the index to a client, and the only long-lived calls.
//! Each is a task with a bounded queue to its client. `ApiLimits::streams` limits their number, and
//! the queued answers count toward their caller's share of the node's memory.

use std::collections::HashSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_core::Stream;
use kvindex_proto::v1;
use tokio::sync::{mpsc, watch};

use super::Api;
use super::convert;
use super::error::{ApiError, ApiErrorKind};
use crate::access::{CallBudget, Caller, Resource, Right, TenantStreamGuard};
use crate::node::FeedEvent;
use crate::node::Metrics;

/// Number of changes buffered for a client. Small, because buffered data becomes stale.
const QUEUE_CAPACITY: usize = 64;

/// How long to wait for a client to read the error that ends its stream.
const FINAL_ERROR_TIMEOUT: Duration = Duration::from_secs(5);

/// Memory of a watched change without its blocks, in bytes: the message and its encoding as JSON.
const CHANGE_BYTES: usize = 1 << 10;

/// Memory of each block of a watched change, in bytes.
const CHANGE_BLOCK_BYTES: usize = 32;

/// Number of changes after which a watcher yields to other tasks. One change can wake a thousand
/// watchers.
const CHANGES_PER_TURN: u64 = 4;

/// Interval at which an open stream checks whether the node is cut off from its cluster.
pub(super) const CUT_OFF_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A queued answer for a client, and the budget that accounts for its memory.
type Queued<T> = (T, CallBudget);

/// Guard that counts an open stream in the limits and metrics until it is dropped.
#[derive(Debug)]
struct StreamPermit {
    _budget: CallBudget,
    _tenant_guard: TenantStreamGuard,
    metrics: Metrics,
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.metrics.stream_closed();
    }
}

/// The caller of an open stream. Updated when the access file changes.
struct StreamCaller {
    api: Arc<Api>,
    caller: Caller,
    changes: watch::Receiver<u64>,
}

impl StreamCaller {
    fn new(api: &Arc<Api>, caller: Caller) -> Self {
        let mut changes = api.access.changes();
        // Force a first check, because the access file may have changed since the guard
        // authenticated the caller.
        changes.mark_changed();
        Self {
            api: Arc::clone(api),
            caller,
            changes,
        }
    }

    /// Waits until the caller loses access to the stream: its token expires or is removed, or loses
    /// the `read` right or one of its tenants. Returns the error for the caller.
    async fn access_revoked(&mut self) -> ApiError {
        loop {
            self.api
                .access
                .changed(&self.caller, &mut self.changes)
                .await;
            let current = match self.api.access.reauthenticate(&self.caller) {
                Ok(current) => current,
                Err(auth_error) => return auth_error.into(),
            };
            if let Err(denied) = current.require(Right::Read) {
                return denied.into();
            }
            let mut before = self.caller.tenants().into_iter().flatten();
            let sees_all = self.caller.has_all_tenants();
            if (sees_all && !current.has_all_tenants())
                || before.any(|tenant| !current.can_access(tenant))
            {
                return ApiError::new(
                    ApiErrorKind::Denied,
                    "the token's tenants have changed; open the stream again",
                );
            }
            drop(before);
            self.caller = current;
        }
    }
}

impl StreamCaller {
    /// Sends an answer with the memory that was reserved for it, or the error that ends the stream.
    /// Returns whether the stream continues. A client that does not read blocks only its own
    /// stream, and delays neither the stream's end nor the server's shutdown.
    async fn send<T>(
        &mut self,
        to: &mpsc::Sender<Queued<Result<T, ApiError>>>,
        answer: Result<T, ApiError>,
        stopping: &mut watch::Receiver<bool>,
    ) -> bool {
        let is_final = answer.is_err();
        let budget = self.caller.budget();
        let memory = budget.split_off(Resource::AnswerBytes, budget.held(Resource::AnswerBytes));
        let aborted = async {
            if is_final {
                tokio::time::sleep(FINAL_ERROR_TIMEOUT).await;
            } else {
                self.access_revoked().await;
            }
        };
        tokio::select! {
            sent = to.send((answer, memory)) => sent.is_ok() && !is_final,
            () = aborted => false,
            () = stopped(stopping) => false,
        }
    }
}

impl Api {
    fn open_stream(&self, caller: &Caller) -> Result<StreamPermit, ApiError> {
        let tenant_guard = caller.open_stream().map_err(|(tenant, limit)| {
            let message = format!(
                "tenant {tenant:?} has {limit} streams open, which is the limit (max_streams)"
            );
            ApiError::new(ApiErrorKind::Exhausted, message)
        })?;
        self.take(caller, Resource::Streams, 1)?;
        let budget = caller.budget().split_off(Resource::Streams, 1);
        let metrics = self.node.metrics().clone();
        metrics.stream_opened();
        Ok(StreamPermit {
            _budget: budget,
            _tenant_guard: tenant_guard,
            metrics,
        })
    }

    /// Streams changes of the index until the client disconnects, or the node stops or is cut off.
    pub(super) fn watch(
        self: &Arc<Self>,
        caller: &Caller,
        request: v1::WatchRequest,
    ) -> Result<impl Stream<Item = Result<v1::WatchResponse, ApiError>> + use<>, ApiError> {
        caller.require(Right::Read)?;
        let found = request.worker_ids.len();
        let limit = self.limits.candidates;
        if found > limit {
            return Err(ApiError::over_limit("worker_ids", "workers", found, limit));
        }
        if self.node.is_cut_off() {
            return Err(cut_off_error());
        }
        let filter = WatchFilter::new(request);
        self.take(caller, Resource::RequestBytes, filter.bytes())?;
        let open = self.open_stream(caller)?;
        let (changes, stream) = mpsc::channel(QUEUE_CAPACITY);
        // Subscribe before responding, so that every change after the response is reported.
        let mut watcher = self.node.watch_tenants(caller.tenants());
        let mut client = StreamCaller::new(self, caller.clone());
        let mut stopping = self.stopping.clone();
        #[allow(clippy::disallowed_methods, reason = "the caller sees its stream end")]
        tokio::spawn(async move {
            let open = open;
            let mut cut_off = pin!(until_cut_off(Arc::clone(&client.api)));
            for turn in 1_u64.. {
                if turn.is_multiple_of(CHANGES_PER_TURN) {
                    tokio::task::yield_now().await;
                }
                let next = tokio::select! {
                    biased;
                    lost = client.access_revoked() => Some(Err(lost)),
                    () = &mut cut_off => Some(Err(cut_off_error())),
                    next = watcher.next() => next.map(Ok),
                    () = changes.closed() => return,
                    () = stopped(&mut stopping) => return,
                };
                let dropped = |count| {
                    open.metrics.watch_dropped(count);
                    v1::WatchResponse {
                        kind: v1::ChangeKind::Dropped.into(),
                        count,
                        ..v1::WatchResponse::default()
                    }
                };
                let event = match next {
                    Some(Ok(Ok(event))) if filter.accepts(&event) => {
                        let bytes = CHANGE_BYTES + CHANGE_BLOCK_BYTES * event.blocks.len();
                        let reserved = client.caller.budget().take(Resource::AnswerBytes, bytes);
                        Ok(reserved.map_or_else(|_| dropped(1), |()| convert::watch_event(&event)))
                    }
                    Some(Ok(Ok(_))) => continue,
                    Some(Ok(Err(lost))) => Ok(dropped(lost)),
                    Some(Err(error)) => Err(error),
                    None => return,
                };
                if !client.send(&changes, event, &mut stopping).await {
                    return;
                }
            }
        });
        Ok(dequeue(stream))
    }
}

/// Converts a queue into a stream of answers. The memory of the largest answer so far stays
/// charged, because the encoder keeps its buffer.
fn dequeue<T>(queue: mpsc::Receiver<Queued<T>>) -> impl Stream<Item = T> {
    futures_util::stream::unfold(
        (queue, None),
        |(mut queue, largest): (_, Option<CallBudget>)| async move {
            let (answer, memory) = queue.recv().await?;
            let largest = largest
                .into_iter()
                .chain([memory])
                .max_by_key(|memory| memory.held(Resource::AnswerBytes));
            Some((answer, (queue, largest)))
        },
    )
}

/// Selects the changes that a watcher receives.
struct WatchFilter {
    /// Ids of the workers to watch; empty means all.
    workers: HashSet<String>,
    model: Option<String>,
}

impl WatchFilter {
    fn new(request: v1::WatchRequest) -> Self {
        Self {
            workers: request.worker_ids.into_iter().collect(),
            model: request.model,
        }
    }

    fn bytes(&self) -> usize {
        self.workers
            .iter()
            .chain(&self.model)
            .map(|name| 2 * size_of::<String>() + name.len())
            .sum()
    }

    fn accepts(&self, event: &FeedEvent) -> bool {
        (self.workers.is_empty() || self.workers.contains(event.worker.as_str()))
            && self
                .model
                .as_deref()
                .is_none_or(|model| event.model.as_deref() == Some(model))
    }
}

async fn until_cut_off(api: Arc<Api>) {
    while !api.node.is_cut_off() {
        tokio::time::sleep(CUT_OFF_CHECK_INTERVAL).await;
    }
}

fn cut_off_error() -> ApiError {
    let message = "this node is cut off from its cluster, so it misses changes; watch another node";
    ApiError::new(ApiErrorKind::Unavailable, message)
}

pub(super) async fn stopped(stopping: &mut watch::Receiver<bool>) {
    // An error means that the sender was dropped, so the server is stopping too.
    let _ = stopping.wait_for(|stop| *stop).await;
}
