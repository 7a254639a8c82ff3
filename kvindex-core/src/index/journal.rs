//! Bounded log of blocks that owners no longer hold, with causes. Used only by `explain`; not in
//! snapshots or digests.
//!
//! An engine removes many blocks at once, so the journal keeps 8 bytes for each block, and 32 for
//! each *group* of consecutive removals that differ only in their block.

use std::collections::VecDeque;

use crate::hash::{HashScheme, SequenceHash};
use crate::ids::{BatchSeq, Generation, Tier};
use crate::limits::IndexLimits;

/// Why an owner no longer holds a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::FromRepr)]
pub(crate) enum RemovalCause {
    /// The engine removed the last copy.
    Removed,
    /// The engine cleared its cache.
    Cleared,
    /// The engine restarted.
    Restarted,
    /// Batches were lost, and the stream's blocks were dropped.
    Purged,
    /// The index evicted the block to stay below its limit.
    Evicted,
    /// The worker was unregistered. Not recorded, because `explain` covers registered workers only.
    Unregistered,
}

const CAUSE_BITS: u32 = 4;

/// Maximum number of distinct tiers. Engines choose tier names freely, so their number must be
/// bounded.
const MAX_NAMED_TIERS: usize = 64;

/// A block that an owner no longer holds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Removal {
    pub(crate) block: SequenceHash,
    pub(crate) at_ms: u64,
    pub(crate) batch: BatchSeq,
    /// Serial number of the stream. Unlike the stream's number in the tree, it is never reused.
    pub(crate) stream: u32,
    /// The cause in the lowest 4 bits, the tier's number above them.
    tier_and_cause: u32,
}

impl Removal {
    pub(crate) fn new(
        block: SequenceHash,
        batch: BatchSeq,
        at_ms: u64,
        stream: u32,
        cause: RemovalCause,
    ) -> Self {
        Self {
            block,
            at_ms,
            batch,
            stream,
            tier_and_cause: cause as u32,
        }
    }

    pub(crate) fn cause(&self) -> RemovalCause {
        let number = self.tier_and_cause & ((1 << CAUSE_BITS) - 1);
        RemovalCause::from_repr(number as usize).unwrap_or(RemovalCause::Removed)
    }

    fn tier(&self) -> usize {
        (self.tier_and_cause >> CAUSE_BITS) as usize
    }
}

/// What consecutive removals have in common.
#[derive(Debug, Clone, Copy)]
struct RemovalGroup {
    at_ms: u64,
    batch: BatchSeq,
    stream: u32,
    tier_and_cause: u32,
    blocks: usize,
}

impl RemovalGroup {
    fn removal(&self, block: SequenceHash) -> Removal {
        Removal {
            block,
            at_ms: self.at_ms,
            batch: self.batch,
            stream: self.stream,
            tier_and_cause: self.tier_and_cause,
        }
    }
}

/// Appends an item to a queue, whose capacity grows up to `max`.
#[inline]
fn push_within<T>(queue: &mut VecDeque<T>, item: T, max: usize) {
    if queue.len() == queue.capacity() {
        queue.reserve_exact(queue.len().max(4).min(max - queue.len()));
    }
    queue.push_back(item);
}

/// Lost event batches of a stream, or an engine restart (a new generation).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Incident {
    Gap {
        first: BatchSeq,
        last: BatchSeq,
        at_ms: u64,
    },
    Generation {
        generation: Generation,
        at_ms: u64,
    },
}

/// Maximum number of entries in `Journal::freed_schemes`.
const MAX_FREED_SCHEMES: usize = 8;

#[derive(Debug)]
pub(crate) struct Journal {
    /// The removed blocks, oldest first, and the groups into which they divide.
    blocks: VecDeque<SequenceHash>,
    groups: VecDeque<RemovalGroup>,
    /// Block sizes and hash schemes of namespaces that were freed because they had no blocks left,
    /// newest last. `explain` must hash a prompt in the same way to find their removed blocks in
    /// the journal.
    freed_schemes: VecDeque<(u32, HashScheme)>,
    max_blocks: usize,
    max_groups: usize,
    /// Tiers with their numbers of groups, indexed by tier number. Stored here because the owner may
    /// be gone when a removal is explained. Number 0 is the device, whose groups are not counted.
    tiers: Vec<(Tier, usize)>,
    /// Removals up to this time may be missing, in milliseconds since the Unix epoch.
    pub(crate) discarded_until_ms: Option<u64>,
}

impl Journal {
    pub(crate) fn new(limits: &IndexLimits) -> Self {
        // Start each standard tier with a count of 1, so that its number is never reused
        // for another tier name.
        let tiers = [Tier::Device, Tier::Host, Tier::Disk, Tier::External].map(|tier| (tier, 1));
        Self {
            blocks: VecDeque::new(),
            groups: VecDeque::new(),
            freed_schemes: VecDeque::new(),
            tiers: tiers.into(),
            // Both parts fill equally if a group has four blocks.
            max_blocks: limits
                .journal_removals
                .min(limits.journal_bytes / 2 / size_of::<SequenceHash>()),
            max_groups: limits
                .journal_removals
                .min(limits.journal_bytes / 2 / size_of::<RemovalGroup>()),
            discarded_until_ms: None,
        }
    }

    /// Adds the removal of a block from `tier`. Discards the oldest removal if the journal is full.
    #[inline]
    pub(crate) fn record(&mut self, removal: Removal, tier: &Tier) {
        if self.max_groups == 0 || removal.cause() == RemovalCause::Unregistered {
            return;
        }
        if self.blocks.len() == self.max_blocks {
            self.discard(1);
        }
        let is_like_last = self.groups.back().is_some_and(|group| {
            let last = group.removal(removal.block);
            (last.at_ms, last.batch, last.stream) == (removal.at_ms, removal.batch, removal.stream)
                && last.cause() == removal.cause()
                && self.tier(&last) == Some(tier)
        });
        if !is_like_last {
            self.begin_group(removal, tier);
        }
        if let Some(group) = self.groups.back_mut() {
            group.blocks += 1;
        }
        push_within(&mut self.blocks, removal.block, self.max_blocks);
    }

    #[inline(never)]
    fn begin_group(&mut self, removal: Removal, tier: &Tier) {
        if self.groups.len() == self.max_groups {
            self.discard(self.groups[0].blocks);
        }
        let tier_number = match tier {
            Tier::Device => 0,
            _ => self.count_tier(tier) as u32,
        };
        let group = RemovalGroup {
            at_ms: removal.at_ms,
            batch: removal.batch,
            stream: removal.stream,
            tier_and_cause: removal.tier_and_cause | tier_number << CAUSE_BITS,
            blocks: 0,
        };
        push_within(&mut self.groups, group, self.max_groups);
    }

    /// Discards `count` blocks of the oldest group.
    #[inline]
    fn discard(&mut self, count: usize) {
        for _ in 0..count {
            self.blocks.pop_front();
        }
        let oldest = &mut self.groups[0];
        // Replayed batches have older times than their neighbours.
        self.discarded_until_ms = self.discarded_until_ms.max(Some(oldest.at_ms));
        oldest.blocks -= count;
        if oldest.blocks == 0 {
            let tier = (oldest.tier_and_cause >> CAUSE_BITS) as usize;
            if tier != 0
                && let Some((_, groups)) = self.tiers.get_mut(tier)
            {
                *groups -= 1;
            }
            self.groups.pop_front();
        }
    }

    /// Records how blocks of a freed namespace were hashed.
    pub(crate) fn record_freed_scheme(&mut self, block_size: u32, scheme: HashScheme) {
        let freed = (block_size, scheme);
        if self.freed_schemes.back() == Some(&freed) {
            return;
        }
        self.freed_schemes.retain(|other| *other != freed);
        if self.freed_schemes.len() == MAX_FREED_SCHEMES {
            self.freed_schemes.pop_front();
        }
        self.freed_schemes.push_back(freed);
    }

    /// Returns block sizes and hash schemes of freed namespaces, oldest first.
    pub(crate) fn freed_schemes(&self) -> impl Iterator<Item = (u32, HashScheme)> {
        self.freed_schemes.iter().copied()
    }

    /// Counts a group of removals from a tier. Returns the tier's number, or [`MAX_NAMED_TIERS`] if all
    /// numbers are in use.
    fn count_tier(&mut self, tier: &Tier) -> usize {
        let known = self.tiers.iter().position(|(known, _)| known == tier);
        let unused = || self.tiers.iter().position(|(_, removals)| *removals == 0);
        let number = known.or_else(unused).unwrap_or(self.tiers.len());
        if number == MAX_NAMED_TIERS {
            return number;
        }
        if known.is_none() {
            match self.tiers.get_mut(number) {
                Some(entry) => entry.0 = tier.clone(),
                None => self.tiers.push((tier.clone(), 0)),
            }
        }
        self.tiers[number].1 += 1;
        number
    }

    /// Returns the tier that the block was on, or `None` if all tier numbers were in use.
    pub(crate) fn tier(&self, removal: &Removal) -> Option<&Tier> {
        self.tiers.get(removal.tier()).map(|(tier, _)| tier)
    }

    /// Returns the removals of these blocks and of a few others, newest first. O(journal + blocks).
    pub(crate) fn search(
        &self,
        wanted: impl ExactSizeIterator<Item = SequenceHash>,
    ) -> impl Iterator<Item = Removal> {
        // One bit for the end of each hash rejects most of the journal's blocks in a nanosecond.
        let mut filter = vec![0_u64; wanted.len().max(256).next_power_of_two()];
        let mask = filter.len() - 1;
        let place =
            move |block: SequenceHash| ((block.0 >> 6) as usize & mask, 1 << (block.0 % 64));
        let searched = if wanted.len() == 0 {
            0
        } else {
            self.blocks.len()
        };
        for (word, bit) in wanted.map(place) {
            filter[word] |= bit;
        }
        let mut blocks = self.blocks.range(..searched).rev().enumerate();
        let mut groups = self.groups.iter().rev();
        let mut group = None;
        let mut group_end = 0;
        std::iter::from_fn(move || {
            let (position, block) = blocks.find(|(_, block)| {
                let (word, bit) = place(**block);
                filter[word] & bit != 0
            })?;
            while group_end <= position {
                group = groups.next();
                group_end += group?.blocks;
            }
            Some(group?.removal(*block))
        })
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.blocks.capacity() * size_of::<SequenceHash>()
            + self.groups.capacity() * size_of::<RemovalGroup>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn departure(at_ms: u64) -> Removal {
        Removal::new(
            SequenceHash(at_ms),
            BatchSeq(0),
            at_ms,
            0,
            RemovalCause::Removed,
        )
    }

    impl Journal {
        fn newest_first(&self) -> impl Iterator<Item = Removal> {
            self.search(self.blocks.iter().copied())
        }
    }

    #[test]
    fn journal_keeps_the_newest_removals_that_fit_into_its_memory() {
        const BYTES: usize = 9600;
        // The blocks fill their part first, or the groups.
        for (per_batch, kept) in [(50, 600), (2, 300), (1, 150)] {
            let mut journal = Journal::new(&IndexLimits::default().with_journal_bytes(BYTES));
            for block in 0..5000 {
                let removal = Removal {
                    block: SequenceHash(block),
                    ..departure(block / per_batch)
                };
                journal.record(removal, &Tier::Device);
            }
            let found: Vec<_> = journal
                .newest_first()
                .map(|removal| (removal.block.0, removal.at_ms))
                .collect();
            let expected: Vec<_> = (5000 - kept..5000)
                .rev()
                .map(|block| (block, block / per_batch))
                .collect();
            assert_eq!(found, expected);
            assert_eq!(journal.discarded_until_ms, Some((4999 - kept) / per_batch));
            assert!(journal.heap_bytes() <= BYTES);
            let single: Vec<_> = journal
                .search([SequenceHash(4950)].into_iter())
                .map(|removal| removal.at_ms)
                .collect();
            assert_eq!(single, [4950 / per_batch]);
        }
    }

    fn medium(number: u64) -> Tier {
        Tier::from_medium(Some(&format!("medium {number}")))
    }

    #[test]
    fn tier_names_are_kept_while_departures_refer_to_them() {
        let max = 2 * MAX_NAMED_TIERS as u64;
        let mut journal = Journal::new(&IndexLimits {
            journal_removals: max as usize,
            ..IndexLimits::default()
        });
        for at in 0..max {
            journal.record(departure(at), &medium(at / 4));
        }
        // Numbers of tiers without remaining removals are reused.
        for at in max..5 * max {
            journal.record(departure(at), &medium(at / 4));
            assert!(
                journal
                    .newest_first()
                    .all(|d| journal.tier(&d) == Some(&medium(d.at_ms / 4)))
            );
        }
        for at in 5 * max..6 * max {
            journal.record(departure(at), &medium(at));
        }
        let named = journal
            .newest_first()
            .filter_map(|d| Some((journal.tier(&d)?, d.at_ms)));
        let named: Vec<(&Tier, u64)> = named.collect();
        assert_eq!(
            named.len(),
            MAX_NAMED_TIERS - 4,
            "all but the ordinary tiers' numbers"
        );
        assert!(
            named.iter().all(|(tier, at)| **tier == medium(*at)),
            "every named tier is right"
        );
        journal.record(departure(0), &Tier::Host);
        assert_eq!(
            journal.newest_first().next().and_then(|d| journal.tier(&d)),
            Some(&Tier::Host)
        );
        assert_eq!(size_of::<RemovalGroup>(), 32);
    }
}
