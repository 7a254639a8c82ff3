//! Distinguishes cache hits that an engine announces as stores from real additional copies of a
//! block.
//!
//! The index counts the copies of each block, because an engine announces and removes each copy
//! separately. But in vLLM's report mode `full` (0.26 and later, enabled by a request), a cache hit
//! is announced like a new copy, and no removal follows. The next event of the same batch
//! distinguishes the two. Suppose the engine holds the blocks A and B, and a request has the prompt
//! A B C:
//!
//! ```text
//!   the engine computes all of it again   stored [A B C], no parent
//!   the engine reports a hit              stored [A B], no parent; then stored [C], parent B
//! ```
//!
//! Such a pair of events is a *sign* of report mode `full`. One sign proves nothing, because an
//! ordinary engine produces one occasionally, for example if one request recomputes A B and another
//! adds C. After two signs close together, matches carry a doubt. After four, the mode is certain:
//! events like `[A B]` no longer count as copies, and the copies counted so far are removed. A
//! block announced as a hit is held at that moment, so one copy is always kept.
//!
//! In a hybrid model, every KV-cache group reports the hit. A sliding-window group even lists
//! blocks that it no longer holds:
//!
//! ```text
//!   group 0: stored [A B], no parent
//!   group 1: stored [A B], no parent     confirms the first event
//!   group 0: stored [C], parent B        completes the sign
//! ```
//!
//! A confirmed sign counts as two, so two of them close together make the mode certain.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

use crate::hash::EngineBlockHash;
use crate::ids::{BatchSeq, Group};
use crate::index::checksum;

/// Weight of one sign. The total weight decreases by 1 with each stored event.
const SIGN_WEIGHT: u32 = 32;
/// The mode is certain above this weight: four signs within 32 events.
const CERTAIN_WEIGHT: u32 = 3 * SIGN_WEIGHT;
/// Maximum number of blocks whose counted copies are tracked. Exceeding it clears all tracked
/// counts.
const MAX_REMEMBERED: usize = 65_536;

/// Infers from a stream's events whether its engine reports cache hits as stores.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReportModeDetector {
    weight: u32,
    suspected: bool,
    certain: bool,
    /// The last event that only repeated held blocks: its batch, its group and its last block.
    last: Option<(BatchSeq, Group, EngineBlockHash)>,
    /// Whether another group repeated the event in `last`.
    confirmed: bool,
    /// Number of times that each repeated block was counted as a copy. An entry is removed with the
    /// block's last copy.
    counted: BTreeMap<(Group, EngineBlockHash), u32>,
    /// Running checksum of `counted`, so that `digest` need not read the map.
    counted_sum: u64,
}

/// Whether a group holds all blocks of an event in which it repeats another group's announcement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GroupHolds {
    AllBlocks,
    FewerBlocks,
}

/// Copies of a block that were counted although they were reports of hits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FalseCopies {
    pub(crate) group: Group,
    pub(crate) block: EngineBlockHash,
    pub(crate) count: u32,
}

/// Returns the term of one counted copy in the running sum.
fn term(group: Group, block: EngineBlockHash) -> u64 {
    checksum::hash_pair(block.0, group.0.into())
}

impl ReportModeDetector {
    pub(crate) fn heap_bytes(&self) -> usize {
        crate::heap::btree_bytes::<(Group, EngineBlockHash), u32>(self.counted.len())
    }

    /// Returns a digest of the detector's state. O(1).
    pub(crate) fn digest(&self) -> u64 {
        let Self {
            weight,
            suspected,
            certain,
            last,
            confirmed,
            counted: _,
            counted_sum,
        } = self;
        checksum::hash_record(&(weight, suspected, certain, last, confirmed, counted_sum))
    }

    /// Returns true if the engine may announce hits as copies.
    pub(crate) fn suspected(&self) -> bool {
        self.suspected
    }

    /// Records a parentless event that only repeats held blocks. `blocks` pairs each block with its
    /// copy count. Returns true if the event must not count as new copies.
    pub(crate) fn record_repeat(
        &mut self,
        batch: BatchSeq,
        group: Group,
        blocks: &[(EngineBlockHash, u32)],
    ) -> bool {
        let Some((last, _)) = blocks.last() else {
            return self.certain;
        };
        self.last = Some((batch, group, *last));
        self.confirmed = false;
        for (block, copies) in if self.certain { &[] } else { blocks } {
            // If this event is a cache hit, one of the block's existing copies is real, so never
            // mark that copy for removal.
            self.count(group, *block, copies.saturating_sub(1));
        }
        self.clear_if_over_limit();
        self.certain
    }

    /// Records a parentless event if it repeats the blocks that another group just announced.
    /// Returns `Some(true)` if it must not count as new copies, and `None` if it is no such repeat.
    pub(crate) fn record_confirmation(
        &mut self,
        batch: BatchSeq,
        group: Group,
        blocks: &[EngineBlockHash],
        group_holds: GroupHolds,
    ) -> Option<bool> {
        let repeated = self
            .last
            .filter(|(at, other, _)| *at == batch && *other != group);
        if repeated.is_none_or(|(_, _, last)| blocks.last() != Some(&last)) {
            return None;
        }
        self.confirmed = true;
        if group_holds == GroupHolds::AllBlocks {
            self.last = repeated.map(|(batch, _, last)| (batch, group, last));
        }
        for block in if self.certain { &[] } else { blocks } {
            self.count(group, *block, u32::MAX);
        }
        self.clear_if_over_limit();
        Some(self.certain)
    }

    /// Caps a block's counted copies at `max_before`, then adds one.
    fn count(&mut self, group: Group, block: EngineBlockHash, max_before: u32) {
        let times = self.counted.entry((group, block)).or_default();
        let before = std::mem::replace(times, (*times).min(max_before) + 1);
        let added = u64::from(*times).wrapping_sub(before.into());
        self.counted_sum = self
            .counted_sum
            .wrapping_add(term(group, block).wrapping_mul(added));
    }

    fn clear_if_over_limit(&mut self) {
        if self.counted.len() > MAX_REMEMBERED {
            self.counted.clear();
            self.counted_sum = 0;
        }
    }

    /// Returns true if the next event of this group and batch may be a sign.
    pub(crate) fn expects_continuation(&self, batch: BatchSeq, group: Group) -> bool {
        self.last
            .is_some_and(|(at, of, _)| at == batch && of == group)
    }

    /// Forgets the counted copies of blocks whose last copy was removed.
    pub(crate) fn record_removals(&mut self, group: Group, blocks: &[EngineBlockHash]) {
        if self.counted.is_empty() {
            return;
        }
        for block in blocks {
            if let Some(times) = self.counted.remove(&(group, *block)) {
                let removed = term(group, *block).wrapping_mul(times.into());
                self.counted_sum = self.counted_sum.wrapping_sub(removed);
            }
        }
    }

    /// Records a store event that is neither a repeat nor a confirmation. `new_below` is the
    /// event's parent, if it has one and its first block is new. If the event completes the sign
    /// that makes the mode certain, returns the copies to remove.
    pub(crate) fn record_store(
        &mut self,
        batch: BatchSeq,
        group: Group,
        new_below: Option<EngineBlockHash>,
    ) -> Vec<FalseCopies> {
        let last = self.last;
        if last.is_some_and(|(at, of, _)| at != batch || of == group) {
            self.last = None;
        }
        if self.certain {
            return Vec::new();
        }
        self.weight = self.weight.saturating_sub(1);
        if new_below.is_none_or(|parent| last != Some((batch, group, parent))) {
            return Vec::new();
        }
        self.suspected |= self.weight > 0;
        self.weight += if self.confirmed {
            2 * SIGN_WEIGHT
        } else {
            SIGN_WEIGHT
        };
        self.certain = self.weight > CERTAIN_WEIGHT;
        if !self.certain {
            return Vec::new();
        }
        self.counted_sum = 0;
        let counted = std::mem::take(&mut self.counted).into_iter();
        counted
            .map(|((group, block), count)| FalseCopies {
                group,
                block,
                count,
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const G: Group = Group(0);

    fn copies(taken: &[FalseCopies]) -> u32 {
        taken.iter().map(|copies| copies.count).sum()
    }

    const X: EngineBlockHash = EngineBlockHash(1);
    const Y: EngineBlockHash = EngineBlockHash(2);

    /// Announces a hit on blocks with this many copies, then new blocks below it. Returns the
    /// number of copies to remove.
    fn pair(reports: &mut ReportModeDetector, batch: u64, copies: u32) -> u32 {
        reports.record_repeat(BatchSeq(batch), G, &[(X, copies), (Y, copies)]);
        self::copies(&reports.record_store(BatchSeq(batch), G, Some(Y)))
    }

    #[test]
    fn frequent_signs_detect_the_report_mode() {
        let mut reports = ReportModeDetector::default();
        assert_eq!((pair(&mut reports, 1, 1), reports.suspected()), (0, false));
        assert_eq!((pair(&mut reports, 2, 2), reports.suspected()), (0, true));
        assert_eq!(pair(&mut reports, 3, 3), 0);
        assert_eq!(
            pair(&mut reports, 4, 4),
            8,
            "copies counted twice are removed"
        );
        assert!(
            reports.record_repeat(BatchSeq(5), G, &[(X, 1)]),
            "later repeats are not counted"
        );
    }

    #[test]
    fn rare_signs_do_not_detect_the_report_mode() {
        let mut reports = ReportModeDetector::default();
        for batch in 0..10 {
            assert_eq!(pair(&mut reports, batch * 100, 1), 0);
            for _ in 0..SIGN_WEIGHT {
                reports.record_store(BatchSeq(batch * 100 + 1), G, None);
            }
        }
        assert!(!reports.suspected());
    }

    /// The first repeat counts as a second copy, and the engine then removes one of the two. The
    /// next hit shows that the block is still held, so the remaining copy is real.
    #[test]
    fn one_copy_of_a_repeated_block_is_always_kept() {
        let mut reports = ReportModeDetector::default();
        reports.record_repeat(BatchSeq(0), G, &[(X, 1), (Y, 1)]);
        let taken: Vec<u32> = (1..5)
            .map(|batch| pair(&mut reports, batch, batch as u32))
            .collect();
        assert_eq!(
            taken,
            [0, 0, 0, 8],
            "one of five copies of each block is kept"
        );
    }

    #[test]
    fn copies_counted_by_another_groups_confirmation_are_removed() {
        let mut reports = ReportModeDetector::default();
        let mut step = |batch: u64| {
            reports.record_repeat(BatchSeq(batch), G, &[(X, batch as u32), (Y, batch as u32)]);
            reports.record_confirmation(
                BatchSeq(batch),
                Group(1),
                &[X, Y],
                GroupHolds::FewerBlocks,
            );
            copies(&reports.record_store(BatchSeq(batch), G, Some(Y)))
        };
        assert_eq!(
            [step(1), step(2), step(3)],
            [0, 8, 0],
            "a confirmation doubles the weight of a sign"
        );
        assert_eq!(
            reports.record_confirmation(BatchSeq(3), Group(1), &[X, Y], GroupHolds::FewerBlocks),
            None,
            "new blocks came between"
        );
    }

    #[test]
    fn only_a_continuation_in_the_same_batch_is_a_sign() {
        let mut reports = ReportModeDetector::default();
        for batch in 0..8 {
            reports.record_repeat(BatchSeq(batch), G, &[(X, 1)]);
            reports.record_store(BatchSeq(batch + 1), G, Some(X));
            reports.record_repeat(BatchSeq(batch), G, &[(X, 1)]);
            reports.record_store(BatchSeq(batch), G, Some(EngineBlockHash(9)));
        }
        assert!(!reports.suspected());
    }
}
