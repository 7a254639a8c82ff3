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

/// About one block in this many tokens can be a marker, so that most removals need no lookup.
const TOKENS_PER_CANDIDATE: u32 = 128;
/// At least one of this many blocks can be a marker, however small the blocks are.
const MAX_BLOCKS_PER_CANDIDATE: u32 = 8;
/// The number of blocks before a store event that are searched for its conversation's marker.
const SEARCHED_BLOCKS: usize = 128;
/// Maximum number of markers of one cache: 3 KiB.
const MAX_MARKERS: usize = 128;

#[inline]
fn is_candidate(block: SequenceHash, block_size: u32) -> bool {
    let blocks = TOKENS_PER_CANDIDATE >> block_size.max(1).ilog2();
    block.0 & u64::from(blocks.clamp(1, MAX_BLOCKS_PER_CANDIDATE) - 1) == 0
}

#[derive(Debug)]
enum MarkerChange {
    /// A store event ends near `last`. `previous` may mark the part of the prompt before it.
    Stored {
        last: SequenceHash,
        previous: Option<SequenceHash>,
        tokens: u64,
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
    changes: Vec<(Tier, Group, MarkerChange)>,
    dp_rank: DpRank,
}

impl AgeChanges {
    /// Records a change of the index.
    #[inline]
    pub fn record(&mut self, change: ChangeEvent<'_>) {
        match change {
            ChangeEvent::Removed {
                stream,
                tier,
                group,
                namespace,
                block,
                ..
            } if is_candidate(block, namespace.block_size) => {
                self.push(stream, tier, group, MarkerChange::Removed(block));
            }
            ChangeEvent::Stored {
                stream,
                tier,
                group,
                namespace,
                blocks,
                before,
                ..
            } => {
                let is_candidate =
                    |block: &SequenceHash| is_candidate(*block, namespace.block_size);
                if let Some(last) = blocks.iter().copied().rfind(is_candidate) {
                    let mut nearest = before.iter().rev().take(SEARCHED_BLOCKS).copied();
                    let previous = nearest.find(is_candidate);
                    let tokens = blocks.len() as u64 * u64::from(namespace.block_size);
                    self.push(
                        stream,
                        tier,
                        group,
                        MarkerChange::Stored {
                            last,
                            previous,
                            tokens,
                        },
                    );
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

    fn push(&mut self, stream: &StreamId, tier: &Tier, group: Group, change: MarkerChange) {
        self.dp_rank = stream.dp_rank;
        self.changes.push((tier.clone(), group, change));
    }

    fn clear(&mut self, stream: &StreamId, tier: Option<&Tier>) {
        self.dp_rank = stream.dp_rank;
        self.changes
            .retain(|(changed, ..)| tier.is_some_and(|tier| tier != changed));
        self.has_cleared_all |= tier.is_none();
        self.cleared.extend(tier.cloned());
    }
}

/// The markers and the estimate of one KV-cache group on one tier of one rank.
#[derive(Debug)]
struct CacheAge {
    dp_rank: DpRank,
    tier: Tier,
    group: Group,
    /// The tokens stored so far. Markers are spaced by this, so that they span the cache at any load.
    stored_tokens: u64,
    /// Oldest first.
    markers: Vec<Marker>,
    /// The `stored_tokens` from which a new conversation gets a marker.
    next_marker_at: u64,
    spacing_tokens: u64,
    estimate: Option<Estimate>,
}

#[derive(Debug, Clone, Copy)]
struct Marker {
    block: SequenceHash,
    /// The time of its store event, and the cache's `stored_tokens` then.
    stored_ms: u64,
    stored_tokens: u64,
}

#[derive(Debug, Clone, Copy)]
struct Estimate {
    /// The evicted marker that was stored last.
    latest: Marker,
    /// The age at the last eviction of a marker, and that time by the node's clock.
    age_ms: u64,
    measured_ms: u64,
}

impl CacheAge {
    fn take(&mut self, block: SequenceHash) -> Option<Marker> {
        let position = self
            .markers
            .iter()
            .position(|marker| marker.block == block)?;
        Some(self.markers.remove(position))
    }

    /// Spaces new markers so that half of the maximum lie between `oldest` and now.
    fn space_since(&mut self, oldest: Marker) {
        self.spacing_tokens =
            (self.stored_tokens - oldest.stored_tokens) / (MAX_MARKERS as u64 / 2);
    }

    fn store(&mut self, last: SequenceHash, previous: Option<SequenceHash>, at_ms: u64) {
        let continues = previous.is_some_and(|block| self.take(block).is_some());
        if !continues {
            if self.stored_tokens < self.next_marker_at {
                return;
            }
            self.next_marker_at = self.stored_tokens + self.spacing_tokens;
        }
        if self.markers.len() == MAX_MARKERS {
            let mut is_kept = false;
            self.markers.retain(|_| {
                is_kept = !is_kept;
                is_kept
            });
            self.space_since(
                self.estimate
                    .map_or(self.markers[0], |estimate| estimate.latest),
            );
        }
        self.markers.push(Marker {
            block: last,
            stored_ms: at_ms,
            stored_tokens: self.stored_tokens,
        });
    }

    /// Returns the age if the block is a marker.
    fn evict(&mut self, block: SequenceHash, at_ms: u64, now_ms: u64) -> Option<Duration> {
        let evicted = self.take(block)?;
        let latest = match self.estimate {
            Some(Estimate { latest, .. }) if latest.stored_tokens > evicted.stored_tokens => latest,
            _ => evicted,
        };
        let age_ms = at_ms.saturating_sub(latest.stored_ms);
        self.estimate = Some(Estimate {
            latest,
            age_ms,
            measured_ms: now_ms,
        });
        self.space_since(latest);
        Some(Duration::from_millis(age_ms))
    }
}

/// Returns the KV-cache group that speaks for a tier: the one that has stored the most tokens. In a
/// hybrid model, the others keep only some of a prompt's blocks.
fn main_group<'a>(caches: &'a [CacheAge], dp_rank: DpRank, tier: &Tier) -> Option<&'a CacheAge> {
    let groups = caches
        .iter()
        .filter(|cache| cache.dp_rank == dp_rank && cache.tier == *tier);
    groups.max_by_key(|cache| cache.stored_tokens)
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
        for (tier, group, change) in changes.changes {
            let is_changed = |cache: &CacheAge| {
                (cache.dp_rank, &cache.tier, cache.group) == (dp_rank, &tier, group)
            };
            let position = caches.iter().position(is_changed).unwrap_or_else(|| {
                caches.push(CacheAge {
                    dp_rank,
                    tier: tier.clone(),
                    group,
                    stored_tokens: 0,
                    markers: Vec::new(),
                    next_marker_at: 0,
                    spacing_tokens: 0,
                    estimate: None,
                });
                caches.len() - 1
            });
            let cache = &mut caches[position];
            match (change, at_ms) {
                (
                    MarkerChange::Stored {
                        last,
                        previous,
                        tokens,
                    },
                    Some(at_ms),
                ) => {
                    cache.stored_tokens += tokens;
                    cache.store(last, previous, at_ms);
                }
                (MarkerChange::Removed(block), Some(at_ms)) => {
                    if let Some(age) = cache.evict(block, at_ms, now_ms)
                        && main_group(caches, dp_rank, &tier)
                            .is_some_and(|main| main.group == group)
                    {
                        measured(&tier, age);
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
        let cache = main_group(self.0.get(&stream.worker)?, stream.dp_rank, tier)?;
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
