//! Estimates of heap memory. The allocator's overhead is included, because it is significant when
//! the index stores many short chains of blocks.

/// Returns the bytes that an allocation of this size takes from the system: glibc adds 8, rounds up
/// to 16, and takes at least 32.
pub(crate) fn allocated(bytes: usize) -> usize {
    if bytes == 0 {
        0
    } else {
        ((bytes + 8).next_multiple_of(16)).max(32)
    }
}

/// Returns the memory of a vector with this capacity, in bytes.
pub(crate) fn vec_bytes<T>(capacity: usize) -> usize {
    allocated(capacity * size_of::<T>())
}

/// Estimates the heap usage of a B-tree in bytes. Assumes nodes of eleven entries, two thirds full
/// if there are several.
pub(crate) fn btree_bytes<K, V>(len: usize) -> usize {
    let nodes = if len <= 11 { len.min(1) } else { len / 7 };
    nodes * allocated(11 * (size_of::<K>() + size_of::<V>()) + 16)
}

/// Returns `after` minus `before`.
pub(crate) fn difference(before: usize, after: usize) -> isize {
    after as isize - before as isize
}

/// Returns true if a table uses so little of its capacity that it should be shrunk.
pub(crate) fn is_oversized(len: usize, capacity: usize) -> bool {
    capacity > 64 && len * 8 < capacity
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_allocations_take_at_least_thirty_two_bytes() {
        assert_eq!(
            [0, 1, 24, 25, 40, 41].map(allocated),
            [0, 32, 32, 48, 48, 64]
        );
    }
}
