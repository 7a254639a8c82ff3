//! The engines of a fleet. Adding or removing an engine updates both its registration in the index
//! and its event subscriptions.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::join_all;
use kvindex_core::{WorkerId, WorkerSpec};
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::task::coop::unconstrained;
use tokio::task::{JoinError, JoinSet};

use super::capped::{CappedIndex, EvictionThread};
use super::config::{FleetConfig, MIN_MAX_BYTES};
use super::engine::CheckedEngine;
use super::error::FleetError;
use crate::error::IngestError;
use crate::prefix_recovery::{HashSettings, PrefixRecovery};
use crate::service::Ingest;
use crate::subscription::Subscription;

/// State shared by the clones of a [`FleetIndex`](super::FleetIndex). Dropping it stops the streams
/// and the eviction thread.
#[derive(Debug)]
pub(super) struct Members {
    pub(super) capped: Arc<CappedIndex>,
    pub(super) ingest: Ingest,
    engines: Arc<Engines>,
    /// Serializes additions and removals, so that each sees the result of the previous one.
    changing: Arc<tokio::sync::Mutex<()>>,
    _eviction: EvictionThread,
    /// The task that hashes sampled queries, which are used to recover prefixes whose events were
    /// missed. Dropping the set aborts it.
    _hashing: JoinSet<()>,
}

type Engines = Mutex<BTreeMap<WorkerId, CheckedEngine>>;

/// A lock guard that permits adding or removing an engine.
pub(super) type Turn = OwnedMutexGuard<()>;

impl Members {
    /// Creates a fleet without engines on the current runtime.
    pub(super) fn start(config: FleetConfig) -> Result<Self, FleetError> {
        let max_bytes = config.max_bytes;
        if max_bytes < MIN_MAX_BYTES {
            return Err(FleetError::CapTooSmall { max_bytes });
        }
        let ingest = Ingest::new(config.ingest)?;
        let (capped, eviction) = CappedIndex::start(max_bytes).map_err(IngestError::Thread)?;
        let engines = Arc::<Engines>::default();
        let recovery = Arc::clone(&ingest.shared.recovery);
        let mut hashing = JoinSet::new();
        hashing.spawn(hash_samples(
            recovery,
            Arc::clone(&capped),
            Arc::clone(&engines),
        ));
        Ok(Self {
            capped,
            ingest,
            engines,
            _hashing: hashing,
            changing: Arc::default(),
            _eviction: eviction,
        })
    }

    /// Joins the queue for the `changing` lock immediately, and returns a future that resolves to
    /// its guard. Call this before spawning the change, because tasks do not start in spawn order.
    pub(super) fn queue_change(&self) -> impl Future<Output = Turn> + Send + use<> {
        let mut waiting = Box::pin(unconstrained(Arc::clone(&self.changing).lock_owned()));
        let granted = waiting.as_mut().now_or_never();
        async move {
            match granted {
                Some(turn) => turn,
                None => waiting.await,
            }
        }
    }

    /// Registers an engine and follows its ranks, rolling back on error. Must not be cancelled.
    pub(super) async fn add(&self, engine: CheckedEngine, _turn: Turn) -> Result<(), FleetError> {
        self.check_unique(&engine)?;
        let id = engine.worker.id.clone();
        let invalid = |problem| FleetError::InvalidEngine {
            engine: id.clone(),
            problem,
        };
        let registered = self.capped.register(engine.worker.clone()).await;
        registered.map_err(|error| invalid(error.to_string()))?;
        for subscription in &engine.subscriptions {
            if let Err(error) = self
                .ingest
                .follow(subscription.clone(), Arc::clone(&self.capped))
            {
                self.discard(&engine).await?;
                return Err(error.into());
            }
        }
        self.engines.lock().insert(id, engine);
        Ok(())
    }

    /// Stops following an engine and drops its blocks. Must not be cancelled.
    pub(super) async fn remove(&self, id: String, _turn: Turn) -> Result<(), FleetError> {
        let worker = WorkerId::new(id.as_str()).ok();
        let engine = worker.and_then(|worker| self.engines.lock().remove(&worker));
        match engine {
            Some(engine) => self.discard(&engine).await,
            None => Err(FleetError::UnknownEngine { engine: id }),
        }
    }

    /// Returns the subscriptions of all engines, ordered by engine id and rank.
    pub(super) fn subscriptions(&self) -> Vec<Subscription> {
        let engines = self.engines.lock();
        let subscriptions = engines.values().flat_map(|engine| &engine.subscriptions);
        subscriptions.cloned().collect()
    }

    pub(super) fn engine_count(&self) -> usize {
        self.engines.lock().len()
    }

    fn check_unique(&self, engine: &CheckedEngine) -> Result<(), FleetError> {
        let engines = self.engines.lock();
        let id = &engine.worker.id;
        if engines.contains_key(id) {
            return Err(FleetError::DuplicateId { engine: id.clone() });
        }
        for (owner, other) in engines.iter() {
            if let Some(endpoint) = engine
                .endpoint_keys
                .intersection(&other.endpoint_keys)
                .next()
            {
                return Err(FleetError::DuplicateEndpoint {
                    engine: id.clone(),
                    endpoint: endpoint.clone(),
                    owner: owner.clone(),
                });
            }
        }
        Ok(())
    }

    /// Stops an engine's streams and only then unregisters it, so that no late batch is applied to
    /// a new engine with the same id.
    async fn discard(&self, engine: &CheckedEngine) -> Result<(), FleetError> {
        let mut ends = Vec::new();
        for subscription in &engine.subscriptions {
            ends.push(self.ingest.unfollow(&subscription.stream));
        }
        join_all(ends).await;
        let capped = Arc::clone(&self.capped);
        let id = engine.worker.id.clone();
        let unregistering = tokio::task::spawn_blocking(move || capped.unregister_blocking(&id));
        let unregistered = unregistering.await.map_err(task_failure)?;
        unregistered.map_err(|_| FleetError::UnknownEngine {
            engine: engine.worker.id.to_string(),
        })
    }
}

/// Hashes the sampled queries one by one, on a blocking thread of the runtime.
async fn hash_samples(
    recovery: Arc<PrefixRecovery>,
    capped: Arc<CappedIndex>,
    engines: Arc<Engines>,
) {
    loop {
        let sample = recovery.next_sample().await;
        let recovery = Arc::clone(&recovery);
        let capped = Arc::clone(&capped);
        let engines = Arc::clone(&engines);
        let hash = move || {
            let settings = |worker: &WorkerSpec| {
                let engines = engines.lock();
                let first_rank = engines
                    .get(&worker.id)
                    .and_then(|engine| engine.subscriptions.first());
                HashSettings {
                    profile: first_rank.and_then(|subscription| subscription.hash_profile),
                    ..HashSettings::default()
                }
            };
            recovery.hash(&capped.index, &sample, settings);
        };
        if let Err(error) = tokio::task::spawn_blocking(hash).await
            && error.is_panic()
        {
            tracing::error!(%error, "hashing a sampled query panicked; sample dropped");
        }
    }
}

/// Propagates a task's panic. Returns `ShutDown` if the task was cancelled instead, which means
/// that its runtime shut down.
pub(super) fn task_failure(error: JoinError) -> FleetError {
    match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(_) => IngestError::ShutDown.into(),
    }
}
