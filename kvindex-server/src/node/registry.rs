//! The registered workers, and where each registration came from. Only Raft log entries and
//! imported snapshots change them.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use kvindex_core::ids::Registration;
use kvindex_core::internal::StreamRef;
use kvindex_core::{DpRank, StreamId, WorkerId};

use super::block_sizes::BlockSizes;
use super::stream_budget::StreamLimitError;
use super::stream_costs::StreamTotals;
use kvindex_engines::workers::{AllowedPairs, CheckedWorker, PairCheck, WorkerDefinition};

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
    #[serde(default)]
    pub registration: Registration,
    /// Whether routers must send no new requests to the worker. A changed definition keeps this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drained: bool,
}

impl RegisteredWorker {
    /// Returns true if the worker must get no new requests, because it is drained or its pod is not
    /// ready.
    pub(crate) fn is_withdrawn(&self) -> bool {
        self.drained || self.definition.pod_unready
    }

    pub(super) fn for_pair_check(&self) -> CheckedWorker<'_> {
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
    pub(crate) fn can_keep_streams(&self, definition: &WorkerDefinition) -> bool {
        let known = &self.definition;
        known.keeps_blocks_under(definition)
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
    /// The worker's event streams exceed a limit.
    #[error(transparent)]
    TooManyStreams(#[from] StreamLimitError),
}

/// Where the ranks of a worker serve requests.
#[derive(Debug)]
pub(super) struct WorkerAddresses {
    worker: Option<String>,
    /// Maps each rank to its address, if that differs from the worker's. Empty if the definition
    /// has no rank other than 0.
    pub(super) ranks: BTreeMap<DpRank, Option<String>>,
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
    pub(super) fn get(&self, rank: DpRank) -> Option<&str> {
        let own = self.ranks.get(&rank).and_then(Option::as_deref);
        own.or(self.worker.as_deref())
    }
}

#[derive(Debug, Default)]
pub(super) struct Registry {
    workers: BTreeMap<WorkerId, RegisteredWorker>,
    /// Streams that have a source: an endpoint that kvindex subscribes to. Kept as a hash set,
    /// because a query looks up every stream in its result.
    with_source: hashbrown::HashSet<StreamId>,
    /// Workers reported as drained, including those of terminating pods. Kept as a hash set,
    /// because a query looks up every worker in its result.
    drained: hashbrown::HashSet<WorkerId>,
    /// The addresses of each worker. Kept as a hash map, for the same reason.
    addresses: hashbrown::HashMap<WorkerId, WorkerAddresses>,
    /// The P/D pairs of `workers`, computed on the first use after a change.
    allowed_pairs: OnceLock<Arc<AllowedPairs>>,
    pub(super) block_sizes: BlockSizes,
    pub(super) stream_totals: StreamTotals,
    /// Counter that is incremented on every change.
    pub(super) version: u64,
}

impl Registry {
    pub(super) fn get(&self, worker: &WorkerId) -> Option<&RegisteredWorker> {
        self.workers.get(worker)
    }

    /// Inserts a worker, and returns its previous entry.
    pub(super) fn insert(&mut self, worker: RegisteredWorker) -> Option<RegisteredWorker> {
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
    pub(super) fn remove(&mut self, worker: &WorkerId) -> Option<RegisteredWorker> {
        self.version += 1;
        self.allowed_pairs.take();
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

    pub(super) fn all(&self) -> impl ExactSizeIterator<Item = &RegisteredWorker> {
        self.workers.values()
    }

    /// Returns which workers may form P/D pairs. O(workers) after a change, and O(1) otherwise.
    pub(super) fn allowed_pairs(&self) -> Arc<AllowedPairs> {
        let pairs = self.allowed_pairs.get_or_init(|| {
            let check = PairCheck::new(self.all().map(RegisteredWorker::for_pair_check));
            Arc::new(check.into_allowed_pairs())
        });
        Arc::clone(pairs)
    }

    pub(super) fn addresses(&self, worker: &WorkerId) -> Option<&WorkerAddresses> {
        self.addresses.get(worker)
    }

    /// Returns a stream's rank, or its worker's first rank if the worker does not have that one.
    pub(super) fn defined_rank(&self, stream: StreamRef<'_>) -> DpRank {
        let ranks = self
            .addresses(stream.worker)
            .map(|addresses| &addresses.ranks);
        let other_ranks = ranks.filter(|ranks| !ranks.contains_key(&stream.dp_rank));
        let first = other_ranks.and_then(|ranks| ranks.keys().next().copied());
        first.unwrap_or(stream.dp_rank)
    }

    /// Returns the address of a rank if it differs from its worker's.
    pub(super) fn rank_address(&self, stream: StreamRef<'_>) -> Option<String> {
        self.addresses(stream.worker)?
            .ranks
            .get(&stream.dp_rank)?
            .clone()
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
    streams.iter().map(|source| StreamId {
        worker: spec.id.clone(),
        dp_rank: source.dp_rank,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_are_kept_until_the_registry_changes() {
        let mut registry = Registry::default();
        let first = registry.allowed_pairs();
        assert!(Arc::ptr_eq(&first, &registry.allowed_pairs()));
        registry.remove(&WorkerId::new("a").unwrap());
        assert!(!Arc::ptr_eq(&first, &registry.allowed_pairs()));
    }
}
