//! Connects the node to ingest: the subscriptions that registered workers need, and the state of each stream.

use std::fmt;
use std::sync::OnceLock;

use kvindex_core::StreamId;
use kvindex_core::ids::{Generation, StreamRef};
use kvindex_core::state::StreamStamp;

use super::Node;
use super::registry::RegisteredWorker;
use super::trust::StreamHealth;
use crate::config::IngestConfig;
use crate::ingest::sequencer::Phase;
use crate::ingest::{Handle, IngestCounters, IngestError, IngestHooks, Resume, Subscription, start};
use crate::workers::WorkerDefinition;

/// Handle of ingest. Set once ingest runs, because ingest needs the node to start.
#[derive(Default)]
pub(super) struct IngestBridge {
    handle: OnceLock<Handle>,
}

impl fmt::Debug for IngestBridge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IngestBridge").field("running", &self.handle.get().is_some()).finish()
    }
}

impl IngestBridge {
    /// Returns a function that looks up the state of a stream; `None` if the stream is not subscribed to.
    pub(super) fn health_lookup(&self) -> impl Fn(StreamRef<'_>) -> Option<StreamHealth> {
        let statuses = self.handle.get().map(|handle| handle.lookup());
        move |stream| {
            let status = statuses.as_ref()?(stream)?;
            Some(StreamHealth {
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
            })
        }
    }

    pub(super) fn counters(&self) -> Option<&IngestCounters> {
        self.handle.get().map(|handle| handle.counters())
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

impl From<IngestConfig> for crate::ingest::IngestConfig {
    fn from(config: IngestConfig) -> Self {
        let IngestConfig { threads, idle_poll, replay_timeout, backlog_bytes, .. } = config;
        Self { threads, idle_poll, replay_timeout, budget: backlog_bytes }
    }
}

impl Node {
    /// Starts ingest. The cluster selects the streams and receives the commands.
    ///
    /// # Errors
    /// Returns an error if the threads cannot be started.
    pub(crate) fn start_ingest(&self, config: IngestConfig, wiring: &IngestHooks) -> Result<(), IngestError> {
        // If ingest runs already, it continues.
        let _ = self.ingest.handle.set(start(config.into(), wiring)?);
        Ok(())
    }

    /// Stops ingest. When this returns, all batches that ingest accepted are applied, and no more follow.
    pub(crate) fn stop_ingest(&self) {
        if let Some(handle) = self.ingest.handle.get() {
            handle.shutdown();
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

    /// Calls `f` with the handle of ingest; returns `None` if ingest does not run.
    pub(crate) fn with_ingest<T>(&self, f: impl FnOnce(&Handle) -> T) -> Option<T> {
        self.ingest.handle.get().map(f)
    }

    /// Returns the index's position in a stream; `None` if nothing was received from it.
    pub(crate) fn resume_point(&self, stream: &StreamId) -> Option<Resume> {
        let StreamStamp { generation, applied, payload_digest, .. } = self.stream_stamp(stream)?;
        // A generation without batches counts too: events of an older generation would be stale.
        let has_position = applied.is_some() || generation > Generation(0);
        has_position.then_some(Resume { generation, applied, payload_digest })
    }
}
