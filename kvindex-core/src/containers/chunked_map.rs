//! A hash map without long resize pauses. Entries are stored densely in chunks and indexed by a
//! [`NumberTable`]. Iteration order depends only on the sequence of operations.

use std::hash::Hash;

use crate::containers::chunked::ChunkedVec;
use crate::containers::table::NumberTable;

#[derive(Debug)]
pub(crate) struct ChunkedMap<K, V> {
    entries: ChunkedVec<(K, V)>,
    table: NumberTable,
}

impl<K, V> Default for ChunkedMap<K, V> {
    fn default() -> Self {
        Self {
            entries: ChunkedVec::default(),
            table: NumberTable::default(),
        }
    }
}

impl<K: Copy + Eq + Hash, V> ChunkedMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    fn find(&self, key: K) -> Option<u32> {
        self.table
            .find(key, |at| self.entries[at as u32].0)
            .map(|at| at as u32)
    }

    pub(crate) fn get(&self, key: K) -> Option<&V> {
        self.find(key).map(|at| &self.entries[at].1)
    }

    pub(crate) fn get_mut(&mut self, key: K) -> Option<&mut V> {
        self.find(key).map(|at| &mut self.entries[at].1)
    }

    /// Inserts an entry. Returns false and changes nothing if the key already exists.
    pub(crate) fn insert(&mut self, key: K, value: V) -> bool {
        let at = self.entries.len() as u32;
        let new = self
            .table
            .insert(key, u64::from(at), |at| self.entries[at as u32].0);
        if new {
            self.entries.push((key, value));
        }
        new
    }

    pub(crate) fn get_or_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        let at = self.find(key).unwrap_or_else(|| {
            self.insert(key, V::default());
            self.entries.len() as u32 - 1
        });
        &mut self.entries[at].1
    }

    pub(crate) fn remove(&mut self, key: K) -> Option<V> {
        let at = self.find(key)?;
        self.table
            .remove(key, u64::from(at), |at| self.entries[at as u32].0);
        let last = self.entries.pop()?;
        if at == self.entries.len() as u32 {
            return Some(last.1);
        }
        self.table
            .renumber(last.0, self.entries.len() as u64, u64::from(at));
        Some(std::mem::replace(&mut self.entries[at], last).1)
    }

    /// Frees the last chunk of entries, to drop a discarded map incrementally. Returns false if no
    /// chunk was left.
    pub(crate) fn free_some(&mut self) -> bool {
        !self.entries.take_last_chunk().is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (K, &V)> {
        self.entries.iter().map(|(_, (key, value))| (*key, value))
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.entries.heap_bytes() + self.table.heap_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn behaves_like_a_map_with_reproducible_order() {
        let mut map = ChunkedMap::default();
        let mut other = ChunkedMap::default();
        let mut model = BTreeMap::new();
        let mut x = 3u64;
        for step in 0..200_000u64 {
            x = x
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            let key = x >> 33 & 0x3fff;
            assert_eq!(map.get(key), model.get(&key));
            if x >> 63 == 1 {
                let removed = map.remove(key);
                assert_eq!(removed, other.remove(key));
                assert_eq!(removed, model.remove(&key));
            } else if step % 2 == 0 {
                *map.get_or_default(key) += step;
                *other.get_or_default(key) += step;
                *model.entry(key).or_default() += step;
            } else {
                assert_eq!(map.insert(key, step), !model.contains_key(&key));
                other.insert(key, step);
                model.entry(key).or_insert(step);
            }
            assert_eq!(map.len(), model.len());
        }
        assert!(map.iter().eq(other.iter()));
        assert!(
            map.iter()
                .collect::<BTreeMap<_, _>>()
                .into_iter()
                .eq(model.iter().map(|(key, value)| (*key, value)))
        );
        for key in model.keys() {
            map.remove(*key);
        }
        assert!(map.is_empty() && map.heap_bytes() == 0);
    }
}
