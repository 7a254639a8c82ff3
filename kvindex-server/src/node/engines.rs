//! Connects the node to ingest: subscribes to the streams of registered workers and returns the state of each stream.

use std::fmt;
use std::sync::{Arc, OnceLock};

use kvindex_core::ids::{Generation, StreamRef};
use kvindex_core::state::StreamStamp;
use kvindex_core::{StreamId, WorkerId};

use super::Node;
use super::registry::RegisteredWorker;
use super::trust::StreamHealth;
use crate::config::IngestConfig;
use crate::ingest::sequencer::Phase;
use crate::ingest::{
    Handle, IngestCounters, IngestError, IngestHooks, Resume, StartMode, Subscription, start,
};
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
    /// Subscribes to every stream of a worker. `resume` returns the index's position in a stream. Does nothing before
    /// ingest runs, which subscribes to all registered workers when it starts.
    pub(super) fn subscribe(
        &self,
        known: &RegisteredWorker,
        resume: impl Fn(&StreamId) -> Option<Resume>,
    ) -> Result<(), IngestError> {
        let Some(handle) = self.handle.get() else {
            return Ok(());
        };
        for subscription in subscriptions(known) {
            let begin = StartMode::Led(resume(&subscription.stream));
            if let Err(error) = handle.subscribe(subscription, begin) {
                self.unsubscribe(&known.definition);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Unsubscribes from a worker. When this returns, no more of its events are applied. Must not be called with the
    /// index locked: an event in progress may need the lock.
    pub(super) fn unsubscribe(&self, definition: &WorkerDefinition) {
        if let Some(handle) = self.handle.get() {
            for source in &definition.streams {
                let worker = definition.spec.id.clone();
                handle.unsubscribe(&StreamId { worker, dp_rank: source.dp_rank });
            }
        }
    }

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
    /// Starts ingest for a cluster, which selects the streams and receives the commands.
    ///
    /// # Errors
    /// Returns an error if the threads cannot be started.
    pub fn start_ingest_for(&self, config: IngestConfig, wiring: &IngestHooks) -> Result<(), IngestError> {
        // If ingest runs already, it continues.
        let _ = self.ingest.handle.set(start(config.into(), wiring)?);
        Ok(())
    }

    /// Starts ingest and subscribes to the streams of every registered worker. Workers whose subscription fails stay
    /// registered; [`Node::subscribe_missing`] retries them.
    ///
    /// # Errors
    /// Returns an error if the threads cannot be started.
    pub fn start_ingest(self: &Arc<Self>, config: IngestConfig) -> Result<(), IngestError> {
        // Weak, because the node owns the threads.
        let (node, weak_node) = (Arc::downgrade(self), Arc::downgrade(self));
        let to_node = IngestHooks::from_fn(move |commands| {
            if let Some(node) = node.upgrade() {
                node.apply(&commands);
            }
        });
        let wiring = IngestHooks {
            applied: Arc::new(move |stream| weak_node.upgrade()?.resume_point(stream)),
            ..to_node
        };
        {
            let _one_at_a_time = self.registration_lock.lock();
            if self.ingest.handle.set(start(config.into(), &wiring)?).is_err() {
                return Ok(()); // already running
            }
        }
        // Errors are ignored: one bad endpoint must not keep the node from serving the other workers.
        self.subscribe_missing();
        Ok(())
    }

    /// Subscribes to every registered worker that is not subscribed to. Returns the workers for which this failed, with
    /// the error. Only for a single node; in a cluster, the stream assignment does this.
    pub fn subscribe_missing(&self) -> Vec<(WorkerId, IngestError)> {
        let _one_at_a_time = self.registration_lock.lock();
        let Some(handle) = self.ingest.handle.get() else {
            return Vec::new();
        };
        let is_subscribed = |known: &RegisteredWorker| {
            subscriptions(known).all(|subscription| handle.status(&subscription.stream).is_some())
        };
        let missing = self.registered_workers().into_iter().filter(|known| !is_subscribed(known));
        let tried = missing.map(|known| {
            // Some of its streams may be subscribed to.
            self.ingest.unsubscribe(&known.definition);
            let subscribed = self.ingest.subscribe(&known, |stream| self.resume_point(stream));
            subscribed.err().map(|error| (known.definition.spec.id, error))
        });
        tried.flatten().collect()
    }

    /// Stops ingest. When this returns, all batches that ingest accepted are applied, and no more follow.
    pub fn stop_ingest(&self) {
        if let Some(handle) = self.ingest.handle.get() {
            handle.shutdown();
        }
    }

    /// Subscribes to the streams of a newly registered worker, from the index's position. With a hash profile, the
    /// payload digest is omitted: without this evidence of the engine's generation the stream starts again, and its
    /// events are read again to check the profile.
    pub(super) fn subscribe_worker(&self, worker: &WorkerId) -> Result<(), IngestError> {
        let Some(known) = self.registered_worker(worker) else { return Ok(()) };
        let reread = known.definition.hash_profile.is_some();
        self.ingest.subscribe(&known, |stream| {
            let resume = self.resume_point(stream)?;
            Some(Resume { payload_digest: resume.payload_digest.filter(|_| !reread), ..resume })
        })
    }

    /// Returns false if a stream of the worker should be connected to this node, and is not.
    pub(crate) fn is_connected(&self, worker: &WorkerDefinition) -> bool {
        let health = self.health_lookup();
        let mut ranks = worker.streams.iter().map(|source| source.dp_rank);
        ranks.all(|dp_rank| health(StreamRef { worker: &worker.spec.id, dp_rank }).connected)
    }

    /// Returns the subscriptions of a worker.
    pub(crate) fn subscriptions(known: &RegisteredWorker) -> Vec<Subscription> {
        subscriptions(known).collect()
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
