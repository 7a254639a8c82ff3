//! Items that only kvindex's server, simulation and tests need. They may change in any release.

use std::sync::Arc;

use kvindex_core::ids::Registration;
use kvindex_core::internal::mirror::HashProfile;
use kvindex_core::{EventBatch, KvEvent, StreamId};
use tokio::runtime::Handle;

use crate::service::confirmed;
use crate::stream::Order;
use crate::{CommandSink, Ingest, IngestConfig, IngestError, Resume, StreamStatus, Subscription};

pub use crate::counters::{Counter, Gauge, IngestCounters};
pub use crate::limits::{DESCRIPTORS_PER_SOCKET, MAX_PEERS_OF_BOUND_SOCKET};
pub use crate::link::{
    EarlierMessages, EngineLink, Environment, Interest, LinkEvent, LiveMessage, Misdirection,
    Payload, ReplayMessage, SnapshotReply, SnapshotRequest,
};
pub use crate::prefix_recovery::{
    HashSettings, PrefixRecovery, Sample, SampleCounters, SampledChains,
};
pub use crate::profile_check::HashCheck;
pub use crate::service::StartMode;
pub use crate::sink::{is_near_cap, wants_snapshot_under_cap};
pub use crate::standby::SETTLED_MS;
pub use crate::status::{Reception, StreamStatuses};
pub use crate::trust::evaluate::{
    ClusterDelay, EventSource, MAX_DELAY, NodeConditions, evaluate_trust,
};

/// The methods of an [`Ingest`] that only a cluster needs. Every node receives each stream, but
/// only the leader of its shard *leads* it: that node proposes the events to the replicated log.
/// The other nodes are on *standby*, and buffer the events for a failover.
#[derive(Debug, Clone, Copy)]
pub struct IngestInternals<'a>(pub(crate) &'a Ingest);

impl Ingest {
    /// Returns the methods that only kvindex's server needs.
    #[doc(hidden)]
    #[must_use]
    pub fn internal(&self) -> IngestInternals<'_> {
        IngestInternals(self)
    }
}

impl<'a> IngestInternals<'a> {
    /// Starts a stream's task in the given mode. Does not call [`CommandSink::validate`].
    ///
    /// # Errors
    /// See [`Ingest::follow`].
    pub fn subscribe(
        self,
        source: Subscription,
        mode: StartMode,
        sink: Arc<dyn CommandSink>,
    ) -> Result<(), IngestError> {
        self.0.start_stream(source, mode, sink)
    }

    /// Proposes a stream's events from now on, beginning with the buffered ones. Returns false if
    /// the stream is not followed. `resume` is the index's position in the stream. Read it only
    /// once no command from another leader or from an earlier proposal can still be applied.
    pub fn lead(self, stream: &StreamId, resume: Option<Resume>) -> bool {
        self.0
            .orders(stream)
            .is_some_and(|orders| orders.send(Order::Lead(resume)).is_ok())
    }

    /// Gives a running stream a new description of its worker, without losing a batch. Returns false
    /// if the stream is not followed. The sockets stay, so endpoints and topic must be unchanged.
    pub fn update(self, source: Subscription) -> bool {
        self.0
            .orders(&source.stream)
            .is_some_and(|orders| orders.send(Order::Update(Box::new(source))).is_ok())
    }

    /// Moves a stream to standby, where its events are only buffered. Returns false if it is not
    /// followed. Waits for a running proposal; no further one follows until the stream is led
    /// again.
    pub async fn stand_by(self, stream: &StreamId) -> bool {
        let Some(orders) = self.0.orders(stream) else {
            return false;
        };
        confirmed(&orders, Order::StandBy).await;
        true
    }

    /// Returns the state of all streams, and the counters.
    #[must_use]
    pub fn statuses(self) -> &'a Arc<StreamStatuses> {
        &self.0.table
    }
}

/// Like [`Ingest::on_runtime`], but the streams report to `statuses`, and use the queries that
/// `recovery` sampled to restore prefixes whose events were missed. Both arguments may be created
/// before the `Ingest`.
///
/// # Errors
/// See [`Ingest::on_runtime`].
pub fn ingest_on_runtime(
    config: IngestConfig,
    runtime: Handle,
    statuses: Arc<StreamStatuses>,
    recovery: Arc<PrefixRecovery>,
) -> Result<Ingest, IngestError> {
    Ingest::with_statuses(config, runtime, statuses, recovery)
}

/// Creates an ingest that uses the links of `environment` instead of ZeroMQ, for simulations.
pub fn ingest_in_environment(
    config: IngestConfig,
    environment: impl Environment,
    statuses: Arc<StreamStatuses>,
    recovery: Arc<PrefixRecovery>,
) -> Ingest {
    Ingest::in_environment(config, environment, statuses, recovery)
}

/// Returns a subscription whose commands apply only to the given registration of its worker, and
/// not to a worker that is registered again under the same id.
#[must_use]
pub fn with_registration(mut source: Subscription, registration: Registration) -> Subscription {
    source.registration = registration;
    source
}

/// Returns a subscription that compares the hashes in the engine's events with its configured hash
/// function.
#[must_use]
pub fn with_hash_profile(mut source: Subscription, profile: Option<HashProfile>) -> Subscription {
    source.hash_profile = profile;
    source
}

/// Returns true if a subscription checks the engine's hashes.
#[must_use]
pub fn has_hash_profile(source: &Subscription) -> bool {
    source.hash_profile.is_some()
}

/// Returns whether a stream's hashes match its hash profile.
#[must_use]
pub fn stream_hash_check(status: &StreamStatus) -> HashCheck {
    status.hash_check
}

/// Returns the number of blocks that a batch changes.
#[must_use]
pub fn count_changed_blocks(batch: &EventBatch) -> usize {
    batch
        .events
        .iter()
        .map(|event| match event {
            KvEvent::BlockStored(stored) => stored.block_hashes.len(),
            KvEvent::BlockRemoved(removed) => removed.block_hashes.len(),
            _ => 1,
        })
        .sum()
}
