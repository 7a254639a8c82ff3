//! Bounded log of blocks that owners no longer hold, with causes. Used only by `explain`; not in
//! snapshots or digests.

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
    /// The cause in the lowest 4 bits, the tier's number above them. Keeps an entry at 32 bytes.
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
    removals: VecDeque<Removal>,
    /// Block sizes and hash schemes of namespaces that were freed because they had no blocks left,
    /// newest last. `explain` must hash a prompt in the same way to find their removed blocks in
    /// the journal.
    freed_schemes: VecDeque<(u32, HashScheme)>,
    max: usize,
    /// Tiers with their removal counts, indexed by tier number. Stored here because the owner may
    /// be gone when a removal is explained. Number 0 is the device, whose removals are not counted.
    tiers: Vec<(Tier, usize)>,
    /// Removals up to this time may be missing, in milliseconds since the Unix epoch.
    pub(crate) discarded_until_ms: Option<u64>,
}

impl Journal {
    pub(crate) fn new(limits: &IndexLimits) -> Self {
        // Start each standard tier with a removal count of 1, so that its number is never reused
        // for another tier name.
        let tiers = [Tier::Device, Tier::Host, Tier::Disk, Tier::External].map(|tier| (tier, 1));
        Self {
            removals: VecDeque::new(),
            freed_schemes: VecDeque::new(),
            tiers: tiers.into(),
            max: limits.journal_removals,
            discarded_until_ms: None,
        }
    }

    /// Adds the removal of a block from `tier`. Discards the oldest removal if the journal is full.
    #[inline]
    pub(crate) fn record(&mut self, mut removal: Removal, tier: &Tier) {
        if self.max == 0 || removal.cause() == RemovalCause::Unregistered {
            return;
        }
        if self.removals.len() == self.max
            && let Some(oldest) = self.removals.pop_front()
        {
            self.discarded_until_ms = Some(oldest.at_ms);
            if let Some((_, removals)) = self
                .tiers
                .get_mut(oldest.tier())
                .filter(|_| oldest.tier() != 0)
            {
                *removals -= 1;
            }
        }
        if !matches!(tier, Tier::Device) {
            removal.tier_and_cause |= (self.count_tier(tier) as u32) << CAUSE_BITS;
        }
        self.removals.push_back(removal);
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

    /// Counts a removal from a tier. Returns the tier's number, or [`MAX_NAMED_TIERS`] if all
    /// numbers are in use.
    #[inline(never)]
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

    /// Returns the removals, newest first.
    pub(crate) fn newest_first(&self) -> impl Iterator<Item = &Removal> {
        self.removals.iter().rev()
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.removals.capacity() * size_of::<Removal>()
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
                    .all(|d| journal.tier(d) == Some(&medium(d.at_ms / 4)))
            );
        }
        for at in 5 * max..6 * max {
            journal.record(departure(at), &medium(at));
        }
        let named = journal
            .newest_first()
            .filter_map(|d| Some((journal.tier(d)?, d.at_ms)));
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
            journal.newest_first().next().and_then(|d| journal.tier(d)),
            Some(&Tier::Host)
        );
        assert_eq!(size_of::<Removal>(), 32);
    }
}
