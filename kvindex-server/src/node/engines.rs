//! The subscriptions that registered workers need, and the state of each stream for its trust stamp.

use kvindex_core::StreamId;
use kvindex_core::ids::StreamRef;
use kvindex_core::replication::{ShardLag, ShardLags};
use kvindex_ingest::sequencer::Phase;
use kvindex_ingest::{CommandSink, Resume, StreamStatus, StreamStatuses, Subscription};
use std::sync::Arc;
use std::time::Duration;

use super::Node;
use super::registry::RegisteredWorker;
use super::trust::StreamHealth;
use crate::workers::WorkerDefinition;

/// A node counts as cut off from a shard if its last confirmed state is older than this. Several elections fit in.
pub(crate) const CUT_OFF_AFTER: Duration = Duration::from_secs(3);

/// Returns true if the node does not receive the shard's log.
pub(crate) fn is_cut_off(lag: ShardLag) -> bool {
    lag.age.is_none_or(|age| age > CUT_OFF_AFTER)
}

fn health_of(status: StreamStatus) -> StreamHealth {
    StreamHealth {
        connected: status.connected,
        generation_confirmed: status.phase != Phase::Pending,
        behind: status.phase == Phase::CatchingUp || status.behind_ms.is_some(),
        lag_ms: status.behind_ms.unwrap_or(0),
        binds: status.binds,
        multiple_publishers: status.publishers > 1,
        warnings: status.warnings,
        hash_check: status.hash_check,
        halted: status.halted,
        cut_off: false,
        drained: false,
    }
}

fn subscriptions(known: &RegisteredWorker) -> impl Iterator<Item = Subscription> + '_ {
    let definition = &known.definition;
    definition.streams.iter().map(|source| Subscription {
        stream: StreamId { worker: definition.spec.id.clone(), dp_rank: source.dp_rank },
        registration: known.registration,
        profile: definition.spec.profile(),
        endpoint: source.endpoint.clone(),
        replay_endpoint: source.replay_endpoint.clone(),
        topic: source.topic.clone(),
        gap_policy: definition.gap_policy,
        // Always valid here: checked when the worker was defined.
        hash_profile: definition
            .hash_profile
            .as_ref()
            .and_then(|profile| profile.resolve(&definition.spec).ok()),
        block_size: definition.labelled_block_size(),
    })
}

impl Node {
    /// Returns the table to which ingest must report, for the trust stamps.
    #[must_use]
    pub fn stream_statuses(&self) -> &Arc<StreamStatuses> {
        &self.streams
    }

    /// Lets the trust stamps follow the lags of the node's shards, once these have started.
    pub(crate) fn set_lags(&self, lags: ShardLags) {
        self.lags.store(Arc::new(lags));
    }

    /// Returns a function that looks up the state of a stream in ingest. A stream without a source is pushed. A stream
    /// with a source that ingest does not follow counts as not connected.
    pub(super) fn health_lookup(&self) -> impl Fn(StreamRef<'_>) -> StreamHealth {
        let late = Some(self.lags.load()).filter(|lags| lags.iter().any(is_cut_off));
        let (statuses, registry) = (self.streams.lookup(), self.registry.read());
        move |stream| {
            let health = match statuses(stream) {
                Some(status) => health_of(status),
                None if self.subscribes_on_standby && registry.has_source(stream) => StreamHealth::default(),
                None => StreamHealth::PUSHED,
            };
            let cut_off =
                late.as_ref().and_then(|lags| lags.of_worker(stream.worker)).is_some_and(is_cut_off);
            StreamHealth { cut_off, drained: registry.is_drained(stream.worker), ..health }
        }
    }

    /// Returns false if a stream of the worker should be connected to this node, and is not.
    pub(crate) fn is_connected(&self, worker: &WorkerDefinition) -> bool {
        let health = self.health_lookup();
        let mut ranks = worker.streams.iter().map(|source| source.dp_rank);
        ranks.all(|dp_rank| health(StreamRef { worker: &worker.spec.id, dp_rank }).connected)
    }

    /// Returns the subscriptions of all workers, each with its worker's [`RegisteredWorker::since`].
    pub(crate) fn subscriptions(&self) -> Vec<(Subscription, u64)> {
        let registry = self.registry.read();
        registry.all().flat_map(|known| subscriptions(known).map(|source| (source, known.since))).collect()
    }

    /// Returns the index's position in a stream; `None` if nothing was received from it.
    pub(crate) fn resume_point(&self, stream: &StreamId) -> Option<Resume> {
        self.index.load().position(stream)
    }
}
