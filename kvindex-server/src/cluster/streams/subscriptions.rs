//! Interface through which the cluster controls its subscriptions to the engines' event streams.
//! `Ingest` implements it; a simulation wraps `Ingest` to observe the calls.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use std::fmt::Debug;
use std::sync::Arc;

use kvindex_core::{StreamId, WorkerId};

use kvindex_ingest::internal::{Reception, StartMode};
use kvindex_ingest::{CommandSink, Ingest, IngestError, Resume, Subscription};

/// Controls the subscriptions to the engines' event streams.
pub trait Streams: Debug + Send + Sync + 'static {
    /// Subscribes on standby: events are only buffered.
    ///
    /// # Errors
    /// See [`Ingest::follow`].
    fn subscribe(
        &self,
        source: Subscription,
        sink: Arc<dyn CommandSink>,
    ) -> Result<(), IngestError>;

    /// Gives a running stream a new description of its worker. The sockets stay open.
    fn update(&self, source: Subscription);

    /// Unsubscribes. Once this resolves, no further events of the stream are proposed.
    fn unsubscribe<'a>(&'a self, stream: &'a StreamId) -> BoxFuture<'a, ()>;

    /// Starts proposing the stream's events to the Raft log. `resume` is the position up to which
    /// the index has applied the stream.
    fn lead(&self, stream: &StreamId, resume: Option<Resume>);

    /// Moves the stream to standby. Once this resolves, no further events of the stream are
    /// proposed.
    fn stand_by<'a>(&'a self, stream: &'a StreamId) -> BoxFuture<'a, ()>;

    /// Returns this node's reception status for a stream; `None` if it is not connected to the
    /// engine.
    fn reception(&self, stream: &StreamId) -> Option<Reception>;
}

impl Streams for Ingest {
    fn subscribe(
        &self,
        source: Subscription,
        sink: Arc<dyn CommandSink>,
    ) -> Result<(), IngestError> {
        self.internal()
            .subscribe(source, StartMode::OnStandby, sink)
    }

    fn update(&self, source: Subscription) {
        self.internal().update(source);
    }

    fn unsubscribe<'a>(&'a self, stream: &'a StreamId) -> BoxFuture<'a, ()> {
        self.unfollow(stream).map(drop).boxed()
    }

    fn lead(&self, stream: &StreamId, resume: Option<Resume>) {
        self.internal().lead(stream, resume);
    }

    fn stand_by<'a>(&'a self, stream: &'a StreamId) -> BoxFuture<'a, ()> {
        self.internal().stand_by(stream).map(drop).boxed()
    }

    fn reception(&self, stream: &StreamId) -> Option<Reception> {
        self.internal().statuses().reception(stream)
    }
}

/// Subscription that a registered worker requires.
#[derive(Debug, Clone)]
pub(super) struct DesiredStream {
    pub(super) worker: WorkerId,
    /// Revision of the subscription. The stream is reopened if and only if this value changes.
    pub(super) since: u64,
    pub(super) source: Subscription,
}
