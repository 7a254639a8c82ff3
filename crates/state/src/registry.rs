//! The registered workers, and where each registration came from. Only Raft log entries and
//! imported snapshots change them.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

use kvindex_core::ids::Registration;
use kvindex_core::internal::{StreamRef, Version};
use kvindex_core::{DpRank, StreamId, WorkerId};

use super::block_sizes::BlockSizes;
use super::stream_counts::{StreamCounts, StreamTotals};
use kvindex_engines::workers::{CheckedWorker, WorkerDefinition};

/// Source of a registration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WorkerOrigin {
    /// The configuration file. The worker is removed when it is removed from the file. A node
    /// without a peer port also removes it if the file changed while the node was down. A node with
    /// a peer port keeps it in that case, because the files of its peers may list different
    /// workers.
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
    /// Log index of the last change after which the worker's event streams had to be resubscribed.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub since: u64,
    /// Log index of the change that registered the worker; the prefix index stores the same number.
    /// Events of another registration of the worker are ignored.
    pub registration: Registration,
    /// Whether routers must send no new requests to the worker. A changed definition keeps this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drained: bool,
}

impl RegisteredWorker {
    /// Returns true if the worker must get no new requests, because it is drained or its pod is not
    /// ready.
    pub fn is_withdrawn(&self) -> bool {
        self.drained || self.definition.pod_unready
    }

    /// Returns the worker as the check of P/D pairs reads it.
    pub fn for_pair_check(&self) -> CheckedWorker<'_> {
        CheckedWorker {
            definition: &self.definition,
            is_withdrawn: self.is_withdrawn(),
        }
    }

    /// Hashes this worker's snapshot encoding into the digest `before`, and returns the new digest.
    pub(super) fn add_to_digest(&self, before: u64) -> u64 {
        // Writing into memory does not fail.
        let stored = serde_json::to_vec(self).unwrap_or_default();
        xxhash_rust::xxh3::xxh3_64_with_seed(&stored, before)
    }

    /// Returns true if the worker's event subscriptions can continue under the new definition,
    /// because only descriptive fields differ. No other rule reopens a stream.
    pub fn can_keep_streams(&self, definition: &WorkerDefinition, version: Version) -> bool {
        let known = &self.definition;
        known.keeps_blocks_under(definition, version)
            && known.streams == definition.streams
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

/// Where the ranks of a worker serve requests.
#[derive(Debug)]
pub struct WorkerAddresses {
    worker: Option<String>,
    /// Maps each rank to its address, if that differs from the worker's. Empty if the definition
    /// has no rank other than 0.
    pub ranks: BTreeMap<DpRank, Option<String>>,
}

impl WorkerAddresses {
    fn new(definition: &WorkerDefinition) -> Self {
        let mut ranks = definition.ranks();
        if ranks.last() == Some(&DpRank(0)) {
            ranks.clear();
        }
        let with_address = |rank| (rank, definition.rank_address(rank));
        Self {
            worker: definition.spec.address.clone(),
            ranks: ranks.into_iter().map(with_address).collect(),
        }
    }

    /// Returns the address that serves a rank.
    pub fn get(&self, rank: DpRank) -> Option<&str> {
        let own = self.ranks.get(&rank).and_then(Option::as_deref);
        own.or(self.worker.as_deref())
    }
}

/// The registered workers, with the lookups that queries need.
#[derive(Debug, Default)]
pub struct Registry {
    workers: BTreeMap<WorkerId, RegisteredWorker>,
    /// Streams that have a source: an endpoint that kvindex subscribes to. Kept as a hash set,
    /// because a query looks up every stream in its result.
    with_source: hashbrown::HashSet<StreamId>,
    /// Workers reported as drained, including those of terminating pods. Kept as a hash set,
    /// because a query looks up every worker in its result.
    drained: hashbrown::HashSet<WorkerId>,
    /// The addresses of each worker. Kept as a hash map, for the same reason.
    addresses: hashbrown::HashMap<WorkerId, WorkerAddresses>,
    block_sizes: BlockSizes,
    stream_totals: StreamTotals,
    version: u64,
}

impl Registry {
    /// Returns a number that changes with every change of a worker.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the distinct block sizes with which a tenant's workers of a model were registered;
    /// `None` for workers without one. Empty if there is no worker.
    pub fn block_sizes(&self, tenant: &str, model: &str) -> Vec<Option<u32>> {
        self.block_sizes.get(tenant, model)
    }

    /// Returns the names of a tenant's models, in order.
    pub fn models(&self, tenant: &str) -> impl Iterator<Item = &String> {
        self.block_sizes.models(tenant)
    }

    /// Returns true if the tenant has a worker.
    pub fn has_tenant(&self, tenant: &str) -> bool {
        self.block_sizes.has_tenant(tenant)
    }

    /// Returns the ranks and streams of all workers. O(1).
    pub fn stream_counts(&self) -> StreamCounts {
        self.stream_totals.all
    }

    /// Returns the ranks and streams of a tenant's workers. O(1).
    pub fn tenant_stream_counts(&self, tenant: &str) -> StreamCounts {
        self.stream_totals.for_tenant(tenant)
    }

    /// Returns a registered worker.
    pub fn get(&self, worker: &WorkerId) -> Option<&RegisteredWorker> {
        self.workers.get(worker)
    }

    /// Inserts a worker, and returns its previous entry.
    pub fn insert(&mut self, worker: RegisteredWorker) -> Option<RegisteredWorker> {
        let before = self.remove(&worker.definition.spec.id);
        self.block_sizes.add(&worker.definition);
        self.stream_totals.add(&worker.definition);
        self.with_source.extend(sourced_streams(&worker));
        self.addresses.insert(
            worker.definition.spec.id.clone(),
            WorkerAddresses::new(&worker.definition),
        );
        if worker.drained || worker.definition.pod_terminating {
            self.drained.insert(worker.definition.spec.id.clone());
        }
        self.workers
            .insert(worker.definition.spec.id.clone(), worker);
        before
    }

    /// Removes a worker, and returns its entry.
    pub fn remove(&mut self, worker: &WorkerId) -> Option<RegisteredWorker> {
        self.version += 1;
        let known = self.workers.remove(worker)?;
        self.drained.remove(worker);
        self.addresses.remove(worker);
        self.block_sizes.remove(&known.definition);
        self.stream_totals.remove(&known.definition);
        for stream in sourced_streams(&known) {
            self.with_source.remove(&stream);
        }
        Some(known)
    }

    /// Returns all workers, sorted by id.
    pub fn all(&self) -> impl ExactSizeIterator<Item = &RegisteredWorker> {
        self.workers.values()
    }

    /// Returns the addresses of a worker's ranks.
    pub fn addresses(&self, worker: &WorkerId) -> Option<&WorkerAddresses> {
        self.addresses.get(worker)
    }

    /// Returns a stream's rank, or its worker's first rank if the worker does not have that one.
    pub fn defined_rank(&self, stream: StreamRef<'_>) -> DpRank {
        let ranks = self
            .addresses(stream.worker)
            .map(|addresses| &addresses.ranks);
        let other_ranks = ranks.filter(|ranks| !ranks.contains_key(&stream.dp_rank));
        let first = other_ranks.and_then(|ranks| ranks.keys().next().copied());
        first.unwrap_or(stream.dp_rank)
    }

    /// Returns the address of a rank if it differs from its worker's.
    pub fn rank_address(&self, stream: StreamRef<'_>) -> Option<String> {
        self.addresses(stream.worker)?
            .ranks
            .get(&stream.dp_rank)?
            .clone()
    }

    /// Returns true if the worker is drained, or its pod is terminating.
    pub fn is_drained(&self, worker: &WorkerId) -> bool {
        self.drained.contains(worker)
    }

    /// Returns true if the worker has a source for this stream, so that kvindex subscribes to it.
    pub fn has_source(&self, stream: StreamRef<'_>) -> bool {
        self.with_source.contains(&stream)
    }
}

fn sourced_streams(worker: &RegisteredWorker) -> impl Iterator<Item = StreamId> {
    let WorkerDefinition { spec, streams, .. } = &worker.definition;
    streams.iter().map(|source| StreamId {
        worker: spec.id.clone(),
        dp_rank: source.dp_rank,
    })
}
