//! Subscriptions to the engines' event streams, as controlled by the stream assignment. Implemented by ingest, and by
//! simulations.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use std::fmt::Debug;
use std::sync::Arc;

use kvindex_core::{StreamId, WorkerId};

use crate::ingest::{IngestError, Resume, Subscription};
use crate::node::Node;

/// Controls the subscriptions to the engines' event streams.
pub trait Streams: Debug + Send + Sync + 'static {
    /// Subscribes on standby: events are only buffered.
    fn subscribe(&self, source: Subscription) -> BoxFuture<'_, Result<(), IngestError>>;

    /// Unsubscribes. Once this resolves, no further events of the stream are proposed.
    fn unsubscribe<'a>(&'a self, stream: &'a StreamId) -> BoxFuture<'a, ()>;

    /// Starts proposing the stream's events. `resume` is the index's position in the stream.
    fn lead<'a>(&'a self, stream: &'a StreamId, resume: Option<Resume>) -> BoxFuture<'a, ()>;

    /// Moves the stream to standby. Once this resolves, no further events of the stream are proposed.
    fn stand_by<'a>(&'a self, stream: &'a StreamId) -> BoxFuture<'a, ()>;
}

/// Subscriptions made by a node's ingest.
#[derive(Debug)]
pub struct EngineStreams {
    node: Arc<Node>,
}

impl EngineStreams {
    /// Creates the subscriptions of `node`. They work once its ingest runs.
    #[must_use]
    pub fn new(node: Arc<Node>) -> Self {
        Self { node }
    }

    /// Runs `work` on a blocking thread, because ingest waits for its threads, which may wait for a proposal.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&crate::ingest::Handle) -> T + Send + 'static,
    ) -> Option<T> {
        let node = Arc::clone(&self.node);
        let done = tokio::task::spawn_blocking(move || node.with_ingest(work)).await;
        done.ok().flatten()
    }
}

impl Streams for EngineStreams {
    fn subscribe(&self, source: Subscription) -> BoxFuture<'_, Result<(), IngestError>> {
        async move {
            let subscribed =
                self.blocking(move |ingest| ingest.subscribe(source, crate::ingest::StartMode::OnStandby));
            subscribed.await.unwrap_or(Err(IngestError::ShutDown))
        }
        .boxed()
    }

    fn unsubscribe<'a>(&'a self, stream: &'a StreamId) -> BoxFuture<'a, ()> {
        let stream = stream.clone();
        self.blocking(move |ingest| ingest.unsubscribe(&stream)).map(|_| ()).boxed()
    }

    fn lead<'a>(&'a self, stream: &'a StreamId, resume: Option<Resume>) -> BoxFuture<'a, ()> {
        let stream = stream.clone();
        self.blocking(move |ingest| ingest.lead(&stream, resume)).map(|_| ()).boxed()
    }

    fn stand_by<'a>(&'a self, stream: &'a StreamId) -> BoxFuture<'a, ()> {
        let stream = stream.clone();
        self.blocking(move |ingest| ingest.stand_by(&stream)).map(|_| ()).boxed()
    }
}

/// Subscription that a registered worker requires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DesiredStream {
    pub(super) worker: WorkerId,
    /// Changes when the subscription has to be renewed.
    pub(super) since: u64,
    pub(super) source: Subscription,
}
