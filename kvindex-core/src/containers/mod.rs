//! Collections of the index. The large ones grow and shrink in small steps, so that no single
//! change takes long.

pub(crate) mod chunked;
pub(crate) mod chunked_map;
pub(crate) mod seeds;
pub(crate) mod slab;
pub(crate) mod table;

/// A hash map for small or short-lived data. Iteration order is random.
pub(crate) type Map<K, V> = hashbrown::HashMap<K, V, seeds::MapState>;
/// A hash set for small or short-lived data. Iteration order is random.
pub(crate) type Set<K> = hashbrown::HashSet<K, seeds::MapState>;
