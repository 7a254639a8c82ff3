//! Watches of one node, and a watch that continues at another node when one ends, fails or stalls.
//!
//! The pause before the next watch depends on how long the last one has worked, so it does not come
//! from a backoff library. The jitter of `backon` could also double a pause.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use kvindex_proto::v1;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::{Code, Streaming};

use crate::balancer::Endpoint;
use crate::calls::{CallForm, RetryRule, query_client};
use crate::client::Client;
use crate::error::CallError;

/// Initial pause after a failed or short watch. Doubled each time.
const INITIAL_PAUSE: Duration = Duration::from_millis(100);

/// Maximum pause. After a watch that lasted longer than this, the next one starts immediately.
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// Interval at which the watched node's state is checked: a stalled node does not close its
/// connection.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A stream of index changes from one node. Created by [`Client::watch`].
#[derive(Debug)]
#[must_use = "dropping it ends the watch"]
pub struct Watcher {
    events: Streaming<v1::WatchResponse>,
}

impl Watcher {
    /// Returns the next change, or `None` when the node ends the stream, for example because it
    /// shuts down.
    ///
    /// It waits while there are no changes, and makes no further call to the node.
    ///
    /// ```no_run
    /// # use kvindex_client::{CallError, Watcher};
    /// # async fn example(mut watcher: Watcher) -> Result<(), CallError> {
    /// while let Some(change) = watcher.next().await? {
    ///     println!("{}: {}", change.worker_id, change.kind());
    /// }
    /// println!("the node has ended the watch");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If the node is cut off from its cluster, or the connection is lost.
    pub async fn next(&mut self) -> Result<Option<v1::WatchResponse>, CallError> {
        self.events
            .message()
            .await
            .map_err(|status| CallError::from_status(&status))
    }
}

impl Stream for Watcher {
    type Item = Result<v1::WatchResponse, CallError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.events
            .poll_next_unpin(cx)
            .map_err(|status| CallError::from_status(&status))
    }
}

/// A stream of index changes from any available node. Created by [`Client::follow`]. It never ends,
/// so stop reading it after an error.
pub struct ReconnectingWatcher {
    items: BoxStream<'static, Result<Followed, CallError>>,
}

impl ReconnectingWatcher {
    /// Returns the next change, or a [`Followed::Resync`]. Waits while there are no changes or no
    /// node is available. Cancel safe: dropping the future loses no change.
    ///
    /// # Errors
    /// If a node rejects the watch for a reason that a retry would not change.
    pub async fn next(&mut self) -> Result<Followed, CallError> {
        self.items.next().await.expect("the stream never ends")
    }
}

impl Stream for ReconnectingWatcher {
    type Item = Result<Followed, CallError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.items.poll_next_unpin(cx)
    }
}

impl fmt::Debug for ReconnectingWatcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReconnectingWatcher")
            .finish_non_exhaustive()
    }
}

/// The state of a [`ReconnectingWatcher`] between two items.
struct WatchState {
    client: Client,
    request: v1::WatchRequest,
    open: Option<OpenWatch>,
    /// The reason to report when the next watch starts.
    reason: ResyncReason,
    /// When the next watch may start.
    not_before: Instant,
    pause: Duration,
}

#[derive(Debug)]
struct OpenWatch {
    events: Streaming<v1::WatchResponse>,
    endpoint: Arc<Endpoint>,
    since: Instant,
}

/// An item of a [`ReconnectingWatcher`].
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
#[must_use = "after a `Resync`, state that was derived from earlier changes is out of date"]
pub enum Followed {
    /// The index changed.
    Change(v1::WatchResponse),
    /// All changes are reported from here on, but earlier ones may have been missed. Rebuild any
    /// state derived from the changes now. A watch cannot be resumed, because nodes do not store
    /// past changes.
    Resync {
        /// The node that is now watched.
        server: String,
        /// Why changes may have been missed.
        reason: ResyncReason,
    },
}

/// Why changes may have been missed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ResyncReason {
    /// The first watch has started.
    Started,
    /// The previous watch ended; changes until now were missed.
    Interrupted {
        /// Why the previous watch ended.
        how: String,
    },
    /// The client read too slowly.
    TooSlow {
        /// Number of lost changes.
        dropped: u64,
    },
}

impl WatchState {
    async fn next(&mut self) -> Result<Followed, CallError> {
        loop {
            let Some(OpenWatch {
                events,
                endpoint,
                since,
            }) = &mut self.open
            else {
                if let Some(begun) = self.begin().await? {
                    return Ok(begun);
                }
                continue;
            };
            let how = match timeout(HEALTH_CHECK_INTERVAL, events.message()).await {
                Ok(Ok(Some(change))) if change.kind() == v1::ChangeKind::Dropped => {
                    let reason = ResyncReason::TooSlow {
                        dropped: change.count,
                    };
                    return Ok(Followed::Resync {
                        server: endpoint.server.clone(),
                        reason,
                    });
                }
                Ok(Ok(Some(change))) => return Ok(Followed::Change(change)),
                Ok(Ok(None)) => "the node closed the watch".to_owned(),
                Ok(Err(status)) => CallError::from_status(&status).to_string(),
                Err(_) if !self.client.balancer().should_fail_over(endpoint) => continue,
                Err(_) => "the node was excluded".to_owned(),
            };
            tracing::debug!(
                server = endpoint.server,
                how,
                "watch ended; starting another one"
            );
            let lasted = since.elapsed();
            self.reason = ResyncReason::Interrupted { how };
            self.open = None;
            if lasted > MAX_PAUSE {
                self.pause = INITIAL_PAUSE;
            } else {
                self.back_off();
            }
        }
    }

    async fn begin(&mut self) -> Result<Option<Followed>, CallError> {
        sleep_until(self.not_before).await;
        match self.client.open_watch(&self.request).await {
            Ok((events, endpoint)) => {
                let server = endpoint.server.clone();
                self.open = Some(OpenWatch {
                    events,
                    endpoint,
                    since: Instant::now(),
                });
                Ok(Some(Followed::Resync {
                    server,
                    reason: self.reason.clone(),
                }))
            }
            Err(error) if !is_transient(&error) => Err(error),
            Err(error) => {
                tracing::debug!(%error, "cannot start a watch; retrying");
                self.back_off();
                Ok(None)
            }
        }
    }

    /// Delays the next watch and doubles the pause. Jitter prevents all watchers from reconnecting
    /// at once.
    fn back_off(&mut self) {
        self.not_before = Instant::now() + self.pause.mul_f64(0.8 + 0.4 * fastrand::f64());
        self.pause = (self.pause * 2).min(MAX_PAUSE);
    }
}

/// Returns true if a later attempt may succeed, for example if the node is currently at its watcher
/// limit.
fn is_transient(error: &CallError) -> bool {
    error.is_retryable()
        || matches!(
            error,
            CallError::Refused {
                code: Code::ResourceExhausted | Code::Internal,
                ..
            }
        )
}

impl Client {
    /// Watches the changes of one node, starting when this call returns. The stream ends with the
    /// node; [`Client::follow`] continues at another one.
    ///
    /// Opening takes one round trip. The node then sends one message for each change that the
    /// request selects.
    ///
    /// ```no_run
    /// # use kvindex_client::{Client, v1};
    /// # async fn example(client: Client) -> Result<(), kvindex_client::CallError> {
    /// let mut watcher = client.watch(v1::WatchRequest::default()).await?;
    /// while let Some(change) = watcher.next().await? {
    ///     println!("{}: {}", change.worker_id, change.kind());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If no node is reachable, the node does not answer in time, or it has too many watchers.
    pub async fn watch(&self, request: v1::WatchRequest) -> Result<Watcher, CallError> {
        let (events, _) = self.open_watch(&request).await?;
        Ok(Watcher { events })
    }

    /// Watches changes, and continues at another node when a watch ends. Use this to maintain a
    /// copy of the index's state. The first item is a [`Followed::Resync`], so that the same code
    /// can build the initial copy and rebuild it later.
    ///
    /// After a resync, some changes may be repeated, because nodes apply them at different times.
    /// To detect a repeat, compare the change's `worker_id`, `dp_rank`, `generation` and `seq`.
    ///
    /// It returns at once: the first [`next`](ReconnectingWatcher::next) opens the watch, which
    /// then costs as much as [`watch`](Self::watch). After a failed or short watch, the next one
    /// waits for 100 ms, doubled each time up to 5 s.
    ///
    /// ```no_run
    /// use kvindex_client::{CallError, Client, Followed, v1};
    ///
    /// # async fn keep_a_copy(client: Client) -> Result<(), CallError> {
    /// let mut changes = client.follow(v1::WatchRequest::default());
    /// let mut workers = Vec::new();
    /// loop {
    ///     match changes.next().await? {
    ///         Followed::Resync { .. } => {
    ///             workers = client.list_workers(v1::ListWorkersRequest::default()).await?.workers;
    ///         }
    ///         Followed::Change(change) if change.kind() == v1::ChangeKind::Unregistered => {
    ///             workers.retain(|worker| worker.worker_id != change.worker_id);
    ///         }
    ///         _ => {}
    ///     }
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn follow(&self, request: v1::WatchRequest) -> ReconnectingWatcher {
        let client = self.clone();
        let reason = ResyncReason::Started;
        let state = WatchState {
            client,
            request,
            open: None,
            reason,
            not_before: Instant::now(),
            pause: INITIAL_PAUSE,
        };
        let items = stream::unfold(state, |mut state| async {
            Some((state.next().await, state))
        });
        ReconnectingWatcher {
            items: items.boxed(),
        }
    }

    async fn open_watch(
        &self,
        request: &v1::WatchRequest,
    ) -> Result<(Streaming<v1::WatchResponse>, Arc<Endpoint>), CallError> {
        let max_bytes = self.config.max_answer_bytes;
        let call = |channel| {
            let request = request.clone();
            async move { query_client(channel, max_bytes).watch(request).await }
        };
        self.admin_at(RetryRule::Always, CallForm::Stream, call)
            .await
    }
}
