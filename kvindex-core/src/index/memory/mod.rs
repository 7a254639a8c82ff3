//! Memory use of an index, per tenant and per namespace. The allocator's overhead is included, because it is
//! significant with many small runs. O(workers + owners): the sizes of runs and engine hashes are updated with every
//! change.

pub(crate) mod ages;
pub(crate) mod ancestors;
pub(crate) mod eviction;
pub(crate) mod eviction_order;
pub(crate) mod eviction_plan;
pub(crate) mod fairness;

use std::collections::BTreeMap;
use std::mem::size_of_val;

use crate::index::engine_hashes::shared::{HashDomain, SharedHashes};
use crate::index::memory::ancestors::Ancestors;
use crate::index::reader::IndexReader;
use crate::index::tree::Run;
use crate::index::view::View;
use crate::index::workers::Owner;
use crate::index::{Index, Stream};
use crate::worker::WorkerSpec;

/// Memory use of an index; see [`IndexReader::usage`](crate::IndexReader::usage).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Usage {
    /// Total memory in bytes; the same as [`IndexStats::bytes`](crate::IndexStats::bytes). The sum of `overhead` and
    /// the tenants' bytes.
    pub bytes: usize,
    /// Bytes that belong to no tenant: the journal, and unused capacity of tables.
    pub overhead: usize,
    /// Memory use by tenant, ordered by name.
    pub tenants: Vec<TenantUsage>,
}

/// Memory use of one tenant.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TenantUsage {
    /// Name of the tenant.
    pub tenant: String,
    /// (Block, owner) entries of its workers.
    pub entries: usize,
    /// Bytes of the runs in its namespaces, and of its workers' data.
    pub bytes: usize,
}

/// Returns the bytes that an allocation of this size takes from the system: glibc adds 8, rounds up to 16, and takes at
/// least 32.
pub(crate) fn allocated(bytes: usize) -> usize {
    if bytes == 0 { 0 } else { ((bytes + 8).next_multiple_of(16)).max(32) }
}

/// Returns the memory of a vector with this capacity, in bytes.
pub(crate) fn vec_bytes<T>(capacity: usize) -> usize {
    allocated(capacity * size_of::<T>())
}

/// Returns the approximate memory of a B-tree, in bytes: nodes of eleven entries, two thirds full if there are several.
pub(crate) fn tree_bytes<K, V>(len: usize) -> usize {
    let nodes = if len <= 11 { len.min(1) } else { len / 7 };
    nodes * allocated(11 * (size_of::<K>() + size_of::<V>()) + 16)
}

/// Returns the memory of a worker's description, in bytes.
pub(crate) fn spec_bytes(spec: &WorkerSpec) -> usize {
    let optional = [&spec.engine_version, &spec.address, &spec.service, &spec.role, &spec.pd_group];
    let optional = optional.into_iter().flatten().map(|text| allocated(text.capacity()));
    let pod = spec.pod.iter().flat_map(|pod| [&pod.namespace, &pod.name, &pod.uid]);
    let labels = spec.labels.iter().flat_map(|(key, value)| [key, value]);
    let texts = [&spec.model, &spec.tenant].into_iter().chain(pod).chain(labels);
    allocated(16 + size_of_val(spec))
        + allocated(16 + spec.id.as_str().len())
        + texts.map(|text| allocated(text.capacity())).sum::<usize>()
        + optional.sum::<usize>()
        + tree_bytes::<String, String>(spec.labels.len())
        + allocated(size_of_val(spec.groups.as_slice()))
}

impl<'i> IndexReader<'i> {
    /// Returns the memory use, accurate to a few per cent. O(workers + owners).
    #[must_use]
    pub fn usage(&self) -> Usage {
        let mut tenants: BTreeMap<&str, TenantUsage> = BTreeMap::new();
        self.add_runs(&mut tenants);
        self.add_shared_hashes(&mut tenants);
        for worker in self.registry().workers() {
            tenants.entry(&worker.spec.tenant).or_default().bytes += spec_bytes(&worker.spec);
        }
        for (_, owner) in self.registry().owners() {
            let Some(stream) = self.registry().stream(owner.stream) else { continue };
            let tenant = tenants.entry(&stream.spec.tenant).or_default();
            tenant.bytes += owner.heap_bytes() + size_of::<Owner>();
            tenant.entries += owner.blocks.len();
        }
        let named = |(name, usage): (&str, TenantUsage)| TenantUsage { tenant: name.to_owned(), ..usage };
        let tenants: Vec<TenantUsage> = tenants.into_iter().map(named).collect();
        let (bytes, attributed) = (self.bytes(), tenants.iter().map(|tenant| tenant.bytes).sum());
        Usage { bytes, overhead: bytes.saturating_sub(attributed), tenants }
    }

    /// Adds the memory of each tenant's runs, and their part of the tables that contain all runs.
    fn add_runs(&self, tenants: &mut BTreeMap<&'i str, TenantUsage>) {
        let tree = self.tree();
        let heads = tree.heads_bytes() / tree.run_count().max(1);
        let each =
            size_of::<Run>() + SharedHashes::RUN_BYTES + size_of::<u32>() + size_of::<Ancestors>() + heads;
        for (namespace_id, namespace) in (0u32..).zip(self.namespaces().by_number()) {
            let Some(namespace) = namespace else { continue };
            let size = tree.sizes().of(namespace_id);
            tenants.entry(&namespace.tenant).or_default().bytes += size.bytes + size.runs * each;
        }
    }

    /// Adds the memory of each tenant's shared hashes, and their part of the table that finds them.
    fn add_shared_hashes(&self, tenants: &mut BTreeMap<&'i str, TenantUsage>) {
        let shared_hashes = &self.index().shared_hashes;
        let mut domains: Vec<(&str, &str)> =
            self.namespaces().all().map(|namespace| (&*namespace.tenant, &*namespace.model)).collect();
        domains.sort_unstable();
        domains.dedup();
        for (tenant, model) in domains {
            tenants.entry(tenant).or_default().bytes +=
                shared_hashes.domain_bytes(HashDomain::of(tenant, model));
        }
    }

    /// Returns the memory of the whole index, in bytes. O(workers + owners).
    #[must_use]
    pub fn bytes(&self) -> usize {
        let index = self.index();
        let owners = self.registry().owners().map(|(_, owner)| owner.heap_bytes());
        size_of::<Index>()
            + allocated(size_of::<View>() + 64)
            + self.tree().heap_bytes()
            + self.namespaces().heap_bytes()
            + index.view.slots.heap_bytes()
            + index.shared_hashes.heap_bytes()
            + allocated(self.journal().heap_bytes())
            + self.ages().heap_bytes()
            + self.ancestors().heap_bytes()
            + vec_bytes::<u64>(index.chain_buffer.capacity())
            + self.registry().heap_bytes()
            + owners.sum::<usize>()
    }
}

impl Owner {
    fn heap_bytes(&self) -> usize {
        self.blocks.heap_bytes() + tree_bytes::<u32, ()>(self.runs.len())
    }
}

impl Stream {
    pub(crate) fn heap_bytes(&self) -> usize {
        vec_bytes::<u32>(self.slots.capacity())
            + vec_bytes::<crate::index::Incident>(self.incidents.capacity())
            + self.groups.heap_bytes()
            + self.report_mode.heap_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_allocations_take_at_least_thirty_two_bytes() {
        assert_eq!([0, 1, 24, 25, 40, 41].map(allocated), [0, 32, 32, 48, 48, 64]);
    }
}
