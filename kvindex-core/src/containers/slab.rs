//! A table of large values, indexed by small numbers that the caller chooses.

use crate::heap::{allocated, is_oversized, vec_bytes};

/// Boxed values, indexed by number. An unused number takes one word. Indexing panics if the number
/// is unused.
#[derive(Debug)]
pub(crate) struct Slab<T>(Vec<Option<Box<T>>>);

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> Slab<T> {
    #[inline]
    pub(crate) fn get(&self, number: u32) -> Option<&T> {
        self.0.get(number as usize)?.as_deref()
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, number: u32) -> Option<&mut T> {
        self.0.get_mut(number as usize)?.as_deref_mut()
    }

    /// Returns the value with this number. Creates it if the number is unused.
    pub(crate) fn get_or_insert_with(&mut self, number: u32, create: impl FnOnce() -> T) -> &mut T {
        if self.0.len() <= number as usize {
            self.0.resize_with(number as usize + 1, || None);
        }
        self.0[number as usize].get_or_insert_with(|| Box::new(create()))
    }

    /// Adds a value. Panics if the number is in use.
    pub(crate) fn insert(&mut self, number: u32, value: T) {
        assert!(self.get(number).is_none(), "number {number} is in use");
        self.get_or_insert_with(number, || value);
    }

    /// Removes and returns a value. Panics if the number is unused.
    pub(crate) fn remove(&mut self, number: u32) -> Box<T> {
        let value = self.0[number as usize]
            .take()
            .unwrap_or_else(|| unused(number));
        while self.0.pop_if(|last| last.is_none()).is_some() {}
        if is_oversized(self.0.len(), self.0.capacity()) {
            self.0.shrink_to(2 * self.0.len());
        }
        value
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, &T)> {
        (0..)
            .zip(&self.0)
            .filter_map(|(number, value)| Some((number, value.as_deref()?)))
    }

    /// Returns the heap usage in bytes. `value_bytes` returns the heap memory that a value owns.
    /// O(numbers).
    pub(crate) fn heap_bytes(&self, value_bytes: impl Fn(&T) -> usize) -> usize {
        let values = self
            .iter()
            .map(|(_, value)| allocated(size_of::<T>()) + value_bytes(value));
        vec_bytes::<Option<Box<T>>>(self.0.capacity()) + values.sum::<usize>()
    }
}

#[cold]
fn unused(number: u32) -> ! {
    panic!("number {number} is not in use")
}

impl<T> std::ops::Index<u32> for Slab<T> {
    type Output = T;

    #[inline]
    fn index(&self, number: u32) -> &T {
        self.get(number).unwrap_or_else(|| unused(number))
    }
}

impl<T> std::ops::IndexMut<u32> for Slab<T> {
    #[inline]
    fn index_mut(&mut self, number: u32) -> &mut T {
        self.get_mut(number).unwrap_or_else(|| unused(number))
    }
}
