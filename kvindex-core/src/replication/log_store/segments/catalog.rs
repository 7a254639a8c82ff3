//! In-memory map from each entry and state field (such as the vote) to its location in the segment
//! files.

use std::collections::BTreeMap;

use super::frame::{CommitFrame, FrameKey, ITEM_BYTES, Item};

/// Location of a record in a segment file.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecordLocation {
    pub(super) segment: u64,
    pub(super) offset: u64,
    pub(super) length: u64,
}

/// Sizes of a segment, in bytes.
#[derive(Debug, Clone, Copy, Default)]
struct SegmentUsage {
    total: u64,
    /// Size of the records that were neither removed nor replaced, including their item headers.
    live: u64,
}

/// The records and segments of a log. A segment is identified by the number of its first commit.
#[derive(Debug, Default)]
pub(super) struct Catalog {
    records: BTreeMap<FrameKey, RecordLocation>,
    segments: BTreeMap<u64, SegmentUsage>,
}

impl Catalog {
    /// Updates the catalog with the changes of a frame (one encoded commit) that is stored in
    /// `segment`.
    pub(super) fn apply(&mut self, segment: u64, frame: &CommitFrame) {
        self.segments.entry(segment).or_default().total += frame.length as u64;
        for item in &frame.items {
            match *item {
                Item::Put {
                    key,
                    offset,
                    length,
                } => {
                    self.remove(key);
                    self.records.insert(
                        key,
                        RecordLocation {
                            segment,
                            offset,
                            length,
                        },
                    );
                    self.segments.entry(segment).or_default().live += ITEM_BYTES as u64 + length;
                }
                Item::Remove { first, last } => {
                    let keys: Vec<FrameKey> = self.range(first, last).map(|(key, _)| key).collect();
                    keys.into_iter().for_each(|key| self.remove(key));
                }
            }
        }
    }

    fn remove(&mut self, key: FrameKey) {
        if let Some(old) = self.records.remove(&key) {
            self.segments.entry(old.segment).or_default().live -= ITEM_BYTES as u64 + old.length;
        }
    }

    /// Returns the records from `first` to `last` (inclusive), in order.
    pub(super) fn range(
        &self,
        first: FrameKey,
        last: FrameKey,
    ) -> impl DoubleEndedIterator<Item = (FrameKey, RecordLocation)> {
        let records = (first <= last).then(|| self.records.range(first..=last));
        records
            .into_iter()
            .flatten()
            .map(|(key, location)| (*key, *location))
    }

    /// Returns the live records of a segment. Scans all records of the log, unless the segment has
    /// no live ones.
    pub(super) fn records_in(&self, segment: u64) -> Vec<(FrameKey, RecordLocation)> {
        if self
            .segments
            .get(&segment)
            .is_none_or(|usage| usage.live == 0)
        {
            return Vec::new();
        }
        let records = self.records.iter().map(|(key, location)| (*key, *location));
        records
            .filter(|(_, location)| location.segment == segment)
            .collect()
    }

    /// Returns the segments that have frames, oldest first.
    pub(super) fn segments(&self) -> impl Iterator<Item = u64> {
        self.segments.keys().copied()
    }

    /// Returns the oldest segment if it should be deleted: it has no live records, or all segments
    /// take more than twice the live bytes plus `slack`. The newest segment is never returned.
    pub(super) fn reclaimable(&self, slack: u64) -> Option<u64> {
        let (oldest, usage) = self.segments.first_key_value()?;
        let total: u64 = self.segments.values().map(|usage| usage.total).sum();
        let live: u64 = self.segments.values().map(|usage| usage.live).sum();
        let wasteful = usage.live == 0 || total > 2 * live + slack;
        (self.segments.len() > 1 && wasteful).then_some(*oldest)
    }

    /// Removes a segment from the catalog. It must have no live records.
    pub(super) fn remove_segment(&mut self, segment: u64) {
        let usage = self.segments.remove(&segment);
        debug_assert!(
            usage.is_some_and(|usage| usage.live == 0),
            "segment {segment}: {usage:?}"
        );
    }
}
