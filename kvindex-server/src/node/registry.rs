//! The registered workers and their sources. Only [`Node::apply_change`] and imported snapshots change them.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

use kvindex_core::ids::{Registration, StreamRef};
use kvindex_core::{Command, StreamId, WorkerId};

use super::Node;
use super::block_sizes::BlockSizes;
use crate::workers::WorkerDefinition;

/// Source of a registration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WorkerOrigin {
    /// The configuration file. The worker is removed when it is removed from the file. A node without a peer port also
    /// removes it if the file changed while the node was down. Others do not, because the files of their peers may list
    /// different workers.
    Static,
    /// A call of the API.
    Registered,
    /// Discovery. The worker is removed when it is no longer found.
    Discovered,
}

/// A registered worker.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RegisteredWorker {
    /// Definition of the worker.
    pub definition: WorkerDefinition,
    /// Source of the registration.
    pub origin: WorkerOrigin,
    /// Log entry of the last change after which the worker's streams had to be resubscribed.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub since: u64,
    /// Number of the change that registered the worker, as in the index. Events of another registration of the worker
    /// are ignored.
    #[serde(default)]
    pub registration: Registration,
    /// Whether routers must send no new requests to the worker. A changed definition keeps this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drained: bool,
}

impl RegisteredWorker {
    /// Returns true if the streams can continue with the new definition, because only descriptive fields differ.
    pub(super) fn can_keep_streams(&self, definition: &WorkerDefinition) -> bool {
        let known = &self.definition;
        known.keeps_blocks_of(definition)
            && known.gap_policy == definition.gap_policy
            && known.hash_profile == definition.hash_profile
    }
}

#[allow(clippy::trivially_copy_pass_by_ref)] // serde's signature
fn is_zero(since: &u64) -> bool {
    *since == 0
}

/// Result of a registration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Registered {
    /// The worker was not registered before.
    Created,
    /// The worker was already registered with the same definition.
    Unchanged,
    /// The definition of the worker was replaced.
    Replaced,
}

/// Why a worker was not registered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RegisterError {
    /// The worker is registered with another definition.
    #[error(
        "{worker} is already registered with another definition ({}); set replace to change it",
        .differences.join("; ")
    )]
    Differs {
        /// The worker.
        worker: WorkerId,
        /// One sentence for each field that differs.
        differences: Vec<String>,
    },
    /// The limit of registered workers is reached.
    #[error("{limit} workers are registered, which is the limit (limits.max_workers)")]
    TooMany {
        /// The limit.
        limit: usize,
    },
}

#[derive(Debug, Default)]
pub(super) struct Registry {
    workers: BTreeMap<WorkerId, RegisteredWorker>,
    /// Streams that have a source. A query looks up every stream of its answer.
    with_source: hashbrown::HashSet<StreamId>,
    /// The drained workers, for the same reason.
    drained: hashbrown::HashSet<WorkerId>,
    block_sizes: BlockSizes,
}

impl Registry {
    pub(super) fn get(&self, worker: &WorkerId) -> Option<&RegisteredWorker> {
        self.workers.get(worker)
    }

    /// Returns the worker's previous entry.
    pub(super) fn insert(&mut self, worker: RegisteredWorker) -> Option<RegisteredWorker> {
        let before = self.remove(&worker.definition.spec.id);
        self.block_sizes.add(&worker.definition);
        self.with_source.extend(sourced_streams(&worker));
        self.drained.extend(worker.drained.then(|| worker.definition.spec.id.clone()));
        self.workers.insert(worker.definition.spec.id.clone(), worker);
        before
    }

    /// Returns the removed entry.
    pub(super) fn remove(&mut self, worker: &WorkerId) -> Option<RegisteredWorker> {
        let known = self.workers.remove(worker)?;
        self.drained.remove(worker);
        self.block_sizes.remove(&known.definition);
        for stream in sourced_streams(&known) {
            self.with_source.remove(&stream);
        }
        Some(known)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &RegisteredWorker> {
        self.workers.values()
    }

    pub(super) fn is_drained(&self, worker: &WorkerId) -> bool {
        self.drained.contains(worker)
    }

    /// Returns true if the worker has a source for this stream, so that kvindex subscribes to it.
    pub(super) fn has_source(&self, stream: StreamRef<'_>) -> bool {
        self.with_source.contains(&stream)
    }
}

fn sourced_streams(worker: &RegisteredWorker) -> impl Iterator<Item = StreamId> {
    let WorkerDefinition { spec, streams, .. } = &worker.definition;
    streams.iter().map(|source| StreamId { worker: spec.id.clone(), dp_rank: source.dp_rank })
}

impl Node {
    /// Returns the source of a worker's registration if the worker is registered with exactly this definition.
    pub(super) fn origin_if_defined_as(&self, definition: &WorkerDefinition) -> Option<WorkerOrigin> {
        let registry = self.registry.read();
        registry
            .get(&definition.spec.id)
            .filter(|known| known.definition == *definition)
            .map(|known| known.origin)
    }

    /// Resolves when a worker has been registered, changed or removed since the last call. Only for one caller.
    pub(crate) async fn workers_changed(&self) {
        self.registry_changed.notified().await;
    }

    /// Registers a worker in the index with `number`, or updates its definition if it is registered. Returns its
    /// registration number.
    pub(super) fn register_in_index(
        &self,
        definition: &WorkerDefinition,
        number: Registration,
    ) -> Registration {
        self.apply(&[Command::Register(Box::new(definition.spec.clone()), number)]);
        self.index.load().registration(&definition.spec.id).unwrap_or(number)
    }

    /// Checks the limit of workers for a registration while `pending` other workers are being registered.
    ///
    /// # Errors
    /// Returns an error if the limit is reached.
    pub(crate) fn check_worker_limit(&self, worker: &WorkerId, pending: usize) -> Result<(), RegisterError> {
        let registry = self.registry.read();
        if registry.get(worker).is_none() && registry.workers.len() + pending >= self.max_workers {
            return Err(RegisterError::TooMany { limit: self.max_workers });
        }
        Ok(())
    }

    /// Removes a worker and its blocks. Returns false if it was not registered.
    pub(super) fn remove_worker(&self, worker: &WorkerId) -> bool {
        self.apply(&[Command::Unregister { worker: worker.clone() }]);
        let known = self.registry.write().remove(worker);
        self.registry_changed.notify_one();
        known.iter().for_each(|known| self.drop_unused_stats(known));
        known.is_some()
    }

    /// Stores the entry of a worker.
    pub(super) fn store_worker(&self, worker: RegisteredWorker) {
        self.count_hits_of(&worker);
        let before = self.registry.write().insert(worker);
        self.registry_changed.notify_one();
        before.iter().for_each(|before| self.drop_unused_stats(before));
    }

    /// Drops the statistics of a removed worker's tenant and model if it was their last worker. Call it after the
    /// worker's blocks are removed from the index.
    pub(super) fn drop_unused_stats(&self, former: &RegisteredWorker) {
        self.stop_counting_hits_of(&former.definition.spec);
        let (tenant, model) = (&former.definition.spec.tenant, &former.definition.spec.model);
        let (has_tenant, has_model) = {
            let sizes = &self.registry.read().block_sizes;
            (sizes.has_tenant(tenant), !sizes.of(tenant, model).is_empty())
        };
        if !has_model {
            self.hits.mark_unused(tenant, model, super::unix_ms());
        }
        if !has_tenant {
            self.hot.forget_tenant(tenant);
            self.metrics.forget_tenant(tenant);
        } else if !has_model {
            self.hot.forget_model(tenant, model);
        }
    }

    /// Returns a registered worker.
    #[must_use]
    pub fn registered_worker(&self, worker: &WorkerId) -> Option<RegisteredWorker> {
        self.registry.read().get(worker).cloned()
    }

    /// Returns true if the worker is registered.
    pub(crate) fn is_registered(&self, worker: &WorkerId) -> bool {
        self.registry.read().get(worker).is_some()
    }

    /// Returns the tenant of a registered worker.
    pub(crate) fn tenant_of(&self, worker: &WorkerId) -> Option<String> {
        self.registry.read().get(worker).map(|known| known.definition.spec.tenant.clone())
    }

    /// Returns the number of registered workers of a tenant.
    pub(crate) fn tenant_worker_count(&self, tenant: &str) -> usize {
        self.registry.read().all().filter(|known| known.definition.spec.tenant == tenant).count()
    }

    /// Calls `visit` for every registered worker, without copying. `visit` must not access the locked registry.
    pub(crate) fn for_each_worker(&self, mut visit: impl FnMut(&WorkerDefinition)) {
        self.registry.read().all().for_each(|known| visit(&known.definition));
    }

    /// Returns the distinct block sizes with which a tenant's workers of a model were registered; `None` for workers
    /// without one. Empty if there is no worker.
    pub(crate) fn block_sizes(&self, tenant: &str, model: &str) -> Vec<Option<u32>> {
        self.registry.read().block_sizes.of(tenant, model)
    }

    /// Returns every registered worker, sorted by id.
    #[must_use]
    pub fn registered_workers(&self) -> Vec<RegisteredWorker> {
        self.registry.read().all().cloned().collect()
    }
}
