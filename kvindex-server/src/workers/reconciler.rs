//! Applies worker changes from discovery and from the configuration file. A worker that cannot be
//! changed does not block the others.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use kvindex_core::WorkerId;
use kvindex_core::replication::{Role, ShardId};

use crate::cluster::{Cluster, ClusterError, WorkerError};
use crate::node::{IfDifferent, Node, RegisteredWorker, WorkerOrigin};
use kvindex_engines::workers::{EngineField, WorkerDefinition};

/// Maximum number of concurrent changes. Each waits for a Raft quorum, and concurrent changes share
/// the round trips.
const MAX_CONCURRENT_CHANGES: usize = 64;
/// Time limit for this node to catch up with the Raft log of a worker's shard.
pub(super) const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);
/// The leader of this shard runs discovery.
const DISCOVERY_SHARD: ShardId = ShardId(0);
/// Failure reason when another worker still uses the endpoint.
const ENDPOINT_IN_USE: &str = "deferred: the previous worker at this address is still registered";
/// Failure reason when another change in the same shard has just failed.
const SHARD_UNAVAILABLE: &str = "deferred: the worker's shard does not accept changes";

/// Registers and unregisters workers through the cluster.
#[derive(Debug, Clone)]
pub(crate) struct Reconciler {
    node: Arc<Node>,
    cluster: Arc<Cluster>,
}

/// Workers to remove, and workers to register afterwards.
#[derive(Debug, Clone)]
pub(crate) struct Changeset {
    pub(crate) unregister: Vec<WorkerRemoval>,
    pub(crate) register: Vec<WorkerDefinition>,
    /// Source of the change.
    pub(crate) origin: WorkerOrigin,
}

/// A worker to remove, with its endpoints.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WorkerRemoval {
    pub(crate) worker: WorkerId,
    pub(crate) endpoints: BTreeSet<String>,
}

impl WorkerRemoval {
    pub(crate) fn from_definition(definition: &WorkerDefinition) -> Self {
        Self {
            worker: definition.spec.id.clone(),
            endpoints: definition
                .streams
                .iter()
                .map(|stream| stream.endpoint.clone())
                .collect(),
        }
    }
}

/// Result of a [`Changeset`].
#[derive(Debug, Default)]
pub(crate) struct ChangesetResult {
    pub(crate) unregistered: usize,
    pub(crate) registered: usize,
    /// The failed changes, with the reason.
    pub(crate) failed: Vec<FailedChange>,
}

/// A change that failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FailedChange {
    pub(crate) worker: WorkerId,
    pub(crate) reason: String,
}

impl std::fmt::Display for FailedChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.worker, self.reason)
    }
}

impl Reconciler {
    pub(crate) fn new(node: Arc<Node>, cluster: Arc<Cluster>) -> Self {
        Self { node, cluster }
    }

    /// Returns true if this node runs discovery.
    pub(crate) fn runs_discovery(&self) -> bool {
        let status = self
            .cluster
            .replica()
            .and_then(|replica| replica.shard_status(DISCOVERY_SHARD));
        status.is_some_and(|status| status.role == Role::Leader)
    }

    pub(crate) fn node(&self) -> &Arc<Node> {
        &self.node
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub(crate) fn known_worker(&self, worker: &WorkerId) -> Option<WorkerDefinition> {
        self.node
            .registered_worker(worker)
            .map(|known| known.definition)
    }

    pub(crate) fn known_workers(&self) -> Vec<RegisteredWorker> {
        self.node.registered_workers()
    }

    /// Applies the changes: removals first, then registrations. A worker is not registered while a
    /// worker that could not be removed uses its endpoint: both would receive the events of one
    /// engine.
    pub(crate) async fn apply(&self, changeset: Changeset) -> ChangesetResult {
        let node = &*self.node;
        let cluster = &*self.cluster;
        let mut outcome = ChangesetResult::default();
        let failed_shards = FailedShards {
            cluster,
            shards: parking_lot::Mutex::default(),
        };
        let mut used_endpoints = BTreeSet::new();
        let removal = changeset
            .unregister
            .into_iter()
            .map(|removal| unregister(cluster, &failed_shards, removal));
        let mut removed = stream::iter(removal).buffer_unordered(MAX_CONCURRENT_CHANGES);
        while let Some(result) = removed.next().await {
            match result {
                Ok(was_known) => outcome.unregistered += usize::from(was_known),
                Err((removal, reason)) => {
                    outcome.failed.push(FailedChange {
                        worker: removal.worker,
                        reason,
                    });
                    used_endpoints.extend(removal.endpoints);
                }
            }
        }
        let mut additions = Vec::new();
        let mut new_workers = 0;
        for definition in changeset.register {
            let worker = &definition.spec.id;
            let is_free = definition
                .streams
                .iter()
                .all(|stream| !used_endpoints.contains(&stream.endpoint));
            // Check the worker limit here, one by one. Concurrent registrations would all see the
            // last slot as free.
            let refused = node
                .check_worker_limit(worker, new_workers)
                .err()
                .map(|error| error.to_string())
                .or_else(|| refused_ranks(node, &definition));
            let reason = if is_free {
                refused
            } else {
                Some(ENDPOINT_IN_USE.into())
            };
            match reason {
                None => {
                    node.reports().set_refusal(worker, None);
                    new_workers += usize::from(!node.is_registered(worker));
                    additions.push(register(
                        cluster,
                        &failed_shards,
                        definition,
                        changeset.origin,
                    ));
                }
                Some(reason) => outcome.failed.push(FailedChange {
                    worker: worker.clone(),
                    reason,
                }),
            }
        }
        let mut added = stream::iter(additions).buffer_unordered(MAX_CONCURRENT_CHANGES);
        while let Some(result) = added.next().await {
            match result {
                Ok(()) => outcome.registered += 1,
                Err(failure) => outcome.failed.push(failure),
            }
        }
        for FailedChange { worker, reason } in &outcome.failed {
            node.reports().set_refusal(worker, Some(reason.clone()));
        }
        outcome
    }
}

/// Returns an error message if a registered engine raised its reported number of ranks too far. A
/// new pod or address counts as a new registration, and is not checked.
fn refused_ranks(node: &Node, found: &WorkerDefinition) -> Option<String> {
    let known = node.registered_worker(&found.spec.id)?.definition;
    let reports_ranks =
        |worker: &WorkerDefinition| worker.from_engine.contains(&EngineField::Streams);
    let is_same_engine = match &found.spec.pod {
        Some(pod) => known.spec.pod.as_ref() == Some(pod),
        None => {
            known.spec.address == found.spec.address
                && reports_ranks(&known)
                && reports_ranks(found)
        }
    };
    if !is_same_engine {
        return None;
    }
    known
        .check_reported_ranks(found)
        .err()
        .map(|error| error.to_string())
}

/// Shards in which a change has failed for lack of a quorum. Each further change there would time
/// out too.
struct FailedShards<'a> {
    cluster: &'a Cluster,
    shards: parking_lot::Mutex<BTreeSet<Option<ShardId>>>,
}

impl FailedShards<'_> {
    fn worker_shard(&self, worker: &WorkerId) -> Option<ShardId> {
        Some(self.cluster.replica()?.worker_shard(worker))
    }

    fn has(&self, worker: &WorkerId) -> bool {
        self.shards.lock().contains(&self.worker_shard(worker))
    }

    /// Marks the worker's shard as failed, unless the error is a refusal, which affects only this
    /// worker.
    fn record_error(&self, worker: &WorkerId, error: &ClusterError) {
        if !matches!(error, ClusterError::Refused(_)) {
            self.shards.lock().insert(self.worker_shard(worker));
        }
    }
}

async fn unregister(
    cluster: &Cluster,
    failed_shards: &FailedShards<'_>,
    removal: WorkerRemoval,
) -> Result<bool, (WorkerRemoval, String)> {
    if failed_shards.has(&removal.worker) {
        return Err((removal, SHARD_UNAVAILABLE.into()));
    }
    match cluster.unregister(removal.worker.clone()).await {
        Ok(was_known) => {
            // Wait until this node has applied the removal, because the registrations that follow
            // check the worker limit locally. If the removal were applied between the checks of two
            // new workers, the first would be rejected and the second would take the freed slot. A
            // timeout can be ignored, because a rejected worker is retried later.
            let _ = cluster
                .worker_barrier(&removal.worker, BARRIER_TIMEOUT)
                .await;
            Ok(was_known)
        }
        Err(error) => {
            failed_shards.record_error(&removal.worker, &error);
            Err((removal, error.to_string()))
        }
    }
}

async fn register(
    cluster: &Cluster,
    failed_shards: &FailedShards<'_>,
    definition: WorkerDefinition,
    origin: WorkerOrigin,
) -> Result<(), FailedChange> {
    let worker = definition.spec.id.clone();
    if failed_shards.has(&worker) {
        return Err(FailedChange {
            worker,
            reason: SHARD_UNAVAILABLE.into(),
        });
    }
    match cluster
        .register(definition, origin, IfDifferent::Replace)
        .await
    {
        Ok(_) => Ok(()),
        Err(error) => {
            if let WorkerError::Cluster(error) = &error {
                failed_shards.record_error(&worker, error);
            }
            Err(FailedChange {
                worker,
                reason: error.to_string(),
            })
        }
    }
}
