//! Eviction across all shards. The size limit applies to the whole index, and is divided among the
//! tenants by max-min fairness in bytes: tenants above a common size, the *level*, are reduced to
//! it, and the others lose nothing.
//!
//! An entry is one block that a stream holds in one tier and KV-cache group. The bytes that a
//! tenant must free are converted to entries at its average bytes per entry. That average includes
//! the fixed memory of its workers and a share of the tables, so tenants at the same level may keep
//! different numbers of entries.
//!
//! Block ages cannot be compared across shards, so the entries that a tenant keeps are divided
//! among the shards first: max-min fair in entries per stream. For example, a tenant may keep 900
//! of its 1,600 entries:
//!
//! | shard | streams | entries | keeps |
//! |---|---|---|---|
//! | 0 | 1 | 700 | 300 |
//! | 1 | 1 | 600 | 300 |
//! | 2 | 2 | 300 | 300 |
//!
//! The level is 300 entries per stream, and shard 2 is below it. After shard 0 alone has evicted,
//! the division of 900 entries is still the same. So the shards can evict independently, at the
//! same time or in any order.
//!
//! Entries on tiers for which the engine sends no removal events are divided among the shards
//! separately, and evicted first. Other entries are evicted only when none of these remain.
//!
//! # Why the division is max-min fair
//!
//! A division in proportion to the entries would change while it is carried out. If shard 0 has
//! evicted and shard 1 is slow, each further round would take more from shard 0. An equal part of
//! the cap for each shard would leave most of it unused if one worker is large, or if there are
//! fewer workers than shards. The price is that the shards with the most entries per stream lose
//! blocks first, although another shard may have older ones.
//!
//! Tenants are compared in bytes, because workers that hold the same prefix have many entries but
//! need little memory. With shares in entries, the fleet that shares most would lose blocks first.
//!
//! # In a cluster
//!
//! The node that is above its cap computes the division, and sends each shard's limit to that
//! shard's leader. The leaders cannot compute it, because bytes differ between nodes. One leader
//! for all plans would stop all evictions when its own shard has no quorum.
//!
//! A shard without a leader keeps its part of the excess, and does not grow meanwhile. If the
//! others evicted in its place, each election would cost blocks that fit. If two nodes disagree
//! about a tenant's bytes per entry, the tenant is reduced to the lower of its limits.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

use super::IndexInternals;
use crate::command::Command;
use crate::ids::WorkerId;
use crate::index::eviction::{self, EvictionBudget, TenantHolding, TenantHoldings};
use crate::index::usage::{TenantUsage, Usage};

/// The number of entries that one shard may keep, from [`IndexInternals::shard_limits`]. Replicas
/// use different amounts of memory for the same entries, so the limit counts entries. It then has
/// the same effect on every replica, however often it is applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardLimit {
    /// Number of entries that the whole index may keep. The shard evicts nothing if the index is
    /// within this limit.
    pub index_entries: usize,
    /// Number of entries that each tenant may keep in the shard. Unlisted tenants keep all their
    /// entries.
    pub tenants: BTreeMap<String, usize>,
}

impl IndexInternals<'_> {
    /// Returns how many entries to evict so that the index takes at most `target` bytes. This is an
    /// estimate, because the memory per entry varies: check again after the eviction. `filter`
    /// selects the workers whose blocks may be evicted. Costs about as much as
    /// [`usage`](Self::usage).
    #[must_use]
    pub fn eviction_to_bytes(
        self,
        target: usize,
        filter: impl Fn(&WorkerId) -> bool,
    ) -> EvictionBudget {
        let usage = self.evictable_usage(filter);
        budget_for_bytes(&usage.tenants, usage.bytes.saturating_sub(target))
    }

    /// Returns how many entries to evict so that the index holds at most `target` entries. `filter`
    /// selects the workers whose blocks may be evicted. Costs about as much as
    /// [`usage`](Self::usage).
    #[must_use]
    pub fn eviction_to_entries(
        self,
        target: usize,
        filter: impl Fn(&WorkerId) -> bool,
    ) -> EvictionBudget {
        let tenants = self.evictable_usage(filter).tenants;
        let above = self.index.entry_count().saturating_sub(target);
        let level = level(&tenants, |level| {
            tenants
                .iter()
                .map(|tenant| entries_to_evict(tenant, level))
                .sum::<usize>()
                >= above
        });
        let mut budget = budget(&tenants, level);
        // The level is in bytes, so the budget may evict many more entries than necessary. Deduct
        // that surplus from the budget, starting with its last tenant.
        let mut surplus = budget.values().sum::<usize>().saturating_sub(above);
        for entries in budget.values_mut().rev() {
            let kept = surplus.min(*entries);
            *entries -= kept;
            surplus -= kept;
        }
        budget.retain(|_, entries| *entries > 0);
        budget
    }

    /// Returns commands that evict the entries in `budget` from the workers selected by `filter`.
    /// Tiers without removals are evicted first. Each shard evicts its least recently stored blocks
    /// first, and never a block before its descendants. Queries do not change the order. The
    /// commands have the same effect on every index that holds the same blocks of these workers.
    /// O(index); blocks writes to one shard at a time.
    #[must_use]
    pub fn plan_eviction(
        self,
        budget: &EvictionBudget,
        at_ms: u64,
        filter: impl Fn(&WorkerId) -> bool,
    ) -> Vec<Command> {
        let by_shard = self.holdings(&filter);
        let kept = kept_by_shard(&by_shard, budget);
        let mut commands = Vec::new();
        for ((shard, holdings), kept) in self.index.shards.iter().zip(&by_shard).zip(&kept) {
            let share = budget_for_limits(holdings, kept, usize::MAX);
            if !share.is_empty() {
                commands.extend(
                    shard.between_commands(|index| {
                        eviction::commands(index, &share, at_ms, &filter)
                    }),
                );
            }
        }
        commands
    }

    /// Returns the limits of the shards that must evict so that the index takes at most `target`
    /// bytes, by shard number. This is an estimate, like
    /// [`eviction_to_bytes`](Self::eviction_to_bytes), at the same cost.
    ///
    /// No tenant is reduced below its fair share. Empty streams cannot be evicted, so the index
    /// stays above `target` if they take more than the share of their tenant.
    #[must_use]
    pub fn shard_limits(self, target: usize) -> BTreeMap<u16, ShardLimit> {
        // Read each shard only once. An eviction between two reads would be subtracted twice.
        let mut by_shard = Vec::new();
        let usage = self.usage_and(|index| by_shard.push(eviction::holdings(index, |_| true)));
        // Include tenants without entries, so that the memory of their empty streams is not charged
        // to other tenants.
        let excess = usage.bytes.saturating_sub(target);
        let level = level_for_bytes(&usage.tenants, excess).max(equal_share(&usage, target));
        let budget = budget(&usage.tenants, level);
        let held: usize = usage.tenants.iter().map(|tenant| tenant.entries).sum();
        let index_entries = held.saturating_sub(budget.values().sum());
        let mut limits = BTreeMap::new();
        for (shard, tenants) in (0..).zip(kept_by_shard(&by_shard, &budget)) {
            if !tenants.is_empty() {
                limits.insert(
                    shard,
                    ShardLimit {
                        index_entries,
                        tenants,
                    },
                );
            }
        }
        limits
    }

    /// Returns commands that shrink one shard to its limit, evicting at most about `max_entries`
    /// entries. The limit may come from another replica. The order is that of
    /// [`plan_eviction`](Self::plan_eviction). O(shard); blocks writes to the shard.
    ///
    /// # Panics
    /// Panics if the shard does not exist.
    #[must_use]
    pub fn plan_shard_eviction(
        self,
        shard: u16,
        limit: &ShardLimit,
        max_entries: usize,
        at_ms: u64,
    ) -> Vec<Command> {
        // Evict no more than the current excess of the whole index, because other shards may have
        // shrunk since the limit was computed.
        let excess = self.index.entry_count().saturating_sub(limit.index_entries);
        self.index.shards[usize::from(shard)].between_commands(|index| {
            let holdings = eviction::holdings(index, |_| true);
            let budget = budget_for_limits(&holdings, &limit.tenants, excess.min(max_entries));
            if budget.is_empty() {
                return Vec::new();
            }
            eviction::commands(index, &budget, at_ms, |_| true)
        })
    }

    /// Returns how many entries and streams each tenant has in each shard, counting only the
    /// workers selected by `filter`.
    fn holdings(self, filter: impl Fn(&WorkerId) -> bool) -> Vec<TenantHoldings> {
        let shards = self.index.shards.iter();
        shards
            .map(|shard| shard.between_commands(|index| eviction::holdings(index, &filter)))
            .collect()
    }

    /// Returns the memory use, with each tenant's entries and bytes scaled to the share that the
    /// selected workers hold.
    fn evictable_usage(self, filter: impl Fn(&WorkerId) -> bool) -> Usage {
        let mut by_shard = Vec::new();
        let mut usage = self.usage_and(|index| by_shard.push(eviction::holdings(index, &filter)));
        for tenant in &mut usage.tenants {
            let entries = total_entries(&tenant_holdings(&by_shard, &tenant.tenant));
            tenant.bytes =
                (tenant.bytes as u128 * entries as u128 / tenant.entries.max(1) as u128) as usize;
            tenant.entries = entries;
        }
        usage.tenants.retain(|tenant| tenant.entries > 0);
        usage
    }
}

/// Returns a tenant's holding in each shard.
fn tenant_holdings(by_shard: &[TenantHoldings], tenant: &str) -> Vec<TenantHolding> {
    by_shard
        .iter()
        .map(|holdings| holdings.get(tenant).copied().unwrap_or_default())
        .collect()
}

fn total_entries(holdings: &[TenantHolding]) -> usize {
    holdings.iter().map(|holding| holding.entries).sum()
}

/// Divides a budget among the shards. Returns for each shard the tenants that lose entries there,
/// and how many they keep.
fn kept_by_shard(
    by_shard: &[TenantHoldings],
    budget: &EvictionBudget,
) -> Vec<BTreeMap<String, usize>> {
    let mut limits = vec![BTreeMap::new(); by_shard.len()];
    for (tenant, evicted) in budget {
        let holdings = tenant_holdings(by_shard, tenant);
        for (shard, kept) in kept_after(&holdings, *evicted).into_iter().enumerate() {
            if kept < holdings[shard].entries {
                limits[shard].insert(tenant.clone(), kept);
            }
        }
    }
    limits
}

/// Returns how many of a tenant's entries each shard keeps after `evicted` entries are evicted in
/// total.
fn kept_after(holdings: &[TenantHolding], mut evicted: usize) -> Vec<usize> {
    let in_order: [fn(&TenantHolding) -> usize; 2] = [
        |holding| holding.without_removals,
        |holding| holding.entries - holding.without_removals,
    ];
    let mut kept = vec![0; holdings.len()];
    for entries_of in in_order {
        let part: Vec<_> = holdings
            .iter()
            .map(|holding| TenantHolding {
                entries: entries_of(holding),
                ..*holding
            })
            .collect();
        let held = total_entries(&part);
        let lost = held.min(evicted);
        evicted -= lost;
        for (sum, kept_in_part) in kept.iter_mut().zip(divide(&part, held - lost)) {
            *sum += kept_in_part;
        }
    }
    kept
}

/// Divides the `keep` entries that a tenant may keep among the shards. See the module documentation
/// for an example.
fn divide(holdings: &[TenantHolding], keep: usize) -> Vec<usize> {
    let kept_at = |holding: &TenantHolding, level: usize| {
        holding.entries.min(holding.streams.saturating_mul(level))
    };
    let total_at =
        |level| -> usize { holdings.iter().map(|holding| kept_at(holding, level)).sum() };
    let level = highest_level(keep, |level| total_at(level) <= keep);
    // Raising every shard to the next level would exceed `keep`, so assign the remainder to the
    // first shards.
    let mut rest = keep - total_at(level);
    let mut kept = Vec::with_capacity(holdings.len());
    for holding in holdings {
        let at_level = kept_at(holding, level);
        let above_level = rest.min(kept_at(holding, level + 1) - at_level);
        rest -= above_level;
        kept.push(at_level + above_level);
    }
    kept
}

/// Returns how many entries each tenant holds above its limit in a shard, capped at `max_entries`
/// in total.
fn budget_for_limits(
    holdings: &TenantHoldings,
    limits: &BTreeMap<String, usize>,
    mut max_entries: usize,
) -> EvictionBudget {
    let mut budget = EvictionBudget::new();
    for (tenant, limit) in limits {
        let held = holdings.get(tenant).map_or(0, |holding| holding.entries);
        let evicted = held.saturating_sub(*limit).min(max_entries);
        if evicted > 0 {
            max_entries -= evicted;
            budget.insert(tenant.clone(), evicted);
        }
    }
    budget
}

/// Returns the bytes that each tenant may always keep: an equal share of `target`, minus a
/// proportional share of overhead (memory not attributed to a tenant). The overhead is scaled to
/// `target` because it shrinks with the tenants that cause it. Subtracting its current size could
/// evict all blocks of a small tenant.
fn equal_share(usage: &Usage, target: usize) -> usize {
    let tenant_bytes = usage.bytes - usage.overhead;
    let for_tenants = target as u128 * tenant_bytes as u128 / usage.bytes.max(1) as u128;
    for_tenants as usize / usage.tenants.len().max(1)
}

/// Returns how many entries to evict from each tenant to free `bytes` bytes.
fn budget_for_bytes(tenants: &[TenantUsage], bytes: usize) -> EvictionBudget {
    budget(tenants, level_for_bytes(tenants, bytes))
}

/// Returns the per-tenant size limit in bytes (the level) that frees `bytes` bytes.
fn level_for_bytes(tenants: &[TenantUsage], bytes: usize) -> usize {
    let freed_at = |level| -> usize {
        tenants
            .iter()
            .map(|tenant| above_level(tenant, level))
            .sum()
    };
    level(tenants, |level| freed_at(level) >= bytes)
}

fn above_level(tenant: &TenantUsage, level: usize) -> usize {
    tenant.bytes.saturating_sub(level)
}

/// Returns how many entries to evict to reduce a tenant to `level` bytes.
fn entries_to_evict(tenant: &TenantUsage, level: usize) -> usize {
    let above = above_level(tenant, level) as u128;
    (tenant.entries as u128 * above).div_ceil(tenant.bytes.max(1) as u128) as usize
}

/// Returns the highest level of bytes for which `enough` returns true; 0 if there is none.
fn level(tenants: &[TenantUsage], enough: impl Fn(usize) -> bool) -> usize {
    let largest = tenants.iter().map(|tenant| tenant.bytes).max();
    highest_level(largest.unwrap_or(0), enough)
}

/// Returns the highest level up to `high` for which `enough` returns true; 0 if there is none.
fn highest_level(mut high: usize, enough: impl Fn(usize) -> bool) -> usize {
    let mut low = 0;
    while low < high {
        let middle = low + (high - low).div_ceil(2);
        if enough(middle) {
            low = middle;
        } else {
            high = middle - 1;
        }
    }
    low
}

fn budget(tenants: &[TenantUsage], level: usize) -> EvictionBudget {
    let all = tenants
        .iter()
        .map(|tenant| (tenant.tenant.clone(), entries_to_evict(tenant, level)));
    all.filter(|(_, entries)| *entries > 0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tenant(name: &str, entries: usize, bytes: usize) -> TenantUsage {
        TenantUsage {
            tenant: name.to_owned(),
            entries,
            bytes,
        }
    }

    fn given(tenants: &[TenantUsage], above: usize) -> Vec<(String, usize)> {
        budget_for_bytes(tenants, above).into_iter().collect()
    }

    #[test]
    fn shards_keep_the_same_number_of_entries_per_stream() {
        let holding = |streams, entries| TenantHolding {
            entries,
            streams,
            without_removals: 0,
        };
        let holdings = [
            holding(1, 700),
            holding(0, 0),
            holding(1, 600),
            holding(2, 300),
        ];
        assert_eq!(divide(&holdings, 900), [300, 0, 300, 300]);
        assert_eq!(divide(&holdings, 400), [100, 0, 100, 200]);
        assert_eq!(divide(&holdings, 403), [101, 0, 101, 201]);
        assert_eq!(divide(&holdings, 0), [0; 4]);
        assert_eq!(divide(&holdings, 5_000), [700, 0, 600, 300]);
    }

    #[test]
    fn division_stays_the_same_after_any_shards_have_evicted() {
        let holding = |streams, entries| TenantHolding {
            entries,
            streams,
            without_removals: 0,
        };
        let before = [
            holding(1, 700),
            holding(3, 90),
            holding(1, 3),
            holding(2, 301),
        ];
        for keep in 0..=total_entries(&before) {
            let kept = divide(&before, keep);
            assert_eq!(kept.iter().sum::<usize>(), keep);
            for evicted_shards in 0..1 << before.len() {
                let mut after = before;
                for (shard, holding) in after.iter_mut().enumerate() {
                    if evicted_shards & (1 << shard) != 0 {
                        holding.entries = kept[shard];
                    }
                }
                assert_eq!(divide(&after, keep), kept, "{keep} of {after:?}");
            }
        }
    }

    #[test]
    fn tenants_with_most_bytes_are_evicted_first() {
        // `b` has the most entries, but they take little memory: its workers all hold the same
        // blocks.
        let tenants = [
            tenant("a", 1_000, 50_000),
            tenant("b", 9_000, 30_000),
            tenant("c", 10, 500),
        ];
        assert_eq!(given(&tenants, 0), []);
        assert_eq!(given(&tenants, 20_000), [("a".to_owned(), 400)]);
        assert_eq!(
            given(&tenants, 40_000),
            [("a".to_owned(), 600), ("b".to_owned(), 3_000)]
        );
        assert_eq!(
            given(&tenants, 79_000),
            [("a".to_owned(), 990), ("b".to_owned(), 8_850)]
        );
        let all = [
            ("a".to_owned(), 1_000),
            ("b".to_owned(), 9_000),
            ("c".to_owned(), 10),
        ];
        assert_eq!(given(&tenants, 1_000_000), all);
        assert_eq!(given(&[], 5), []);
    }
}
