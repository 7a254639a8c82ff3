//! Size of each namespace's runs, updated with every change. Memory limits and metrics read it often, and a walk over
//! all runs would hold the index lock for a second or more.

use crate::index::memory::vec_bytes;
use crate::index::tree::NamespaceId;
use crate::index::tree::namespaces::ReleaseQueue;

/// Size of one namespace's runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Size {
    pub(crate) runs: usize,
    pub(crate) blocks: usize,
    /// Bytes of block lists and holders, without the table that contains the runs.
    pub(crate) bytes: usize,
}

/// Sizes by namespace.
#[derive(Debug, Default)]
pub(crate) struct Sizes {
    by_namespace: Vec<Size>,
    /// Receives each namespace whose last run was removed.
    released: ReleaseQueue,
}

/// Returns `after` minus `before`.
pub(crate) fn difference(before: usize, after: usize) -> isize {
    after as isize - before as isize
}

impl Size {
    fn change(&mut self, runs: isize, blocks: isize, bytes: isize) {
        self.runs = self.runs.wrapping_add_signed(runs);
        self.blocks = self.blocks.wrapping_add_signed(blocks);
        self.bytes = self.bytes.wrapping_add_signed(bytes);
    }
}

impl Sizes {
    /// Adds these differences to the size of a namespace.
    #[inline]
    pub(crate) fn change(&mut self, namespace_id: u32, runs: isize, blocks: isize, bytes: isize) {
        let at = namespace_id as usize;
        if self.by_namespace.len() <= at {
            self.by_namespace.resize(at + 1, Size::default());
        }
        self.by_namespace[at].change(runs, blocks, bytes);
        if runs < 0 && self.by_namespace[at].runs == 0 {
            self.released.push(NamespaceId(namespace_id));
            self.shrink();
        }
    }

    /// Frees the entries of namespaces without runs at the end of the table.
    fn shrink(&mut self) {
        while self.by_namespace.last() == Some(&Size::default()) {
            self.by_namespace.pop();
        }
        if self.by_namespace.capacity() > 64 && self.by_namespace.len() * 8 < self.by_namespace.capacity() {
            self.by_namespace.shrink_to(self.by_namespace.len() * 2);
        }
    }

    pub(crate) fn of(&self, namespace_id: u32) -> Size {
        self.by_namespace.get(namespace_id as usize).copied().unwrap_or_default()
    }

    /// Returns the list that receives each namespace whose last run was removed.
    pub(crate) fn released(&self) -> &ReleaseQueue {
        &self.released
    }

    /// Returns the size of all runs.
    pub(crate) fn all(&self) -> Size {
        let mut all = Size::default();
        self.by_namespace
            .iter()
            .for_each(|size| all.change(size.runs as isize, size.blocks as isize, size.bytes as isize));
        all
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        vec_bytes::<Size>(self.by_namespace.capacity())
    }

    /// Checks the sizes against those of all runs.
    pub(crate) fn check(&self, walked: impl Iterator<Item = (u32, Size)>) -> Result<(), String> {
        let mut found = Self::default();
        for (namespace_id, Size { runs, blocks, bytes }) in walked {
            found.change(namespace_id, runs as isize, blocks as isize, bytes as isize);
        }
        let namespaces = self.by_namespace.len().max(found.by_namespace.len()) as u32;
        match (0..namespaces).find(|namespace_id| self.of(*namespace_id) != found.of(*namespace_id)) {
            Some(namespace_id) => Err(format!(
                "namespace {namespace_id} is counted as {:?}, its runs are {:?}",
                self.of(namespace_id),
                found.of(namespace_id)
            )),
            None => Ok(()),
        }
    }
}
