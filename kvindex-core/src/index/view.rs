//! The data that queries by sequence hash read, behind a lock of its own: runs, namespaces, and which owners are plain.
//!
//! The writer locks it for each changed run, for tens to hundreds of nanoseconds. Engine hashes are looked up and
//! tables filled without the lock. Between two changes of one event, readers see a state that the engine itself had
//! between two blocks.

use crate::index::memory::vec_bytes;
use crate::index::tree::RunTree;
use crate::index::tree::namespaces::Namespaces;
use crate::index::tree::owner_set::OwnerSlot;

#[derive(Debug)]
pub(crate) struct View {
    pub(crate) tree: RunTree,
    pub(crate) namespaces: Namespaces,
    pub(crate) slots: Slots,
}

impl Default for View {
    fn default() -> Self {
        let tree = RunTree::default();
        let namespaces = Namespaces::new(tree.sizes().released().clone());
        Self { tree, namespaces, slots: Slots::default() }
    }
}

/// Owner data that queries need, in columns by slot, so that they read nothing else of most owners.
#[derive(Debug, Default)]
pub(crate) struct Slots {
    stream_of: Vec<u32>,
    /// Bit set of plain owners: the only owner of its stream, on the device, of a model with one ordinary KV-cache
    /// group.
    plain: Vec<u64>,
    /// Bit set of closed owners that have not yet been removed from their runs.
    closed: Vec<u64>,
}

impl Slots {
    /// Returns the bit set of plain owners, 64 slots a word, and the stream number of each slot.
    pub(crate) fn plain_owners(&self) -> (&[u64], &[u32]) {
        (&self.plain, &self.stream_of)
    }

    pub(crate) fn is_plain(&self, slot: OwnerSlot) -> bool {
        self.plain.get(slot.index() / 64).is_some_and(|word| word >> (slot.0 % 64) & 1 == 1)
    }

    /// Returns true if any of these owners is neither plain nor closed. `words` is a part of a bit set that starts with
    /// word number `first`.
    pub(crate) fn any_non_plain(&self, first: usize, words: &[u64]) -> bool {
        let known = |i: usize| self.plain.get(i).unwrap_or(&0) | self.closed.get(i).unwrap_or(&0);
        (first..).zip(words).any(|(i, word)| word & !known(i) != 0)
    }

    /// Returns the number of an owner's stream, or `u32::MAX` for an unknown owner.
    pub(crate) fn stream_number(&self, slot: OwnerSlot) -> u32 {
        self.stream_of.get(slot.index()).copied().unwrap_or(u32::MAX)
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        vec_bytes::<u32>(self.stream_of.capacity()) + 2 * vec_bytes::<u64>(self.plain.capacity())
    }

    pub(crate) fn set(&mut self, slot: OwnerSlot, stream: u32, plain: bool) {
        self.stream_of.resize(self.stream_of.len().max(slot.index() + 1), u32::MAX);
        self.stream_of[slot.index()] = stream;
        self.mark(slot, plain, false);
    }

    /// Marks an owner as closed; queries ignore it from now on.
    pub(crate) fn close(&mut self, slot: OwnerSlot) {
        self.mark(slot, false, true);
    }

    fn mark(&mut self, slot: OwnerSlot, plain: bool, closed: bool) {
        let (at, bit) = (slot.index() / 64, 1 << (slot.0 % 64));
        for (words, is) in [(&mut self.plain, plain), (&mut self.closed, closed)] {
            words.resize(words.len().max(at + 1), 0);
            words[at] = if is { words[at] | bit } else { words[at] & !bit };
        }
    }
}
