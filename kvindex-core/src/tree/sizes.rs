//! Size of each namespace's runs, updated with every change. Memory limits and metrics read it
//! often, and a walk over all runs would hold the index lock for a second or more.

use super::run::NamespaceId;
use crate::heap::{is_oversized, vec_bytes};
use crate::invariant::BrokenInvariant;

/// Size of one namespace's runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Size {
    pub(crate) runs: usize,
    pub(crate) blocks: usize,
    /// Heap bytes of the runs' block hashes and of their records of which engines hold each block.
    /// Excludes the table that contains the runs.
    pub(crate) bytes: usize,
}

/// Sizes by namespace.
#[derive(Debug, Default)]
pub(super) struct Sizes {
    by_namespace: Vec<Size>,
}

impl Size {
    fn change(&mut self, runs: isize, blocks: isize, bytes: isize) {
        self.runs = self.runs.wrapping_add_signed(runs);
        self.blocks = self.blocks.wrapping_add_signed(blocks);
        self.bytes = self.bytes.wrapping_add_signed(bytes);
    }
}

impl Sizes {
    /// Adds these deltas to the size of a namespace.
    #[inline]
    pub(super) fn change(
        &mut self,
        namespace: NamespaceId,
        runs: isize,
        blocks: isize,
        bytes: isize,
    ) {
        let at = namespace.0 as usize;
        if self.by_namespace.len() <= at {
            self.by_namespace.resize(at + 1, Size::default());
        }
        self.by_namespace[at].change(runs, blocks, bytes);
        if runs < 0 && self.by_namespace[at].runs == 0 {
            self.shrink();
        }
    }

    /// Frees the trailing table entries whose namespaces have no runs.
    fn shrink(&mut self) {
        while self.by_namespace.last() == Some(&Size::default()) {
            self.by_namespace.pop();
        }
        if is_oversized(self.by_namespace.len(), self.by_namespace.capacity()) {
            self.by_namespace.shrink_to(self.by_namespace.len() * 2);
        }
    }

    pub(super) fn get(&self, namespace: NamespaceId) -> Size {
        self.by_namespace
            .get(namespace.0 as usize)
            .copied()
            .unwrap_or_default()
    }

    /// Returns the size of all runs.
    pub(super) fn all(&self) -> Size {
        let mut all = Size::default();
        self.by_namespace.iter().for_each(|size| {
            all.change(
                size.runs as isize,
                size.blocks as isize,
                size.bytes as isize,
            );
        });
        all
    }

    pub(super) fn heap_bytes(&self) -> usize {
        vec_bytes::<Size>(self.by_namespace.capacity())
    }

    /// Checks the tracked sizes against `walked`, the actual sizes of all runs.
    pub(super) fn check(
        &self,
        walked: impl Iterator<Item = (NamespaceId, Size)>,
    ) -> Result<(), BrokenInvariant> {
        let mut found = Self::default();
        for (
            namespace,
            Size {
                runs,
                blocks,
                bytes,
            },
        ) in walked
        {
            found.change(namespace, runs as isize, blocks as isize, bytes as isize);
        }
        let namespaces = self.by_namespace.len().max(found.by_namespace.len()) as u32;
        match (0..namespaces)
            .map(NamespaceId)
            .find(|namespace| self.get(*namespace) != found.get(*namespace))
        {
            Some(namespace) => Err(BrokenInvariant(format!(
                "{namespace:?} is counted as {:?}, its runs are {:?}",
                self.get(namespace),
                found.get(namespace)
            ))),
            None => Ok(()),
        }
    }
}
