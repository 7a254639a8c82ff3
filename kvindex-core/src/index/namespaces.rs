//! Interns namespaces as numbers, and looks up the namespaces that a query for one model must
//! search.
//!
//! Engines choose adapter names freely, so a namespace exists only while an owner uses it, and each
//! worker may use a limited number. The limits are per worker, so that the effect of a command
//! never depends on another worker. Numbers of freed namespaces are reused.
//!
//! A limit for each tenant would depend on the order in which the shards apply their commands, so
//! nodes could differ. With a limit for each stream, one engine with several ranks could exceed the
//! number of block sizes that a query hashes for, and so fail its model's queries.
//!
//! The command that ends a namespace's last use also frees it. Freeing only at the limit would make
//! one stored block wait for a search through all namespaces. Imports do not check the limit,
//! because a node must be able to hold what another node holds.

use hashbrown::HashTable;
use smallvec::{SmallVec, smallvec};
use std::collections::BTreeSet;
use std::hash::BuildHasher;

use super::checksum;
use crate::containers::Map;
use crate::containers::seeds::MapState;
use crate::hash::HashScheme;
use crate::heap::{allocated, btree_bytes, is_oversized, vec_bytes};
use crate::invariant::BrokenInvariant;
use crate::limits::{MAX_HASHINGS_PER_WORKER, MAX_NAMESPACES_PER_WORKER};
use crate::namespace::Namespace;
use crate::tree::run::NamespaceId;

/// Serial number of a worker's registration within one index. Never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct WorkerSerial(pub(crate) u32);

/// The tenant, model and adapter of a namespace. A query searches all namespaces with the same key;
/// they differ in block size and hash scheme.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct NamespaceKey<'a> {
    pub(crate) tenant: &'a str,
    pub(crate) model: &'a str,
    pub(crate) lora: Option<&'a str>,
}

impl<'a> NamespaceKey<'a> {
    pub(crate) fn from_namespace(namespace: &'a Namespace) -> Self {
        Self {
            tenant: &namespace.tenant,
            model: &namespace.model,
            lora: namespace.lora.as_deref(),
        }
    }
}

#[derive(Debug)]
struct NamespaceEntry {
    namespace: Namespace,
    digest: u64,
    /// Number of workers that use the namespace.
    workers: u32,
}

/// Numbers of all namespaces with the same key, ordered by namespace; never empty.
type NamespaceIds = SmallVec<[NamespaceId; 4]>;

/// All namespaces of an index. Indexing panics if the number is free.
#[derive(Debug, Default)]
pub(crate) struct Namespaces {
    /// Namespaces by number; `None` if the number is free. The last entry is in use.
    entries: Vec<Option<NamespaceEntry>>,
    /// Free numbers. The lowest one is used first, so that the table can shrink.
    free: BTreeSet<u32>,
    by_key: HashTable<NamespaceIds>,
    hasher: MapState,
    /// How many owners of a worker use a namespace; never 0.
    owners: Map<(WorkerSerial, NamespaceId), usize>,
    /// How many namespaces a worker uses; never 0.
    per_worker: Map<WorkerSerial, usize>,
    /// Namespaces that were created or lost their last user since
    /// [`free_unused`](Self::free_unused) ran.
    maybe_unused: Vec<NamespaceId>,
    /// Memory of all tenant, model and adapter names, in bytes.
    name_bytes: usize,
}

impl Namespaces {
    /// Returns the number of the namespace in which a worker is about to store blocks, creating the
    /// namespace if needed. Returns `None` if the worker would exceed its namespace limits.
    pub(crate) fn get_or_insert(
        &mut self,
        worker: WorkerSerial,
        key: NamespaceKey<'_>,
        block_size: u32,
        scheme: HashScheme,
    ) -> Option<NamespaceId> {
        let used = self
            .with_key(key)
            .iter()
            .filter(|id| self.owners.contains_key(&(worker, **id)));
        if let Some(id) = used
            .clone()
            .find(|id| self.has_hashing(**id, block_size, scheme))
        {
            return Some(*id);
        }
        let has_capacity = used.count() < MAX_HASHINGS_PER_WORKER
            && self
                .per_worker
                .get(&worker)
                .is_none_or(|count| *count < MAX_NAMESPACES_PER_WORKER);
        has_capacity.then(|| self.intern(key, block_size, scheme))
    }

    /// Returns the number of a namespace, creating the namespace if needed. The caller must add a
    /// user before [`free_unused`](Self::free_unused) runs again.
    pub(crate) fn intern(
        &mut self,
        key: NamespaceKey<'_>,
        block_size: u32,
        scheme: HashScheme,
    ) -> NamespaceId {
        if let Some(id) = self
            .with_key(key)
            .iter()
            .find(|id| self.has_hashing(**id, block_size, scheme))
        {
            return *id;
        }
        let tenant = key.tenant.into();
        let model = key.model.into();
        let lora = key.lora.map(Into::into);
        let namespace = Namespace {
            tenant,
            model,
            lora,
            block_size,
            scheme,
        };
        self.name_bytes += name_bytes(&namespace);
        let id = NamespaceId(self.free.pop_first().unwrap_or(self.entries.len() as u32));
        if id.0 as usize == self.entries.len() {
            self.entries.push(None);
        }
        // Order by namespace rather than creation time, because queries return the first of several
        // equally long matches.
        let at = self
            .with_key(key)
            .partition_point(|other| self[*other] < namespace);
        let Self {
            entries,
            by_key,
            hasher,
            ..
        } = self;
        let digest = checksum::hash_record(&namespace);
        entries[id.0 as usize] = Some(NamespaceEntry {
            namespace,
            digest,
            workers: 0,
        });
        let hash = hasher.hash_one(key);
        match by_key.find_mut(hash, |ids| common_key(entries, ids) == key) {
            Some(ids) => ids.insert(at, id),
            None => {
                _ = by_key.insert_unique(hash, smallvec![id], |ids| {
                    hasher.hash_one(common_key(entries, ids))
                });
            }
        }
        self.maybe_unused.push(id);
        id
    }

    fn has_hashing(&self, id: NamespaceId, block_size: u32, scheme: HashScheme) -> bool {
        (self[id].block_size, self[id].scheme) == (block_size, scheme)
    }

    /// Records that one more owner of a worker uses a namespace.
    pub(crate) fn add_user(&mut self, id: NamespaceId, worker: WorkerSerial) {
        if increment(&mut self.owners, (worker, id)) {
            increment(&mut self.per_worker, worker);
            self.entry_mut(id).workers += 1;
        }
    }

    /// Records that an owner of a worker no longer uses a namespace.
    pub(crate) fn remove_user(&mut self, id: NamespaceId, worker: WorkerSerial) {
        if decrement(&mut self.owners, (worker, id)) {
            decrement(&mut self.per_worker, worker);
            self.entry_mut(id).workers -= 1;
            self.maybe_unused.push(id);
        }
    }

    /// Frees the namespaces without users, and passes them to `on_freed`. O(uses that ended since
    /// the last call).
    #[inline]
    pub(crate) fn free_unused(&mut self, mut on_freed: impl FnMut(&Namespace)) {
        for id in std::mem::take(&mut self.maybe_unused) {
            if self.entry(id).is_some_and(|entry| entry.workers == 0) {
                on_freed(&self[id]);
                self.free(id);
            }
        }
    }

    fn free(&mut self, id: NamespaceId) {
        self.name_bytes -= name_bytes(&self[id]);
        let Self {
            entries,
            free,
            by_key,
            hasher,
            ..
        } = self;
        let hash = hasher.hash_one(common_key(entries, &[id]));
        if let Ok(mut ids) = by_key.find_entry(hash, |ids| ids.contains(&id)) {
            ids.get_mut().retain(|other| *other != id);
            if ids.get().is_empty() {
                ids.remove();
            }
        }
        entries[id.0 as usize] = None;
        free.insert(id.0);
        while entries.pop_if(|last| last.is_none()).is_some() {
            free.remove(&(entries.len() as u32));
        }
        if is_oversized(entries.len(), entries.capacity()) {
            entries.shrink_to(entries.len() * 2);
        }
        if is_oversized(by_key.len(), by_key.capacity()) {
            by_key.shrink_to(by_key.len() * 2, |ids| {
                hasher.hash_one(common_key(entries, ids))
            });
        }
    }

    /// Returns all namespaces of one tenant, model and adapter.
    pub(crate) fn with_key(&self, key: NamespaceKey<'_>) -> &[NamespaceId] {
        let ids = self.by_key.find(self.hasher.hash_one(key), |ids| {
            common_key(&self.entries, ids) == key
        });
        ids.map_or(&[], SmallVec::as_slice)
    }

    fn entry(&self, id: NamespaceId) -> Option<&NamespaceEntry> {
        self.entries.get(id.0 as usize)?.as_ref()
    }

    fn entry_mut(&mut self, id: NamespaceId) -> &mut NamespaceEntry {
        self.entries[id.0 as usize]
            .as_mut()
            .unwrap_or_else(|| freed(id))
    }

    /// Returns a hash of the namespace that is the same on every replica.
    pub(crate) fn digest(&self, id: NamespaceId) -> u64 {
        self.entry(id).unwrap_or_else(|| freed(id)).digest
    }

    /// Returns all namespaces, ordered by number.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (NamespaceId, &Namespace)> {
        (0..)
            .zip(&self.entries)
            .filter_map(|(id, entry)| Some((NamespaceId(id), &entry.as_ref()?.namespace)))
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.name_bytes
            + vec_bytes::<Option<NamespaceEntry>>(self.entries.capacity())
            + btree_bytes::<u32, ()>(self.free.len())
            + allocated(self.by_key.allocation_size())
            + allocated(self.owners.allocation_size())
            + allocated(self.per_worker.allocation_size())
    }

    /// Checks the namespaces and their counters against `uses`, which yields one item for each
    /// owner and namespace that it uses.
    pub(crate) fn check(
        &self,
        uses: impl Iterator<Item = (WorkerSerial, NamespaceId)>,
    ) -> Result<(), BrokenInvariant> {
        let mut owners = Map::default();
        let mut per_worker = Map::default();
        let mut workers = Map::default();
        for (worker, id) in uses {
            if increment(&mut owners, (worker, id)) {
                increment(&mut per_worker, worker);
                increment(&mut workers, id);
            }
        }
        let counted = self
            .iter()
            .filter_map(|(id, _)| Some((id, self.entry(id)?.workers as usize)));
        let agree =
            owners == self.owners && per_worker == self.per_worker && workers == counted.collect();
        agree.then_some(()).ok_or_else(|| {
            BrokenInvariant("a namespace is unused, or its users are counted wrongly".to_owned())
        })
    }
}

impl std::ops::Index<NamespaceId> for Namespaces {
    type Output = Namespace;

    fn index(&self, id: NamespaceId) -> &Namespace {
        &self.entry(id).unwrap_or_else(|| freed(id)).namespace
    }
}

#[cold]
fn freed(id: NamespaceId) -> ! {
    panic!("{id:?} was freed")
}

/// Increments a counter, where a missing entry means 0. Returns true if it was 0.
pub(crate) fn increment<K: Eq + std::hash::Hash>(counters: &mut Map<K, usize>, key: K) -> bool {
    let count = counters.entry(key).or_default();
    *count += 1;
    *count == 1
}

/// Decrements a counter, which must not be 0. Removes its entry and returns true if it reaches 0.
pub(crate) fn decrement<K: Copy + Eq + std::hash::Hash>(
    counters: &mut Map<K, usize>,
    key: K,
) -> bool {
    let count = counters
        .get_mut(&key)
        .expect("a use of a namespace ended twice");
    *count -= 1;
    if *count > 0 {
        return false;
    }
    counters.remove(&key);
    if is_oversized(counters.len(), counters.capacity()) {
        counters.shrink_to(2 * counters.len());
    }
    true
}

fn common_key<'a>(entries: &'a [Option<NamespaceEntry>], ids: &[NamespaceId]) -> NamespaceKey<'a> {
    NamespaceKey::from_namespace(
        &entries[ids[0].0 as usize]
            .as_ref()
            .unwrap_or_else(|| freed(ids[0]))
            .namespace,
    )
}

fn name_bytes(namespace: &Namespace) -> usize {
    let lora = namespace
        .lora
        .as_ref()
        .map_or(0, |lora| allocated(16 + lora.len()));
    allocated(16 + namespace.tenant.len()) + allocated(16 + namespace.model.len()) + lora
}
