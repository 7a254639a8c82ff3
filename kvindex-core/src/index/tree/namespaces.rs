//! Namespaces by number, and the lookup of all namespaces that a query for one model must search.
//!
//! Engines choose adapter names freely, so a namespace exists only while it is in use: while it contains a run, or
//! while there is a [`NamespaceRef`] to it. Blocks that wait for their parent have one, and owners of blocks that are
//! hashed by content only. The end of a use adds the namespace to [`ReleaseQueue`]; [`Index::free_namespaces`] frees
//! those that have no other use. Numbers of freed namespaces are reused.

use foldhash::fast::RandomState;
use hashbrown::{HashMap, HashTable};
use parking_lot::Mutex;
use smallvec::{SmallVec, smallvec};
use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use crate::index::Index;
use crate::index::memory::{allocated, tree_bytes, vec_bytes};
use crate::index::tree::NamespaceId;
use crate::limits::{MAX_NAMESPACES, MAX_NAMESPACES_PER_TENANT};
use crate::worker::{HashScheme, Namespace};

/// Maximum number of namespaces per tenant, model and adapter; they differ in block size and hash scheme. A query must
/// hash its prompt once for each.
const MAX_NAMESPACES_PER_KEY: usize = 64;

/// Maximum number of namespaces freed while readers wait, which takes some microseconds.
const MAX_FREED_PER_LOCK: usize = 16;

/// Tables up to this capacity are not shrunk.
const MIN_SHRINK_CAPACITY: usize = 64;

/// The tenant, model and adapter of a namespace. A query searches all namespaces with the same key; they differ in
/// block size and hash scheme.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct NamespaceKey<'a> {
    pub(crate) tenant: &'a str,
    pub(crate) model: &'a str,
    pub(crate) lora: Option<&'a str>,
}

impl<'a> NamespaceKey<'a> {
    fn of(namespace: &'a Namespace) -> Self {
        Self { tenant: &namespace.tenant, model: &namespace.model, lora: namespace.lora.as_deref() }
    }
}

/// Namespaces that were just created or lost a use, so that they may be unused. Clones share the list.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReleaseQueue(Arc<QueueState>);

#[derive(Debug, Default)]
struct QueueState {
    list: Mutex<Vec<NamespaceId>>,
    /// Set after each push. Lets a step skip the lock if the list is empty.
    is_pending: AtomicBool,
}

impl ReleaseQueue {
    pub(crate) fn push(&self, namespace_id: NamespaceId) {
        self.0.list.lock().push(namespace_id);
        self.0.is_pending.store(true, Ordering::Relaxed);
    }

    fn take(&self) -> Option<Vec<NamespaceId>> {
        self.0.is_pending.load(Ordering::Relaxed).then(|| {
            self.0.is_pending.store(false, Ordering::Relaxed);
            std::mem::take(&mut *self.0.list.lock())
        })
    }
}

/// Counted reference to a namespace. The namespace keeps its number while there is one.
#[derive(Debug, Clone)]
pub(crate) struct NamespaceRef(Arc<NamespaceRefInner>);

impl NamespaceRef {
    pub(crate) fn id(&self) -> NamespaceId {
        self.0.namespace_id
    }
}

#[derive(Debug)]
struct NamespaceRefInner {
    namespace_id: NamespaceId,
    released: ReleaseQueue,
}

impl Drop for NamespaceRefInner {
    fn drop(&mut self) {
        self.released.push(self.namespace_id);
    }
}

#[derive(Debug)]
struct NamespaceEntry {
    namespace: Namespace,
    /// Whether a query must continue after a missing block, because some groups do not need every block.
    with_holes: bool,
    /// Data that all references to the namespace share, if there are any.
    referenced: Weak<NamespaceRefInner>,
}

/// Numbers of all namespaces with the same key, ordered by namespace; never empty.
type NamespaceIds = SmallVec<[NamespaceId; 4]>;

#[derive(Debug)]
pub(crate) struct Namespaces {
    /// Namespaces by number; `None` if the number is free. The last entry is in use.
    entries: Vec<Option<NamespaceEntry>>,
    /// Free numbers. The lowest one is used first, so that the table can shrink.
    free: BTreeSet<u32>,
    by_key: HashTable<NamespaceIds>,
    /// Number of namespaces of each tenant.
    tenants: HashMap<Arc<str>, usize, RandomState>,
    /// Memory of all tenant, model and adapter names, in bytes.
    name_bytes: usize,
    released: ReleaseQueue,
}

impl Namespaces {
    /// Creates an empty set of namespaces. `released` is the list to which [`Sizes`](super::sizes::Sizes) adds a
    /// namespace when its last run is removed.
    pub(crate) fn new(released: ReleaseQueue) -> Self {
        Self {
            entries: Vec::new(),
            free: BTreeSet::new(),
            by_key: HashTable::new(),
            tenants: HashMap::default(),
            name_bytes: 0,
            released,
        }
    }

    /// Records that queries must continue after a missing block in this namespace.
    pub(crate) fn allow_holes(&mut self, namespace_id: NamespaceId) {
        if let Some(Some(entry)) = self.entries.get_mut(namespace_id.0 as usize) {
            entry.with_holes = true;
        }
    }

    /// Returns true if a query must continue after a missing block.
    pub(crate) fn has_holes(&self, namespace_id: NamespaceId) -> bool {
        self.entry(namespace_id).is_some_and(|entry| entry.with_holes)
    }

    /// Returns the namespace's number, and creates the namespace if it is new. A new namespace must come into use
    /// before [`Index::free_namespaces`] runs again. Returns `None` if there are too many.
    pub(crate) fn intern(
        &mut self,
        key: NamespaceKey<'_>,
        block_size: u32,
        scheme: HashScheme,
    ) -> Option<NamespaceId> {
        let known = self.find(key, block_size, scheme);
        known.or_else(|| self.has_capacity(key).then(|| self.add(key, block_size, scheme)))
    }

    /// Like [`intern`](Self::intern), for a namespace that another replica or a snapshot has already accepted: limits
    /// do not apply.
    pub(crate) fn restore(
        &mut self,
        key: NamespaceKey<'_>,
        block_size: u32,
        scheme: HashScheme,
    ) -> NamespaceId {
        let known = self.find(key, block_size, scheme);
        known.unwrap_or_else(|| self.add(key, block_size, scheme))
    }

    fn has_capacity(&self, key: NamespaceKey<'_>) -> bool {
        self.len() < MAX_NAMESPACES
            && self.with_key(key).len() < MAX_NAMESPACES_PER_KEY
            && self.tenants.get(key.tenant).is_none_or(|count| *count < MAX_NAMESPACES_PER_TENANT)
    }

    fn add(&mut self, key: NamespaceKey<'_>, block_size: u32, scheme: HashScheme) -> NamespaceId {
        let namespace = Namespace {
            tenant: key.tenant.into(),
            model: key.model.into(),
            lora: key.lora.map(Into::into),
            block_size,
            scheme,
        };
        *self.tenants.entry_ref(key.tenant).or_insert(0) += 1;
        self.name_bytes += name_bytes(&namespace);
        let namespace_id = NamespaceId(self.free.pop_first().unwrap_or(self.entries.len() as u32));
        if namespace_id.0 as usize == self.entries.len() {
            self.entries.push(None);
        }
        // Ordered by namespace, not by time of creation: of several equally long matches, queries return the first.
        let at = self.with_key(key).partition_point(|other| self.get(*other) < Some(&namespace));
        let entry = NamespaceEntry { namespace, with_holes: false, referenced: Weak::new() };
        let Self { entries, by_key, tenants, .. } = self;
        match by_key.find_mut(tenants.hasher().hash_one(key), |list| has_key(entries, list, key)) {
            Some(ids) => {
                ids.insert(at, namespace_id);
                entries[namespace_id.0 as usize] = Some(entry);
            }
            None => {
                entries[namespace_id.0 as usize] = Some(entry);
                let hash = tenants.hasher().hash_one(key);
                by_key.insert_unique(hash, smallvec![namespace_id], |list| {
                    hash_of(tenants.hasher(), entries, list)
                });
            }
        }
        self.released.push(namespace_id);
        namespace_id
    }

    /// Frees a namespace that contains no run, unless it is referenced.
    fn free(&mut self, namespace_id: NamespaceId) {
        let Self { entries, free, by_key, tenants, .. } = self;
        let at = namespace_id.0 as usize;
        let Some(entry) = entries.get(at).and_then(Option::as_ref) else { return };
        if entry.referenced.strong_count() > 0 {
            return;
        }
        let key = NamespaceKey::of(&entry.namespace);
        let hash = tenants.hasher().hash_one(key);
        if let Ok(mut ids) = by_key.find_entry(hash, |list| has_key(entries, list, key)) {
            ids.get_mut().retain(|other| *other != namespace_id);
            if ids.get().is_empty() {
                ids.remove();
            }
        }
        if let Some(count) = tenants.get_mut(key.tenant) {
            *count -= 1;
            if *count == 0 {
                tenants.remove(key.tenant);
            }
        }
        self.name_bytes -= name_bytes(&entry.namespace);
        entries[at] = None;
        free.insert(namespace_id.0);
        while let Some(None) = entries.last() {
            entries.pop();
            free.remove(&(entries.len() as u32));
        }
        self.shrink();
    }

    /// Frees unused capacity of tables that have become much smaller.
    fn shrink(&mut self) {
        let Self { entries, by_key, tenants, .. } = self;
        let is_large = |len: usize, capacity: usize| capacity > MIN_SHRINK_CAPACITY && len * 8 < capacity;
        if is_large(entries.len(), entries.capacity()) {
            entries.shrink_to(entries.len() * 2);
        }
        if is_large(by_key.len(), by_key.capacity()) {
            by_key.shrink_to(by_key.len() * 2, |list| hash_of(tenants.hasher(), entries, list));
        }
        if is_large(tenants.len(), tenants.capacity()) {
            tenants.shrink_to(tenants.len() * 2);
        }
    }

    /// Returns a reference to the namespace if there already is one; otherwise [`create_ref`](Self::create_ref) creates
    /// the first.
    fn existing_ref(&self, namespace_id: NamespaceId) -> Option<NamespaceRef> {
        self.entry(namespace_id)?.referenced.upgrade().map(NamespaceRef)
    }

    fn create_ref(&mut self, namespace_id: NamespaceId) -> Option<NamespaceRef> {
        let entry = self.entries.get_mut(namespace_id.0 as usize)?.as_mut()?;
        let referenced = Arc::new(NamespaceRefInner { namespace_id, released: self.released.clone() });
        entry.referenced = Arc::downgrade(&referenced);
        Some(NamespaceRef(referenced))
    }

    pub(crate) fn find(
        &self,
        key: NamespaceKey<'_>,
        block_size: u32,
        scheme: HashScheme,
    ) -> Option<NamespaceId> {
        let is_match = |namespace_id: &&NamespaceId| {
            self.get(**namespace_id).is_some_and(|n| n.block_size == block_size && n.scheme == scheme)
        };
        self.with_key(key).iter().find(is_match).copied()
    }

    /// Returns all namespaces of one tenant, model and adapter.
    pub(crate) fn with_key(&self, key: NamespaceKey<'_>) -> &[NamespaceId] {
        let mut last = usize::MAX;
        self.with_key_hinted(key, &mut last)
    }

    /// Like [`Self::with_key`], but first tries the table entry `last`, and updates it. Most callers ask for the same
    /// key again, and comparing names is faster than hashing them. Any start value is valid.
    pub(crate) fn with_key_hinted(&self, key: NamespaceKey<'_>, last: &mut usize) -> &[NamespaceId] {
        let is_match = |list: &NamespaceIds| has_key(&self.entries, list, key);
        if let Some(ids) = self.by_key.get_bucket(*last).filter(|list| is_match(list)) {
            return ids;
        }
        let Some(at) = self.by_key.find_bucket_index(self.tenants.hasher().hash_one(key), is_match) else {
            return &[];
        };
        *last = at;
        self.by_key.get_bucket(at).map_or(&[], SmallVec::as_slice)
    }

    fn entry(&self, namespace_id: NamespaceId) -> Option<&NamespaceEntry> {
        self.entries.get(namespace_id.0 as usize)?.as_ref()
    }

    pub(crate) fn get(&self, namespace_id: NamespaceId) -> Option<&Namespace> {
        self.entry(namespace_id).map(|entry| &entry.namespace)
    }

    /// Returns the number of namespaces.
    pub(crate) fn len(&self) -> usize {
        self.entries.len() - self.free.len()
    }

    /// Returns all namespaces, ordered by number.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Namespace> {
        self.by_number().flatten()
    }

    /// Returns the namespace of each number from 0 on, `None` for free numbers.
    pub(crate) fn by_number(&self) -> impl ExactSizeIterator<Item = Option<&Namespace>> {
        self.entries.iter().map(|entry| entry.as_ref().map(|entry| &entry.namespace))
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.name_bytes
            + vec_bytes::<Option<NamespaceEntry>>(self.entries.capacity())
            + tree_bytes::<u32, ()>(self.free.len())
            + allocated(self.by_key.allocation_size())
            + allocated(self.tenants.allocation_size())
            + self.tenants.keys().map(|tenant| allocated(16 + tenant.len())).sum::<usize>()
    }
}

fn key_of<'a>(entries: &'a [Option<NamespaceEntry>], ids: &NamespaceIds) -> Option<NamespaceKey<'a>> {
    let first = entries.get(ids.first()?.0 as usize)?.as_ref()?;
    Some(NamespaceKey::of(&first.namespace))
}

fn has_key(entries: &[Option<NamespaceEntry>], ids: &NamespaceIds, key: NamespaceKey<'_>) -> bool {
    key_of(entries, ids) == Some(key)
}

/// Returns the hash of the list's key, by which [`Namespaces::by_key`] finds the list.
fn hash_of(hasher: &RandomState, entries: &[Option<NamespaceEntry>], ids: &NamespaceIds) -> u64 {
    key_of(entries, ids).map_or(0, |key| hasher.hash_one(key))
}

fn name_bytes(namespace: &Namespace) -> usize {
    let lora = namespace.lora.as_ref().map_or(0, |lora| allocated(16 + lora.len()));
    allocated(16 + namespace.tenant.len()) + allocated(16 + namespace.model.len()) + lora
}

impl Index {
    /// Returns a reference to a namespace, or `None` if it does not exist.
    pub(crate) fn namespace_ref(&mut self, namespace_id: NamespaceId) -> Option<NamespaceRef> {
        self.view
            .namespaces
            .existing_ref(namespace_id)
            .or_else(|| self.view.edit(|view| view.namespaces.create_ref(namespace_id)))
    }

    /// Frees the namespaces that went out of use since the last call. O(uses that ended since then).
    #[inline]
    pub(crate) fn free_namespaces(&mut self) {
        let Some(mut released) = self.view.namespaces.released.take() else { return };
        released.retain(|namespace_id| !self.is_used(*namespace_id));
        for namespace in released.iter().filter_map(|namespace_id| self.view.namespaces.get(*namespace_id)) {
            self.journal.record_freed_scheme(namespace.block_size, namespace.scheme);
        }
        for step in released.chunks(MAX_FREED_PER_LOCK) {
            self.view.edit(|view| step.iter().for_each(|namespace_id| view.namespaces.free(*namespace_id)));
        }
    }

    fn is_used(&self, namespace_id: NamespaceId) -> bool {
        let referenced = |entry: &NamespaceEntry| entry.referenced.strong_count() > 0;
        self.view.tree.sizes().of(namespace_id.0).runs > 0
            || self.view.namespaces.entry(namespace_id).is_none_or(referenced)
    }

    /// Checks that every namespace is in use or about to be freed, and that the namespaces of all runs exist.
    pub(crate) fn check_namespaces(&self) -> Result<(), String> {
        let namespaces = &self.view.namespaces;
        let released = namespaces.released.0.list.lock();
        let unused =
            (0u32..).map(NamespaceId).zip(namespaces.by_number()).find(|(namespace_id, namespace)| {
                namespace.is_some() && !self.is_used(*namespace_id) && !released.contains(namespace_id)
            });
        if let Some((namespace_id, namespace)) = unused {
            return Err(format!("{namespace_id:?} is unused but was not freed: {namespace:?}"));
        }
        let dangling =
            self.view.tree.runs().find(|(_, run)| namespaces.get(NamespaceId(run.namespace_id)).is_none());
        dangling.map_or(Ok(()), |(id, run)| {
            Err(format!("run {id} belongs to namespace {}, which was freed", run.namespace_id))
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn of<'a>(tenant: &'a str, lora: &'a str) -> NamespaceKey<'a> {
        NamespaceKey { tenant, model: "m", lora: Some(lora) }
    }

    #[test]
    fn namespace_limit_applies_to_each_tenant_separately() {
        let mut namespaces = Namespaces::new(ReleaseQueue::default());
        let mut intern = |tenant: &str, adapter: usize| {
            namespaces.intern(of(tenant, &adapter.to_string()), 16, HashScheme::default())
        };
        assert!((0..MAX_NAMESPACES_PER_TENANT).all(|adapter| intern("glutton", adapter).is_some()));
        assert_eq!(intern("glutton", MAX_NAMESPACES_PER_TENANT), None);
        assert!(intern("glutton", 0).is_some(), "an existing namespace is not a new one");
        assert!(intern("other", 0).is_some());
        // Limits do not apply to a namespace from another replica.
        let more = of("glutton", "from another replica");
        let namespace_id = namespaces.restore(more, 16, HashScheme::default());
        assert_eq!(namespaces.intern(more, 16, HashScheme::default()), Some(namespace_id));
    }
}
