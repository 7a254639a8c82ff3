//! Estimates each cache's *age at eviction*: how long a block may stay unused before its engine
//! evicts it. That is how long a conversation can pause.
//!
//! Events show when a block is stored and removed, but not when it is used. An engine evicts the
//! least recently used blocks first, so everything that was used after an evicted block was stored
//! is at least as safe. The age is therefore the time since the *latest* store of any evicted block.
//!
//! Only the end of a conversation gives a tight estimate, because its earlier blocks were used
//! after they were stored. So each cache has up to 128 *markers*: blocks at the end of a store
//! event, with their time. A conversation that continues moves its marker along.
//!
//! For example, an engine stores the turns of A at 0 s and 50 s, and the only turn of B at 20 s.
//! It evicts B at 80 s and A at 110 s. Both markers give an age of 60 s.

use foldhash::HashMap;
use kvindex_core::ids::Group;
use kvindex_core::internal::ChangeEvent;
use kvindex_core::{DpRank, SequenceHash, StreamId, Tier, WorkerId};
use kvindex_traffic::short_duration;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::time::Duration;

/// One of this many blocks can be a marker, so that most removals need no lookup.
const BLOCKS_PER_CANDIDATE: u64 = 8;
/// The number of blocks before a store event that are searched for its conversation's marker.
const SEARCHED_BLOCKS: usize = 128;
/// Maximum number of markers of one cache: 2 KiB.
const MAX_MARKERS: usize = 128;

fn is_candidate(block: &SequenceHash) -> bool {
    block.0.is_multiple_of(BLOCKS_PER_CANDIDATE)
}

#[derive(Debug)]
enum MarkerChange {
    /// A store event ends near `last`. `previous` may mark the part of the prompt before it.
    Stored {
        last: SequenceHash,
        previous: Option<SequenceHash>,
    },
    Removed(SequenceHash),
}

/// The changes of one command that the estimate needs. Collected while the index is locked, and
/// applied afterwards.
#[derive(Debug, Default)]
pub struct AgeChanges {
    /// The clears precede all of `changes`.
    has_cleared_all: bool,
    cleared: Vec<Tier>,
    changes: Vec<(Tier, MarkerChange)>,
    dp_rank: DpRank,
}

impl AgeChanges {
    /// Records a change of the index. Only the first KV-cache group of a hybrid model counts.
    #[inline]
    pub fn record(&mut self, change: ChangeEvent<'_>) {
        match change {
            ChangeEvent::Removed {
                stream,
                tier,
                group: Group(0),
                block,
                ..
            } if is_candidate(&block) => self.push(stream, tier, MarkerChange::Removed(block)),
            ChangeEvent::Stored {
                stream,
                tier,
                group: Group(0),
                blocks,
                before,
                ..
            } => {
                if let Some(last) = blocks.iter().copied().rfind(is_candidate) {
                    let mut nearest = before.iter().rev().take(SEARCHED_BLOCKS).copied();
                    let previous = nearest.find(is_candidate);
                    self.push(stream, tier, MarkerChange::Stored { last, previous });
                }
            }
            ChangeEvent::Cleared { stream, tier, .. } => self.clear(stream, tier),
            ChangeEvent::Generation { stream, .. } => self.clear(stream, None),
            _ => {}
        }
    }

    /// Returns true if there is nothing to apply.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty() && !self.has_cleared_all && self.cleared.is_empty()
    }

    fn push(&mut self, stream: &StreamId, tier: &Tier, change: MarkerChange) {
        self.dp_rank = stream.dp_rank;
        self.changes.push((tier.clone(), change));
    }

    fn clear(&mut self, stream: &StreamId, tier: Option<&Tier>) {
        self.dp_rank = stream.dp_rank;
        self.changes
            .retain(|(changed, _)| tier.is_some_and(|tier| tier != changed));
        self.has_cleared_all |= tier.is_none();
        self.cleared.extend(tier.cloned());
    }
}

/// The markers and the estimate of one tier of one rank.
#[derive(Debug)]
struct CacheAge {
    dp_rank: DpRank,
    tier: Tier,
    /// Blocks, each with the time of its store event, oldest first.
    markers: Vec<(SequenceHash, u64)>,
    /// A new conversation gets a marker only this long after the last one. It adapts, so that the
    /// markers span the whole age.
    spacing_ms: u64,
    last_added_ms: u64,
    estimate: Option<Estimate>,
}

#[derive(Debug, Clone, Copy)]
struct Estimate {
    /// The latest store of an evicted marker, by the events' clock.
    stored_ms: u64,
    /// The age at the last eviction of a marker, and that time by the node's clock.
    age_ms: u64,
    measured_ms: u64,
}

impl CacheAge {
    fn take(&mut self, block: SequenceHash) -> Option<u64> {
        let position = self
            .markers
            .iter()
            .position(|(marker, _)| *marker == block)?;
        Some(self.markers.remove(position).1)
    }

    fn store(&mut self, last: SequenceHash, previous: Option<SequenceHash>, at_ms: u64) {
        let continues = previous.is_some_and(|block| self.take(block).is_some());
        if !continues {
            if at_ms.abs_diff(self.last_added_ms) < self.spacing_ms {
                return;
            }
            self.last_added_ms = at_ms;
        }
        if self.markers.len() == MAX_MARKERS {
            let mut is_kept = false;
            self.markers.retain(|_| {
                is_kept = !is_kept;
                is_kept
            });
            let span_ms = at_ms.saturating_sub(self.markers[0].1);
            let age_ms = self.estimate.map_or(span_ms, |estimate| estimate.age_ms);
            self.spacing_ms = age_ms / (MAX_MARKERS as u64 / 2);
        }
        self.markers.push((last, at_ms));
    }

    /// Returns the age if the block is a marker.
    fn evict(&mut self, block: SequenceHash, at_ms: u64, now_ms: u64) -> Option<Duration> {
        let earlier_ms = self.estimate.map_or(0, |estimate| estimate.stored_ms);
        let stored_ms = self.take(block)?.max(earlier_ms);
        let age_ms = at_ms.saturating_sub(stored_ms);
        self.estimate = Some(Estimate {
            stored_ms,
            age_ms,
            measured_ms: now_ms,
        });
        self.spacing_ms = age_ms / (MAX_MARKERS as u64 / 2);
        Some(Duration::from_millis(age_ms))
    }
}

/// The ages of all caches.
#[derive(Debug, Default)]
pub struct EvictionAges(HashMap<WorkerId, SmallVec<[CacheAge; 1]>>);

impl EvictionAges {
    /// Applies the changes of a worker's events, and passes each age that they show to `measured`.
    /// `at_ms` is the events' time; it is `None` if the index itself has removed the blocks.
    pub fn apply(
        &mut self,
        worker: &WorkerId,
        changes: AgeChanges,
        at_ms: Option<u64>,
        now_ms: u64,
        mut measured: impl FnMut(&Tier, Duration),
    ) {
        let caches = self.0.entry(worker.clone()).or_default();
        let dp_rank = changes.dp_rank;
        caches.retain(|cache| {
            let is_cleared = changes.has_cleared_all || changes.cleared.contains(&cache.tier);
            cache.dp_rank != dp_rank || !is_cleared
        });
        for (tier, change) in changes.changes {
            let is_changed = |cache: &CacheAge| cache.dp_rank == dp_rank && cache.tier == tier;
            let position = caches.iter().position(is_changed).unwrap_or_else(|| {
                caches.push(CacheAge {
                    dp_rank,
                    tier,
                    markers: Vec::new(),
                    spacing_ms: 0,
                    last_added_ms: 0,
                    estimate: None,
                });
                caches.len() - 1
            });
            let cache = &mut caches[position];
            match (change, at_ms) {
                (MarkerChange::Stored { last, previous }, Some(at_ms)) => {
                    cache.store(last, previous, at_ms);
                }
                (MarkerChange::Removed(block), Some(at_ms)) => {
                    if let Some(age) = cache.evict(block, at_ms, now_ms) {
                        measured(&cache.tier, age);
                    }
                }
                (MarkerChange::Removed(block), None) => _ = cache.take(block),
                (MarkerChange::Stored { .. }, None) => {}
            }
        }
    }

    /// Forgets a worker whose blocks were removed or replaced without events.
    pub fn forget(&mut self, worker: &WorkerId) {
        self.0.remove(worker);
    }

    /// Returns the age of a cache; `None` until it has evicted a marker. While an engine evicts
    /// nothing, the age grows with the time.
    #[must_use]
    pub fn get(&self, stream: &StreamId, tier: &Tier, now_ms: u64) -> Option<Duration> {
        let mut caches = self.0.get(&stream.worker)?.iter();
        let cache = caches.find(|cache| cache.dp_rank == stream.dp_rank && cache.tier == *tier)?;
        let estimate = cache.estimate?;
        let since_ms = now_ms.saturating_sub(estimate.measured_ms);
        Some(Duration::from_millis(
            estimate.age_ms.saturating_add(since_ms),
        ))
    }
}

/// Says how long a conversation can pause, from each tier's ages in ascending order. Returns an
/// empty text without ages.
#[must_use]
pub fn eviction_age_text(ages: &BTreeMap<Tier, Vec<Duration>>) -> String {
    let describe = |(tier, ages): (&Tier, &Vec<Duration>)| {
        let [least, median, most] =
            [0, ages.len() / 2, ages.len() - 1].map(|at| short_duration(ages[at]));
        if least == most {
            format!("{median} on the {tier} tier")
        } else {
            format!("{median} on the {tier} tier ({least} to {most}, by engine)")
        }
    };
    let tiers: Vec<_> = ages
        .iter()
        .filter(|(_, ages)| !ages.is_empty())
        .map(describe)
        .collect();
    if tiers.is_empty() {
        return String::new();
    }
    format!(
        "A conversation that pauses now stays cached for about {}.",
        tiers.join(", and ")
    )
}

#[cfg(test)]
#[path = "eviction_age_test.rs"]
mod tests;
