//! The newest entries of a shard's log, in memory, so that replicating and applying rarely read the
//! disk.

use std::collections::VecDeque;

use super::super::raft::LogEntry;

/// Size limit of the tail in bytes. Entries that are not yet written stay in memory regardless.
const TAIL_BYTES: usize = 4 << 20;

#[derive(Debug)]
struct TailEntry {
    entry: LogEntry,
    /// Total size in bytes of the entries before this one.
    position: u64,
    bytes: usize,
    /// Sequence number of the disk write that stores the entry. The entry is not trimmed from
    /// memory until that write has completed.
    write: u64,
}

/// The last entries of a log, without gaps.
#[derive(Debug, Default)]
pub(super) struct Tail {
    entries: VecDeque<TailEntry>,
    bytes: usize,
}

impl Tail {
    /// Returns the index of the first entry in memory.
    pub(super) fn first(&self) -> Option<u64> {
        self.entries.front().map(|cached| cached.entry.log_id.index)
    }

    /// Adds the next entry. `write` is the number of the write that stores it.
    pub(super) fn push(&mut self, entry: LogEntry, position: u64, bytes: usize, write: u64) {
        self.bytes += bytes;
        self.entries.push_back(TailEntry {
            entry,
            position,
            bytes,
            write,
        });
    }

    /// Evicts the oldest entries while the tail exceeds its size limit, but keeps those that are
    /// not on disk yet. `written` is the sequence number of the last completed disk write.
    pub(super) fn trim(&mut self, written: u64) {
        while self.bytes > TAIL_BYTES
            && self
                .entries
                .front()
                .is_some_and(|cached| cached.write <= written)
        {
            self.pop_front();
        }
    }

    /// Removes the entries after `index`.
    pub(super) fn truncate_after(&mut self, index: u64) {
        while self
            .entries
            .back()
            .is_some_and(|cached| cached.entry.log_id.index > index)
        {
            self.bytes -= self.entries.pop_back().map_or(0, |cached| cached.bytes);
        }
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Removes the entries up to and including `index`.
    pub(super) fn purge(&mut self, index: u64) {
        while self
            .entries
            .front()
            .is_some_and(|cached| cached.entry.log_id.index <= index)
        {
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        self.bytes -= self.entries.pop_front().map_or(0, |cached| cached.bytes);
    }

    /// Returns the total size in bytes of the entries before `index`, or `None` if that entry is
    /// not in memory.
    pub(super) fn position(&self, index: u64) -> Option<u64> {
        let at = usize::try_from(index.checked_sub(self.first()?)?).ok()?;
        self.entries.get(at).map(|cached| cached.position)
    }

    /// Returns the entries in memory from `first` to `last` (inclusive), with their sizes in bytes.
    pub(super) fn range(&self, first: u64, last: u64) -> impl Iterator<Item = (&LogEntry, usize)> {
        let from = self.first().map_or(0, |start| first.saturating_sub(start));
        let skipped = usize::try_from(from).unwrap_or(usize::MAX);
        let cached = self
            .entries
            .iter()
            .skip(skipped)
            .take_while(move |cached| cached.entry.log_id.index <= last);
        cached.map(|cached| (&cached.entry, cached.bytes))
    }
}
