//! Digests of recently applied batches. They distinguish a duplicate from a batch that has the same
//! number but belongs to another generation.

use std::collections::VecDeque;

use crate::limits::DIGEST_WINDOW;

/// Digests of the last applied batches. The digest of batch 0 is kept permanently, because every
/// generation has a batch 0.
#[derive(Debug, Default)]
pub(super) struct Digests {
    zero: Option<u64>,
    window: VecDeque<(u64, u64)>,
}

impl Digests {
    /// Adds an applied batch. Numbers must increase.
    pub(super) fn insert(&mut self, seq: u64, digest: u64) {
        if seq == 0 {
            self.zero = Some(digest);
        }
        if self.window.len() >= DIGEST_WINDOW {
            self.window.pop_front();
        }
        self.window.push_back((seq, digest));
    }

    /// Returns the digest of batch `seq`, if it is still stored.
    pub(super) fn get(&self, seq: u64) -> Option<u64> {
        if seq == 0 {
            return self.zero;
        }
        let at = self
            .window
            .binary_search_by_key(&seq, |(seq, _)| *seq)
            .ok()?;
        self.window.get(at).map(|(_, digest)| *digest)
    }

    /// Returns number and digest of the last applied batch.
    pub(super) fn last(&self) -> Option<(u64, u64)> {
        self.window.back().copied()
    }
}
